//! OTLP metrics, translated to series as Prometheus 3 does.
//!
//! The hot path reads the protobuf in place, because a generated decoder allocates every attribute of every point. The
//! types of `opentelemetry-proto` decode the attributes of new series and the exemplars, and encode the responses.

mod options;
mod names;
mod attributes;
mod instance;
mod source;
mod point;
mod index;
mod histogram;
mod labels;
mod walk;
pub mod json;
pub mod response;

pub use index::is_export;
pub use opentelemetry_proto::{tonic as messages, transform};
pub use options::{Delta, Options, Promoted};
pub use prost::Message;
pub use source::Fingerprint;
pub use walk::Document;
pub(crate) use {labels::TARGET_INFO, walk::Cursor};
