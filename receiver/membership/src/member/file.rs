//! Loads and reloads a static ring file in Thanos's schema.
//!
//! An invalid file stops start-up; on reload it is logged and the ring stays unchanged. The file has no history, so each
//! node records when it last saw a change other than an addition, and treats older samples as under-replicated.

use super::Membership;
use crate::settings::RingSettings;
use anyhow::Context;
use cluster::document::AHEAD_MS;
use config::{
    Node,
    reload::{self, SettingsFiles},
};
use ingest::TenantLabels;
use model::{env::Env, time::Timestamp};
use receiver::ring::{
    NodeIndex, Placement,
    thanos::{Algorithm, Rings, file::config_hash},
};
use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
};
use storage::file;

/// The file in the data folder that notes the last change.
pub(super) const NOTE: &str = "ring-file-since";

/// What rings need besides the file.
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
            copies: settings.cluster_replication_factor as usize,
        })
    }
}

/// The hashrings' `external_labels`, which the ingester needs before it cuts its first block. [`follow`] reports an
/// invalid file.
pub fn tenant_labels(settings: &RingSettings, env: &Env) -> TenantLabels {
    let rings = settings.ring_file.as_ref().and_then(|path| {
        let defaults = Defaults::of(settings).ok()?;
        Rings::from_json(&reload::read(env, path).ok()?, defaults.algorithm, defaults.copies).ok()
    });
    rings.map(|rings| rings.labels_by_tenant()).unwrap_or_default()
}

/// Places series by the file, and again when it changes.
pub(super) fn follow(
    membership: &Arc<Membership>,
    path: &Path,
    settings: &RingSettings,
    files: &SettingsFiles,
) -> anyhow::Result<()> {
    let (membership, path) = (Arc::clone(membership), path.to_owned());
    let defaults = Defaults::of(settings)?;
    let note = settings.data_dir.join(NOTE);
    let apply = move |text: &str| place(&membership, text, defaults, &note);
    files.follow("ring file", move |env| reload::read(env, &path), apply)
}

pub(super) fn check(settings: &RingSettings, env: &Env) -> anyhow::Result<()> {
    if let Some(path) = &settings.ring_file {
        parse(&reload::read(env, path)?, Defaults::of(settings)?)?;
    }
    Ok(())
}

fn parse(text: &str, defaults: Defaults) -> anyhow::Result<Rings> {
    let rings = Rings::from_json(text, defaults.algorithm, defaults.copies)?;
    for warning in rings.warnings() {
        tracing::warn!(warning, "in the ring file");
    }
    if let Ok(root) = Node::parse(text) {
        warn_of_unknown_keys("", &root);
    }
    Ok(rings)
}

/// Unknown keys are not errors here: Thanos ignores them, and both may read the same file.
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
        "endpoints" => &["address", "az"],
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

fn place(membership: &Membership, text: &str, defaults: Defaults, note: &Path) -> anyhow::Result<()> {
    let rings = parse(text, defaults)?;
    membership.ingester.set_tenant_labels(rings.labels_by_tenant());
    // 48 bits fit.
    membership.file_hash.set(config_hash(text) as i64);
    let own = rings.nodes().iter().position(|node| node.address == membership.address);
    if own.is_none() {
        tracing::warn!(
            address = membership.address,
            "the ring file does not list this node, so it only routes requests (check --cluster.advertise)"
        );
    }
    let ring = format!("{} {}", config_hash(text), defaults.copies);
    // Samples stay where they are when nodes are added, and the nodes that have them are still read.
    let only_adds = membership.replicator.placement().is_some_and(|before| {
        let is_kept = |old: &receiver::ring::Node| rings.nodes().iter().any(|node| node.address == old.address);
        before.nodes().len() >= defaults.copies && before.nodes().iter().all(is_kept)
    });
    let unchanged = only_adds.then(|| membership.file_thin_until.load(Ordering::Relaxed));
    let thin_until = thin_until(&membership.env, note, &ring, unchanged);
    membership.file_thin_until.store(thin_until, Ordering::Relaxed);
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
    membership.tell_change();
    Ok(())
}

/// The address under which the ring file lists this node.
pub(super) fn own_name(membership: &Membership) -> Option<String> {
    listed_as(membership, membership.alias.lock().as_ref())
}

fn listed_as(membership: &Membership, alias: Option<&String>) -> Option<String> {
    let disks = membership.gossip.disks.read();
    let mut names = std::iter::once(&membership.address).chain(alias);
    names.find(|name| disks.is_member(name)).cloned()
}

/// Stores samples only while the ring file lists this node, since readers query no other nodes. `found` is an address
/// that turned out to lead here.
pub(super) fn admit(membership: &Membership, found: Option<String>) {
    let mut alias = membership.alias.lock();
    if found.is_some() {
        *alias = found;
    }
    let shut = listed_as(membership, alias.as_ref()).is_none();
    if membership.gate.shut.swap(shut, Ordering::AcqRel) != shut {
        membership.tell_change();
    }
}

/// Until when samples may have fewer copies than `ring` asks for: the time when this node saw it first. That is read from the file `note`, and
/// written there when the ring is another one. `unchanged` is the time to keep if the change took no copy away.
fn thin_until(env: &Env, note: &Path, ring: &str, unchanged: Option<Timestamp>) -> Timestamp {
    let noted = reload::read(env, note).unwrap_or_default();
    let (before, until) = noted.trim().rsplit_once(' ').unwrap_or_default();
    if let Ok(until) = until.parse()
        && before == ring
    {
        return until;
    }
    // Others may hear later of a change. On a new disk there was nothing to change.
    let ahead = if noted.is_empty() { 0 } else { AHEAD_MS };
    let until = unchanged.unwrap_or_else(|| env.clock.now().saturating_add(ahead));
    if let Err(error) = file::replace(&*env.fs, note, format!("{ring} {until}\n").as_bytes()) {
        tracing::warn!(%error, path = %note.display(), "cannot record the time of the ring change; the next start will treat the ring as changed");
    }
    until
}
