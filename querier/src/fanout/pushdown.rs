//! Reads in which each series is transferred once, or aggregated by a process that holds it.

mod worker;
mod holder;
mod coverage;
mod window;
mod coordinator;
mod open;

pub(super) use open::{aggregation, periods};
pub use worker::Scans;
