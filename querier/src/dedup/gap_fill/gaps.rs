//! Finds the scrapes that one replica missed inside a window, and the samples of another that replace them.

use super::point::{Point, distances, shared_times};
use model::time::TimeRange;

/// The scrape interval assumed when there are too few samples to measure it. It is Prometheus's default.
pub(super) const DEFAULT_INTERVAL_MS: i64 = 60_000;

/// If single samples of two replicas alternate for this many scrape intervals, the interval is assumed to have been
/// lengthened, so the gaps are not filled.
const SLOWDOWN_INTERVALS: i64 = 8;

/// Returns `interval` plus an allowance for jitter: the longest wait for the next sample that is not a missed scrape.
pub(super) fn with_jitter(interval: i64) -> i64 {
    interval.saturating_add(interval / 5)
}

/// Returns the scrape interval of the replica that scrapes more often.
pub(super) fn scrape_interval(a: &[Point], b: &[Point]) -> i64 {
    let median = |points: &[Point]| {
        let mut distances: Vec<i64> = distances(points).collect();
        let middle = distances.len().checked_sub(1)? / 2;
        Some(*distances.select_nth_unstable(middle).1)
    };
    median(a)
        .into_iter()
        .chain(median(b))
        .min()
        .unwrap_or(DEFAULT_INTERVAL_MS)
}

/// Consecutive samples of another replica that fall between two samples of the primary, or beyond its ends.
#[derive(Clone, Copy)]
pub(super) struct Fill<'a> {
    /// The index of the primary replica's first sample after this fill.
    pub(super) before: usize,
    pub(super) points: &'a [Point],
}

/// The samples of `other` that replace scrapes which `primary` missed in `window`, ascending.
pub(super) fn find_fills<'a>(primary: &[Point], other: &'a [Point], window: TimeRange) -> Vec<Fill<'a>> {
    let mut fills = between_samples(primary, other);
    // If most timestamps are equal, the replicas are copies of the same scrapes, as receivers store them. Use all
    // samples of both.
    if shared_times(primary, other) * 4 >= primary.len().min(other.len()) * 3 {
        return fills;
    }
    let interval = scrape_interval(primary, other);
    fills.retain(|fill| is_gap(primary, fill, window, interval));
    let alternates = |a: &Fill<'_>, b: &Fill<'_>| a.before + 1 == b.before && a.points.len() + b.points.len() == 2;
    let is_slowdown = |run: &[Fill<'_>]| {
        run.len() > 1 && run[run.len() - 1].points[0].since(&run[0].points[0]) / SLOWDOWN_INTERVALS >= interval
    };
    let missed = fills.chunk_by(alternates).filter(|run| !is_slowdown(run)).flatten();
    missed
        .filter_map(|fill| without_duplicate_scrape(primary, *fill, interval))
        .collect()
}

/// Splits the samples of `other` into runs that lie between the samples of `primary`. Omits samples at timestamps that
/// `primary` has too.
fn between_samples<'a>(primary: &[Point], mut other: &'a [Point]) -> Vec<Fill<'a>> {
    let mut fills = Vec::with_capacity(other.len());
    for before in 0..=primary.len() {
        let next = primary.get(before).map(|next| next.at);
        let count = other
            .iter()
            .take_while(|point| next.is_none_or(|next| point.at < next))
            .count();
        let (points, rest) = other.split_at(count);
        other = &rest[usize::from(rest.first().is_some_and(|point| Some(point.at) == next))..];
        if count > 0 {
            fills.push(Fill { before, points });
        }
    }
    fills
}

impl Fill<'_> {
    /// Returns the primary replica's samples just before and just after this fill.
    fn neighbours<'p>(&self, primary: &'p [Point]) -> (Option<&'p Point>, Option<&'p Point>) {
        (primary[..self.before].last(), primary.get(self.before))
    }

    /// Returns the scrape interval of this fill's samples, capped at the window's `usual` interval. The two differ if
    /// the interval was changed.
    fn interval(&self, usual: i64) -> i64 {
        match self.points {
            [first, .., last] => usual.min(last.since(first) / (self.points.len() as i64 - 1)),
            _ => usual,
        }
    }
}

fn is_gap(primary: &[Point], fill: &Fill<'_>, window: TimeRange, interval: i64) -> bool {
    let interval = fill.interval(interval);
    match fill.neighbours(primary) {
        (Some(last), Some(next)) => next.since(last) > interval.saturating_add(interval / 2),
        (Some(last), None) => window.max.saturating_sub(last.at) > with_jitter(interval),
        (None, Some(next)) => next.at.saturating_sub(window.min) > with_jitter(interval),
        (None, None) => true,
    }
}

/// Drops the first sample of `fill` if it is so close to an adjacent sample of the primary replica that both belong to
/// the same scrape round. Returns `None` if no sample is left.
fn without_duplicate_scrape<'a>(primary: &[Point], mut fill: Fill<'a>, interval: i64) -> Option<Fill<'a>> {
    let interval = fill.interval(interval);
    let distance = match (fill.neighbours(primary), fill.points) {
        ((Some(last), _), [first, ..]) => first.since(last),
        ((None, Some(next)), [only]) => next.since(only),
        _ => interval,
    };
    if distance < interval - interval / 50 {
        fill.points = &fill.points[1..];
    }
    Some(fill).filter(|fill| !fill.points.is_empty())
}

/// Inserts `fills` into `primary`. For each fill, `append` gets the merged samples so far, the fill and the primary's
/// later samples, and appends what should be kept.
pub(super) fn splice(
    primary: &[Point],
    fills: &[Fill<'_>],
    append: impl Fn(&mut Vec<Point>, &[Point], &[Point]),
) -> Vec<Point> {
    let (mut merged, mut copied) = (Vec::with_capacity(primary.len()), 0);
    for fill in fills {
        merged.extend_from_slice(&primary[copied..fill.before]);
        copied = fill.before;
        append(&mut merged, fill.points, &primary[copied..]);
    }
    merged.extend_from_slice(&primary[copied..]);
    merged
}
