//! The StoreAPI server for a [`SelectTenants`].
//!
//! Responses are streamed with backpressure: the next batch is read from the source only when the client can receive
//! it, and a disconnect cancels the read. A call holds one batch and one frame in memory.

mod caller;
mod frames;
mod inventory;
mod memory;
mod metrics;
mod admission;
mod portable;
mod query;
mod session;

pub use metrics::QueueTimer;
pub use portable::EncodeChunks;
pub use query::{CallerScope, QueryCall, QueryFailure};

use super::{MESSAGE_BYTES_MAX, PLACEHOLDER_LABEL, convert, message as wire};
use admission::SeriesGate;
use axum::{Router, body::Body, middleware, routing::post};
use caller::Caller;
use frames::{Frames, Shard, check_partial_response, counted, panicked, step};
use futures::{FutureExt as _, Stream, StreamExt as _};
use model::{
    env::Env,
    error::Fault,
    label::Labels,
    matcher::{Matcher, compiles_quickly},
    quota::{self, Quota},
    select::{
        ExemplarSeries, Hints, Regroup, Resolution, Select, SelectError, SelectRequest, SelectTenants, SeriesSet,
        SetLayer, replicas,
    },
    tenant::Tenant,
    time::TimeRange,
};
use prost::Message;
use std::{panic::AssertUnwindSafe, pin::Pin, sync::Arc};
use tonic::{Request, Response, Status, metadata::MetadataMap, server::Grpc};
use tonic_prost::ProstCodec;
use tracing_mutex::parkinglot::Mutex;

/// The default limit of concurrent Series calls, as in Thanos.
const CONCURRENCY_DEFAULT: usize = 20;

/// Extracts the selectors from a PromQL expression. Exemplar requests carry only the expression.
pub type ParseSelectors = fn(&str) -> Result<Vec<Vec<Matcher>>, Fault>;

/// What a process announces through the Info API, so that queriers can decide whether to query it.
#[derive(Debug, Clone, PartialEq)]
pub struct Description {
    /// The component type in Thanos's terms: `receive`, `store` or `query`.
    pub component: &'static str,
    /// The external label sets of the process's data. Empty if the process may hold any series.
    pub label_sets: Vec<Labels>,
    /// The time range of the process's data.
    pub range: TimeRange,
}

/// The data sources and settings of the StoreAPI server.
#[derive(Clone)]
pub struct StoreService {
    select: Arc<dyn SelectTenants>,
    describe: Arc<dyn Fn() -> Option<Description> + Send + Sync>,
    selectors: ParseSelectors,
    gate: SeriesGate,
    encode: Option<EncodeChunks>,
    default_tenant: Tenant,
    /// The source that is served to callers other than Narthex, if they must see different labels than Narthex callers
    /// do.
    thanos_view: Option<Arc<dyn SelectTenants>>,
    /// Whether `thanos_view` returns the series of all tenants to the default tenant.
    shows_all_tenants: bool,
    /// Whether callers other than Narthex read the data of all tenants; see [`Self::with_thanos_tenancy`].
    is_thanos: bool,
    sessions: Option<session::OpenSession>,
    versions: Option<crate::grpc::unary::UnaryHandler>,
    inventory: Option<Arc<dyn super::inventory::RulesAndTargets>>,
    memory: Option<(Arc<Quota>, Env)>,
    evaluate: Option<query::Evaluate>,
    has_disjoint_sites: bool,
    replica_labels: Option<Arc<dyn Fn() -> wire::ReplicaLabels + Send + Sync>>,
    oldest_sample: Arc<dyn Fn() -> Option<i64> + Send + Sync>,
    /// The label sets that a querier last announced while it knew them.
    known_label_sets: Arc<Mutex<Vec<Labels>>>,
}

impl StoreService {
    /// Serves `select`. While `describe` returns `None`, the Info API reports that the process is starting.
    pub fn new(
        select: Arc<dyn SelectTenants>,
        describe: impl Fn() -> Option<Description> + Send + Sync + 'static,
        selectors: ParseSelectors,
    ) -> Self {
        Self {
            select,
            describe: Arc::new(describe),
            selectors,
            gate: SeriesGate::new(CONCURRENCY_DEFAULT),
            encode: None,
            default_tenant: Tenant::default(),
            thanos_view: None,
            shows_all_tenants: false,
            is_thanos: false,
            sessions: None,
            versions: None,
            inventory: None,
            memory: None,
            evaluate: None,
            has_disjoint_sites: false,
            replica_labels: None,
            oldest_sample: Arc::new(|| None),
            known_label_sets: Arc::default(),
        }
    }

    /// Sets the function that re-encodes chunks that Thanos cannot read as stored. Without one, all callers get the
    /// chunks as stored.
    pub fn with_chunk_encoder(mut self, encode: EncodeChunks) -> Self {
        self.encode = Some(encode);
        self
    }

    /// Sets the tenant of calls that name none.
    pub fn with_default_tenant(mut self, tenant: Tenant) -> Self {
        self.default_tenant = tenant;
        self
    }

    /// Serves `view` to callers other than Narthex.
    pub fn with_thanos_view(mut self, view: Arc<dyn SelectTenants>) -> Self {
        self.thanos_view = Some(view);
        self
    }

    /// Declares whether the source that is served to Thanos callers returns the series of all tenants to the default
    /// tenant. If so, that tenant's matchers on the tenant label are kept instead of removed.
    pub fn with_all_tenants_in_thanos_view(mut self, shows_all_tenants: bool) -> Self {
        self.shows_all_tenants = shows_all_tenants;
        self
    }

    /// If `is_thanos` is set, callers other than Narthex read the data of all tenants ([`Tenant::all`]), as they would
    /// from a Thanos component.
    pub fn with_thanos_tenancy(mut self, is_thanos: bool) -> Self {
        self.is_thanos = is_thanos;
        self
    }

    fn caller(&self, metadata: &MetadataMap) -> Result<Caller, Status> {
        let thanos = self.is_thanos.then(|| Caller::of_thanos(metadata)).flatten();
        thanos.map_or_else(|| Caller::of(metadata, &self.default_tenant), Ok)
    }

    /// Identifies the caller of a request that reads series.
    fn reader(&self, metadata: &MetadataMap) -> Result<Caller, Status> {
        let mut caller = self.caller(metadata)?;
        caller.sees_all_tenants |= self.shows_all_tenants && caller.tenant == self.default_tenant;
        Ok(caller)
    }

    /// Identifies the caller of a request, and returns it with the source of the series that it may read.
    fn resolve<Q>(&self, request: &Request<Q>) -> Result<(Caller, Arc<dyn Select>), Status> {
        self.resolve_at(request, Resolution::RAW)
    }

    fn resolve_at<Q>(&self, request: &Request<Q>, resolution: Resolution) -> Result<(Caller, Arc<dyn Select>), Status> {
        let caller = self.reader(request.metadata())?;
        let view = self.thanos_view.as_ref().filter(|_| !caller.is_native);
        let select = view.unwrap_or(&self.select).tenant_at(&caller.tenant, resolution);
        Ok((caller, select))
    }

    /// Announces the time at which a sidecar's data begins, so that queriers know for which times it covers its HA
    /// replica.
    pub fn with_oldest_sample(mut self, oldest: impl Fn() -> Option<i64> + Send + Sync + 'static) -> Self {
        self.oldest_sample = Arc::new(oldest);
        self
    }

    /// Sets the limit of concurrent Series calls.
    pub fn with_concurrency(mut self, count: usize) -> Self {
        self.gate = SeriesGate::new(count);
        self
    }
}

impl Description {
    /// The label sets, with the placeholder instead of an empty one.
    fn announced(&self) -> Vec<Labels> {
        let announce = |set: &Labels| match set.is_empty() {
            true => set.with(PLACEHOLDER_LABEL.0, PLACEHOLDER_LABEL.1),
            false => set.clone(),
        };
        self.label_sets.iter().map(announce).collect()
    }

    /// Adds the placeholder label to each announced label set. Use it if the process's series get a tenant label that
    /// the announced sets lack. Without the placeholder, a querier that reads this process through a Thanos querier
    /// would mistake the tenant label for a series label.
    pub fn mark_unannounced_tenants(&mut self) {
        for set in &mut self.label_sets {
            *set = set.with(PLACEHOLDER_LABEL.0, PLACEHOLDER_LABEL.1);
        }
    }
}

type ResponseStream<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// The gRPC methods of `service`, to be served by [`crate::grpc::serve`].
pub fn routes(service: StoreService) -> Router {
    let router = unary(Router::new(), "/thanos.Store/LabelNames", &service, label_names);
    let router = unary(router, "/thanos.Store/LabelValues", &service, label_values);
    let router = streaming(router, "/thanos.Store/Series", &service, serve_series);
    let router = session::route(router, &service);
    let router = streaming(router, "/thanos.Exemplars/Exemplars", &service, exemplars);
    let router = inventory::routes(router, &service);
    let router = query::routes(router, &service);
    let router = streaming(router, "/thanos.Metadata/MetricMetadata", &service, metadata);
    let router = router.route_layer(middleware::from_fn_with_state(service.clone(), memory::lease));
    // `Info` is added after the memory layer so that it is never rejected; a querier would otherwise mark this process
    // as down.
    let router = unary(router, "/thanos.info.Info/Info", &service, info);
    router.route_layer(middleware::map_response(async |mut response: http::Response<Body>| {
        let mark = http::HeaderValue::from_static(super::SERVER_VALUE);
        response.headers_mut().insert(super::SERVER_KEY, mark);
        response
    }))
}

/// Adds a unary method.
fn unary<Q, A, F>(
    router: Router,
    path: &str,
    service: &StoreService,
    method: fn(StoreService, Request<Q>) -> F,
) -> Router
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let service = service.clone();
    let call = tower::service_fn(move |request: Request<Q>| respond(method(service.clone(), request)));
    let serve = move |request: http::Request<Body>| async move { grpc_server::<Q, A>().unary(call, request).await };
    router.route(path, post(serve))
}

/// Adds a server-streaming method.
fn streaming<Q, A, S, F>(
    router: Router,
    path: &str,
    service: &StoreService,
    method: fn(StoreService, Request<Q>) -> F,
) -> Router
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    S: Stream<Item = Result<A, Status>> + Send + 'static,
    F: Future<Output = Result<S, Status>> + Send + 'static,
{
    let service = service.clone();
    let call = tower::service_fn(move |request: Request<Q>| respond(method(service.clone(), request)));
    let serve =
        move |request: http::Request<Body>| async move { grpc_server::<Q, A>().server_streaming(call, request).await };
    router.route(path, post(serve))
}

fn grpc_server<Q: Message + Default + 'static, A: Message + 'static>() -> Grpc<ProstCodec<A, Q>> {
    Grpc::new(ProstCodec::<A, Q>::default()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Awaits the result of a method, and turns a panic into an error status.
async fn respond<T>(result: impl Future<Output = Result<T, Status>>) -> Result<Response<T>, Status> {
    let caught = AssertUnwindSafe(result).catch_unwind().await;
    caught.unwrap_or_else(|_| Err(panicked())).map(Response::new)
}

async fn info(service: StoreService, _request: Request<wire::InfoRequest>) -> Result<wire::InfoResponse, Status> {
    let Some(description) = (service.describe)() else {
        return Err(Status::unavailable("the process is starting"));
    };
    let (min_time, max_time) = (description.range.min, description.range.max);
    let label_sets = description.announced().iter().map(convert::labels_to_wire).collect();
    let (partitions, range) = service.tsdbs(&description);
    let tsdb_infos = partitions.iter().map(|labels| wire::TsdbInfo {
        labels: Some(convert::labels_to_wire(labels)),
        min_time: range.min,
        max_time: range.max,
    });
    Ok(wire::InfoResponse {
        component_type: description.component.to_owned(),
        store: Some(wire::StoreInfo {
            min_time,
            max_time,
            supports_sharding: true,
            supports_without_replica_labels: true,
            tsdb_infos: tsdb_infos.collect(),
        }),
        label_sets,
        rules: Some(wire::Served {}),
        targets: Some(wire::Served {}),
        metric_metadata: Some(wire::Served {}),
        exemplars: Some(wire::ExemplarsInfo { min_time, max_time }),
        query: (description.component == "query").then_some(wire::Served {}),
        narthex: Some(wire::NarthexInfo {
            isolates_tenants: true,
            replica_labels: service.replica_labels.as_ref().map(|labels| labels()),
            oldest_sample: (service.oldest_sample)(),
        }),
    })
}

async fn label_names(
    service: StoreService,
    request: Request<wire::LabelNamesRequest>,
) -> Result<wire::LabelNamesResponse, Status> {
    let (caller, select) = service.resolve(&request)?;
    let request = request.into_inner();
    let matchers = caller.series_matchers(service.compile(&request.matchers).await?);
    let (range, limit) = (TimeRange::new(request.start, request.end), limit_of(request.limit));
    let replica_labels = [&request.replica_labels[..], &request.without_replica_labels].concat();
    let mut list = replicas::scope(replica_labels.into(), select.label_names(matchers, range, limit))
        .await
        .map_err(|error| convert::status_of(&error))?;
    let strategy = wire::strategy(request.partial_response_strategy, request.partial_response_disabled);
    check_partial_response(strategy, &mut list.warnings)?;
    list.items.retain(|name| !request.without_replica_labels.contains(name));
    if request.hints.is_some_and(|hints| hints.knows(&list.items)) {
        list.items.clear();
    }
    let (warnings, warning_kinds) = convert::warnings_to_wire(list.warnings);
    Ok(wire::LabelNamesResponse {
        names: list.items,
        warnings,
        warning_kinds,
        hints: None,
    })
}

async fn label_values(
    service: StoreService,
    request: Request<wire::LabelValuesRequest>,
) -> Result<wire::LabelValuesResponse, Status> {
    let (caller, select) = service.resolve(&request)?;
    let request = request.into_inner();
    if request.label.is_empty() {
        return Err(Status::invalid_argument("label name is empty"));
    }
    if request.without_replica_labels.contains(&request.label) {
        return Ok(wire::LabelValuesResponse::default());
    }
    let matchers = caller.series_matchers(service.compile(&request.matchers).await?);
    let (range, limit) = (TimeRange::new(request.start, request.end), limit_of(request.limit));
    let replica_labels = [&request.replica_labels[..], &request.without_replica_labels].concat();
    let list = select.label_values(request.label, matchers, range, limit);
    let mut list = replicas::scope(replica_labels.into(), list)
        .await
        .map_err(|error| convert::status_of(&error))?;
    let strategy = wire::strategy(request.partial_response_strategy, request.partial_response_disabled);
    check_partial_response(strategy, &mut list.warnings)?;
    if request.hints.is_some_and(|hints| hints.knows(&list.items)) {
        list.items.clear();
    }
    let (warnings, warning_kinds) = convert::warnings_to_wire(list.warnings);
    Ok(wire::LabelValuesResponse {
        values: list.items,
        warnings,
        warning_kinds,
        hints: None,
    })
}

/// Converts a request's limit. Zero and negative values mean no limit.
fn limit_of(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(0)
}

async fn exemplars(
    service: StoreService,
    request: Request<wire::ExemplarsRequest>,
) -> Result<ResponseStream<wire::ExemplarsResponse>, Status> {
    let (caller, select) = service.resolve(&request)?;
    let request = request.into_inner();
    let (is_quick, parse, query) = (compiles_quickly(&request.query), service.selectors, request.query);
    let status = |fault: Fault| match fault.kind.is_memory() {
        true => convert::status_of(&SelectError::Limit(fault)),
        false => Status::invalid_argument(fault.text),
    };
    let selectors = service.parse(is_quick, move || parse(&query).map_err(status)).await?;
    let selectors = selectors
        .into_iter()
        .map(|matchers| caller.series_matchers(matchers))
        .collect();
    let mut found = select
        .exemplars(selectors, TimeRange::new(request.start, request.end))
        .await
        .map_err(|error| convert::status_of(&error))?;
    check_partial_response(request.partial_response_strategy, &mut found.warnings)?;
    let data = |series: ExemplarSeries| wire::ExemplarsResult::Data(convert::exemplars_to_wire(&series));
    let warnings = found.warnings.into_iter().map(convert::warning_to_wire);
    let warnings = warnings.map(|(text, kind)| (wire::ExemplarsResult::Warning(text), kind));
    let results = found
        .items
        .into_iter()
        .map(data)
        .map(|result| (result, String::new()))
        .chain(warnings);
    let frames = results.map(|(result, warning_kind)| {
        Ok(wire::ExemplarsResponse {
            result: Some(result),
            warning_kind,
        })
    });
    Ok(futures::stream::iter(frames).boxed())
}

async fn metadata(
    service: StoreService,
    request: Request<wire::MetadataRequest>,
) -> Result<ResponseStream<wire::MetadataResponse>, Status> {
    let (_, select) = service.resolve(&request)?;
    let request = request.into_inner();
    let family = Some(request.metric).filter(|metric| !metric.is_empty());
    let mut found = select
        .metadata(family)
        .await
        .map_err(|error| convert::status_of(&error))?;
    check_partial_response(request.partial_response_strategy, &mut found.warnings)?;
    let map = convert::metadata_to_wire(found.items, limit_of(i64::from(request.limit)));
    let warnings = found.warnings.into_iter().map(convert::warning_to_wire);
    let warnings = warnings.map(|(text, kind)| (wire::MetadataResult::Warning(text), kind));
    let results = std::iter::once(wire::MetadataResult::Metadata(map))
        .map(|result| (result, String::new()))
        .chain(warnings);
    let frames = results.map(|(result, warning_kind)| {
        Ok(wire::MetadataResponse {
            result: Some(result),
            warning_kind,
        })
    });
    Ok(futures::stream::iter(frames).boxed())
}

async fn serve_series(
    service: StoreService,
    request: Request<wire::SeriesRequest>,
) -> Result<ResponseStream<wire::SeriesResponse>, Status> {
    let preferred = Resolution::at_most(request.get_ref().max_resolution_window.max(0));
    let resolution = preferred.with_fallback(request.get_ref().fallback_resolution_window);
    let (caller, select) = service.resolve_at(&request, resolution)?;
    let timer = request.extensions().get::<QueueTimer>().cloned();
    let request = request.into_inner();
    if request.matchers.is_empty() {
        return Err(Status::invalid_argument(
            "no matchers specified (excluding external labels)",
        ));
    }
    let matchers = caller.series_matchers(service.compile(&request.matchers).await?);
    let (blocks, wants_stats) = block_hints(request.hints.as_ref())?.unzip();
    let permit = QueueTimer::measure(timer.as_ref(), service.gate.enter(&caller.tenant)).await?;
    let shard = Shard::new(request.shard_info.as_ref())?;
    let own_limit = shard.is_none() && request.without_replica_labels.is_empty();
    let mut hints = hints(request.query_hints.as_ref());
    // Thanos may request downsampling aggregates without naming a function. Set a function that needs the requested min
    // or max, because this process derives from the function which aggregates to request from its own endpoints.
    if let Some(function) = super::aggregate::function_for(&request.aggregates).filter(|_| hints.function.is_empty()) {
        hints.function = function.to_owned();
    }
    let select_request = SelectRequest {
        labels_only: request.skip_chunks,
        limit: if own_limit { limit_of(request.limit) } else { 0 },
        blocks: blocks.clone().unwrap_or_default(),
        account: quota::current().map(|lease| lease as _),
        hints,
        ..SelectRequest::new(matchers, TimeRange::new(request.min_time, request.max_time))
    };
    let is_divided = select_request.origin().is_some();
    let usage = (wants_stats == Some(true)).then(Arc::default);
    // A Thanos caller gives its replica labels only as the labels to remove.
    let replica_labels = match request.stored_chunks {
        true => &request.replica_labels,
        false => &request.without_replica_labels,
    };
    let opened = open(select, select_request, &request.without_replica_labels);
    let opened = replicas::scope(replica_labels[..].into(), opened);
    let set = counted(usage.clone(), opened).await;
    let set = set.map_err(|error| convert::status_of(&error))?;
    let frames = Frames::new(set, &request, shard, blocks.is_some(), permit, service.encode);
    let frames = if is_divided { frames.with_blocks_first() } else { frames };
    Ok(futures::stream::try_unfold(frames.with_usage(usage), step).boxed())
}

/// Decodes the block matchers and the statistics flag from the request hints. Returns `None` if there are no such
/// hints.
fn block_hints(hints: Option<&wire::Any>) -> Result<Option<(Vec<Matcher>, bool)>, Status> {
    let Some(hints) = hints.filter(|hints| hints.is_a(wire::REQUEST_HINTS)) else {
        return Ok(None);
    };
    let hints = wire::SeriesRequestHints::decode(hints.value.clone())
        .map_err(|error| Status::invalid_argument(format!("unmarshal series request hints: {error}")))?;
    Ok(Some((
        convert::matchers_from_wire(&hints.block_matchers)?,
        hints.enable_query_stats,
    )))
}

fn hints(hints: Option<&wire::QueryHints>) -> Hints {
    let Some(hints) = hints else { return Hints::default() };
    Hints {
        step_ms: hints.step_millis,
        range_ms: hints.range.as_ref().map_or(0, |range| range.millis),
        function: hints
            .function
            .as_ref()
            .map_or_else(String::new, |function| function.name.clone()),
        grouping: hints
            .grouping
            .as_ref()
            .map_or_else(Vec::new, |grouping| grouping.labels.clone()),
        by: hints.grouping.as_ref().is_some_and(|grouping| grouping.by),
        ..Hints::default()
    }
}

/// Starts the read, removing the labels in `without`. If any matching series has such a label, removing it changes the
/// sort order, so all series are buffered and sorted again.
async fn open(
    select: Arc<dyn Select>,
    request: SelectRequest,
    without: &[String],
) -> Result<Box<dyn SeriesSet>, SelectError> {
    let is_dropped = |name: &str| without.iter().any(|label| label == name);
    let mut reorders = false;
    if !without.is_empty() {
        let names = select.label_names(request.matchers.clone(), request.range, 0).await?;
        // If the list of label names has warnings, it may be incomplete, so assume that some series has a label to
        // remove.
        reorders = !names.warnings.is_empty() || names.items.iter().any(|name| is_dropped(name));
    }
    let mut set = select.select(request.clone()).await?;
    if reorders {
        set = Regroup::without(without, true).apply(set, &request);
    }
    Ok(WithSource { _select: select }.around(set))
}

/// Keeps the source of a series set alive while it is read.
struct WithSource {
    _select: Arc<dyn Select>,
}

impl SetLayer for WithSource {}

#[cfg(test)]
mod tests;
