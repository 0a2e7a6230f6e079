//! The write APIs: decoding, validation, limits, placement and replication.
//!
//! [`api::http`] reads the body and calls [`Receiver::ingest`], which checks the headers, resolves cached series,
//! validates new ones, pushes the batch and builds the response.
//!
//! A module imports only from those above it.
#![warn(missing_docs)]

pub mod settings;
mod rejections;
mod metrics;
pub mod limits;
mod resources;
pub mod senders;
pub mod series;
pub mod ring;
mod decode;
pub mod replicate;
pub mod deltas;
mod write;
pub mod api;
pub mod pushgateway;

pub use resources::MERGED_RESOURCES;
pub use settings::{LabelLimits, ReceiverSettings};
pub use write::protocol::Protocol;
pub use write::response::WriteResponse;
pub use write::{Ingested, Receiver, ReceiverParts, WriteRequest};
