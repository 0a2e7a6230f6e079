//! `narthex.v1.Inspect/Call`: one unary method with an opaque payload, which every role serves. The querier builds its
//! cluster-wide views and cache validation on it.

use super::{
    identity::Verified,
    raw::{Raw, RawResponse, unary},
    unary::{UnaryClient, UnaryHandler},
};
use axum::{Router, routing::post};
use bytes::Bytes;
use http::uri::PathAndQuery;
use tonic::{Code, Request, Status, body::Body, client::Grpc};

const PATH: &str = "/narthex.v1.Inspect/Call";

const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The reason an inspect call to another process failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InspectError {
    /// The process is a Thanos component or an older Narthex.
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
    let serve = async move |request: http::Request<axum::body::Body>| {
        let handle = Box::new(move |payload| -> RawResponse {
            let response = handler(payload);
            Box::pin(async move { response.await.map_err(Status::invalid_argument) })
        });
        unary(request.map(Body::new), MESSAGE_BYTES_MAX, handle).await
    };
    Router::new().route(path, post(serve))
}

pub(crate) async fn call(channel: Verified, payload: Bytes) -> Result<Bytes, InspectError> {
    call_path(channel, PATH, payload).await
}

impl UnaryClient {
    /// Calls the method at `path`, which the process at `address` serves with [`route`]. There is no timeout; drop the
    /// future to cancel.
    pub async fn call(&self, address: &str, path: &'static str, payload: Bytes) -> Result<Bytes, InspectError> {
        let channel = self.channel(address);
        call_path(
            channel.map_err(|error| InspectError::Failed(error.to_string()))?,
            path,
            payload,
        )
        .await
    }
}

async fn call_path(channel: Verified, path: &'static str, payload: Bytes) -> Result<Bytes, InspectError> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let ready = grpc.ready().await;
    ready.map_err(|error| InspectError::Failed(super::causes(&error)))?;
    let response = grpc.unary(Request::new(payload), PathAndQuery::from_static(path), Raw);
    match response.await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(InspectError::Unsupported),
        Err(status) => Err(InspectError::Failed(super::describe_status(&status))),
    }
}
