//! Runs the same queries on two servers and reports the differences.

use loadtest::harness::api::{Api, QueryResult, Series};
use std::{collections::BTreeMap, fmt};

/// Relative tolerance for values, since sums may be computed in a different order.
const TOLERANCE: f64 = 1e-9;
/// Absolute tolerance, for results that should be 0 after a subtraction.
const TOLERANCE_NEAR_ZERO: f64 = 1e-12;
/// Maximum number of differences reported per query.
const DETAILS_MAX: usize = 3;

/// The expected kind of result, which guards against queries that test nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// At least one series.
    Something,
    /// The query succeeds and returns no series.
    Nothing,
    /// An error.
    Refusal,
}

/// A query with its evaluation times; an instant query when `step` is 0.
pub(crate) struct QueryCase {
    pub(crate) query: String,
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) step: i64,
    pub(crate) wanted: Expected,
}

impl fmt::Display for QueryCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.step == 0 { "instant" } else { "range" }, self.query)
    }
}

/// The result of a query, or its error message.
pub(crate) type Reply = Result<QueryResult, String>;

/// Runs the queries in order.
pub(crate) fn query_all(api: &mut Api, cases: &[QueryCase]) -> Vec<Reply> {
    let run = |case: &QueryCase| {
        let QueryCase {
            query,
            start,
            end,
            step,
            ..
        } = case;
        let result = if *step == 0 {
            api.instant(query, *start)
        } else {
            api.range(query, *start, *end, *step)
        };
        result.map_err(|error| format!("{error:#}"))
    };
    cases.iter().map(run).collect()
}

/// Describes the differences between two lists of replies to `cases`.
pub(crate) fn disagreements(
    cases: &[QueryCase],
    (left_name, left): (&str, &[Reply]),
    (right_name, right): (&str, &[Reply]),
) -> Vec<String> {
    let mut found = Vec::new();
    for (case, (left, right)) in cases.iter().zip(left.iter().zip(right)) {
        let difference = match (left, right) {
            (Ok(left), Ok(right)) => difference(case, left, right),
            (Err(_), Err(_)) => None,
            (Ok(_), Err(error)) => Some(format!("only {right_name} refuses: {error}")),
            (Err(error), Ok(_)) => Some(format!("only {left_name} refuses: {error}")),
        };
        if let Some(difference) = difference {
            found.push(format!("{left_name} and {right_name} on {case}: {difference}"));
        }
    }
    found
}

fn difference(case: &QueryCase, left: &QueryResult, right: &QueryResult) -> Option<String> {
    if left.kind != right.kind {
        return Some(format!("{} against {}", left.kind, right.kind));
    }
    let by_labels = |result: &QueryResult| -> BTreeMap<String, Series> {
        result
            .series
            .iter()
            .map(|series| (format!("{:?}", series.labels), series.clone()))
            .collect()
    };
    let (left_series, right_series) = (by_labels(left), by_labels(right));
    if right_series.len() != right.series.len() {
        return Some("a label set stands twice".to_owned());
    }
    let mut details = Vec::new();
    for (labels, series) in &left_series {
        match right_series.get(labels) {
            None => details.push(format!("{labels} only on the left")),
            Some(other) => details.extend(series_difference(series, other).map(|text| format!("{labels}: {text}"))),
        }
    }
    let extra = right_series.keys().filter(|labels| !left_series.contains_key(*labels));
    details.extend(extra.map(|labels| format!("{labels} only on the right")));
    let sorted = case.step == 0
        && ["sort", "topk", "bottomk"]
            .iter()
            .any(|name| case.query.starts_with(name));
    if details.is_empty() && sorted && !values(left).zip(values(right)).all(|(left, right)| close(left, right)) {
        details.push("another order".to_owned());
    }
    let more = details.len().saturating_sub(DETAILS_MAX);
    details.truncate(DETAILS_MAX);
    if more > 0 {
        details.push(format!("and {more} more"));
    }
    (!details.is_empty()).then(|| details.join("; "))
}

fn values(result: &QueryResult) -> impl Iterator<Item = f64> {
    result
        .series
        .iter()
        .flat_map(|series| series.samples.iter().map(|(_, value)| *value))
}

fn series_difference(left: &Series, right: &Series) -> Option<String> {
    let times = |series: &Series| series.samples.iter().map(|(time, _)| *time).collect::<Vec<_>>();
    if times(left) != times(right) {
        return Some(format!("samples at {:?} against {:?}", times(left), times(right)));
    }
    let pair = left
        .samples
        .iter()
        .zip(&right.samples)
        .find(|(left, right)| !close(left.1, right.1))?;
    Some(format!("{:?} against {:?} at {}", pair.0.1, pair.1.1, pair.0.0))
}

/// Returns whether two values are equal within the tolerances; NaN equals NaN.
pub(crate) fn close(left: f64, right: f64) -> bool {
    let distance = (left - right).abs();
    left == right
        || left.is_nan() && right.is_nan()
        || distance <= TOLERANCE * left.abs().max(right.abs())
        || distance <= TOLERANCE_NEAR_ZERO
}
