//! Unary calls with opaque payloads, for everything that ring members exchange except samples.

use super::{
    identity::{Verified, Verifier},
    raw::{Answering, Raw, unary, unimplemented},
    security::Security,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Code, Request, Status, body::Body, client::Grpc, codegen::Service, server::NamedService};

pub use super::topic::Topic;

/// Connections that are kept; more than any ring has members.
const CHANNELS_MAX: usize = 1_000;

/// Why a question got no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The other side was not reached.
    #[error("{0}")]
    Unreachable(String),
    /// The other side does not want to answer.
    #[error("{0}")]
    Refused(String),
}

/// Answers questions.
pub type Answerer = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

pub use UnaryClient as Asker;

/// Asks nodes by their address and keeps the connections.
#[derive(Debug)]
pub struct UnaryClient {
    security: Security,
    channels: Mutex<HashMap<String, Verified>>,
    verifier: Option<Arc<dyn Verifier>>,
    message_bytes_max: usize,
}

impl UnaryClient {
    /// Answers longer than `message_bytes_max` are refused.
    pub fn new(message_bytes_max: usize, security: Security) -> Self {
        Self {
            security,
            channels: Mutex::default(),
            verifier: None,
            message_bytes_max,
        }
    }

    /// Accepts only responses that pass `verifier`, and sends deletions only to processes that pass it.
    pub fn with_verifier(self, verifier: Arc<dyn Verifier>) -> Self {
        let verifier = Some(verifier);
        Self { verifier, ..self }
    }

    /// Asks the node at `address`. It waits as long as the connection lives; the caller gives up by dropping the future.
    pub async fn ask(&self, address: &str, topic: Topic, question: Bytes) -> Result<Bytes, AskError> {
        let channel = self.channel(address)?;
        if topic == Topic::Deletion && self.verifier.is_some() {
            let checked = channel.clone().ping().await.map_err(AskError::Unreachable)?;
            checked.map_err(AskError::Unreachable)?;
        }
        let mut grpc = Grpc::new(channel)
            .max_decoding_message_size(self.message_bytes_max)
            .max_encoding_message_size(self.message_bytes_max);
        grpc.ready()
            .await
            .map_err(|error| AskError::Unreachable(super::causes(&error)))?;
        let answer = grpc
            .unary(Request::new(question), PathAndQuery::from_static(topic.path()), Raw)
            .await;
        match answer {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) if status.code() == Code::InvalidArgument => {
                Err(AskError::Refused(status.message().to_owned()))
            }
            Err(status) => Err(AskError::Unreachable(super::said(&status))),
        }
    }

    pub(super) fn channel(&self, address: &str) -> Result<Verified, AskError> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let mut channel = Verified::new(super::channel(address, &self.security).map_err(AskError::Unreachable)?);
        if let Some(verifier) = &self.verifier {
            channel = channel.by(address, Arc::clone(verifier));
        }
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// The service that hands questions to an [`Answerer`] for each topic.
#[derive(Clone)]
pub struct AskService {
    answerers: Arc<[(Topic, Answerer)]>,
    message_bytes_max: usize,
}

impl AskService {
    /// Questions longer than `message_bytes_max` are refused.
    pub fn new(answerers: impl Into<Arc<[(Topic, Answerer)]>>, message_bytes_max: usize) -> Self {
        Self {
            answerers: answerers.into(),
            message_bytes_max,
        }
    }
}

impl NamedService for AskService {
    const NAME: &'static str = "narthex.v1.Members";
}

impl Service<http::Request<Body>> for AskService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let Some((_, answerer)) = self.answerers.iter().find(|(topic, _)| topic.path() == path) else {
            return Box::pin(unimplemented());
        };
        let (answerer, bytes_max) = (Arc::clone(answerer), self.message_bytes_max);
        Box::pin(async move {
            let ask = Box::new(move |question| -> Answering {
                let answer = answerer(question);
                Box::pin(async move { answer.await.map_err(Status::invalid_argument) })
            });
            Ok(unary(request, bytes_max, ask).await)
        })
    }
}
