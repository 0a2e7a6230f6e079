//! Limits on the reads of a tenant.

use crate::tenant::Tenant;
use std::{sync::Arc, time::Duration};

/// Per-tenant limits on a single read request. Where a limit is `None`, only the process-wide limit applies.
#[derive(Debug, Clone, Default)]
pub struct QueryLimits {
    /// `query_range_max_ms`: the maximum time span of a read, including the ranges of its selectors.
    pub range_max: Option<Duration>,
    /// `query_series_max`: the maximum number of selected series.
    pub series_max: Option<u64>,
    /// `query_bytes_max`: the maximum bytes of chunks and labels fetched.
    pub bytes_max: Option<u64>,
    /// `query_timeout_ms`: the maximum running time.
    pub timeout: Option<Duration>,
    /// `blocked_queries`: a query is refused if one of these matches a part of its text.
    pub blocked: Arc<[BlockedQuery]>,
}

/// A pattern of queries that a tenant may not run.
#[derive(Debug, Clone)]
pub struct BlockedQuery {
    /// The unanchored pattern that is searched for in the query text.
    pub pattern: regex::Regex,
    /// The operator's reason for blocking the query, included in the error message. It may be empty.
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

/// Provides the current query limits of every tenant.
pub trait QueryLimitSource: Send + Sync {
    /// Returns the tenant's limits. It is called for each read, so it must be fast.
    fn query_limits(&self, tenant: &Tenant) -> QueryLimits;

    /// Returns the limits of the tenant's rules, which by default are those of its queries.
    fn rule_limits(&self, tenant: &Tenant) -> QueryLimits {
        self.query_limits(tenant)
    }
}
