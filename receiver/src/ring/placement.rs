//! Placement by the ring document: which members own a series.
//!
//! Each active member puts tokens on a circle, in proportion to its weight and at positions that depend only on its id.
//! Owners are found by walking the circle from the series' hash: **each replica goes to the first member whose zone has
//! the fewest replicas so far**. Replicas are therefore always on distinct members, and in distinct zones where
//! possible. A join or leave moves only that member's share. A tenant with a shard size uses only the first members on
//! the walk from the tenant's own hash.
//!
//! This placement is a pure function of the document and identical on every machine. The test vectors must never
//! change. [Replica groups](super::groups) replace it once all members have them, except for the choice of shards.

use super::{
    circle::Circle,
    groups::{GroupTable, Groups, shard_members},
    owners::{Node, NodeIndex, OWNERS_MAX, Owners},
    series_hash::{Grouping, SeriesHasher},
    spread::{Subset, Zones, Zoning},
};
use cluster::{
    document::Document,
    member::{MemberId, WEIGHT_NORMAL},
};
use hashring::HashRing;
use model::tenant::Tenant;
use smallvec::SmallVec;
use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, Hasher},
    panic::AssertUnwindSafe,
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh64::Xxh64;

/// Tokens of a member with the default weight. A member's load deviates from its share by about 1/sqrt(tokens), or 2 %,
/// so the fullest of 100 members is under 10 % above its share even with one replica.
pub const TOKENS_NORMAL: u32 = 2048;

/// Seed of the token hash, which makes tokens independent of series hashes. Changing it moves every series.
const TOKEN_KEY: u64 = 0x6e61_7274_6865_7831;

/// Maximum number of shards whose groups are cached.
const SHARDS_MAX: usize = 4096;

/// The immutable placement table for one ring document.
#[derive(Debug, Clone)]
pub struct Ring {
    document: Arc<Document>,
    /// Active members, sorted by id.
    nodes: Vec<Node>,
    zones: Zones,
    circle: Arc<Circle>,
    /// The precomputed owners, `stride` per token.
    owners: Arc<[NodeIndex]>,
    /// Replicas per series: the replication factor, or the number of nodes if that is lower.
    stride: usize,
    pub(super) grouping: Grouping,
    pub(super) groups: Option<Arc<Groups>>,
    /// A cache of the groups within the shards that are in use. `Ring` must stay unwind-safe; the assertion holds
    /// because no panic can leave a wrong entry.
    shard_groups: Arc<AssertUnwindSafe<Mutex<ShardGroups>>>,
}

type ShardGroups = HashMap<Vec<NodeIndex>, Arc<Groups>>;

impl Ring {
    /// Builds the lookup table. This takes about 100 ms for 100 members, so do not call it on a thread that serves
    /// requests.
    pub fn new(document: impl Into<Arc<Document>>) -> Self {
        Self::after(None, document.into())
    }

    /// Like [`Self::new`], but shares the lookup table of `before` if no token or zone has changed, as after a change
    /// of limits or addresses.
    pub fn after(before: Option<&Self>, document: Arc<Document>) -> Self {
        let node = |member: &cluster::member::Member| Node {
            id: Some(member.id),
            address: member.address.clone(),
            zone: member.zone.clone(),
        };
        let nodes: Vec<Node> = document.active().map(node).collect();
        let (zones, stride) = (Zones::of(&nodes), nodes.len().min(document.replication_factor as usize));
        let layout = |member: &cluster::member::Member| (member.id, member.weight, member.zone.clone());
        let is_same = |before: &&Self| {
            before.stride == stride && before.document.active().map(layout).eq(document.active().map(layout))
        };
        let (circle, owners) = match before.filter(is_same) {
            Some(before) => (Arc::clone(&before.circle), Arc::clone(&before.owners)),
            None => {
                let (circle, everyone) = (build_circle(&document), zones.subset(|_| true));
                let mut owners = Vec::with_capacity(circle.len() * stride);
                for start in 0..circle.len() {
                    owners.extend_from_slice(&zones.spread(circle.walk(start), stride, &everyone));
                }
                (Arc::new(circle), owners.into())
            }
        };
        Self {
            document,
            nodes,
            zones,
            circle,
            owners,
            stride,
            grouping: Grouping::default(),
            groups: None,
            shard_groups: Arc::default(),
        }
    }

    /// Places `step` of [`GROUPING_STEPS`](super::series_hash::GROUPING_STEPS) parts of the classic histograms and HA
    /// pairs together. With one copy, the replicas of a pair stay apart, because they are then the only redundancy.
    #[must_use]
    pub fn with_grouping(mut self, step: u8, replica_labels: &[String]) -> Self {
        let replica_labels = replica_labels.iter().filter(|_| self.document.replication_factor > 1);
        let ignored = replica_labels.cloned().chain(["le".to_owned()]).collect();
        self.grouping = Grouping { step, ignored };
        self
    }

    /// Places `step` of [`GROUPING_STEPS`](super::series_hash::GROUPING_STEPS) parts of the series by replica groups,
    /// which differ as little as possible from those of `table`.
    #[must_use]
    pub fn with_groups(mut self, table: &GroupTable, step: u8) -> Self {
        if !self.nodes.is_empty() {
            self.groups = Some(Arc::new(Groups::new(table, step, &self.document, &self.nodes)));
            self.shard_groups = Arc::default();
        }
        self
    }

    /// Returns the document that this ring was built from.
    pub fn document(&self) -> &Arc<Document> {
        &self.document
    }

    /// Returns the members that own series, sorted by id.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Whether no series has two owners in one zone.
    pub(super) fn is_zoned(&self) -> bool {
        self.zones.count_among(0..self.nodes.len() as NodeIndex) >= self.stride
    }

    /// Returns the placement of one tenant's series.
    pub fn tenant(&self, tenant: &Tenant) -> TenantRing<'_> {
        let shard = self.shard(tenant);
        TenantRing {
            ring: self,
            groups: match &shard {
                Some(shard) => self.groups_within(shard),
                None => self.groups.clone(),
            },
            shard: shard.map(|shard| self.zones.subset(|node| shard.contains(&node))),
        }
    }

    /// Returns the members of a tenant's shard, or `None` if it uses all.
    pub(super) fn shard(&self, tenant: &Tenant) -> Option<Vec<NodeIndex>> {
        let size = self.document.limits_of(tenant).shard_size;
        let size = shard_members(&self.document, self.nodes.len(), size)?;
        let no_labels: [(&str, &str); 0] = [];
        let start = self.circle.find(SeriesHasher::new(tenant.as_str()).hash(no_labels));
        let walk = self.circle.walk(start);
        Some(self.zones.spread(walk, size, &self.zones.subset(|_| true)).to_vec())
    }

    /// Returns the groups within a shard, unless the ring has none or the shard is a single group.
    fn groups_within(&self, shard: &[NodeIndex]) -> Option<Arc<Groups>> {
        let groups = self.groups.as_ref()?;
        if shard.len() <= self.stride {
            return None;
        }
        if let Some(known) = self.shard_groups.lock().get(shard) {
            return Some(Arc::clone(known));
        }
        let within = Arc::new(groups.within(shard, &self.document, &self.nodes));
        let mut known = self.shard_groups.lock();
        if known.len() >= SHARDS_MAX {
            known.clear();
        }
        known.insert(shard.to_vec(), Arc::clone(&within));
        Some(within)
    }
}

/// The placement of one tenant's series. Cheap enough to create per request.
#[derive(Debug, Clone)]
pub struct TenantRing<'a> {
    ring: &'a Ring,
    /// The tenant's shard, or `None` if it uses all members.
    shard: Option<Subset>,
    groups: Option<Arc<Groups>>,
}

impl TenantRing<'_> {
    /// Returns the replica groups, if they place the series with this hash.
    #[inline]
    pub(super) fn groups_for(&self, hash: u64) -> Option<&Groups> {
        self.groups.as_deref().filter(|groups| groups.places(hash))
    }

    /// Returns the owners of the series with this hash: one per replica, or all members if there are fewer.
    #[inline]
    pub fn owners(&self, hash: u64) -> Owners {
        if let Some(groups) = self.groups_for(hash) {
            return groups.owners(hash);
        }
        let start = self.ring.circle.find(hash);
        match &self.shard {
            None if self.ring.nodes.is_empty() => Owners::default(),
            None => {
                let first = start * self.ring.stride;
                Owners::new(&self.ring.owners[first..first + self.ring.stride])
            }
            Some(shard) => Owners::new(
                &self
                    .ring
                    .zones
                    .spread(self.ring.circle.walk(start), self.ring.stride, shard),
            ),
        }
    }

    /// Returns all members, in no particular order, if each owns every series because there are no more members than
    /// replicas.
    pub fn everyone(&self) -> Option<Owners> {
        let all = self.ring.nodes.len();
        let nodes: SmallVec<[NodeIndex; OWNERS_MAX]> = (0..all as NodeIndex).take(OWNERS_MAX).collect();
        (all == self.ring.stride && all > 0).then(|| Owners::new(&nodes))
    }

    /// Returns the owners with each one that is not `usable` replaced, in the same position, by the next usable member
    /// whose zone has the fewest replicas. If the tenant's shard has none left, the substitute may be outside it.
    /// An owner without a replacement stays in the list.
    pub fn owners_among(&self, hash: u64, usable: impl Fn(NodeIndex) -> bool) -> Owners {
        self.substituted(hash, Zoning::Prefer, usable)
    }

    pub(super) fn substituted(&self, hash: u64, zoning: Zoning, usable: impl Fn(NodeIndex) -> bool) -> Owners {
        let mut owners = self.owners(hash);
        if !owners.iter().all(|&owner| usable(owner)) {
            let walk = self.ring.circle.walk(self.ring.circle.find(hash));
            self.ring
                .zones
                .replace(&mut owners, zoning, walk, usable, |node| self.contains(node));
        }
        owners
    }

    /// Iterates over the members that the tenant's series are spread over.
    pub fn nodes(&self) -> impl Iterator<Item = NodeIndex> + '_ {
        (0..self.ring.nodes.len())
            .map(|node| node as NodeIndex)
            .filter(|&node| self.contains(node))
    }

    /// Whether the tenant's series are placed differently from those of tenants without a shard size.
    pub(crate) fn has_shard(&self) -> bool {
        self.shard.is_some()
    }

    pub(super) fn contains(&self, node: NodeIndex) -> bool {
        self.shard.as_ref().is_none_or(|shard| shard.contains(node))
    }
}

/// A token's identity: a member and a token number. The hash of the two gives the token's position on the circle.
#[derive(Debug, Clone)]
struct Slot {
    id: MemberId,
    number: u32,
    node: NodeIndex,
}

impl Hash for Slot {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&self.id.get().to_le_bytes());
        bytes[8..].copy_from_slice(&self.number.to_le_bytes());
        state.write(&bytes);
    }
}

/// A lookup key for position 0 on the token circle. It feeds no bytes to `TokenHasher`, which then returns 0.
struct Origin;

impl Hash for Origin {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

/// A seeded xxh64 hasher, stable across machines and versions. Returns 0 if nothing was written.
struct TokenHasher {
    state: Xxh64,
    written: bool,
}

impl Hasher for TokenHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.state.update(bytes);
        self.written = true;
    }

    fn finish(&self) -> u64 {
        if self.written { self.state.digest() } else { 0 }
    }
}

struct TokenHash;

impl BuildHasher for TokenHash {
    type Hasher = TokenHasher;

    fn build_hasher(&self) -> TokenHasher {
        TokenHasher {
            state: Xxh64::new(TOKEN_KEY),
            written: false,
        }
    }
}

/// Builds the circle from the tokens of all active members. The `hashring` crate is used only to sort the tokens, by
/// one walk from position 0. It is not used for lookups, because they copy the whole ring and may return a member
/// twice.
fn build_circle(document: &Document) -> Circle {
    let mut slots = Vec::new();
    for (node, member) in document.active().enumerate() {
        let count = (u64::from(TOKENS_NORMAL) * u64::from(member.weight) / u64::from(WEIGHT_NORMAL)).max(1) as u32;
        slots.extend((0..count).map(|number| Slot {
            id: member.id,
            number,
            node: node as NodeIndex,
        }));
    }
    let mut ring = HashRing::with_hasher(TokenHash);
    let last = slots.len().saturating_sub(1);
    ring.batch_add(slots);
    let in_order = ring.get_with_replicas(&Origin, last).unwrap_or_default();
    Circle::new(in_order.iter().map(|slot| (TokenHash.hash_one(slot), slot.node)))
}

#[cfg(test)]
mod tests;
