//! Compares the settings that the processes of a cluster must share, and notices a bucket that nobody compacts
//! and a retention that nobody applies.
//!
//! Members and queriers each ask a few members. Compactors have no gRPC port, so they post a notice in the bucket.

use crate::{
    env::spawn,
    metric_labels::label_value,
    notices::{self, Notice, Posted, RetentionNotice},
    settings::{Compaction, Settings, compact::describe_retention},
};
use config::Role;
use model::{
    env::{Env, within},
    time::Timestamp,
};
use object_store::ObjectStore;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use querier::cluster::{Cluster, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
    time::Duration,
};
use storage::{bucket::Ownership, gateway::Gateway};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The pause before the first check. It doubles up to `INTERVAL`.
const FIRST_PAUSE: Duration = Duration::from_secs(4);
const INTERVAL: Duration = Duration::from_secs(60);
const BUCKET_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a compactor may be absent, as during an installation or an upgrade.
const COMPACTOR_GRACE: Duration = Duration::from_secs(110);

/// Thanos's compactor and periodic jobs post no notice, so a compacted block of at most this age counts as evidence of
/// a running compactor.
const COMPACTED_WITHIN_MS: i64 = 2 * 86_400_000;

const FORMAT_FLAG: &str = "compact.block-format";

/// What a process tells the others.
#[derive(Clone, Serialize, Deserialize)]
struct Declared {
    /// How others refer to the process when they know it only from the bucket.
    name: String,
    is_store: bool,
    /// Whether it compacts although nobody asked it to.
    #[serde(default)]
    is_default: bool,
    /// The settings that have an effect on it, by flag. A flag whose default has changed is followed by `@` and the
    /// release, so that it is not compared with earlier releases during an upgrade.
    values: BTreeMap<String, String>,
}

impl Notice for Declared {
    const DIR: &'static str = "narthex-compactor/settings";
    const UNPOSTED: &'static str = "receivers may report that no compactor runs";
    const RENEWAL_MS: i64 = notices::COMPACTOR_RENEWAL_MS;
}

#[derive(Serialize, Deserialize)]
struct SharedSettings;

impl Topic for SharedSettings {
    const NAME: &'static str = "shared-settings";
    type Reply = Declared;
}

impl Declared {
    /// A process that `compacts` applies its retention even if none was given.
    fn new(role: Role, settings: &Settings, compacts: bool, env: &Env) -> anyhow::Result<Self> {
        let tenancy = &settings.tenancy;
        let set = |items: &[String]| Vec::from_iter(BTreeSet::from_iter(items.iter().cloned())).join(",");
        let mut values = vec![("tenant.default", tenancy.default.clone())];
        if role.queries() && !settings.is_thanos() {
            if !settings.uses_site_replica_labels() {
                values.push(("query.replica-label@0.6", set(&settings.replica_labels())));
            }
            values.push((
                "tenant.header",
                set(&Vec::from_iter(tenancy.headers.iter().map(|name| name.to_lowercase()))),
            ));
        }
        // Thanos's routers and ingesters have different flags by design.
        if role.ingests() && !settings.is_thanos() {
            values.push(("tenant.basic-auth", tenancy.basic_auth.to_string()));
            values.push((
                "tenant.certificate-field",
                tenancy.certificate_field.clone().unwrap_or_default(),
            ));
            values.push(("tenant.series-label", tenancy.series_label.clone().unwrap_or_default()));
        }
        // Compactors that divide a bucket by selectors may treat their parts differently.
        if (compacts || role.ingests())
            && let compactor = settings.compactor(env)?
            && compactor.selector.is_empty()
        {
            if compacts || settings.given.iter().any(|flag| flag.starts_with("retention")) {
                values.push(("retention", describe_retention(&compactor.retention)));
            }
            let is_stated = compacts || !settings.is_thanos();
            if let Some(format) = compactor.block_format.filter(|_| is_stated && settings.has_bucket()) {
                values.push((FORMAT_FLAG, format.name().to_owned()));
            }
        }
        let host = notices::host_name(env).unwrap_or_else(|| "an unnamed host".to_owned());
        Ok(Self {
            name: format!("the compactor on {host}"),
            is_store: role == Role::Store,
            is_default: settings.compaction(role) != Compaction::Explicit,
            values: values
                .into_iter()
                .map(|(flag, value)| (flag.to_owned(), value))
                .collect(),
        })
    }

    /// One difference for each setting that some of `others` disagree on.
    fn differences(&self, others: &[(String, Self)]) -> Vec<Difference> {
        let shown = |value: &str| {
            if value.is_empty() {
                "nothing".to_owned()
            } else {
                label_value(value)
            }
        };
        let of_setting = |(flag, own): (&String, &String)| {
            let values = others
                .iter()
                .filter_map(|(peer, other)| Some((peer, other.values.get(flag)?)));
            let (peer, theirs) = values.filter(|(_, theirs)| *theirs != own).min()?;
            Some([
                ("setting", flag.split('@').take(1).collect()),
                ("own", shown(own)),
                ("peer", shown(peer)),
                ("theirs", shown(theirs)),
            ])
        };
        self.values.iter().filter_map(of_setting).collect()
    }
}

/// The name of a process's notice. A separate compactor may use a node's data directory.
pub(crate) fn notice_name(role: Role, settings: &Settings, env: &Env) -> String {
    notices::process_name(env, (&settings.data_dir, role == Role::Compact))
}

/// Whether a compactor that an operator has asked for runs on the bucket, other than the process called `own`.
pub(crate) async fn has_explicit_compactor(
    bucket: &dyn ObjectStore,
    own: &str,
    now: Timestamp,
) -> object_store::Result<bool> {
    let compactors = notices::read_others::<Declared>(bucket, own, now).await?;
    Ok(compactors.iter().any(|compactor| !compactor.is_default))
}

/// The labels of `narthex_settings_differing`.
type Difference = [(&'static str, String); 4];

/// Where a process learns of the others.
#[derive(Default)]
pub(crate) struct Peers {
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) bucket: Option<Arc<dyn ObjectStore>>,
    pub(crate) gateway: Option<Arc<Gateway>>,
}

struct Checker {
    env: Env,
    own: Declared,
    peers: Peers,
    is_compacting: watch::Receiver<bool>,
    /// The retention that this process was given, if it relies on a compactor for it.
    retention: Option<RetentionNotice>,
    reported: Vec<Difference>,
    differing: Family<Difference, Gauge>,
    uncompacted: Absence,
    unapplied: Absence,
}

/// Reports something that has been missing for longer than `COMPACTOR_GRACE`.
struct Absence {
    gauge: Gauge,
    last_seen: Duration,
}

impl Absence {
    /// Returns whether the absence is reported from now on.
    fn begins(&mut self, is_present: bool, now: Duration) -> bool {
        if is_present {
            self.last_seen = now;
        }
        let is_missing = now > self.last_seen + COMPACTOR_GRACE;
        self.gauge.set(is_missing.into()) == 0 && is_missing
    }
}

/// Checks until `stop`. Returns the notice of a process that compacts a shared bucket.
pub(crate) fn start(
    role: Role,
    settings: &Settings,
    (mut peers, is_compacting): (Peers, watch::Receiver<bool>),
    registry: &mut Registry,
    env: &Env,
    stop: &CancellationToken,
) -> anyhow::Result<Option<Posted>> {
    let compaction = settings.compaction(role);
    let compacts = matches!(compaction, Compaction::Explicit | Compaction::OfEmbedded);
    let own = Declared::new(role, settings, compacts, env)?;
    if let Some(cluster) = &peers.cluster {
        let own = own.clone();
        cluster.serve(move |SharedSettings| ready(Ok(own.clone())));
    }
    let is_member = role.ingests() && role != Role::Rule;
    peers
        .cluster
        .take_if(|_| !is_member && settings.cluster_join.is_empty());
    peers
        .bucket
        .take_if(|_| !(settings.has_bucket() && (is_member || compacts)));
    let name = notice_name(role, settings, env);
    let posted = Declared::new(role, settings, true, env)?;
    let post = |bucket| Posted::keep(env, bucket, &name, ready(Some(posted)), is_compacting.clone(), stop);
    let notice = peers
        .bucket
        .as_ref()
        .filter(|_| compaction != Compaction::Never)
        .map(post);
    let absence = || Absence {
        gauge: Gauge::default(),
        last_seen: env.clock.monotonic(),
    };
    let mut checker = Checker {
        env: env.clone(),
        own,
        peers,
        // Thanos's receivers expect no compactor.
        is_compacting: if settings.is_thanos() {
            notices::always()
        } else {
            is_compacting
        },
        retention: match is_member {
            true => RetentionNotice::of(&settings.compactor(env)?),
            false => None,
        },
        reported: Vec::new(),
        differing: Family::default(),
        uncompacted: absence(),
        unapplied: absence(),
    };
    let help = "1 for each setting that must agree across the cluster, and that another process has another value for";
    registry.register("narthex_settings_differing", help, checker.differing.clone());
    let help = "1 if this receiver finds no sign of a compactor in its bucket";
    registry.register("narthex_bucket_uncompacted", help, checker.uncompacted.gauge.clone());
    let help = "1 if this receiver has a retention, and finds no sign of a compactor that applies one";
    registry.register("narthex_retention_unapplied", help, checker.unapplied.gauge.clone());
    spawn(env, "agreement", stop, async move {
        let mut pause = FIRST_PAUSE;
        loop {
            checker.env.clock.sleep(pause).await;
            checker.check().await;
            pause = INTERVAL.min(2 * pause);
        }
    });
    Ok(notice)
}

impl Checker {
    /// Compares the settings once. Ignores an unreachable node or bucket, which other health conditions report.
    async fn check(&mut self) {
        let (clock, mut others) = (self.env.clock.clone(), Vec::new());
        if let Some(cluster) = &self.peers.cluster {
            others = cluster.sample(&SharedSettings).await;
            // A querier may also read other clusters.
            others.retain(|(address, other)| other.is_store || cluster.is_member(address));
        }
        if let Some(Ok(compactors)) = within(&*clock, BUCKET_TIMEOUT, self.compactors()).await {
            self.check_compactor(&compactors);
            others.extend(compactors.into_iter().map(|other| (other.name.clone(), other)));
        }
        let found = self.own.differences(&others);
        for ended in self.reported.iter().filter(|old| !found.contains(old)) {
            self.differing.remove(ended);
        }
        for new in found.iter().filter(|new| !self.reported.contains(new)) {
            let [flag, own, peer, theirs] = new.each_ref().map(|(_, value)| value);
            tracing::warn!("settings differ: --{flag} is {own} here, but {peer} has {theirs}");
            self.differing.get_or_create(new).set(1);
        }
        self.reported = found;
    }

    /// The compactors of a shared bucket. One that names no block format writes the bucket's own.
    async fn compactors(&self) -> anyhow::Result<Vec<Declared>> {
        let Some(bucket) = self.peers.bucket.as_deref() else {
            return Ok(Vec::new());
        };
        let mut compactors = notices::read::<Declared>(bucket, self.env.clock.now()).await?;
        let has_format = |process: &Declared| process.values.contains_key(FORMAT_FLAG);
        if has_format(&self.own) && !compactors.iter().all(has_format) {
            let format = Ownership::read(bucket).await?.default_format().name();
            for compactor in compactors.iter_mut().filter(|compactor| !has_format(compactor)) {
                compactor.values.insert(FORMAT_FLAG.to_owned(), format.to_owned());
            }
        }
        Ok(compactors)
    }

    /// A compactor that states its retention for the whole bucket is compared by its settings, and any other is judged
    /// by its work.
    fn check_compactor(&mut self, compactors: &[Declared]) {
        let (now, since) = (self.env.clock.monotonic(), self.env.clock.now() - COMPACTED_WITHIN_MS);
        let is_stated = compactors.iter().any(|other| other.values.contains_key("retention"));
        let (is_known, gateway) = (is_stated || *self.is_compacting.borrow(), self.peers.gateway.as_ref());
        let has_worker =
            !compactors.is_empty() || gateway.is_some_and(|gateway| gateway.last_compaction() > Some(since));
        if (self.uncompacted).begins(is_known || has_worker || self.peers.bucket.is_none(), now) {
            tracing::warn!(
                "no compactor works on the bucket, so queries will slow down and nothing expires; run `narthex compact \
                 --wait`, or set --compact.enable. A periodic job is noticed once it has merged blocks"
            );
        }
        let is_applied = |retention: &RetentionNotice| {
            let overdue =
                |gateway: &Arc<Gateway>| gateway.pick_blocks(|meta| retention.expires(meta, since).then_some(()));
            is_known || has_worker && gateway.map(overdue).is_none_or(|blocks| blocks.is_empty())
        };
        if self
            .unapplied
            .begins(self.retention.as_ref().is_none_or(is_applied), now)
        {
            tracing::warn!(
                "nothing applies this process's retention; set --compact.enable, or give it to the compactor"
            );
        }
    }
}
