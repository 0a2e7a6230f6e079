//! The names by which a deletion request addresses ring members.
//!
//! A member of a consensus ring is named by its member id. A member of a ring file is named by its disk id, or by its
//! address while its disk is unknown. A request therefore still applies to a member that changes address, and never to
//! a node of another ring that shares the bucket.

use crate::member::Membership;
use cluster::member::State;
use std::collections::BTreeSet;

const MEMBER: &str = "member ";
const DISK: &str = "disk ";

impl Membership {
    /// Returns the names of all nodes that may hold samples, given the addresses of the `others`. The set is empty for
    /// a standalone node.
    pub(crate) fn deletion_names(&self, others: &BTreeSet<String>) -> BTreeSet<String> {
        if let Some(document) = self.document() {
            // Include GONE members listed in `others`: a member that was removed while it was down uploads its samples
            // when it returns.
            let members = document.members.iter();
            let members = members.filter(|member| member.state != State::Gone || others.contains(&member.address));
            return members.map(|member| format!("{MEMBER}{}", member.id)).collect();
        }
        let disks = self.gossip.disks.read();
        let name = |address: &String| match disks.disk_of(address) {
            Some(disk) => format!("{DISK}{disk:016x}"),
            None => address.clone(),
        };
        let own = self.from_file.then(|| format!("{DISK}{:016x}", self.gossip.id()));
        others.iter().map(name).chain(own).collect()
    }

    /// Returns the names of all members that the ring remembers. Those that have left may return with their disks.
    pub(crate) fn remembered_names(&self) -> Vec<String> {
        let document = self.document();
        let members = document.iter().flat_map(|document| &document.members);
        members.map(|member| format!("{MEMBER}{}", member.id)).collect()
    }

    /// Returns the names by which a deletion request may address this node.
    pub(crate) fn own_deletion_names(&self) -> Vec<String> {
        match self.id() {
            Some(id) => vec![format!("{MEMBER}{id}")],
            None => {
                let names = [format!("{DISK}{:016x}", self.gossip.id()), self.address.clone()];
                names.into_iter().chain(self.file.alias()).collect()
            }
        }
    }

    /// Returns the entries of `names` that refer to nodes which are no longer in the ring.
    pub(crate) fn departed_names<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
        others: &BTreeSet<String>,
    ) -> Vec<&'a str> {
        let present = self.deletion_names(others);
        let has_left = |name: &&str| !present.contains(*name) && !others.contains(*name);
        names.filter(has_left).collect()
    }
}
