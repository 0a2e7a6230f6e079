//! Parts become a process: builds what the settings ask for, from the bottom of the data flow to its top.
//!
//! Everything the parts do to the world goes through the [`Env`] passed in; a simulation calls the same function.

mod aside;
mod background;
mod labels;
mod translate;
mod check;

pub(crate) use check::check;

use crate::{
    admin::{self, Admin},
    between,
    discover::{self, Discovery, SystemDns},
    limits::{LimitBook, SeriesMetrics},
    members::{self, Ring},
    metrics::{self, Shown},
    objstore,
    ring::{Membership, deletion::Everywhere},
    role::Role,
    serve::Front,
    settings::Settings,
    status::Status,
    tenancy,
    watch::SettingsFiles,
    web::Web,
};
use anyhow::{Context, anyhow};
use axum::{Router, middleware};
use background::IsReady;
use cluster::{follow::Follower, peers::MESSAGE_BYTES_MAX};
use ingest::{Ingester, Labelled};
use model::{
    admin::Administer, env::Env, external::TENANT_LABEL, label::Labels, select::SelectTenants, tenant::Tenant,
    time::TimeRange,
};
use prometheus_client::registry::Registry;
use proto::{
    grpc::{Routes, ask::Asker, security::Security, thanos_write::WriteableStore},
    thanos::{Description, StoreService},
};
use querier::{EndpointSet, EndpointSettings, Fanout, Policy, Querier, Source};
use receiver::{Receiver, reach::GrpcPeers};
use std::{collections::BTreeSet, net::SocketAddr, path::Path, sync::Arc};
use storage::{bucket::MeteredBucket, gateway::Gateway};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A process put together, not yet listening.
pub struct Assembly {
    /// What answers over HTTP.
    pub front: Front,
    /// Everything it answers over gRPC.
    pub services: Routes,
    /// Whether HTTP is served over TLS.
    pub web: Arc<Web>,
    /// The bucket in words; empty without one.
    pub bucket_shown: String,
    /// How the gRPC listener and those who dial other nodes are secured.
    pub security: Security,
    ready: watch::Receiver<bool>,
    ingester: Option<Arc<Ingester>>,
    membership: Option<Arc<Membership>>,
}

/// Where a process listens.
#[derive(Debug, Clone, Copy)]
pub struct Addresses {
    /// Its HTTP.
    pub http: SocketAddr,
    /// Its gRPC.
    pub grpc: SocketAddr,
}

impl Assembly {
    /// Becomes true once everything is served.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.ready.clone()
    }

    /// Call after the last request has ended. It is quick: nothing is uploaded, and a kill instead of it loses nothing acknowledged.
    pub async fn shutdown(&self) {
        if let Some(membership) = &self.membership {
            membership.shutdown().await;
        }
        if let Some(ingester) = &self.ingester {
            ingester.shutdown().await;
        }
    }
}

/// What a process reads from by itself.
struct Local {
    ingester: Option<Arc<Ingester>>,
    gateway: Option<Arc<Gateway>>,
    bucket_shown: String,
    /// External labels of the head.
    external: Labels,
}

/// Builds a process with this role, which will be reached at `addresses`. Background work ends when `stop` is cancelled.
pub async fn assemble(
    role: Role,
    settings: &Settings,
    addresses: Addresses,
    env: Env,
    stop: CancellationToken,
) -> anyhow::Result<Assembly> {
    let mut registry = Registry::default();
    metrics::register(&mut registry, env.clock.now() as f64 / 1000.0);
    let files = SettingsFiles::new(env.clone(), stop.clone(), &mut registry);
    let book = Arc::<LimitBook>::default();
    if let Some(path) = &settings.tenancy.limits_file {
        book.follow_file(path.clone(), &files)?;
    }
    let (security, authenticates) = between::open(role, settings, &files)?;
    warn_if_exposed(
        "gRPC",
        addresses.grpc,
        authenticates,
        "require client certificates in --grpc.config.file",
    );
    let mut build = Build {
        role,
        default_tenant: settings.tenancy.default_tenant()?,
        security,
        settings,
        addresses,
        env,
        stop,
        files,
        registry,
        metrics: Shown::default(),
        book,
    };
    let local = build
        .open_local()
        .map_err(|error| whose_folder(error, &settings.data_dir))?;
    let reading = build.open_reading(&local)?;
    let membership = build.open_membership(&local).await?;
    let parts = build.follow_others(&local, &reading, membership.as_ref())?;
    let is_ready = background::readiness(local.ingester.clone(), membership.clone(), parts);
    let ready = background::follow_readiness(is_ready.clone(), &build.env, build.stop.clone());
    let service = build.store_service(&local, &reading, membership.as_ref(), is_ready);
    let mut router = Router::new();
    let mut receiver = None;
    if let Some(membership) = &membership {
        let taking = build.receiver(membership)?;
        router = router.merge(receiver::http::routes(taking.clone()));
        router = router.merge(crate::ring::http::routes(membership.clone()));
        receiver = Some(taking);
    }
    if role.queries() {
        router = router.merge(build.querier(&local, &reading, membership.as_ref()));
    }
    build.finish(router, service, local, membership, receiver, ready)
}

fn warn_if_exposed(listener: &str, address: SocketAddr, authenticates: bool, remedy: &str) {
    if !authenticates && !address.ip().to_canonical().is_loopback() {
        tracing::warn!(%address, "the {listener} listener accepts requests from the network without authentication; {remedy}");
    }
}

/// Adds what to do about a folder that belongs to another user, the usual first failure of containers with folders of their host.
fn whose_folder(error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
    // Not every layer passes on the error of the system itself, but all pass on its words.
    let text = format!("{error:#}");
    match crate::env::user().filter(|_| text.contains("Permission denied")) {
        Some(user) => anyhow!(
            "{text}; this process runs as user {user}: `chown -R {user} {dir}` gives it its data folder, --data.dir names another",
            dir = data_dir.display()
        ),
        None => error,
    }
}

/// A process while it is put together.
struct Build<'a> {
    role: Role,
    settings: &'a Settings,
    default_tenant: Tenant,
    addresses: Addresses,
    env: Env,
    stop: CancellationToken,
    /// Follows files of settings.
    files: SettingsFiles,
    registry: Registry,
    /// What `registry` will hold, for the pages that show it.
    metrics: Shown,
    book: Arc<LimitBook>,
    /// How nodes speak to each other.
    security: Security,
}

/// What a process reads from.
struct Reading {
    policy: Policy,
    fanout: Arc<Fanout>,
    /// Processes that the settings name.
    endpoints: Arc<EndpointSet>,
    /// The members of a ring.
    members: Arc<EndpointSet>,
}

impl Build<'_> {
    fn open_reading(&mut self, local: &Local) -> anyhow::Result<Reading> {
        let policy = match self.settings.query_partial_response {
            true => Policy::Partial,
            false => Policy::Strict,
        };
        let fanout = Fanout::new(Vec::new())
            .with_policy(policy)
            .with_patience(self.env.clock.clone())
            .with_metrics(&mut self.registry);
        fanout.set_sources(local.sources(), 0);
        let fanout = Arc::new(fanout);
        let endpoint_settings = discover::endpoint_settings(self.settings, &*self.env.fs)?;
        let member_settings = EndpointSettings {
            between_nodes: Some(self.security.clone()),
            ..endpoint_settings.clone()
        };
        let set = |settings, group, replicated| {
            let set = EndpointSet::new(self.env.clone(), settings, group, replicated, fanout.clone());
            Arc::new(set)
        };
        Ok(Reading {
            policy,
            endpoints: set(endpoint_settings, "endpoints", false),
            members: set(member_settings, "ring", true),
            fanout,
        })
    }

    /// The place in the ring of a process that takes samples.
    async fn open_membership(&mut self, local: &Local) -> anyhow::Result<Option<Arc<Membership>>> {
        let Some(ingester) = &local.ingester else {
            return Ok(None);
        };
        let membership = Membership::open(
            self.role,
            self.settings,
            self.addresses.grpc,
            ingester.clone(),
            &self.security,
            &self.files,
            &mut self.registry,
        );
        let membership = membership.await?;
        let (ring, dir) = (membership.clone(), &self.settings.data_dir);
        self.book.follow_ring(ring, dir, &self.env, self.stop.clone());
        membership.follow(self.settings, self.stop.clone());
        Ok(Some(membership))
    }

    /// Begins to look for everything that is not here; what the process is not ready without turns true.
    fn follow_others(
        &self,
        local: &Local,
        reading: &Reading,
        membership: Option<&Arc<Membership>>,
    ) -> anyhow::Result<Vec<watch::Receiver<bool>>> {
        let (settings, env, interval) = (self.settings, &self.env, self.settings.endpoint_interval);
        let mut needed = Vec::new();
        if self.role.queries() && !(settings.endpoints.is_empty() && settings.endpoint_files.is_empty()) {
            let discovery = Discovery::new(settings, env.fs.clone(), Arc::new(SystemDns::new()?))?;
            let endpoints = reading.endpoints.clone();
            needed.push(discover::follow(discovery, endpoints, interval, env, self.stop.clone()));
        }
        if let Some(gateway) = local.gateway.clone() {
            let synced = background::follow_bucket(gateway, settings.store_sync_interval, env, self.stop.clone());
            needed.extend((self.role == Role::Store).then_some(synced));
        }
        let is_named = |settings: &Settings| {
            !(settings.endpoints.is_empty() && settings.endpoint_files.is_empty() && settings.cluster_join.is_empty())
        };
        if self.role == Role::Query && local.gateway.is_none() && !is_named(settings) {
            tracing::warn!(
                "nothing to read from is named, so answers will be empty: give --endpoint HOST:PORT, or --cluster.join for a ring"
            );
        }
        if let Some(ingester) = &local.ingester {
            let own = (ingester.clone(), local.external.clone());
            labels::watch_members(own, reading.members.clone(), settings, env, self.stop.clone());
        }
        if let Some(ring) = self.ring(membership) {
            let (set, fanout) = (reading.members.clone(), reading.fanout.clone());
            let asked = members::follow(ring, set, fanout, interval, env, self.stop.clone());
            needed.extend((self.role == Role::Query).then_some(asked));
        }
        Ok(needed)
    }

    /// The ring whose members are read.
    fn ring(&self, membership: Option<&Arc<Membership>>) -> Option<Ring> {
        if let Some(membership) = membership {
            return Some(Ring::Own(membership.clone()));
        }
        let seeds = self.settings.cluster_join.clone();
        let reads = self.role == Role::Query && !seeds.is_empty();
        reads.then(|| {
            let (peers, clock) = (Arc::new(GrpcPeers::new(self.security.clone())), self.env.clock.clone());
            Ring::Other(Follower::start(seeds, peers, clock, &*self.env.spawn))
        })
    }

    /// What is answered to other queriers.
    fn store_service(
        &self,
        local: &Local,
        reading: &Reading,
        membership: Option<&Arc<Membership>>,
        is_ready: IsReady,
    ) -> StoreService {
        // Endpoints are not passed on by a process that has data of its own: two that name each other would ask in circles.
        let shared: Arc<dyn SelectTenants> = match self.role {
            Role::Query => reading.fanout.clone(),
            Role::All | Role::Receive | Role::Store => {
                let own = Fanout::new(Vec::new()).with_policy(reading.policy);
                own.set_sources(local.sources(), 0);
                members::served(own, membership)
            }
        };
        let passed_on = match self.role {
            Role::Query => vec![reading.endpoints.clone(), reading.members.clone()],
            Role::All | Role::Receive | Role::Store => Vec::new(),
        };
        let describe = describe(self.role, local, passed_on, is_ready);
        let view = labels::ThanosView {
            inner: shared.clone(),
            show_tenant: self.settings.store.store_show_tenant_label,
            members: reading.members.clone(),
        };
        StoreService::new(shared, describe, querier::endpoint::selectors_of)
            .with_thanos_view(Arc::new(view))
            .with_default_tenant(self.default_tenant.clone())
            .with_concurrency(self.settings.store.store_concurrency)
            .with_chunk_encoder(storage::chunk::encode_samples)
    }

    /// What takes samples.
    fn receiver(&mut self, membership: &Arc<Membership>) -> anyhow::Result<Arc<Receiver>> {
        let taker = membership.replicator.clone();
        let settings = translate::receiver(self.settings, &self.env);
        let receiver = Receiver::new(self.env.clone(), settings, taker, &mut self.registry);
        receiver.limit_by(self.book.clone());
        tenancy::shape(&receiver, &self.settings.tenancy, &self.files)?;
        Ok(receiver)
    }

    /// What changes data here and at the other members, if the operator has switched it on.
    fn administer(&self, local: &Local, membership: Option<&Arc<Membership>>) -> Option<Arc<dyn Administer>> {
        let ingester = local.ingester.clone().filter(|_| self.settings.web_enable_admin_api)?;
        let own = local.gateway.as_ref()?.report_undeleted(Arc::new(Labelled(ingester)));
        let Some(membership) = membership else { return Some(own) };
        let ring = Ring::Own(membership.clone());
        Some(Arc::new(Everywhere {
            own,
            others: Arc::new(move || ring.others()),
            asker: Arc::new(Asker::new(MESSAGE_BYTES_MAX, self.security.clone())),
            env: self.env.clone(),
        }))
    }

    /// What answers PromQL.
    fn querier(&mut self, local: &Local, reading: &Reading, membership: Option<&Arc<Membership>>) -> Router {
        let status = Arc::new(Status::new(
            self.settings,
            &self.env,
            self.metrics.clone(),
            local.ingester.clone(),
            self.administer(local, membership),
        ));
        let settings = translate::querier(self.settings, &self.env);
        let (env, fanout) = (self.env.clone(), reading.fanout.clone());
        let routes = querier::http::routes(Querier::new(env.clone(), settings, fanout, status, &mut self.registry));
        routes.layer(middleware::from_fn_with_state(env, aside::answer))
    }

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
        let web = tenancy::open_web(tenancy, &self.files)?;
        let authenticates = web.access().protections.authenticates();
        warn_if_exposed(
            "HTTP",
            self.addresses.http,
            authenticates,
            "add credentials to --web.config.file",
        );
        web.register_metrics(&mut self.registry);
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
        let router = router.merge(admin::routes(admin));
        // From Thanos samples come over gRPC, placed already or not.
        let thanos = membership
            .as_deref()
            .zip(receiver.clone())
            .map(|(membership, receiver)| {
                let near = receiver.beside(membership.near());
                (membership, WriteableStore::new(receiver::thanos::taker(receiver, near)))
            });
        let front = Front {
            router: tenancy::guard(router, tenancy, &web, &self.env)?,
            writes: receiver.filter(|_| tenancy::is_open(tenancy)),
        };
        Ok(Assembly {
            front,
            web,
            services: services_of(service, thanos, self.env)?,
            bucket_shown: local.bucket_shown,
            security: self.security,
            ready,
            ingester: local.ingester,
            membership,
        })
    }

    /// Opens what the role keeps or reads by itself.
    fn open_local(&mut self) -> anyhow::Result<Local> {
        let (settings, env, registry) = (self.settings, &self.env, &mut self.registry);
        let mut local = Local {
            ingester: None,
            gateway: None,
            bucket_shown: String::new(),
            external: labels::visible(settings)?,
        };
        let configured = settings.objstore_config.is_some() || settings.objstore_config_file.is_some();
        if !self.role.reads_bucket(configured) {
            return Ok(local);
        }
        let bucket = match self.role.ingests() {
            true => objstore::open(settings, env)?,
            false => objstore::open_to_read(settings, env)?,
        };
        let store = MeteredBucket::wrap(bucket.store, env.clock.clone(), registry);
        let gateway_settings = translate::gateway(settings, env)?;
        // Else every block would be set aside, and answers be empty.
        try_folder(env, &gateway_settings.cache_dir)?;
        let gateway = Gateway::new(env.clone(), store.clone(), gateway_settings, registry);
        local.gateway = Some(Arc::new(gateway.with_ha_labels(settings.query_replica_labels.clone())));
        local.bucket_shown = bucket.shown;
        if self.role.ingests() {
            let (ingest, labels) = (
                translate::ingest(settings, &self.book),
                crate::ring::tenant_labels(settings, env),
            );
            let ingester = Ingester::open_with_labels(env.clone(), ingest, labels, store, registry)?;
            registry.register_collector(Box::new(SeriesMetrics {
                book: self.book.clone(),
                ingester: ingester.clone(),
            }));
            local.ingester = Some(ingester);
        }
        Ok(local)
    }
}

impl Local {
    /// The head is one of the copies that the members of a ring hold.
    fn sources(&self) -> Vec<Source> {
        let mut sources = Vec::new();
        if let Some(ingester) = &self.ingester {
            sources.push(Source::replica("head", Arc::new(Labelled(ingester.clone()))));
        }
        if let Some(gateway) = &self.gateway {
            sources.push(Source::sole("bucket", gateway.clone()));
        }
        sources
    }
}

/// Everything that is answered over gRPC.
fn services_of(
    service: StoreService,
    taking: Option<(&Membership, WriteableStore)>,
    env: Env,
) -> anyhow::Result<Routes> {
    let store = proto::thanos::routes(service).layer(middleware::from_fn_with_state(env, aside::stream));
    let takes_writes = taking.is_some();
    let services = match taking {
        Some((membership, thanos)) => {
            let services = membership.services().add_service(thanos);
            Routes::from(services.into_axum_router().merge(store))
        }
        None => Routes::from(store),
    };
    proto::thanos::add_reflection(services, takes_writes).context("describe the gRPC services")
}

/// What the process says of itself to queriers, and of the processes that it passes on; nothing until it is ready. That is looked up each
/// time: the others ask this one as soon as they know it for a member.
fn describe(
    role: Role,
    local: &Local,
    passed_on: Vec<Arc<EndpointSet>>,
    is_ready: IsReady,
) -> impl Fn() -> Option<Description> + Send + Sync + 'static {
    let gateway = local.gateway.clone();
    let head = local.ingester.is_some().then(|| local.external.clone());
    move || {
        if !is_ready() {
            return None;
        }
        let mut sets = BTreeSet::new();
        // What is in the head cannot be told without looking at every series.
        let mut range = head.as_ref().map_or(NOTHING, |_| TimeRange::ALL);
        if let Some((labels, blocks)) = gateway.as_ref().map(|gateway| gateway.holds()) {
            sets.extend(labels);
            range = TimeRange::new(range.min.min(blocks.min), range.max.max(blocks.max));
        }
        let mut anything = gateway.as_ref().is_some_and(|gateway| gateway.may_hold_more());
        if anything {
            range = TimeRange::ALL;
        }
        for (labels, held) in passed_on.iter().map(|endpoints| endpoints.holds()) {
            range = TimeRange::new(range.min.min(held.min), range.max.max(held.max));
            anything |= labels.is_empty() && held != NOTHING;
            sets.extend(labels.iter().map(|set| set.without(|name| name == TENANT_LABEL)));
        }
        // An empty set matches every query.
        if anything {
            sets = BTreeSet::from([Labels::empty()]);
        }
        // The head comes first: ring members compare its labels with their own.
        sets.retain(|set| Some(set) != head.as_ref());
        Some(Description {
            component: role.component(),
            label_sets: head.iter().cloned().chain(sets).collect(),
            range,
        })
    }
}

/// Fails where files cannot be made in a folder, which is made first.
fn try_folder(env: &Env, folder: &Path) -> anyhow::Result<()> {
    let file = folder.join("writable");
    let tried = env.fs.create_dir(folder).and_then(|()| {
        // What a process that ended meanwhile has left.
        let _ = env.fs.remove_file(&file);
        env.fs.create(&file)?;
        env.fs.remove_file(&file)
    });
    match tried {
        // A full disk passes; who is up meanwhile says what is there.
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Ok(()),
        tried => tried.with_context(|| format!("write in {}", folder.display())),
    }
}

/// The span that holds nothing.
const NOTHING: TimeRange = TimeRange::new(i64::MAX, i64::MIN);
