//! Load generator, write ledger and side-by-side benchmarks.
//!
//! This crate starts servers as processes and uses only their public HTTP APIs, so the same code drives Narthex,
//! Prometheus and VictoriaMetrics.
//!
//! Modules are listed in reading order; a module imports only from those above it.
#![warn(missing_docs)]
// The load generator and its tests use real time, sockets, threads and processes.
#![expect(clippy::disallowed_methods, reason = "this crate measures real servers from outside")]

pub mod workload;
pub mod harness;
pub mod driver;
pub mod benchmark;
pub mod command;

/// Version of this crate, which is that of Narthex.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
