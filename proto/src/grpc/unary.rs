//! Unary calls with opaque payloads, which carry the [requests between nodes](crate::peer).

use super::{
    identity::{Verified, Verifier},
    link::Link,
    raw::{Raw, RawResponse, unary},
    security::Security,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use std::{collections::HashMap, sync::Arc};
use tonic::{Request, Response, Status, body::Body, client::Grpc};
use tracing_mutex::parkinglot::Mutex;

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

/// The handler of the requests of one method.
pub type UnaryHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// A client that calls nodes by address and caches the connections. Clones share them.
#[derive(Debug, Clone)]
pub struct UnaryClient {
    security: Security,
    channels: Arc<Mutex<HashMap<String, Verified>>>,
    verifier: Option<Arc<dyn Verifier>>,
    message_bytes_max: usize,
}

impl UnaryClient {
    /// Creates a client that rejects messages longer than `message_bytes_max`.
    pub fn new(message_bytes_max: usize, security: Security) -> Self {
        Self {
            security,
            channels: Arc::default(),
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
