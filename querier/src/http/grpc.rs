//! Thanos's gRPC Query API. A call arrives as parameters of the HTTP API, and is evaluated like a request to it.

mod risks;

use super::{
    admit::within_limit,
    answer::{ApiError, ApiResult, ErrorType},
    evaluation::Evaluation,
    params::{ApiRequest, View},
    query::{logged, steps_of},
    stream,
};
use crate::{
    cluster::all_tenants::tenants_of,
    limits::Purpose,
    service::{Querier, evaluate::hold_syntax},
    tenants::{StoredLabels, TenantSet},
};
use axum::body::Body;
use futures::future::BoxFuture;
use model::{
    error::WarningKind,
    external::TENANT_LABEL,
    label::Labels,
    matcher::MatchOp,
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
};
use promql::{
    ast::ParserOptions,
    engine::{QueryResult, Times},
    value::{MatrixSeries, Point, Value},
};
use proto::thanos::{CallerScope, QueryCall, QueryEncoder, QueryFailure};
use std::{collections::BTreeSet, sync::Arc};

/// The most steps in a range query. It is higher than over HTTP, because Thanos sends a subquery as a range query.
const STEPS_MAX: i64 = 1_000_000;

/// Returns the function that evaluates the calls of Thanos's Query API. `view` shows a source as the StoreAPI shows it
/// to Thanos, and `selector` has the labels that the querier announces although its series lack them.
/// `has_disjoint_sites` is the operator's declaration that all sites are Narthex queriers with distinct external labels
/// and Thanos's lookback. It turns off the warnings about unknown sites and lookback.
pub fn thanos_queries(
    querier: Arc<Querier>,
    view: impl Fn(Arc<dyn SelectTenants>) -> Arc<dyn SelectTenants> + Send + Sync + 'static,
    selector: Labels,
    has_disjoint_sites: bool,
) -> impl Fn(QueryCall) -> BoxFuture<'static, Result<Body, QueryFailure>> + Send + Sync + 'static {
    let view: View = Arc::new(view);
    move |call| {
        let (querier, view, selector) = (querier.clone(), view.clone(), selector.clone());
        Box::pin(async move {
            let tenants = charged_tenants(&querier, &call).await.map_err(failure)?;
            let lease = querier.limits.quota.lease(&tenants.as_slice()[0]);
            let served = serve(&querier, call, tenants, view, (&selector, has_disjoint_sites));
            lease.scope(Box::pin(served)).await.map_err(failure)
        })
    }
}

/// Returns the tenants whose limits apply. Thanos passes its client's tenant on to the StoreAPI, but not to this API,
/// where it shows only in the matchers that enforce tenancy.
async fn charged_tenants(querier: &Querier, call: &QueryCall) -> ApiResult<TenantSet> {
    let own = TenantSet::from(call.tenant.clone());
    if call.names_tenant {
        return Ok(own);
    }
    if !call.scope.sees_all_tenants() {
        // A matcher must not grant access to another tenant here, because a client of Thanos may have written it.
        let is_other = |tenant: &Tenant| *tenant != call.tenant;
        if call.is_distributed
            && (tenants_of(&*querier.sources(&[]), Some(&querier.cluster)).await.iter()).any(is_other)
        {
            return Err(ApiError::bad_data(
                "this site has tenants besides --tenant.default, and a Thanos querier in distributed mode names none; \
                 set --store.all-tenants on this querier and --query.enforce-tenancy on Thanos",
            ));
        }
        return Ok(own);
    }
    let text = call.parameters.iter().find(|(name, _)| name == "query");
    let text = text.map(|(_, text)| text.clone()).unwrap_or_default();
    let syntax = hold_syntax(&text)?;
    let parse = querier.compute("parse", move || {
        let _syntax = syntax;
        promql::parse::parse(&text, ParserOptions::ALL).map(|expr| expr.selectors())
    });
    let selectors = parse
        .await
        .ok_or_else(|| ApiError::new(ErrorType::Internal, "the query could not be parsed"))?;
    let selectors = selectors.map_err(ApiError::bad_data)?;
    let (mut tenants, mut known) = (BTreeSet::new(), None);
    for matchers in &selectors {
        let on_tenant = Vec::from_iter(matchers.iter().filter(|one| *one.name == *TENANT_LABEL));
        if on_tenant.is_empty() {
            tenants.insert(call.tenant.clone());
        } else if let Some(named) = on_tenant.iter().find(|one| one.op == MatchOp::Equal) {
            tenants.insert(Tenant::new(&named.value).unwrap_or_else(|_| call.tenant.clone()));
        } else {
            if known.is_none() {
                known = Some(tenants_of(&*querier.sources(&[]), Some(&querier.cluster)).await);
            }
            let is_selected = |tenant: &&Tenant| on_tenant.iter().all(|one| one.matches(tenant.as_str()));
            tenants.extend(
                known
                    .iter()
                    .flatten()
                    .chain([&call.tenant])
                    .filter(is_selected)
                    .cloned(),
            );
        }
    }
    Ok(TenantSet::of(tenants).unwrap_or(own))
}

async fn serve(
    querier: &Arc<Querier>,
    mut call: QueryCall,
    tenants: TenantSet,
    view: View,
    (selector, has_disjoint_sites): (&Labels, bool),
) -> ApiResult<Body> {
    let (now, scope) = (querier.env.clock.now(), call.scope.clone());
    let tenants = tenants.showing(scope.sees_all_tenants().then_some(StoredLabels::AllTenants));
    let limits = querier
        .limits
        .of(tenants.as_slice(), Purpose::Query, &call.headers, now);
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
    let mut evaluation = Evaluation::new(querier, &request, times, false)?;
    if call.is_distributed && request.deduplicates()? {
        // Thanos sends its own replica labels, and does not know those of this site's HA pairs.
        evaluation.add_own_replica_labels();
    }
    let run = async { Ok(Box::pin(evaluation.run(times)).await?) };
    let run = logged(querier, &request, &evaluation, run);
    let mut result = within_limit(&querier.env, &request.limits, run).await??.result;
    let series = series_of(
        std::mem::replace(&mut result.value, Value::Vector(Vec::new())),
        call.is_range,
    )?;
    // Charge before the first message, so that a refusal reaches the caller as the status of the call.
    let memory = |one: &MatrixSeries| QueryEncoder::memory_bytes(&one.labels, one.floats.len(), &one.histograms);
    model::quota::hold(series.iter().map(memory).max().unwrap_or(0))?;
    if call.is_distributed {
        let site = risks::Site {
            announced: &call.partitions,
            selector,
            replica_labels: evaluation.replica_labels(),
            is_declared_safe: has_disjoint_sites,
        };
        result.warnings.extend(
            site.warnings(querier, &request, &series)
                .await?
                .into_iter()
                .map(|text| WarningKind::Remark.because(text)),
        );
    }
    if !result.warnings.is_empty() {
        querier.metrics.warned.inc();
    }
    Ok(respond(querier, call.encoder, series, result))
}

/// A source that serves the data in the caller's scope, whichever tenant is requested.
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
        let mut result = result;
        // The API has no separate message for infos, and some of them say that a result is estimated.
        result.warnings.append(&mut result.infos);
        result.warnings.sort();
        result.warnings.dedup();
        for warning in &result.warnings {
            pieces.send(QueryEncoder::warning(&warning.text)).await?;
        }
        for one in &series {
            if let Some(message) = encoder.series(&one.labels, &one.floats, &one.histograms) {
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

fn failure(ApiError { kind, fault }: ApiError) -> QueryFailure {
    match kind {
        ErrorType::BadData => QueryFailure::Invalid(fault),
        ErrorType::Execution => QueryFailure::Execution(fault),
        ErrorType::Canceled => QueryFailure::Canceled(fault),
        ErrorType::Timeout => QueryFailure::Timeout(fault),
        ErrorType::Unavailable => QueryFailure::Unavailable(fault),
        ErrorType::Internal | ErrorType::Disabled => QueryFailure::Internal(fault),
    }
}
