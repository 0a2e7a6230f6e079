//! Thanos's read protocol over gRPC: `thanos.Store`, `thanos.info.Info`, `thanos.Exemplars`, `thanos.Metadata`,
//! `thanos.Rules` and `thanos.Targets`.
//!
//! It is how processes read from each other, in both directions compatible with Thanos: [`routes`] serves any
//! [`SelectTenants`](model::select::SelectTenants), and [`StoreClient`] asks another process, ours or Thanos's. Chunks pass through as stored
//! if the caller can read them. The tenant travels in the metadata of a call, under the names that remote write uses for its headers.

mod message;
mod aggregate;
mod series;
mod convert;
mod metered;
pub mod inventory;
pub mod session;
mod server;
mod client;
mod reflect;
#[cfg(test)]
mod conformance;

pub use client::{ClientTls, EndpointInfo, SeriesStream, SessionStream, StoreClient};
pub use convert::selectors_to_query;
pub use reflect::add_reflection;
pub use series::{SeriesError, WireSeries};
pub use server::{Description, EncodeChunks, ParseSelectors, QueueTimer, StoreService, routes};

/// The metadata key under which the tenant travels, as Thanos writes it.
const TENANT_KEY: &str = "thanos-tenant";

/// Metadata key that marks a call from a Narthex process.
const NATIVE_KEY: &str = "narthex-client";

/// Response metadata in which a ring member lists the members that it knows.
pub const ROSTER_KEY: &str = "narthex-roster";

/// The header by which a StoreAPI response shows that it comes from Narthex.
const SERVER_KEY: &str = "narthex-store";

/// The method of read sessions between Narthex processes. Their payloads are in [`session`].
const SESSION_PATH: &str = "/narthex.v1.Reads/Session";

/// A request or response of a read session.
#[derive(prost::Message)]
struct SessionFrame {
    #[prost(bytes = "bytes", tag = "1")]
    payload: bytes::Bytes,
}

/// Announced in place of an empty label set. Thanos discards empty sets, and would then skip a store whose other sets
/// do not match a query, although the unlabelled data may.
const PLACEHOLDER_LABEL: (&str, &str) = ("__store__", "narthex");

/// Largest message that is taken. Thanos's store gateway puts all chunks of a series into one message, which may be large; ours are
/// about a megabyte.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
