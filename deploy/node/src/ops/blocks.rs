//! `/api/v1/blocks`: the blocks of the bucket, in the response format of Thanos's block viewer.

use super::admin::error;
use axum::{
    Json, Router,
    extract::{RawQuery, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use model::env::Env;
use object_store::ObjectStore;
use serde_json::json;
use std::sync::Arc;
use storage::compact::{BlockOverview, CompactorSettings};
use tower_http::compression::CompressionLayer;

/// The routes; the timeline has the plan of `compactor`. Without a bucket they respond with 404.
pub(crate) fn routes(bucket: Option<Arc<dyn ObjectStore>>, compactor: CompactorSettings, env: &Env) -> Router {
    let overview = bucket.map(|store| Arc::new(BlockOverview::new(store, Arc::clone(&env.clock))));
    let compactor = Arc::new(compactor);
    let timeline = move |State(overview)| timeline(overview, compactor.clone());
    Router::new()
        .route("/api/v1/blocks", get(blocks))
        .route("/api/v1/blocks/timeline", get(timeline).layer(CompressionLayer::new()))
        .with_state(overview)
}

async fn timeline(overview: Option<Arc<BlockOverview>>, compactor: Arc<CompactorSettings>) -> Response {
    let Some(overview) = overview else {
        return error(StatusCode::NOT_FOUND, "not_found", "this process has no bucket");
    };
    match overview.timeline(&compactor).await {
        Ok(timeline) => Json(json!({"status": "success", "data": timeline})).into_response(),
        Err(failure) => error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &failure.to_string()),
    }
}

async fn blocks(State(overview): State<Option<Arc<BlockOverview>>>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    if form_urlencoded::parse(query.as_bytes()).any(|(name, value)| name == "view" && value != "global") {
        return error(StatusCode::BAD_REQUEST, "bad_data", "only view=global is supported");
    }
    let Some(overview) = overview else {
        return error(StatusCode::NOT_FOUND, "not_found", "this process has no bucket");
    };
    let overview = match overview.get().await {
        Ok(overview) => overview,
        Err(failure) => return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &failure.to_string()),
    };
    let refreshed_at = jiff::Timestamp::from_millisecond(overview.refreshed_at).unwrap_or_default();
    let data = json!({
        "label": "",
        "blocks": overview.blocks,
        "quarantined": overview.quarantined,
        "refreshedAt": refreshed_at.to_string(),
        "err": overview.error,
    });
    Json(json!({"status": "success", "data": data})).into_response()
}
