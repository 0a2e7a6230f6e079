//! Unary calls with opaque payloads, which carry the [requests between nodes](crate::peer).

use super::{
    identity::{Verified, Verifier},
    link::Link,
    raw::{Raw, RawResponse, unary, unimplemented},
    security::Security,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use std::{
    collections::{HashMap, HashSet},
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Code, Request, Response, Status, body::Body, client::Grpc, codegen::Service, server::NamedService};
use tracing_mutex::parkinglot::Mutex;

pub use super::topic::Topic;

/// Maximum size of a request or response between nodes. It leaves room for the largest ring document.
pub const MESSAGE_BYTES_MAX: usize = 17 << 20;

/// Maximum number of cached channels. It is larger than the number of members of any ring.
const CHANNELS_MAX: usize = 1_000;

/// The largest request that may share a connection with writes.
const PERIODIC_BYTES_MAX: usize = 256 << 10;

/// How a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Plain,
    /// The verifier must first accept the response to a ping.
    Destructive,
    /// It keeps no connection open.
    Periodic,
}

/// An error from a unary call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnaryError {
    /// The peer could not be reached.
    #[error("{0}")]
    Unreachable(String),
    /// The peer rejected the request.
    #[error("{0}")]
    Refused(String),
}

/// The handler of the requests of one [`Topic`].
pub type UnaryHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// A client that calls nodes by address and caches the connections. Clones share them.
#[derive(Debug, Clone)]
pub struct UnaryClient {
    security: Security,
    channels: Arc<Mutex<HashMap<String, Verified>>>,
    /// The addresses at which an earlier release has responded.
    pub(crate) older: Arc<Mutex<HashSet<String>>>,
    verifier: Option<Arc<dyn Verifier>>,
    message_bytes_max: usize,
}

impl UnaryClient {
    /// Creates a client that rejects messages longer than `message_bytes_max`.
    pub fn new(message_bytes_max: usize, security: Security) -> Self {
        Self {
            security,
            channels: Arc::default(),
            older: Arc::default(),
            verifier: None,
            message_bytes_max,
        }
    }

    /// Makes the client accept only responses that pass `verifier`. Before sending a deletion request, it also pings
    /// the process and checks that response.
    pub fn with_verifier(self, verifier: Arc<dyn Verifier>) -> Self {
        let verifier = Some(verifier);
        Self { verifier, ..self }
    }

    /// Sends a request to the node at `address`. There is no timeout; drop the future to cancel.
    pub async fn request(&self, address: &str, topic: Topic, payload: Bytes) -> Result<Bytes, UnaryError> {
        let kind = if topic == Topic::Deletion {
            Kind::Destructive
        } else {
            Kind::Plain
        };
        let response = self.post(address, topic.path(), payload, kind);
        response.await.map_err(|status| match status.code() {
            Code::InvalidArgument => UnaryError::Refused(status.message().to_owned()),
            _ => UnaryError::Unreachable(super::describe_status(&status)),
        })
    }

    /// Calls the method at `path`.
    pub(crate) async fn post(&self, address: &str, path: &str, payload: Bytes, kind: Kind) -> Result<Bytes, Status> {
        let mut channel = self.channel(address).map_err(Status::unavailable)?;
        channel.is_periodic = kind == Kind::Periodic && payload.len() <= PERIODIC_BYTES_MAX;
        if kind == Kind::Destructive && self.verifier.is_some() {
            channel.clone().ping().await.flatten().map_err(Status::unavailable)?;
        }
        Ok(call(channel, path, payload, self.message_bytes_max).await?.into_inner())
    }

    pub(super) fn channel(&self, address: &str) -> Result<Verified, String> {
        let channel = self.connection(address)?;
        Ok(match &self.verifier {
            Some(verifier) => channel.by(address, Arc::clone(verifier)),
            None => channel,
        })
    }

    fn connection(&self, address: &str) -> Result<Verified, String> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
            self.older.lock().clear();
        }
        let channel = Verified::new(Link::new(address, super::endpoint(address)?, &self.security));
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

pub(super) async fn call(
    channel: Verified,
    path: &str,
    payload: Bytes,
    bytes_max: usize,
) -> Result<Response<Bytes>, Status> {
    let path = PathAndQuery::try_from(path).map_err(|error| Status::internal(error.to_string()))?;
    let mut grpc = Grpc::new(channel)
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unavailable(super::causes(&error)))?;
    grpc.unary(Request::new(payload), path, Raw).await
}

/// Serves one call. `handle` returns `None` for a request that this process does not support.
pub(crate) async fn respond(
    request: axum::extract::Request,
    bytes_max: usize,
    handle: impl Fn(Bytes) -> Option<BoxFuture<'static, Result<Bytes, String>>> + Send + Sync + 'static,
) -> http::Response<Body> {
    let handle = move |payload| -> RawResponse {
        let response = handle(payload).ok_or_else(|| Status::unimplemented("no such method"));
        Box::pin(async { response?.await.map_err(Status::invalid_argument) })
    };
    unary(request.map(Body::new), bytes_max, Box::new(handle)).await
}

/// The gRPC service that dispatches each request to the [`UnaryHandler`] of its topic.
#[derive(Clone)]
pub struct MembersService {
    handlers: Arc<[(Topic, UnaryHandler)]>,
    message_bytes_max: usize,
}

impl MembersService {
    /// Creates a service that rejects messages longer than `message_bytes_max`.
    pub fn new(handlers: impl Into<Arc<[(Topic, UnaryHandler)]>>, message_bytes_max: usize) -> Self {
        Self {
            handlers: handlers.into(),
            message_bytes_max,
        }
    }
}

impl NamedService for MembersService {
    const NAME: &'static str = "narthex.v1.Members";
}

impl Service<http::Request<Body>> for MembersService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let Some((_, handler)) = self.handlers.iter().find(|(topic, _)| topic.path() == path) else {
            return Box::pin(unimplemented());
        };
        let (handler, bytes_max) = (Arc::clone(handler), self.message_bytes_max);
        let request = request.map(axum::body::Body::new);
        Box::pin(async move { Ok(respond(request, bytes_max, move |payload| Some(handler(payload))).await) })
    }
}
