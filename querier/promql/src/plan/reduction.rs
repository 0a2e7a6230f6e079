//! Finds the aggregations that can take their series a few at a time, and so need not hold them all.
//!
//! That works where the operand is computed series by series from one selection that nothing else uses.

use super::{Aggregate, Grid, Kind, Node, Plan, needed::is_range_function, subquery_grid};
use crate::ast::{AggregateOp, Function, Span, ValueType};
use model::{label::METRIC_NAME, matcher::MatchOp};

/// An aggregation over one selection.
pub(crate) struct Reduction<'a> {
    pub(crate) aggregate: &'a Aggregate,
    /// Where the aggregation stands in the query.
    pub(crate) span: Span,
    /// When it is evaluated.
    pub(crate) grid: Grid,
    pub(crate) operand: Operand,
}

/// An operand that is computed series by series.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Operand {
    /// Index in [`Plan::selections`].
    pub(crate) selection: usize,
    /// Whether metric names are dropped on the way. Series of several metrics may then collide, which only all of them
    /// together reveal.
    pub(crate) drops_name: bool,
}

impl Plan {
    /// The reductions of this plan, by the index of their selection.
    pub(crate) fn reductions(&self, delayed_name_removal: bool) -> Vec<Option<Reduction<'_>>> {
        let mut found: Vec<Option<Reduction<'_>>> = self.selections.iter().map(|_| None).collect();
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
                        found[operand.selection] = Some(Reduction {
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
            let mut matchers = selection.matchers.iter();
            let is_one_name = matchers.any(|matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal);
            reduction.take_if(|reduction| uses > 1 || (reduction.operand.drops_name && !is_one_name));
        }
        found
    }
}

impl Aggregate {
    /// The operand, if the aggregation keeps a running total and the operand is computed series by series.
    pub(crate) fn operand(&self) -> Option<Operand> {
        use AggregateOp as Op;
        let keeps_total = matches!(
            self.op,
            Op::Avg | Op::Count | Op::Group | Op::Max | Op::Min | Op::StdDev | Op::StdVar | Op::Sum
        );
        let (mut node, mut drops_name) = (Some(&self.inner).filter(|_| keeps_total)?, false);
        loop {
            let (inner, drops) = match &node.kind {
                Kind::Instant(super::Instant { selection, .. }) | Kind::Window(super::Window { selection, .. }) => {
                    let is_time = matches!(&node.kind, Kind::Instant(instant) if instant.yields != super::Yield::Value);
                    return Some(Operand {
                        selection: *selection,
                        drops_name: drops_name || is_time,
                    });
                }
                Kind::Plus(inner) => (&**inner, false),
                Kind::Negate(inner) => (&**inner, true),
                Kind::Binary(binary) => {
                    let drops = binary.return_bool || !binary.op.is_comparison();
                    match binary.types {
                        (ValueType::Vector, ValueType::Scalar) if is_constant(&binary.right) => (&binary.left, drops),
                        (ValueType::Scalar, ValueType::Vector) if is_constant(&binary.left) => (&binary.right, drops),
                        _ => return None,
                    }
                }
                Kind::Call(call) if is_series_wise(call.function) => {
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

fn is_series_wise(function: Function) -> bool {
    use Function as F;
    is_range_function(function)
        || matches!(
            function,
            F::Abs | F::Ceil | F::Floor | F::Round | F::Sgn | F::Clamp | F::ClampMin | F::ClampMax
        )
        || matches!(function, F::HistogramCount | F::HistogramSum)
}

/// Whether a node is a number, or arithmetic on numbers.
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
    fn operands_that_are_computed_series_by_series_are_reduced() {
        for (query, expected) in [
            ("sum(a)", 1),
            ("count({job=\"x\"} == 1)", 1),
            ("sum without (pod) (rate(a[5m]) * (8 / 1024))", 1),
            ("max(-clamp_min(a, 0)) / avg(quantile_over_time(0.5, b[1m]))", 2),
            ("max_over_time(sum(a)[1h:])", 1),
            ("topk(3, sum by (pod) (a))", 1),
            ("topk(3, a)", 0),
            ("sum(a * b)", 0),
            ("sum(a * scalar(b))", 0),
            ("sum(a) / sum(a)", 0),
            ("sum(rate({job=\"x\"}[5m]))", 0),
            ("sum(rate(a[5m:]))", 0),
            ("sum(label_replace(a, \"x\", \"\", \"y\", \"\"))", 0),
            ("sum(absent_over_time(a[5m]))", 0),
        ] {
            assert_eq!(count(query), expected, "{query}");
        }
    }
}
