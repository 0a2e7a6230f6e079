//! Starts, queries and measures real servers, for tests and benchmarks.

pub mod clock;
pub mod wait;
pub mod http;
pub mod meter;
pub mod api;
pub mod probe;
mod ports;
pub mod process;
pub mod s3;
pub(crate) mod slow_bucket;
