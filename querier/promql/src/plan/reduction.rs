//! Finds reductions: the parts of a query that can consume their series in batches instead of holding them all.
//!
//! A reduction is an [`Operand`], usually with an aggregation above it. If it has joins, their other operands (the
//! *sides*) are evaluated first.

use super::{
    Aggregate, Grid, Kind, Node, Plan, Selection, needed,
    operand::{Operand, is_constant},
    subquery_grid,
};
use crate::ast::{AggregateOp, Function, Span};
use model::{
    label::METRIC_NAME,
    matcher::MatchOp,
    time::{TimeRange, Timestamp},
};
use std::ops::Range;

/// The shortest time that is worth a separate read at the end of a range query.
const PERIOD_MIN_MS: i64 = 15 * 60_000;

/// How a reduction combines the results of its batches.
#[derive(Clone, Copy)]
pub(crate) enum Fold<'a> {
    /// Keeps every series.
    Series,
    /// Keeps a running total for each group.
    Totals(&'a Aggregate),
    /// Applies the aggregation again to the batches' results, as for `topk` and `count_values`.
    Again(&'a Aggregate),
    /// Keeps the steps at which there is any series, for `absent` and `absent_over_time`.
    Presence,
}

/// What must be checked across batches, because dropping metric names can make label sets equal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Names {
    Kept,
    /// The selector names one metric, so its series must only agree in type and unit.
    OneMetric,
    /// No two series may differ only in name, type and unit.
    Several,
}

/// A part of the query that can consume the series of its one selection in batches, as they load.
#[derive(Clone)]
pub(crate) struct Reduction<'a> {
    pub(crate) node: &'a Node,
    pub(crate) fold: Fold<'a>,
    /// The steps at which `node` is evaluated.
    pub(crate) grid: Grid,
    pub(crate) operand: Operand<'a>,
    pub(crate) names: Names,
    /// The time range of the samples that these steps need.
    pub(crate) range: TimeRange,
}

impl<'a> Reduction<'a> {
    pub(crate) fn has_joins(&self) -> bool {
        !self.operand.joins.is_empty()
    }

    /// Returns whether the result can be much smaller than the series, so that the processes that store the series
    /// should compute it.
    pub(crate) fn shrinks(&self) -> bool {
        let per_step = self.range.max.saturating_sub(self.range.min) / self.grid.count.max(1) as i64;
        !matches!(self.fold, Fold::Series) || per_step >= PERIOD_MIN_MS
    }

    /// Returns the same reduction over some of its steps.
    pub(crate) fn over(&self, steps: Range<usize>) -> Option<Self> {
        if self.operand.is_pinned || self.names == Names::Several || steps.end > self.grid.count {
            return None;
        }
        let grid = Grid {
            start: self.grid.at(steps.start),
            count: steps.len(),
            ..self.grid
        };
        let (_, operand) = analyse(self.node, grid)?;
        let (all, own) = (self.operand.grid.span(), operand.grid.span());
        let min = self.range.min.saturating_add(own.first.saturating_sub(all.first));
        let max = self.range.max.saturating_sub(all.last.saturating_sub(own.last));
        Some(Self {
            grid,
            operand,
            range: TimeRange::new(min, max),
            ..*self
        })
    }

    /// Divides the steps into periods: for each of the ascending `times`, a period starts at the first step that needs
    /// no sample before that time. A time is skipped if its period would be too short to justify reading the overlap of
    /// the range windows twice. Returns `None` if the steps are not divided.
    pub(crate) fn periods(&self, times: &[Timestamp]) -> Option<Vec<Range<usize>>> {
        let (span, step_ms) = (self.grid.span(), self.grid.step_ms);
        let window_ms =
            (self.range.max.saturating_sub(span.last)).saturating_sub(self.range.min.saturating_sub(span.first));
        let (mut periods, mut end) = (Vec::new(), self.grid.count);
        for &time in times.iter().rev() {
            // Subqueries align their steps, so the first step is searched for and not computed.
            let (mut first, mut last) = (0, end);
            while first < last {
                let middle = first.midpoint(last);
                if self.over(middle..end)?.range.min < time {
                    first = middle + 1;
                } else {
                    last = middle;
                }
            }
            if first > 0 && ((end - first) as i64).saturating_mul(step_ms) >= PERIOD_MIN_MS.max(window_ms / 2) {
                periods.push(first..std::mem::replace(&mut end, first));
            }
        }
        periods.push(0..end);
        periods.reverse();
        (periods.len() > 1 && periods.iter().all(|steps| self.over(steps.clone()).is_some())).then_some(periods)
    }
}

/// Returns how `node` can be computed in batches, if it can.
fn analyse(node: &Node, grid: Grid) -> Option<(Fold<'_>, Operand<'_>)> {
    use AggregateOp as Op;
    let (fold, inner) = match &node.kind {
        Kind::Aggregate(aggregate) if aggregate.param.iter().all(is_constant) => match aggregate.op {
            Op::Avg | Op::Count | Op::Group | Op::Max | Op::Min | Op::StdDev | Op::StdVar | Op::Sum => {
                (Fold::Totals(aggregate), &aggregate.inner)
            }
            Op::TopK | Op::BottomK | Op::LimitK | Op::LimitRatio | Op::CountValues => {
                (Fold::Again(aggregate), &aggregate.inner)
            }
            Op::Quantile => return None,
        },
        Kind::Call(call) if matches!(call.function, Function::Absent | Function::AbsentOverTime) => {
            (Fold::Presence, call.args.first()?)
        }
        Kind::Window(_) | Kind::Subquery(_) => return None,
        // Without an aggregation, operations above the base do not shrink the result, so only the base is batched.
        _ => {
            let operand = Operand::of(node, grid)?;
            return std::ptr::eq(operand.base.0, node).then_some((Fold::Series, operand));
        }
    };
    Some((fold, Operand::of(inner, grid)?))
}

impl Plan {
    fn reduction<'a>(&self, node: &'a Node, grid: Grid) -> Option<Reduction<'a>> {
        let (fold, operand) = analyse(node, grid)?;
        let selection = &self.selections[operand.selection];
        let names = if !operand.drops_name || self.delayed_name_removal {
            Names::Kept
        } else if selection.is_one_name() {
            Names::OneMetric
        } else {
            Names::Several
        };
        Some(Reduction {
            node,
            fold,
            grid,
            operand,
            names,
            range: selection.range,
        })
    }

    /// Returns the part of `reduction` below its joins, label functions and histogram functions.
    pub(crate) fn base<'a>(&self, reduction: &Reduction<'a>) -> Option<Reduction<'a>> {
        let (node, grid) = reduction.operand.base;
        Some(Reduction {
            range: reduction.range,
            ..self.reduction(node, grid)?
        })
    }

    /// Returns, for each selection, the reductions of all its uses. There are none if some use needs all its samples.
    pub(crate) fn reductions(&self) -> Vec<Vec<Reduction<'_>>> {
        let (mut found, mut held) = (vec![Vec::new(); self.selections.len()], Vec::new());
        let mut pending = vec![(&self.root, self.grid)];
        while let Some((node, grid)) = pending.pop() {
            if let Some(reduction) = self.reduction(node, grid) {
                pending.extend(reduction.operand.joins.iter().map(|join| (join.side, grid)));
                found[reduction.operand.selection].push(reduction);
                continue;
            }
            match &node.kind {
                Kind::Number(_) | Kind::Text(_) => {}
                Kind::Instant(instant) => held.push(instant.selection),
                Kind::Window(window) => held.push(window.selection),
                Kind::Subquery(subquery) if grid.count == 0 => pending.push((&subquery.inner, grid)),
                Kind::Subquery(subquery) => {
                    let ends = subquery.shift.apply_span(grid.span());
                    let inner = subquery_grid(ends, subquery.range_ms, subquery.step_ms);
                    pending.push((&subquery.inner, inner));
                }
                Kind::Call(call) => pending.extend(call.args.iter().map(|arg| (arg, grid))),
                Kind::Info(info) => {
                    held.push(info.selection);
                    pending.push((&info.base, grid));
                }
                Kind::Aggregate(aggregate) => {
                    let children = aggregate.param.iter().chain([&aggregate.inner]);
                    pending.extend(children.map(|child| (child, grid)));
                }
                Kind::Binary(binary) => pending.extend([(&binary.left, grid), (&binary.right, grid)]),
                Kind::Negate(inner) | Kind::Plus(inner) => pending.push((inner, grid)),
                Kind::Invariant(inner) if grid.count == 0 => pending.push((inner, grid)),
                Kind::Invariant(inner) => pending.push((inner, Grid::instant(grid.start))),
            }
        }
        held.into_iter().for_each(|selection| found[selection].clear());
        let joins = found.iter().flatten().flat_map(|reduction| &reduction.operand.joins);
        let sides = Vec::from_iter(joins.map(|join| join.side.span));
        for uses in &mut found {
            let is_shared = uses.len() > 1;
            let usable = |of| self.usable(of, is_shared, &sides);
            *uses = Option::from_iter(std::mem::take(uses).into_iter().map(usable)).unwrap_or_default();
        }
        found
    }

    /// Returns `reduction`, or only its base if the whole reduction cannot be computed in batches. `is_shared` says
    /// that its selection has other uses. `sides` are the positions of the sides of all joins in the query.
    fn usable<'a>(&self, reduction: Reduction<'a>, is_shared: bool, sides: &[Span]) -> Option<Reduction<'a>> {
        let (operand, start) = (&reduction.operand, reduction.node.span.start);
        // Loading has only two phases: first the sides of joins, then the operands that are joined with them. A join
        // whose selection is needed in the first phase therefore cannot be batched.
        let is_in_side = || sides.iter().any(|side| (side.start..side.end).contains(&start));
        let is_needed_early = reduction.has_joins() && (is_shared || is_in_side());
        // With several metrics, buckets of different metrics can form one histogram, and whether their series collide
        // may depend on a label function. Batches cannot check either case.
        let mixes_metrics = reduction.names == Names::Several && (operand.relabels || operand.joins_buckets);
        if is_needed_early || mixes_metrics || (operand.joins_buckets && (is_shared || self.delayed_name_removal)) {
            return self.base(&reduction);
        }
        Some(reduction)
    }

    /// Restricts each selection that is only aggregated while it loads to the labels that those aggregations need, even
    /// if functions lie between the selector and the aggregation.
    pub(super) fn project_reductions(&mut self) {
        let project = |uses: &Vec<Reduction<'_>>| {
            let (mut grouping, mut is_one_metric) = (Vec::new(), false);
            for reduction in uses {
                let (Fold::Totals(aggregate), operand) = (reduction.fold, &reduction.operand) else {
                    return None;
                };
                if aggregate.without || operand.relabels || operand.joins_buckets || reduction.names == Names::Several {
                    return None;
                }
                grouping.extend_from_slice(&aggregate.grouping);
                is_one_metric |= reduction.names == Names::OneMetric;
            }
            (!uses.is_empty()).then(|| (needed::with_metadata(&grouping), is_one_metric))
        };
        let projections = Vec::from_iter(self.reductions().iter().map(project));
        for (selection, projection) in self.selections.iter_mut().zip(projections) {
            if let (Some((names, one_metric)), None) = (projection, &selection.hints.labels) {
                (selection.hints.labels, selection.one_metric) = (Some(names), one_metric);
            }
        }
    }
}

impl Selection {
    fn is_one_name(&self) -> bool {
        let mut matchers = self.matchers.iter();
        matchers.any(|matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ast::ParserOptions, parse::parse, plan::PlanOptions};

    const MINUTE: i64 = 60_000;

    /// Plans a query with a step at each minute of a day.
    fn plan(query: &str) -> Plan {
        let options = PlanOptions {
            lookback_ms: 5 * MINUTE,
            subquery_step_ms: MINUTE,
            step_ms: MINUTE,
            end: 1439 * MINUTE,
            delayed_name_removal: false,
        };
        let expr = parse(query, ParserOptions::ALL).unwrap();
        Plan::new(&expr, Grid::range(0, options.end, MINUTE), options).unwrap()
    }

    #[test]
    fn each_selector_is_computed_in_batches_up_to_the_first_operator_that_needs_all_series() {
        for query in [
            "sum(a)",
            "count({job=\"x\"} == 1)",
            "sum without (pod) (rate(a[5m]) * (8 / 1024))",
            "topk(3, a)",
            "bottomk by (job) (3, ln(rate(a[5m])))",
            "count_values(\"v\", time() - a)",
            "limitk(2, a)",
            "absent_over_time(a[1h])",
            "avg_over_time(a[30d]) * 24",
            "max(histogram_quantile(0.9, rate(a[5m])))",
            "sum(rate({job=\"x\"}[5m]))",
            "sum(rate(a[5m:]))",
            "sum(a or vector(0))",
            "sum(label_replace(a, \"x\", \"\", \"y\", \"\"))",
        ] {
            assert_eq!(parts(query), [query]);
        }
        for (query, expected) in [
            ("max_over_time(sum(a)[1h:])", &["sum(a)"][..]),
            ("topk(3, sum by (pod) (a))", &["sum by (pod) (a)"]),
            ("topk(scalar(b), a)", &["a", "b"]),
            ("quantile(0.5, rate(a[5m]))", &["rate(a[5m])"]),
            ("sum(label_replace(-a, \"__name__\", \"\", \"y\", \"\"))", &["-a"]),
            ("sum(a * b)", &["a", "b"]),
            ("sum(a) / sum(a)", &["sum(a)", "sum(a)"]),
            ("sum(a or on () vector(0))", &["a"]),
            ("sum(a and on (x) max(b))", &["max(b)", "sum(a and on (x) max(b))"]),
            (
                "sum(a and on (x) max(b and on (y) c))",
                &["b", "c", "sum(a and on (x) max(b and on (y) c))"],
            ),
            ("sum(a > on (x) group_left b)", &["a", "b"]),
            ("sum(a and on (x) a)", &["a", "a"]),
            ("quantile_over_time(scalar(b), a[5m])", &["b"]),
            ("max_over_time(sum(a @ 0)[1m:1h] @ 600)", &[]),
            ("max_over_time(max_over_time(a[1h:1m])[1m:1h] @ 600)", &[]),
        ] {
            assert_eq!(parts(query), expected, "{query}");
        }
    }

    fn parts(query: &str) -> Vec<&str> {
        let plan = plan(query);
        let text = |of: Reduction<'_>| &query[of.node.span.start as usize..of.node.span.end as usize];
        let mut parts = Vec::from_iter(plan.reductions().into_iter().flatten().map(text));
        parts.sort_unstable();
        parts
    }

    #[test]
    fn later_period_starts_at_the_first_step_that_needs_no_earlier_sample() {
        let starts = |query: &str, minutes: &[i64]| {
            let (plan, times) = (
                plan(query),
                Vec::from_iter(minutes.iter().map(|minute| minute * MINUTE)),
            );
            let periods = plan.reductions()[0][0].periods(&times).unwrap_or_default();
            Vec::from_iter(periods.iter().map(|steps| steps.start))
        };
        assert_eq!(starts("sum(rate(a[5m]))", &[600, 900]), [0, 605, 905]);
        assert_eq!(starts("sum(rate(a[5m] offset 1h))", &[600]), [0, 665]);
        assert_eq!(starts("sum(max_over_time(a[1h:7m]))", &[600]), [0, 662]);
        assert_eq!(starts("sum(rate(a[5m]))", &[-60, 890, 900, 1430]), [0, 905]);
        assert!(starts("sum(rate(a[1d]))", &[-300]).is_empty());
        assert!(starts("sum(predict_linear(a[5m] @ 0, 1))", &[-1]).is_empty());
    }
}
