//! The core types and traits of Narthex, without I/O or wire formats.
//!
//! Whatever accepts samples implements [`push::Push`], whatever returns them implements [`select::Select`], and deletions
//! go through [`admin::Administer`]. The clock, files, randomness and tasks are injected through [`mod@env`], so that
//! tests and the simulation can replace them.
//!
//! Modules are listed in reading order; a module imports only from those above it.
#![warn(missing_docs)]

pub mod error;
pub mod time;
pub mod backoff;
pub mod tenant;
pub mod memory;
pub mod env;
pub mod trace;
mod metrics;
pub mod quota;
pub mod cpu;
pub mod label;
pub mod identity;
pub mod stale;
pub mod histogram;
pub mod sample;
pub mod metadata;
pub mod matcher;
pub mod access;
pub mod glob;
pub mod relabel;
pub mod external;
pub mod verdict;
pub mod push;
pub mod slots;
pub mod select;
pub mod admin;
pub mod rules;
pub mod limits;
pub mod admission;
