//! Finds reductions: aggregations that can consume their series in batches instead of holding them all.
//!
//! That is possible if the operand is computed series by series from one selection that nothing else uses. Each
//! series may be joined with other expressions, which are then evaluated first.

use super::{
    Aggregate, Binary, Grid, Kind, Node, Plan,
    needed::{self, is_range_function},
    subquery_grid,
};
use crate::ast::{AggregateOp, BinaryOp, Cardinality, Function, Matching, Span, ValueType};
use model::{label::METRIC_NAME, matcher::MatchOp};

const NOT_SERIES_WISE: &str = "the query does not aggregate this selector series by series, as sum(rate(...)) does";
const DELAYED_NAMES: &str = "a histogram function needs all series when name removal is delayed";
const SHARED: &str = "the query uses this selector more than once";
const SEVERAL_NAMES: &str = "the selector may match several metrics, whose names the query drops";
const NESTED_JOIN: &str = "the join is within the small side of another join";

/// An aggregation that can consume the series of its one selection in batches, as they load.
pub(crate) struct Reduction<'a> {
    pub(crate) aggregate: &'a Aggregate,
    /// Position of the aggregation in the query.
    pub(crate) span: Span,
    /// The steps at which the aggregation is evaluated.
    pub(crate) grid: Grid,
    pub(crate) operand: Operand<'a>,
}

impl Reduction<'_> {
    pub(crate) fn has_joins(&self) -> bool {
        !self.operand.joins.is_empty()
    }
}

/// A binary operator that treats each series of one operand separately.
pub(crate) struct Join<'a> {
    /// The other operand.
    pub(crate) side: &'a Node,
    pub(crate) matching: &'a Matching,
}

/// An aggregated expression that can be evaluated for each series of its selection separately.
pub(crate) struct Operand<'a> {
    /// Index in [`Plan::selections`].
    pub(crate) selection: usize,
    /// Whether the aggregated expression drops metric names. Series of different metrics may then get the same labels,
    /// which cannot be detected within a single batch.
    pub(crate) drops_name: bool,
    /// Whether the aggregated expression rewrites or matches labels, so that series of different batches may collide.
    pub(crate) relabels: bool,
    /// Whether the operand combines the buckets of classic histograms, which must then be evaluated together.
    pub(crate) joins_buckets: bool,
    pub(crate) joins: Vec<Join<'a>>,
}

impl Plan {
    /// Returns, for each selection, the aggregation that can consume its series in batches as they load, or why there is
    /// none.
    pub(crate) fn reductions(&self, delayed_name_removal: bool) -> Vec<Result<Reduction<'_>, &'static str>> {
        let mut found: Vec<Result<Reduction<'_>, _>> = self.selections.iter().map(|_| Err(NOT_SERIES_WISE)).collect();
        let mut uses = vec![0usize; self.selections.len()];
        let mut pending = vec![(&self.root, self.grid)];
        while let Some((node, grid)) = pending.pop() {
            match &node.kind {
                Kind::Number(_) | Kind::Text(_) => {}
                Kind::Instant(instant) => uses[instant.selection] += 1,
                Kind::Window(window) => uses[window.selection] += 1,
                Kind::Subquery(subquery) => {
                    let ends = subquery.shift.apply_span(grid.span());
                    let inner = subquery_grid(ends, subquery.range_ms, subquery.step_ms);
                    pending.push((&subquery.inner, inner));
                }
                Kind::Call(call) => pending.extend(call.args.iter().map(|arg| (arg, grid))),
                Kind::Info(info) => {
                    uses[info.selection] += 1;
                    pending.push((&info.base, grid));
                }
                Kind::Aggregate(aggregate) => {
                    if let Some(mut operand) = aggregate.operand().filter(|_| grid.count > 0) {
                        operand.drops_name &= !delayed_name_removal;
                        let selection = operand.selection;
                        found[selection] = Ok(Reduction {
                            aggregate,
                            span: node.span,
                            grid,
                            operand,
                        });
                    }
                    let children = aggregate.param.iter().chain([&aggregate.inner]);
                    pending.extend(children.map(|child| (child, grid)));
                }
                Kind::Binary(binary) => pending.extend([(&binary.left, grid), (&binary.right, grid)]),
                Kind::Negate(inner) | Kind::Plus(inner) => pending.push((inner, grid)),
                Kind::Invariant(inner) => pending.push((inner, Grid::instant(grid.start))),
            }
        }
        for ((reduction, uses), selection) in found.iter_mut().zip(uses).zip(&self.selections) {
            // With delayed name removal, a histogram function merges the series of several metrics, so it cannot be
            // evaluated in batches.
            rule_out(reduction, DELAYED_NAMES, |of| {
                of.operand.joins_buckets && delayed_name_removal
            });
            rule_out(reduction, SHARED, |_| uses > 1);
            rule_out(reduction, SEVERAL_NAMES, |of| {
                of.operand.drops_name && !selection.is_one_name()
            });
        }
        // Loading has two phases, so a join within the side of another is evaluated whole.
        let joins = found.iter().flatten().flat_map(|reduction| &reduction.operand.joins);
        let sides = Vec::from_iter(joins.map(|join| join.side.span));
        let is_in_side = |span: Span| sides.iter().any(|side| (side.start..side.end).contains(&span.start));
        for reduction in &mut found {
            rule_out(reduction, NESTED_JOIN, |of| of.has_joins() && is_in_side(of.span));
        }
        found
    }

    /// For each aggregation that runs while its series load, restricts its selection to the labels that it needs, even
    /// if functions lie between the selector and the aggregation.
    pub(super) fn project_reductions(&mut self, delayed_name_removal: bool) {
        let project = |reduction: Reduction<'_>| {
            let (aggregate, operand) = (reduction.aggregate, reduction.operand);
            let needs_all =
                aggregate.without || aggregate.ranked().is_some() || operand.relabels || operand.joins_buckets;
            (!needs_all).then(|| (needed::with_metadata(&aggregate.grouping), operand.drops_name))
        };
        let projections = self.reductions(delayed_name_removal).into_iter();
        let projections = Vec::from_iter(projections.map(|reduction| project(reduction.ok()?)));
        for (selection, projection) in self.selections.iter_mut().zip(projections) {
            if let Some((names, one_metric)) = projection.filter(|_| selection.hints.labels.is_none()) {
                (selection.hints.labels, selection.one_metric) = (Some(names), one_metric);
            }
        }
    }
}

fn rule_out(
    found: &mut Result<Reduction<'_>, &'static str>,
    reason: &'static str,
    applies: impl FnOnce(&Reduction<'_>) -> bool,
) {
    if found.as_ref().is_ok_and(applies) {
        *found = Err(reason);
    }
}

impl super::Selection {
    fn is_one_name(&self) -> bool {
        let mut matchers = self.matchers.iter();
        matchers.any(|matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal)
    }
}

impl Aggregate {
    /// Returns the `k` of a `topk` or `bottomk`, if it is a constant of at least 1 and below 1e9.
    pub(crate) fn ranked(&self) -> Option<usize> {
        match (self.op, &self.param.as_ref()?.kind) {
            (AggregateOp::TopK | AggregateOp::BottomK, Kind::Number(k)) if (1.0..1e9).contains(k) => Some(*k as usize),
            _ => None,
        }
    }

    /// Returns the operand, if the aggregation keeps a running total or ranking and the operand is computed series by
    /// series.
    pub(crate) fn operand(&self) -> Option<Operand<'_>> {
        use AggregateOp as Op;
        let keeps_total = matches!(
            self.op,
            Op::Avg | Op::Count | Op::Group | Op::Max | Op::Min | Op::StdDev | Op::StdVar | Op::Sum
        );
        let mut node = Some(&self.inner).filter(|_| keeps_total || self.ranked().is_some())?;
        let (mut drops_name, mut relabels, mut joins_buckets) = (false, false, false);
        let (mut joins, mut is_in_subquery) = (Vec::new(), false);
        if let Kind::Binary(binary) = &node.kind
            && binary.is_default()
        {
            (node, relabels) = (&binary.left, true);
        }
        loop {
            let (inner, drops) = match &node.kind {
                Kind::Instant(super::Instant { selection, .. }) | Kind::Window(super::Window { selection, .. }) => {
                    let is_time = matches!(&node.kind, Kind::Instant(instant) if instant.yields != super::Yield::Value);
                    return Some(Operand {
                        selection: *selection,
                        drops_name: drops_name || is_time,
                        relabels,
                        joins_buckets,
                        joins,
                    });
                }
                Kind::Subquery(subquery) => {
                    is_in_subquery = true;
                    (&subquery.inner, false)
                }
                Kind::Plus(inner) => (&**inner, false),
                Kind::Negate(inner) => (&**inner, true),
                Kind::Binary(binary) => {
                    let drops = binary.return_bool || !binary.op.is_comparison();
                    match binary.types {
                        (ValueType::Vector, ValueType::Scalar) if is_constant(&binary.right) => (&binary.left, drops),
                        (ValueType::Scalar, ValueType::Vector) if is_constant(&binary.left) => (&binary.right, drops),
                        (ValueType::Vector, ValueType::Vector) if !joins_buckets && !is_in_subquery => {
                            let ((inner, side), matching) = (binary.as_join()?, &binary.matching);
                            joins.push(Join { side, matching });
                            relabels = true;
                            (inner, false)
                        }
                        _ => return None,
                    }
                }
                // Do not batch a label function under a histogram function: its new label could turn series from
                // different batches into buckets of one histogram.
                Kind::Call(call) if matches!(call.function, Function::LabelReplace | Function::LabelJoin) => {
                    let is_own_label =
                        |target: &Node| matches!(&target.kind, Kind::Text(name) if !name.value.starts_with("__"));
                    relabels = true;
                    match &call.args[..] {
                        [inner, target, ..] if is_own_label(target) && !joins_buckets => (inner, false),
                        _ => return None,
                    }
                }
                Kind::Call(call) if is_series_wise(call.function) || reads_buckets(call.function) => {
                    joins_buckets |= reads_buckets(call.function);
                    let mut variable = call.args.iter().filter(|arg| !is_constant(arg));
                    let keeps = matches!(call.function, Function::LastOverTime | Function::FirstOverTime);
                    let types = call.function.signature().args;
                    let position = call.args.iter().position(|arg| !is_constant(arg))?;
                    let is_series = matches!(types.get(position), Some(ValueType::Vector | ValueType::Matrix));
                    match (variable.next(), variable.next()) {
                        (Some(inner), None) if is_series => (inner, !keeps),
                        _ => return None,
                    }
                }
                _ => return None,
            };
            (node, drops_name) = (inner, drops_name || drops);
        }
    }
}

impl Binary {
    /// Returns whether this is `… or vector(NUMBER)`.
    fn is_default(&self) -> bool {
        let right = match &self.right.kind {
            Kind::Invariant(inner) => &inner.kind,
            kind => kind,
        };
        let is_vector =
            matches!(right, Kind::Call(call) if call.function == Function::Vector && call.args.iter().all(is_constant));
        self.op == BinaryOp::Or && !self.matching.on && self.matching.labels.is_empty() && is_vector
    }

    /// Returns the operand whose series are treated separately, and the other. A comparison has none, because a pair
    /// that it filters out can still be ambiguous.
    fn as_join(&self) -> Option<(&Node, &Node)> {
        use BinaryOp as Op;
        let matching = &self.matching;
        let is_plain = matches!(self.op, Op::Add | Op::Sub | Op::Mul | Op::Div)
            && matching.fill_left.or(matching.fill_right).is_none()
            && !matching.include.iter().any(|name| name.starts_with("__"));
        match matching.cardinality {
            // Without `on`, the other operand is usually as large.
            _ if matches!(self.op, Op::And | Op::Unless) && matching.on => Some((&self.left, &self.right)),
            Cardinality::ManyToOne if is_plain => Some((&self.left, &self.right)),
            Cardinality::OneToMany if is_plain => Some((&self.right, &self.left)),
            _ => None,
        }
    }
}

fn reads_buckets(function: Function) -> bool {
    matches!(function, Function::HistogramQuantile | Function::HistogramFraction)
}

fn is_series_wise(function: Function) -> bool {
    use Function as F;
    is_range_function(function)
        || matches!(
            function,
            F::Abs | F::Ceil | F::Floor | F::Sgn | F::Exp | F::Ln | F::Log2 | F::Log10 | F::Sqrt
        )
        || matches!(function, F::Round | F::Clamp | F::ClampMin | F::ClampMax)
        || matches!(
            function,
            F::HistogramCount | F::HistogramSum | F::HistogramAvg | F::HistogramStddev | F::HistogramStdvar
        )
}

/// Returns whether a node is a number, or arithmetic on numbers.
fn is_constant(node: &Node) -> bool {
    match &node.kind {
        Kind::Number(_) => true,
        Kind::Invariant(inner) | Kind::Negate(inner) => is_constant(inner),
        Kind::Binary(binary) => is_constant(&binary.left) && is_constant(&binary.right),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ast::ParserOptions, parse::parse, plan::PlanOptions};

    fn count(query: &str) -> usize {
        let options = PlanOptions {
            lookback_ms: 300_000,
            subquery_step_ms: 60_000,
            step_ms: 0,
            end: 0,
            delayed_name_removal: false,
        };
        let expr = parse(query, ParserOptions::default()).unwrap();
        let plan = Plan::new(&expr, Grid::instant(0), options).unwrap();
        plan.reductions(false).iter().flatten().count()
    }

    #[test]
    fn only_aggregations_over_per_series_operands_are_computed_in_batches() {
        for (query, expected) in [
            ("sum(a)", 1),
            ("count({job=\"x\"} == 1)", 1),
            ("sum without (pod) (rate(a[5m]) * (8 / 1024))", 1),
            ("max(-clamp_min(a, 0)) / avg(quantile_over_time(0.5, b[1m]))", 2),
            ("max_over_time(sum(a)[1h:])", 1),
            ("topk(3, sum by (pod) (a))", 1),
            ("topk(3, a)", 1),
            ("bottomk by (job) (3, ln(rate(a[5m])))", 1),
            ("topk(scalar(b), a)", 0),
            ("topk(0, a)", 0),
            ("max(histogram_quantile(0.9, rate(a[5m])))", 1),
            (
                "max(histogram_quantile(0.9, label_replace(a, \"le\", \"1\", \"y\", \"\")))",
                0,
            ),
            ("sum(label_replace(a, \"__name__\", \"\", \"y\", \"\"))", 0),
            ("sum(a * b)", 0),
            ("sum(a * scalar(b))", 0),
            ("sum(a) / sum(a)", 0),
            ("sum(rate({job=\"x\"}[5m]))", 0),
            ("sum(rate(a[5m:]))", 1),
            ("sum(a or vector(0))", 1),
            ("sum(a or on () vector(0))", 0),
            ("sum(a * on (x) group_left max by (x) (b))", 2),
            ("sum(a * on (x) group_left max by (x) (b * on (y) group_left c))", 1),
            ("sum(a > on (x) group_left b)", 0),
            ("sum(a and on (x) a)", 0),
            ("sum(label_replace(a, \"x\", \"\", \"y\", \"\"))", 1),
            ("sum(absent_over_time(a[5m]))", 0),
        ] {
            assert_eq!(count(query), expected, "{query}");
        }
    }
}
