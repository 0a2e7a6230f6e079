//! The write APIs: decoding, validation, limits, placement, replication.
//!
//! A request passes through the modules in the order in which they are listed: [`http`] takes the body and calls
//! [`Receiver::ingest`], which negotiates, gathers series into a batch by routes it already knows, admits the new ones,
//! pushes, and answers.
//!
//! A module imports only from those above it.
#![warn(missing_docs)]

pub mod settings;
mod metrics;
pub mod limits;
mod rejections;
pub mod senders;
pub mod series;
pub mod ring;
mod decode;
pub mod replicate;
pub mod deltas;
mod resources;
mod write;
pub mod api;
pub mod pushgateway;

pub use resources::MERGED_RESOURCES;
pub use settings::{LabelLimits, ReceiverSettings};
pub use write::protocol::Protocol;
pub use write::response::WriteAnswer;
pub use write::{Ingested, Receiver, WriteRequest};

// Released module paths.
pub use api::http;
pub use api::thanos;
pub use replicate::transport as reach;
pub use series::relabel;
pub use series::rewrite as shape;
