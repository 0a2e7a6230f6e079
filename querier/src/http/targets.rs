//! `/api/v1/targets` and `/api/v1/scrape_pools`: the targets of the Prometheus servers behind sidecars.

use super::{
    answer::{ApiResponse, ApiResult},
    json::Json,
    params::ApiRequest,
    rules::{allowed, seconds, time_or_never},
};
use crate::{service::Querier, tenants::TenantSet};
use axum::extract::State;
use model::{label::Labels, select::Listed};
use proto::thanos::inventory::{Scrape, Target, TargetState};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Targets in order, with those of HA replicas merged: the most recent scrape is shown.
async fn fetch(querier: &Querier, request: &ApiRequest, state: TargetState) -> ApiResult<Listed<Target>> {
    request.list(|tenants| fetch_of(querier, request, tenants, state)).await
}

async fn fetch_of(
    querier: &Querier,
    request: &ApiRequest,
    tenants: &TenantSet,
    state: TargetState,
) -> ApiResult<Listed<Target>> {
    let read_options = request.list_options(&querier.settings)?;
    let Some(inventory) = querier.status.inventory() else {
        return Ok(Listed::default());
    };
    let mut list = Listed::default();
    for tenant in tenants.listed() {
        let own = allowed(inventory.targets(&tenant, state).await?, &read_options)?;
        list.items.extend(own.items);
        list.warnings.extend(own.warnings);
    }
    let replicas = read_options.replicas();
    let strip = |labels: &mut Labels| *labels = replicas.merged(labels);
    for target in &mut list.items {
        strip(&mut target.discovered_labels);
        target.scrape.iter_mut().for_each(|scrape| strip(&mut scrape.labels));
    }
    // Replicas may discover an active target in different ways, for example from different files.
    let identity = |target: &Target| match &target.scrape {
        Some(scrape) => (Some((scrape.pool.clone(), scrape.url.clone())), scrape.labels.clone()),
        None => (None, target.discovered_labels.clone()),
    };
    let age = |target: &Target| Reverse(target.scrape.as_ref().map(|scrape| scrape.last_scrape));
    list.items.sort_by_cached_key(|target| (identity(target), age(target)));
    list.items.dedup_by_key(|target| identity(target));
    Ok(list)
}

/// Returns a target's scrape pool. The Targets API omits it for dropped targets, so their `job` label is used.
fn pool(target: &Target) -> &str {
    match &target.scrape {
        Some(scrape) => &scrape.pool,
        None => target.discovered_labels.get("job").unwrap_or_default(),
    }
}

pub(super) async fn targets(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let state = match request.first("state").to_ascii_lowercase().as_str() {
        "" | "any" => Some(TargetState::Any),
        "active" => Some(TargetState::Active),
        "dropped" => Some(TargetState::Dropped),
        _ => None,
    };
    let Listed { mut items, warnings } = match state {
        Some(state) => fetch(&querier, &request, state).await?,
        None => Listed::default(),
    };
    let wanted = request.first("scrapePool");
    items.retain(|target| wanted.is_empty() || wanted == pool(target));
    let mut response = ApiResponse::new().warned(warnings);
    let json = response.json.raw("{\"activeTargets\":[");
    for target in &items {
        if let Some(scrape) = &target.scrape {
            write_active(json, &target.discovered_labels, scrape);
        }
    }
    json.raw("],\"droppedTargets\":[");
    let mut counts = BTreeMap::new();
    for target in items.iter().filter(|target| target.scrape.is_none()) {
        *counts.entry(pool(target)).or_insert(0) += 1;
        json.comma()
            .raw("{")
            .key("discoveredLabels")
            .labels(&target.discovered_labels);
        json.text_member("scrapePool", pool(target)).raw("}");
    }
    json.raw("],\"droppedTargetCounts\":");
    // As in Prometheus, the counts are there only when dropped targets are requested.
    if let Some(TargetState::Any | TargetState::Dropped) = state {
        json.raw("{");
        for (pool, count) in counts {
            json.comma().string(pool).raw(":").int(count);
        }
        json.raw("}}");
    } else {
        json.raw("null}");
    }
    Ok(response)
}

fn write_active(json: &mut Json, discovered: &Labels, scrape: &Scrape) {
    let health = scrape
        .is_up
        .map_or("unknown", |is_up| if is_up { "up" } else { "down" });
    json.comma()
        .raw("{")
        .key("discoveredLabels")
        .labels(discovered)
        .key("labels")
        .labels(&scrape.labels);
    json.text_member("scrapePool", &scrape.pool)
        .text_member("scrapeUrl", &scrape.url)
        .text_member("globalUrl", &scrape.global_url)
        .text_member("lastError", &scrape.last_error)
        .text_member("lastScrape", &time_or_never(scrape.last_scrape));
    seconds(json, "lastScrapeDuration", scrape.last_duration)
        .text_member("health", health)
        .text_member(
            "scrapeInterval",
            discovered.get("__scrape_interval__").unwrap_or_default(),
        )
        .text_member(
            "scrapeTimeout",
            discovered.get("__scrape_timeout__").unwrap_or_default(),
        )
        .raw("}");
}

pub(super) async fn scrape_pools(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let Listed { items, warnings } = fetch(&querier, &request, TargetState::Active).await?;
    let pools: BTreeSet<&str> = items.iter().map(pool).collect();
    let mut response = ApiResponse::new().warned(warnings);
    response.json.raw("{\"scrapePools\":").strings(pools).raw("}");
    Ok(response)
}
