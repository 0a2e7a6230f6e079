//! Distinguishes rings that are defined by files. They have no id, so two nodes count as one ring if their files share
//! addresses.

use super::disks::Disks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of other members' address hashes in a ring file summary.
const NEIGHBOURS_MAX: usize = 8;

/// A summary of a node's ring file: the hashes of its own address and of some other members' addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileIdentity {
    /// The hash of the node's own address; `None` for a router.
    pub(crate) name: Option<u32>,
    neighbours: Vec<u32>,
}

pub(crate) fn hash(address: &str) -> u32 {
    xxh3_64(address.as_bytes()) as u32
}

impl FileIdentity {
    pub(crate) fn new<'a>(members: impl Iterator<Item = &'a str>, name: Option<&str>) -> Self {
        let others: BTreeSet<u32> = members.filter(|member| Some(*member) != name).map(hash).collect();
        Self {
            name: name.map(hash),
            neighbours: others.into_iter().take(NEIGHBOURS_MAX).collect(),
        }
    }
}

/// Returns whether the node at `address` belongs to another ring or to none, judging by its disk id `disk` and its ring
/// file summary `place`.
///
/// If this process is not a member, it treats the node as foreign only if it knows a different disk at that address,
/// because the nodes behind a router may have a ring of their own.
pub(crate) fn is_foreign(
    disks: &Disks,
    is_member: bool,
    address: &str,
    disk: u64,
    place: Option<&FileIdentity>,
) -> bool {
    let known = disks.disk_of(address);
    if known == Some(disk) || (known.is_none() && !is_member) {
        return false;
    }
    let Some(place) = place else { return true };
    let mut others = disks.members().filter(|member| *member != address).peekable();
    others.peek().is_some() && !others.any(|member| place.neighbours.contains(&hash(member)))
}
