//! Finds the scrapes that one replica missed inside a window, and the samples of another that replace them.

use super::{
    point::{Point, shared_times},
    run::Run,
    spacing::Track,
};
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

/// Returns the longest distance between two samples that is not a gap.
pub(super) fn gapless_max(interval: i64) -> i64 {
    interval.saturating_add(interval / 2)
}

/// Consecutive samples of another replica that fall between two samples of the primary, or beyond its ends.
#[derive(Clone, Copy)]
pub(super) struct Fill<'a> {
    /// The index of the primary replica's first sample after this fill.
    pub(super) before: usize,
    pub(super) points: &'a [Point],
}

/// Two replicas inside a window.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    pub(super) primary: Track<'a>,
    pub(super) other: Track<'a>,
    window: TimeRange,
    /// The scrape interval of the replica that scrapes more often.
    pub(super) interval: i64,
    /// Whether most timestamps are equal. The replicas are then copies of the same scrapes, as receivers store them.
    are_copies: bool,
}

impl<'a> Pair<'a> {
    /// Pairs two replicas that both have samples. `may_share_times` is false if they are known to have no timestamp in
    /// common.
    pub(super) fn new(primary: Track<'a>, other: Track<'a>, window: TimeRange, may_share_times: bool) -> Self {
        let medians = [primary, other].into_iter().filter_map(|track| track.median_distance());
        let (a, b) = (primary.points, other.points);
        Self {
            primary,
            other,
            window,
            interval: medians.min().unwrap_or(DEFAULT_INTERVAL_MS),
            are_copies: may_share_times && shared_times(a, b) * 4 >= a.len().min(b.len()) * 3,
        }
    }

    pub(super) fn swapped(self) -> Self {
        let (primary, other) = (self.other, self.primary);
        Self { primary, other, ..self }
    }

    /// Returns the samples of `other` that replace scrapes which `primary` missed, ascending.
    pub(super) fn fills(&self) -> Vec<Fill<'a>> {
        if self.are_copies {
            return self.between_samples(0).collect();
        }
        let (primary, interval) = (self.primary.points, self.interval);
        let fills = self.between_samples(gapless_max(interval.min(self.other.distance_min())));
        let fills = Vec::from_iter(fills.filter(|fill| is_gap(primary, fill, self.window, interval)));
        let alternates = |a: &Fill<'_>, b: &Fill<'_>| a.before + 1 == b.before && a.points.len() + b.points.len() == 2;
        let is_slowdown = |run: &[Fill<'_>]| {
            run.len() > 1 && run[run.len() - 1].points[0].since(&run[0].points[0]) / SLOWDOWN_INTERVALS >= interval
        };
        let missed = fills.chunk_by(alternates).filter(|run| !is_slowdown(run)).flatten();
        missed
            .filter_map(|fill| without_duplicate_scrape(primary, *fill, interval))
            .collect()
    }

    /// Returns the runs of samples of `other` that lie beyond the ends of `primary`, or strictly between two of its
    /// samples that are more than `distance` apart.
    fn between_samples(&self, distance: i64) -> impl Iterator<Item = Fill<'a>> {
        let (primary, mut other) = (self.primary.points, self.other.points);
        let inner = self.primary.further_apart_than(distance);
        [0].into_iter()
            .chain(inner)
            .chain([primary.len()])
            .filter_map(move |before| {
                let (last, next) = (primary[..before].last(), primary.get(before));
                other = &other[leading(other, |point| last.is_some_and(|last| point.at <= last.at))..];
                let points = &other[..leading(other, |point| next.is_none_or(|next| point.at < next.at))];
                (!points.is_empty()).then_some(Fill { before, points })
            })
    }
}

/// Like `partition_point`, but with an exponential search, whose cost is logarithmic in the result.
fn leading(points: &[Point], holds: impl Fn(&Point) -> bool) -> usize {
    let mut end = 1;
    while points.get(end - 1).is_some_and(&holds) {
        end *= 2;
    }
    end / 2 + points[end / 2..points.len().min(end - 1)].partition_point(holds)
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
        (Some(last), Some(next)) => next.since(last) > gapless_max(interval),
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

/// Appends `primary` to `run`, with `fills` inserted. For each fill, `append` gets the fill and the primary's later
/// samples, and appends the samples to keep.
pub(super) fn splice(
    primary: &[Point],
    fills: &[Fill<'_>],
    run: &mut Run,
    append: impl Fn(&mut Run, &[Point], &[Point]),
) {
    let mut copied = 0;
    for fill in fills {
        run.extend(&primary[copied..fill.before]);
        if run.has_diverged() {
            return;
        }
        copied = fill.before;
        append(run, fill.points, &primary[copied..]);
    }
    run.extend(&primary[copied..]);
}
