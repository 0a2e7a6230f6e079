//! Refuses processes of Narthex 0.4 and earlier.
//!
//! This release marks every gRPC response with a header. 0.5 sends the same headers as 0.4, so a Narthex process
//! without the mark is asked for its version, once per connection.

use super::{raw::Raw, security::Security};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, uri::PathAndQuery};
use prost::Message as _;
use serde_json::Value;
use std::time::Duration;
use tonic::{Code, Request, Response, Status, client::Grpc, transport::Channel};

/// The major and minor version of the oldest release that may run beside this one.
const OLDEST: (u32, u32) = (0, 5);

/// The response header of every release after [`OLDEST`].
const MARK: &str = "narthex-protocol";

/// How long a process may take to report its version. One that takes longer is not refused.
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// Asks for the health view, which has had the version since 0.2. Without a timeout, a querier does not wait for its
/// endpoints.
const HEALTH: &str = r#"{"topic":"health","body":null,"hops":0,"timeout":{"secs":0,"nanos":0}}"#;

/// The other process is too old to run beside this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("Narthex 0.4 or earlier cannot run beside this release: upgrade through 0.5, or stop all processes first")]
pub struct TooOld;

/// The field of an Info response that only Narthex sets.
#[derive(prost::Message)]
struct Info {
    #[prost(bytes = "bytes", optional, tag = "10901")]
    narthex: Option<Bytes>,
}

pub(super) async fn mark<B>(mut response: http::Response<B>) -> http::Response<B> {
    response.headers_mut().insert(MARK, HeaderValue::from_static("6"));
    response
}

/// Whether these response headers show that the sender needs no [`check`].
pub(super) fn is_marked(headers: &HeaderMap) -> bool {
    headers.contains_key(MARK)
}

/// Fails if the process at `address` is too old. Thanos passes, and so does an address that does not respond. The
/// caller must limit the time to connect.
pub async fn check_address(address: &str, security: &Security) -> Result<(), TooOld> {
    match super::endpoint(address) {
        Ok(endpoint) => check(endpoint.connect_with_connector_lazy(security.connector())).await,
        Err(_) => Ok(()),
    }
}

/// Fails if the process at the other end of `channel` is too old.
pub(super) async fn check(channel: Channel) -> Result<(), TooOld> {
    let is_too_old = match call(channel.clone(), "/narthex.v1.Inspect/Call", HEALTH).await {
        Ok(reports) => version_in(reports.get_ref()).is_some_and(|version| version < OLDEST),
        // Thanos has no health view, and neither has 0.1. Later releases get here if a proxy hides the view, and are
        // known by their header.
        Err(status) if status.code() == Code::Unimplemented => {
            call(channel, "/thanos.info.Info/Info", "").await.is_ok_and(|info| {
                !info.metadata().contains_key("narthex-store")
                    && Info::decode(info.into_inner()).is_ok_and(|info| info.narthex.is_some())
            })
        }
        Err(_) => false,
    };
    if is_too_old { Err(TooOld) } else { Ok(()) }
}

async fn call(channel: Channel, path: &'static str, payload: &'static str) -> Result<Response<Bytes>, Status> {
    let (mut grpc, mut request) = (Grpc::new(channel), Request::new(Bytes::from(payload)));
    request.set_timeout(TIMEOUT);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    grpc.unary(request, PathAndQuery::from_static(path), Raw).await
}

/// Returns the major and minor version in the first of the health `reports`, which is the responder's own.
fn version_in(reports: &[u8]) -> Option<(u32, u32)> {
    let reports: Value = serde_json::from_slice(reports).ok()?;
    let mut parts = reports.pointer("/0/outcome/Reply/version")?.as_str()?.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
