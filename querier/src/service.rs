//! The query service: its sources, limits and admission queues.

pub mod gate;
pub(crate) mod evaluate;
mod finest;

pub(crate) use crate::guards::unless;

use crate::{
    activity::Activity,
    cluster::Cluster,
    dedup::ReadOptions,
    frontend::Frontend,
    limits::{Limits, ReadLimits},
    metrics::Metrics,
    settings::QuerierSettings,
    status::StatusProvider,
    tenants::TenantSet,
    usage::{Tracker, UsageSettings},
};
use evaluate::Evaluator;
use futures::executor::block_on;
use gate::{Bounds, Full, Gate, Permit};
use model::{
    env::Env,
    label::Labels,
    matcher::{MatchOp, Matcher},
    memory::Consumer,
    quota::{self, Quota},
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
};
use prometheus_client::registry::Registry;
use promql::{
    ast::ParserOptions,
    engine::{Engine, EngineOptions, SAMPLE_BYTES},
};
use proto::thanos::ReplicaLabels;
use std::{future::Future, sync::Arc, time::Duration};
use tokio::sync::oneshot;
use tracing_mutex::parkinglot::Mutex;

/// Serves queries and lookups over the data of a [`SelectTenants`].
pub struct Querier {
    pub(crate) has_exact_lookups: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    pub(crate) external_labels: Labels,
    pub(crate) uses_site_replica_labels: bool,
    pub(crate) env: Env,
    pub(crate) settings: QuerierSettings,
    pub(crate) status: Arc<dyn StatusProvider>,
    pub(crate) metrics: Metrics,
    /// The enabled PromQL syntax.
    pub(crate) parser: ParserOptions,
    /// Evaluates PromQL.
    pub(crate) evaluator: Evaluator,
    pub(crate) frontend: Option<Frontend>,
    /// The monotonic time until which queries do not request data versions, set after such a request has timed out.
    pub(crate) versions_retry_at: Mutex<Duration>,
    pub(crate) activity: Arc<Activity>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) limits: ReadLimits,
    pub(crate) usage: Arc<Tracker>,
    /// Whether a range query without `max_source_resolution` is treated as `auto`.
    pub(crate) auto_downsampling: bool,
    pub(crate) has_thanos_source: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    select: Arc<dyn SelectTenants>,
    lookups: Gate,
    reads: Gate,
}

/// The optional parts of a [`Querier`]. The default is a querier on its own, without a cache or tenant limits.
#[derive(Default)]
pub struct QuerierParts {
    /// Tells whether every source applies all matchers of a label lookup. Otherwise a lookup under a selector lists
    /// series.
    pub has_exact_lookups: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The labels that storage adds to the output of this process's rules.
    pub external_labels: Labels,
    /// Whether a query without replica labels deduplicates by those that the endpoints announce, as in Thanos's
    /// distributed mode.
    pub uses_site_replica_labels: bool,
    /// Splits and caches range queries.
    pub frontend: Option<Frontend>,
    /// The processes that status routes report on, and that supply data versions for the cache.
    pub cluster: Option<Arc<Cluster>>,
    /// The memory quota and the tenants' limits.
    pub limits: Option<ReadLimits>,
    /// Where reads are recorded.
    pub usage: Option<Arc<Tracker>>,
    /// Whether range queries without `max_source_resolution` prefer data downsampled to a fifth of their step.
    pub auto_downsampling: bool,
    /// Whether any source is a Thanos component. If one is, queries that use start timestamps report it.
    pub has_thanos_source: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// The origins that CORS allows.
pub(crate) struct Origins {
    /// Whether every origin is allowed.
    pub(crate) any: bool,
    /// Matches the allowed origins.
    pub(crate) matcher: Matcher,
}

impl Origins {
    /// Returns the configured origins. An invalid expression fails closed and allows none.
    pub(crate) fn of(settings: &QuerierSettings) -> Option<Self> {
        let pattern = settings.cors_origin.as_deref()?;
        match Matcher::new(MatchOp::Regex, "origin", pattern) {
            Ok(matcher) => Some(Self {
                any: pattern == ".*",
                matcher,
            }),
            Err(error) => {
                tracing::warn!(pattern, %error, "the CORS origin is not a valid regular expression; allowing no origin");
                None
            }
        }
    }
}

/// The reason why a request did not finish: a full queue or a timeout.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotFinished {
    #[error("{0}")]
    Full(#[from] Full),
    #[error("query timed out in query queue")]
    InQueue,
    #[error("query timed out in query execution")]
    InExecution,
}

impl QuerierSettings {
    /// The bounds of a queue with `running` slots.
    pub(crate) fn bounds(&self, running: usize) -> Bounds {
        Bounds {
            running,
            tenant_running: match self.tenant_requests_max {
                // Keep a quarter of the slots for other tenants, since one tenant's queries may take minutes.
                0 => running - running / 4,
                bound => bound,
            },
            waiting: self.queue_max,
        }
    }

    /// Returns the bounds of the queue for the queries of rules.
    pub(crate) fn rule_bounds(&self) -> Bounds {
        self.bounds(self.queries_max.max(model::admission::RULE_SLOTS))
    }
}

impl Querier {
    /// Creates a querier over `select` and registers its metrics in `registry`.
    pub fn new(
        env: Env,
        settings: QuerierSettings,
        select: Arc<dyn SelectTenants>,
        status: Arc<dyn StatusProvider>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        Self::with_parts(env, settings, select, status, QuerierParts::default(), registry)
    }

    /// Like [`Self::new`], with optional parts.
    pub fn with_parts(
        env: Env,
        settings: QuerierSettings,
        select: Arc<dyn SelectTenants>,
        status: Arc<dyn StatusProvider>,
        parts: QuerierParts,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let activity = Activity::new(env.clone(), settings.slow_query);
        let alone = || Cluster::new(env.clone(), "local".to_owned(), Vec::new());
        let cluster = parts.cluster.unwrap_or_else(alone);
        activity.serve(&cluster);
        let usage = parts.usage.unwrap_or_else(|| {
            let tracker = Tracker::open(env.clone(), UsageSettings::default());
            tracker.serve(&cluster);
            tracker
        });
        let of_memory = || ReadLimits::of_memory(Quota::new(env.memory(), Consumer::Reads, 0));
        let metrics = Metrics::new(registry);
        let gate = |kind, running| Gate::new(kind, settings.bounds(running), &metrics);
        let lookups = gate("lookup", settings.lookups_max);
        let queries = gate("query", settings.queries_max);
        let rules = Gate::new("rule", settings.rule_bounds(), &metrics);
        let reads = gate("read", settings.remote_reads_max);
        let engine = Engine::new(engine_options(&settings));
        let evaluator = Evaluator::new(env.clone(), engine, (queries, rules), settings.samples_together_max);
        let parser = engine_options(&settings).parser_options();
        Arc::new(Self {
            activity,
            frontend: parts.frontend,
            versions_retry_at: Mutex::default(),
            cluster,
            limits: parts.limits.unwrap_or_else(of_memory),
            usage,
            env,
            settings,
            status,
            metrics,
            parser,
            evaluator,
            has_thanos_source: parts.has_thanos_source,
            has_exact_lookups: parts.has_exact_lookups,
            external_labels: parts.external_labels,
            uses_site_replica_labels: parts.uses_site_replica_labels,
            auto_downsampling: parts.auto_downsampling,
            select,
            lookups,
            reads,
        })
    }

    /// The labels by which a query deduplicates unless its request names others.
    pub fn replica_labels(&self) -> ReplicaLabels {
        if self.uses_site_replica_labels && self.settings.replica_labels.is_empty() {
            return self.cluster.site_replica_labels();
        }
        let mut own = ReplicaLabels::default();
        (own.names, own.is_complete) = (self.settings.replica_labels.clone(), true);
        own
    }

    /// All sources, or only the endpoints whose address matches one of the selectors `stores`.
    pub(crate) fn sources(&self, stores: &[Vec<Matcher>]) -> Arc<dyn SelectTenants> {
        match stores.is_empty() {
            true => Arc::clone(&self.select),
            false => Arc::new(self.cluster.matching(stores)),
        }
    }

    /// Returns a tenant's data with the request's read options and limits applied.
    pub(crate) fn select_of(&self, tenant: &Tenant, read_options: &ReadOptions, limits: &Limits) -> Arc<dyn Select> {
        limits.source(self.select.tenant(tenant), |source| read_options.of(source))
    }

    /// Like `select_of`, for a request that may name several tenants.
    pub(crate) fn select_for(
        &self,
        tenants: &TenantSet,
        read_options: &ReadOptions,
        limits: &Limits,
    ) -> Arc<dyn Select> {
        limits.source(tenants.select(&*self.select, Resolution::RAW), |source| {
            read_options.of(source)
        })
    }

    /// Runs a lookup (labels, metadata and the like) once it has a permit, within the timeout. It runs on a blocking
    /// thread, because it can be CPU-heavy with many blocks or values.
    pub(crate) async fn lookup<T: Send + 'static>(
        &self,
        tenant: &Tenant,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, NotFinished> {
        let started = self.env.clock.monotonic();
        let permit = self.enter_lookup(tenant).await?;
        let waited = self.env.clock.monotonic().saturating_sub(started);
        let (mut sender, receiver) = oneshot::channel();
        let work = move || {
            let _permit = permit;
            let done = block_on(unless(work, sender.closed()));
            if let Some(output) = done {
                drop(sender.send(output));
            }
        };
        let done = async {
            self.compute("lookup", work).await;
            receiver.await
        };
        let done = self.within(self.settings.timeout.saturating_sub(waited), done).await;
        Ok(done.ok_or(NotFinished::InExecution)?.expect("a lookup does not panic"))
    }

    /// Acquires a permit for a lookup that continues while its response is streamed.
    pub(crate) async fn enter_lookup(&self, tenant: &Tenant) -> Result<Permit, NotFinished> {
        let permit = self.within(self.settings.timeout, self.lookups.enter(tenant)).await;
        Ok(permit.ok_or(NotFinished::InQueue)??)
    }

    /// Acquires a permit for a remote read.
    pub(crate) async fn enter_read(&self, tenant: &Tenant) -> Result<Permit, NotFinished> {
        let permit = self.within(self.settings.timeout, self.reads.enter(tenant)).await;
        Ok(permit.ok_or(NotFinished::InQueue)??)
    }

    /// Runs CPU-heavy `work` on a blocking thread; `None` if it panicked.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        quota::offload(&*self.env.spawn, name, work).await
    }

    /// Returns the output of `work`, or `None` if it takes longer than `duration`.
    pub(crate) async fn within<T>(&self, duration: Duration, work: impl Future<Output = T> + Send) -> Option<T> {
        unless(work, self.env.clock.sleep(duration)).await
    }
}

fn engine_options(settings: &QuerierSettings) -> EngineOptions {
    EngineOptions {
        lookback_ms: settings.lookback.as_millis() as i64,
        samples_max: settings.samples_max.min(settings.samples_together_max),
        // Cap one query at half of the memory for all queries.
        bytes_max: (EngineOptions::default().bytes_max)
            .min(settings.samples_together_max.saturating_mul(SAMPLE_BYTES) / 2),
        subquery_step_ms: settings.subquery_step.as_millis() as i64,
        experimental_functions: settings.experimental_functions,
        delayed_name_removal: settings.delayed_name_removal,
        quoting: settings.quoting,
        fill_modifiers: settings.fill_modifiers,
        use_start_timestamps: settings.use_start_timestamps,
        type_and_unit_labels: settings.type_and_unit_labels,
    }
}
