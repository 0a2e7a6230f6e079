//! The `narthex` binary: settings, listeners, operator routes, wiring and tools.
//!
//! Only this crate parses the command line, binds sockets and provides the real clock, disk and network ([`mod@env`]).
//! A module imports only from those above it.

pub mod allocator;
mod memory;
mod supervisor;
mod metric_labels;
pub mod env;
mod data_format;
pub mod settings;
mod budget;
mod notices;
mod backup_guard;
mod backup;
mod mimir;
pub mod server;
pub mod ops;
pub mod assemble;
pub mod tools;
pub mod cli;

pub use config::Role;
