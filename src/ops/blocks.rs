//! `/api/v1/blocks`: the blocks of the bucket, in the response format of Thanos's block viewer.

use super::admin::error;
use axum::{
    Json, Router,
    extract::{RawQuery, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use model::env::{Env, Fs};
use object_store::ObjectStore;
use serde_json::json;
use std::sync::Arc;
use storage::compact::{BlockOverview, CompactorSettings};
use tower_http::compression::CompressionLayer;

/// Returns the block viewer routes, which include the compaction plan for `compactor`. Without a bucket they return
/// 404.
pub(crate) fn routes(bucket: Option<Arc<dyn ObjectStore>>, compactor: CompactorSettings, env: &Env) -> Router {
    let overview = bucket.map(|store| Arc::new(BlockOverview::new(store, Arc::clone(&env.clock))));
    let compactor = Arc::new(compactor);
    let (settings, fs) = (Arc::clone(&compactor), Arc::clone(&env.fs));
    let blocks = move |State(overview), RawQuery(query)| blocks(overview, query, settings.clone(), fs.clone());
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

async fn blocks(
    overview: Option<Arc<BlockOverview>>,
    query: Option<String>,
    compactor: Arc<CompactorSettings>,
    fs: Arc<dyn Fs>,
) -> Response {
    let query = query.unwrap_or_default();
    if form_urlencoded::parse(query.as_bytes()).any(|(name, value)| name == "view" && value != "global") {
        return error(StatusCode::BAD_REQUEST, "bad_data", "only view=global is supported");
    }
    let Some(overview) = overview else {
        return error(StatusCode::NOT_FOUND, "not_found", "this process has no bucket");
    };
    let obstacles = overview.obstacles(&compactor, compactor.free_space(&*fs));
    let (overview, obstacles) = match futures::future::try_join(overview.get(), obstacles).await {
        Ok(both) => both,
        Err(failure) => return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &failure.to_string()),
    };
    let refreshed_at = jiff::Timestamp::from_millisecond(overview.refreshed_at).unwrap_or_default();
    let data = json!({
        "label": "",
        "blocks": overview.blocks,
        "quarantined": overview.quarantined,
        "obstacles": obstacles,
        "refreshedAt": refreshed_at.to_string(),
        "err": overview.error,
    });
    Json(json!({"status": "success", "data": data})).into_response()
}
