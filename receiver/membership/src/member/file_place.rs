//! Tells apart rings that are defined by files. They have no id, so this goes by the addresses that the files share.

use super::disks::Disks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// Most other members that a node names.
const NEIGHBOURS_MAX: usize = 8;

/// A node's place in its ring file, in hashes of addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FilePlace {
    /// `None` for a router.
    pub(super) name: Option<u32>,
    neighbours: Vec<u32>,
}

pub(super) fn hash(address: &str) -> u32 {
    xxh3_64(address.as_bytes()) as u32
}

impl FilePlace {
    pub(super) fn new<'a>(members: impl Iterator<Item = &'a str>, name: Option<&str>) -> Self {
        let others: BTreeSet<u32> = members.filter(|member| Some(*member) != name).map(hash).collect();
        Self {
            name: name.map(hash),
            neighbours: others.into_iter().take(NEIGHBOURS_MAX).collect(),
        }
    }
}

/// Whether the node at `address` belongs to another ring or to none, going by its `disk` and its `place`.
///
/// The nodes behind a router may have any ring of their own. So a process that is no member itself rejects one only if
/// it knows another disk at that address.
pub(super) fn is_foreign(disks: &Disks, is_member: bool, address: &str, disk: u64, place: Option<&FilePlace>) -> bool {
    let known = disks.disk_of(address);
    if known == Some(disk) || (known.is_none() && !is_member) {
        return false;
    }
    let Some(place) = place else { return true };
    let mut others = disks.members().filter(|member| *member != address).peekable();
    others.peek().is_some() && !others.any(|member| place.neighbours.contains(&hash(member)))
}
