//! The remote write routes. Reads bodies within limits of size, memory and time, and passes them to
//! [`Receiver::ingest`].

use crate::write::{Receiver, WriteRequest, budget::Reservation, protocol::Protocol, response::WriteResponse};
use axum::{
    Router,
    body::Body,
    extract::{ConnectInfo, Path, Request, State},
    response::{IntoResponse, Response},
    routing::get,
};
use bytes::{Bytes, BytesMut};
use futures::future::{Either, select};
use http::{HeaderMap, Method, StatusCode, header, request::Parts};
use http_body_util::BodyExt;
use model::access::Selector;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The paths that serve remote write, covering the conventions of common senders.
pub const PATHS: [&str; 6] = [
    "/api/v1/write",
    "/api/v1/receive",
    "/api/v1/push",
    "/api/prom/push",
    "/prometheus/api/v1/write",
    "/api/v1/remote_write",
];

/// Write paths with the tenant as a segment, for senders that cannot set headers.
pub const TENANT_PATHS: [&str; 2] = ["/t/{tenant}/api/v1/write", "/t/{tenant}/api/v1/receive"];

/// Maximum bytes of a rejected body that are read and discarded so that the sender can receive the response.
const DRAIN_BYTES_MAX: usize = 64 << 20;

/// Maximum bytes preallocated for a body based on its `Content-Length`.
const PREALLOCATE_BYTES_MAX: usize = 256 << 10;

/// The response to a GET on a write path, for people and health checks.
const HELP: &str = "This is Narthex's remote write endpoint. Use it as the remote_write url of Prometheus or another agent. It \
     accepts POST requests of remote write 1.0 and 2.0, compressed with snappy, zstd or gzip. Name the tenant with \
     the header THANOS-TENANT or X-Scope-OrgID, or with a path that begins with /t/TENANT/.\n";

/// A request extension that marks the tenant as set by credentials. The headers hold the tenant, and nothing in the
/// body can override it.
#[derive(Debug, Clone, Copy)]
pub struct BoundTenant;

/// Returns the remote write routes.
pub fn routes(receiver: Arc<Receiver>) -> Router {
    let mut router = Router::new();
    for path in PATHS {
        let write = |State(receiver): State<Arc<Receiver>>, request: Request| {
            respond(receiver, None, peer_of(&request), request)
        };
        router = router.route(path, get(other_method).post(write).fallback(other_method));
    }
    for path in TENANT_PATHS {
        let write = |State(receiver): State<Arc<Receiver>>, Path(tenant): Path<String>, request: Request| {
            respond(receiver, Some(tenant), peer_of(&request), request)
        };
        router = router.route(path, get(other_method).post(write).fallback(other_method));
    }
    router.with_state(receiver)
}

/// Returns whether the request is a POST to one of [`PATHS`]. Such a request can go straight to [`handle`], bypassing the
/// router, which would cost more than a small request's samples.
pub fn is_write(request: &Request) -> bool {
    request.method() == Method::POST && PATHS.contains(&request.uri().path())
}

/// Handles a remote write request.
pub async fn handle(receiver: Arc<Receiver>, request: Request) -> Response {
    respond(receiver, None, peer_of(&request), request).await
}

/// Like [`handle`], for a request from `peer` that has no `ConnectInfo`.
pub fn handle_from(receiver: Arc<Receiver>, peer: IpAddr, request: Request) -> impl Future<Output = Response> {
    respond(receiver, None, Some(peer), request)
}

pub(crate) fn peer_of(request: &Request) -> Option<IpAddr> {
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    peer.map(|peer| peer.0.ip())
}

/// Responds to a request that is not a POST. One with a body is meant as a write, so it must not succeed.
async fn other_method(State(receiver): State<Arc<Receiver>>, request: Request) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let timeout = receiver.env.clock.sleep(receiver.settings.body_timeout);
    let drain = std::pin::pin!(drain_body(request.into_body()));
    match select(drain, timeout).await {
        Either::Left((0, _)) if is_read => HELP.into_response(),
        _ => (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET,HEAD,POST")], HELP).into_response(),
    }
}

async fn respond(receiver: Arc<Receiver>, tenant: Option<String>, peer: Option<IpAddr>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let selector = parts.extensions.get::<Selector>().cloned();
    // Keep the memory reservation until the response is ready, since the body stays in memory until then.
    let mut reservation = receiver.reserve_body(&parts.headers, tenant.as_deref());
    let protocol = Protocol::RemoteWrite;
    let reply = match receive(&receiver, peer, protocol, parts, body, &mut reservation).await {
        Ok(request) => {
            receiver
                .ingest_from(peer, selector.as_ref(), protocol, &WriteRequest { tenant, ..request })
                .await
                .answer
        }
        Err(reply) => reply,
    };
    reply.into_response()
}

/// Reads a request of any protocol. The body is charged to `reservation`.
pub(crate) async fn receive(
    receiver: &Receiver,
    peer: Option<IpAddr>,
    protocol: Protocol<'_>,
    parts: Parts,
    body: Body,
    reservation: &mut Reservation<'_>,
) -> Result<WriteRequest, WriteResponse> {
    match read(receiver, &parts.headers, body, reservation).await {
        Ok(body) => Ok(WriteRequest {
            // A ruler sets the `x-narthex-tenant-bound` header, so that its output always stays in the rule's tenant.
            bound: parts.extensions.get::<BoundTenant>().is_some()
                || parts.headers.contains_key("x-narthex-tenant-bound"),
            headers: parts.headers,
            tenant: None,
            body,
        }),
        Err(reply) => Err(receiver.respond_unread(peer, protocol, &parts.headers, reply)),
    }
}

impl IntoResponse for WriteResponse {
    fn into_response(self) -> Response {
        (self.status, self.headers, self.body).into_response()
    }
}

/// Reads a body, enforcing the size, memory and time limits.
async fn read(
    receiver: &Receiver,
    headers: &HeaderMap,
    body: Body,
    reservation: &mut Reservation<'_>,
) -> Result<Bytes, WriteResponse> {
    let timeout = receiver.env.clock.sleep(receiver.settings.body_timeout);
    match select(
        std::pin::pin!(read_frames(receiver, headers, body, reservation)),
        timeout,
    )
    .await
    {
        Either::Left((read, _)) => read,
        Either::Right(_) => {
            let text = format!("the body did not arrive within {:?}", receiver.settings.body_timeout);
            Err(WriteResponse::unavailable(
                text,
                Duration::from_secs(1),
                &*receiver.env.rng,
            ))
        }
    }
}

async fn read_frames(
    receiver: &Receiver,
    headers: &HeaderMap,
    mut body: Body,
    reservation: &mut Reservation<'_>,
) -> Result<Bytes, WriteResponse> {
    let limit = receiver.settings.body_bytes_max;
    let declared = declared_len(headers);
    if declared.is_some_and(|declared| declared > limit) {
        return Err(too_large(body, limit).await);
    }
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            let text = format!("cannot read the request body: {error}");
            WriteResponse::unavailable(text, Duration::from_secs(1), &*receiver.env.rng)
        })?;
        let Ok(data) = frame.into_data() else { continue };
        let len = first.len().max(all.len()) + data.len();
        if len > limit {
            return Err(too_large(body, limit).await);
        }
        if let Err(overload) = reservation.grow(data.len()) {
            drop((first, all, data));
            reservation.clear();
            let reply = receiver.overloaded(overload);
            drain_body(body).await;
            return Err(reply);
        }
        if first.is_empty() && all.is_empty() {
            // A small body arrives in one frame, which needs no copy.
            first = data;
        } else {
            if all.is_empty() {
                // Preallocate, since repeated growth would copy each byte twice. The cap bounds the waste if the
                // declared length is false.
                all.reserve(declared.unwrap_or(0).min(PREALLOCATE_BYTES_MAX));
                all.extend_from_slice(&std::mem::take(&mut first));
            }
            all.extend_from_slice(&data);
        }
    }
    Ok(if all.is_empty() { first } else { all.freeze() })
}

fn declared_len(headers: &HeaderMap) -> Option<usize> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Drains the rest of the body and returns a 413 that states the limit.
async fn too_large(body: Body, limit: usize) -> WriteResponse {
    drain_body(body).await;
    let text = format!("the request body exceeds the limit of {limit} bytes; send smaller requests");
    WriteResponse::refused(StatusCode::PAYLOAD_TOO_LARGE, text)
}

/// Reads and discards up to [`DRAIN_BYTES_MAX`] of a body, and returns how many. A client that is still sending when
/// the connection closes never sees the response.
async fn drain_body(mut body: Body) -> usize {
    let mut drained = 0;
    while drained < DRAIN_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => drained += frame.data_ref().map_or(1, Bytes::len),
            Some(Err(_)) | None => break,
        }
    }
    drained
}
