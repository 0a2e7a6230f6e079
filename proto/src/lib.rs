//! Wire formats: remote write 1.0 and 2.0, remote read, size-limited decompression, push sessions and Thanos's gRPC
//! APIs.
//!
//! The hot path, remote write, is decoded by hand and in place. A generated decoder would allocate every label of every
//! sample, which costs more than all the receiver's other work.
//!
//! Modules are listed in reading order; a module imports only from those above it.
#![warn(missing_docs)]

mod snappy;
pub mod compression;
pub mod protobuf;
pub mod histogram;
pub mod remote_write;
pub mod remote_read;
pub mod push;
#[cfg(feature = "grpc")]
pub mod exposition;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "grpc")]
pub mod peer;
#[cfg(feature = "grpc")]
pub mod thanos;
