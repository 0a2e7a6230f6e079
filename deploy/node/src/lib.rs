//! The `narthex` binary: settings, listeners, operator routes, wiring and tools.
//!
//! Only this crate parses the command line, binds sockets and provides the real clock, disk and network ([`env`]).
//! A module imports only from those above it.

mod memory;
pub mod env;
mod data_format;
pub mod settings;
mod budget;
pub mod server;
pub mod ops;
pub mod assemble;
mod backup;
pub mod tools;
pub mod cli;

// Released module paths.
pub use config::{reload as watch, role};
pub use membership::{limits, readers as members};
pub use ops::{admin, banner, metrics, status};
pub use server as serve;
pub use server::{auth as web, grpc_tls as between, tenancy, tls};
pub use settings::{bucket as objstore, endpoints as discover, ring};
