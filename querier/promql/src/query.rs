//! The types used by [`crate::engine`]: options, queries, results, errors, memory pools and cancellation.

use crate::{
    ast::{ParserOptions, Quoting},
    value::Value,
};
use model::{
    cpu::yield_if_due,
    error::{ErrorKind, Fault, Warning},
    matcher::TooCostly,
    memory,
    quota::{self, Lease, Refusal},
    select::SelectError,
    time::Timestamp,
};
use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The language features and limits of an engine. The defaults match a Prometheus server without feature flags.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// How far an instant selector looks back for a sample.
    pub lookback_ms: i64,
    /// Maximum number of samples that a query may hold at once. A histogram counts as several.
    pub samples_max: usize,
    /// Maximum bytes of a query's series and labels, excluding samples.
    pub bytes_max: usize,
    /// Default step for subqueries that do not specify one.
    pub subquery_step_ms: i64,
    /// Drop metric names at the end of a query instead of in each function.
    pub delayed_name_removal: bool,
    /// Use start timestamps to detect counter starts and resets.
    pub use_start_timestamps: bool,
    /// Recognise counters by the `__type__` label instead of the name's suffix.
    pub type_and_unit_labels: bool,
    /// Accept experimental functions and aggregations.
    pub experimental_functions: bool,
    /// Accept `fill`, `fill_left` and `fill_right`.
    pub fill_modifiers: bool,
    /// How parsed expressions print their names.
    pub quoting: Quoting,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            lookback_ms: 300_000,
            samples_max: 50_000_000,
            bytes_max: 1 << 30,
            subquery_step_ms: 60_000,
            delayed_name_removal: false,
            use_start_timestamps: false,
            type_and_unit_labels: false,
            experimental_functions: false,
            fill_modifiers: false,
            quoting: Quoting::Portable,
        }
    }
}

impl EngineOptions {
    /// Returns options with all language features enabled, as the language test suite requires. Counters are still
    /// recognised by their metric name, not by the `__type__` label.
    pub fn everything() -> Self {
        Self {
            delayed_name_removal: true,
            use_start_timestamps: true,
            experimental_functions: true,
            fill_modifiers: true,
            ..Self::default()
        }
    }

    /// Returns the parser options that correspond to these engine options.
    pub fn parser_options(&self) -> ParserOptions {
        ParserOptions {
            experimental_functions: self.experimental_functions,
            fill_modifiers: self.fill_modifiers,
            quoting: self.quoting,
        }
    }
}

/// The evaluation times of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Times {
    /// An instant query at this time.
    Instant(Timestamp),
    /// A range query at `start`, `start + step_ms`, … up to `end`.
    Range {
        /// First evaluation time.
        start: Timestamp,
        /// Latest possible evaluation time, inclusive.
        end: Timestamp,
        /// Interval between evaluations; must be positive.
        step_ms: i64,
    },
}

/// A query to evaluate.
#[derive(Debug, Clone)]
pub struct Query {
    /// The PromQL expression.
    pub text: String,
    /// The evaluation times.
    pub times: Times,
    /// Overrides the engine's lookback.
    pub lookback_ms: Option<i64>,
    /// Overrides [`EngineOptions::use_start_timestamps`].
    pub use_start_timestamps: Option<bool>,
    /// A sample limit for this query. The lower of this and the engine's limit applies.
    pub samples_max: Option<usize>,
    /// Whether to collect per-step statistics, which slows evaluation.
    pub stats_by_step: bool,
}

/// Statistics of a query.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryStats {
    /// Samples that evaluation processed. A sample used by several steps counts once for each.
    pub total_queryable_samples: u64,
    /// Samples read from the source. A sample in several windows of one selector counts once.
    pub samples_read: u64,
    /// Per-step counts; empty unless [`Query::stats_by_step`] was set.
    pub by_step: Vec<StepStats>,
    /// Peak number of samples held at once.
    pub peak_samples: usize,
    /// Number of series selected.
    pub series: usize,
}

/// Statistics of one step of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepStats {
    /// The evaluation time.
    pub at: Timestamp,
    /// This step's share of [`QueryStats::total_queryable_samples`].
    pub queryable_samples: u64,
    /// This step's share of [`QueryStats::samples_read`].
    pub samples_read: u64,
}

/// A guard that keeps a query's value charged to its budget and pools. A caller that moves the value out of its
/// [`QueryResult`] must keep the guard for as long as the value.
#[derive(Debug, Clone, Default)]
pub struct Held(#[expect(dead_code, reason = "it is there to be dropped")] Option<Arc<dyn Any + Send + Sync>>);

impl Held {
    /// Keeps `charge` alive until the last clone of the guard is dropped.
    pub(crate) fn by(charge: impl Any + Send + Sync) -> Self {
        Self(Some(Arc::new(charge)))
    }
}

/// The result of a [`Query`].
#[derive(Debug, Clone)]
pub struct QueryResult {
    /// The value of the expression.
    pub value: Value,
    /// Reasons why the value may be wrong or incomplete.
    pub warnings: Vec<Warning>,
    /// Informational annotations.
    pub infos: Vec<Warning>,
    /// Sample and series counts.
    pub stats: QueryStats,
    /// Keeps `value` charged to the query's budget and pools. Keep it for as long as the value.
    pub held: Held,
}

/// The failure of a query. Messages match those of Prometheus where it has the same error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The expression has a syntax or type error.
    #[error("{0}")]
    Parse(Fault),
    /// The expression cannot be evaluated on this data.
    #[error("{0}")]
    Execution(Fault),
    /// The query exceeded its sample limit.
    #[error("query processing would load too many samples into memory in query execution")]
    TooManySamples,
    /// The query exceeded this limit on the bytes of series and labels.
    #[error(
        "query processing would hold more than {0} bytes of series and labels in memory; select fewer series or make shorter labels"
    )]
    TooManyBytes(usize),
    /// A memory limit shared with other queries was exceeded; a retry may succeed. The message names the limit.
    #[error("{0}")]
    PoolExhausted(Fault),
    /// The query timed out in the named phase.
    #[error("query timed out in {0}")]
    Timeout(String),
    /// The caller canceled the query in the named phase.
    #[error("query was canceled in {0}")]
    Canceled(String),
    /// The source failed to return series or samples.
    #[error("{}", select_message(.0))]
    Select(#[from] SelectError),
    /// A bug in the engine.
    #[error("unexpected error: {0}")]
    Internal(String),
}

impl QueryError {
    /// Creates a [`Self::Execution`].
    pub fn execution(fault: impl Into<Fault>) -> Self {
        Self::Execution(fault.into())
    }
}

impl From<QueryError> for Fault {
    fn from(error: QueryError) -> Self {
        let text = error.to_string();
        match error {
            QueryError::Parse(fault) | QueryError::Execution(fault) | QueryError::PoolExhausted(fault) => fault,
            QueryError::Select(error) => Fault { text, ..error.into() },
            _ => text.into(),
        }
    }
}

/// Formats an error from a series source. An error about the memory quota gets no prefix, so that it reads the same
/// whether a source or the engine raised it.
fn select_message(error: &SelectError) -> String {
    match error {
        SelectError::Limit(fault) if fault.kind.is_memory() && fault.source.is_none() => fault.text.clone(),
        _ => format!("expanding series: {error}"),
    }
}

impl From<TooCostly> for QueryError {
    fn from(error: TooCostly) -> Self {
        Self::execution(error.to_string())
    }
}

impl From<Refusal> for QueryError {
    fn from(refusal: Refusal) -> Self {
        match refusal.is_temporary() {
            true => Self::PoolExhausted(refusal.into()),
            false => Self::Select(refusal.into()),
        }
    }
}

/// Size of a sample in memory: a float and its timestamp.
pub const SAMPLE_BYTES: usize = 16;

/// A memory limit shared by several queries, such as those of one tenant or of the whole process. It is expressed in
/// samples; series, labels and responses in flight count by their size, at [`SAMPLE_BYTES`] per sample.
#[derive(Debug)]
pub struct Pool {
    name: String,
    pub(crate) bytes: memory::Pool,
}

impl Pool {
    /// Creates a pool of `samples_max` samples. `name` identifies its owner in errors.
    pub fn new(name: impl Into<String>, samples_max: usize) -> Arc<Self> {
        Arc::new(Self {
            name: name.into(),
            bytes: memory::Pool::new(samples_max.saturating_mul(SAMPLE_BYTES)),
        })
    }

    /// Returns the memory in use, in samples.
    pub fn samples(&self) -> usize {
        self.bytes.used().div_ceil(SAMPLE_BYTES)
    }

    pub(crate) fn check(&self) -> Result<(), QueryError> {
        if self.bytes.used() > self.bytes.max() {
            return Err(QueryError::PoolExhausted(ErrorKind::Overload.because(format!(
                "all queries of {} together would hold more than {} samples in memory; try again later",
                self.name,
                self.bytes.max() / SAMPLE_BYTES
            ))));
        }
        Ok(())
    }
}

/// A reservation in the query pools for memory held outside the engine. Released on drop.
#[derive(Debug)]
pub struct Claim {
    pools: Vec<Arc<Pool>>,
    lease: Option<Arc<Lease>>,
    bytes: usize,
}

impl Claim {
    /// Creates a reservation of zero bytes in `pools` and in the memory lease of the [current read](quota::current).
    pub fn new(pools: Vec<Arc<Pool>>) -> Self {
        Self {
            pools,
            lease: quota::current(),
            bytes: 0,
        }
    }

    /// Grows or shrinks this reservation to `bytes`. Fails if that exceeds a limit.
    pub fn set(&mut self, bytes: usize) -> Result<(), QueryError> {
        for pool in &self.pools {
            pool.bytes.add(bytes);
            pool.bytes.release(self.bytes);
        }
        let before = std::mem::replace(&mut self.bytes, bytes);
        match &self.lease {
            Some(lease) if bytes > before => lease.add(bytes - before)?,
            Some(lease) => lease.release(before - bytes),
            None => {}
        }
        self.pools.iter().try_for_each(|pool| pool.check())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.pools.iter().for_each(|pool| pool.bytes.release(self.bytes));
        self.lease.iter().for_each(|lease| lease.release(self.bytes));
    }
}

/// A cancellation token for an evaluation. Clones share their state, and every long loop checks it.
#[derive(Clone)]
pub struct Cancel {
    canceled: Arc<AtomicBool>,
    timed_out: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Cancel {
    /// Creates a token that also stops the evaluation once `timed_out` returns true.
    pub fn new(timed_out: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            canceled: Arc::default(),
            timed_out: Arc::new(timed_out),
        }
    }

    /// Creates a token without a deadline.
    pub fn never() -> Self {
        Self::new(|| false)
    }

    /// Makes the evaluation stop at its next check.
    pub fn cancel(&self) {
        self.canceled.store(true, Ordering::Relaxed);
    }

    /// Fails if the query was canceled or has timed out. Also offers the CPU to other threads, since any cancellation
    /// point is a safe place to pause.
    pub fn check(&self) -> Result<(), QueryError> {
        yield_if_due();
        if self.canceled.load(Ordering::Relaxed) {
            return Err(QueryError::Canceled("expression evaluation".into()));
        }
        if (self.timed_out)() {
            return Err(QueryError::Timeout("expression evaluation".into()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_check_distinguishes_cancellation_from_timeout() {
        let cancel = Cancel::never();
        assert_eq!(cancel.check(), Ok(()));
        cancel.clone().cancel();
        assert_eq!(
            cancel.check().unwrap_err().to_string(),
            "query was canceled in expression evaluation"
        );
        let timeout = Cancel::new(|| true).check().unwrap_err();
        assert_eq!(timeout.to_string(), "query timed out in expression evaluation");
    }
}
