//! Decoders of the push protocols other than remote write: OTLP metrics, Prometheus and OpenMetrics text, and Influx
//! line protocol.
//!
//! Decoding has two steps. A [`Cursor`] walks the body in place and passes every sample to a `Sink`, with a hash of
//! the bytes that identify its series. The sink requests the labels from the [`Document`] only if the hash is new, so a
//! known series needs no allocation or label parsing.
//!
//! A module imports only from those above it.
#![warn(missing_docs)]

pub mod sink;
pub mod text;
pub mod exposition;
pub mod otlp;
mod document;
#[cfg(test)]
mod tests;

pub use document::{Cursor, Document};
