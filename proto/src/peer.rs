//! Requests between nodes, other than the streams of samples.
//!
//! Each [`Topic`] is a unary method of `narthex.v1.Peer`. A process that does not serve it, because of its role or its
//! release, responds with `UNIMPLEMENTED`, which the caller sees as [`Error::Unsupported`].

mod client;
mod server;
#[cfg(test)]
mod tests;

pub use crate::grpc::unary::MESSAGE_BYTES_MAX;
pub use client::Client;
pub use server::Handlers;

use crate::grpc::unary::Kind;
use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use std::time::Duration;

/// How long a caller waits for a response, unless the method has a timeout of its own.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// The path of a method, up to its name.
const SERVICE: &str = "/narthex.v1.Peer/";

/// A JSON request with a JSON reply. Both may gain fields that have a default.
pub trait Topic: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The topic's name on the wire.
    const NAME: &'static str;
    /// How a [`Client`] sends it.
    const METHOD: Method = Method::new(Self::NAME);
    /// The reply of one process.
    type Reply: Serialize + DeserializeOwned + Send;

    /// How this request is sent, if that depends on its content.
    fn method(&self) -> Method {
        Self::METHOD
    }
}

/// The name and options of a request. Components with an encoding of their own use it without a [`Topic`].
#[derive(Debug, Clone, Copy)]
pub struct Method {
    name: &'static str,
    timeout: Duration,
    kind: Kind,
}

impl Method {
    /// A method with the default [`TIMEOUT`].
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            timeout: TIMEOUT,
            kind: Kind::Plain,
        }
    }

    /// Replaces the timeout.
    pub const fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes a client with a verifier check the recipient's identity before it sends the request.
    pub const fn destructive(mut self) -> Self {
        self.kind = Kind::Destructive;
        self
    }

    /// Marks a request that idle members send too, and for which no connection stays open.
    pub const fn periodic(mut self) -> Self {
        self.kind = Kind::Periodic;
        self
    }
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The process does not serve the method.
    #[error("it does not support this request: it has another role, or runs Thanos")]
    Unsupported,
    /// The process rejected the request, or its handler failed.
    #[error("{0}")]
    Refused(String),
    /// No valid response came from the expected process in time.
    #[error("{0}")]
    Unreachable(String),
}

fn encode(message: &impl Serialize) -> Result<Bytes, String> {
    let json = serde_json::to_vec(message);
    json.map(Bytes::from).map_err(|error| error.to_string())
}
