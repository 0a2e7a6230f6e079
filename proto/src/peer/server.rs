//! Dispatches the requests of other nodes.

use super::{Method, SERVICE, Topic, encode};
use crate::grpc::unary::{UnaryHandler, respond};
use axum::{Router, extract::Request, routing::post};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use std::{collections::HashMap, sync::Arc};
use tracing_mutex::parkinglot::RwLock;

/// The methods that a process serves.
#[derive(Default)]
pub struct Handlers {
    by_name: RwLock<HashMap<&'static str, UnaryHandler>>,
}

impl Handlers {
    /// Serves a topic for as long as `owner` lives, in place of any earlier handler.
    pub fn serve<S: Send + Sync + 'static, T: Topic, F>(
        &self,
        owner: &Arc<S>,
        handler: impl Fn(Arc<S>, T) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<T::Reply, String>> + Send + 'static,
    {
        self.serve_bytes(T::METHOD, owner, move |owner, request| {
            let reply = serde_json::from_slice(&request).map(|request| handler(owner, request));
            async { encode(&reply.map_err(|error| format!("invalid request: {error}"))?.await?) }
        });
    }

    /// Like [`Self::serve`], for a method with an encoding of its own.
    pub fn serve_bytes<S: Send + Sync + 'static, F>(
        &self,
        method: Method,
        owner: &Arc<S>,
        handler: impl Fn(Arc<S>, Bytes) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Bytes, String>> + Send + 'static,
    {
        let owner = Arc::downgrade(owner);
        let handler = move |request| match owner.upgrade() {
            Some(owner) => handler(owner, request).boxed(),
            None => async { Err("it is shutting down".to_owned()) }.boxed(),
        };
        self.by_name.write().insert(method.name, Arc::new(handler));
    }

    /// Handles a request. Returns `None` if the method is not served.
    pub fn handle(&self, method: Method, request: Bytes) -> Option<BoxFuture<'static, Result<Bytes, String>>> {
        Some(self.get(method.name)?(request))
    }

    fn get(&self, name: &str) -> Option<UnaryHandler> {
        self.by_name.read().get(name).cloned()
    }

    /// The gRPC routes.
    pub fn routes(self: Arc<Self>) -> Router {
        let serve = post(async move |request: Request| {
            let handler = request
                .uri()
                .path()
                .strip_prefix(SERVICE)
                .and_then(|name| self.get(name));
            let dispatch = move |request| Some(handler.as_ref()?(request));
            respond(request, super::MESSAGE_BYTES_MAX, dispatch).await
        });
        Router::new().route(&format!("{SERVICE}{{method}}"), serve)
    }
}
