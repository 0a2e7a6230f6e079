//! What a query is, how it may end, and how it is stopped: the nouns of [`crate::engine`].

use crate::{ast::ParserOptions, value::Value};
use model::{
    cpu::give_way,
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

/// How an engine reads the language and bounds its work. The default is a Prometheus server without feature flags.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// How far an instant selector looks back for a sample.
    pub lookback_ms: i64,
    /// Samples that a query may hold at once; a histogram counts as several.
    pub samples_max: usize,
    /// Bytes that the series and the labels of a query may take, samples aside.
    pub bytes_max: usize,
    /// Step of subqueries that state none.
    pub subquery_step_ms: i64,
    /// Drop metric names at the end of a query instead of in each function.
    pub delayed_name_removal: bool,
    /// Take counter resets and beginnings from start timestamps.
    pub use_start_timestamps: bool,
    /// Tell counters by the label `__type__` instead of by the suffix of the name.
    pub type_and_unit_labels: bool,
    /// Accept experimental functions and aggregations.
    pub experimental_functions: bool,
    /// Accept arithmetic where a duration is expected.
    pub duration_expressions: bool,
    /// Accept `anchored` and `smoothed` selectors.
    pub extended_range_selectors: bool,
    /// Accept `fill`, `fill_left` and `fill_right`.
    pub fill_modifiers: bool,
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
            duration_expressions: true,
            extended_range_selectors: false,
            fill_modifiers: false,
        }
    }
}

impl EngineOptions {
    /// Every part of the language switched on, as the language test suite needs it. What a counter is, is told by names there.
    pub fn everything() -> Self {
        Self {
            delayed_name_removal: true,
            use_start_timestamps: true,
            experimental_functions: true,
            extended_range_selectors: true,
            fill_modifiers: true,
            ..Self::default()
        }
    }

    /// What the parser is to accept.
    pub fn parser_options(&self) -> ParserOptions {
        ParserOptions {
            experimental_functions: self.experimental_functions,
            duration_expressions: self.duration_expressions,
            extended_range_selectors: self.extended_range_selectors,
            fill_modifiers: self.fill_modifiers,
        }
    }
}

/// When to evaluate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Times {
    /// At one moment.
    Instant(Timestamp),
    /// At `start`, `start + step_ms`, … up to `end`.
    Range {
        /// First evaluation time.
        start: Timestamp,
        /// No evaluation after this time.
        end: Timestamp,
        /// Distance of evaluation times, positive.
        step_ms: i64,
    },
}

/// A question to the engine.
#[derive(Debug, Clone)]
pub struct Query {
    /// The expression.
    pub text: String,
    /// When to evaluate it.
    pub times: Times,
    /// Lookback instead of the engine's.
    pub lookback_ms: Option<i64>,
    /// Bound of samples instead of the engine's; the smaller one holds.
    pub samples_max: Option<usize>,
    /// Whether samples are counted at each step, which takes longer.
    pub stats_by_step: bool,
}

/// What a query cost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryStats {
    /// Samples that evaluation looked at; one that several steps look at counts for each of them.
    pub total_queryable_samples: u64,
    /// Samples that were read; one that several windows of a selector share counts once.
    pub samples_read: u64,
    /// Both at each step, if that was asked for.
    pub by_step: Vec<StepStats>,
    /// Most samples held at once.
    pub peak_samples: usize,
    /// Series that were selected.
    pub series: usize,
}

/// What a step of a query cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepStats {
    /// The step.
    pub at: Timestamp,
    /// As [`QueryStats::total_queryable_samples`].
    pub queryable_samples: u64,
    /// As [`QueryStats::samples_read`].
    pub samples_read: u64,
}

/// Keeps the value of a query charged to its budget and pools: whoever takes it out of its [`QueryResult`] keeps this as long.
#[derive(Debug, Clone, Default)]
pub struct Held(#[expect(dead_code, reason = "it is there to be dropped")] Option<Arc<dyn Any + Send + Sync>>);

impl Held {
    /// Until the last clone of this is gone, `charge` is not given back.
    pub(crate) fn by(charge: impl Any + Send + Sync) -> Self {
        Self(Some(Arc::new(charge)))
    }
}

/// The answer to a [`Query`].
#[derive(Debug, Clone)]
pub struct QueryResult {
    /// What the expression evaluates to.
    pub value: Value,
    /// What makes the value doubtful or incomplete.
    pub warnings: Vec<String>,
    /// What may be worth knowing about the value.
    pub infos: Vec<String>,
    /// What the query cost.
    pub stats: QueryStats,
    /// Keeps the value charged to the query's budget and pools; to be kept as long as the value.
    pub held: Held,
}

/// Why a query has no answer. The texts are those of Prometheus.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The expression is not PromQL, or its types do not fit.
    #[error("{0}")]
    Parse(String),
    /// The expression cannot be evaluated on this data.
    #[error("{0}")]
    Execution(String),
    /// More samples than a query may hold.
    #[error("query processing would load too many samples into memory in query execution")]
    TooManySamples,
    /// More bytes of series and labels than a query may hold.
    #[error(
        "query processing would hold more than {0} bytes of series and labels in memory; select fewer series or make shorter labels"
    )]
    TooManyBytes(usize),
    /// All queries together hold more than they may; the query may be asked again. Says whose, and the bound.
    #[error("{0}")]
    PoolExhausted(String),
    /// Time was up; says during what.
    #[error("query timed out in {0}")]
    Timeout(String),
    /// Nobody waits for the answer any more; says during what.
    #[error("query was canceled in {0}")]
    Canceled(String),
    /// Samples could not be read.
    #[error("{}", select_message(.0))]
    Select(#[from] SelectError),
    /// The engine is at fault.
    #[error("unexpected error: {0}")]
    Internal(String),
}

/// Refusals for memory start with the same words wherever they come from.
fn select_message(error: &SelectError) -> String {
    match error {
        SelectError::Limit(text) if quota::is_refusal(text) => text.clone(),
        _ => format!("expanding series: {error}"),
    }
}

impl From<TooCostly> for QueryError {
    fn from(error: TooCostly) -> Self {
        Self::Execution(error.to_string())
    }
}

impl From<Refusal> for QueryError {
    fn from(refusal: Refusal) -> Self {
        match refusal.is_temporary() {
            true => Self::PoolExhausted(refusal.to_string()),
            false => Self::Select(refusal.into()),
        }
    }
}

/// Bytes that a sample takes in memory: a float and its time.
pub const SAMPLE_BYTES: usize = 16;

/// A bound on what several queries hold together: those of a tenant, or all of a process. It is told in samples; series, labels and
/// answers on their way to clients count by their bytes.
#[derive(Debug)]
pub struct Pool {
    name: String,
    pub(crate) bytes: memory::Pool,
}

impl Pool {
    /// A pool of `samples_max` samples; `name` says in errors whose it is.
    pub fn new(name: impl Into<String>, samples_max: usize) -> Arc<Self> {
        Arc::new(Self {
            name: name.into(),
            bytes: memory::Pool::new(samples_max.saturating_mul(SAMPLE_BYTES)),
        })
    }

    /// Samples that are held now, or what takes as much memory.
    pub fn samples(&self) -> usize {
        self.bytes.used().div_ceil(SAMPLE_BYTES)
    }

    pub(crate) fn check(&self) -> Result<(), QueryError> {
        if self.bytes.used() > self.bytes.max() {
            return Err(QueryError::PoolExhausted(format!(
                "all queries of {} together would hold more than {} samples in memory; try again later",
                self.name,
                self.bytes.max() / SAMPLE_BYTES
            )));
        }
        Ok(())
    }
}

/// What something beside queries takes from their pools; given back when dropped.
#[derive(Debug)]
pub struct Claim {
    pools: Vec<Arc<Pool>>,
    lease: Option<Arc<Lease>>,
    bytes: usize,
}

impl Claim {
    /// An empty claim on `pools` and on the [current read](quota::current).
    pub fn new(pools: Vec<Arc<Pool>>) -> Self {
        Self {
            pools,
            lease: quota::current(),
            bytes: 0,
        }
    }

    /// Takes `bytes` in all, more or fewer than before, or says why there is no room for them.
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

/// Stops an evaluation from outside. Clones share their state; every long loop looks at it.
#[derive(Clone)]
pub struct Cancel {
    canceled: Arc<AtomicBool>,
    timed_out: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Cancel {
    /// A switch that also stops the evaluation as soon as `timed_out` says so.
    pub fn new(timed_out: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            canceled: Arc::default(),
            timed_out: Arc::new(timed_out),
        }
    }

    /// A switch without a deadline.
    pub fn never() -> Self {
        Self::new(|| false)
    }

    /// Stops the evaluation soon.
    pub fn cancel(&self) {
        self.canceled.store(true, Ordering::Relaxed);
    }

    /// Fails when the evaluation should stop. Where it could stop it can also wait, so others are offered the processor here.
    pub fn check(&self) -> Result<(), QueryError> {
        give_way();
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
    fn a_canceled_or_late_evaluation_says_which() {
        let cancel = Cancel::never();
        assert_eq!(cancel.check(), Ok(()));
        cancel.clone().cancel();
        assert_eq!(
            cancel.check().unwrap_err().to_string(),
            "query was canceled in expression evaluation"
        );
        let late = Cancel::new(|| true).check().unwrap_err();
        assert_eq!(late.to_string(), "query timed out in expression evaluation");
    }
}
