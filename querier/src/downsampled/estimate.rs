//! Makes range functions treat a downsampled window like the raw samples that it stands for.

use super::point::{Point, Value, share};
use model::time::{TimeRange, Timestamp};
use promql::ast::{AggregateOp, BinaryOp, Expr};

/// The engine extrapolates to the edge of a range if that is less than this many sample intervals away.
const EXTRAPOLATION_INTERVALS: f64 = 1.1;

/// The most samples into which [`weighted`] expands the windows of one range.
const WEIGHTED_SAMPLES_MAX: f64 = (1 << 20) as f64;

/// Samples in ascending order of time.
pub(super) type Values = Vec<(Timestamp, Value)>;

/// How a function is computed from downsampled windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    /// The function is computed from a stored aggregate.
    Stored,
    /// The function extrapolates a change based on the sample interval; see [`extrapolated`].
    Extrapolated,
    /// The function fits a line. Each window's average is placed at the middle of the window's samples.
    Fitted,
    /// The function depends on the distribution of the values, which averages only approximate.
    Weighted,
    /// The function adds up the area under the samples; see [`stepped`].
    Integrated,
    /// The function needs the newest individual samples.
    Newest,
    /// The function needs individual samples throughout its range.
    Unsupported,
}

impl Method {
    pub(super) fn of(function: &str) -> Self {
        match function {
            "rate" | "increase" | "delta" => Self::Extrapolated,
            "deriv" | "predict_linear" => Self::Fitted,
            "quantile_over_time" | "mad_over_time" | "stddev_over_time" | "stdvar_over_time" => Self::Weighted,
            "integral" => Self::Integrated,
            "last_over_time" | "ts_of_last_over_time" | "idelta" | "irate" => Self::Newest,
            "changes"
            | "resets"
            | "double_exponential_smoothing"
            | "first_over_time"
            | "ts_of_first_over_time"
            | "ts_of_min_over_time"
            | "ts_of_max_over_time" => Self::Unsupported,
            _ => Self::Stored,
        }
    }

    /// Whether the result depends on where the samples lie within a window.
    pub(super) fn follows_time(self) -> bool {
        matches!(self, Self::Extrapolated | Self::Fitted)
    }
}

/// Whether a range function depends on how the single samples vary, which no aggregate keeps. The result of any other
/// is at worst smoothed over a window.
pub(crate) fn needs_spread(function: &str) -> bool {
    matches!(Method::of(function), Method::Weighted | Method::Unsupported)
        || matches!(function, "idelta" | "ts_of_last_over_time")
}

/// Whether only raw samples can answer `expr`, however wide its step is. A range selector needs no rule for subqueries,
/// because it prefers data whose windows fit into its range.
pub(crate) fn needs_raw(expr: &Expr) -> bool {
    let mut has_spread = false;
    expr.walk(&mut |node| has_spread |= matches!(node, Expr::Call(call) if needs_spread(call.function.as_str())));
    has_spread
        || reads_bits(expr)
        || subquery_needs(expr, |inner| matches!(inner, Expr::Vector(_)) || reads_newest(inner))
}

/// Whether an operand of a bitwise operator in `expr` has a selector.
fn reads_bits(expr: &Expr) -> bool {
    let mut is_found = false;
    expr.walk(&mut |node| {
        if !is_found && matches!(node, Expr::Binary(binary) if binary.op.is_bitwise()) {
            node.walk(&mut |inner| is_found |= matches!(inner, Expr::Vector(_) | Expr::Matrix(_)));
        }
    });
    is_found
}

/// Whether a subquery of `expr` is to show the peaks of `irate` or `last_over_time`, which a window smooths.
pub(crate) fn shows_peaks_of_newest(expr: &Expr) -> bool {
    subquery_needs(expr, reads_newest)
}

fn reads_newest(expr: &Expr) -> bool {
    matches!(expr, Expr::Call(call) if matches!(Method::of(call.function.as_str()), Method::Newest))
}

/// Whether a subquery that averages cannot answer contains an expression that `is_chosen`.
fn subquery_needs(expr: &Expr, is_chosen: impl Fn(&Expr) -> bool) -> bool {
    let mut is_found = false;
    expr.walk(&mut |node| {
        if let Expr::Subquery(subquery) = node {
            subquery.expr.walk(&mut |inner| is_found |= is_chosen(inner));
        }
    });
    is_found && !tolerates_averages(expr)
}

/// Returns whether the subqueries of `expr` only add up values, so that a window's average can stand in for each of its
/// samples.
pub(crate) fn tolerates_averages(expr: &Expr) -> bool {
    const SUMS: [&str; 3] = ["sum_over_time", "avg_over_time", "count_over_time"];
    let is_number = |expr: &Expr| matches!(expr.unwrap_parens(), Expr::Number(_));
    let is_linear = |expr: &Expr| match expr {
        Expr::Aggregate(aggregate) => matches!(aggregate.op, AggregateOp::Sum | AggregateOp::Avg | AggregateOp::Count),
        Expr::Binary(binary) => match binary.op {
            BinaryOp::Add | BinaryOp::Sub => true,
            BinaryOp::Mul => is_number(&binary.left) || is_number(&binary.right),
            BinaryOp::Div => is_number(&binary.right),
            _ => false,
        },
        Expr::Call(call) => SUMS
            .iter()
            .chain(&["rate", "increase"])
            .any(|name| *name == call.function.as_str()),
        _ => true,
    };
    let mut tolerates = true;
    expr.walk(&mut |node| match node {
        Expr::Call(call)
            if call
                .args
                .iter()
                .any(|arg| matches!(arg.unwrap_parens(), Expr::Subquery(_))) =>
        {
            tolerates &= SUMS.contains(&call.function.as_str());
        }
        Expr::Subquery(subquery) => subquery.expr.walk(&mut |inner| tolerates &= is_linear(inner)),
        _ => {}
    });
    tolerates
}

/// Estimates the number of raw samples that `points` have in `window`.
pub(super) fn sample_count(points: &[Point], window: TimeRange) -> f64 {
    let counts = points.iter().map(|point| point.count * share(point.sampled, window));
    counts.sum()
}

/// Returns samples from which `rate`, `increase` and `delta` compute what they would from the raw samples of `points`.
/// `values` are those of the series in `window`. Returns `None` if there are too few of them.
///
/// Where a series begins or ends inside the range, the engine extrapolates by half its average sample interval, which
/// here would be half a downsampled window. To avoid that, the timestamps are stretched so that the span to which the
/// raw samples would be extrapolated fills the whole range. The engine then extrapolates to the range's edges, by the
/// same factor as for the raw samples.
pub(super) fn extrapolated(values: &Values, points: &[Point], window: TimeRange, is_counter: bool) -> Option<Values> {
    let mut present = (points.iter()).filter(|point| !point.value.is_stale() && point.sampled.overlaps(window));
    let oldest = present.next()?;
    let newest = present.next_back().unwrap_or(oldest);
    let (first_at, last_at) = (values.first()?.0, values.last().filter(|_| values.len() > 1)?.0);
    let start = window.min.saturating_sub(1);
    let since_start = |at: Timestamp| at.saturating_sub(start) as f64;
    let first = since_start(oldest.sampled.min.max(window.min).min(first_at));
    let last = since_start(newest.sampled.max.min(window.max).max(last_at));
    let (width, interval) = (
        since_start(window.max),
        (last - first) / (sample_count(points, window) - 1.0).max(1.0),
    );
    let beyond = |gap: f64| match gap < interval * EXTRAPOLATION_INTERVALS {
        true => gap,
        false => interval / 2.0,
    };
    let (from, to) = (first - beyond(first), last + beyond(width - last));

    // Keep only the first and last value and those around resets. That lengthens the average sample interval, and with
    // it the distance up to which the engine extrapolates.
    let is_break = |index: usize| {
        index == 0 || index == values.len() || !values[index].1.continues(&values[index - 1].1, is_counter)
    };
    let kept = Vec::from_iter((0..values.len()).filter(|index| is_break(*index) || is_break(index + 1)));
    let margin = (since_start(first_at) - from).max(to - since_start(last_at));
    let limit = last_at.saturating_sub(first_at) as f64 / (kept.len() - 1) as f64 * EXTRAPOLATION_INTERVALS;
    let mut previous = start;
    let stretch = |index: usize| {
        let offset = (since_start(values[index].0) - from) * width / (to - from);
        previous = start.saturating_add(offset.round() as i64).max(previous + 1);
        (previous, values[index].1.clone())
    };
    (margin < limit).then(|| kept.into_iter().map(stretch).collect())
}

/// Returns an upper bound of the memory that [`weighted`] and its caller need for windows with these `counts`.
pub(super) fn weighted_bytes(counts: &[f64]) -> usize {
    let samples = counts.iter().sum::<f64>().min(WEIGHTED_SAMPLES_MAX) as usize + counts.len();
    samples * (size_of::<(Timestamp, Value)>() + size_of::<(Timestamp, f64)>())
}

/// Repeats the value of each of `points`, which lie in `window`, in proportion to its number of samples.
pub(super) fn weighted(points: &[Point], window: TimeRange) -> Values {
    let finest = points.iter().map(|point| point.resolution).min();
    let of_finest = points.iter().filter(|point| Some(point.resolution) == finest);
    let total: f64 = points.iter().map(|point| point.count).sum();
    let unit = of_finest.fold(1.0, |unit: f64, point| unit.max(point.count));
    let unit = unit.max(total / WEIGHTED_SAMPLES_MAX);
    let (mut values, mut free) = (Values::new(), window.min);
    for point in points {
        let repeats = ((point.count / unit).round() as i64).max(1);
        let times = point.at.saturating_sub(repeats - 1).max(free)..=point.at;
        values.extend(times.map(|at| (at, point.value.clone())));
        free = point.at.saturating_add(1);
    }
    values
}

/// Returns samples that keep the average of each of `points` for as much of its time as lies in `window`.
pub(super) fn stepped(points: &[Point], window: TimeRange) -> Values {
    let ends = |point: &Point| match point.resolution {
        0 => TimeRange::new(point.at, point.at).intersect(window),
        _ => point.sampled.intersect(window),
    };
    let inside = points.iter().filter(|point| !ends(point).is_empty());
    let mut values = Values::from_iter(
        inside.flat_map(|point| [ends(point).min, ends(point).max].map(|at| (at, point.value.clone()))),
    );
    values.dedup_by_key(|(at, _)| *at);
    values
}
