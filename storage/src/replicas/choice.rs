//! Chooses the replica for each time. The choice depends on the samples' times and types, and not on their values.

use super::{
    MARGIN_MS,
    replica::{NEIGHBOURS, Replica, interval, within},
};
use model::{
    sample::Bridge,
    time::{TimeRange, Timestamp},
};
use std::borrow::Cow;

/// Evenly spaced samples that are at most this far apart, with no stale marker between them, have no gap,
/// even if another replica has more. The other
/// replicas then need no decoding.
const DENSE_MS: i64 = 33_000;

/// The interval that is assumed where no replica has two samples within the margin.
const SPARSE_MS: i64 = 2 * MARGIN_MS;

/// The samples of one replica in a time span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) replica: usize,
    pub(crate) span: TimeRange,
}

#[derive(PartialEq)]
pub(super) struct Choice {
    /// Ascending runs that cover all time. Their stale markers are dropped, unless a run is one of `markers`.
    pub(super) runs: Vec<Run>,
    /// The times of the stale markers that are kept.
    pub(super) markers: Vec<Timestamp>,
    /// The times after a last chosen sample in which another replica shows that the series continues.
    pub(super) tails: Vec<Bridge>,
}

/// The longest time after a sample that is not a gap.
fn gap_threshold(interval: i64) -> i64 {
    interval + interval / 2
}

/// Returns the indexes of the `times` that may follow a gap in `span`. The length of `times` stands for its end.
fn gaps(times: &[Timestamp], markers: &[Timestamp], span: TimeRange) -> Vec<usize> {
    fn spacings(times: &[Timestamp]) -> impl Iterator<Item = i64> {
        times
            .iter()
            .zip(times.iter().skip(1))
            .map(|(from, to)| to.saturating_sub(*from))
    }
    let limit = |times: &[Timestamp]| gap_threshold(spacings(times).fold(DENSE_MS, i64::min)).min(DENSE_MS);
    let (inside, lowest_limit) = (within(times, span), limit(times));
    let is_gap = |index: &usize| {
        let Some(&[from, to]) = times.get(index.wrapping_sub(1)..index + 1) else {
            return true;
        };
        let near = || &times[index.saturating_sub(NEIGHBOURS + 1)..times.len().min(index + NEIGHBOURS + 1)];
        to.saturating_sub(from) > lowest_limit && to.saturating_sub(from) > limit(near())
    };
    let failed = markers.iter().map(|marker| times.partition_point(|at| at < marker));
    let all = inside.start..=inside.end;
    let mut gaps = Vec::from_iter(
        all.clone()
            .filter(is_gap)
            .chain(failed.filter(|index| all.contains(index))),
    );
    gaps.sort();
    gaps.dedup();
    gaps
}

/// Returns the part of `span` in which the `first` replica may need another.
pub(super) fn doubtful(first: &Replica, span: TimeRange) -> Option<TimeRange> {
    let times = first.times();
    let of_gap = |index: usize| {
        let before = index.checked_sub(1).map_or(span.min, |index| times[index]);
        TimeRange::new(before, times.get(index).copied().unwrap_or(span.max)).intersect(span)
    };
    let all = gaps(times, &first.markers, span).into_iter().map(of_gap);
    all.reduce(|one, other| TimeRange::new(one.min.min(other.min), one.max.max(other.max)))
}

impl Choice {
    /// Chooses among `replicas`, which are in order of preference. The result is valid in `span`. If `now` is set, the samples
    /// that are overdue by then count as missing.
    pub(super) fn of(replicas: &[Replica], span: TimeRange, now: Option<Timestamp>) -> Self {
        let mut choice = Self {
            runs: vec![Run {
                replica: 0,
                span: TimeRange::ALL,
            }],
            markers: Vec::new(),
            tails: Vec::new(),
        };
        let (first, markers) = (replicas[0].times(), &replicas[0].markers);
        let first_gaps = if replicas.len() > 1 {
            gaps(first, markers, span)
        } else {
            Vec::new()
        };
        for substitute in 1..replicas.len() {
            let own = |run: &Run| {
                let times = replicas[run.replica].times();
                &times[within(times, run.span)]
            };
            let times = match &choice.runs[..] {
                [run] => Cow::Borrowed(own(run)),
                runs => runs.iter().flat_map(own).copied().collect(),
            };
            let is_in_first_gap = |index: &usize| {
                let own = times
                    .get(*index)
                    .map_or(first.len(), |after| first.partition_point(|at| at < after));
                first_gaps.binary_search(&own).is_ok()
            };
            let gaps = if substitute == 1 {
                first_gaps.clone()
            } else {
                gaps(&times, markers, span)
            };
            let gaps = gaps.into_iter().filter(is_in_first_gap);
            let fills =
                Vec::from_iter(gaps.filter_map(|index| choice.fill(replicas, substitute, (&times, index), now)));
            choice.overlay(&fills);
        }
        choice.tails.sort_by_key(|tail| (tail.span.min, -tail.span.max));
        choice.tails.dedup_by_key(|tail| tail.span.min);
        choice.keep_markers(replicas, span);
        choice
    }

    /// Returns the samples of `substitute` that fill the possible gap before `times[index]`.
    fn fill(
        &mut self,
        replicas: &[Replica],
        substitute: usize,
        (times, index): (&[Timestamp], usize),
        now: Option<Timestamp>,
    ) -> Option<Run> {
        let (other, theirs) = (&replicas[substitute], replicas[substitute].times());
        let (before, after) = (
            index.checked_sub(1).map(|index| times[index]),
            times.get(index).copied(),
        );
        let gap = TimeRange::new(
            before.map_or(Timestamp::MIN, |at| at + 1),
            after.map_or(Timestamp::MAX, |at| at - 1),
        );
        let inside = Some(within(theirs, gap)).filter(|inside| !inside.is_empty())?;
        let fastest = |at| {
            replicas
                .iter()
                .filter_map(|replica| interval(replica.times(), at))
                .fold(SPARSE_MS, i64::min)
        };
        // A sample of another type would take the result from every window that holds both.
        let is_unlike = |at: Timestamp, own: usize| {
            let chosen = &replicas[self.runs[self.runs.partition_point(|run| run.span.max < at)].replica];
            let value = chosen.point(chosen.times().partition_point(|time| *time < at)).value;
            !value.is_like(&other.point(own).value)
        };
        let mut usable = gap;
        if let Some(after) = after {
            let distance = if is_unlike(after, inside.end - 1) {
                MARGIN_MS
            } else {
                fastest(theirs[inside.end - 1]) / 2
            };
            usable.max = after.saturating_sub(distance + 1);
        }
        if let Some(before) = before {
            let (interval, length) = (
                fastest(theirs[inside.start]),
                gap.max.saturating_sub(before).saturating_add(1),
            );
            if length <= gap_threshold(interval).min(SPARSE_MS) {
                return None;
            }
            let (first, due) = (theirs[inside.start], before.saturating_add(gap_threshold(interval)));
            let has_any = |times: &[Timestamp], from: Timestamp| {
                !within(
                    times,
                    TimeRange::new(from.saturating_add(1), first.saturating_add(MARGIN_MS)),
                )
                .is_empty()
            };
            usable.min = before.saturating_add(interval / 2);
            if is_unlike(before, inside.start) {
                usable.min = before.saturating_add(MARGIN_MS);
            } else if length > MARGIN_MS && interval < SPARSE_MS && first <= due && !has_any(theirs, due) {
                // Unless a scrape has failed, the next sample may be on its way.
                let has_failed = replicas.iter().any(|replica| has_any(&replica.markers, before));
                let newest = theirs[theirs.partition_point(|at| *at <= due) - 1];
                let overdue = |at: Timestamp| at.saturating_add(interval + interval / 10);
                let (span, intervals) = (TimeRange::new(before, overdue(newest)), [interval; 2]);
                self.tails.push(Bridge {
                    span,
                    intervals,
                    level: 0.0,
                });
                usable.min = match now {
                    Some(now) if now >= overdue(before) => usable.min.min(newest),
                    _ if has_failed => usable.min,
                    _ => due.saturating_add(1),
                };
            } else if inside.len() == 2
                && length <= (interval + gap_threshold(interval)).min(MARGIN_MS)
                && within(theirs, usable).is_empty()
            {
                // Jitter has moved each sample too close to an end of the gap.
                usable = TimeRange::new(first, first);
            }
        }
        let used = &theirs[within(theirs, usable.intersect(gap))];
        let span = TimeRange::new(*used.first()?, *used.last()?);
        Some(Run {
            replica: substitute,
            span,
        })
    }

    /// Keeps each stale marker at which the series has ended on all replicas, unless it only repeats another.
    fn keep_markers(&mut self, replicas: &[Replica], span: TimeRange) {
        let newest = |times: &[Timestamp], at| times[..times.partition_point(|time| *time <= at)].last().copied();
        let is_alive = |replica: &Replica, at: Timestamp| {
            let last = newest(replica.times(), at).filter(|last| Some(*last) > newest(&replica.markers, at));
            let limit = || interval(replica.times(), at).map_or(MARGIN_MS / 2, gap_threshold);
            last.is_some_and(|last| at.saturating_sub(last) <= limit())
        };
        let mut kept = Vec::new();
        for (replica, own) in replicas.iter().enumerate() {
            let markers = own.markers[within(&own.markers, span)].iter().copied();
            let ends = markers.filter(|at| !replicas.iter().any(|replica| is_alive(replica, *at)));
            kept.extend(ends.map(|at| Run {
                replica,
                span: TimeRange::new(at, at),
            }));
        }
        kept.sort_by_key(|run| run.span.min);
        kept.dedup_by(|later, earlier| {
            let between = TimeRange::new(earlier.span.min, later.span.min);
            replicas
                .iter()
                .all(|replica| within(replica.times(), between).is_empty())
        });
        self.markers = kept.iter().map(|run| run.span.min).collect();
        self.overlay(&kept);
    }

    /// Replaces the choice in the spans of `runs`, which are ascending and disjoint.
    pub(super) fn overlay(&mut self, runs: &[Run]) {
        if runs.is_empty() {
            return;
        }
        let (below, mut from) = (std::mem::take(&mut self.runs), Some(Timestamp::MIN));
        let keep = |span: TimeRange, out: &mut Vec<Run>| {
            let rest = below[below.partition_point(|run| run.span.max < span.min)..].iter();
            let parts = rest.map(|run| Run {
                span: run.span.intersect(span),
                ..*run
            });
            out.extend(parts.take_while(|run| !run.span.is_empty()));
        };
        for run in runs {
            if let Some((from, to)) = from.zip(run.span.min.checked_sub(1)) {
                keep(TimeRange::new(from, to), &mut self.runs);
            }
            self.runs.push(*run);
            from = run.span.max.checked_add(1);
        }
        if let Some(from) = from {
            keep(TimeRange::new(from, Timestamp::MAX), &mut self.runs);
        }
    }
}
