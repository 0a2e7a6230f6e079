//! The PromQL syntax tree, built by [`crate::parse`] and read by the planner and the printer.
//!
//! Every node records its byte range in the query, because annotations and errors report line and column. The parser
//! guarantees that a tree is well typed and no deeper than [`DEPTH_MAX`], so recursing over it is safe.

mod duration;
mod function;
mod operator;
mod visit;

pub use duration::{DurationError, DurationExpr, DurationKind, DurationOp, DurationTimes};
pub(crate) use duration::{SECONDS_MAX, whole_milliseconds};
pub use function::{Function, Signature};
pub use operator::{AggregateOp, BinaryOp, Cardinality, Matching};

use crate::format::{quote, quote_bytes};
use model::matcher::Matcher;
use model::time::Timestamp;
use std::fmt;

/// Maximum depth of a syntax tree. A chain such as `a or b or c` adds one level per operator. Each traversal recurses
/// once or twice per level and must fit the 2 MiB stack of a worker thread.
pub const DEPTH_MAX: usize = 512;

/// A byte range of the query text, `start..end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Span {
    /// Offset of the first byte.
    pub start: u32,
    /// Offset just past the last byte.
    pub end: u32,
}

impl Span {
    /// Returns the span `start..end`.
    pub const fn new(start: usize, end: usize) -> Self {
        Self {
            start: start as u32,
            end: end as u32,
        }
    }

    /// Returns the smallest span that covers both spans.
    pub fn to(self, other: Span) -> Span {
        Span {
            start: self.start.min(other.start),
            end: self.end.max(other.end),
        }
    }

    /// Returns the 1-based line and column of the span's start in `text`. Columns count bytes, as in Prometheus.
    pub fn line_col(self, text: &str) -> (usize, usize) {
        let before = &text.as_bytes()[..(self.start as usize).min(text.len())];
        let line = before.iter().filter(|&&b| b == b'\n').count() + 1;
        let line_start = before
            .iter()
            .rposition(|&b| b == b'\n')
            .map_or(0, |newline| newline + 1);
        (line, before.len() - line_start + 1)
    }

    /// Formats the span's start as `line:col`, for errors and annotations.
    pub fn position(self, text: &str) -> String {
        if text.is_empty() {
            return "unknown position".to_owned();
        }
        let (line, column) = self.line_col(text);
        format!("{line}:{column}")
    }
}

/// The type of an expression's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ValueType {
    /// One number per step.
    Scalar,
    /// An instant vector: one sample per series and step.
    Vector,
    /// A range vector: a window of samples per series and step.
    Matrix,
    /// A string.
    String,
}

impl ValueType {
    /// Returns the name that the API uses as `resultType`.
    pub const fn as_str(self) -> &'static str {
        match self {
            ValueType::Scalar => "scalar",
            ValueType::Vector => "vector",
            ValueType::Matrix => "matrix",
            ValueType::String => "string",
        }
    }
}

/// Writes the name used in error messages.
impl fmt::Display for ValueType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ValueType::Scalar => "scalar",
            ValueType::Vector => "instant vector",
            ValueType::Matrix => "range vector",
            ValueType::String => "string",
        })
    }
}

/// An expression.
#[derive(Debug, Clone, PartialEq)]
pub enum Expr {
    /// `sum by (job) (x)`
    Aggregate(Box<Aggregate>),
    /// `a + on (job) b`
    Binary(Box<Binary>),
    /// `rate(x[5m])`
    Call(Box<Call>),
    /// `x[5m]`
    Matrix(Box<MatrixSelector>),
    /// `rate(x[5m])[1h:1m]`
    Subquery(Box<Subquery>),
    /// `1e3`, `5m`
    Number(Number),
    /// `(a)`
    Paren(Box<Paren>),
    /// `"text"`
    String(StringLiteral),
    /// `-a`
    Unary(Box<Unary>),
    /// `up{job="x"}`
    Vector(Box<VectorSelector>),
}

/// An aggregation over the series of a vector.
#[derive(Debug, Clone, PartialEq)]
pub struct Aggregate {
    /// Position in the query, from the operator to the last parenthesis or modifier.
    pub span: Span,
    /// The aggregation operator.
    pub op: AggregateOp,
    /// The vector that is aggregated.
    pub expr: Expr,
    /// The parameter, for the operators that take one ([`AggregateOp::takes_param`]).
    pub param: Option<Expr>,
    /// The labels of the `by` or `without` clause, as written.
    pub grouping: Vec<String>,
    /// Whether `grouping` comes from `without` rather than `by`.
    pub without: bool,
    /// How `grouping` is printed.
    pub quoting: Quoting,
}

/// A binary operation.
#[derive(Debug, Clone, PartialEq)]
pub struct Binary {
    /// Position in the query, from the start of `left` to the end of `right`.
    pub span: Span,
    /// The operator.
    pub op: BinaryOp,
    /// Position of the operator token.
    pub op_span: Span,
    /// Left operand.
    pub left: Expr,
    /// Right operand.
    pub right: Expr,
    /// Whether a comparison yields 0 or 1 instead of filtering.
    pub return_bool: bool,
    /// How series of the two sides are paired; `Some` exactly when both sides are vectors.
    pub matching: Option<Matching>,
}

/// A function call.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    /// Position in the query, from the function name to the closing parenthesis.
    pub span: Span,
    /// The function called.
    pub function: Function,
    /// The arguments, whose types match [`Function::signature`].
    pub args: Vec<Expr>,
}

/// An instant vector selector.
#[derive(Debug, Clone, PartialEq)]
pub struct VectorSelector {
    /// Position in the query, from the name or opening brace to the last modifier.
    pub span: Span,
    /// The metric name, if written before the braces. The last matcher then repeats it.
    pub name: Option<String>,
    /// All label matchers, including the one for the metric name.
    pub matchers: Vec<Matcher>,
    /// The `offset` and `@` modifiers, including those of an enclosing range selector.
    pub shift: Shift,
    /// The `anchored` or `smoothed` modifier, including that of an enclosing range selector.
    pub extension: Option<Extension>,
    /// How the names are printed.
    pub quoting: Quoting,
}

/// The `offset` and `@` modifiers, which shift the evaluation time of a selector or subquery.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Shift {
    /// The `offset` modifier: how far back to shift.
    pub offset: Option<DurationExpr>,
    /// The `@` modifier: a fixed evaluation time.
    pub at: Option<At>,
}

/// The time of an `@` modifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    /// `@ 1609746000`
    Time(Timestamp),
    /// `@ start()`: the first step of the query.
    Start,
    /// `@ end()`: the query's requested end time, which may be later than its last step.
    End,
}

/// How a selector treats the edges of its window (experimental).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Extension {
    /// The value at an edge is that of the last sample before it.
    Anchored,
    /// The value at an edge is interpolated between the samples on either side.
    Smoothed,
}

impl Extension {
    /// Returns the modifier's keyword.
    pub const fn as_str(self) -> &'static str {
        match self {
            Extension::Anchored => "anchored",
            Extension::Smoothed => "smoothed",
        }
    }
}

/// A range vector selector.
#[derive(Debug, Clone, PartialEq)]
pub struct MatrixSelector {
    /// Position in the query, from the selector to the last modifier.
    pub span: Span,
    /// The inner selector, which also holds the modifiers written after the brackets.
    pub selector: VectorSelector,
    /// Width of the window.
    pub range: DurationExpr,
}

/// A subquery: an expression evaluated at regular steps over a window.
#[derive(Debug, Clone, PartialEq)]
pub struct Subquery {
    /// Position in the query, from the inner expression to the last modifier.
    pub span: Span,
    /// The inner expression.
    pub expr: Expr,
    /// Width of the window.
    pub range: DurationExpr,
    /// The resolution; defaults to the global evaluation interval.
    pub step: Option<DurationExpr>,
    /// `offset` and `@`.
    pub shift: Shift,
}

/// A number literal.
#[derive(Debug, Clone, Copy)]
pub struct Number {
    /// Position of the literal, including its sign.
    pub span: Span,
    /// The value; in seconds for a duration.
    pub value: f64,
    /// Whether the number was written as a duration, such as `5m`.
    pub duration: bool,
}

/// Compares values bitwise, so that a tree with NaN equals itself.
impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.span == other.span && self.value.to_bits() == other.value.to_bits() && self.duration == other.duration
    }
}

/// An expression in parentheses.
#[derive(Debug, Clone, PartialEq)]
pub struct Paren {
    /// Position, including both parentheses.
    pub span: Span,
    /// The inner expression.
    pub expr: Expr,
}

/// A string literal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StringLiteral {
    /// Position, including both quotes.
    pub span: Span,
    /// The unescaped text, with invalid UTF-8 replaced by U+FFFD.
    pub value: String,
    /// The exact bytes, if they are not valid UTF-8.
    pub bytes: Option<Vec<u8>>,
}

impl StringLiteral {
    /// Returns the text in double quotes with Go's escapes.
    pub fn quoted(&self) -> String {
        match &self.bytes {
            Some(bytes) => quote_bytes(bytes),
            None => quote(&self.value),
        }
    }
}

/// A unary plus or minus.
#[derive(Debug, Clone, PartialEq)]
pub struct Unary {
    /// Position in the query, from the sign to the end of the expression.
    pub span: Span,
    /// Whether the sign is `-` (else `+`).
    pub negative: bool,
    /// The operand, a scalar or a vector.
    pub expr: Expr,
}

/// Switches for the language features that Prometheus has behind feature flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ParserOptions {
    /// Whether to accept experimental functions and aggregations.
    pub experimental_functions: bool,
    /// Whether to accept the `fill`, `fill_left` and `fill_right` modifiers.
    pub fill_modifiers: bool,
    /// How the tree prints its names.
    pub quoting: Quoting,
}

/// Which names are printed in quotes. The parser accepts both forms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Quoting {
    /// Those that older parsers accept only in quotes: with dots, or with letters outside ASCII.
    #[default]
    Portable,
    /// Only those that cannot be written without.
    Minimal,
}

impl ParserOptions {
    /// All features enabled, as Prometheus's test scripts require.
    pub const ALL: Self = Self {
        experimental_functions: true,
        fill_modifiers: true,
        quoting: Quoting::Portable,
    };
}

impl Expr {
    /// Returns the position of the expression in the query.
    pub fn span(&self) -> Span {
        match self {
            Expr::Aggregate(node) => node.span,
            Expr::Binary(node) => node.span,
            Expr::Call(node) => node.span,
            Expr::Matrix(node) => node.span,
            Expr::Subquery(node) => node.span,
            Expr::Number(node) => node.span,
            Expr::Paren(node) => node.span,
            Expr::String(node) => node.span,
            Expr::Unary(node) => node.span,
            Expr::Vector(node) => node.span,
        }
    }

    /// Returns the type of the expression's value.
    pub fn value_type(&self) -> ValueType {
        match self {
            Expr::Aggregate(_) | Expr::Vector(_) => ValueType::Vector,
            Expr::Matrix(_) | Expr::Subquery(_) => ValueType::Matrix,
            Expr::Number(_) => ValueType::Scalar,
            Expr::String(_) => ValueType::String,
            Expr::Call(node) => node.function.signature().returns,
            Expr::Paren(node) => node.expr.value_type(),
            Expr::Unary(node) => node.expr.value_type(),
            Expr::Binary(node) => match (node.left.value_type(), node.right.value_type()) {
                (ValueType::Scalar, ValueType::Scalar) => ValueType::Scalar,
                _ => ValueType::Vector,
            },
        }
    }

    /// Returns the expression without its enclosing parentheses.
    pub fn unwrap_parens(&self) -> &Expr {
        let mut expr = self;
        while let Expr::Paren(paren) = expr {
            expr = &paren.expr;
        }
        expr
    }
}
