//! Integration tests of the wire formats and the gRPC services.

#[cfg(feature = "grpc")]
mod push_session;
#[cfg(feature = "grpc")]
mod reflection;
mod remote_write;
