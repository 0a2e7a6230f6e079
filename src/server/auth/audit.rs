//! The audit log: administrative actions, and denied requests of known callers. Records have the log target `audit`.

use super::{
    denial::Denial,
    grant::{Grant, names_of},
};
use axum::{
    body::{Body, to_bytes},
    extract::{ConnectInfo, MatchedPath, Request},
    http::StatusCode,
    middleware::Next,
    response::{IntoResponse, Response},
};
use model::tenant::TENANT_HEADERS;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};
use tracing_mutex::parkinglot::Mutex;

/// Size limit of an administrative request's body.
const BODY_BYTES_MAX: usize = 16 << 20;

/// The maximum number of bytes of the URL, and of the body, that are logged.
const LOGGED_BYTES_MAX: usize = 2048;

pub(super) struct Action {
    caller: String,
    address: String,
    tenant: String,
    request: String,
}

fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(LOGGED_BYTES_MAX)]).into_owned()
}

impl Action {
    pub(super) fn new(request: &Request, grants: &[Grant]) -> Self {
        let address = request.extensions().get::<ConnectInfo<SocketAddr>>();
        let tenant = TENANT_HEADERS.iter().find_map(|name| request.headers().get(*name));
        let target = request.uri().path_and_query().map_or("", |target| target.as_str());
        Self {
            caller: names_of(grants).unwrap_or_else(|| "anonymous".to_owned()),
            address: address.map(|address| address.0.to_string()).unwrap_or_default(),
            tenant: tenant.map(|id| excerpt(id.as_bytes())).unwrap_or_default(),
            request: format!("{} {}", request.method(), excerpt(target.as_bytes())),
        }
    }

    pub(super) fn log(&self, stage: &str, status: Option<StatusCode>, body: Option<&str>) {
        let (
            Self {
                caller,
                address,
                tenant,
                request,
            },
            status,
        ) = (self, status.map(|status| status.as_u16()));
        tracing::info!(target: "audit", caller, address, tenant, request, status, body, "audit: admin action {stage}");
    }

    /// Runs the action. Its start is logged too, because it can take effect after the client has disconnected.
    pub(super) async fn run(self, request: Request, next: Next) -> Response {
        let (parts, body) = request.into_parts();
        let Ok(body) = to_bytes(body, BODY_BYTES_MAX).await else {
            let text = format!("the request body is incomplete or exceeds {BODY_BYTES_MAX} bytes\n");
            return (StatusCode::BAD_REQUEST, text).into_response();
        };
        self.log("started", None, None);
        let parameters = excerpt(&body);
        let response = next.run(Request::from_parts(parts, Body::from(body))).await;
        // Log the body only on success, when it holds just the action's parameters. A rejected body could contain a
        // secret.
        let status = response.status();
        self.log("finished", Some(status), status.is_success().then_some(&*parameters));
        response
    }
}

/// Logs the denied request of a verified caller, at most once a minute for each caller and reason.
pub(super) fn log_denial(request: &Request, grants: &[Grant], denial: &Denial) {
    const PAUSE: Duration = Duration::from_secs(60);
    const CALLERS_MAX: usize = 256;
    static LOGGED: Mutex<BTreeMap<(String, &str), Instant>> = Mutex::new(BTreeMap::new());
    let Some(caller) = names_of(grants) else { return };
    #[expect(
        clippy::disallowed_methods,
        reason = "it only paces the log, which belongs to the process"
    )]
    let now = Instant::now();
    let (mut logged, key) = (LOGGED.lock(), (caller, denial.reason.label()));
    logged.retain(|_, at| now.duration_since(*at) < PAUSE);
    if logged.len() == CALLERS_MAX || logged.contains_key(&key) {
        return;
    }
    logged.insert(key, now);
    drop(logged);
    let Action {
        caller,
        address,
        tenant,
        ..
    } = Action::new(request, grants);
    // Only the route is logged, because the URL may hold a password.
    let route = request.extensions().get().map(MatchedPath::as_str);
    let cause = excerpt(denial.fault.text.as_bytes());
    tracing::info!(target: "audit", caller, address, tenant, route, cause, "audit: request denied");
}
