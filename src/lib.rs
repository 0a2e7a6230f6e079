//! The `narthex` binary: settings, listeners, operator routes, wiring and tools.
//!
//! Only this crate parses the command line, binds sockets and provides the real clock, disk and network ([`mod@env`]).
//! A module imports only from those above it.

mod memory;
mod supervisor;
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

pub use config::Role;

// Re-exports that keep the module paths of earlier releases working.
#[doc(hidden)]
pub use config::{reload as watch, role};
#[doc(hidden)]
pub use membership::{limits, readers as members};
#[doc(hidden)]
pub use ops::{admin, banner, metrics, status};
#[doc(hidden)]
pub use server as serve;
#[doc(hidden)]
pub use server::{auth as web, grpc_tls as between, tenancy, tls};
#[doc(hidden)]
pub use settings::{bucket as objstore, endpoints as discover, ring};
