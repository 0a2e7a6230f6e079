//! Integration tests of the wire formats and the gRPC services.

#[cfg(feature = "grpc")]
mod push_session;
#[cfg(feature = "grpc")]
mod reflection;
#[cfg(feature = "grpc")]
mod releases;
mod remote_write;
