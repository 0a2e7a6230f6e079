//! The client and server of `thanos.WriteableStore/RemoteWrite`, by which Thanos receivers forward series.
//!
//! ```text
//! WriteRequest          { repeated timeseries = 1, tenant = 2, replica = 3, repeated timeseriesTenantData = 4 }
//! TimeSeriesTenantTuple { repeated timeseries = 1, tenant = 2 }
//! ```
//!
//! If field 4 is present, fields 1 and 2 are ignored. The series are remote write 1.0 messages, so each tenant's series
//! are copied unchanged into a remote write 1.0 body. The client sends fields 1 and 2, which all Thanos versions read,
//! because a batch has only one tenant.

use super::{
    causes, endpoint,
    raw::{Raw, RawResponse, unary, unimplemented},
    security::Security,
};
use crate::protobuf::{Fault, Reader, WireError, put_bytes, put_integer, wire};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture};
use http::uri::PathAndQuery;
use http_body_util::{BodyStream, StreamBody};
use model::memory::{Budget, Charge, Consumer, Demand, Exhausted};
use std::{
    collections::HashMap,
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tonic::{
    Code, Request, Status, body::Body, client::Grpc, codegen::Service, server::NamedService, transport::Channel,
};

/// The path of the service's only method.
const PATH: &str = "/thanos.WriteableStore/RemoteWrite";

/// Maximum message size, compressed or not. Thanos has no limit, but its requests are a few megabytes at most.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Maximum number of tenants in one message.
pub const TENANTS_MAX: usize = 10_000;

/// Interval of keep-alive pings. Thanos closes connections that ping more often than every ten seconds, or while no
/// call is open.
const PING_INTERVAL: Duration = Duration::from_secs(15);

const MESSAGE: &str = "thanos.WriteRequest";

/// A decoded write request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RemoteWrite {
    /// The replica number, starting at 1; 0 if the series have not been replicated yet.
    pub replica: i64,
    /// Tenants, each with its series as a body of remote write 1.0.
    pub parts: Vec<(String, Vec<u8>)>,
}

/// The reason a write failed, fully or in part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteRefusal {
    /// Some samples were rejected permanently; the others were stored.
    #[error("{0}")]
    Conflict(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A temporary failure.
    #[error("{0}")]
    Unavailable(String),
}

/// The handler of incoming writes.
pub type WriteHandler = Arc<dyn Fn(RemoteWrite) -> BoxFuture<'static, Result<(), WriteRefusal>> + Send + Sync>;

impl RemoteWrite {
    /// Decodes a `thanos.WriteRequest`.
    pub fn read(message: &[u8]) -> Result<Self, WireError> {
        read(message).map_err(|fault| fault.within(MESSAGE))
    }
}

fn read(message: &[u8]) -> Result<RemoteWrite, Fault> {
    let mut replica = 0;
    let mut sole = (String::new(), Vec::new());
    let mut parts: Vec<(String, Vec<u8>)> = Vec::new();
    let mut indexes: HashMap<&[u8], usize> = HashMap::new();
    let mut reader = Reader::new(message);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => {
                tag.expect(wire::BYTES)?;
                put_bytes(&mut sole.1, 1, reader.bytes()?);
            }
            2 => {
                tag.expect(wire::BYTES)?;
                sole.0 = text(2, reader.bytes()?)?;
            }
            3 => {
                tag.expect(wire::VARINT)?;
                replica = reader.varint()? as i64;
            }
            4 => {
                tag.expect(wire::BYTES)?;
                let (tenant, series) = tuple(reader.bytes()?)?;
                let index = match indexes.get(tenant) {
                    Some(index) => *index,
                    None if parts.len() == TENANTS_MAX => {
                        return Err(Fault::TooMany {
                            field: 4,
                            max: TENANTS_MAX,
                        });
                    }
                    None => {
                        parts.push((text(2, tenant)?, Vec::new()));
                        indexes.insert(tenant, parts.len() - 1);
                        parts.len() - 1
                    }
                };
                parts[index].1.extend(series);
            }
            _ => reader.skip(tag)?,
        }
    }
    if parts.is_empty() && !sole.1.is_empty() {
        parts.push(sole);
    }
    Ok(RemoteWrite { replica, parts })
}

/// Decodes a `TimeSeriesTenantTuple` into its tenant and a remote write 1.0 body with its series.
fn tuple(message: &[u8]) -> Result<(&[u8], Vec<u8>), Fault> {
    let (mut tenant, mut series) = (&[][..], Vec::new());
    let mut reader = Reader::new(message);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => {
                tag.expect(wire::BYTES)?;
                put_bytes(&mut series, 1, reader.bytes()?);
            }
            2 => {
                tag.expect(wire::BYTES)?;
                tenant = reader.bytes()?;
            }
            _ => reader.skip(tag)?,
        }
    }
    Ok((tenant, series))
}

fn text(field: u32, bytes: &[u8]) -> Result<String, Fault> {
    String::from_utf8(bytes.to_vec()).map_err(|_| Fault::Utf8 { field })
}

/// Encodes a request for one tenant. `series` is a remote write 1.0 body.
pub fn write_request(tenant: &str, replica: i64, mut series: Vec<u8>) -> Bytes {
    put_bytes(&mut series, 2, tenant.as_bytes());
    put_integer(&mut series, 3, replica as u64);
    series.into()
}

/// A client that forwards series to a Thanos receiver.
#[derive(Debug, Clone)]
pub struct WriteClient {
    address: String,
    channel: Channel,
}

impl WriteClient {
    /// Creates a client for the receiver at `address`. It connects on first use.
    pub fn new(address: &str, security: &Security) -> Result<Self, String> {
        Ok(Self {
            address: address.to_owned(),
            channel: endpoint(address)?
                .http2_keep_alive_interval(PING_INTERVAL)
                .connect_with_connector_lazy(security.connector()),
        })
    }

    /// Sends a request. There is no timeout; drop the future to cancel.
    pub async fn write(&self, message: Bytes) -> Result<(), WriteRefusal> {
        let mut grpc = Grpc::new(self.channel.clone());
        let unavailable = |error: String| WriteRefusal::Unavailable(format!("{}: {error}", self.address));
        grpc.ready().await.map_err(|error| unavailable(causes(&error)))?;
        let path = PathAndQuery::from_static(PATH);
        match grpc.unary(Request::new(message), path, Raw).await {
            Ok(_) => Ok(()),
            Err(status) => {
                let text = format!("{}: {}", self.address, status.message());
                Err(match status.code() {
                    Code::AlreadyExists => WriteRefusal::Conflict(text),
                    Code::InvalidArgument => WriteRefusal::Invalid(text),
                    _ => WriteRefusal::Unavailable(text),
                })
            }
        }
    }
}

/// The gRPC service that passes requests to a [`WriteHandler`].
#[derive(Clone)]
pub struct WriteableStore {
    handler: WriteHandler,
    budget: Arc<Budget>,
    on_undecodable: Option<Observer>,
}

/// A function that is told of an error.
type Observer = Arc<dyn Fn(&str) + Send + Sync>;

impl WriteableStore {
    /// Creates a service that passes requests to `handler`.
    pub fn new(handler: WriteHandler) -> Self {
        let budget = Budget::new(usize::MAX);
        Self {
            handler,
            budget,
            on_undecodable: None,
        }
    }

    /// Charges the messages in progress to `budget`.
    #[must_use]
    pub fn with_memory(self, budget: Arc<Budget>) -> Self {
        Self { budget, ..self }
    }

    /// Calls `observe` with the error of each message that cannot be decoded, and so never reaches the handler.
    #[must_use]
    pub fn on_undecodable(self, observe: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self {
            on_undecodable: Some(Arc::new(observe)),
            ..self
        }
    }
}

impl NamedService for WriteableStore {
    const NAME: &'static str = "thanos.WriteableStore";
}

impl Service<http::Request<Body>> for WriteableStore {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != PATH {
            return Box::pin(unimplemented());
        }
        let (handler, charge) = (
            Arc::clone(&self.handler),
            Arc::new(self.budget.charge(Consumer::Writes)),
        );
        let on_undecodable = self.on_undecodable.clone();
        let request = request.map(|body| charged(body, Arc::clone(&charge)));
        Box::pin(async move {
            let parts = Arc::clone(&charge);
            let handler = Box::new(move |message: Bytes| match reserve(&parts, message.len()) {
                Ok(()) => handle(&handler, on_undecodable.as_ref(), &message),
                Err(status) => Box::pin(std::future::ready(Err(status))) as RawResponse,
            });
            let response = unary(request, MESSAGE_BYTES_MAX, handler).await;
            drop(charge);
            Ok(response)
        })
    }
}

/// Wraps `body` so that the size of each frame is added to `charge` as it arrives. The body fails if the memory budget
/// is exhausted.
fn charged(body: Body, charge: Arc<Charge>) -> Body {
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        reserve(&charge, frame.data_ref().map_or(0, Bytes::len)).map(|()| frame)
    });
    Body::new(StreamBody::new(frames))
}

/// Grows the memory charge of a message in progress. Under memory pressure, large messages are refused before small
/// ones.
pub fn charge_message(charge: &Charge, bytes: usize) -> Result<(), Exhausted> {
    let demand = match charge.bytes() + bytes <= 2 * charge.budget().small_bytes() {
        true => Demand::Write,
        false => Demand::Backfill,
    };
    charge.try_grow(demand, bytes)
}

fn reserve(charge: &Charge, bytes: usize) -> Result<(), Status> {
    charge_message(charge, bytes).map_err(|error| Status::unavailable(error.to_string()))
}

/// Decodes a request and passes it to `handler`. A successful response is empty.
fn handle(handler: &WriteHandler, on_undecodable: Option<&Observer>, message: &[u8]) -> RawResponse {
    let pending = RemoteWrite::read(message).map(|write| handler(write));
    if let (Err(error), Some(observe)) = (&pending, on_undecodable) {
        observe(&error.to_string());
    }
    Box::pin(async move {
        let pending = pending.map_err(|error| Status::invalid_argument(error.to_string()))?;
        match pending.await {
            Ok(()) => Ok(Bytes::new()),
            Err(WriteRefusal::Conflict(text)) => Err(Status::already_exists(text)),
            Err(WriteRefusal::Invalid(text)) => Err(Status::invalid_argument(text)),
            Err(WriteRefusal::Unavailable(text)) => Err(Status::unavailable(text)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, number, bytes);
        out
    }

    #[test]
    fn single_tenant_and_multi_tenant_requests_are_decoded() {
        let old = [field(1, b"x"), field(2, b"a"), vec![0x18, 2], field(1, b"y")].concat();
        let write = RemoteWrite::read(&old).unwrap();
        assert_eq!(write.replica, 2);
        assert_eq!(
            write.parts,
            [("a".to_owned(), [field(1, b"x"), field(1, b"y")].concat())]
        );
        assert_eq!(
            &write_request("a", 2, field(1, b"x"))[..],
            [field(1, b"x"), field(2, b"a"), vec![0x18, 2]].concat()
        );

        let tuple = |series: &[u8], tenant: &[u8]| field(4, &[field(1, series), field(2, tenant)].concat());
        let new = [old, tuple(b"1", b"b"), tuple(b"2", b"c"), tuple(b"3", b"b")].concat();
        let write = RemoteWrite::read(&new).unwrap();
        let both = [field(1, b"1"), field(1, b"3")].concat();
        assert_eq!(write.parts, [("b".to_owned(), both), ("c".to_owned(), field(1, b"2"))]);
        assert_eq!(RemoteWrite::read(b"").unwrap(), RemoteWrite::default());
    }

    #[test]
    fn malformed_requests_are_errors() {
        let whole = field(4, &[field(1, b"series"), field(2, b"tenant")].concat());
        for end in 1..whole.len() {
            assert!(RemoteWrite::read(&whole[..end]).is_err(), "{end}");
        }
        assert!(RemoteWrite::read(&field(2, &[0xff])).is_err());
        assert!(RemoteWrite::read(&field(3, b"x")).is_err());
    }
}
