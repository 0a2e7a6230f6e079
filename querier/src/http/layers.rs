//! Middleware for every call: CORS headers, OPTIONS responses and metrics.

use super::catalogue::Call;
use crate::{metrics::Metrics, service::Origins};
use ::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::{
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
};
use model::env::Env;
use std::sync::Arc;

/// Counts and times a call, and attaches its catalogue entry to the request.
pub(super) async fn observe(
    State((env, metrics, call)): State<(Env, Metrics, &'static Call)>,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(call);
    let started = env.clock.monotonic();
    let response = next.run(request).await;
    let elapsed = env.clock.monotonic().saturating_sub(started);
    metrics.observe_request(call.path, response.status().as_u16(), elapsed.as_secs_f64());
    response
}

/// Responds to OPTIONS, and adds the CORS headers.
pub(super) async fn cross_origin(
    State(origins): State<Arc<Option<Origins>>>,
    request: Request,
    next: Next,
) -> Response {
    let origin = request.headers().get(header::ORIGIN).cloned();
    let mut response = match *request.method() {
        Method::OPTIONS => StatusCode::NO_CONTENT.into_response(),
        _ => next.run(request).await,
    };
    if let (Some(origin), Some(origins)) = (origin, &*origins) {
        allow(origins, origin, response.headers_mut());
    }
    response
}

fn allow(allowed: &Origins, origin: HeaderValue, headers: &mut HeaderMap) {
    let fixed = [
        (
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            "Accept, Authorization, Content-Type, Origin",
        ),
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, OPTIONS"),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
    ];
    for (name, value) in fixed {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.append(header::VARY, HeaderValue::from_static("Origin"));
    if allowed.any {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    } else if origin.to_str().is_ok_and(|origin| allowed.matcher.matches(origin)) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
}
