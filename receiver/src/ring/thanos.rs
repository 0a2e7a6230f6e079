//! Placement by a static ring file in Thanos Receive's schema, for fleets that mix Thanos and Narthex receivers.
//!
//! Ring selection, shards, hashes and placement match Thanos exactly: hashmod, ketama, zones, exact and glob tenants,
//! and shuffle sharding. One difference is deliberate: a Thanos router hashes labels in the order received, while
//! Narthex sorts them first. Senders that sort, such as Prometheus, see no difference; for others it is harmless, since
//! any node accepts any series.

mod build;
pub mod file;
mod go_random;
mod json;
mod ketama;
mod shard;
pub mod split;

use super::{
    owners::{Node, NodeIndex, Owners},
    spread::{Zones, Zoning},
};
use file::{Endpoint, FileError, RingConfig};
use ketama::Ketama;
use model::glob::Glob;
use shard::Sharding;
use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    str::FromStr,
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;

/// A hashring's placement algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Algorithm {
    /// The hash modulo the number of nodes. Thanos's default.
    #[default]
    Hashmod,
    /// Consistent hashing.
    Ketama,
}

impl FromStr for Algorithm {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        match name {
            "hashmod" => Ok(Algorithm::Hashmod),
            "ketama" => Ok(Algorithm::Ketama),
            _ => Err(()),
        }
    }
}

/// The reason why a hashring's configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// There are fewer endpoints than replicas.
    #[error("{have} endpoints cannot hold {want} copies: add endpoints or lower the replication factor")]
    TooFewEndpoints {
        /// Number of endpoints in the ring.
        have: usize,
        /// The replication factor.
        want: usize,
    },
    /// The zones are too uneven for the replication factor.
    #[error(
        "the zones are too uneven: they can hold {most} copies, not {want}; balance them or lower the replication \
         factor"
    )]
    UnevenZones {
        /// Maximum number of replicas that can be placed.
        most: usize,
        /// The replication factor.
        want: usize,
    },
    /// The hashrings together have too many nodes.
    #[error("more than {0} nodes in all hashrings")]
    TooManyNodes(usize),
    /// An address is listed twice in one ring.
    #[error("endpoint {0:?} is listed twice, so one node could get two copies of a series")]
    Duplicate(String),
    /// The algorithm is unknown.
    #[error("unknown algorithm {0:?}: hashmod or ketama")]
    Algorithm(String),
    /// Zones are configured with hashmod.
    #[error("hashmod does not support zones (az): use ketama")]
    HashmodZones,
    /// Shuffle sharding is configured with hashmod.
    #[error("hashmod does not support shuffle sharding: use ketama")]
    HashmodShards,
    /// The tenant matcher type is unknown.
    #[error("unknown tenant_matcher_type {0:?}: exact or glob")]
    Matcher(String),
    /// A shard size override has no matcher type, so it matches no tenant.
    #[error("a shard size override without tenant_matcher_type matches no tenant: set it to exact or glob")]
    MatcherUnset,
    /// A malformed glob.
    #[error("malformed tenant pattern {0:?}")]
    Pattern(String),
    /// The shard size is zero or negative.
    #[error("shard_size {0} is not positive")]
    ShardSize(i64),
    /// The shard size exceeds the number of endpoints.
    #[error("shard_size {size} is larger than the ring of {endpoints} endpoints")]
    ShardAboveRing {
        /// The shard size.
        size: usize,
        /// Number of endpoints in the ring.
        endpoints: usize,
    },
    /// A shard needs more nodes from a zone than the zone has.
    #[error("a shard needs {want} endpoints in each zone, but one zone has {smallest}")]
    ShardAboveZone {
        /// Number of nodes needed from each zone.
        want: usize,
        /// Number of endpoints in the zone that has the fewest.
        smallest: usize,
    },
    /// The shard is smaller than the replication factor.
    #[error("a shard of {size} endpoints cannot hold {copies} copies")]
    ShardBelowFactor {
        /// The shard size.
        size: usize,
        /// The replication factor.
        copies: usize,
    },
    /// Without zone awareness, a shard's zones may be too uneven for the replication factor.
    #[error(
        "with zone_awareness_disabled a shard's zones may be too uneven for {copies} copies: enable zone awareness"
    )]
    UnevenShards {
        /// The replication factor.
        copies: usize,
    },
}

/// An error that makes a ring file unusable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RingsError {
    /// The file cannot be parsed.
    #[error(transparent)]
    File(#[from] FileError),
    /// One hashring is invalid.
    #[error("{name}: {fault}")]
    Ring {
        /// The hashring's index and name.
        name: String,
        /// What is wrong with the hashring.
        fault: Fault,
    },
    /// The replication factor is out of range.
    #[error("replication factor {0} is not between 1 and 9")]
    ReplicationFactor(usize),
}

/// The hashrings of one ring file.
#[derive(Debug)]
pub struct Rings {
    nodes: Vec<Node>,
    zones: Zones,
    rings: Vec<Hashring>,
    replication_factor: usize,
    warnings: Vec<String>,
}

/// One hashring of a ring file.
#[derive(Debug)]
struct Hashring {
    tenants: Tenants,
    /// The tenant list as written in the file.
    named: Vec<String>,
    external_labels: BTreeMap<String, String>,
    /// The replication factor, or the number of endpoints if that is lower.
    copies: usize,
    endpoints: Vec<(NodeIndex, Endpoint)>,
    method: Method,
    shuffle: Option<Shuffle>,
}

#[derive(Debug)]
enum Method {
    /// The nodes in hashmod order.
    Hashmod(Vec<NodeIndex>),
    Ketama(Ketama),
}

/// The tenants that a hashring or an override applies to.
#[derive(Debug)]
enum Tenants {
    Everyone,
    Exact(HashSet<String>),
    Globs(Vec<Glob>),
}

impl Tenants {
    fn everyone(&self) -> bool {
        matches!(self, Tenants::Everyone)
    }

    fn contains(&self, tenant: &str) -> bool {
        match self {
            Tenants::Everyone => true,
            Tenants::Exact(names) => names.contains(tenant),
            Tenants::Globs(globs) => globs.iter().any(|glob| glob.matches(tenant)),
        }
    }
}

#[derive(Debug)]
struct Shuffle {
    sharding: Sharding,
    overrides: Vec<(Tenants, Sharding)>,
    cache: Cache,
}

impl Rings {
    /// Parses a ring file and builds its hashrings. `algorithm` is the default for those that specify none.
    pub fn from_json(text: &str, algorithm: Algorithm, replication_factor: usize) -> Result<Self, RingsError> {
        build::build(&file::parse(text)?, algorithm, replication_factor, false)
    }

    /// Builds the rings, allowing some to have too few endpoints, as when a controller lists only ready pods. Such a
    /// ring gets a warning, and fewer owners for each series.
    pub fn allowing_short(configs: &[RingConfig], algorithm: Algorithm, copies: usize) -> Result<Self, RingsError> {
        build::build(configs, algorithm, copies, true)
    }

    /// Whether a ring has too few endpoints for its copies or shards.
    pub fn is_short(config: &RingConfig, algorithm: Algorithm, copies: usize) -> bool {
        build::is_short(config, algorithm, copies)
    }

    /// Whether the ring for `tenant` has no endpoints.
    pub(super) fn is_empty_for(&self, tenant: &str) -> bool {
        let ring = self.rings.iter().find(|ring| ring.tenants.contains(tenant));
        ring.is_some_and(|ring| ring.copies == 0)
    }

    /// Returns the distinct nodes of all hashrings.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the replication factor.
    pub fn replication_factor(&self) -> usize {
        self.replication_factor
    }

    /// Whether no series has two owners in one zone.
    pub(super) fn is_zoned(&self) -> bool {
        !self.nodes.is_empty()
            && self.rings.iter().all(|ring| {
                let overrides = ring.shuffle.iter().flat_map(|shuffle| &shuffle.overrides);
                let shardings = ring.shuffle.iter().map(|shuffle| shuffle.sharding);
                let mut shardings = shardings.chain(overrides.map(|(_, sharding)| *sharding));
                let zones = self.zones.count_among(ring.endpoints.iter().map(|(node, _)| *node));
                ring.copies == 0 || (zones >= self.replication_factor && shardings.all(|sharding| sharding.zone_aware))
            })
    }

    /// Returns operator-facing warnings, such as for settings that have no effect.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the placement of one tenant's series, or `None` if no hashring with endpoints matches the tenant.
    pub fn tenant(&self, tenant: &str) -> Option<TenantRing<'_>> {
        let ring = self.rings.iter().find(|ring| ring.tenants.contains(tenant));
        let ring = ring.filter(|ring| ring.copies > 0)?;
        Some(TenantRing {
            rings: self,
            ring,
            shard: ring.shard(tenant, self.replication_factor),
        })
    }

    /// Returns the [`Self::external_labels`] of every tenant that a ring names.
    pub fn labels_by_tenant(&self) -> BTreeMap<String, BTreeMap<String, String>> {
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let named = self.rings.iter().flat_map(|ring| &ring.named);
        named
            .map(|tenant| (tenant.clone(), self.external_labels(tenant).map(owned).collect()))
            .collect()
    }

    /// Returns the external labels for a tenant's blocks, from the first hashring that lists the tenant literally. The
    /// process's own labels take precedence.
    pub fn external_labels(&self, tenant: &str) -> impl Iterator<Item = (&str, &str)> {
        let ring = self
            .rings
            .iter()
            .find(|ring| ring.named.iter().any(|name| name == tenant));
        let labels = ring.map(|ring| ring.external_labels.iter()).into_iter().flatten();
        labels.map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl Hashring {
    /// Returns the ring of the tenant's shard, or `None` if the tenant uses all nodes.
    fn shard(&self, tenant: &str, copies: usize) -> Option<Arc<Ketama>> {
        let (Some(shuffle), Method::Ketama(ring)) = (&self.shuffle, &self.method) else {
            return None;
        };
        if let Some(shard) = shuffle.cache.get(tenant) {
            return Some(shard);
        }
        let entries = build::entries(&self.endpoints);
        let drawn = shuffle.sharding(tenant).draw(ring, &entries, tenant);
        let drawn: Vec<_> = drawn.ok()?.into_iter().map(|index| entries[index]).collect();
        let shard = Ketama::new(&drawn, copies);
        debug_assert!(
            shard.is_ok(),
            "internal error: cannot build a shard that passed validation: {shard:?}"
        );
        let shard = Arc::new(shard.ok()?);
        shuffle.cache.put(tenant, Arc::clone(&shard));
        Some(shard)
    }
}

impl Shuffle {
    fn sharding(&self, tenant: &str) -> Sharding {
        let other = self.overrides.iter().find(|(tenants, _)| tenants.contains(tenant));
        other.map_or(self.sharding, |(_, sharding)| *sharding)
    }
}

/// The placement of one tenant's series. Created per request; the tenant's shard is cached.
#[derive(Debug, Clone)]
pub struct TenantRing<'a> {
    rings: &'a Rings,
    ring: &'a Hashring,
    shard: Option<Arc<Ketama>>,
}

impl TenantRing<'_> {
    /// Iterates over the nodes of the tenant's shard, if the ring is sharded.
    #[cfg(test)]
    fn shard_members(&self) -> Option<impl Iterator<Item = NodeIndex> + '_> {
        let shard = self.shard.as_ref()?;
        let all = 0..self.rings.nodes.len() as NodeIndex;
        Some(all.filter(|node| shard.contains(*node)))
    }

    /// Returns the owners of the series with this hash, one per replica.
    #[inline]
    pub fn owners(&self, hash: u64) -> Owners {
        match (&self.shard, &self.ring.method) {
            (Some(shard), _) => shard.owners(hash),
            (None, Method::Ketama(ring)) => ring.owners(hash),
            (None, Method::Hashmod(nodes)) => {
                let mut owners = [0; super::owners::OWNERS_MAX];
                for (copy, owner) in owners[..self.ring.copies].iter_mut().enumerate() {
                    *owner = nodes[(hash.wrapping_add(copy as u64) % nodes.len() as u64) as usize];
                }
                Owners::new(&owners[..self.ring.copies])
            }
        }
    }

    /// Returns the owners with each one that is not `usable` replaced, in the same position, by the next usable node of
    /// the ring whose zone has the fewest replicas, preferring the tenant's shard. An owner without a replacement stays
    /// in the list.
    pub fn owners_among(&self, hash: u64, usable: impl Fn(NodeIndex) -> bool) -> Owners {
        self.substituted(hash, Zoning::Prefer, usable)
    }

    pub(super) fn substituted(&self, hash: u64, zoning: Zoning, usable: impl Fn(NodeIndex) -> bool) -> Owners {
        let mut owners = self.owners(hash);
        if owners.iter().all(|&owner| usable(owner)) {
            return owners;
        }
        let in_shard = |node| self.shard.as_ref().is_none_or(|shard| shard.contains(node));
        let in_ring = |node| usable(node) && self.ring.endpoints.iter().any(|(other, _)| *other == node);
        match &self.ring.method {
            Method::Ketama(ring) => self
                .rings
                .zones
                .replace(&mut owners, zoning, ring.walk(hash), in_ring, in_shard),
            Method::Hashmod(nodes) => {
                let (before, behind) = nodes.split_at((hash % nodes.len() as u64) as usize);
                let walk = behind.iter().chain(before).copied();
                self.rings.zones.replace(&mut owners, zoning, walk, in_ring, in_shard);
            }
        }
        owners
    }
}

/// A FIFO cache of tenants' shards. Recomputing one takes about a millisecond.
#[derive(Debug)]
struct Cache {
    kept: Mutex<CacheState>,
    max: usize,
}

#[derive(Debug, Default)]
struct CacheState {
    shards: HashMap<String, Arc<Ketama>>,
    /// The tenants in insertion order.
    order: VecDeque<String>,
}

impl Cache {
    fn new(max: usize) -> Self {
        Self {
            kept: Mutex::default(),
            max,
        }
    }

    fn get(&self, tenant: &str) -> Option<Arc<Ketama>> {
        self.kept.lock().shards.get(tenant).cloned()
    }

    fn put(&self, tenant: &str, shard: Arc<Ketama>) {
        let mut kept = self.kept.lock();
        if kept.shards.insert(tenant.to_owned(), shard).is_none() {
            kept.order.push_back(tenant.to_owned());
        }
        if kept.order.len() > self.max
            && let Some(oldest) = kept.order.pop_front()
        {
            kept.shards.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod recorded;
#[cfg(test)]
mod tests;
