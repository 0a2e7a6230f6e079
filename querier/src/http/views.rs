//! Cluster-wide views: the stores, and running and slow queries.

use super::{
    answer::{ApiError, ApiResponse, ApiResult},
    params::ApiRequest,
    time::format_rfc3339,
};
use crate::{
    activity::{CancelQuery, ListQueries, Queries},
    service::Querier,
};
use axum::extract::State;
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

/// The maximum number of slow queries in one response.
const SLOW_LISTED_MAX: usize = 500;

/// The endpoints and the other ring members by component, in the format of Thanos.
pub(super) async fn stores(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let mut by_component: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for status in querier.cluster.statuses() {
        let sets = status.label_sets.iter().map(|set| BTreeMap::from_iter(set.iter()));
        let store = json!({
            "name": status.address,
            "lastCheck": format_rfc3339(status.last_check),
            "lastError": status.error,
            "labelSets": Vec::from_iter(sets),
            "minTime": status.range.min,
            "maxTime": status.range.max,
        });
        let component = Some(status.component).filter(|name| !name.is_empty());
        let list = by_component.entry(component.unwrap_or_else(|| "unknown".to_owned()));
        list.or_default().push(store);
    }
    ApiResponse::of(&by_component)
}

pub(super) async fn tenant_queries(State(querier): State<Arc<Querier>>, api_request: ApiRequest) -> ApiResponse {
    queries(&querier, Some(api_request.tenants.to_string())).await
}

pub(super) async fn all_queries(State(querier): State<Arc<Querier>>) -> ApiResponse {
    queries(&querier, None).await
}

async fn queries(querier: &Querier, tenants: Option<String>) -> ApiResponse {
    let (replies, warnings) = querier.cluster.view(&ListQueries(tenants)).await;
    let mut all = Queries::default();
    for (node, mut queries) in replies {
        for record in queries.active.iter_mut().chain(&mut queries.slow) {
            record.node.clone_from(&node);
        }
        all.active.append(&mut queries.active);
        all.slow.append(&mut queries.slow);
    }
    all.active.sort_by_key(|record| record.started_at);
    all.slow.sort_by_key(|record| Reverse(record.started_at));
    all.slow.truncate(SLOW_LISTED_MAX);
    ApiResponse::of(&all).warned(warnings)
}

pub(super) async fn cancel_query(State(querier): State<Arc<Querier>>, api_request: ApiRequest) -> ApiResult {
    let request = CancelQuery {
        tenants: api_request.tenants.to_string(),
        id: api_request.first("id").to_owned(),
    };
    if request.id.is_empty() {
        return Err(ApiError::parameter("id", "the id of a running query is required"));
    }
    let (replies, warnings) = querier.cluster.view(&request).await;
    let canceled = replies.iter().any(|(_, canceled)| *canceled);
    Ok(ApiResponse::of(&json!({ "canceled": canceled })).warned(warnings))
}
