//! What each metric costs, who reads it, and what could be saved.
//!
//! Reads are recorded by metric name where a query is parsed, so it does not matter whether a cache or another process
//! supplies the result. Costs are not recorded: a report scans the active series, which keeps the write path free of
//! this work.

mod record;
mod reads;
pub mod mentions;
mod templates;
mod retention;
mod tracker;
mod file;
mod bucket;
mod sharing;
mod source;
pub(crate) mod cost;
mod metrics;
mod advice;
pub(crate) mod report;

pub use advice::drop_rule;
pub use metrics::TeamMetrics;
pub(crate) use reads::Reader;
pub use templates::template_queries;
pub(crate) use tracker::Observer;
pub use tracker::{Tracker, UsageSettings};

/// The request header by which a separate ruler marks its queries as those of rules.
pub const RULE_HEADER: &str = "x-narthex-rule";

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

#[cfg(test)]
mod tests;
