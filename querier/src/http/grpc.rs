//! Thanos's gRPC Query API. A call arrives as parameters of the HTTP API, and is evaluated like a request to it.

mod partition;

use super::{
    admit::within_limit,
    answer::{ApiError, ApiResult, ErrorType},
    evaluation::Evaluation,
    params::{ApiRequest, View},
    query::{logged, steps_of},
    stream::{self, Aborted},
};
use crate::{
    cluster::all_tenants::tenants_of,
    limits::Purpose,
    service::Querier,
    tenants::{StoredLabels, TenantSet},
};
use axum::body::Body;
use futures::future::{BoxFuture, join};
use model::{
    label::Labels,
    quota::Hold,
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
};
use promql::{
    engine::{QueryResult, Times},
    value::{MatrixSeries, Point, Value},
};
use proto::thanos::{CallerScope, QueryCall, QueryEncoder, QueryFailure};
use std::sync::Arc;

/// The most steps in a range query. It is higher than over HTTP, because Thanos sends a subquery as a range query.
const STEPS_MAX: i64 = 1_000_000;

/// The copies of a message that exist while it is encoded and sent.
const MESSAGE_COPIES: usize = 4;

/// Returns the function that evaluates the calls of Thanos's Query API. `view` shows a source as the StoreAPI shows it to
/// Thanos, and `selector` has the labels that the querier announces although its series lack them.
pub fn thanos_queries(
    querier: Arc<Querier>,
    view: impl Fn(Arc<dyn SelectTenants>) -> Arc<dyn SelectTenants> + Send + Sync + 'static,
    selector: Labels,
) -> impl Fn(QueryCall) -> BoxFuture<'static, Result<Body, QueryFailure>> + Send + Sync + 'static {
    let view: View = Arc::new(view);
    move |call| {
        let (querier, view, selector) = (querier.clone(), view.clone(), selector.clone());
        Box::pin(async move { Box::pin(serve(&querier, call, view, &selector)).await.map_err(failure) })
    }
}

async fn serve(querier: &Arc<Querier>, mut call: QueryCall, view: View, selector: &Labels) -> ApiResult<Body> {
    let (now, scope) = (querier.env.clock.now(), call.scope.clone());
    let stored = scope.sees_all_tenants().then_some(StoredLabels::AllTenants);
    let tenants = TenantSet::from(call.tenant.clone()).showing(stored);
    let limits = (querier.limits()).of(tenants.as_slice(), Purpose::Query, &call.headers, now);
    let view: View = Arc::new(move |source| Arc::new(Scoped(view(source), scope.clone())));
    let sent = (std::mem::take(&mut call.parameters), std::mem::take(&mut call.headers));
    let request = ApiRequest::of_call(sent, tenants, limits, view)?;
    let times = match call.is_range {
        true => {
            let (start, end, step_ms) = steps_of(&request)?;
            if end.saturating_sub(start) / step_ms > STEPS_MAX {
                return Err(ApiError::bad_data(format!("the query has more than {STEPS_MAX} steps")));
            }
            Times::Range { start, end, step_ms }
        }
        false => Times::Instant(request.time_or("time", now)?),
    };
    let evaluation = Evaluation::new(querier, &request, times, false)?;
    let run = async { Ok(Box::pin(evaluation.run(times)).await?) };
    let run = join(
        logged(querier, &request, &evaluation, run),
        unread_tenants(querier, &call),
    );
    let (evaluated, unread) = within_limit(&querier.env, &request.limits, run).await?;
    let mut result = evaluated?.result;
    let series = series_of(
        std::mem::replace(&mut result.value, Value::Vector(Vec::new())),
        call.is_range,
    )?;
    result.warnings.extend(unread);
    if call.is_distributed {
        let site = partition::Site {
            announced: &call.partitions,
            selector,
            replica_labels: evaluation.replica_labels(),
        };
        result.warnings.extend(site.warning(querier, &request, &series).await?);
    }
    if !result.warnings.is_empty() {
        querier.metrics.warned.inc();
    }
    Ok(respond(querier, call.encoder, series, result))
}

/// A source that has what the caller sees, whichever tenant is requested.
struct Scoped(Arc<dyn SelectTenants>, CallerScope);

impl SelectTenants for Scoped {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, _tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        self.1.of(self.0.tenant_at(self.1.tenant(), resolution))
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.0.tenants()
    }
}

/// Returns a warning if the caller's own client may have meant another tenant. Thanos passes the tenant on to the
/// StoreAPI, but not to this API.
async fn unread_tenants(querier: &Querier, call: &QueryCall) -> Option<String> {
    if !call.is_distributed || call.names_tenant || call.scope.sees_all_tenants() {
        return None;
    }
    let tenants = tenants_of(&*querier.sources(&[]), Some(querier.cluster())).await;
    tenants.iter().any(|tenant| *tenant != call.tenant).then(|| {
        format!(
            "only tenant {} was read, because a Thanos querier in distributed mode names none; set \
             --store.all-tenants on this querier, and select tenants by the label tenant_id",
            call.tenant
        )
    })
}

/// Converts a value to series, or refuses it if the API cannot carry it.
fn series_of(value: Value, is_range: bool) -> ApiResult<Vec<MatrixSeries>> {
    let single = |labels, at, point| {
        let mut series = MatrixSeries {
            labels,
            ..MatrixSeries::default()
        };
        match point {
            Point::Float(value) => series.floats = vec![(at, value)],
            Point::Histogram(histogram) => series.histograms = vec![(at, histogram)],
        }
        series
    };
    match value {
        Value::Matrix(series) if is_range => Ok(series),
        Value::Scalar { at, value } => Ok(vec![single(Labels::empty(), at, Point::Float(value))]),
        Value::Vector(samples) => {
            model::quota::hold(samples.len() * (size_of::<MatrixSeries>() + size_of::<(i64, f64)>()))?;
            Ok(Vec::from_iter(
                samples.into_iter().map(|one| single(one.labels, one.at, one.value)),
            ))
        }
        Value::Matrix(_) | Value::String { .. } => Err(ApiError::bad_data(
            "the Query API cannot return a range vector or a string; use the HTTP API of this querier",
        )),
    }
}

/// Returns a body with one frame for each message. The result stays charged until the last one is sent.
fn respond(querier: &Arc<Querier>, mut encoder: QueryEncoder, series: Vec<MatrixSeries>, result: QueryResult) -> Body {
    stream::body(querier, async move |pieces| {
        let (mut result, mut sending) = (result, Hold::current());
        // The API has no separate message for infos, and some of them say that a result is estimated.
        result.warnings.append(&mut result.infos);
        result.warnings.sort();
        result.warnings.dedup();
        for warning in &result.warnings {
            pieces.send(QueryEncoder::warning(warning)).await?;
        }
        for one in &series {
            if let Some(message) = encoder.series(&one.labels, &one.floats, &one.histograms) {
                let charged = sending.set(MESSAGE_COPIES * message.len());
                charged.map_err(|refusal| Aborted::Failed(refusal.to_string()))?;
                pieces.send(message).await?;
            }
        }
        if let Some(message) = encoder.flush() {
            pieces.send(message).await?;
        }
        let stats = QueryEncoder::stats(result.stats.total_queryable_samples, result.stats.peak_samples as u64);
        pieces.send(stats).await
    })
}

fn failure(ApiError { kind, text }: ApiError) -> QueryFailure {
    match kind {
        ErrorType::BadData => QueryFailure::Invalid(text),
        ErrorType::Execution => QueryFailure::Execution(text),
        ErrorType::Canceled => QueryFailure::Canceled(text),
        ErrorType::Timeout => QueryFailure::Timeout(text),
        ErrorType::Unavailable => QueryFailure::Unavailable(text),
        ErrorType::Internal | ErrorType::Disabled => QueryFailure::Internal(text),
    }
}
