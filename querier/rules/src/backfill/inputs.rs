//! Finds which evaluations of other rules an evaluation reads.

use crate::{
    reads::{Reads, selector_text},
    spec::RuleSpec,
};
use model::time::{TimeRange, Timestamp};
use promql::ast::{At, DurationExpr, DurationTimes, Expr, ParserOptions, Shift, VectorSelector};
use std::sync::Arc;

/// A selector's read of one rule's output.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Input {
    /// The index of the rule that is read.
    pub(super) rule: usize,
    /// The time of an `@` modifier.
    pinned: Option<Timestamp>,
    offset_ms: i64,
    /// The sum of the ranges of the selector and its subqueries.
    range_ms: i64,
    /// Whether the last sample before the range is read too.
    looks_back: bool,
}

impl Input {
    /// Returns the inputs of each rule.
    pub(super) fn of_each(rules: &[Arc<RuleSpec>]) -> Vec<Vec<Self>> {
        let of = |(rule, reads): (&Arc<RuleSpec>, Reads)| {
            let mut inputs = Vec::new();
            let mut add = |selector: &VectorSelector, input: Self| {
                let text = selector_text(&selector.matchers);
                for selector in reads.0.iter().filter(|selector| selector.text == text) {
                    let read = (0..rules.len()).filter(|rule| selector.includes(&rules[*rule]));
                    inputs.extend(read.map(|rule| Self { rule, ..input }));
                }
            };
            if let Ok(expr) = promql::parse::parse(&rule.expr, ParserOptions::ALL) {
                Self::default().visit(&expr, &mut add);
            }
            inputs
        };
        rules.iter().zip(Reads::of_each(rules)).map(of).collect()
    }

    /// The times that an evaluation at `at` reads, if the input has a sample every `interval_ms`.
    pub(super) fn range(&self, at: Timestamp, interval_ms: i64) -> TimeRange {
        let end = self.pinned.unwrap_or(at).saturating_sub(self.offset_ms);
        let length = (self.range_ms).saturating_add(if self.looks_back { interval_ms } else { 0 });
        TimeRange::new(end.saturating_sub(length).saturating_add(1), end)
    }

    fn visit(self, expr: &Expr, found: &mut impl FnMut(&VectorSelector, Self)) {
        let (selector, range) = match expr {
            Expr::Vector(selector) => (&**selector, None),
            Expr::Matrix(matrix) => (&matrix.selector, Some(&matrix.range)),
            Expr::Subquery(inner) => return self.within(&inner.shift, Some(&inner.range)).visit(&inner.expr, found),
            _ => return expr.children().for_each(|child| self.visit(child, found)),
        };
        let mut input = self.within(&selector.shift, range);
        input.looks_back = range.is_none() || selector.extension.is_some();
        found(selector, input);
    }

    fn within(mut self, shift: &Shift, range: Option<&DurationExpr>) -> Self {
        // An invalid duration fails the query itself.
        let length = |duration: &DurationExpr| duration.resolve(DurationTimes::default()).unwrap_or(0);
        if let Some(at) = shift.at {
            (self.offset_ms, self.range_ms) = (0, 0);
            self.pinned = match at {
                At::Time(time) => Some(time),
                At::Start | At::End => None,
            };
        }
        self.offset_ms = self.offset_ms.saturating_add(shift.offset.as_ref().map_or(0, length));
        self.range_ms = self.range_ms.saturating_add(range.map_or(0, length));
        self
    }
}
