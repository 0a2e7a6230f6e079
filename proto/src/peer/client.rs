//! Sends requests to other nodes.

use super::{Error, Method, SERVICE, Topic, encode, legacy};
use crate::grpc::{describe_status, unary::UnaryClient};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    env::{Clock, within},
    error::peer_text::Foreign,
};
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
    /// The gRPC transport of a [`Client`]. An earlier release gets the request in the form that it knows.
    pub async fn send(&self, address: &str, method: Method, request: Bytes) -> Result<Bytes, Error> {
        let post = async |path: String, request| self.post(address, &path, request, method.kind).await;
        let form = legacy::Form::of(method);
        if form.is_none() || !self.older.lock().contains(address) {
            match post([SERVICE, method.name].concat(), request.clone()).await {
                Err(status) if form.is_some() && is_unserved(&status) => {}
                response => return response.map_err(error_of),
            }
        }
        let form = form.ok_or(Error::Unsupported)?;
        let response = post(form.path.to_owned(), form.encode(request)).await.map_err(error_of);
        match response {
            Ok(_) => _ = self.older.lock().insert(address.to_owned()),
            // The node may come back upgraded. Missing an upgrade is harmless, since every release serves the earlier
            // forms.
            Err(Error::Unreachable(_)) => _ = self.older.lock().remove(address),
            Err(_) => {}
        }
        response.map_err(|error| form.interpret(error))
    }
}

/// Whether the node lacks a method, or a proxy denies it with a status or a page of its own.
fn is_unserved(status: &Status) -> bool {
    match status.code() {
        Code::Unimplemented | Code::PermissionDenied => true,
        Code::Internal => Foreign::NotGrpc.is_in(status.message()),
        _ => false,
    }
}

fn error_of(status: Status) -> Error {
    match status.code() {
        Code::Unimplemented => Error::Unsupported,
        Code::InvalidArgument => Error::Refused(status.message().to_owned()),
        _ => Error::Unreachable(describe_status(&status)),
    }
}
