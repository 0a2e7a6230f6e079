//! Reads in which each series is transferred once, or aggregated by a process that holds it.

mod worker;
mod holder;
mod coverage;
mod coordinator;

pub(super) use coordinator::{Outcome, aggregation};
pub use worker::Scans;
