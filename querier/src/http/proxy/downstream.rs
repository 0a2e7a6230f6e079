//! Sends requests to the downstream server: selects the headers to forward, and retries failures.

use super::Proxy;
use crate::{
    access::{ENFORCED_HEADER, SELECTOR_HEADER},
    http::answer::{ApiError, ApiResult, ErrorType},
    limits::LIMITS_HEADER,
};
use ::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header, response::Parts};
use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use model::{backoff::Backoff, error::KIND_HEADER, quota::Hold, tenant::TENANT_HEADERS};
use std::{sync::Arc, time::Duration};

/// Sends a request whose URI is relative to the downstream URL. The error is shown to clients.
pub type Transport = Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Result<Response, String>> + Send + Sync>;

/// Request headers that identify the caller.
const IDENTIFYING: [&str; 5] = [
    "authorization",
    TENANT_HEADERS[0],
    TENANT_HEADERS[1],
    LIMITS_HEADER,
    SELECTOR_HEADER,
];

/// Headers that differ for each request, so they cannot be in a cache key.
const TRACING: [&str; 2] = ["traceparent", "tracestate"];

/// Request headers that describe the body or the client. The downstream server's result may still depend on them.
const DESCRIPTIVE: [&str; 14] = [
    crate::http::params::START_TIMESTAMPS_HEADER,
    crate::raw_only::OMITTED_HEADER,
    "accept",
    "cache-control",
    "content-encoding",
    "content-type",
    "fromalert",
    "user-agent",
    "x-dashboard-uid",
    "x-grafana-org-id",
    "x-panel-id",
    "x-prometheus-remote-read-version",
    "x-rule-name",
    "x-rule-uid",
];

const RESPONSE_HEADERS: [&str; 8] = [
    KIND_HEADER,
    crate::raw_only::HEADER,
    crate::raw_only::OMITTED_HEADER,
    "cache-control",
    "content-encoding",
    "content-type",
    "retry-after",
    "www-authenticate",
];

/// Maximum bytes of an error response that are read to decide whether to retry.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// The pause between retries. It starts at 50 ms and doubles up to 1.6 s.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(1600));

pub(super) struct Outgoing {
    pub(super) method: Method,
    /// Path and query.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Outgoing {
    /// A request with an encoded form: in the address for GET, otherwise in the body.
    pub(super) fn form(method: Method, path: &str, form: String, mut headers: HeaderMap) -> Self {
        let (target, body) = match method {
            Method::GET => (format!("{path}?{form}"), Bytes::new()),
            _ => (path.to_owned(), form.into()),
        };
        let content_type = HeaderValue::from_static("application/x-www-form-urlencoded");
        headers.insert(header::CONTENT_TYPE, content_type);
        Self {
            method,
            target,
            headers,
            body,
        }
    }
}

pub(super) enum Incoming {
    Buffered(Parts, Bytes),
    /// A response whose body is longer than the caller wanted to buffer.
    Streaming(Response),
}

impl Incoming {
    pub(super) fn into_response(self) -> Response {
        match self {
            Self::Buffered(parts, body) => Response::from_parts(parts, body.into()),
            Self::Streaming(response) => response,
        }
    }

    /// Returns the response with `warning` in a header, and also in its JSON if that is buffered.
    pub(super) fn warned(self, warning: &str) -> Response {
        const KEY: &[u8] = b"\"warnings\":[\"";
        let quoted = serde_json::Value::from(warning);
        let mut response = match self {
            Self::Buffered(parts, body) if parts.status.is_success() && body.starts_with(b"{\"") => {
                let (at, text) = match body.windows(KEY.len()).rposition(|bytes| bytes == KEY) {
                    Some(at) => (at + KEY.len() - 1, format!("{quoted},")),
                    None => (1, format!("\"warnings\":[{quoted}],")),
                };
                let pieces = [body.slice(..at), text.into(), body.slice(at..)].map(Ok::<_, axum::Error>);
                Response::from_parts(parts, Body::from_stream(stream::iter(pieces)))
            }
            other => other.into_response(),
        };
        let value = HeaderValue::try_from(format!("299 narthex {quoted}"));
        response
            .headers_mut()
            .extend(value.map(|value| (header::WARNING, value)));
        response
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Buffered(parts, _) => parts.status,
            Self::Streaming(response) => response.status(),
        }
    }

    /// Returns whether the response is a server error worth retrying. A query timeout is not: it would time out again.
    fn is_transient_failure(&self) -> bool {
        let Self::Buffered(parts, body) = self else {
            return false;
        };
        let timed_out =
            || serde_json::from_slice(body).is_ok_and(|error: serde_json::Value| error["errorType"] == "timeout");
        matches!(parts.status.as_u16(), 500 | 502 | 503 | 504) && !timed_out()
    }
}

impl Proxy {
    /// Returns the headers to forward. If the result may be shared, tracing headers are left out unless configured
    /// explicitly.
    pub(super) fn forwarded(&self, headers: &HeaderMap, is_shared: bool) -> HeaderMap {
        let mut forwarded = only(headers, |name| {
            let is_configured = self
                .downstream
                .forward_headers
                .iter()
                .any(|configured| configured == name);
            is_configured
                || IDENTIFYING.contains(&name)
                || DESCRIPTIVE.contains(&name)
                || (!is_shared && TRACING.contains(&name))
        });
        // Access control leaves the tenant in Thanos's header, which Mimir and Cortex do not read.
        let [thanos, org] = TENANT_HEADERS;
        if let Some(tenant) = headers.get(thanos) {
            forwarded.entry(org).or_insert_with(|| tenant.clone());
        }
        forwarded
    }

    /// Sends a request, buffering up to `buffer_bytes` of a successful response.
    pub(super) async fn send(&self, request: &Outgoing, retry: bool, buffer_bytes: usize) -> ApiResult<Incoming> {
        let mut attempt = 0;
        loop {
            let result = self.send_once(request, buffer_bytes).await;
            let has_failed = result.as_ref().map_or(true, Incoming::is_transient_failure);
            if !(has_failed && retry && attempt < self.downstream.retries) {
                let failed = |reason| format!("the request to the downstream server failed: {reason}");
                return result.map_err(|reason| ApiError::new(ErrorType::Unavailable, failed(reason)));
            }
            self.retries.inc();
            self.env.clock.sleep(RETRY_BACKOFF.delay(attempt as u32)).await;
            attempt += 1;
        }
    }

    async fn send_once(&self, outgoing: &Outgoing, buffer_bytes: usize) -> Result<Incoming, String> {
        let request = Request::builder().method(&outgoing.method).uri(&outgoing.target);
        let mut request = request.body(outgoing.body.clone()).map_err(|error| error.to_string())?;
        request.headers_mut().clone_from(&outgoing.headers);
        let mut response = (self.downstream.transport)(request).await?;
        if outgoing.headers.contains_key(SELECTOR_HEADER) && !response.headers().contains_key(ENFORCED_HEADER) {
            response = unenforced(response.status());
        }
        let (mut parts, body) = response.into_parts();
        parts.headers = only(&parts.headers, |name| RESPONSE_HEADERS.contains(&name));
        let limit = match parts.status {
            StatusCode::OK => buffer_bytes,
            _ => ERROR_BYTES_MAX,
        };
        let mut chunks = body.into_data_stream();
        let mut buffer = Buffer {
            bytes: Vec::new(),
            hold: Hold::current(),
        };
        // If memory runs out, stop buffering and stream the response. The factor 2 covers the vector's growth.
        while buffer.bytes.len() < limit && buffer.hold.set(2 * buffer.bytes.len()).is_ok() {
            match chunks.next().await {
                Some(chunk) => buffer
                    .bytes
                    .extend_from_slice(&chunk.map_err(|error| error.to_string())?),
                None => return Ok(Incoming::Buffered(parts, Bytes::from_owner(buffer))),
            }
        }
        let body = Body::from_stream(stream::iter([Ok(Bytes::from_owner(buffer))]).chain(chunks).fuse());
        Ok(Incoming::Streaming(Response::from_parts(parts, body)))
    }
}

/// Replaces a response that may show series outside the caller's selector. Errors can name series too.
fn unenforced(status: StatusCode) -> Response {
    let text = format!(
        "the downstream server answered {status} without confirming the credential's selector; it must be a version \
         of Narthex that enforces selectors"
    );
    // A server error may come from a load balancer, so keep it retryable.
    let status = if status.is_server_error() {
        status
    } else {
        StatusCode::FORBIDDEN
    };
    (status, ApiError::new(ErrorType::Disabled, text)).into_response()
}

/// Bytes of a response, charged to the current read.
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    pub(super) hold: Hold,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn only(headers: &HeaderMap, keep: impl Fn(&str) -> bool) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| keep(name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}
