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

/// Sent in place of a tenant ID in a poll by a member that has just started or whose groups have changed. The recipient
/// then polls all members. It is not a valid tenant ID, so releases up to 0.3.0 treat the request as a plain poll.
pub(crate) const CHANGED: &str = "/";

/// A pseudo group ID. A member includes it in its list of loaded groups to signal that it has read the groups in the
/// bucket.
pub(crate) const SYNCED: u64 = 0;

/// A marker in a member's list of loaded groups. If present, the three numbers of a [`Version`] follow it and end the
/// list.
const VERSION: u64 = 1;

const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// How many of the reachable members that report the same groups as this member are polled per round.
const SETTLED_POLLS: usize = 5;

/// After a member has not responded for this long, the other members take over its groups.
const EXPIRY: Duration = Duration::from_secs(6);

/// The other members of the ring.
pub trait Peers: Send + Sync {
    /// The address of this member; `None` while it is not in the ring.
    fn own_address(&self) -> Option<String>;

    /// The addresses of the other members.
    fn others(&self) -> Vec<String>;

    /// The other members that are not known to be connected.
    fn unreachable(&self) -> Vec<String> {
        self.others()
    }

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
    join_all(
        members
            .iter()
            .map(|address| send(peers, address.clone(), tenant, clock)),
    )
    .await
}

async fn send(peers: &dyn Peers, address: String, tenant: &str, clock: &dyn Clock) -> Option<Bytes> {
    let request = Bytes::copy_from_slice(tenant.as_bytes());
    model::env::within(clock, POLL_TIMEOUT, peers.send(address, request)).await?
}

/// What a member last reported.
#[derive(Clone, Default)]
struct Member {
    groups: HashSet<u64>,
    /// The version of its copy of the stored groups.
    version: Option<Version>,
    responded_at: Duration,
    /// The end of the last round before its polls began to fail.
    alive_at: Duration,
    has_failed: bool,
    /// A digest of this process's own groups when the member last responded.
    told: u64,
}

/// The members that respond, by address.
#[derive(Clone, Default)]
pub(crate) struct Members(BTreeMap<String, Member>);

impl Members {
    /// Polls the members that may be down, whose last response differs from `own`, or that have not been told of a
    /// change to `own`, and a few others in turn. With `all`, polls every member.
    pub(crate) async fn poll(&mut self, own: &[u8], all: bool, peers: &dyn Peers, clock: &dyn Clock) {
        let ((groups, version), others, unreachable) = (decode(own), peers.others(), peers.unreachable());
        let digest = |version: Option<Version>| version.map(|version| version.digest);
        let told = groups
            .iter()
            .fold(groups.len() as u64 ^ digest(version).unwrap_or(0), |sum, id| {
                sum.wrapping_add(*id)
            });
        let is_same = |of: &Member| {
            !all && !of.has_failed && of.told == told && of.groups == groups && digest(of.version) == digest(version)
        };
        let is_settled = |address: &String| self.0.get(address).is_some_and(is_same) && !unreachable.contains(address);
        let (mut settled, mut polled): (Vec<_>, Vec<_>) = others.iter().cloned().partition(is_settled);
        settled.sort_by_key(|address| self.0[address].responded_at);
        polled.extend(settled.into_iter().take(SETTLED_POLLS));
        let is_told = |address: &String| self.0.get(address).is_some_and(|of| of.told == told);
        let poll = |address: &String| {
            send(
                peers,
                address.clone(),
                if is_told(address) { "" } else { CHANGED },
                clock,
            )
        };
        let responses = join_all(polled.iter().map(poll)).await;
        let now = clock.monotonic();
        for (address, response) in polled.into_iter().zip(responses) {
            if let Some(bytes) = response {
                let member = self.0.entry(address).or_default();
                (member.groups, member.version) = decode(&bytes);
                (member.responded_at, member.has_failed, member.told) = (now, false, told);
            } else {
                self.0.entry(address).and_modify(|member| member.has_failed = true);
            }
        }
        self.0.retain(|address, member| {
            if !member.has_failed {
                member.alive_at = now;
            } else if unreachable.contains(address) {
                member.alive_at = member.responded_at;
            }
            now < member.alive_at + EXPIRY && others.contains(address)
        });
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(crate) fn has(&self, group: u64) -> bool {
        self.0.values().any(|member| member.groups.contains(&group))
    }

    pub(crate) fn has_newer(&self, own: &Version) -> bool {
        (self.0.values()).any(|member| member.version.is_some_and(|version| version.supersedes(own)))
    }

    pub(crate) fn is_owner(&self, own: &str, group: u64) -> bool {
        let rank = |address: &str| xxh3_64_with_seed(address.as_bytes(), group);
        self.0
            .iter()
            .all(|(address, member)| !member.groups.contains(&group) || rank(address) <= rank(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::testing::TestClock;
    use tracing_mutex::parkinglot::Mutex;

    /// Fifty members that have group 7.
    #[derive(Default)]
    struct Ring {
        down: Vec<String>,
        polled: Mutex<Vec<String>>,
    }

    impl Peers for Ring {
        fn own_address(&self) -> Option<String> {
            None
        }

        fn others(&self) -> Vec<String> {
            (0..50).map(|number| number.to_string()).collect()
        }

        fn unreachable(&self) -> Vec<String> {
            self.down.clone()
        }

        fn send(&self, address: String, _: Bytes) -> BoxFuture<'_, Option<Bytes>> {
            self.polled.lock().push(address.clone());
            Box::pin(async move { (!self.down.contains(&address)).then(|| encode(7..8, None)) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn settled_members_are_polled_in_turn_and_the_others_in_every_round() {
        assert!(Tenant::new(CHANGED).is_err());
        let (mut ring, mut members, clock) = (Ring::default(), Members::default(), TestClock::new(0));
        // Returns the numbers of requests, of polled members and of live members.
        let mut run = async |ring: &Ring, group: u64, rounds: usize| {
            for _ in 0..rounds {
                members.poll(&encode(group..=group, None), false, ring, &*clock).await;
                clock.sleep(Duration::from_secs(2)).await;
            }
            let polled = std::mem::take(&mut *ring.polled.lock());
            (
                polled.len(),
                polled.iter().collect::<HashSet<_>>().len(),
                members.0.len(),
            )
        };
        assert_eq!(run(&ring, 7, 1).await, (50, 50, 50));
        assert_eq!(run(&ring, 7, 10).await, (50, 50, 50));
        assert_eq!(run(&ring, 8, 1).await, (50, 50, 50));
        assert_eq!(run(&ring, 7, 1).await, (50, 50, 50), "all are told of a change");
        ring.down.push("49".to_owned());
        assert_eq!(run(&ring, 7, 2).await, (12, 11, 50));
        assert_eq!(run(&ring, 7, 1).await, (6, 6, 49));
    }

    #[test]
    fn each_group_has_exactly_one_owner_among_the_members_that_loaded_it() {
        let loaded = [("a:1", 0..300), ("b:1", 0..300), ("c:1", 0..150)];
        let mut owned = [0; 3];
        for group in 0..300 {
            let owners = (0..3).filter(|index| {
                let others = loaded.iter().filter(|other| **other != loaded[*index]);
                let members = Members(
                    others
                        .map(|(name, ids)| {
                            (
                                name.to_string(),
                                Member {
                                    groups: ids.clone().collect(),
                                    ..Member::default()
                                },
                            )
                        })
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
