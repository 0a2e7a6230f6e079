//! Finds what a counter did between the last sample of one replica and the first of the next.
//!
//! The replicas may count from different bases, so their values are not subtracted. The step is measured on a
//! *witness*: one of the two that has samples on both sides of the other's.

use super::replica::{NEIGHBOURS, Point, Replica, Value};
use model::{histogram::ResetHint, time::Timestamp};
use std::ops::Range;

/// The most by which the slopes of adjacent intervals differ in a steady counter, for which interpolation is exact.
const STEADY_SHARE: f64 = 0.02;

/// A step without a witness is a difference in base if it is this many times steeper than the steps around it, and
/// also steeper than [`SLOW_SLOPE`].
const BURST_FACTOR: f64 = 10.0;
const SLOW_SLOPE: f64 = 1.0 / 60_000.0;

/// The number of intervals on each side in which the steepest step is looked for.
const BURST_INTERVALS: usize = 40;

pub(super) enum Step {
    /// The replicas share a base, so the values are right as they are.
    Plain,
    /// The counter rose by this much.
    Rise(Value),
    /// The counter was reset, and rose by this much in all.
    Reset(Value),
}

/// A sample next to a switch.
pub(super) struct Side<'a> {
    pub(super) replica: &'a Replica,
    pub(super) index: usize,
}

impl Side<'_> {
    fn point(&self) -> Point {
        self.replica.point(self.index)
    }

    /// Returns the indexes of the samples within `horizon` of this one, and at most `count` on each side.
    fn near(&self, count: usize, horizon: i64) -> Range<usize> {
        let times = self.replica.times();
        let is_near = |at: &&Timestamp| at.abs_diff(times[self.index]) <= horizon as u64;
        let earlier = times[..self.index].iter().rev().take(count).take_while(is_near);
        let later = times[self.index + 1..].iter().take(count).take_while(is_near);
        self.index - earlier.count()..self.index + 1 + later.count()
    }
}

/// Returns the index of the last sample of `witness` up to `at`, if another follows it.
fn bracket(witness: &Replica, at: Timestamp) -> Option<usize> {
    let next = witness.times().partition_point(|time| *time <= at);
    next.checked_sub(1).filter(|_| next < witness.times().len())
}

/// Returns the step from `from` to `to`, using the samples within `horizon` before the one and after the other.
pub(super) fn step(from: &Side<'_>, to: &Side<'_>, horizon: i64) -> Step {
    let (last, next) = (from.point(), to.point());
    let (earlier, later) = (from.replica.times(), to.replica.times());
    let by_next = bracket(to.replica, last.at).filter(|low| last.at.saturating_sub(later[*low]) <= horizon);
    let by_last = bracket(from.replica, next.at).filter(|low| earlier[low + 1].saturating_sub(next.at) <= horizon);
    let width = |times: &[Timestamp], low: usize| times[low + 1].abs_diff(times[low]);
    let by_last = by_last.filter(|own| by_next.is_none_or(|other| width(earlier, *own) < width(later, other)));
    let curve = match (by_last, by_next) {
        (Some(low), _) => {
            let outer = to.index..to.near(NEIGHBOURS, horizon).end;
            let end = reading((from.replica, low), outer.map(|index| to.replica.point(index)), horizon);
            Vec::from_iter((from.index..=low).map(|index| from.replica.point(index)).chain([end]))
        }
        (None, Some(low)) => {
            let outer = (from.near(NEIGHBOURS, horizon).start..=from.index).rev();
            let begin = reading((to.replica, low), outer.map(|index| from.replica.point(index)), horizon);
            Vec::from_iter(
                [begin]
                    .into_iter()
                    .chain((low + 1..=to.index).map(|index| to.replica.point(index))),
            )
        }
        (None, None) => return unobserved(from, to, horizon),
    };
    let is_reset = |pair: &[Point]| pair[1].restarts_after(&pair[0]) || pair[1].value.is_below(&pair[0].value);
    let rise = |run: &[Point]| run[run.len() - 1].value.clone().minus(&run[0].value);
    let mut runs = curve.chunk_by(|a, b| !is_reset(&[a.clone(), b.clone()]));
    let first = runs.next().map_or_else(|| next.value.scaled(0.0), rise);
    match runs
        .map(|run| run[run.len() - 1].value.clone())
        .reduce(|sum, value| sum.plus(&value))
    {
        Some(since) if first.size() == 0.0 => Step::Reset(since),
        Some(since) => Step::Reset(since.plus(&first)),
        None if curve[0].value.is_same(&last.value) && curve[curve.len() - 1].value.is_same(&next.value) => Step::Plain,
        None => Step::Rise(first),
    }
}

/// Returns what the witness would have shown, after its sample `low`, at the time of the other replica's sample. That
/// is the first of `foreign`; the rest lead away from the switch.
fn reading((witness, low): (&Replica, usize), mut foreign: impl Iterator<Item = Point>, horizon: i64) -> Point {
    let (before, after) = (witness.point(low), witness.point(low + 1));
    let Some(Point { at, value, .. }) = foreign.next().filter(|own| own.at > before.at) else {
        return before;
    };
    let share_since = |from: Timestamp| at.abs_diff(from) as f64 / after.at.abs_diff(from) as f64;
    let at_most_after = !after.value.is_below(&value);
    let point = |start, value: Value| Point {
        at,
        start,
        value: value.hinted(ResetHint::Unknown),
    };
    if after.restarts_after(&before) {
        return match after.start < at {
            true => point(after.start, after.value.scaled(share_since(after.start))),
            false => before,
        };
    }
    if after.value.is_below(&before.value) {
        return if at_most_after {
            point(after.start, value)
        } else {
            before
        };
    }

    // Each sample of the other replica narrows the possible difference between the bases.
    let (size, floor) = (value.size(), before.value.size());
    let rise = after.value.size() - floor;
    let (mut least, mut most) = (size - after.value.size(), size - floor);
    for own in foreign {
        let Some(low) = bracket(witness, own.at) else { break };
        let [to_high, to_low] = [low + 1, low].map(|index| own.value.size() - witness.point(index).value.size());
        if to_high.max(least) > to_low.min(most) || witness.times()[low].abs_diff(at) > horizon as u64 {
            break;
        }
        (least, most) = (to_high.max(least), to_low.min(most));
    }
    let estimate = size - floor - rise * share_since(before.at);
    let near = Side {
        replica: witness,
        index: low,
    }
    .near(2, horizon);
    let slopes = (near.start + 1..near.end).map(|index| witness.point(index).slope_since(&witness.point(index - 1)));
    let slope = after.slope_since(&before);
    let is_steady = near.len() > 2 && { slopes }.all(|other| (other - slope).abs() <= STEADY_SHARE * slope);
    let fits = estimate.abs() <= rise * STEADY_SHARE / 2.0 || (!is_steady && (least..=most).contains(&0.0));
    if fits && at_most_after && !value.is_below(&before.value) {
        return point(before.start, value);
    }
    match (size - estimate.max(least).min(most) - floor) / rise {
        1.0.. => point(before.start, after.value),
        share if share > 0.0 => point(before.start, before.value.towards(&after.value, share)),
        _ => before,
    }
}

/// Returns the step across a switch without a witness. It counts only if the replicas seem to share a base.
fn unobserved(from: &Side<'_>, to: &Side<'_>, horizon: i64) -> Step {
    let (last, next) = (from.point(), to.point());
    if next.restarts_after(&last) {
        return Step::Reset(next.value);
    }
    let slopes = [from, to].into_iter().flat_map(|side| {
        let near = side.near(BURST_INTERVALS, horizon);
        (near.start + 1..near.end).map(|index| side.replica.point(index).slope_since(&side.replica.point(index - 1)))
    });
    let is_plausible = |steepest: f64| next.slope_since(&last) <= (BURST_FACTOR * steepest).max(SLOW_SLOPE);
    let shares_base = match (last.start, next.start) {
        (0, _) | (_, 0) => slopes.reduce(f64::max).is_none_or(is_plausible),
        (one, other) => one == other,
    };
    match shares_base && !next.value.is_below(&last.value) {
        true => Step::Plain,
        false => Step::Rise(next.value.scaled(0.0)),
    }
}
