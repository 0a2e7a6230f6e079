//! Finds other rings that write the same streams (tenant and visible external labels) to this node's bucket.
//!
//! Each member keeps a *claim* with the hashes of its streams in the bucket. A claim of another ring, a *rival*, counts
//! only if it was written after this process's first claim, so a ring that takes over a bucket from a stopped ring does
//! not warn. A member that finds a rival's claim renews its own, so claims need frequent renewal only while there is a
//! rival.

use crate::member::Membership;
use futures::TryStreamExt as _;
use model::{env::Env, label::Labels, tenant::Tenant, time::Timestamp};
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

/// The bucket directory in which each member lists the streams that it writes, in a claim file named
/// `RING-DISK-TIME.json`. Block readers ignore it.
const DIR: &str = "narthex-writers";

const RENEW_MS: i64 = 10 * 60_000;

/// How often a claim is renewed while there is no rival, to keep it from being deleted as old.
const QUIET_RENEW_MS: i64 = DELETE_MS / 2;

/// Claim files older than this are ignored, because a rival would have renewed them.
const EXPIRY_MS: i64 = 3 * RENEW_MS;

/// Claim files older than this are deleted from the bucket.
const DELETE_MS: i64 = 86_400_000;

const CLAIM_BYTES_MAX: u64 = 4 << 20;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Claim {
    address: String,
    streams: BTreeSet<u64>,
}

/// The parts of a claim file's name, `RING-DISK-TIME.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// The id of the ring's founder; 0 with a ring file.
    ring: u64,
    disk: u64,
    written: Timestamp,
}

impl Name {
    fn path(self) -> Path {
        Path::from(format!("{DIR}/{}-{}-{}.json", self.ring, self.disk, self.written))
    }

    fn parse(path: &Path) -> Option<Self> {
        let mut parts = path.filename()?.strip_suffix(".json")?.splitn(3, '-');
        Some(Self {
            ring: parts.next()?.parse().ok()?,
            disk: parts.next()?.parse().ok()?,
            written: parts.next()?.parse().ok()?,
        })
    }
}

fn stream(tenant: &Tenant, labels: &Labels) -> u64 {
    let name = serde_json::to_vec(&(tenant.as_str(), Vec::from_iter(labels.iter())));
    xxh3_64(&name.expect("a stream holds only text"))
}

/// Counts the ring members with the visible external `labels` that have had series of `tenant` in their heads within
/// the last day.
pub async fn count_writers(
    bucket: &dyn ObjectStore,
    tenant: &Tenant,
    labels: &Labels,
    now: Timestamp,
) -> object_store::Result<usize> {
    let mut disks = BTreeSet::new();
    for object in bucket.list(Some(&Path::from(DIR))).try_collect::<Vec<_>>().await? {
        let recent = Name::parse(&object.location).filter(|name| now.saturating_sub(name.written) < DELETE_MS);
        if let Some(name) = recent.filter(|_| object.size <= CLAIM_BYTES_MAX) {
            let claim: Claim = match bucket.get(&object.location).await {
                Err(object_store::Error::NotFound { .. }) => continue,
                found => serde_json::from_slice(&found?.bytes().await?).unwrap_or_default(),
            };
            if claim.streams.contains(&stream(tenant, labels)) {
                disks.insert(name.disk);
            }
        }
    }
    Ok(disks.len())
}

/// Maps the address of each node of another ring to the tenants for which it writes the same streams as this node.
type Rivals = BTreeMap<String, BTreeSet<String>>;

pub(crate) struct Writers {
    list_every: Duration,
    /// When the claim files in the bucket were last listed, on the monotonic clock.
    listed: Option<Duration>,
    /// The hashes of the streams (tenant and external labels) that this node last tried to list in its claim file.
    attempted: BTreeSet<u64>,
    /// The time at which this process first wrote its claim file to the bucket.
    since: Option<Timestamp>,
    /// The name of this process's current claim file, and the streams in that file that the process has written
    /// continuously since then. `None` if the claim must be renewed.
    own: Option<(Name, BTreeSet<u64>)>,
    /// When the claims of others were last compared.
    compared: Timestamp,
    /// The claim files of other rings, by name. A claim file never changes, so each is read only once.
    foreign: BTreeMap<Name, Claim>,
    rivals: Rivals,
    env: Env,
}

impl Writers {
    pub(crate) fn new(list_every: Duration, env: &Env) -> Self {
        Self {
            list_every,
            listed: None,
            attempted: BTreeSet::new(),
            since: None,
            own: None,
            compared: Timestamp::MIN,
            foreign: BTreeMap::new(),
            rivals: Rivals::new(),
            env: env.clone(),
        }
    }

    /// Returns the nodes of other rings that write the same streams as `node`, or `None` if no check was due or a
    /// bucket request failed.
    pub(crate) async fn update(&mut self, node: &Membership) -> Option<Rivals> {
        // Skip the check on an ingester behind a router: each such ingester has its own ring, and they are meant to
        // write the same streams.
        let is_routed = node.gate.has_remote_writes.load(Ordering::Relaxed) && node.peer_addresses().is_empty();
        let mut streams = BTreeMap::new();
        if node.is_storing() && !is_routed {
            for (tenant, _) in node
                .ingester
                .series_by_tenant()
                .into_iter()
                .filter(|(_, series)| *series > 0)
            {
                streams.insert(
                    stream(&tenant, &node.ingester.visible_labels(&tenant)),
                    tenant.to_string(),
                );
            }
        }
        if let Some((_, claimed)) = &mut self.own {
            claimed.retain(|stream| streams.contains_key(stream));
        }
        if streams.is_empty() {
            return Some(Rivals::new());
        }
        let now = node.monotonic();
        let is_due = self
            .listed
            .is_none_or(|listed| now.saturating_sub(listed) >= self.list_every);
        if !is_due && streams.keys().all(|stream| self.attempted.contains(stream)) {
            return None;
        }
        (self.listed, self.attempted) = (Some(now), streams.keys().copied().collect());
        let own = Name {
            ring: node.founder().map_or(0, |founder| founder.get()),
            disk: node.gossip.id(),
            written: node.env.clock.now(),
        };
        let is_ours = |name: Name| {
            (name.ring != 0 && name.ring == own.ring) || node.gossip.disks.read().records.contains_key(&name.disk)
        };
        let (bucket, timeout) = (node.ingester.bucket(), self.env.clock.sleep(TIMEOUT));
        let found = tokio::select! {
            found = self.exchange(&*bucket, own, &node.address, &streams, is_ours) => found,
            () = timeout => return None,
        };
        found
            .inspect_err(|error| tracing::debug!(%error, "cannot check the bucket for other writers"))
            .ok()
    }

    /// Writes this node's claim file under the name `own` if it is due for renewal, and compares the streams that it
    /// lists with those in other rings' claim files.
    async fn exchange(
        &mut self,
        bucket: &dyn ObjectStore,
        own: Name,
        address: &str,
        streams: &BTreeMap<u64, String>,
        is_ours: impl Fn(Name) -> bool,
    ) -> object_store::Result<Rivals> {
        let age = |name: &Name| own.written.saturating_sub(name.written);
        // If the last comparison is older than `EXPIRY_MS`, this node may have missed a rival's claim.
        let is_quiet = self.rivals.is_empty() && own.written.saturating_sub(self.compared) < EXPIRY_MS;
        let renewal = if is_quiet { QUIET_RENEW_MS } else { RENEW_MS };
        let current = self.own.as_ref().filter(|(name, claimed)| {
            (0..renewal).contains(&age(name)) && streams.keys().all(|stream| claimed.contains(stream))
        });
        let current = match current {
            Some((name, _)) => *name,
            None => {
                let claim = Claim {
                    address: address.to_owned(),
                    streams: streams.keys().copied().collect(),
                };
                let bytes = serde_json::to_vec(&claim).expect("a claim holds only plain values");
                bucket.put(&own.path(), bytes.into()).await?;
                self.own.insert((own, claim.streams)).0
            }
        };
        let since = *self.since.get_or_insert(current.written);
        let mut foreign = BTreeMap::new();
        for object in bucket.list(Some(&Path::from(DIR))).try_collect::<Vec<_>>().await? {
            let Some(name) = Name::parse(&object.location).filter(|name| *name != current) else {
                continue;
            };
            if name.disk == own.disk || age(&name) > DELETE_MS {
                // Errors are ignored, because the next round tries again.
                let _ = bucket.delete(&object.location).await;
            } else if name.written > since && age(&name) < EXPIRY_MS && !is_ours(name) && object.size <= CLAIM_BYTES_MAX
            {
                let claim = match self.foreign.remove(&name) {
                    Some(claim) => claim,
                    None => {
                        serde_json::from_slice(&bucket.get(&object.location).await?.bytes().await?).unwrap_or_default()
                    }
                };
                foreign.insert(name, claim);
            }
        }
        let mut rivals = Rivals::new();
        for claim in foreign.values() {
            for tenant in claim.streams.iter().filter_map(|stream| streams.get(stream)) {
                rivals.entry(claim.address.clone()).or_default().insert(tenant.clone());
            }
        }
        // A new rival ring was found, so rewrite this node's claim file in the next round. A ring that started later
        // ignores claims written before its own first one, and would not notice this ring otherwise.
        if rivals.keys().any(|address| !self.rivals.contains_key(address)) {
            self.own = None;
        }
        (self.foreign, self.rivals, self.compared) = (foreign, rivals.clone(), own.written);
        Ok(rivals)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::{
        Rng,
        memory::MemoryFs,
        testing::{TestClock, TestSpawn},
    };
    use object_store::memory::InMemory;
    use std::sync::Arc;

    struct Zero;

    impl Rng for Zero {
        fn next_u64(&self) -> u64 {
            0
        }
    }

    #[tokio::test]
    async fn only_other_rings_that_write_the_same_stream_concurrently_are_reported() {
        let env = Env {
            clock: TestClock::new(0),
            rng: Arc::new(Zero),
            spawn: Arc::new(TestSpawn::Tokio),
            fs: Arc::new(MemoryFs::new()),
        };
        let bucket = InMemory::new();
        let mut nodes = [(); 4].map(|()| Writers::new(Duration::ZERO, &env));
        // Nodes 0 and 1 form one ring. Node 3 has other labels.
        let mut rivals = async |node: usize, written| {
            let (ring, stream, disk) = ([1, 1, 2, 3][node], [7, 7, 7, 8][node], node as u64);
            let (own, address) = (Name { ring, disk, written }, node.to_string());
            let streams = BTreeMap::from([(stream, "tenant".to_owned())]);
            let found = nodes[node].exchange(&bucket, own, &address, &streams, |name| name.ring == ring);
            Vec::from_iter(found.await.unwrap().into_keys()).concat()
        };
        for node in 0..4 {
            assert_eq!(
                rivals(node, 10 + node as i64).await,
                "",
                "the earlier ones may have stopped"
            );
        }
        assert_eq!(rivals(0, 20).await, "2");
        assert_eq!(rivals(0, 21).await, "2");
        assert_eq!(rivals(2, 22).await, "0");
        assert_eq!(rivals(3, 23).await, "");
        assert_eq!(rivals(0, 30 + EXPIRY_MS).await, "");
        assert_eq!(rivals(0, 2 * DELETE_MS).await, "");
        assert_eq!(bucket.list(None).try_collect::<Vec<_>>().await.unwrap().len(), 1);

        // A ring that has had no rival for hours has not renewed its claim. It and a new rival still detect each other.
        let (start, minute) = (2 * DELETE_MS, 60_000);
        for minutes in 1..300 {
            assert_eq!(rivals(0, start + minutes * minute).await, "");
        }
        let claims = bucket.list(None).try_collect::<Vec<_>>().await.unwrap();
        assert_eq!(Name::parse(&claims[0].location).unwrap().written, start);
        for (minutes, node, expected) in [(300, 2, ""), (301, 0, "2"), (302, 0, "2"), (303, 2, "0")] {
            assert_eq!(rivals(node, start + minutes * minute).await, expected);
        }
    }
}
