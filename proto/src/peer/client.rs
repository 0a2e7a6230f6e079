//! Sends requests to other nodes.

use super::{Error, Method, SERVICE, Topic, encode};
use crate::grpc::{describe_status, unary::UnaryClient};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::env::{Clock, within};
use std::{sync::Arc, time::Duration};
use tonic::{Code, Status};

type Pending = BoxFuture<'static, Result<Bytes, Error>>;

/// Sends requests by address, each with a timeout. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Fn(String, Method, Bytes) -> Pending + Send + Sync>,
}

impl Client {
    /// Creates a client that passes each encoded request, with its recipient's address, to `transport`.
    pub fn new(
        clock: Arc<dyn Clock>,
        transport: impl Fn(String, Method, Bytes) -> Pending + Send + Sync + 'static,
    ) -> Self {
        let transport = Arc::new(transport);
        Self { clock, transport }
    }

    /// Sends `request` and returns the reply.
    pub async fn call<T: Topic>(&self, address: &str, request: &T) -> Result<T::Reply, Error> {
        self.call_within(address, request, T::METHOD.timeout).await
    }

    /// Like [`Self::call`], with another timeout than the topic's.
    pub async fn call_within<T: Topic>(
        &self,
        address: &str,
        request: &T,
        timeout: Duration,
    ) -> Result<T::Reply, Error> {
        let (method, request) = (request.method(), encode(request).map_err(Error::Refused)?);
        let reply = self.send(address, method.with_timeout(timeout), request).await?;
        serde_json::from_slice(&reply).map_err(|error| Error::Unreachable(format!("invalid reply: {error}")))
    }

    /// Sends a request that is already encoded.
    pub async fn send(&self, address: &str, method: Method, request: Bytes) -> Result<Bytes, Error> {
        let response = (self.transport)(address.to_owned(), method, request);
        let response = within(&*self.clock, method.timeout, response).await;
        response.ok_or_else(|| Error::Unreachable(format!("no response within {:?}", method.timeout)))?
    }
}

impl UnaryClient {
    /// The gRPC transport of a [`Client`].
    pub async fn send(&self, address: &str, method: Method, request: Bytes) -> Result<Bytes, Error> {
        let path = [SERVICE, method.name].concat();
        self.post(address, &path, request, method.kind).await.map_err(error_of)
    }
}

fn error_of(status: Status) -> Error {
    match status.code() {
        Code::Unimplemented => Error::Unsupported,
        Code::InvalidArgument => Error::Refused(status.message().to_owned()),
        _ => Error::Unreachable(describe_status(&status)),
    }
}
