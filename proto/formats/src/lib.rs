//! Decoders of the push protocols other than remote write: OTLP metrics, Prometheus and OpenMetrics text, and Influx
//! line protocol.
//!
//! Each works in two steps. A [`Cursor`] walks the body in place and gives every sample to a [`Sink`], with a hash of
//! the bytes that identify its series. Only if the sink does not know that hash does it ask the [`Document`] for the
//! labels. So a known series costs no allocation, and its labels are not parsed.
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
