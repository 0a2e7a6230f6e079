//! The cluster-wide views that need more than a querier: senders, tenant usage, node health, and where a series is.
//! The flush before a backup reaches the nodes in the same way.
//!
//! Each submodule serves a [`querier::cluster::Topic`] for this node and has the route that gathers it from all.

mod senders;
mod tenants;
pub(crate) mod culprits;
pub(crate) mod nodes;
mod locate;
mod rings;
mod blocks;
pub(crate) mod alertmanagers;
pub(crate) mod flush;

use super::{admin::error, metrics::MetricsHandle};
use axum::{
    Json, Router,
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use config::Role;
use ingest::Ingester;
use membership::{Membership, limits::LimitBook};
use model::{
    env::Env,
    tenant::{Tenant, tenant_of},
};
use querier::cluster::Cluster;
use receiver::{Receiver, api::refusals::Refusals, pushgateway::Pushgateway};
use serde::Serialize;
use serde_json::json;
use std::{path::PathBuf, sync::Arc};
use storage::gateway::Gateway;
use tokio_util::sync::CancellationToken;
use tower_http::compression::CompressionLayer;

/// The parts of a process that the views report on.
pub(crate) struct Views {
    pub(crate) env: Env,
    pub(crate) role: Role,
    pub(crate) culprits: Arc<culprits::Culprits>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) metrics: MetricsHandle,
    pub(crate) limits: Arc<LimitBook>,
    pub(crate) ingester: Option<Arc<Ingester>>,
    pub(crate) gateway: Option<Arc<Gateway>>,
    pub(crate) membership: Option<Arc<Membership>>,
    pub(crate) receiver: Option<Arc<Receiver>>,
    pub(crate) pushgateway: Option<Arc<Pushgateway>>,
    pub(crate) refusals: Refusals,
    pub(crate) admin_api: bool,
    pub(crate) limits_file: Option<PathBuf>,
}

impl Views {
    /// Starts answering other nodes' requests, and returns the HTTP routes. A store gateway gets only the node health
    /// route.
    pub(crate) fn serve(self, stop: &CancellationToken) -> Router {
        senders::serve(&self.cluster, self.refusals.clone(), &self.env);
        tenants::serve(&self, stop);
        let nodes = nodes::Nodes::of_server(&self, stop).http_routes();
        locate::serve(&self);
        flush::serve(&self);
        rings::serve(&self);
        blocks::serve(&self);
        if !self.role.queries() {
            return nodes;
        }
        Router::new()
            .route("/api/v1/senders", get(senders::of_tenant))
            .route("/api/v1/cluster/senders", get(senders::of_all))
            .route("/api/v1/status/usage", get(tenants::of_tenant))
            .route("/api/v1/cluster/tenants", get(tenants::of_all))
            .route("/api/v1/status/locate", get(locate::find))
            .route("/api/v1/status/alertmanagers", get(alertmanagers::list))
            .route("/api/v1/cluster/rings", get(rings::list))
            .route("/api/v1/cluster/blocks", blocks::route())
            .route("/api/v1/admin/flush", post(flush::flush))
            .layer(CompressionLayer::new())
            .with_state(Arc::new(self))
            .merge(nodes)
    }
}

/// The tenant of a request, as access control has resolved it.
struct RequestTenant(Tenant);

impl<S: Sync> FromRequestParts<S> for RequestTenant {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Response> {
        let header = |name: &str| {
            parts
                .headers
                .get(name)
                .map(|value| value.to_str().unwrap_or("\u{fffd}"))
        };
        let tenant = tenant_of(header).map(Self);
        tenant.map_err(|reason| error(StatusCode::BAD_REQUEST, "bad_data", &reason.to_string()))
    }
}

fn success(data: impl Serialize, warnings: Vec<String>) -> Response {
    let mut body = json!({"status": "success", "data": data});
    if !warnings.is_empty() {
        body["warnings"] = warnings.into();
    }
    Json(body).into_response()
}
