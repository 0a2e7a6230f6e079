//! `narthex.v1.Inspect/Call`: one unary method with an opaque payload, which every role serves. The querier builds its
//! cluster-wide views and cache validation on it.

use super::{
    identity::Verified,
    unary::{self, MESSAGE_BYTES_MAX, UnaryClient, UnaryHandler, respond},
};
use axum::{Router, routing::post};
use bytes::Bytes;
use tonic::{Code, Response};

const PATH: &str = "/narthex.v1.Inspect/Call";

/// The reason an inspect call to another process failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InspectError {
    /// The process is a Thanos component, or its role lacks the method.
    #[error("it does not support this request")]
    Unsupported,
    /// The process was unreachable, or the call failed.
    #[error("{0}")]
    Failed(String),
}

/// Returns a router that serves the inspect method by passing each payload to `handler`.
pub fn routes(handler: UnaryHandler) -> Router {
    route(PATH, handler)
}

/// Like `routes`, for a method at `path`. Call it with [`UnaryClient::call`](super::unary::UnaryClient::call).
pub fn route(path: &'static str, handler: UnaryHandler) -> Router {
    let serve = move |request| respond(request, MESSAGE_BYTES_MAX, move |payload| Some(handler(payload)));
    Router::new().route(path, post(serve))
}

pub(crate) async fn call(channel: Verified, payload: Bytes) -> Result<Response<Bytes>, InspectError> {
    call_path(channel, PATH, payload).await
}

impl UnaryClient {
    /// Calls the method at `path`, which the process at `address` serves with [`route`]. There is no timeout; drop the
    /// future to cancel.
    pub async fn call(&self, address: &str, path: &'static str, payload: Bytes) -> Result<Bytes, InspectError> {
        let channel = self.channel(address).map_err(InspectError::Failed)?;
        Ok(call_path(channel, path, payload).await?.into_inner())
    }
}

async fn call_path(channel: Verified, path: &'static str, payload: Bytes) -> Result<Response<Bytes>, InspectError> {
    match unary::call(channel, path, payload, MESSAGE_BYTES_MAX).await {
        Ok(response) => Ok(response),
        Err(status) if status.code() == Code::Unimplemented => Err(InspectError::Unsupported),
        Err(status) => Err(InspectError::Failed(super::describe_status(&status))),
    }
}
