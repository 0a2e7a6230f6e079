//! Builds and validates the hashrings of a parsed ring file.
//!
//! Configurations that Thanos accepts but then fails, hangs or crashes on are rejected with a reason. Settings that
//! Thanos ignores produce a warning.

use super::{
    Algorithm, Cache, Endpoint, Fault, Glob, Hashring, Ketama, Method, Rings, RingsError, Shuffle, Tenants,
    file::{RingConfig, ShuffleConfig},
    ketama::Entry,
    shard::Sharding,
};
use crate::ring::{
    owners::{Node, NodeIndex, OWNERS_MAX},
    spread::Zones,
};
use std::collections::{HashMap, HashSet};

/// Maximum number of nodes across all hashrings of a file.
const NODES_MAX: usize = 1000;

/// Default size of the shard cache.
const SHARD_CACHE_SIZE: usize = 100;

/// Upper bound on the size of the shard cache. A ten-node shard takes 200 kB.
const SHARD_CACHE_SIZE_MAX: usize = 1000;

/// Builds the hashrings of a file. `algorithm` is the default for those that specify none. With `allows_short`, a
/// hashring with too few endpoints uses those that it has.
pub(super) fn build(
    configs: &[RingConfig],
    algorithm: Algorithm,
    replication_factor: usize,
    allows_short: bool,
) -> Result<Rings, RingsError> {
    if !(1..=OWNERS_MAX).contains(&replication_factor) {
        return Err(RingsError::ReplicationFactor(replication_factor));
    }
    let mut nodes = Nodes::default();
    let mut rings = Vec::with_capacity(configs.len());
    let mut warnings = Vec::new();
    for (index, config) in configs.iter().enumerate() {
        let name = describe(index, config);
        if let Some(before) = rings.iter().position(|ring: &Hashring| ring.tenants.everyone()) {
            let before = describe(before, &configs[before]);
            warnings.push(format!(
                "{name} is never used: the earlier {before} matches every tenant"
            ));
        }
        let built = match build_ring(config, algorithm, replication_factor, &mut nodes) {
            Err(fault) if allows_short && is_shortage(&fault) => {
                warnings.push(format!(
                    "{name}: {fault}; writes go to the listed endpoints, and fail without a quorum"
                ));
                build_short(config, algorithm, replication_factor, &mut nodes)
            }
            built => built,
        };
        rings.push(built.map_err(|fault| RingsError::Ring {
            name: name.clone(),
            fault,
        })?);
        warnings.extend(ignored(config).into_iter().map(|what| format!("{name}: {what}")));
    }
    let zones = Zones::of(&nodes.list);
    Ok(Rings {
        nodes: nodes.list,
        zones,
        rings,
        replication_factor,
        warnings,
    })
}

/// Returns whether more endpoints would fix `fault`.
fn is_shortage(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::TooFewEndpoints { .. } | Fault::ShardAboveRing { .. } | Fault::ShardAboveZone { .. }
    )
}

pub(super) fn is_short(config: &RingConfig, algorithm: Algorithm, copies: usize) -> bool {
    build_ring(config, algorithm, copies, &mut Nodes::default()).is_err_and(|fault| is_shortage(&fault))
}

/// Builds a ring that has too few endpoints, ignoring its shuffle sharding. With fewer endpoints than copies, each
/// endpoint gets every series.
fn build_short(config: &RingConfig, algorithm: Algorithm, copies: usize, nodes: &mut Nodes) -> Result<Hashring, Fault> {
    let mut config = config.clone();
    config.shuffle_sharding = ShuffleConfig::default();
    if config.endpoints.len() < copies {
        config.algorithm = "hashmod".to_owned();
        config.endpoints.iter_mut().for_each(|endpoint| endpoint.zone.clear());
    }
    build_ring(&config, algorithm, copies.min(config.endpoints.len()), nodes)
}

fn describe(index: usize, config: &RingConfig) -> String {
    match config.hashring.as_str() {
        "" => format!("hashring {index}"),
        name => format!("hashring {index} ({name:?})"),
    }
}

/// The nodes of all hashrings, deduplicated by address.
#[derive(Default)]
struct Nodes {
    list: Vec<Node>,
    by_address: HashMap<String, NodeIndex>,
}

impl Nodes {
    fn number(&mut self, endpoint: &Endpoint) -> Result<NodeIndex, Fault> {
        if let Some(&node) = self.by_address.get(&endpoint.address) {
            return Ok(node);
        }
        if self.list.len() >= NODES_MAX {
            return Err(Fault::TooManyNodes(NODES_MAX));
        }
        let node = self.list.len() as NodeIndex;
        self.list.push(Node {
            id: None,
            address: endpoint.address.clone(),
            zone: endpoint.zone.clone(),
        });
        self.by_address.insert(endpoint.address.clone(), node);
        Ok(node)
    }
}

fn build_ring(config: &RingConfig, algorithm: Algorithm, copies: usize, nodes: &mut Nodes) -> Result<Hashring, Fault> {
    let algorithm = match config.algorithm.as_str() {
        "" => algorithm,
        name => name.parse().map_err(|()| Fault::Algorithm(name.to_owned()))?,
    };
    let mut seen = HashSet::new();
    if let Some(twice) = config.endpoints.iter().find(|endpoint| !seen.insert(&endpoint.address)) {
        return Err(Fault::Duplicate(twice.address.clone()));
    }
    if config.endpoints.len() < copies {
        return Err(Fault::TooFewEndpoints {
            have: config.endpoints.len(),
            want: copies,
        });
    }
    let numbers = config
        .endpoints
        .iter()
        .map(|endpoint| nodes.number(endpoint))
        .collect::<Result<Vec<_>, _>>()?;
    let endpoints: Vec<(NodeIndex, Endpoint)> = numbers.into_iter().zip(config.endpoints.iter().cloned()).collect();
    let entries = entries(&endpoints);
    let sharded = config.shuffle_sharding.shard_size > 0;
    let method = match algorithm {
        Algorithm::Hashmod if entries.iter().any(|entry| !entry.zone.is_empty()) => return Err(Fault::HashmodZones),
        Algorithm::Hashmod if sharded => return Err(Fault::HashmodShards),
        Algorithm::Hashmod => Method::Hashmod(hashmod(&entries)),
        Algorithm::Ketama => Method::Ketama(Ketama::new(&entries, copies)?),
    };
    let shuffle = match sharded {
        true => Some(build_shuffle(&config.shuffle_sharding, &entries, copies)?),
        false => None,
    };
    Ok(Hashring {
        tenants: Tenants::new(&config.tenants, &config.tenant_matcher_type, true)?,
        named: config.tenants.clone(),
        external_labels: config.external_labels.clone(),
        copies,
        endpoints,
        method,
        shuffle,
    })
}

pub(super) fn entries(endpoints: &[(NodeIndex, Endpoint)]) -> Vec<Entry<'_>> {
    endpoints
        .iter()
        .map(|(node, e)| Entry {
            node: *node,
            address: &e.address,
            zone: &e.zone,
        })
        .collect()
}

/// Returns the nodes in hashmod order: sorted by the bytes of their address.
pub(super) fn hashmod(entries: &[Entry<'_>]) -> Vec<NodeIndex> {
    let mut sorted = entries.to_vec();
    sorted.sort_by_key(|entry| entry.address);
    sorted.iter().map(|entry| entry.node).collect()
}

fn build_shuffle(config: &ShuffleConfig, entries: &[Entry<'_>], copies: usize) -> Result<Shuffle, Fault> {
    let sharding = |size: i64| -> Result<Sharding, Fault> {
        let positive = usize::try_from(size)
            .ok()
            .filter(|size| *size > 0)
            .ok_or(Fault::ShardSize(size))?;
        if positive > entries.len() {
            return Err(Fault::ShardAboveRing {
                size: positive,
                endpoints: entries.len(),
            });
        }
        let sharding = Sharding {
            size: positive,
            zone_aware: !config.zone_awareness_disabled,
        };
        sharding.check(entries, copies)?;
        Ok(sharding)
    };
    let mut overrides = Vec::new();
    for other in &config.overrides {
        let tenants = Tenants::new(&other.tenants, &other.tenant_matcher_type, false)?;
        overrides.push((tenants, sharding(other.shard_size)?));
    }
    let kept = usize::try_from(config.cache_size)
        .ok()
        .filter(|size| *size > 0)
        .unwrap_or(SHARD_CACHE_SIZE);
    Ok(Shuffle {
        sharding: sharding(config.shard_size)?,
        overrides,
        cache: Cache::new(kept.min(SHARD_CACHE_SIZE_MAX)),
    })
}

impl Tenants {
    /// Parses a tenant list. In a hashring (`is_ring`), an empty list matches everyone and the default matcher is
    /// exact. In an override, an empty list matches no one and a missing matcher is an error.
    fn new(list: &[String], matcher: &str, is_ring: bool) -> Result<Self, Fault> {
        let glob = |pattern: &String| Glob::new(pattern).map_err(|_| Fault::Pattern(pattern.clone()));
        match matcher {
            _ if list.is_empty() && is_ring => check_matcher(matcher).map(|()| Tenants::Everyone),
            "" if !is_ring => Err(Fault::MatcherUnset),
            "" | "exact" => Ok(Tenants::Exact(list.iter().cloned().collect())),
            "glob" => Ok(Tenants::Globs(list.iter().map(glob).collect::<Result<_, _>>()?)),
            other => Err(Fault::Matcher(other.to_owned())),
        }
    }
}

fn check_matcher(matcher: &str) -> Result<(), Fault> {
    if matches!(matcher, "" | "exact" | "glob") {
        Ok(())
    } else {
        Err(Fault::Matcher(matcher.to_owned()))
    }
}

/// Returns warnings for the settings of a hashring that have no effect.
fn ignored(config: &RingConfig) -> Vec<&'static str> {
    let mut ignored = Vec::new();
    if !config.external_labels.is_empty() && config.tenants.is_empty() {
        ignored.push("external_labels have no effect in a ring without tenants");
    }
    if !config.external_labels.is_empty() && config.tenant_matcher_type == "glob" {
        ignored
            .push("external_labels apply only to tenants that are named literally, not to those that a glob matches");
    }
    if config.shuffle_sharding.shard_size <= 0 && !config.shuffle_sharding.overrides.is_empty() {
        ignored.push("shard size overrides have no effect without the ring's shard_size");
    }
    if config.shuffle_sharding.shard_size < 0 {
        ignored.push("a negative shard_size disables shuffle sharding");
    }
    ignored
}
