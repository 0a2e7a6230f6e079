//! Wiring of the ruler: its rules, where it reads and writes, its Alertmanagers and its peers.

use super::{Build, labels, local::Local, translate};
use crate::ops::metrics::dns;
use crate::settings::{Settings, endpoints::SystemDns, relabel::relabel_rules};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use config::{Node, Secret, reload};
use futures::future::{BoxFuture, join_all};
use http::{
    HeaderValue, StatusCode,
    header::{CONTENT_ENCODING, CONTENT_TYPE, USER_AGENT},
};
use ingest::Ingester;
use membership::Membership;
use model::{
    env::Env, external::rewrite_selectors, matcher::Matcher, metadata::Metadata, relabel::Relabel, tenant::Tenant,
    time::Timestamp,
};
use promql::value::VectorSample;
use proto::peer::{Error, Method, Topic};
use querier::Querier;
use receiver::{Receiver, WriteRequest};
use rules::{
    LinkTemplate,
    backend::{self, Failure, Sink, Source},
    client::{Endpoints, EndpointsBuilder},
    files::RuleFiles,
    group::{Context, Options},
    metadata::Features,
    notifier::{Notifier, NotifierSettings},
    outage::{Ingestion, Lags, Outage, Ring},
    remote_query::RemoteQuery,
    remote_write::{self, RemoteWrite, Tenancy},
    ruler::{Ruler, RulerOptions, RulerParts},
    sharding::Peers,
    store::RuleStore,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};
use tokio::sync::watch;

/// The rule files, endpoints and relabelling that the ruler's settings refer to, loaded and validated.
struct Loaded {
    files: RuleFiles,
    alertmanagers: Vec<Endpoints>,
    relabel: Relabel,
    thanos_link: Option<LinkTemplate>,
    queriers: Vec<Endpoints>,
    destinations: Option<Vec<remote_write::Destination>>,
}

fn load(settings: &Settings, env: &Env) -> anyhow::Result<Loaded> {
    let flags = &settings.rules;
    let alertmanagers = |builder: &EndpointsBuilder, root: Node| {
        root.check_keys(&["alertmanagers"])?;
        builder.list(&root.get("alertmanagers"))
    };
    let (urls, file) = (&flags.alertmanagers_urls, &flags.alertmanagers_config_file);
    let alertmanagers = endpoints(
        "alertmanagers",
        urls,
        file,
        flags.alertmanagers_send_timeout,
        env,
        alertmanagers,
    )
    .context("Alertmanagers")?;
    let (urls, file) = (&flags.rule_query_urls, &flags.rule_query_config_file);
    let queriers = endpoints("queriers", urls, file, settings.query_timeout, env, |builder, root| {
        builder.list(&root)
    })
    .context("--query")?;
    ensure!(
        !flags.is_separate_role || !queriers.is_empty(),
        "`narthex rule` needs --query or --query.config-file"
    );
    let naming_tenants = |all: Vec<Endpoints>| {
        let all = all
            .into_iter()
            .map(|to| to.with_tenant_headers(&settings.tenancy.headers));
        all.collect::<anyhow::Result<Vec<_>>>().context("--tenant.header")
    };
    let (alertmanagers, queriers) = (naming_tenants(alertmanagers)?, naming_tenants(queriers)?);
    if let Some(url) = &flags.alert_query_url {
        ensure!(
            reqwest::Url::parse(url).is_ok_and(|url| url.has_host()),
            "--alert.query-url must be an absolute URL"
        );
    }
    let relabel = flags
        .alert_relabel_config_file
        .as_ref()
        .map(|path| relabel_rules(&reload::read(env, path)?));
    let write_relabel = |node: &Node| relabel_rules(&node.to_yaml()).map(Into::into);
    let text = (flags.remote_write_config_file.as_ref()).map(|path| reload::read(env, path));
    let text = text.transpose().context("--remote-write.config-file")?;
    if text.as_ref().is_some_and(|text| text.trim().is_empty()) {
        tracing::warn!("--remote-write.config-file is empty, so rule output is stored locally");
    }
    let destinations = (text.filter(|text| !text.trim().is_empty()))
        .map(|text| remote_write::Destination::parse_all(&text, &labels::visible(settings)?, &write_relabel, env));
    let link = (settings.is_thanos_ruler()).then(|| LinkTemplate::new(&settings.thanos.alert_template));
    Ok(Loaded {
        files: RuleFiles {
            patterns: flags.rule_files.clone(),
            default_tenant: settings.tenancy.default_tenant()?,
            tenant_dir: flags.rule_tenant_dir.clone(),
        },
        alertmanagers,
        relabel: relabel
            .transpose()
            .context("--alert.relabel-config-file")?
            .map(Into::into)
            .unwrap_or_default(),
        thanos_link: (link.transpose().map_err(anyhow::Error::msg))
            .context("--alert.query-template or --compat.alert-template")?,
        queriers,
        destinations: destinations.transpose().context("--remote-write.config-file")?,
    })
}

fn endpoints(
    target: &'static str,
    urls: &[Secret],
    file: &Option<PathBuf>,
    timeout: Duration,
    env: &Env,
    from_file: impl Fn(&EndpointsBuilder, Node) -> anyhow::Result<Vec<Endpoints>>,
) -> anyhow::Result<Vec<Endpoints>> {
    if urls.is_empty() && file.is_none() {
        return Ok(Vec::new());
    }
    let builder = EndpointsBuilder {
        timeout,
        dns: dns::counted(target, SystemDns::new()?),
        env: env.clone(),
    };
    let mut all = urls
        .iter()
        .map(|url| builder.url(url.expose()))
        .collect::<anyhow::Result<Vec<_>>>()?;
    if let Some(path) = file {
        let text = reload::read(env, path)?;
        let parse = || from_file(&builder, Node::parse(&text)?);
        all.extend(parse().with_context(|| path.display().to_string())?);
    }
    Ok(all)
}

/// Validates the ruler's settings and rule files.
pub(super) fn check(settings: &Settings, env: &Env) -> anyhow::Result<()> {
    let parser = translate::querier(settings, env).engine_options().parser_options();
    load(settings, env)?.files.load(&*env.fs, parser).map(drop)
}

impl Build<'_> {
    pub(super) async fn ruler(
        &mut self,
        local: &Local,
        querier: Arc<Querier>,
        receiver: Arc<Receiver>,
        membership: &Arc<Membership>,
        ready: watch::Receiver<bool>,
    ) -> anyhow::Result<Arc<Ruler>> {
        let (settings, env, stop, registry) = (self.settings, &self.env, &self.stop, &mut self.registry);
        let (flags, tenant) = (&settings.rules, &self.default_tenant);
        let Loaded {
            files,
            alertmanagers,
            relabel,
            thanos_link,
            queriers,
            destinations,
        } = load(settings, env)?;
        for pattern in &files.patterns {
            if rules::files::expand(&*env.fs, pattern)?.is_empty() {
                tracing::warn!("--rule-file {} matches no file", pattern.display());
            }
        }
        if flags.has_rules() && alertmanagers.is_empty() {
            tracing::warn!("alerts are not sent anywhere; set --alertmanagers.url");
        }
        let own_url = settings
            .listeners
            .base_url(self.addresses.http, self.web.access().tls.is_some());
        let external_url = flags.alert_query_url.as_ref().unwrap_or(&own_url).trim_end_matches('/');
        let notifier = NotifierSettings {
            external_labels: labels::visible(settings)?,
            default_tenant: tenant.clone(),
            drop_labels: flags.alert_label_drop.clone(),
            relabel,
            external_url: external_url.to_owned(),
            thanos_link,
        };
        let mut metadata = Features::new(|feature| translate::enabled(settings, feature));
        metadata.is_deduced |= settings.is_thanos_ruler();
        let options = Options {
            interval: flags.eval_interval,
            query_offset: flags.rule_query_offset,
            resend_delay: flags.resend_delay,
            outage_tolerance: flags.for_outage_tolerance,
            grace_period: flags.for_grace_period,
            catch_up: flags.rule_catch_up,
            external_labels: notifier.external_labels.clone(),
            external_url: external_url.into(),
            metadata,
        };
        let notifier = Notifier::start(notifier, alertmanagers, env, registry, stop.clone()).await;
        let ingestion = match local.ingester.clone().filter(|_| queriers.is_empty()) {
            Some(ingester) => Ingestion::Local(Arc::new(OwnRing {
                membership: membership.clone(),
                ingester,
            })),
            None => Ingestion::Remote,
        };
        let source: Arc<dyn Source> = match queriers.is_empty() {
            true => querier,
            false => RemoteQuery::start(queriers, tenant.clone(), env, stop.clone())
                .await
                .with_extensions(!settings.thanos.only_prometheus_params)
                .with_metrics(registry),
        };
        let sink: Arc<dyn Sink> = match destinations {
            None => Arc::new(ReceiverSink(receiver, local.ingester.clone())),
            Some(destinations) => {
                let (dir, mut tenancy) = (settings.data_dir.join("rule-queue"), Tenancy::default());
                (tenancy.default_tenant, tenancy.headers) = (tenant.clone(), settings.tenancy.headers.clone());
                tenancy.series_label = settings.tenancy.series_label.clone();
                RemoteWrite::start_all(&dir, destinations, tenancy, env, registry, stop.clone())?
            }
        };
        let (sender, store) = (
            notifier.clone(),
            local.ingester.as_ref().filter(|_| flags.rule_enable_api),
        );
        let peers = RingPeers {
            membership: membership.clone(),
        };
        let parts = RulerParts {
            context: Context {
                source,
                sink,
                notify: Arc::new(move |tenant, alerts| sender.send(tenant, alerts)),
                clock: env.clock.clone(),
                options,
            },
            files,
            store: store.map(|ingester| RuleStore(ingester.bucket())),
            parser: translate::querier(settings, env).engine_options().parser_options(),
            peers: flags.has_rules().then(|| Arc::new(peers) as _),
            ingestion,
            notifier,
            concurrency: match flags.rule_concurrency {
                0 => usize::MAX,
                limit => limit,
            },
            ready,
        };
        let (mut options, ignored) = (RulerOptions::default(), flags.restore_ignored_labels.iter());
        options.groups_dir = Some(settings.data_dir.join("rule-groups"));
        options.files_copy = Some(settings.data_dir.join("rule-files.json"));
        options.wait_file = Some(settings.data_dir.join("rule-wait.json"));
        // Stored alert series lack the label that names the tenant, because the receiver removes it. Ignore that label
        // when alert state is restored.
        options.restore_ignored_labels = ignored.chain(&settings.tenancy.series_label).cloned().collect();
        let ruler = Ruler::start_with(parts, options, env, registry, stop.clone())?;
        (membership.handlers).serve_bytes(RULE_GROUPS, &ruler, async |ruler, tenant| Ok(ruler.respond(&tenant)));
        (membership.handlers).serve(&ruler, async |ruler, LastOutage| Ok(ruler.last_outage()));
        (membership.handlers).serve(&ruler, async |ruler, RuleLags(tenant, outputs)| {
            Ok(Tenant::new(&tenant).map_or(Lags::new(), |tenant| ruler.lags(&tenant, &outputs)))
        });
        self.rule_source.get_or_init(|| Arc::downgrade(&ruler) as _);
        Ok(ruler)
    }
}

/// A sink that sends rule results through the receiver like any other write, so that they are replicated and subject to
/// the tenant's limits.
struct ReceiverSink(Arc<Receiver>, Option<Arc<Ingester>>);

impl Sink for ReceiverSink {
    fn purges(&self, tenant: &Tenant, at: Timestamp) -> Vec<Vec<Matcher>> {
        /// How long after its request a purge may reach this node.
        const DELAY_MS: i64 = 120_000;
        let Some(ingester) = &self.1 else { return Vec::new() };
        let records = ingester.deletion_records();
        let purges = records.iter().map(|record| &record.request).filter(|request| {
            let is_recent = request.created() >= at - DELAY_MS && request.requested_range().contains(at);
            request.is_purge() && request.tenant() == tenant.as_str() && is_recent
        });
        let selectors = purges.filter_map(|request| request.matchers().ok());
        Vec::from_iter(selectors.flat_map(|selectors| rewrite_selectors(selectors, &ingester.visible_labels(tenant))))
    }

    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        metadata: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let mut outcome = Ok(());
            for body in backend::requests(samples, metadata) {
                let headers = [(CONTENT_ENCODING, "identity"), (USER_AGENT, "narthex-ruler")]
                    .into_iter()
                    .chain(metadata.map(|_| (CONTENT_TYPE, backend::CONTENT_TYPE_V2)))
                    .map(|(name, value)| (name, HeaderValue::from_static(value)))
                    .collect();
                let request = WriteRequest {
                    headers,
                    tenant: Some(tenant.to_string()),
                    bound: true,
                    body: body.into(),
                };
                let response = self.0.write(request).await;
                match response.status {
                    StatusCode::NO_CONTENT => {}
                    status if status.is_server_error() => {
                        return Err(Failure::Temporary(response.body.trim().to_owned()));
                    }
                    _ => outcome = Err(Failure::Permanent(response.kind.because(response.body.trim()))),
                }
            }
            outcome
        })
    }
}

const RULE_GROUPS: Method = Method::new("rule-groups").periodic();

struct RingPeers {
    membership: Arc<Membership>,
}

impl Peers for RingPeers {
    fn own_address(&self) -> Option<String> {
        self.membership.is_storing().then(|| self.membership.address.clone())
    }

    fn others(&self) -> Vec<String> {
        self.membership
            .replicator
            .peers()
            .into_iter()
            .map(|(address, _)| address)
            .collect()
    }

    fn unreachable(&self) -> Vec<String> {
        let peers = self.membership.replicator.peers().into_iter();
        peers
            .filter_map(|(address, is_up)| (!is_up).then_some(address))
            .collect()
    }

    fn send(&self, address: String, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move { self.membership.client.send(&address, RULE_GROUPS, request).await.ok() })
    }
}

/// Asks a member for the last time in which it could not store samples. The reply is `None` while it cannot.
#[derive(Serialize, Deserialize)]
struct LastOutage;

impl Topic for LastOutage {
    const NAME: &'static str = "last-outage";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(2)).periodic();
    type Reply = Option<Outage>;
}

/// Asks how far a member is behind in recording these outputs of a tenant.
#[derive(Serialize, Deserialize)]
struct RuleLags(String, BTreeSet<String>);

impl Topic for RuleLags {
    const NAME: &'static str = "rule-lags";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(2)).periodic();
    type Reply = Lags;
}

struct OwnRing {
    membership: Arc<Membership>,
    ingester: Arc<Ingester>,
}

impl Ring for OwnRing {
    fn is_writable(&self) -> bool {
        let (membership, replicator) = (&self.membership, &self.membership.replicator);
        // With one copy, a member that is down fails nearly every request, and senders then retry it as a whole.
        let needs_all = replicator
            .placement()
            .is_some_and(|ring| ring.replication_factor() == 1);
        self.ingester.is_writable()
            && membership.unavailable_reason().is_none()
            && membership.check_writes()
            && (!needs_all || replicator.peers().iter().all(|(_, is_up)| *is_up))
    }

    fn is_new(&self) -> bool {
        self.ingester.progress().bytes_total == 0
    }

    fn outages(&self) -> BoxFuture<'_, Vec<Outage>> {
        Box::pin(async {
            let (client, peers) = (&self.membership.client, self.membership.replicator.peers());
            let replies = join_all(peers.iter().map(|(address, _)| client.call(address, &LastOutage))).await;
            let outage = |reply| match reply {
                Ok(outage) => outage,
                // A rolling upgrade from Thanos or an earlier release is no outage.
                Err(Error::Unsupported) => Some(Outage::LONG_AGO),
                Err(_) => None,
            };
            replies.into_iter().filter_map(outage).collect()
        })
    }

    fn lags<'a>(&'a self, tenant: &'a Tenant, outputs: &'a BTreeSet<String>) -> BoxFuture<'a, Vec<Lags>> {
        Box::pin(async move {
            let (request, mut peers) = (
                RuleLags(tenant.to_string(), outputs.clone()),
                self.membership.replicator.peers(),
            );
            peers.retain(|(_, is_up)| *is_up);
            let calls = peers
                .iter()
                .map(|(address, _)| self.membership.client.call(address, &request));
            join_all(calls).await.into_iter().flatten().collect()
        })
    }
}
