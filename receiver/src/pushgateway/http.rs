//! The routes of the Pushgateway API.

use super::{
    Pushgateway, bad_request,
    body::{self, Invalid},
    change::{PENDING, inconsistent},
    group::{Group, PUSH_TIME},
};
use crate::{
    api::http::{peer_of, receive},
    decode::headers,
    series::validate::{Refusal, admit},
    write::{
        WriteRequest,
        protocol::{Protocol, media_type},
        response::WriteResponse,
    },
};
use axum::{
    Router,
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::{get, put},
};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use http::{HeaderMap, Method, StatusCode, Uri, header};
use model::{
    label::{Labels, is_legacy_name},
    memory::Consumer,
};
use percent_encoding::percent_decode_str;
use proto::compression::Decompressor;
use std::sync::Arc;

/// The paths at which groups are pushed and deleted.
pub const PUSH_PATHS: [&str; 6] = [
    "/metrics/job/{*key}",
    "/metrics/job@base64/{*key}",
    "/metrics/job%40base64/{*key}",
    "/api/v1/import/prometheus/metrics/job/{*key}",
    "/api/v1/import/prometheus/metrics/job@base64/{*key}",
    "/api/v1/import/prometheus/metrics/job%40base64/{*key}",
];

/// The path at which a tenant's groups are listed.
pub const LIST_PATH: &str = "/api/v1/metrics";

const KEY_LABELS_MAX: usize = 64;

/// Estimated number of copies of a push that are in memory at once: the parsed push, the stored group, its file
/// content, and messages to other members.
const COPIES: usize = 6;

impl Pushgateway {
    /// The routes of [`PUSH_PATHS`].
    pub fn push_routes(self: &Arc<Self>) -> Router {
        let add = |router: Router<_>, path| router.route(path, put(push).post(push).delete(push));
        PUSH_PATHS.into_iter().fold(Router::new(), add).with_state(self.clone())
    }

    /// The route of [`LIST_PATH`].
    pub fn list_route(self: &Arc<Self>) -> Router {
        Router::new().route(LIST_PATH, get(list)).with_state(self.clone())
    }

    async fn take(
        self: &Arc<Self>,
        method: &Method,
        uri: &Uri,
        request: &WriteRequest,
    ) -> Result<WriteResponse, WriteResponse> {
        let receiver = &self.receiver;
        let tenant = headers::tenant(&request.headers, None).map_err(|refusal| bad_request(refusal.fault))?;
        if uri.query().is_some_and(|query| !query.is_empty()) {
            return Err(bad_request(
                "parameters are not supported; put labels in the path".to_owned(),
            ));
        }
        let (key, allowance) = (
            grouping_key(uri.path()).map_err(bad_request)?,
            receiver.allowance_of(&tenant),
        );
        let labels = Labels::new(key.iter().map(|(name, value)| (name, value)));
        let mut change = Group::empty(tenant.clone(), labels.map_err(|error| bad_request(error.to_string()))?);
        if method == Method::DELETE {
            change.deleted = PENDING;
            return Ok(self.change(change).await);
        }
        let gauge = change.gauge_labels(PUSH_TIME);
        let pairs = gauge
            .iter()
            .map(|(name, value)| Ok::<_, Refusal>((name.as_bytes(), value.as_bytes())));
        if let Err(Refusal::Invalid { text, .. }) = admit(pairs, &allowance.labels) {
            return Err(bad_request(text));
        }
        let (mut reservation, mut decompressor) = (receiver.budget.reserve(Some(&tenant)), Decompressor::default());
        let body = receiver
            .open_body(&tenant, request, &mut decompressor, &mut reservation)
            .map_err(|reply| *reply)?;
        // Reserve extra memory up front, because a family's metadata or a histogram is copied before its size is known.
        let base = 3 * body.len() + formats::exposition::metadata_bytes(body);
        let mut reserve = |bytes| {
            reservation
                .resize(base + COPIES * bytes)
                .map_err(|overload| Box::new(receiver.overloaded(overload)))
        };
        reserve(0).map_err(|reply| *reply)?;
        if request.bound {
            change.bound = PENDING;
        }
        match body::parse(body, &media_type(&request.headers), &key, &allowance, reserve) {
            Ok(families) => (change.families, change.pushed) = (families, PENDING),
            Err(Invalid::Unreadable(reply)) => return Err(*reply),
            Err(Invalid::Inconsistent(cause)) => {
                self.refused.get_or_create(&[("reason", "inconsistent")]).inc();
                change.failed = PENDING;
                self.change(change).await;
                return Err(bad_request(inconsistent(&cause)));
            }
        }
        if method == Method::PUT {
            change.replaced = PENDING;
        }
        Ok(self.change(change).await)
    }
}

async fn push(State(gateway): State<Arc<Pushgateway>>, request: Request) -> Response {
    let (receiver, peer, protocol) = (&gateway.receiver, peer_of(&request), Protocol::Text { query: "" });
    let (mut parts, body) = request.into_parts();
    // Some HTTP libraries put the charset in `Content-Encoding`. Ignore it, as the Prometheus Pushgateway does.
    let encoding = parts.headers.get(header::CONTENT_ENCODING);
    if encoding.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"utf-8")) {
        parts.headers.remove(header::CONTENT_ENCODING);
    }
    let (method, uri) = (parts.method.clone(), parts.uri.clone());
    let mut reservation = receiver.reserve_body(&parts.headers, None);
    let request = match receive(receiver, peer, protocol, parts, body, &mut reservation).await {
        Ok(request) => request,
        Err(reply) => return reply.into_response(),
    };
    match gateway.take(&method, &uri, &request).await {
        Ok(reply) if reply.status.is_success() && method == Method::DELETE => StatusCode::ACCEPTED.into_response(),
        Ok(reply) if reply.status.is_success() => StatusCode::OK.into_response(),
        Ok(reply) | Err(reply) => receiver
            .respond_refused(peer, protocol, &request, reply)
            .into_response(),
    }
}

async fn list(State(gateway): State<Arc<Pushgateway>>, headers: HeaderMap) -> Result<Response, WriteResponse> {
    let tenant = headers::tenant(&headers, None).map_err(|refusal| bad_request(refusal.fault))?;
    let (memory, mut body, mut from) = (gateway.env.memory(), br#"{"status":"success","data":["#.to_vec(), 0);
    let charge = memory.charge(Consumer::Reads);
    loop {
        let page;
        (page, from) = gateway
            .list(&tenant, from)
            .await
            .map_err(|cause| gateway.unavailable(cause))?;
        let grown = charge.try_grow(memory.read_demand(body.len() + page.len()), 2 * page.len());
        grown.map_err(|error| gateway.unavailable(error.to_string()))?;
        body.extend(page);
        if from == 0 {
            body.pop_if(|last| *last == b',');
            body.extend(b"]}");
            return Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response());
        }
    }
}

/// Parses the grouping labels in a path. If a name is repeated, the last value wins. An empty value removes that label
/// from the series.
fn grouping_key(path: &str) -> Result<Vec<(String, String)>, String> {
    let path = path.split_once("/metrics/").map_or("", |(_, key)| key);
    let decode = |part| {
        percent_decode_str(part)
            .decode_utf8()
            .map_err(|_| "the path is not UTF-8".to_owned())
    };
    let (mut parts, mut key) = (path.split('/'), Vec::<(String, String)>::new());
    while let Some(name) = parts.next().filter(|name| !name.is_empty()) {
        let name = decode(name)?;
        let value = decode(
            parts
                .next()
                .ok_or_else(|| format!("odd number of components in the path: label {name:?} has no value"))?,
        )?;
        let (name, value) = match name.strip_suffix("@base64") {
            Some(name) => {
                let bytes = BASE64_URL_SAFE_NO_PAD.decode(value.trim_end_matches('=')).ok();
                let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
                (
                    name,
                    text.ok_or_else(|| format!("invalid base64 encoding for label {name:?}"))?,
                )
            }
            None => (&*name, value.into_owned()),
        };
        if !is_legacy_name(name) || name.starts_with("__") {
            return Err(format!("improper label name {name:?}"));
        }
        if key.is_empty() && value.is_empty() {
            return Err("job name is required".to_owned());
        }
        if key.len() == KEY_LABELS_MAX {
            return Err(format!("more than {KEY_LABELS_MAX} grouping labels"));
        }
        if key.is_empty() || name != "job" {
            key.retain(|(known, _)| known != name);
            key.push((name.to_owned(), value));
        }
    }
    Ok(key)
}
