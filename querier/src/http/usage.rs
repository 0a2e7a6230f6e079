//! `/api/v1/usage/metrics` and `/api/v1/cluster/usage`: the cost and the readers of each metric.

use super::{
    admin::unknown_parameters,
    answer::{ApiError, ApiResponse, ApiResult},
    catalogue,
    params::ApiRequest,
    time::parse_duration,
};
use crate::{
    cluster::topics::Tenants,
    dedup::ReadOptions,
    limits::Limits,
    service::{Querier, evaluate::hold_syntax},
    tenants::TenantSet,
    usage::{
        Observer, RULE_HEADER, Reader,
        cost::WINDOW_MS,
        report::{Builder, OBSERVED_MS, Options, Subject},
    },
};
use axum::extract::State;
use model::{
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
    select::Listed,
    tenant::Tenant,
};
use promql::{ast::ParserOptions, format::duration, parse::parse};
use std::{collections::BTreeSet, sync::Arc};

const WINDOW_MS_MAX: i64 = 60 * 60 * 1000;

impl ApiRequest {
    /// Returns what records the reads of this request, unless tracking is off.
    pub(super) fn observer(&self, querier: &Querier) -> Option<Observer> {
        let reader = if self.headers.contains_key(RULE_HEADER) {
            Reader::Rule
        } else {
            Reader::Query
        };
        querier.usage.observer(&self.tenants, reader)
    }

    /// Records that this request lists the values of `label`, or else series.
    pub(super) fn record_lookup(&self, querier: &Querier, label: Option<&str>, selectors: &[Vec<Matcher>]) {
        if let Some(observer) = self.observer(querier) {
            selectors.iter().for_each(|matchers| observer.lookup(label, matchers));
        }
    }

    /// Records that this request reads whole series.
    pub(super) fn record_read<'a>(&self, querier: &Querier, selectors: impl IntoIterator<Item = &'a Vec<Matcher>>) {
        if let Some(observer) = self.observer(querier) {
            observer.series(selectors);
        }
    }
}

pub(super) async fn of_tenant(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    respond(querier, request, false).await
}

pub(super) async fn of_all(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    respond(querier, request, true).await
}

async fn respond(querier: Arc<Querier>, request: ApiRequest, is_cluster_wide: bool) -> ApiResult {
    let tenant = request.tenant.clone();
    let work = Box::pin(report(querier.clone(), request, is_cluster_wide));
    querier.lookup(&tenant, work).await?
}

async fn report(querier: Arc<Querier>, request: ApiRequest, is_cluster_wide: bool) -> ApiResult {
    let mut options = options(&request, is_cluster_wide).await?;
    let mut tenants = vec![request.tenants.clone().showing(None)];
    if request.tenants.selector().is_some() {
        let reason = "advice affects whole metrics, so it needs a credential without a selector";
        options.withheld.push(reason.to_owned());
    } else if is_cluster_wide {
        let (replies, failures) = querier.cluster.view(&Tenants).await;
        options.withheld.extend(failures);
        let mut ids = BTreeSet::from_iter(replies.into_iter().flat_map(|(_, ids)| ids));
        ids.extend(querier.usage.tenants());
        ids.remove(request.tenant.as_str());
        tenants.extend(ids.iter().filter_map(|id| Tenant::new(id).ok()).map(TenantSet::from));
    }
    let mut builder = Builder::new(&querier.usage, &querier.cluster, options).await;
    for tenants in tenants {
        builder.add(subject(&querier, &tenants).await).await?;
    }
    let report = builder.finish().await;
    Ok(ApiResponse::of(&report).warned(report.warnings.into_iter().collect()))
}

async fn subject(querier: &Querier, tenants: &TenantSet) -> Subject {
    let (tenant, mut lists) = (tenants.as_slice()[0].clone(), Vec::new());
    let is_advised = tenants.selector().is_none();
    if let Some(own) = querier.status.rules().filter(|_| is_advised) {
        lists.push(own.groups(&tenant).await);
    }
    if let Some(others) = querier.status.inventory().filter(|_| is_advised) {
        lists.push(others.rules(&tenant).await);
    }
    let mut rules = Listed::default();
    for list in lists {
        let (items, faults) = list.map_or_else(
            |error| (Vec::new(), vec![error.to_string().into()]),
            |list| (list.items, list.warnings),
        );
        rules.items.extend(items);
        rules.warnings.extend(
            faults
                .iter()
                .map(|fault| format!("not all rules are known: {fault}").into()),
        );
    }
    // Each HA replica is stored, so each counts.
    let read_options = ReadOptions::as_stored(querier.settings.dedup);
    Subject {
        source: querier.select_for(tenants, &read_options, &Limits::default()),
        tenant,
        rules,
    }
}

/// Refuses what would be ignored, since a mistyped parameter could leave a metric unprotected.
fn check_parameters(request: &ApiRequest) -> ApiResult<()> {
    const PATH: &str = "/api/v1/usage/metrics";
    unknown_parameters(request, PATH, |_| true)?;
    let mut known = catalogue::call(PATH).parameters();
    match known.find(|parameter| !parameter.repeated && request.all(parameter.name).count() > 1) {
        Some(parameter) => Err(ApiError::parameter(parameter.name, "it may be given only once")),
        None => Ok(()),
    }
}

async fn options(request: &ApiRequest, is_cluster_wide: bool) -> ApiResult<Options> {
    check_parameters(request)?;
    let given = |name: &str| Some(request.first(name).to_owned()).filter(|text| !text.is_empty());
    let period = |name: &str, min: i64, max: i64| match given(name).map(|text| parse_duration(&text)).transpose() {
        Ok(Some(period)) if period < min => Err(ApiError::parameter(name, format!("the minimum is {}", duration(min)))),
        Ok(Some(period)) if period > max => Err(ApiError::parameter(name, format!("the maximum is {}", duration(max)))),
        period => period.map_err(|error| ApiError::parameter(name, error)),
    };
    let mut protected = Vec::new();
    for text in Vec::from_iter(request.all("protect[]")) {
        tokio::task::yield_now().await;
        hold_syntax(text)?.keep();
        protected.extend(
            parse(text, ParserOptions::ALL)
                .map_err(|error| ApiError::unparsed("protect[]", &error))?
                .selectors(),
        );
    }
    let names = given("metric").map(|pattern| Matcher::new(MatchOp::Regex, METRIC_NAME, &pattern));
    let unused_for_ms = period("unused_for", 1000, i64::MAX)?;
    Ok(Options {
        names: names
            .transpose()
            .map_err(|error| ApiError::invalid("metric", error.into()))?,
        cost_label: given("by"),
        window_ms: period("window", 1000, WINDOW_MS_MAX)?.unwrap_or(WINDOW_MS),
        min_observed_ms: period("min_observed", 0, i64::MAX)?
            .or(unused_for_ms)
            .unwrap_or(OBSERVED_MS),
        unused_for_ms,
        protected,
        only_unused: request.flag("unused", false)?,
        limit: request.limit()?,
        is_cluster_wide,
        withheld: Vec::new(),
    })
}
