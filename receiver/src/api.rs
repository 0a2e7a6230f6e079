//! The endpoints that accept writes.

pub mod http;
pub mod text;
pub mod otlp;
pub mod refusals;
pub mod thanos;
pub mod capnproto;
