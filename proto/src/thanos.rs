//! Thanos's gRPC read APIs: `thanos.Store`, `thanos.info.Info`, `thanos.Exemplars`, `thanos.Metadata`, `thanos.Rules`,
//! `thanos.Targets` and `thanos.Query`.
//!
//! Processes read from each other through these APIs, and both sides are compatible with Thanos. [`routes`] serves any
//! [`SelectTenants`](model::select::SelectTenants), and [`StoreClient`] queries a Narthex or Thanos process. Chunks are
//! sent as stored if the caller can read them. The tenant is sent in the call's metadata, under the same names as the
//! remote write headers.

mod message;
mod aggregate;
mod series;
mod convert;
mod metered;
pub mod inventory;
pub mod session;
mod plan;
mod query;
mod server;
mod client;
mod reflect;
#[cfg(test)]
mod conformance;

pub use client::{CallSession, ClientTls, EndpointInfo, ReadCall, SeriesStream, StoreClient};
pub use convert::selectors_to_query;
pub use message::ReplicaLabels;
pub use query::QueryEncoder;
pub use reflect::add_reflection;
pub use series::{SeriesError, WireSeries};
pub use server::{
    CallerScope, Description, EncodeChunks, ParseSelectors, QueryCall, QueryFailure, QueueTimer, StoreService, routes,
};

/// The metadata key of the tenant, as in Thanos.
const TENANT_KEY: &str = "thanos-tenant";

/// Metadata key that marks a call from a Narthex process.
const NATIVE_KEY: &str = "narthex-client";

/// The value of [`NATIVE_KEY`]. 0.2 sends `1`.
const NATIVE_VALUE: &str = "2";

/// Response metadata key under which a ring member lists the members that it knows.
pub const ROSTER_KEY: &str = "narthex-roster";

/// Metadata key that marks a call for the query of a rule.
const RULE_KEY: &str = "narthex-rule";

/// The header that marks a StoreAPI response as coming from Narthex.
const SERVER_KEY: &str = "narthex-store";

/// The value of [`SERVER_KEY`].
const SERVER_VALUE: &str = "2";

/// The method of read sessions between Narthex processes. Their payloads are in [`session`].
const SESSION_PATH: &str = "/narthex.v1.Reads/Session";

/// A request or response of a read session.
#[derive(prost::Message)]
struct SessionFrame {
    #[prost(bytes = "bytes", tag = "1")]
    payload: bytes::Bytes,
    /// The session's number within the call; 0 if it has the call to itself, and a failure ends the call. Only 0.5
    /// sends 0, until it has had a response from the server.
    #[prost(uint32, tag = "2")]
    session: u32,
    #[prost(enumeration = "FrameKind", tag = "3")]
    kind: i32,
    /// The gRPC status code of a response. After a failure, `payload` is the message and the session is closed.
    #[prost(int32, tag = "4")]
    code: i32,
    /// The ID of the kind of a failure.
    #[prost(bytes = "vec", optional, tag = "5")]
    error_kind: Option<Vec<u8>>,
}

/// What a request frame asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
enum FrameKind {
    Read = 0,
    Versions = 1,
    /// Cancels the session's requests and frees its state. It has no response.
    Close = 2,
}

/// The most sessions of one call.
const SESSIONS_MAX: usize = 64;

/// The label that the Info API announces in place of an empty label set. Thanos discards empty sets, and would then
/// skip a store whose other sets do not match a query, although the unlabelled data may match.
const PLACEHOLDER_LABEL: (&str, &str) = ("__store__", "narthex");

/// Maximum size of a received message. Thanos's store gateway puts all chunks of a series into one message, which can
/// be large; Narthex's messages are about a megabyte.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
