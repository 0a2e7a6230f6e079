//! The OTLP routes, over HTTP and gRPC.
//!
//! gRPC is served as an HTTP route, so that it passes the same authentication and the same body limits.

use super::http::receive;
use crate::write::{
    Ingested, Receiver, WriteRequest,
    protocol::{Protocol, media_type},
    response::WriteResponse,
};
use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD};
use bytes::Bytes;
use formats::otlp::response;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Full};
use model::access::Selector;
use std::{fmt::Write, sync::Arc};

/// Where OTLP/HTTP is accepted: the standard path and those of Prometheus, Thanos and Mimir.
pub const PATHS: [&str; 4] = [
    "/v1/metrics",
    "/api/v1/otlp/v1/metrics",
    "/api/v1/otlp",
    "/otlp/v1/metrics",
];

/// The HTTP path of the OTLP/gRPC export method.
pub const GRPC_PATH: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";

const HELP: &str = "This is Narthex's OTLP metrics endpoint. POST an ExportMetricsServiceRequest as \
                    application/x-protobuf or application/json.\n";

const PROTOBUF: &str = "application/x-protobuf";
const JSON: &str = "application/json";
const GRPC: &str = "application/grpc";

/// gRPC status codes. Senders retry `UNAVAILABLE`, and retry `RESOURCE_EXHAUSTED` only if the status includes a
/// `RetryInfo`.
const INVALID_ARGUMENT: u8 = 3;
const RESOURCE_EXHAUSTED: u8 = 8;
const UNIMPLEMENTED: u8 = 12;
const UNAVAILABLE: u8 = 14;

/// Maximum length of the error text in `grpc-message`, in bytes before percent-encoding. Clients limit headers to 8
/// KiB.
const GRPC_MESSAGE_BYTES_MAX: usize = 1024;

/// All routes of OTLP.
pub fn routes(receiver: Arc<Receiver>) -> Router {
    let mut router = Router::new().route(GRPC_PATH, post(grpc));
    for path in PATHS {
        router = router.route(path, get(async || HELP).post(http));
    }
    router.with_state(receiver)
}

async fn http(State(receiver): State<Arc<Receiver>>, request: Request) -> Response {
    let media_type = media_type(request.headers());
    let is_json = media_type == JSON;
    let protocol = if is_json { Protocol::OtlpJson } else { Protocol::Otlp };
    let result = export(&receiver, protocol, request, |request| match &*media_type {
        _ if request.headers.contains_key("x-prometheus-remote-write-version") => {
            let text = "the request is remote write, not OTLP; send it to /api/v1/write";
            Err((StatusCode::BAD_REQUEST, text.to_owned()))
        }
        JSON | PROTOBUF | "application/protobuf" => Ok(()),
        other => {
            let text = format!("content type {other:?} is not supported; OTLP is {PROTOBUF} or {JSON}");
            Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
        }
    });
    let content_type = [(header::CONTENT_TYPE, if is_json { JSON } else { PROTOBUF })];
    match result.await {
        Ok((rejected, message)) => (content_type, response::success(rejected, &message, is_json)).into_response(),
        // Respond in plain text, because the sender may understand neither protobuf nor JSON.
        Err(reply) if reply.status == StatusCode::UNSUPPORTED_MEDIA_TYPE => reply.into_response(),
        Err(reply) => {
            let status = status(&reply, reply.body.trim_end(), is_json);
            (reply.status, reply.headers, content_type, status).into_response()
        }
    }
}

async fn grpc(State(receiver): State<Arc<Receiver>>, request: Request) -> Response {
    let headers = [("content-type", GRPC), ("grpc-accept-encoding", "identity,gzip,zstd")];
    let mut trailers = HeaderMap::new();
    match export(&receiver, Protocol::Otlp, request, unframe).await {
        Ok((rejected, message)) => {
            let message = response::success(rejected, &message, false);
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            trailers.insert("grpc-status", HeaderValue::from(0));
            let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
            (headers, Body::new(body)).into_response()
        }
        Err(reply) => {
            trailers.insert("grpc-status", HeaderValue::from(u16::from(grpc_code(&reply))));
            let text = reply.body.trim_end();
            let text = &text[..text.floor_char_boundary(GRPC_MESSAGE_BYTES_MAX)];
            trailers.insert("grpc-message", grpc_message(text));
            if reply.headers.contains_key(header::RETRY_AFTER) {
                let details = BASE64_STANDARD_NO_PAD.encode(status(&reply, text, false));
                trailers.insert("grpc-status-details-bin", details.try_into().expect("base64 is ASCII"));
            }
            (headers, trailers, Body::empty()).into_response()
        }
    }
}

/// Reads a request, lets `prepare` check and adapt it, and stores it. Returns the number of rejected points and a
/// message, for a partial success. If all points were rejected it returns an error instead, because SDKs do not report
/// a partial success.
async fn export(
    receiver: &Receiver,
    protocol: Protocol<'_>,
    request: Request,
    prepare: impl FnOnce(&mut WriteRequest) -> Result<(), (StatusCode, String)>,
) -> Result<(u64, String), WriteResponse> {
    let peer = super::http::peer_of(&request);
    let (parts, body) = request.into_parts();
    let selector = parts.extensions.get::<Selector>().cloned();
    let mut reservation = receiver.reserve_body(&parts.headers, None);
    let mut request = receive(receiver, peer, protocol, parts, body, &mut reservation).await?;
    if let Err((status, text)) = prepare(&mut request) {
        return Err(receiver.respond_refused(peer, protocol, &request, WriteResponse::refused(status, text)));
    }
    let Ingested {
        answer: mut reply,
        rejected_points,
        is_all_rejected,
        warning,
        ..
    } = receiver.ingest_from(peer, selector.as_ref(), protocol, &request).await;
    reply.body.extend(warning);
    match reply.status.is_success() || (reply.is_partial && !is_all_rejected) {
        true => Ok((rejected_points, reply.body.trim_end().to_owned())),
        false => Err(reply),
    }
}

/// Encodes a failed write's response as a `google.rpc.Status`.
fn status(reply: &WriteResponse, text: &str, as_json: bool) -> Vec<u8> {
    let retry_after = reply.headers.get(header::RETRY_AFTER);
    match retry_after.and_then(|value| value.to_str().ok()?.parse().ok()) {
        Some(seconds) => response::retryable_failure(grpc_code(reply), text, seconds, as_json),
        None => response::failure(grpc_code(reply), text, as_json),
    }
}

/// Replaces a gRPC body with its single message, and sets `Content-Encoding` to the message's compression.
fn unframe(request: &mut WriteRequest) -> Result<(), (StatusCode, String)> {
    let refuse = |status, text: &str| (status, text.to_owned());
    let is_compressed = match request.body.split_first_chunk() {
        Some((&[flag @ (0 | 1), a, b, c, d], rest)) if u32::from_be_bytes([a, b, c, d]) as usize == rest.len() => {
            flag == 1
        }
        _ => {
            return Err(refuse(
                StatusCode::BAD_REQUEST,
                "the body is not exactly one gRPC message",
            ));
        }
    };
    let encoding = match request.headers.get("grpc-encoding") {
        _ if !is_compressed => HeaderValue::from_static("identity"),
        Some(name) if name == "gzip" || name == "zstd" => name.clone(),
        _ => {
            let text = "the compression is not supported; use gzip, zstd or none";
            return Err(refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        }
    };
    request.headers.insert(header::CONTENT_ENCODING, encoding);
    request.body = request.body.slice(5..);
    Ok(())
}

fn grpc_code(reply: &WriteResponse) -> u8 {
    match reply.status {
        StatusCode::SERVICE_UNAVAILABLE => UNAVAILABLE,
        StatusCode::UNSUPPORTED_MEDIA_TYPE => UNIMPLEMENTED,
        StatusCode::PAYLOAD_TOO_LARGE => RESOURCE_EXHAUSTED,
        _ => INVALID_ARGUMENT,
    }
}

fn grpc_message(text: &str) -> HeaderValue {
    let mut encoded = String::new();
    for byte in text.bytes() {
        match byte {
            b' '..=b'~' if byte != b'%' => encoded.push(byte.into()),
            _ => drop(write!(encoded, "%{byte:02X}")),
        }
    }
    HeaderValue::try_from(encoded).expect("the text is printable ASCII")
}
