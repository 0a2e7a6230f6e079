//! Compares the settings that the processes of a cluster must share, and notices a bucket that nobody compacts.
//!
//! Members and queriers each ask a few members. Compactors have no gRPC port, so they post a notice in the bucket.

use crate::{
    env::spawn,
    metric_labels::label_value,
    notices::{self, Notice, Posted},
    settings::{Settings, compact::describe_retention},
};
use config::Role;
use model::env::{Env, within};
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
use storage::{block::BlockFormat, gateway::Gateway};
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

/// What a process tells the others.
#[derive(Clone, Serialize, Deserialize)]
struct Declared {
    /// How others refer to the process when they know it only from the bucket.
    name: String,
    is_store: bool,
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
    fn new(role: Role, settings: &Settings, env: &Env) -> anyhow::Result<Self> {
        let (tenancy, compacts) = (&settings.tenancy, settings.runs_compactor(role));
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
            let applies = |prefix: &str| compacts || settings.given.iter().any(|flag| flag.starts_with(prefix));
            if applies("retention") {
                values.push(("retention", describe_retention(&compactor.retention)));
            }
            if applies("compact.block-format") && settings.has_bucket() {
                let name = if compactor.block_format == BlockFormat::Thanos {
                    "thanos"
                } else {
                    "columnar"
                };
                values.push(("compact.block-format", name.to_owned()));
            }
        }
        let host = notices::host_name(env).unwrap_or_else(|| "an unnamed host".to_owned());
        Ok(Self {
            name: format!("the compactor on {host}"),
            is_store: role == Role::Store,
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
    expects_compactor: bool,
    compactor_seen: Duration,
    reported: Vec<Difference>,
    differing: Family<Difference, Gauge>,
    uncompacted: Gauge,
}

/// Checks until `stop`. Returns the notice of a process that compacts a shared bucket.
pub(crate) fn start(
    role: Role,
    settings: &Settings,
    mut peers: Peers,
    registry: &mut Registry,
    env: &Env,
    stop: &CancellationToken,
) -> anyhow::Result<Option<Posted>> {
    let (own, compacts) = (Declared::new(role, settings, env)?, settings.runs_compactor(role));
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
    let name = notices::process_name(env, &settings.data_dir);
    let post = |bucket| Posted::keep(env, bucket, &name, ready(Some(own.clone())), stop);
    let notice = peers.bucket.as_ref().filter(|_| compacts).map(post);
    let mut checker = Checker {
        env: env.clone(),
        own,
        peers,
        expects_compactor: !compacts && !settings.is_thanos(),
        compactor_seen: env.clock.monotonic(),
        reported: Vec::new(),
        differing: Family::default(),
        uncompacted: Gauge::default(),
    };
    let help = "1 for each setting that must agree across the cluster, and that another process has another value for";
    registry.register("narthex_settings_differing", help, checker.differing.clone());
    let help = "1 if this receiver finds no sign of a compactor in its bucket";
    registry.register("narthex_bucket_uncompacted", help, checker.uncompacted.clone());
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
        if let Some(bucket) = self.peers.bucket.clone()
            && let Some(Ok(compactors)) = within(
                &*clock,
                BUCKET_TIMEOUT,
                notices::read::<Declared>(&*bucket, clock.now()),
            )
            .await
        {
            self.check_compactor(!compactors.is_empty());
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

    fn check_compactor(&mut self, has_notice: bool) {
        let (now, since) = (self.env.clock.monotonic(), self.env.clock.now() - COMPACTED_WITHIN_MS);
        if has_notice
            || !self.expects_compactor
            || self
                .peers
                .gateway
                .iter()
                .any(|gateway| gateway.last_compaction() > Some(since))
        {
            self.compactor_seen = now;
        }
        let is_missing = now > self.compactor_seen + COMPACTOR_GRACE;
        if self.uncompacted.set(is_missing.into()) == 0 && is_missing {
            tracing::warn!(
                "no compactor works on the bucket, so queries will slow down and nothing expires; run `narthex compact \
                 --wait`, or set --compact.enable. A periodic job is noticed once it has merged blocks"
            );
        }
    }
}
