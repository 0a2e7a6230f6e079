//! Determines which labels an aggregation needs when it is applied directly to a selector or a range function.
//!
//! A source given this hint decodes only those labels. Without it, a sum over 100,000 series would build a million
//! label strings that are never read.

use crate::ast::{Aggregate, AggregateOp, Expr, Function, ValueType};
use model::{
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
};
use std::sync::Arc;

/// The metric metadata labels, which annotations mention and functions drop.
const METADATA: [&str; 3] = [METRIC_NAME, "__type__", "__unit__"];

/// The labels that an aggregation needs.
pub(super) struct Needed {
    /// The label names, sorted.
    pub(super) names: Arc<[String]>,
    /// If set, loading only the labels in `names` is valid only when all series belong to one metric. Series of
    /// different metrics may get the same labels once their names are dropped, and detecting that error requires all
    /// labels.
    pub(super) one_metric: bool,
}

/// Returns the labels that `aggregate` needs, or `None` if it needs all.
pub(super) fn labels(aggregate: &Aggregate, delayed_name_removal: bool) -> Option<Needed> {
    use AggregateOp as Op;
    let by_labels = !aggregate.without;
    let adds_up = matches!(aggregate.op, Op::Sum | Op::Avg);
    let compares = matches!(
        aggregate.op,
        Op::Count | Op::Group | Op::Max | Op::Min | Op::StdDev | Op::StdVar
    );
    if !by_labels || !(adds_up || compares) {
        return None;
    }
    let needed = |has_metadata: bool, one_metric: bool| {
        let names = match has_metadata {
            true => with_metadata(&aggregate.grouping),
            false => sorted(aggregate.grouping.clone()),
        };
        Some(Needed { names, one_metric })
    };
    match aggregate.expr.unwrap_parens() {
        // For a plain selector, the metric name is needed only to name the metric in warnings about samples that cannot
        // be added or interpolated.
        Expr::Vector(selector) => needed(adds_up || selector.extension.is_some(), false),
        Expr::Call(call) if is_range_function(call.function) => {
            let selector = call.args.iter().find_map(|arg| match arg.unwrap_parens() {
                Expr::Matrix(matrix) => Some(&matrix.selector),
                _ => None,
            })?;
            let keeps_name = matches!(call.function, Function::LastOverTime | Function::FirstOverTime);
            if keeps_name || delayed_name_removal {
                return needed(true, false);
            }
            let by_metadata = aggregate.grouping.iter().any(|name| METADATA.contains(&name.as_str()));
            let named = |matcher: &Matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal;
            if by_metadata || !selector.matchers.iter().any(named) {
                return None;
            }
            needed(true, true)
        }
        _ => None,
    }
}

/// Returns `grouping` plus the metadata labels, sorted.
pub(super) fn with_metadata(grouping: &[String]) -> Arc<[String]> {
    sorted(grouping.iter().cloned().chain(METADATA.map(str::to_owned)).collect())
}

fn sorted(mut names: Vec<String>) -> Arc<[String]> {
    names.sort_unstable();
    names.dedup();
    names.into()
}

/// Returns whether `function` maps each window of each series to a value.
pub(crate) fn is_range_function(function: Function) -> bool {
    function != Function::AbsentOverTime && function.signature().args.contains(&ValueType::Matrix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ast::ParserOptions, parse::parse};

    fn check(query: &str, delayed: bool, expected: Option<(&[&str], bool)>) {
        let expr = parse(query, ParserOptions::default()).unwrap();
        let Expr::Aggregate(aggregate) = &expr else {
            panic!("{query} is no aggregation")
        };
        let found = labels(aggregate, delayed).map(|needed| (needed.names.to_vec(), needed.one_metric));
        let owned = |(names, one): (&[&str], bool)| (names.iter().map(|name| (*name).to_owned()).collect(), one);
        assert_eq!(found, expected.map(owned), "{query}");
    }

    #[test]
    fn aggregation_directly_over_a_selector_or_range_function_does_not_need_all_labels() {
        let metadata: &[&str] = &["__name__", "__type__", "__unit__"];
        let with_job: &[&str] = &["__name__", "__type__", "__unit__", "job"];
        check("count(up)", false, Some((&[], false)));
        check("max by (job, pod) ((up))", false, Some((&["job", "pod"], false)));
        check("sum by (job) (up)", false, Some((with_job, false)));
        check("sum by (job) (rate(up[5m]))", false, Some((with_job, true)));
        check("count(last_over_time({job=\"x\"}[5m]))", false, Some((metadata, false)));
        check("count(rate({job=\"x\"}[5m]))", true, Some((metadata, false)));
        check("max(quantile_over_time(0.5, up[5m]))", false, Some((metadata, true)));
    }

    #[test]
    fn all_labels_are_needed_by_without_clauses_and_by_topk_quantile_or_complex_operands() {
        for query in [
            "sum without (job) (up)",
            "topk(1, up)",
            "quantile(0.5, up)",
            "count(-up)",
            "count(up + up)",
            "count(abs(up))",
            "count(timestamp(up))",
            "count(rate(up[5m:]))",
            "count(rate({job=\"x\"}[5m]))",
            "count(rate({__name__=~\"a|b\"}[5m]))",
            "count by (__name__) (rate(up[5m]))",
            "count(absent_over_time(up[5m]))",
        ] {
            check(query, false, None);
        }
    }
}
