//! Finds the metrics that an expression reads, and what it needs of each.

use super::{
    DAY_MS,
    record::{Form, LabelSet, Use},
};
use crate::tenants::TENANT_ID;
use model::{
    external::is_hidden,
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
    time::Timestamp,
};
use promql::{
    ast::{Aggregate, AggregateOp as Op, At, Call, DurationExpr, Expr, Function, Shift, VectorSelector},
    format::quote,
};

/// The longest key of the record. Matchers that do not fit are left out, so the key selects more.
const KEY_BYTES_MAX: usize = 8 << 10;

/// A selector that lists more names is recorded under one key.
const NAMES_MAX: usize = 2000;

/// Who reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    Query,
    Rule,
}

impl Reader {
    /// A read at `now` that needs every series with all labels.
    pub(super) fn in_full(self, now: Timestamp) -> Use {
        Use {
            query: (self == Self::Query).then_some(now),
            rule: (self == Self::Rule).then_some(now),
            lookup: None,
            labels: LabelSet::ALL,
            forms: None,
            days: 0,
        }
    }
}

pub(super) fn is_on_name(matcher: &Matcher) -> bool {
    &*matcher.name == METRIC_NAME
}

/// Whether a matcher says which metrics are meant, unlike one that excludes some or none.
pub(super) fn narrows_names(matcher: &Matcher) -> bool {
    is_on_name(matcher)
        && match matcher.op {
            MatchOp::Regex => !matches!(&*matcher.value, ".+" | ".*"),
            op => op == MatchOp::Equal,
        }
}

pub(super) fn is_pattern(key: &str) -> bool {
    key.starts_with('{')
}

/// Calls `visit` with each key under which a selector is recorded. Matchers on `added` labels, and on others that
/// only some readers see, are left out. If it narrows the names, only they count: its other matchers may await
/// series that do not exist yet, such as those of errors.
pub(super) fn for_each_key(matchers: &[Matcher], added: &[String], mut visit: impl FnMut(&str)) {
    let positive = matchers
        .iter()
        .filter(|matcher| matches!(matcher.op, MatchOp::Equal | MatchOp::Regex));
    let listed = positive
        .filter(|matcher| is_on_name(matcher))
        .find_map(Matcher::literals);
    if let Some(names) = listed
        && names.len() <= NAMES_MAX
        && names
            .iter()
            .all(|name| !is_pattern(name) && name.len() <= KEY_BYTES_MAX)
    {
        return names.iter().for_each(|name| visit(name));
    }
    let mut key = format!("{{{METRIC_NAME}!=\"\"");
    let is_named = matchers.iter().any(narrows_names);
    for Matcher { name, op, value, .. } in matchers.iter().filter(|matcher| !is_named || is_on_name(matcher)) {
        let is_stored = !is_hidden(name) && &**name != TENANT_ID && !added.iter().any(|added| **added == **name);
        if is_stored && key.len() + name.len() + value.len() <= KEY_BYTES_MAX {
            key.extend([",", &quote(name), op.as_str(), &quote(value)]);
        }
    }
    key.push('}');
    visit(&key);
}

/// A traversal that calls `visit` for each selector.
pub(super) struct Walk<'a> {
    pub(super) reader: Reader,
    pub(super) now: Timestamp,
    pub(super) visit: &'a mut dyn FnMut(&[Matcher], Use),
}

impl Walk<'_> {
    /// Visits `expr`, which is evaluated from `start` on, and of whose result the labels `needed` matter.
    pub(super) fn expr(&mut self, expr: &Expr, needed: &LabelSet, start: Timestamp) {
        match expr {
            Expr::Vector(selector) => self.selector(selector, needed.clone(), None, start),
            Expr::Matrix(matrix) => self.selector(&matrix.selector, needed.clone(), None, start),
            Expr::Aggregate(aggregate) => self.aggregate(aggregate, needed, start),
            Expr::Call(call) => self.call(call, needed, start),
            Expr::Subquery(inner) => self.expr(&inner.expr, needed, before(shifted(start, &inner.shift), &inner.range)),
            Expr::Binary(binary) => {
                let mut needed = needed.clone();
                if let Some(matching) = &binary.matching {
                    needed.merge(&LabelSet::of_clause(&matching.labels, matching.on).with(&matching.include));
                }
                self.expr(&binary.left, &needed, start);
                self.expr(&binary.right, &needed, start);
            }
            Expr::Paren(inner) => self.expr(&inner.expr, needed, start),
            Expr::Unary(inner) => self.expr(&inner.expr, needed, start),
            Expr::Number(_) | Expr::String(_) => {}
        }
    }

    fn call(&mut self, call: &Call, needed: &LabelSet, start: Timestamp) {
        let names = |first, count| {
            (call.args.iter().skip(first).take(count)).filter_map(|arg| match arg.unwrap_parens() {
                Expr::String(name) => Some(&name.value),
                _ => None,
            })
        };
        let needed = match call.function {
            Function::Absent | Function::AbsentOverTime | Function::Scalar => LabelSet::NONE,
            Function::LabelReplace => needed.clone().with(names(3, 1)),
            Function::LabelJoin => needed.clone().with(names(3, usize::MAX)),
            Function::SortByLabel | Function::SortByLabelDesc => needed.clone().with(names(1, usize::MAX)),
            Function::HistogramQuantile | Function::HistogramQuantiles | Function::HistogramFraction => LabelSet::ALL,
            Function::Info => {
                (self.visit)(
                    &[Matcher::equal(METRIC_NAME, "target_info")],
                    self.reader.in_full(self.now),
                );
                LabelSet::ALL
            }
            _ => needed.clone(),
        };
        call.args.iter().for_each(|arg| self.expr(arg, &needed, start));
    }

    fn aggregate(&mut self, aggregate: &Aggregate, outer: &LabelSet, start: Timestamp) {
        if is_cardinality_scan(aggregate) {
            return;
        }
        if let Some(param) = &aggregate.param {
            self.expr(param, &LabelSet::NONE, start);
        }
        let mut needed = LabelSet::of_clause(&aggregate.grouping, !aggregate.without);
        if matches!(aggregate.op, Op::TopK | Op::BottomK | Op::LimitK | Op::LimitRatio) {
            needed.merge(outer);
        }
        match recordable(aggregate) {
            Some((selector, forms, range_ms)) => {
                self.selector(
                    selector,
                    needed,
                    Some(forms),
                    shifted(start, &selector.shift).saturating_sub(range_ms),
                );
            }
            None => self.expr(&aggregate.expr, &needed, start),
        }
    }

    fn selector(&mut self, selector: &VectorSelector, needed: LabelSet, forms: Option<Vec<Form>>, oldest: Timestamp) {
        let matched = selector.matchers.iter().filter(|matcher| !is_on_name(matcher));
        let days = self.now.saturating_sub(oldest).max(0) / DAY_MS + 1;
        let used = Use {
            labels: needed.with(matched.map(|matcher| &matcher.name)),
            days: forms.as_ref().map_or(0, |_| days.try_into().unwrap_or(u16::MAX)),
            forms,
            ..self.reader.in_full(self.now)
        };
        (self.visit)(&selector.matchers, used);
    }
}

/// A time that is not after `at` minus `duration`.
fn before(at: Timestamp, duration: &DurationExpr) -> Timestamp {
    (duration.literal_ms()).map_or(Timestamp::MIN, |duration| at.saturating_sub(duration.max(0)))
}

fn shifted(start: Timestamp, shift: &Shift) -> Timestamp {
    let at = match shift.at {
        // A fixed time outlives any retention.
        Some(At::Time(_)) => Timestamp::MIN,
        _ => start,
    };
    shift.offset.as_ref().map_or(at, |offset| before(at, offset))
}

/// Whether it counts the series of all metrics, in total or by name, as `count by (__name__) ({job="a"})` does.
pub(super) fn is_cardinality_scan(aggregate: &Aggregate) -> bool {
    let (Op::Count | Op::Group, Expr::Vector(selector)) = (aggregate.op, aggregate.expr.unwrap_parens()) else {
        return false;
    };
    let is_by_name = !aggregate.without && aggregate.grouping.iter().any(|name| name == METRIC_NAME);
    let is_any = |matcher: &Matcher| {
        matches!(
            (matcher.op, &*matcher.value),
            (MatchOp::Regex, ".+" | ".*") | (MatchOp::NotEqual, "")
        )
    };
    let mut on_name = selector
        .matchers
        .iter()
        .filter(|matcher| is_on_name(matcher))
        .peekable();
    (is_by_name || on_name.peek().is_some()) && on_name.all(is_any)
}

/// If recording rules can stand in for the operand, returns its selector, the rules' forms and its range.
fn recordable(aggregate: &Aggregate) -> Option<(&VectorSelector, Vec<Form>, i64)> {
    let operators: &[Op] = match aggregate.op {
        Op::Sum | Op::Min | Op::Max | Op::Count | Op::Group => &[aggregate.op],
        Op::Avg => &[Op::Count, Op::Sum],
        _ => return None,
    };
    let (selector, function) = match aggregate.expr.unwrap_parens() {
        Expr::Vector(selector) => (&**selector, None),
        Expr::Call(call) if call.function != Function::AbsentOverTime => match &call.args[..] {
            [Expr::Matrix(matrix)] => (&matrix.selector, Some((call.function, matrix.range.literal_ms()?))),
            _ => return None,
        },
        _ => return None,
    };
    let is_named = selector
        .matchers
        .iter()
        .any(|matcher| is_on_name(matcher) && matcher.op == MatchOp::Equal);
    if !is_named || selector.extension.is_some() || aggregate.grouping.iter().any(|name| name.starts_with("__")) {
        return None;
    }
    let form = |operator: &Op| Form {
        operator: operator.as_str().to_owned(),
        function: function.map(|(function, range_ms)| (function.as_str().to_owned(), range_ms)),
    };
    Some((
        selector,
        operators.iter().map(form).collect(),
        function.map_or(0, |(_, range_ms)| range_ms),
    ))
}
