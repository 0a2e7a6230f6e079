//! The status routes: build information, configuration and head statistics.

use super::{
    answer::{ApiError, ApiResponse, ApiResult},
    exposition::{families, write_families},
    params::{ApiRequest, atoi},
    time::format_rfc3339,
};
use crate::{
    cluster::{cardinality, topics::Head},
    dedup::ReadOptions,
    limits::Limits,
    service::Querier,
    status::{HeadStats, PROMETHEUS_VERSION},
    tenants::TenantSet,
};
use axum::extract::State;
use model::{error::Warning, select::SelectError};
use std::sync::Arc;

/// The default and the maximum length of each list in `status/tsdb`.
const STATS_ENTRIES: i64 = 10;
const STATS_ENTRIES_MAX: i64 = 10_000;

/// Handles `status/buildinfo`. Clients detect features by `version`, so it is the Prometheus version that the API
/// follows. `features` makes Grafana treat the server as Mimir, so it is present only with the rules API.
pub(super) async fn buildinfo(State(querier): State<Arc<Querier>>, extensions: http::Extensions) -> ApiResponse {
    let mut response = ApiResponse::new();
    let json = response.json.raw("{").text_member("version", PROMETHEUS_VERSION);
    json.text_member("revision", &querier.status.revision());
    for key in ["branch", "buildUser", "buildDate", "goVersion"] {
        json.text_member(key, "");
    }
    if querier.status.has_rules_api() && extensions.get::<crate::access::WithoutRulesApi>().is_none() {
        json.key("features").raw(r#"{"ruler_config_api":"true"}"#);
    }
    json.text_member("application", "Narthex")
        .text_member("narthexVersion", &querier.status.version())
        .raw("}");
    response
}

pub(super) async fn flags(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let mut flags = querier.status.flags();
    flags.sort();
    let mut response = ApiResponse::new();
    response.json.raw("{");
    for (name, value) in flags {
        response.json.comma().string(&name).raw(":").string(&value);
    }
    response.json.raw("}");
    response
}

pub(super) async fn config(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let mut response = ApiResponse::new();
    response
        .json
        .raw("{")
        .text_member("yaml", &querier.status.config())
        .raw("}");
    response
}

pub(super) async fn runtimeinfo(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let started = format_rfc3339(querier.status.started());
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get() as i64);
    let mut response = ApiResponse::new();
    let json = response
        .json
        .raw("{")
        .text_member("startTime", &started)
        .text_member("CWD", "")
        .text_member("hostname", "");
    json.text_member("serverTime", &format_rfc3339(querier.env.clock.now()));
    json.key("reloadConfigSuccess")
        .raw("true")
        .text_member("lastConfigTime", &started);
    json.int_member("corruptionCount", 0)
        .int_member("goroutineCount", 0)
        .int_member("GOMAXPROCS", threads);
    json.int_member("GOMEMLIMIT", 0)
        .text_member("GOGC", "")
        .text_member("GODEBUG", "");
    json.text_member("storageRetention", &querier.status.retention())
        .raw("}");
    response
}

pub(super) async fn tsdb(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let limit = match request.first("limit") {
        "" => STATS_ENTRIES,
        text => atoi(text)
            .ok()
            .filter(|limit| *limit >= 1)
            .ok_or_else(|| ApiError::bad_data("limit must be a positive number"))?,
    };
    if limit > STATS_ENTRIES_MAX {
        return Err(ApiError::bad_data(format!("limit must not exceed {STATS_ENTRIES_MAX}")));
    }
    let (stats, warnings) = head_stats(&querier, &request, limit as usize).await?;
    let mut response = ApiResponse::new().warned(warnings);
    let json = response
        .json
        .raw("{")
        .key("headStats")
        .raw("{")
        .int_member("numSeries", stats.series as i64);
    json.int_member("numLabelPairs", stats.label_pairs as i64)
        .int_member("chunkCount", stats.chunks as i64);
    json.int_member("minTime", stats.min_time)
        .int_member("maxTime", stats.max_time)
        .raw("}");
    let lists = [
        ("seriesCountByMetricName", &stats.series_by_metric),
        ("labelValueCountByLabelName", &stats.values_by_label),
        ("memoryInBytesByLabelName", &stats.bytes_by_label),
        ("seriesCountByLabelValuePair", &stats.series_by_pair),
    ];
    for (key, list) in lists {
        json.key(key).raw("[");
        for (name, value) in list.iter().take(limit as usize) {
            json.comma()
                .raw("{")
                .text_member("name", name)
                .int_member("value", *value as i64)
                .raw("}");
        }
        json.raw("]");
    }
    json.raw("}");
    Ok(response)
}

/// Returns the statistics of the tenant's heads across all nodes, together with any warnings.
async fn head_stats(querier: &Querier, request: &ApiRequest, limit: usize) -> ApiResult<(HeadStats, Vec<Warning>)> {
    let (cluster, tenant, selector) = (&querier.cluster, &request.tenant, request.tenants.selector());
    let (heads, failures) = match selector.is_none() && cluster.statuses().is_empty() {
        true => Default::default(),
        false => {
            cluster
                .view(&Head {
                    tenant: tenant.to_string(),
                })
                .await
        }
    };
    if selector.is_none() && failures.is_empty() && heads.iter().all(|(node, _)| node == cluster.address()) {
        let (status, own) = (Arc::clone(&querier.status), tenant.clone());
        let stats = async move { Ok::<_, SelectError>((status.head_stats(&own, limit).await?, Vec::new())) };
        return Ok(querier.lookup(tenant, stats).await??);
    }
    // The fan-out knows whether the other copies make up for a node that failed, and warns if not.
    let read_options = ReadOptions::as_stored(querier.settings.dedup);
    let tenants = TenantSet::from(tenant.clone()).restricted(selector.cloned());
    let (source, account) = (
        querier.select_for(&tenants, &read_options, &Limits::default()),
        querier.evaluator.account(tenant),
    );
    let heads = Vec::from_iter(heads.into_iter().map(|(_, head)| head));
    // If no head responded, report the failures, so that the zero counts are not mistaken for an empty tenant.
    let reasons = if heads.is_empty() { failures } else { Vec::new() };
    let now = querier.env.clock.now();
    let stats = async move { cardinality::count(&*source, (&heads, now), limit, account).await };
    let (mut stats, mut warnings) = querier.lookup(tenant, stats).await??;
    if warnings.is_empty() {
        warnings = reasons.into_iter().map(Warning::from).collect();
    }
    if selector.is_some() {
        // These are known only for whole heads.
        (stats.chunks, stats.min_time, stats.max_time) = (0, 0, 0);
    }
    Ok((stats, warnings))
}

/// Lists the tenant's local blocks, oldest first.
pub(super) async fn blocks(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResponse {
    let mut response = ApiResponse::new();
    response.json.raw("{").key("blocks").raw("[");
    for block in querier.status.blocks(&request.tenant) {
        response.json.comma().raw(&block);
    }
    response.json.raw("]}");
    response
}

/// Returns the content of `/metrics` as JSON. It describes the process, so it is the same for every tenant.
pub(super) async fn self_metrics(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let mut response = ApiResponse::new();
    write_families(&mut response.json, &families(&querier.status.metrics()));
    response
}

/// Handles `status/walreplay`. It always reports zeros, because replay progress is shown by `/-/ready`.
pub(super) async fn walreplay() -> ApiResponse {
    let mut response = ApiResponse::new();
    response.json.raw("{\"min\":0,\"max\":0,\"current\":0}");
    response
}
