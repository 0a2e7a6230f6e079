//! The printer, which turns a syntax tree back into text.
//!
//! `Display` writes one line in Prometheus's format that parses to the same tree. Matchers are sorted, except where
//! that would change the result. [`pretty()`] breaks long queries over several lines, and [`json()`] serialises the
//! tree for tools.

mod json;
mod pretty;

pub use json::json;
pub use pretty::pretty;

use crate::ast::{
    Aggregate, At, Binary, BinaryOp, Call, Cardinality, DurationExpr, DurationKind, Expr, Extension, Function,
    MatrixSelector, Number, Quoting, Shift, Subquery, Unary, VectorSelector, whole_milliseconds,
};
use crate::format::{duration, float_f, float_g, quote};
use crate::lex::{continues_name, starts_name};
use model::label::{METRIC_NAME, is_legacy_metric_name, is_legacy_name};
use model::matcher::{MatchOp, Matcher};
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter, Write};

impl Display for Expr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Expr::Aggregate(node) => node.fmt(f),
            Expr::Binary(node) => node.fmt(f),
            Expr::Call(node) => node.fmt(f),
            Expr::Matrix(node) => node.fmt(f),
            Expr::Subquery(node) => node.fmt(f),
            Expr::Number(node) => node.fmt(f),
            Expr::Paren(node) if f.alternate() => write!(f, "({:#})", node.expr),
            Expr::Paren(node) => write!(f, "({})", node.expr),
            Expr::String(node) => f.write_str(&node.quoted()),
            Expr::Unary(node) => node.fmt(f),
            Expr::Vector(node) => node.fmt(f),
        }
    }
}

impl Display for Aggregate {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        aggregate_head(self, f)?;
        f.write_char('(')?;
        if let Some(param) = &self.param {
            write!(f, "{param}, ")?;
        }
        write!(f, "{})", self.expr)
    }
}

/// Writes the operator and its grouping clause, up to the opening parenthesis of the arguments.
fn aggregate_head(node: &Aggregate, out: &mut impl Write) -> fmt::Result {
    out.write_str(node.op.as_str())?;
    if node.without {
        write!(out, " without ({}) ", Names(&node.grouping, node.quoting))?;
    } else if !node.grouping.is_empty() {
        write!(out, " by ({}) ", Names(&node.grouping, node.quoting))?;
    }
    Ok(())
}

impl Display for Binary {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match has_signed_base(self) {
            true => write!(f, "({}) {}", self.left, self.op)?,
            false => write!(f, "{} {}", self.left, self.op)?,
        }
        binary_modifiers(self, f)?;
        write!(f, " {}", self.right)
    }
}

/// Returns whether `node` is a power whose base is printed with a sign, which would then apply to the whole power.
fn has_signed_base(node: &Binary) -> bool {
    node.op == BinaryOp::Pow && matches!(&node.left, Expr::Number(base) if base.value == f64::INFINITY)
}

/// Writes the modifiers after a binary operator, each preceded by a space.
fn binary_modifiers(node: &Binary, out: &mut impl Write) -> fmt::Result {
    if node.return_bool {
        out.write_str(" bool")?;
    }
    let Some(matching) = &node.matching else { return Ok(()) };
    let group = match matching.cardinality {
        Cardinality::ManyToOne => Some("group_left"),
        Cardinality::OneToMany => Some("group_right"),
        Cardinality::OneToOne | Cardinality::ManyToMany => None,
    };
    if !matching.labels.is_empty() || matching.on || group.is_some() {
        let word = if matching.on { "on" } else { "ignoring" };
        write!(out, " {word} ({})", Names(&matching.labels, matching.quoting))?;
    }
    if let Some(group) = group {
        write!(out, " {group} ({})", Names(&matching.include, matching.quoting))?;
    }
    match (matching.fill_left, matching.fill_right) {
        (Some(left), Some(right)) if left.to_bits() == right.to_bits() => write!(out, " fill ({})", float_g(left)),
        (left, right) => {
            if let Some(left) = left {
                write!(out, " fill_left ({})", float_g(left))?;
            }
            if let Some(right) = right {
                write!(out, " fill_right ({})", float_g(right))?;
            }
            Ok(())
        }
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(selector) = ordered_argument(self) {
            return write!(f, "{}({selector:#})", self.function);
        }
        write!(f, "{}(", self.function)?;
        for (index, arg) in self.args.iter().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            write!(f, "{comma}{arg}")?;
        }
        f.write_char(')')
    }
}

/// Returns the argument of `absent` or `absent_over_time` if the result's labels depend on the order of its matchers.
/// Order matters because a label with several matchers appears in the result only if it has exactly one equality
/// matcher and that one comes last.
fn ordered_argument(call: &Call) -> Option<&Expr> {
    let argument = call
        .args
        .first()
        .filter(|_| matches!(call.function, Function::Absent | Function::AbsentOverTime))?;
    let mut inner = argument;
    let matchers = loop {
        match inner {
            Expr::Paren(node) => inner = &node.expr,
            Expr::Vector(selector) => break &selector.matchers,
            Expr::Matrix(matrix) => break &matrix.selector.matchers,
            _ => return None,
        }
    };
    let mut labels = BTreeMap::<&str, (usize, usize)>::new();
    for matcher in matchers.iter().filter(|matcher| &*matcher.name != METRIC_NAME) {
        let (equalities, others) = labels.entry(&matcher.name).or_default();
        *(if matcher.op == MatchOp::Equal {
            equalities
        } else {
            others
        }) += 1;
    }
    labels
        .values()
        .any(|(equalities, others)| *equalities == 1 && *others > 0)
        .then_some(argument)
}

impl Display for MatrixSelector {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        series(&self.selector, f)?;
        write!(f, "[{}]", self.range)?;
        modifiers(&self.selector, f)
    }
}

impl Display for VectorSelector {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        series(self, f)?;
        modifiers(self, f)
    }
}

/// Writes the metric name and the matchers. The alternate form (`{:#}`) leaves the matchers unsorted.
fn series(selector: &VectorSelector, f: &mut Formatter<'_>) -> fmt::Result {
    let is_bare = |name: &&str| selector.quoting == Quoting::Minimal || is_legacy_metric_name(name);
    let name = selector.name.as_deref().filter(is_bare).unwrap_or("");
    let repeats_name = |matcher: &&Matcher| {
        !name.is_empty() && &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal && &*matcher.value == name
    };
    let mut matchers: Vec<String> = selector
        .matchers
        .iter()
        .filter(|matcher| !repeats_name(matcher))
        .map(|matcher| print_matcher(matcher, selector.quoting))
        .collect();
    if !f.alternate() {
        matchers.sort();
    }
    f.write_str(name)?;
    if matchers.is_empty() && !name.is_empty() {
        return Ok(());
    }
    write!(f, "{{{}}}", matchers.join(","))
}

fn print_matcher(matcher: &Matcher, quoting: Quoting) -> String {
    format!(
        "{}{}{}",
        Name(&matcher.name, quoting),
        matcher.op.as_str(),
        quote(&matcher.value)
    )
}

fn modifiers(selector: &VectorSelector, f: &mut Formatter<'_>) -> fmt::Result {
    if let Some(extension) = selector.extension {
        write!(f, " {extension}")?;
    }
    selector.shift.fmt(f)
}

impl Display for Extension {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Writes `@` and `offset`, each preceded by a space.
impl Display for Shift {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.at {
            Some(At::Time(at)) => {
                let sign = if at < 0 { "-" } else { "" };
                write!(
                    f,
                    " @ {sign}{}.{:03}",
                    at.unsigned_abs() / 1000,
                    at.unsigned_abs() % 1000
                )?;
            }
            Some(At::Start) => f.write_str(" @ start()")?,
            Some(At::End) => f.write_str(" @ end()")?,
            None => {}
        }
        match &self.offset {
            // Prometheus prints a zero offset as no offset.
            Some(offset) if offset.literal_ms() != Some(0) => write!(f, " offset {offset}"),
            _ => Ok(()),
        }
    }
}

impl Display for Subquery {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.expr)?;
        subquery_suffix(self, f)
    }
}

/// Writes a subquery's range, step and modifiers.
fn subquery_suffix(node: &Subquery, out: &mut impl Write) -> fmt::Result {
    match &node.step {
        Some(step) => write!(out, "[{}:{step}]{}", node.range, node.shift),
        None => write!(out, "[{}:]{}", node.range, node.shift),
    }
}

impl Display for Unary {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let sign = if self.negative { '-' } else { '+' };
        write!(f, "{sign}{}", self.expr)
    }
}

impl Display for Number {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.duration {
            write_seconds(self.value, f)
        } else {
            f.write_str(&float_f(self.value))
        }
    }
}

/// Writes a duration, or a number of seconds if it is shorter than a millisecond.
fn write_seconds(seconds: f64, f: &mut Formatter<'_>) -> fmt::Result {
    let milliseconds = whole_milliseconds(seconds);
    if milliseconds == 0 && seconds != 0.0 {
        return f.write_str(&float_f(seconds));
    }
    f.write_str(&duration(milliseconds))
}

impl Display for DurationExpr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.kind {
            // A literal that is not part of a larger expression is printed as a duration, even if it was written as a
            // number.
            DurationKind::Number(number) if !self.parens => write_seconds(number.value, f),
            _ => write_part(self, f),
        }
    }
}

/// Writes a node of a duration expression. Plain numbers are not printed as durations here, because in `60 * 5m` only
/// one factor is a duration.
fn write_part(part: &DurationExpr, f: &mut Formatter<'_>) -> fmt::Result {
    if part.parens {
        f.write_char('(')?;
    }
    match &part.kind {
        DurationKind::Number(number) => number.fmt(f)?,
        DurationKind::Sign(negative, inner) => {
            f.write_char(if *negative { '-' } else { '+' })?;
            write_part(inner, f)?;
        }
        DurationKind::Binary(op, left, right) => {
            write_part(left, f)?;
            write!(f, " {op} ")?;
            write_part(right, f)?;
        }
        DurationKind::Step => f.write_str("step()")?,
        DurationKind::Range => f.write_str("range()")?,
        DurationKind::MinOf(left, right) => write_pair("min_of", left, right, f)?,
        DurationKind::MaxOf(left, right) => write_pair("max_of", left, right, f)?,
    }
    if part.parens {
        f.write_char(')')?;
    }
    Ok(())
}

fn write_pair(name: &str, left: &DurationExpr, right: &DurationExpr, f: &mut Formatter<'_>) -> fmt::Result {
    write!(f, "{name}(")?;
    write_part(left, f)?;
    f.write_str(", ")?;
    write_part(right, f)?;
    f.write_char(')')
}

/// Displays a label name, quoted if necessary.
struct Name<'a>(&'a str, Quoting);

impl Display for Name<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let is_bare = match self.1 {
            Quoting::Portable => is_legacy_name(self.0),
            Quoting::Minimal => self.0.starts_with(starts_name) && self.0.chars().all(continues_name),
        };
        if is_bare {
            f.write_str(self.0)
        } else {
            f.write_str(&quote(self.0))
        }
    }
}

struct Names<'a>(&'a [String], Quoting);

impl Display for Names<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for (index, name) in self.0.iter().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            write!(f, "{comma}{}", Name(name, self.1))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
