//! The query plan: the expression tree with all times resolved, and the list of selections to load.
//!
//! The engine builds it once per query ([`Plan::new`]) and loads the selections; `operator` evaluates the nodes. In a
//! plan, durations and `@` are plain milliseconds, parentheses are removed, and step-invariant subtrees are marked.

mod time;
mod needed;
mod build;
mod operand;
mod reduction;

pub(crate) use needed::is_range_function;
pub(crate) use operand::Join;
pub(crate) use reduction::{Fold, Names, Reduction};
pub(crate) use time::{Grid, Shift, Span as TimeSpan, subquery_grid};

use crate::{
    ast::{AggregateOp, BinaryOp, Extension, Function, Matching, Span, StringLiteral, ValueType},
    query::QueryError,
};
use model::{
    matcher::Matcher,
    select::Hints,
    time::{TimeRange, Timestamp},
};

/// A planned query, ready to be loaded.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The expression to evaluate.
    pub(crate) root: Node,
    /// The type of the result.
    pub(crate) value_type: ValueType,
    /// The evaluation steps.
    pub(crate) grid: Grid,
    /// Distinct selections that nodes refer to by index.
    pub(crate) selections: Vec<Selection>,
    /// See [`PlanOptions::delayed_name_removal`].
    delayed_name_removal: bool,
}

/// A set of series to request from the source.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    /// The label matchers, all of which must match.
    pub(crate) matchers: Vec<Matcher>,
    /// The time range of samples needed.
    pub(crate) range: TimeRange,
    /// Tells the source how the samples will be used.
    pub(crate) hints: Hints,
    /// Whether only the count and sum of histograms are needed, so that buckets can be dropped on read.
    pub(crate) stats_only: bool,
    /// If set, loading only the labels listed in `hints` is valid only when all selected series belong to one metric.
    /// If they do not, the selection is read again with all labels.
    pub(crate) one_metric: bool,
}

/// A node of the plan.
#[derive(Debug)]
pub(crate) struct Node {
    /// Position in the query.
    pub(crate) span: Span,
    /// The operation.
    pub(crate) kind: Kind,
}

/// The operation of a plan node.
#[derive(Debug)]
pub(crate) enum Kind {
    /// A number literal or constant.
    Number(f64),
    /// A string literal.
    Text(StringLiteral),
    /// An instant vector selector.
    Instant(Instant),
    /// A range vector selector.
    Window(Window),
    /// A subquery.
    Subquery(Box<Subquery>),
    /// A function call.
    Call(Call),
    /// A call of `info()`.
    Info(Box<Info>),
    /// An aggregation.
    Aggregate(Box<Aggregate>),
    /// A binary operation.
    Binary(Box<Binary>),
    /// Unary minus.
    Negate(Box<Node>),
    /// `+vector`. Returns the operand unchanged, but has its own position in annotations, and `absent` does not treat
    /// it as a selector.
    Plus(Box<Node>),
    /// A step-invariant subtree, evaluated only at the first step.
    Invariant(Box<Node>),
}

/// An instant vector selector.
#[derive(Debug)]
pub(crate) struct Instant {
    /// Index in [`Plan::selections`].
    pub(crate) selection: usize,
    /// The `offset` and `@` modifiers.
    pub(crate) shift: Shift,
    /// Whether the selector has the `smoothed` modifier, which interpolates values between samples.
    pub(crate) smoothed: bool,
    /// The part of each sample that is returned.
    pub(crate) yields: Yield,
    /// The matchers, from which `absent` derives its labels.
    pub(crate) matchers: Vec<Matcher>,
}

/// The part of a sample that an instant selector returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Yield {
    /// The value.
    Value,
    /// The timestamp, for `timestamp()` applied directly to a selector.
    Timestamp,
    /// The start timestamp, for `start_timestamp()` applied directly to a selector.
    Start,
}

/// A range vector selector.
#[derive(Debug)]
pub(crate) struct Window {
    /// Index in [`Plan::selections`].
    pub(crate) selection: usize,
    /// The `offset` and `@` modifiers.
    pub(crate) shift: Shift,
    /// Width of the window.
    pub(crate) range_ms: i64,
    /// The `anchored` or `smoothed` modifier.
    pub(crate) extension: Option<Extension>,
    /// The matchers, from which `absent_over_time` derives its labels.
    pub(crate) matchers: Vec<Matcher>,
}

/// A subquery: an expression evaluated at regular steps over a window.
#[derive(Debug)]
pub(crate) struct Subquery {
    pub(crate) inner: Node,
    /// The `offset` and `@` modifiers.
    pub(crate) shift: Shift,
    /// Width of the window.
    pub(crate) range_ms: i64,
    /// Interval between evaluations.
    pub(crate) step_ms: i64,
}

/// A function call.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) function: Function,
    pub(crate) args: Vec<Node>,
}

/// A call of `info()`.
#[derive(Debug)]
pub(crate) struct Info {
    /// The series to enrich.
    pub(crate) base: Node,
    /// Index of the info series in [`Plan::selections`].
    pub(crate) selection: usize,
    /// The `offset` and `@` modifiers that map the evaluation time to the time at which info series are looked up.
    pub(crate) shift: Shift,
    /// Matchers on the names of the info metrics. An input series of `info()` that matches them is itself an info
    /// series.
    pub(crate) names: Vec<Matcher>,
    /// The matchers of `info()` on data labels. Only the labels that they name are copied from the info series; without
    /// such matchers, all data labels are copied.
    pub(crate) data: Vec<Matcher>,
}

/// An aggregation.
#[derive(Debug)]
pub(crate) struct Aggregate {
    pub(crate) op: AggregateOp,
    /// The aggregated expression.
    pub(crate) inner: Node,
    /// The parameter, such as k for `topk`.
    pub(crate) param: Option<Node>,
    /// The labels of the `by` or `without` clause.
    pub(crate) grouping: Vec<String>,
    /// Whether `grouping` comes from `without` rather than `by`.
    pub(crate) without: bool,
}

/// A binary operation.
#[derive(Debug)]
pub(crate) struct Binary {
    pub(crate) op: BinaryOp,
    pub(crate) left: Node,
    pub(crate) right: Node,
    /// The types of the left and right operand.
    pub(crate) types: (ValueType, ValueType),
    /// Whether a comparison returns 0 or 1 instead of filtering.
    pub(crate) return_bool: bool,
    /// How series of two vectors are paired.
    pub(crate) matching: Matching,
}

/// The inputs to planning other than the expression and the grid.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanOptions {
    /// How far instant selectors look back.
    pub(crate) lookback_ms: i64,
    /// Default step for subqueries that do not specify one.
    pub(crate) subquery_step_ms: i64,
    /// Step of the query; 0 for an instant query.
    pub(crate) step_ms: i64,
    /// The requested end time, which may be later than the last step.
    pub(crate) end: Timestamp,
    /// Whether metric names are dropped only at the end of the query.
    pub(crate) delayed_name_removal: bool,
}

impl Plan {
    /// Plans `expr`, evaluated on `grid`.
    pub(crate) fn new(expr: &crate::ast::Expr, grid: Grid, options: PlanOptions) -> Result<Self, QueryError> {
        let mut plan = build::plan(expr, grid, options)?;
        plan.project_reductions();
        Ok(plan)
    }
}
