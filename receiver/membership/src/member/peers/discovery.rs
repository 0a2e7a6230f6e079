//! One round of [heartbeats](super::heartbeat): finds members that have moved, and other processes with this node's
//! data directory.

use super::{
    heartbeat::{Admission, Heartbeat, Reply},
    lineage::Lineage,
};
use crate::member::{Membership, PEERS_PER_ROUND, sample, sources::file};
use cluster::{member::is_same_address, peers::client};
use futures::future::join_all;
use proto::peer::{Client, Error};
use receiver::replicate::transport::GrpcPeers;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Number of peers contacted per round by a node that is searching for its ring.
const PEERS_PER_SEARCH: usize = 16;

type Replies = BTreeMap<String, Result<Reply, Error>>;

/// How many peers a round contacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Contact a small random sample of peers.
    Some,
    /// Contact a larger sample of peers, plus the seeds.
    Search,
    /// Contact all peers, plus the seeds.
    All,
}

/// The results of one heartbeat round that concern this node's own identity.
#[derive(Default)]
pub(crate) struct Findings {
    /// The address at which the ring expects this node's data directory.
    pub(crate) listed: Option<String>,
    /// The epoch of the newest ring document that contains the `listed` address; 0 with a ring file.
    pub(crate) epoch: u64,
    /// Whether the `listed` address leads to this process.
    pub(crate) is_here: bool,
    /// The heartbeat of another process that runs at the `listed` address with the same data directory.
    pub(crate) twin: Option<Heartbeat>,
    /// The histories of this data directory that peers have recorded.
    pub(crate) seen: Vec<Lineage>,
    /// Whether another node of the ring responded.
    pub(crate) has_peers: bool,
}

impl Membership {
    /// Sends one round of heartbeats and returns what the responses reveal about this node. `home` is the address at
    /// which this data directory was last admitted to the ring.
    pub(crate) async fn discover(&self, reach: Reach, seeds: &[String], home: &str) -> Findings {
        let mut listed = self.listed_by_ring(home);
        let limit = match reach {
            Reach::Some => PEERS_PER_ROUND,
            Reach::Search => PEERS_PER_SEARCH,
            Reach::All => usize::MAX,
        };
        let mut addresses = BTreeSet::from_iter(sample(self.other_addresses(), limit, &self.env));
        addresses.extend(self.addresses_of_moved());
        addresses.extend(listed.as_ref().map(|(_, address)| address.clone()));
        let seeds = seeds
            .iter()
            .filter(|seed| reach != Reach::Some && !addresses.contains(*seed));
        // Use new connections for the seeds in each round, because a DNS name may resolve to several nodes.
        let fresh = client(Arc::new(GrpcPeers::new(self.security.clone())), self.env.clock.clone());
        let (mut replies, of_seeds) = tokio::join!(
            self.send_heartbeats(&self.unverified, addresses.iter()),
            self.send_heartbeats(&fresh, seeds)
        );
        replies.extend(of_seeds);
        self.take_detours(&replies);

        let process = self.replicator.process();
        let others = replies
            .values()
            .flatten()
            .filter(|reply| reply.sender.process != process);
        let mut findings = Findings::default();
        for reply in others {
            findings.has_peers = true;
            findings.seen.extend(reply.seen.clone());
            listed = listed.max(reply.listed.clone());
        }
        let Some((epoch, address)) = listed else {
            return findings;
        };
        let reply = match replies.remove(&address) {
            Some(reply) => reply,
            None => self.send_heartbeat(&self.unverified, &address).await,
        };
        findings.is_here = is_same_address(&address, &self.address);
        match reply {
            Ok(Reply { sender, .. }) if sender.process == process => findings.is_here = true,
            Ok(Reply { sender, .. }) => {
                let is_same =
                    sender.disk == self.gossip.id() || (sender.member.is_some() && sender.member == self.id());
                findings.twin = (is_same && sender.admission != Admission::Refused).then_some(sender);
            }
            Err(_) => {}
        }
        (findings.listed, findings.epoch) = (Some(address), epoch);
        findings
    }

    pub(crate) async fn send_heartbeats(&self, client: &Client, addresses: impl Iterator<Item = &String>) -> Replies {
        let replies = addresses.map(async |address| (address.clone(), self.send_heartbeat(client, address).await));
        join_all(replies).await.into_iter().collect()
    }

    /// Returns the ring's epoch and the address at which the ring expects this data directory. Returns `None` for a
    /// consensus ring of one member, because a copy of that member's directory forms a separate ring and conflicts with
    /// nothing.
    fn listed_by_ring(&self, home: &str) -> Option<(u64, String)> {
        let Some(document) = self.document() else {
            let was_listed = self.admission() == Admission::Pending && self.gossip.disks.read().is_member(home);
            let name = was_listed.then(|| home.to_owned()).or_else(|| file::own_name(self));
            return name.map(|name| (0, name));
        };
        let member = document.present().find(|member| Some(member.id) == self.id())?;
        (document.present().count() > 1).then(|| (document.epoch, member.address.clone()))
    }

    /// Returns the addresses under which the ring lists the other members.
    pub(crate) fn other_addresses(&self) -> Vec<String> {
        let Some(document) = self.document() else {
            return self.peer_addresses();
        };
        let others = document.present().filter(|member| Some(member.id) != self.id());
        others.map(|member| member.address.clone()).collect()
    }

    /// Returns both the listed and the advertised address of each member whose two addresses differ.
    pub(crate) fn addresses_of_moved(&self) -> Vec<String> {
        let Some(group) = &self.group else { return Vec::new() };
        let (document, mut addresses) = (group.document(), Vec::new());
        self.heartbeats.state.lock().leads.retain(|id, advertised| {
            let member = document.present().find(|member| member.id == *id);
            let moved = member.filter(|member| !is_same_address(&member.address, advertised));
            addresses.extend(
                moved
                    .into_iter()
                    .flat_map(|member| [member.address.clone(), advertised.clone()]),
            );
            moved.is_some()
        });
        addresses
    }

    /// Redirects consensus messages for the members that respond at their advertised address but not at their listed
    /// one.
    fn take_detours(&self, replies: &Replies) {
        let Some(group) = &self.group else { return };
        let (document, mut detours) = (group.document(), BTreeMap::new());
        self.heartbeats.state.lock().leads.retain(|id, advertised| {
            let admission_at = |address: &str| {
                let sender = replies.get(address)?.as_ref().ok().map(|reply| &reply.sender);
                let sender = sender.filter(|sender| sender.member == Some(*id));
                Some(sender.map_or(Admission::Refused, |sender| sender.admission))
            };
            let listed = document.member(*id).and_then(|member| admission_at(&member.address));
            let found = admission_at(advertised);
            if (listed, found) == (Some(Admission::Refused), Some(Admission::Admitted)) {
                detours.insert(*id, advertised.clone());
            }
            found != Some(Admission::Refused)
        });
        let known = group.detours();
        for (id, address) in detours.iter().filter(|(id, _)| !known.contains_key(id)) {
            tracing::info!(member = %id, address, "found a member at a new address");
        }
        group.set_detours(detours);
    }
}
