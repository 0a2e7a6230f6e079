//! Decides which ring member evaluates a group.
//!
//! Members poll each other for the groups that they have loaded. Among those that respond and have a group, the one
//! with the highest hash of address and group owns it (rendezvous hashing). So a member without the file, an older
//! version or a Thanos receiver never owns a group. During a partition both sides evaluate it, at the same timestamps.

use crate::store::Version;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use model::{env::Clock, tenant::Tenant};
use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The prefix of every request to a member. Alone, it asks which groups the member has loaded. Followed by a tenant, it
/// asks for the state of that tenant's groups that the member evaluates.
pub const REQUEST_PREFIX: &[u8] = b"rule-groups-1:";

/// A pseudo group ID. A member includes it in its list of loaded groups to signal that it has read the groups in the
/// bucket.
pub(crate) const SYNCED: u64 = 0;

/// A marker in a member's list of loaded groups. If present, the three numbers of a [`Version`] follow it and end the
/// list.
const VERSION: u64 = 1;

const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// After a member has not responded for this long, the other members take over its groups.
const EXPIRY: Duration = Duration::from_secs(6);

/// The other members of the ring.
pub trait Peers: Send + Sync {
    /// The address of this member; `None` while it is not in the ring.
    fn own_address(&self) -> Option<String>;

    /// The addresses of the other members.
    fn others(&self) -> Vec<String>;

    /// Sends a request to a member; `None` if it fails.
    fn send(&self, address: String, request: Bytes) -> BoxFuture<'_, Option<Bytes>>;
}

/// Returns the ID that identifies a group on all members. The ID also determines the group's evaluation offset within
/// its interval.
pub(crate) fn group_id(tenant: &Tenant, file: &str, name: &str) -> u64 {
    [tenant.as_str(), file, name]
        .iter()
        .fold(0, |seed, part| xxh3_64_with_seed(part.as_bytes(), seed))
}

pub(crate) fn encode(groups: impl Iterator<Item = u64>, version: Option<Version>) -> Bytes {
    let version = version.map(|v| [VERSION, v.digest, v.changed.cast_unsigned(), v.listed.cast_unsigned()]);
    groups
        .chain(version.into_iter().flatten())
        .flat_map(u64::to_le_bytes)
        .collect()
}

fn decode(bytes: &[u8]) -> (HashSet<u64>, Option<Version>) {
    let numbers: Vec<_> = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    match numbers[..] {
        [ref groups @ .., VERSION, digest, changed, listed] => {
            let (changed, listed) = (changed.cast_signed(), listed.cast_signed());
            (
                groups.iter().copied().collect(),
                Some(Version {
                    digest,
                    changed,
                    listed,
                }),
            )
        }
        _ => (numbers.into_iter().collect(), None),
    }
}

/// Sends the request for `tenant`'s groups to each of `members`, and returns their responses in order. A member that
/// fails or times out yields `None`.
pub(crate) async fn broadcast(
    peers: &dyn Peers,
    members: &[String],
    tenant: &str,
    clock: &dyn Clock,
) -> Vec<Option<Bytes>> {
    let request = Bytes::from([REQUEST_PREFIX, tenant.as_bytes()].concat());
    let send = |address: String| async {
        model::env::within(clock, POLL_TIMEOUT, peers.send(address, request.clone())).await?
    };
    join_all(members.iter().cloned().map(send)).await
}

/// The members that responded recently, by address. Each has the time of its last response, the IDs of its loaded
/// groups, and the version of its copy of the stored groups.
#[derive(Clone, Default)]
pub(crate) struct Members(BTreeMap<String, (Duration, HashSet<u64>, Option<Version>)>);

impl Members {
    pub(crate) async fn poll(&mut self, peers: &dyn Peers, clock: &dyn Clock) {
        let others = peers.others();
        let responses = broadcast(peers, &others, "", clock).await;
        let now = clock.monotonic();
        for (address, response) in others.iter().zip(responses) {
            if let Some(bytes) = response {
                let (groups, version) = decode(&bytes);
                self.0.insert(address.clone(), (now, groups, version));
            }
        }
        self.0
            .retain(|address, (seen, ..)| now.saturating_sub(*seen) < EXPIRY && others.contains(address));
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(crate) fn has(&self, group: u64) -> bool {
        self.0.values().any(|(_, groups, _)| groups.contains(&group))
    }

    pub(crate) fn has_newer(&self, own: &Version) -> bool {
        (self.0.values()).any(|(.., version)| version.is_some_and(|version| version.supersedes(own)))
    }

    pub(crate) fn is_owner(&self, own: &str, group: u64) -> bool {
        let rank = |address: &str| xxh3_64_with_seed(address.as_bytes(), group);
        self.0
            .iter()
            .all(|(address, (_, groups, _))| !groups.contains(&group) || rank(address) <= rank(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_has_exactly_one_owner_among_the_members_that_loaded_it() {
        let loaded = [("a:1", 0..300), ("b:1", 0..300), ("c:1", 0..150)];
        let mut owned = [0; 3];
        for group in 0..300 {
            let owners = (0..3).filter(|index| {
                let others = loaded.iter().filter(|other| **other != loaded[*index]);
                let members = Members(
                    others
                        .map(|(name, ids)| (name.to_string(), (Duration::ZERO, ids.clone().collect(), None)))
                        .collect(),
                );
                loaded[*index].1.contains(&group) && members.is_owner(loaded[*index].0, group)
            });
            let [owner] = owners.collect::<Vec<_>>()[..] else {
                panic!("group {group}")
            };
            owned[owner] += 1;
        }
        assert!(owned.iter().all(|count| *count > 25), "{owned:?}");
    }
}
