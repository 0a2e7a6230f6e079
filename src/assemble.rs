//! Wires the components of a role into a process, one submodule per part.
//!
//! All I/O goes through the [`Env`] passed in, so that a simulation can call the same function.

mod query_runtime;
mod background;
mod labels;
mod translate;
mod ownership;
mod local;
mod readers;
mod receive;
mod query;
mod views;
mod setup;
mod usage;
mod store;
mod compact;
mod frontend;
mod rules;
pub(crate) mod tsdb;
mod thanos_data;
mod inventory;
mod sidecar;
mod check;
mod capnproto;
mod releases;
mod exposure;

pub(crate) use check::check;
pub use compact::assemble_compactor;
pub(crate) use frontend::assemble_frontend;
pub(crate) use ownership::Identity;
pub(crate) use releases::check_releases;
pub(crate) use sidecar::assemble_sidecar;

use crate::ops::status::RuleSlot;
use crate::{
    notices::Posted,
    ops::{
        admin::{self, Admin},
        blocks,
        metrics::{self, Component, MetricsHandle, grpc::GrpcMetrics},
        traces::trace_requests,
        ui::{self, Serves},
        views::{alertmanagers, culprits::Culprits},
    },
    server::{Front, auth::Web, grpc_tls, tenancy},
    settings::{Settings, bucket::Bucket},
};
use axum::Router;
use config::{Role, reload::SettingsFiles};
use exposure::warn_if_exposed;
use ingest::Ingester;
use local::{Local, with_permission_hint};
use membership::{Membership, limits::LimitBook};
use model::{env::Env, tenant::Tenant};
use prometheus_client::registry::Registry;
use proto::{
    grpc::{Routes, security::Security, thanos_write::WriteableStore},
    thanos::StoreService,
};
use querier::{cluster::Cluster, usage::Tracker};
use receiver::{Receiver, api::refusals::Refusals};
use std::{net::SocketAddr, sync::Arc};
use store::services_of;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A fully wired process that is not listening yet.
pub struct Assembly {
    /// The HTTP request handlers.
    pub front: Front,
    /// All gRPC services.
    pub services: Routes,
    /// TLS and credentials of the HTTP listener.
    pub web: Arc<Web>,
    /// The bucket's display name; empty if there is no bucket.
    pub bucket_shown: String,
    /// TLS settings of the gRPC listener and of connections to other nodes.
    pub security: Security,
    ready: watch::Receiver<bool>,
    ingester: Option<Arc<Ingester>>,
    membership: Option<Arc<Membership>>,
    usage: Option<(Arc<Tracker>, Arc<Cluster>)>,
    notices: Vec<Posted>,
    pub(crate) ruler: Option<Arc<::rules::ruler::Ruler>>,
    /// The handlers, TLS and credentials of the separate write listener (`--remote-write.address`), if there is one.
    pub(crate) write_front: Option<(Front, Arc<Web>)>,
    /// Handles writes from Thanos receivers.
    pub(crate) write_handler: Option<proto::grpc::thanos_write::WriteHandler>,
}

/// The listening addresses of a process.
#[derive(Debug, Clone, Copy)]
pub struct Addresses {
    /// The HTTP address.
    pub http: SocketAddr,
    /// The gRPC address.
    pub grpc: SocketAddr,
}

impl Assembly {
    /// Returns a channel that is true once start-up is complete, except while senders should write to another node.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.ready.clone()
    }

    /// Waits until the process is ready. A ring member that depends on other members counts as started once its WAL is
    /// replayed, so that a service manager can start members one after another.
    pub(crate) async fn started(&self, settings: &Settings, env: &Env) {
        let member = self
            .ingester
            .as_ref()
            .filter(|_| !settings.cluster_join.is_empty() || settings.ring_file.is_some());
        while !(*self.ready.borrow() || member.is_some_and(|ingester| ingester.is_ready())) {
            env.clock.sleep(background::READINESS_PAUSE).await;
        }
    }

    /// Cuts the head and waits until its blocks are in the bucket.
    pub(crate) async fn upload_head(&self) -> anyhow::Result<()> {
        if let Some(ingester) = &self.ingester {
            anyhow::ensure!(ingester.is_ready(), "the write-ahead log is not replayed yet");
            let blocks = ingester.cut_now().await?.len();
            tracing::info!(blocks, "uploaded the head");
        }
        Ok(())
    }

    /// Shuts down ring membership and the ingester. Call it after the last request has ended. It is quick because
    /// nothing is uploaded; killing the process instead loses no acknowledged sample.
    pub async fn shutdown(&self) {
        for notice in &self.notices {
            notice.withdraw().await;
        }
        if let Some((tracker, cluster)) = &self.usage {
            tracker.close(cluster).await;
        }
        if let Some(membership) = &self.membership {
            membership.shutdown().await;
        }
        if let Some(ingester) = &self.ingester {
            ingester.shutdown().await;
        }
    }
}

/// Builds a process with this role, which listens on `addresses`. It uses `bucket`, if given, instead of the configured
/// one. Background work ends when `stop` is cancelled.
pub async fn assemble(
    role: Role,
    settings: &Settings,
    addresses: Addresses,
    env: Env,
    bucket: Option<Bucket>,
    stop: CancellationToken,
) -> anyhow::Result<Assembly> {
    let role = match role {
        Role::All if settings.rules.is_separate_role => Role::Rule,
        role => role,
    };
    anyhow::ensure!(
        role.queries() || role == Role::Store,
        "the role {role} has an assembly of its own"
    );
    let mut registry = Registry::default();
    metrics::register_process(&mut registry, &env);
    let files = SettingsFiles::new(env.clone(), stop.clone(), &mut registry);
    let book = Arc::<LimitBook>::default();
    if let Some(path) = &settings.tenancy.limits_file {
        book.follow_file(path.clone(), &files)?;
    }
    let (security, authenticates) = grpc_tls::open(role, settings, &files)?;
    let security = capnproto::adapt_dialling(security, &settings.capnproto, addresses.grpc.port());
    let web = open_web(settings, addresses.http, &files)?;
    exposure::check_grpc(settings, (addresses.grpc, authenticates), &web, &mut registry)?;
    let mut build = Build {
        role,
        web,
        default_tenant: settings.tenancy.default_tenant()?,
        security,
        settings,
        addresses,
        env,
        stop,
        files,
        registry,
        metrics: MetricsHandle::default(),
        rule_source: RuleSlot::default(),
        culprits: Arc::default(),
        book,
        pushgateway: None,
        refusals: None,
        notices: Vec::new(),
    };
    let thanos_data = build.find_thanos_data()?;
    let local = build
        .open_local(bucket)
        .map_err(|error| with_permission_hint(error, &settings.data_dir))?;
    build.import_thanos_data(thanos_data, &local).await?;
    let sync_route = build.announce_reader(&local);
    let reading = build.open_read_path(&local)?;
    let membership = build.open_membership(&local, &reading.endpoints).await?;
    if let Some(membership) = &membership {
        reading.members.verify_members(membership.verifier());
    }
    let parts = build.follow_sources(&local, &reading, membership.as_ref())?;
    let is_ready = background::readiness(local.ingester.clone(), membership.clone(), parts);
    let ready = background::follow_readiness(is_ready.clone(), &build.env, build.stop.clone());
    build.serve_views(&local, &reading);
    build.start_usage(&local, &reading, membership.as_ref(), ready.clone());
    let mut service = build.store_service(&local, &reading, membership.as_ref(), is_ready);
    build.follow_ownership(local.tenure.as_ref(), local.gateway.as_ref(), membership.as_ref());
    let is_compacting = build.start_compactor(&local)?;
    build.check_setup(&local, &reading, is_compacting)?;
    let mut router = blocks::routes(local.bucket.clone(), settings.compactor(&build.env)?, &build.env);
    let mut receiver = None;
    if let Some(membership) = &membership {
        model::cpu::enable_yielding();
        let taking = build.receiver(&local, membership)?;
        router = router.merge(build.open_pushgateway(&local, membership, &taking)?);
        router = router.merge(receive::routes(&taking, build.pushgateway.as_ref()));
        router = router.merge(membership::member::http::routes(membership.clone()));
        build.connect_deltas(&local, membership, &taking);
        receiver = Some(taking);
    }
    router = router.merge(build.views(&local, &reading, membership.as_ref(), receiver.as_ref()));
    let mut ruler = None;
    if role.queries() {
        let (querier, routes) = build.querier(&local, &reading);
        router = router.merge(routes);
        service = build.with_querier(service, &querier, &reading);
        if let Some((membership, receiver)) = membership.as_ref().zip(receiver.clone()) {
            let started = build
                .ruler(&local, querier, receiver, membership, ready.clone())
                .await?;
            build.culprits.add_ruler(&started);
            alertmanagers::serve(&reading.cluster, &started);
            router = router.merge(::rules::api::routes(ruler.insert(started).clone()));
        }
    }
    let service = service.with_inventory(build.served_inventory(&local, &reading, ruler.as_ref()));
    reading.cluster.register_metrics(&mut build.registry);
    (build.metrics).add_thanos_names(settings, Component::new(role, settings, ruler.as_ref()));
    let writes = membership.clone().zip(receiver.clone());
    let ready = background::follow_writes(ready, writes, &build.env, build.stop.clone());
    let mut assembly = build.finish(router, service, local, membership.clone(), receiver, ready)?;
    let mut views = reading.cluster.clone().routes(role == Role::Query);
    if let Some(member) = &membership {
        views = ::membership::readers::with_roster(views, member.clone());
    }
    let services = assembly.services.into_axum_router().merge(views).merge(sync_route);
    assembly.usage = Some((reading.usage, reading.cluster));
    assembly.services = match membership {
        Some(membership) => membership.identify(services).into(),
        None => services.into(),
    };
    Ok(Assembly { ruler, ..assembly })
}

/// Loads the TLS and authentication settings of the HTTP listener at `address`.
fn open_web(settings: &Settings, address: SocketAddr, files: &SettingsFiles) -> anyhow::Result<Arc<Web>> {
    let web = tenancy::open_web(&settings.tenancy, files)?;
    let authenticates = web.access().protections.authenticates();
    warn_if_exposed("HTTP", address, authenticates, "add credentials to --web.config.file");
    Ok(web)
}

/// The state shared by the steps that wire up a process.
struct Build<'a> {
    role: Role,
    web: Arc<Web>,
    settings: &'a Settings,
    default_tenant: Tenant,
    addresses: Addresses,
    env: Env,
    stop: CancellationToken,
    /// Reloads configuration files when they change.
    files: SettingsFiles,
    registry: Registry,
    /// Gives the metrics routes access to `registry` once it is complete.
    metrics: MetricsHandle,
    rule_source: RuleSlot,
    culprits: Arc<Culprits>,
    book: Arc<LimitBook>,
    pushgateway: Option<Arc<receiver::pushgateway::Pushgateway>>,
    /// See [`Self::refusals`].
    refusals: Option<Refusals>,
    notices: Vec<Posted>,
    /// TLS settings for gRPC between nodes.
    security: Security,
}

impl Build<'_> {
    fn finish(
        mut self,
        router: Router,
        service: StoreService,
        local: Local,
        membership: Option<Arc<Membership>>,
        receiver: Option<Arc<Receiver>>,
        ready: watch::Receiver<bool>,
    ) -> anyhow::Result<Assembly> {
        let tenancy = &self.settings.tenancy;
        let web = self.web.clone();
        let refusals = self.refusals(receiver.as_ref());
        web.record_refusals_in(refusals.clone());
        let write_front = self.write_front(receiver.as_ref(), &web)?;
        web.register_metrics(&mut self.registry);
        membership
            .iter()
            .for_each(|ring| metrics::register_ring(&mut self.registry, ring));
        metrics::register_bucket(&mut self.registry, self.role, self.settings);
        let grpc_metrics = GrpcMetrics::register(&mut self.registry, &self.env);
        self.metrics.complete(self.registry);
        let admin = Arc::new(Admin {
            role: self.role,
            ready: ready.clone(),
            ingester: local.ingester.clone(),
            gateway: local.gateway.clone(),
            metrics: self.metrics,
            address: self.addresses.http,
            web: web.clone(),
            membership: membership.clone(),
            admin_api: self.settings.web_enable_admin_api,
        });
        let has_data_api = self.settings.listeners.http_data_api;
        let has_samples = has_data_api && !self.settings.hides_samples();
        let router = match (has_samples, has_data_api) {
            (true, _) => router,
            (false, true) => exposure::only_rules(router),
            (false, false) => Router::new(),
        };
        let router = router.merge(admin::routes(admin));
        let serves = Serves {
            queries: self.role.queries(),
            views: self.role.queries(),
            ring: membership.is_some(),
            bucket: local.bucket.is_some(),
            deletions: local.admin.get().is_some(),
            only_rules: self.role == Role::Rule,
        };
        let rules_alone = Serves {
            only_rules: true,
            ..Serves::default()
        };
        let serves = if has_samples { serves } else { rules_alone };
        let router = match has_data_api {
            true => ui::attach(router, serves, self.default_tenant),
            false => router,
        };
        // Writes from Thanos arrive over gRPC. Some still have to be replicated; others are already addressed to this
        // node as one replica.
        let write_handler = membership.as_ref().zip(receiver.clone()).map(|(membership, receiver)| {
            let replica_receiver = receiver.for_replicas(membership.replica_sink());
            receiver::api::thanos::write_handler(receiver, replica_receiver)
        });
        let store = |take| {
            let store = WriteableStore::new(take).with_memory(self.env.memory().clone());
            store.on_undecodable(move |error| refusals.record_from_thanos(error))
        };
        let thanos = membership.as_ref().zip(write_handler.clone().map(store));
        let tracing = &self.settings.tracing;
        let mut router = tenancy::guard(trace_requests(router, tracing), tenancy, &web, &self.env)?;
        if self.role == Role::Query || !self.settings.thanos.is_thanos {
            router = tenancy::with_thanos_reads(router, self.settings, false, &self.env);
        }
        let front = Front {
            router,
            writes: receiver.filter(|_| has_samples && tenancy::is_open(tenancy) && !tracing.is_on()),
        };
        let services = trace_requests(services_of(service, thanos, self.env)?.into_axum_router(), tracing);
        let services = grpc_metrics.measure(receive::with_otlp(services.into(), &front));
        Ok(Assembly {
            front,
            web,
            services,
            bucket_shown: local.bucket_shown,
            security: self.security,
            ready,
            ingester: local.ingester,
            membership,
            usage: None,
            notices: self.notices,
            ruler: None,
            write_front,
            write_handler,
        })
    }
}
