//! Loads and reloads a static ring file in Thanos's schema.
//!
//! An invalid file stops start-up; on reload it is logged and the ring stays unchanged. If a reload leaves a hashring
//! with too few endpoints, it keeps its previous ones, provided that those were enough. The file has no history, so
//! each node records when it last saw a change other than added nodes, and treats older samples as under-replicated.

use crate::member::Membership;
use crate::settings::RingSettings;
use anyhow::Context;
use cluster::document::CLOCK_MARGIN_MS;
use config::{
    Node,
    reload::{self, SettingsFiles},
};
use ingest::TenantLabels;
use model::{env::Env, time::Timestamp};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use receiver::ring::{
    NodeIndex, Placement,
    thanos::{
        Algorithm, Rings,
        file::{self as schema, FileError, RingConfig, config_hash},
    },
};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};
use storage::file;
use tracing_mutex::parkinglot::Mutex;

/// The file in the data directory that records the time of the last ring file change.
pub(crate) const CHANGE_TIME_FILE: &str = "ring-file-since";

/// The address of a router without a disk. It never stores samples, even if the file lists an address that leads to it.
pub const STATELESS_ADDRESS: &str = "stateless-router.invalid:10901";

/// What this node knows about its ring file.
pub(crate) struct RingFile {
    /// The hash of the file in use, computed as Thanos does.
    hash: Gauge,
    /// An address in the file that leads to this node, other than the advertised one.
    alias: Mutex<Option<String>>,
    under_replicated_until: AtomicI64,
}

impl RingFile {
    pub(crate) fn new(settings: &RingSettings, registry: &mut Registry) -> Self {
        let hash = Gauge::default();
        if settings.ring_file.is_some() {
            let help = "Hash of the ring file in use; equal to Thanos's thanos_receive_config_hash";
            registry.register("narthex_ring_file_hash", help, hash.clone());
        }
        Self {
            hash,
            alias: Mutex::default(),
            under_replicated_until: AtomicI64::new(Timestamp::MIN),
        }
    }

    pub(crate) fn hash(&self) -> i64 {
        self.hash.get()
    }

    pub(crate) fn alias(&self) -> Option<String> {
        self.alias.lock().clone()
    }

    /// Returns the time before which samples may have fewer replicas than the file specifies, because it changed.
    pub(crate) fn under_replicated_until(&self) -> Timestamp {
        self.under_replicated_until.load(Ordering::Relaxed)
    }
}

/// Ring settings that come from flags rather than from the file.
#[derive(Clone, Copy)]
struct Defaults {
    algorithm: Algorithm,
    copies: usize,
}

impl Defaults {
    fn of(settings: &RingSettings) -> anyhow::Result<Self> {
        let name = &settings.ring_algorithm;
        let algorithm = name.parse().ok();
        Ok(Self {
            algorithm: algorithm
                .with_context(|| format!("invalid --ring.algorithm {name:?}: use hashmod or ketama"))?,
            copies: settings.replication_factor() as usize,
        })
    }
}

/// Returns the hashrings' `external_labels`, which the ingester needs before it cuts its first block. An invalid file
/// yields no labels here; `follow` reports the error.
pub fn tenant_labels(settings: &RingSettings, env: &Env) -> TenantLabels {
    let rings = settings.ring_file.as_ref().and_then(|path| {
        let defaults = Defaults::of(settings).ok()?;
        let configs = schema::parse(&reload::read(env, path).ok()?).ok()?;
        Rings::allowing_short(&configs, defaults.algorithm, defaults.copies).ok()
    });
    rings.map(|rings| rings.labels_by_tenant()).unwrap_or_default()
}

/// Returns the addresses in the ring file. An invalid file yields none here; `follow` reports the error.
pub(crate) fn addresses(path: &Path, env: &Env) -> Vec<String> {
    let configs = reload::read(env, path).ok().and_then(|text| schema::parse(&text).ok());
    let endpoints = configs.into_iter().flatten().flat_map(|config| config.endpoints);
    endpoints.map(|endpoint| endpoint.address).collect()
}

/// Installs the placement from the ring file, and reinstalls it whenever the file changes.
pub(crate) fn follow(
    membership: &Arc<Membership>,
    path: &Path,
    settings: &RingSettings,
    files: &SettingsFiles,
) -> anyhow::Result<()> {
    let (membership, path) = (Arc::clone(membership), path.to_owned());
    let defaults = Defaults::of(settings)?;
    let marker_path = settings.data_dir.join(CHANGE_TIME_FILE);
    let in_use = Mutex::new(Vec::new());
    let apply = move |text: &str| {
        let configs = next_configs(text, &in_use.lock(), defaults)?;
        let rings = Rings::allowing_short(&configs, defaults.algorithm, defaults.copies)?;
        warn(&rings, text);
        install_placement(&membership, rings, text, &marker_path);
        *in_use.lock() = configs;
        Ok(())
    };
    files.follow("ring file", move |env| reload::read(env, &path), apply)
}

pub(crate) fn check(settings: &RingSettings, env: &Env) -> anyhow::Result<()> {
    if let Some(path) = &settings.ring_file {
        let (text, defaults) = (reload::read(env, path)?, Defaults::of(settings)?);
        warn(&Rings::from_json(&text, defaults.algorithm, defaults.copies)?, &text);
    }
    Ok(())
}

/// Fails if the ring file is invalid or a hashring has too few endpoints. This is stricter than normal start-up, which
/// tolerates such a hashring.
pub fn require_full_hashrings(settings: &RingSettings, env: &Env) -> anyhow::Result<()> {
    if let Some(path) = &settings.ring_file {
        let (text, defaults) = (reload::read(env, path).context("ring file")?, Defaults::of(settings)?);
        Rings::from_json(&text, defaults.algorithm, defaults.copies).context("ring file")?;
    }
    Ok(())
}

/// Returns the hashrings to use after the file has changed to `text`. A hashring that now has too few endpoints keeps
/// its previous configuration, because a controller may have removed endpoints that are merely not ready and still hold
/// samples.
fn next_configs(text: &str, in_use: &[RingConfig], defaults: Defaults) -> anyhow::Result<Vec<RingConfig>> {
    let is_short = |config: &RingConfig| Rings::is_short(config, defaults.algorithm, defaults.copies);
    let mut configs = match schema::parse(if text.trim().is_empty() { "[]" } else { text }) {
        Err(FileError::NoRings) if in_use.is_empty() => vec![RingConfig::default()],
        configs => configs?,
    };
    let mut kept = Vec::new();
    for config in configs
        .iter_mut()
        .filter(|config| !in_use.contains(config) && is_short(config))
    {
        let is_same = |old: &&RingConfig| (&old.hashring, &old.tenants) == (&config.hashring, &config.tenants);
        if let Some(old) = in_use.iter().find(is_same).filter(|old| !is_short(old)) {
            config.clone_from(old);
            kept.push(config.hashring.clone());
        }
    }
    if !kept.is_empty() && configs == in_use {
        // The file's only change is a hashring with too few endpoints, so fail the reload with the validation error for
        // it.
        Rings::from_json(text, defaults.algorithm, defaults.copies)?;
    }
    for hashring in kept {
        tracing::warn!(
            hashring,
            "the ring file lists too few endpoints; keeping the previous ones"
        );
    }
    Ok(configs)
}

fn warn(rings: &Rings, text: &str) {
    for warning in rings.warnings() {
        tracing::warn!(warning, "in the ring file");
    }
    if let Ok(root) = Node::parse(text) {
        warn_of_unknown_keys("", &root);
    }
}

/// Logs a warning for each unknown key. They are not errors, because Thanos ignores them and may read the same file.
fn warn_of_unknown_keys(parent: &str, node: &Node) {
    let known: &[&str] = match parent {
        "" => &[
            "hashring",
            "tenants",
            "tenant_matcher_type",
            "endpoints",
            "algorithm",
            "external_labels",
            "shuffle_sharding_config",
        ],
        "endpoints" => &["address", "az", "capnproto_address"],
        "shuffle_sharding_config" => &["shard_size", "cache_size", "zone_awareness_disabled", "overrides"],
        "overrides" => &["shard_size", "tenants", "tenant_matcher_type"],
        _ => return,
    };
    for item in node.items().unwrap_or_default() {
        warn_of_unknown_keys(parent, item);
    }
    for (key, value) in node.entries().unwrap_or_default() {
        let name = key.text().unwrap_or_default();
        match known.iter().find(|known| known.eq_ignore_ascii_case(name)) {
            Some(name) => warn_of_unknown_keys(name, value),
            None => tracing::warn!("ignored in the ring file: {}", key.unknown_key(name, value, known)),
        }
    }
}

fn install_placement(membership: &Membership, rings: Rings, text: &str, marker_path: &Path) {
    let copies = rings.replication_factor();
    membership.ingester.set_tenant_labels(rings.labels_by_tenant());
    // The hash has 48 bits, so it fits in the gauge.
    membership.file.hash.set(config_hash(text) as i64);
    let own = rings.nodes().iter().position(|node| node.address == membership.address);
    if own.is_none() {
        tracing::warn!(
            address = membership.address,
            "the ring file does not list this node, so it only routes requests (check --cluster.advertise)"
        );
    }
    let ring = format!("{} {}", config_hash(text), copies);
    // A change that only adds nodes leaves no samples under-replicated: they stay on their nodes, which readers still
    // query.
    let only_adds = membership.replicator.placement().is_some_and(|before| {
        let is_kept = |old: &receiver::ring::Node| rings.nodes().iter().any(|node| node.address == old.address);
        before.nodes().len() >= copies && before.nodes().iter().all(is_kept)
    });
    let unchanged = only_adds.then(|| membership.file.under_replicated_until());
    let under_replicated_until = under_replicated_until(&membership.env, marker_path, &ring, unchanged);
    membership
        .file
        .under_replicated_until
        .store(under_replicated_until, Ordering::Relaxed);
    let members = rings.nodes().iter().map(|node| node.address.clone()).collect();
    membership
        .gossip
        .disks
        .write()
        .set_members(members, membership.env.clock.now());
    admit(membership, None);
    membership
        .replicator
        .follow(Arc::new(Placement::File(rings)), own.map(|own| own as NodeIndex));
    membership.notify_change();
}

/// The address under which the ring file lists this node.
pub(crate) fn own_name(membership: &Membership) -> Option<String> {
    listed_as(membership, membership.file.alias.lock().as_ref())
}

fn listed_as(membership: &Membership, alias: Option<&String>) -> Option<String> {
    let disks = membership.gossip.disks.read();
    let mut names = std::iter::once(&membership.address).chain(alias);
    names.find(|name| disks.is_member(name)).cloned()
}

/// Enables writes if the ring file lists this node and disables them otherwise, since readers query only listed nodes.
/// `found` is a newly discovered second address of this node, if any.
pub(crate) fn admit(membership: &Membership, found: Option<String>) {
    let mut alias = membership.file.alias.lock();
    if found.is_some() && membership.address != STATELESS_ADDRESS {
        *alias = found;
    }
    let shut = listed_as(membership, alias.as_ref()).is_none();
    if membership.gate.shut.swap(shut, Ordering::AcqRel) != shut {
        membership.notify_change();
    }
}

/// Returns the time before which samples may have fewer replicas than `ring` specifies, based on when this node first
/// saw that ring. The time is read from `marker_path`, and rewritten there if the ring has changed. If the change
/// removed no replica, the caller passes the previous time as `unchanged`, and that time is kept.
fn under_replicated_until(env: &Env, marker_path: &Path, ring: &str, unchanged: Option<Timestamp>) -> Timestamp {
    let recorded = reload::read(env, marker_path).unwrap_or_default();
    let (before, until) = recorded.trim().rsplit_once(' ').unwrap_or_default();
    if let Ok(until) = until.parse()
        && before == ring
    {
        return until;
    }
    // Add a margin to the time, since other nodes may see the change later. A new disk has recorded no earlier ring, so
    // it needs no margin.
    let margin = if recorded.is_empty() { 0 } else { CLOCK_MARGIN_MS };
    let until = unchanged.unwrap_or_else(|| env.clock.now().saturating_add(margin));
    if let Err(error) = file::replace(&*env.fs, marker_path, format!("{ring} {until}\n").as_bytes()) {
        tracing::warn!(%error, path = %marker_path.display(), "cannot record the time of the ring change; the next start will treat the ring as changed");
    }
    until
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashring_with_too_few_endpoints_keeps_its_previous_ones_while_others_update() {
        let defaults = Defaults {
            algorithm: Algorithm::Ketama,
            copies: 2,
        };
        let next = |in_use: &[RingConfig], sizes: [usize; 2]| {
            let ring = |index: usize| {
                let endpoints: Vec<_> = (0..sizes[index]).map(|port| format!("n{index}:{port}")).collect();
                format!(r#"{{"tenants": ["t{index}"], "endpoints": {endpoints:?}}}"#)
            };
            next_configs(&format!("[{}, {}]", ring(0), ring(1)), in_use, defaults)
        };
        let mut in_use = next_configs("", &[], defaults).unwrap();
        for (listed, used) in [([0, 1], [0, 1]), ([2, 0], [2, 0]), ([1, 3], [2, 3]), ([3, 2], [3, 2])] {
            in_use = next(&in_use, listed).unwrap();
            assert_eq!(Vec::from_iter(in_use.iter().map(|ring| ring.endpoints.len())), used);
            let rings = Rings::allowing_short(&in_use, defaults.algorithm, 2).unwrap();
            let owners = ["t0", "t1"].map(|tenant| rings.tenant(tenant).map_or(0, |ring| ring.owners(7).len()));
            assert_eq!(owners, used.map(|endpoints| endpoints.min(2)));
        }
        assert!(
            next(&in_use, [1, 2])
                .unwrap_err()
                .to_string()
                .contains("1 endpoints cannot hold 2")
        );
        assert!(next_configs("[]", &in_use, defaults).is_err());
    }
}
