//! Serves `thanos.Query`: turns each call into the parameters of the HTTP API, and has a querier evaluate them.

use super::{Description, ResponseStream, StoreService, caller::Caller, streaming};
use crate::thanos::{
    PLACEHOLDER_LABEL, ReplicaLabels, convert,
    plan::lacks_parentheses,
    query::{QueryEncoder, QueryRangeRequest, QueryRequest, QueryResponse},
};
use axum::{Router, body::Body};
use futures::{StreamExt as _, future::BoxFuture};
use model::{
    error::Fault,
    external::TENANT_LABEL,
    label::Labels,
    select::{Layer, PushDown, PushedDown, Select, SelectRequest, SelectResult, SeriesSet},
    tenant::{TENANT_HEADERS, Tenant},
    time::TimeRange,
};
use prost::Message as _;
use std::{collections::BTreeSet, sync::Arc};
use tonic::{Code, Request, Status};

/// Evaluates a call. Each data frame of the body is one message from the call's [`QueryEncoder`].
pub(super) type Evaluate = Arc<dyn Fn(QueryCall) -> BoxFuture<'static, Result<Body, QueryFailure>> + Send + Sync>;

/// A call of Thanos's Query API.
pub struct QueryCall {
    /// The request, as parameters of `/api/v1/query` or `/api/v1/query_range`.
    pub parameters: Vec<(String, String)>,
    /// Whether it is a range query.
    pub is_range: bool,
    /// Whether a querier in distributed mode sent it, which may combine the result with those of other sites.
    pub is_distributed: bool,
    /// The metadata of the call.
    pub headers: http::HeaderMap,
    /// The tenant that the call names, or else the default tenant.
    pub tenant: Tenant,
    /// Whether the call names that tenant.
    pub names_tenant: bool,
    /// The series that the caller sees.
    pub scope: CallerScope,
    /// The announced external label sets. [`Self::PLACEHOLDER`] stands for data without labels.
    pub partitions: Vec<Labels>,
    /// Encodes the response.
    pub encoder: QueryEncoder,
}

impl QueryCall {
    /// A label that is announced, but that no series has.
    pub const PLACEHOLDER: &str = PLACEHOLDER_LABEL.0;
}

/// Gives a query the series that its caller would get from the StoreAPI.
#[derive(Clone)]
pub struct CallerScope(Caller);

impl CallerScope {
    /// The tenant to read from the view for Thanos.
    pub fn tenant(&self) -> &Tenant {
        &self.0.tenant
    }

    /// Whether that view has the series of all tenants.
    pub fn sees_all_tenants(&self) -> bool {
        self.0.sees_all_tenants
    }

    /// Returns `source` without the matchers by which Thanos enforces tenancy.
    pub fn of(&self, source: Arc<dyn Select>) -> Arc<dyn Select> {
        Arc::new(Scoped(source, self.0.clone()))
    }
}

struct Scoped(Arc<dyn Select>, Caller);

impl Scoped {
    fn scoped(&self, mut request: SelectRequest) -> SelectRequest {
        request.matchers = self.1.series_matchers(request.matchers);
        request
    }
}

impl Layer for Scoped {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.0.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        self.0.select(self.scoped(request)).await
    }

    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        self.0.select_distributed(&self.scoped(request.clone()), work).await
    }
}

/// Why a call has no result.
#[derive(Debug)]
pub enum QueryFailure {
    /// The request is invalid.
    Invalid(Fault),
    /// The query cannot be evaluated, or exceeds a limit.
    Execution(Fault),
    /// The query was cancelled.
    Canceled(Fault),
    /// The query timed out.
    Timeout(Fault),
    /// A source or the querier is unavailable for now.
    Unavailable(Fault),
    /// The querier or its data is at fault.
    Internal(Fault),
}

impl From<QueryFailure> for Status {
    fn from(failure: QueryFailure) -> Self {
        let (code, fault) = match failure {
            QueryFailure::Invalid(fault) => (Code::InvalidArgument, fault),
            QueryFailure::Execution(fault) => (Code::Aborted, fault),
            QueryFailure::Canceled(fault) => (Code::Cancelled, fault),
            QueryFailure::Timeout(fault) => (Code::DeadlineExceeded, fault),
            QueryFailure::Unavailable(fault) => (Code::Unavailable, fault),
            QueryFailure::Internal(fault) => (Code::Internal, fault),
        };
        convert::status_with_kind(code, &fault)
    }
}

impl StoreService {
    /// Serves the Query API. Each data frame of the body that `evaluate` returns is one message from the call's
    /// [`QueryEncoder`].
    pub fn with_queries(
        mut self,
        evaluate: impl Fn(QueryCall) -> BoxFuture<'static, Result<Body, QueryFailure>> + Send + Sync + 'static,
        has_disjoint_sites: bool,
    ) -> Self {
        self.evaluate = Some(Arc::new(evaluate));
        self.has_disjoint_sites = has_disjoint_sites;
        self
    }

    /// Announces the labels by which this process's queries deduplicate, for Narthex queriers in distributed mode.
    pub fn with_replica_labels(mut self, labels: impl Fn() -> ReplicaLabels + Send + Sync + 'static) -> Self {
        self.replica_labels = Some(Arc::new(labels));
        self
    }

    /// Returns the label sets and the time range from which a Thanos querier in distributed mode plans its queries.
    /// Thanos does not use them to route StoreAPI calls.
    pub(super) fn tsdbs(&self, description: &Description) -> (Vec<Labels>, TimeRange) {
        if self.evaluate.is_none() {
            return (description.announced(), description.range);
        }
        let mut sets = self.partitions(description);
        if self.is_thanos || self.shows_all_tenants {
            // Announce each set in both forms. With the tenant label, it makes Thanos keep tenants apart. Without the
            // label, it matches every tenant, even just after the tenant's first write.
            let both = |set: &Labels| {
                let own = set.get(TENANT_LABEL).unwrap_or(self.default_tenant.as_str());
                [set.with(TENANT_LABEL, own), set.without(|name| name == TENANT_LABEL)]
            };
            sets = Vec::from_iter(BTreeSet::from_iter(sets.iter().flat_map(both)));
        }
        // While a window of the query starts before a site's announced time range, Thanos silently leaves out every
        // site but the oldest. So this site announces all times: it is then always asked, and can respond or warn. That
        // range can displace other sites from any query, so the site also announces the empty label set, which matches
        // every query and lets it warn of that too.
        sets.extend((!self.has_disjoint_sites).then(Labels::empty));
        (sets, TimeRange::ALL)
    }

    /// Returns the external label sets of a querier's data.
    fn partitions(&self, description: &Description) -> Vec<Labels> {
        let mut sets = description.announced();
        // While one of its endpoints is down, a querier announces only the placeholder. Keep its earlier labels,
        // because Thanos groups by them to keep the results of sites apart.
        let mut known = self.known_label_sets.lock();
        match &sets[..] {
            [only] if only.len() == 1 && only.get(PLACEHOLDER_LABEL.0).is_some() => {
                let only = only.clone();
                sets.extend(known.iter().filter(|set| **set != only).cloned());
            }
            _ => known.clone_from(&sets),
        }
        sets
    }
}

pub(super) fn routes(router: Router, service: &StoreService) -> Router {
    let router = streaming(router, "/thanos.Query/Query", service, instant);
    streaming(router, "/thanos.Query/QueryRange", service, range)
}

async fn instant(
    service: StoreService,
    request: Request<QueryRequest>,
) -> Result<ResponseStream<QueryResponse>, Status> {
    serve(service, request.map(QueryRangeRequest::from), false).await
}

async fn range(
    service: StoreService,
    request: Request<QueryRangeRequest>,
) -> Result<ResponseStream<QueryResponse>, Status> {
    serve(service, request, true).await
}

async fn serve(
    service: StoreService,
    request: Request<QueryRangeRequest>,
    is_range: bool,
) -> Result<ResponseStream<QueryResponse>, Status> {
    let Some(evaluate) = &service.evaluate else {
        return Err(Status::unimplemented("only `narthex query` serves the Query API"));
    };
    let description = (service.describe)().ok_or_else(|| Status::unavailable("the process is starting"))?;
    let (metadata, _, request) = request.into_parts();
    let named = Caller::of(&metadata, &service.default_tenant)?.tenant;
    let warning = check_plan(&request)?.map(|text| Ok(QueryEncoder::warning(text).into()));
    let call = QueryCall {
        is_range,
        is_distributed: request.plan.is_some(),
        tenant: if named.is_all() {
            service.default_tenant.clone()
        } else {
            named
        },
        names_tenant: TENANT_HEADERS.iter().any(|name| metadata.contains_key(*name)),
        scope: CallerScope(service.reader(&metadata)?),
        headers: metadata.into_headers(),
        partitions: service.partitions(&description),
        encoder: QueryEncoder::new(request.response_batch_size),
        parameters: parameters(&service, request, is_range).await?,
    };
    // A failure is an error even if partial responses are allowed. Thanos then turns it into a warning itself.
    let messages = futures::stream::iter(warning).chain(evaluate(call).await?.into_data_stream());
    let messages = messages.map(|message| {
        let message = message.map_err(|error| Status::unavailable(error.to_string()))?;
        QueryResponse::decode(message).map_err(|error| Status::internal(error.to_string()))
    });
    Ok(messages.boxed())
}

/// Refuses a query whose text differs from its plan. Returns a warning if that cannot be checked.
fn check_plan(request: &QueryRangeRequest) -> Result<Option<&'static str>, Status> {
    let plan = request.plan.as_ref().filter(|plan| !plan.json.is_empty());
    match plan.map_or(Some(false), |plan| lacks_parentheses(&plan.json)) {
        Some(false) => Ok(None),
        Some(true) => Err(Status::invalid_argument(
            "Thanos has dropped parentheses that this query needs; move sort functions to the outside of the query",
        )),
        None => Ok(Some(
            "the query plan could not be checked; the result may be wrong if an operand is a sort function",
        )),
    }
}

/// Translates a request into the parameters of the HTTP API, or refuses the request if the API has no equivalent for
/// one of its fields.
async fn parameters(
    service: &StoreService,
    request: QueryRangeRequest,
    is_range: bool,
) -> Result<Vec<(String, String)>, Status> {
    if request.skip_chunks || request.shard_info.is_some_and(|shard| shard.total_shards > 1) {
        return Err(Status::unimplemented("a query cannot have skipChunks or shard_info"));
    }
    if !(0..=2).contains(&request.engine) {
        return Err(Status::invalid_argument(format!("unknown engine {}", request.engine)));
    }
    if is_range && request.interval_seconds == 0 {
        return Err(Status::invalid_argument(
            "the step is 0, because Thanos rounds it down to whole seconds; use at least 1s, also in subqueries",
        ));
    }
    let mut pairs = vec![
        ("query", request.query),
        ("dedup", request.enable_dedup.to_string()),
        ("partial_response", request.enable_partial_response.to_string()),
    ];
    let times = [
        ("start", request.start_time_seconds),
        ("end", request.end_time_seconds),
        ("step", request.interval_seconds),
    ];
    // A zero in one of these means the querier's default.
    let optional = [
        ("time", if is_range { 0 } else { request.start_time_seconds }),
        ("timeout", request.timeout_seconds),
        ("max_source_resolution", request.max_resolution_seconds),
        ("lookback_delta", request.lookback_delta_seconds),
    ];
    let (times, optional) = (times.into_iter().filter(|_| is_range), optional.into_iter());
    let seconds = times.chain(optional.filter(|(_, seconds)| *seconds != 0));
    pairs.extend(seconds.map(|(name, seconds)| (name, seconds.to_string())));
    pairs.extend(request.replica_labels.into_iter().map(|name| ("replicaLabels[]", name)));
    for selector in &request.store_matchers {
        let matchers = service.compile(&selector.matchers).await?;
        pairs.push(("storeMatch[]", convert::selectors_to_query(&[matchers])));
    }
    Ok(pairs
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect())
}
