//! The remote write routes. Reads bodies within limits of size, memory and time, and passes them to
//! [`Receiver::ingest`].

use crate::write::{Receiver, WriteRequest, budget::Reservation, protocol::Protocol, response::WriteAnswer};
use axum::{
    Router,
    body::Body,
    extract::{ConnectInfo, Path, Request, State},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get},
};
use bytes::{Bytes, BytesMut};
use futures::future::{Either, select};
use http::{HeaderMap, Method, StatusCode, request::Parts};
use http_body_util::BodyExt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Paths under which senders of all kinds know the write endpoint.
pub const PATHS: [&str; 6] = [
    "/api/v1/write",
    "/api/v1/receive",
    "/api/v1/push",
    "/api/prom/push",
    "/prometheus/api/v1/write",
    "/api/v1/remote_write",
];

/// The same for senders that cannot set headers and name their tenant in the path.
pub const TENANT_PATHS: [&str; 2] = ["/t/{tenant}/api/v1/write", "/t/{tenant}/api/v1/receive"];

/// How much of a body that is not wanted is read and thrown away, so that the sender gets to read the answer.
const DRAIN_BYTES_MAX: usize = 64 << 20;

/// Memory for a body is taken ahead, by what its header declares, up to this.
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// For people and health checks that look at a write path with GET.
const HELP: &str = "This is Narthex's remote write endpoint. Use it as the remote_write url of Prometheus or another agent. It \
     accepts POST requests of remote write 1.0 and 2.0, compressed with snappy, zstd or gzip. Name the tenant with \
     the header THANOS-TENANT or X-Scope-OrgID, or with a path that begins with /t/TENANT/.\n";

/// An extension of requests whose tenant was named by credentials: headers hold it, and nothing in the body can name another one.
#[derive(Debug, Clone, Copy)]
pub struct BoundTenant;

/// All routes of the write path.
pub fn routes(receiver: Arc<Receiver>) -> Router {
    let mut router = Router::new();
    for path in PATHS {
        let write = |State(receiver): State<Arc<Receiver>>, request: Request| {
            answer(receiver, None, peer_of(&request), request)
        };
        router = router.route(path, help().post(write));
    }
    for path in TENANT_PATHS {
        let write = |State(receiver): State<Arc<Receiver>>, Path(tenant): Path<String>, request: Request| {
            answer(receiver, Some(tenant), peer_of(&request), request)
        };
        router = router.route(path, help().post(write));
    }
    router.with_state(receiver)
}

/// Whether a request is a write under one of [`PATHS`]: [`take`] answers it like the router, through which a small one would go for longer
/// than its samples take.
pub fn is_write(request: &Request) -> bool {
    request.method() == Method::POST && PATHS.contains(&request.uri().path())
}

/// Answers a write.
pub async fn take(receiver: Arc<Receiver>, request: Request) -> Response {
    answer(receiver, None, peer_of(&request), request).await
}

/// Like [`take`], for a request from `peer` that has no `ConnectInfo`.
pub fn take_from(receiver: Arc<Receiver>, peer: IpAddr, request: Request) -> impl Future<Output = Response> {
    answer(receiver, None, Some(peer), request)
}

pub(crate) fn peer_of(request: &Request) -> Option<IpAddr> {
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    peer.map(|peer| peer.0.ip())
}

fn help() -> MethodRouter<Arc<Receiver>> {
    get(|| async { HELP })
}

async fn answer(receiver: Arc<Receiver>, tenant: Option<String>, peer: Option<IpAddr>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    // Held until the answer: the body stays in memory so long.
    let mut reservation = receiver.reserve_body(&parts.headers, tenant.as_deref());
    let protocol = Protocol::RemoteWrite;
    let answer = match receive(&receiver, peer, protocol, parts, body, &mut reservation).await {
        Ok(request) => {
            receiver
                .ingest_from(peer, protocol, &WriteRequest { tenant, ..request })
                .await
                .answer
        }
        Err(answer) => answer,
    };
    answer.into_response()
}

/// Reads a request of any protocol. The body is charged to `reservation`.
pub(crate) async fn receive(
    receiver: &Receiver,
    peer: Option<IpAddr>,
    protocol: Protocol<'_>,
    parts: Parts,
    body: Body,
    reservation: &mut Reservation<'_>,
) -> Result<WriteRequest, WriteAnswer> {
    match read(receiver, &parts.headers, body, reservation).await {
        Ok(body) => Ok(WriteRequest {
            // A ruler sets the header: its output must stay in the tenant of the rule.
            bound: parts.extensions.get::<BoundTenant>().is_some()
                || parts.headers.contains_key("x-narthex-tenant-bound"),
            headers: parts.headers,
            tenant: None,
            body,
        }),
        Err(answer) => Err(receiver.answer_unread(peer, protocol, &parts.headers, answer)),
    }
}

impl IntoResponse for WriteAnswer {
    fn into_response(self) -> Response {
        (self.status, self.headers, self.body).into_response()
    }
}

/// Reads a body within the limits of bytes, memory and time.
async fn read(
    receiver: &Receiver,
    headers: &HeaderMap,
    body: Body,
    reservation: &mut Reservation<'_>,
) -> Result<Bytes, WriteAnswer> {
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
            Err(WriteAnswer::unavailable(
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
) -> Result<Bytes, WriteAnswer> {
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
            WriteAnswer::unavailable(text, Duration::from_secs(1), &*receiver.env.rng)
        })?;
        let Ok(data) = frame.into_data() else { continue };
        let len = first.len().max(all.len()) + data.len();
        if len > limit {
            return Err(too_large(body, limit).await);
        }
        if let Err(overload) = reservation.grow(data.len()) {
            drop((first, all, data));
            reservation.clear();
            let answer = receiver.overloaded(overload);
            throw_away(body).await;
            return Err(answer);
        }
        if first.is_empty() && all.is_empty() {
            // Small bodies come in one piece, which need not be copied.
            first = data;
        } else {
            if all.is_empty() {
                // Growing piece by piece would copy each byte twice. What is declared and never comes is not much.
                all.reserve(declared.unwrap_or(0).min(AHEAD_BYTES_MAX));
                all.extend_from_slice(&std::mem::take(&mut first));
            }
            all.extend_from_slice(&data);
        }
    }
    Ok(if all.is_empty() { first } else { all.freeze() })
}

fn declared_len(headers: &HeaderMap) -> Option<usize> {
    headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Reads the rest away and says what the limit is.
async fn too_large(body: Body, limit: usize) -> WriteAnswer {
    throw_away(body).await;
    let text = format!("the request body exceeds the limit of {limit} bytes; send smaller requests");
    WriteAnswer::refused(StatusCode::PAYLOAD_TOO_LARGE, text)
}

/// Reads the rest of a body, within bounds: who is still sending when the connection ends never sees the answer.
async fn throw_away(mut body: Body) {
    let mut drained = 0;
    while drained < DRAIN_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => drained += frame.data_ref().map_or(1, Bytes::len),
            Some(Err(_)) | None => break,
        }
    }
}
