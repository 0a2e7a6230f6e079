//! Decides whether a range query may be evaluated in parts, and which samples each part can read.

use model::time::TimeRange;
use promql::ast::{AggregateOp, At, DurationExpr, DurationTimes, Expr, Function, Shift, VectorSelector};

/// The samples that an evaluation may read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Reach {
    /// The time range read by selectors without `@`, as offsets from the evaluation time.
    relative: Option<TimeRange>,
    /// The absolute time range read by selectors under an `@` modifier.
    pinned: Option<TimeRange>,
}

/// The times at which a subexpression is evaluated: offsets from the query's step, or absolute times under an `@`
/// modifier.
#[derive(Clone, Copy)]
struct When {
    range: TimeRange,
    is_pinned: bool,
}

struct Walk {
    reach: Reach,
    step_ms: i64,
    lookback_ms: i64,
}

impl Reach {
    /// Computes which samples `expr` may read. Returns `None` if a point of the result can depend on the start or end
    /// of the query, so that it must not be split.
    pub(crate) fn of(expr: &Expr, step_ms: i64, lookback_ms: i64) -> Option<Self> {
        let mut walk = Walk {
            reach: Self::default(),
            step_ms,
            lookback_ms,
        };
        let when = When {
            range: TimeRange::new(0, 0),
            is_pinned: false,
        };
        walk.visit(expr, when)?;
        Some(walk.reach)
    }

    /// A range that holds every sample that the evaluations in `steps` can read.
    pub(crate) fn data(&self, steps: TimeRange) -> TimeRange {
        let relative = self.relative.map(|by| moved(steps, by.min, by.max));
        relative.into_iter().chain(self.pinned).reduce(hull).unwrap_or(steps)
    }
}

fn hull(a: TimeRange, b: TimeRange) -> TimeRange {
    TimeRange::new(a.min.min(b.min), a.max.max(b.max))
}

fn moved(range: TimeRange, min_by: i64, max_by: i64) -> TimeRange {
    TimeRange::new(range.min.saturating_add(min_by), range.max.saturating_add(max_by))
}

impl Walk {
    fn visit(&mut self, expr: &Expr, mut when: When) -> Option<()> {
        match expr {
            Expr::Vector(selector) => self.select(selector, 0, when)?,
            Expr::Matrix(matrix) => self.select(&matrix.selector, self.duration(&matrix.range)?, when)?,
            Expr::Subquery(subquery) => {
                if let Some(step) = &subquery.step {
                    self.duration(step)?;
                }
                when = self.shifted(&subquery.shift, when)?;
                when.range = moved(when.range, self.duration(&subquery.range)?.checked_neg()?, 0);
            }
            // These functions depend on the query's range; `info` does because it joins with the series of the whole
            // range.
            Expr::Call(call) => {
                if matches!(
                    call.function,
                    Function::Start | Function::End | Function::Range | Function::Info
                ) {
                    return None;
                }
            }
            // Do not split `limitk`, whose result depends on the order of series, or an aggregation with a non-constant
            // parameter, which older Prometheus versions evaluate only at the first step.
            Expr::Aggregate(aggregate) => {
                let is_constant = |param: &Expr| matches!(param.unwrap_parens(), Expr::Number(_) | Expr::String(_));
                if aggregate.op == AggregateOp::LimitK || !aggregate.param.as_ref().is_none_or(is_constant) {
                    return None;
                }
            }
            Expr::Binary(_) | Expr::Number(_) | Expr::Paren(_) | Expr::String(_) | Expr::Unary(_) => {}
        }
        expr.children().try_for_each(|child| self.visit(child, when))
    }

    fn select(&mut self, selector: &VectorSelector, range_ms: i64, when: When) -> Option<()> {
        let when = self.shifted(&selector.shift, when)?;
        let before = range_ms.checked_add(self.lookback_ms)?.checked_neg()?;
        let after = selector.extension.map_or(0, |_| self.lookback_ms);
        let range = moved(when.range, before, after);
        let known = match when.is_pinned {
            true => &mut self.reach.pinned,
            false => &mut self.reach.relative,
        };
        *known = Some(known.map_or(range, |known| hull(known, range)));
        Some(())
    }

    fn shifted(&self, shift: &Shift, when: When) -> Option<When> {
        let when = match shift.at {
            None => when,
            Some(At::Time(at)) => When {
                range: TimeRange::new(at, at),
                is_pinned: true,
            },
            Some(At::Start | At::End) => return None,
        };
        let offset = shift.offset.as_ref().map_or(Some(0), |offset| self.duration(offset))?;
        let back = offset.checked_neg()?;
        let range = moved(when.range, back, back);
        Some(When { range, ..when })
    }

    /// Resolves a duration expression to milliseconds. Returns `None` if it is invalid or uses `range()`.
    fn duration(&self, duration: &DurationExpr) -> Option<i64> {
        let times = DurationTimes {
            step_ms: self.step_ms,
            range_ms: 0,
        };
        duration.resolve(times).ok().filter(|_| !mentions_range(duration))
    }
}

fn mentions_range(duration: &DurationExpr) -> bool {
    use promql::ast::DurationKind::{Binary, MaxOf, MinOf, Number, Range, Sign, Step};
    match &duration.kind {
        Range => true,
        Number(_) | Step => false,
        Sign(_, inner) => mentions_range(inner),
        Binary(_, left, right) | MinOf(left, right) | MaxOf(left, right) => {
            mentions_range(left) || mentions_range(right)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use promql::{ast::ParserOptions, parse::parse};

    #[test]
    fn data_range_of_a_query_includes_lookback_ranges_offsets_and_at_modifiers() {
        let seconds = |text: &str| {
            let reach = Reach::of(&parse(text, ParserOptions::ALL).unwrap(), 10_000, 300_000)?;
            let data = reach.data(TimeRange::new(10_000_000, 11_000_000));
            Some((data.min / 1000, data.max / 1000))
        };
        assert_eq!(seconds("time()"), Some((10_000, 11_000)));
        assert_eq!(seconds("a"), Some((9_700, 11_000)));
        assert_eq!(seconds("rate(a[100s] offset -50s)"), Some((9_650, 11_050)));
        assert_eq!(seconds("a + b offset 1000s"), Some((8_700, 11_000)));
        assert_eq!(seconds("-(a or {job='b'})"), Some((9_700, 11_000)));
        assert_eq!(seconds("a smoothed"), Some((9_700, 11_300)));
        assert_eq!(seconds("rate(a[step() * 2])"), Some((9_680, 11_000)));
        assert_eq!(seconds("a @ 500"), Some((200, 500)));
        assert_eq!(seconds("a + a @ 20000"), Some((9_700, 20_000)));
        let nested = "max_over_time(rate(a[10s] offset 5s)[100s:] @ 2000 offset 20s)";
        assert_eq!(seconds(nested), Some((1_565, 1_975)));
        for unsplittable in [
            "a @ end()",
            "max_over_time(a[1m:] @ start())",
            "rate(a[range()])",
            "max_over_time(a[1h:range() / 10])",
            "a offset range()",
            "time() - start()",
            "limitk(1, a)",
            "topk(scalar(b), a)",
            "info(a)",
        ] {
            assert_eq!(seconds(unsplittable), None, "{unsplittable}");
        }
    }
}
