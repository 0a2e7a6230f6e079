//! The routes `/`, `/-/healthy`, `/-/ready` and `/metrics`, and administrative operations.

use crate::{
    ops::{
        banner,
        metrics::{MetricsHandle, classic},
    },
    server::auth::Web,
};
use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use config::Role;
use ingest::Ingester;
use membership::Membership;
use serde_json::json;
use std::{net::SocketAddr, sync::Arc};
use storage::gateway::Gateway;
use tokio::sync::watch;

/// The state of the operator routes.
pub struct Admin {
    /// The role of the process, which selects the help texts of [`routes`].
    pub role: Role,
    /// Whether the process is ready to serve.
    pub ready: watch::Receiver<bool>,
    /// The ingester, for replay progress and manual cuts; `None` if the process does not ingest.
    pub ingester: Option<Arc<Ingester>>,
    /// The store gateway, which is synced after a cut; `None` if the process does not read the bucket.
    pub gateway: Option<Arc<Gateway>>,
    /// The metrics served at `/metrics`.
    pub metrics: MetricsHandle,
    /// The ring membership, which readiness for writes depends on; `None` if the process does not ingest.
    pub membership: Option<Arc<Membership>>,
    /// The HTTP address, for the URLs on the index page.
    pub address: SocketAddr,
    /// The web configuration, which decides whether the URLs on the index page use HTTP or HTTPS.
    pub web: Arc<Web>,
    /// Whether the admin API, which can change data, is enabled.
    pub admin_api: bool,
}

/// Returns the operator routes.
pub fn routes(admin: Arc<Admin>) -> Router {
    let role = admin.role;
    let index_page = async move |State(admin): State<Arc<Admin>>| index_page(role, &admin);
    let not_found = async move || (StatusCode::NOT_FOUND, not_found_text(role));
    Router::new()
        .route("/", get(index_page).fallback(not_found))
        .route("/-/healthy", get(|| async { "Narthex is healthy.\n" }))
        .route("/-/ready", get(ready))
        .route("/metrics", get(metrics))
        .route("/api/v1/admin/cut", post(cut).put(cut))
        .fallback(not_found)
        .with_state(admin)
}

fn index_page(role: Role, admin: &Admin) -> String {
    let version = env!("CARGO_PKG_VERSION");
    let query_hint = "Query: the Prometheus HTTP API is under /api/v1/; in Grafana, add a Prometheus data source with this \
         address.";
    match role {
        Role::All | Role::Receive => format!(
            "Narthex {version} accepts Prometheus remote write and serves PromQL.\n\nTo send samples, add to \
             prometheus.yml:\n\n{}\n{query_hint}\nSee: /metrics, /-/ready, /ring, /api/v1/status/tsdb\n",
            banner::remote_write_block(admin.address, &admin.web),
        ),
        Role::Query => format!(
            "Narthex {version} serves PromQL over other processes. Send samples to a receiver.\n\n{query_hint}\nSee: \
             /metrics, /-/ready\n"
        ),
        Role::Rule => {
            format!("Narthex {version} evaluates rules.\n\nSee: /api/v1/rules, /api/v1/alerts, /metrics, /-/ready\n")
        }
        _ => format!(
            "Narthex {version} serves the blocks of a bucket over gRPC. Pass that address to queriers with \
             --endpoint.\n\nSee: /metrics, /-/ready\n"
        ),
    }
}

/// Returns the body of a 404 response, which points to the routes that clients most often mistype.
fn not_found_text(role: Role) -> &'static str {
    match role {
        Role::All | Role::Receive => {
            "Not found. Remote write goes to /api/v1/write and queries to /api/v1/query; see / for first steps and \
             /api/v1/openapi.yaml for all routes.\n"
        }
        Role::Query => {
            "Not found. Queries go to /api/v1/query and remote write to a receiver; /api/v1/openapi.yaml lists all \
             routes.\n"
        }
        Role::Rule => "Not found. Rules are at /api/v1/rules; /api/v1/openapi.yaml lists all routes.\n",
        _ => "Not found. This process serves neither queries nor remote write; see /.\n",
    }
}

/// Responds with 200 when ready. Responds with 503 and the progress during start-up, and again whenever senders should
/// write to another node.
async fn ready(State(admin): State<Arc<Admin>>) -> Response {
    let unavailable_reason = admin
        .membership
        .as_ref()
        .and_then(|membership| membership.unready_reason());
    if *admin.ready.borrow() && unavailable_reason.is_none() {
        return "Narthex is ready.\n".into_response();
    }
    let text = match (&admin.ingester, unavailable_reason) {
        (Some(ingester), Some(unavailable_reason)) if ingester.is_ready() => {
            format!("Narthex is not ready: {unavailable_reason}.\n")
        }
        (Some(ingester), None) if ingester.is_ready() => "Narthex is not ready yet.\n".to_owned(),
        (Some(ingester), _) => {
            let progress = ingester.progress();
            format!(
                "Narthex is starting: replayed {} of {} bytes of the write-ahead log.\n",
                progress.bytes_done, progress.bytes_total
            )
        }
        (None, _) => "Narthex is starting: listing the bucket and contacting endpoints.\n".to_owned(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], text).into_response()
}

async fn metrics(State(admin): State<Arc<Admin>>, headers: HeaderMap) -> Response {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let is_open = accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));
    match admin.metrics.text() {
        Ok(text) if is_open => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], text).into_response()
        }
        Ok(text) => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], classic(&text)).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("encode metrics: {error}\n")).into_response(),
    }
}

/// Cuts the whole head into blocks, uploads them and lists them in the response.
async fn cut(State(admin): State<Arc<Admin>>, uri: Uri) -> Response {
    if !admin.admin_api {
        let text = format!(
            "{} is disabled; start with --web.enable-admin-api to enable it",
            uri.path()
        );
        return error(StatusCode::FORBIDDEN, "unavailable", &text);
    }
    let Some(ingester) = &admin.ingester else {
        let text = "this process does not ingest samples, so it has no head to cut";
        return error(StatusCode::NOT_FOUND, "not_found", text);
    };
    let blocks = match ingester.cut_now().await {
        Ok(blocks) => blocks,
        Err(failure) => return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &failure.to_string()),
    };
    if let Some(gateway) = &admin.gateway
        && let Err(failure) = gateway.sync().await
    {
        tracing::warn!(error = %failure, "cannot list the bucket after a cut; the next sync will find the blocks");
    }
    let blocks: Vec<_> = blocks
        .iter()
        .map(|block| {
            json!({
                "ulid": block.ulid.to_string(),
                "tenant": block.tenant.as_str(),
                "minTime": block.min_time,
                "maxTime": block.max_time,
                "series": block.series,
                "samples": block.samples,
            })
        })
        .collect();
    Json(json!({"status": "success", "data": {"blocks": blocks}})).into_response()
}

/// Returns an error response in the envelope of the Prometheus API.
pub(super) fn error(status: StatusCode, kind: &str, text: &str) -> Response {
    (
        status,
        Json(json!({"status": "error", "errorType": kind, "error": text})),
    )
        .into_response()
}
