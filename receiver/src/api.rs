//! The endpoints that accept writes.

pub mod thanos;
pub mod http;
pub mod text;
pub mod otlp;
pub mod capnproto;
