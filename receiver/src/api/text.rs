//! The routes for Prometheus and OpenMetrics text, JSON lines and Influx line protocol.

mod influx;

pub use influx::{influx_error, is_influx_route};

use super::http::receive;
use crate::write::{Receiver, protocol::Protocol, response::WriteResponse};
use axum::{
    Router,
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::get,
};
use model::access::Selector;
use std::sync::Arc;

/// The path that accepts Prometheus and OpenMetrics text.
pub const IMPORT_PATH: &str = "/api/v1/import/prometheus";

/// The path that accepts the JSON lines of VictoriaMetrics.
pub const JSON_PATH: &str = "/api/v1/import";

/// The paths that accept Influx line protocol.
pub const INFLUX_PATHS: [&str; 2] = ["/write", "/api/v2/write"];

/// The path that Influx clients call to check their connection.
pub const PING_PATH: &str = "/ping";

/// The path of InfluxDB's health check.
pub const HEALTH_PATH: &str = "/health";

/// The path at which InfluxDB 1 clients create and list databases.
pub const INFLUX_QUERY_PATH: &str = "/query";

const IMPORT_HELP: &str =
    "POST Prometheus or OpenMetrics text here: curl --data-binary 'my_metric{job=\"demo\"} 1' URL\n";
const JSON_HELP: &str = "POST the JSON lines of VictoriaMetrics here, as vmctl does\n";
const INFLUX_HELP: &str = "POST Influx line protocol here: curl --data-binary 'weather,city=Oslo celsius=3.5' URL\n";

/// All routes of the text formats.
pub fn routes(receiver: Arc<Receiver>) -> Router {
    let mut router = Router::new()
        .route(PING_PATH, get(influx::ping))
        .route(HEALTH_PATH, get(influx::health))
        .route(INFLUX_QUERY_PATH, get(influx::query).post(influx::query));
    for path in INFLUX_PATHS {
        router = router.route(path, get(async || INFLUX_HELP).post(influx));
    }
    router
        .layer(axum::middleware::map_response(influx::with_version))
        .route(IMPORT_PATH, get(async || IMPORT_HELP).post(import).put(import))
        .route(JSON_PATH, get(async || JSON_HELP).post(json_lines).put(json_lines))
        .with_state(receiver)
}

async fn import(State(receiver): State<Arc<Receiver>>, request: Request) -> WriteResponse {
    let uri = request.uri().clone();
    let query = uri.query().unwrap_or_default();
    ingest(&receiver, Protocol::Text { query }, request).await
}

async fn json_lines(State(receiver): State<Arc<Receiver>>, request: Request) -> WriteResponse {
    let uri = request.uri().clone();
    let query = uri.query().unwrap_or_default();
    ingest(&receiver, Protocol::JsonLines { query }, request).await
}

async fn influx(State(receiver): State<Arc<Receiver>>, request: Request) -> Response {
    let uri = request.uri().clone();
    let query = uri.query().unwrap_or_default();
    let reply = ingest(&receiver, Protocol::Influx { query }, request).await;
    if reply.status.is_success() {
        return reply.into_response();
    }
    // Telegraf drops a batch whose error says "partial write", and retries it otherwise.
    let prefix = if reply.is_partial { "partial write: " } else { "" };
    let message = format!("{prefix}{}", reply.body.trim_end());
    influx_error(reply.status, reply.headers, &message)
}

async fn ingest(receiver: &Receiver, protocol: Protocol<'_>, request: Request) -> WriteResponse {
    let peer = super::http::peer_of(&request);
    let (parts, body) = request.into_parts();
    let selector = parts.extensions.get::<Selector>().cloned();
    let mut reservation = receiver.reserve_body(&parts.headers, None);
    match receive(receiver, peer, protocol, parts, body, &mut reservation).await {
        Ok(request) => {
            let mut ingested = receiver.ingest_from(peer, selector.as_ref(), protocol, &request).await;
            let warning = ingested
                .warning
                .and_then(|text| format!("299 narthex {text:?}").parse().ok());
            ingested
                .answer
                .headers
                .extend(warning.map(|value| (http::header::WARNING, value)));
            ingested.answer
        }
        Err(reply) => reply,
    }
}
