//! Limits on the reads of a tenant.

use crate::tenant::Tenant;
use std::{sync::Arc, time::Duration};

/// What one read of a tenant may use. `None` leaves only the limits of the process.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct QueryLimits {
    /// `query_range_max_ms`: the time span that it reads, including the ranges of its selectors.
    pub range_max: Option<Duration>,
    /// `query_series_max`: the series that it selects.
    pub series_max: Option<u64>,
    /// `query_bytes_max`: the bytes of chunks and labels that it fetches.
    pub bytes_max: Option<u64>,
    /// `query_timeout_ms`: how long it runs.
    pub timeout: Option<Duration>,
    /// `blocked_queries`: a query is refused if one of these matches a part of its text.
    pub blocked: Arc<[BlockedQuery]>,
}

/// A pattern of queries that a tenant may not run.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BlockedQuery {
    /// Not anchored.
    pub pattern: regex::Regex,
    /// The operator's explanation, which the error repeats. It may be empty.
    pub reason: String,
}

impl BlockedQuery {
    /// Compiles `pattern`.
    pub fn new(pattern: &str, reason: &str) -> Result<Self, regex::Error> {
        let pattern = regex::RegexBuilder::new(pattern).dot_matches_new_line(true).build()?;
        let reason = reason.to_owned();
        Ok(Self { pattern, reason })
    }
}

/// Knows the current query limits of every tenant.
pub trait QueryLimitSource: Send + Sync {
    /// Called for each read, so it must be quick.
    fn query_limits(&self, tenant: &Tenant) -> QueryLimits;
}
