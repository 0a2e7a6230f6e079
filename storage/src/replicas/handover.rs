//! Finds what a counter did between the last sample of one replica and the first of the next.
//!
//! The replicas may count from different bases, so their values are not subtracted. The step is measured on a
//! *witness*: one of the two that has samples on both sides of the other's.

use super::replica::{NEIGHBOURS, Point, Replica, Value, within};
use model::{
    histogram::ResetHint,
    time::{TimeRange, Timestamp},
};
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
    // A reset in the enclosing interval hides what the counter did before it.
    let doubt = |replica: &Replica, low: usize| {
        let (before, after) = (replica.point(low), replica.point(low + 1));
        (after.is_reset_since(&before), after.at.abs_diff(before.at))
    };
    let is_usable = |(has_reset, width): (bool, u64)| !has_reset || width / 4 <= next.at.abs_diff(last.at);
    let by_next = by_next.filter(|low| is_usable(doubt(to.replica, *low)));
    let by_last = by_last.filter(|low| is_usable(doubt(from.replica, *low)));
    let by_last =
        by_last.filter(|own| by_next.is_none_or(|other| doubt(from.replica, *own) < doubt(to.replica, other)));
    let points =
        |side: &Side<'_>, indexes: Range<usize>| Vec::from_iter(indexes.map(|index| side.replica.point(index)));
    // The witness's samples from before the switch to after it, and the other replica's that lead away from the switch.
    let (witness, low, mut curve, foreign) = match (by_last, by_next) {
        (Some(low), _) => (
            from,
            low,
            points(from, from.index..low + 2),
            points(to, to.index..to.near(NEIGHBOURS, horizon).end),
        ),
        (None, Some(low)) => {
            let mut foreign = points(from, from.near(NEIGHBOURS, horizon).start..from.index + 1);
            foreign.reverse();
            (to, low, points(to, low..to.index + 1), foreign)
        }
        (None, None) => return unobserved(from, to, horizon),
    };
    let witness = Witness {
        replica: witness.replica,
        low,
        foreign,
        horizon,
    };
    let is_reset = |before: &Point, after: &Point| after.restarts_after(before) || after.value.is_below(&before.value);
    // Histograms whose counts are in order can still differ in their buckets.
    let is_comparable = next.value.size() < last.value.size() || !next.value.is_below(&last.value);
    if is_comparable && curve.is_sorted_by(|a, b| !is_reset(a, b)) && witness.shares_base() {
        return plain(&last, &next);
    }
    let end = if by_last.is_some() { curve.len() - 1 } else { 0 };
    curve[end] = witness.reading();
    let rise = |run: &[Point]| run[run.len() - 1].value.clone().minus(&run[0].value);
    let mut runs = curve.chunk_by(|a, b| !is_reset(a, b));
    let first = runs.next().map_or_else(|| next.value.scaled(0.0), rise);
    match runs
        .map(|run| run[run.len() - 1].value.clone())
        .reduce(|sum, value| sum.plus(&value))
    {
        Some(since) if first.size() == 0.0 => Step::Reset(since),
        Some(since) => Step::Reset(since.plus(&first)),
        None => Step::Rise(first),
    }
}

/// Returns the step between replicas that share a base. A slow scrape can put its values out of order.
fn plain(last: &Point, next: &Point) -> Step {
    match next.value.is_below(&last.value) {
        true => Step::Rise(next.value.scaled(0.0)),
        false => Step::Plain,
    }
}

/// A replica whose samples `low` and `low + 1` enclose the first of `foreign`, which are those of the other replica.
struct Witness<'a> {
    replica: &'a Replica,
    low: usize,
    foreign: Vec<Point>,
    horizon: i64,
}

impl Witness<'_> {
    /// The difference between the bases that interpolation gives, and the witness's increase in that interval.
    fn estimate(&self) -> (f64, f64) {
        let (before, after, own) = (
            self.replica.point(self.low),
            self.replica.point(self.low + 1),
            &self.foreign[0],
        );
        let expected = before.value.size() + after.slope_since(&before) * own.at.abs_diff(before.at) as f64;
        (own.value.size() - expected, after.value.size() - before.value.size())
    }

    /// The indexes of the samples within the horizon of the switch, and of the two that enclose it.
    fn usable(&self) -> Range<usize> {
        let at = self.foreign[0].at;
        let near = within(self.replica.times(), TimeRange::new(at, at).widened(self.horizon));
        near.start.min(self.low)..near.end.max(self.low + 2)
    }

    /// Returns, for each foreign sample, the least and the greatest difference between the bases that it allows, if its
    /// time may be wrong by `slack`.
    fn differences(&self, slack: i64) -> impl Iterator<Item = (f64, f64)> {
        let (times, usable) = (self.replica.times(), self.usable());
        self.foreign.iter().map_while(move |own| {
            let low =
                bracket(self.replica, own.at).filter(|low| usable.contains(low) && usable.contains(&(low + 1)))?;
            let earlier = low - usize::from(low > usable.start && own.at - times[low] < slack);
            let later = match own.at == times[low] && slack == 0 {
                true => low,
                false => low + 1 + usize::from(low + 2 < usable.end && times[low + 1] - own.at < slack),
            };
            let [least, most] = [later, earlier].map(|index| own.value.size() - self.replica.point(index).value.size());
            (least <= most).then_some((least, most))
        })
    }

    fn shares_base(&self) -> bool {
        let (times, usable, (difference, rise)) = (self.replica.times(), self.usable(), self.estimate());
        let slope = |low: usize| self.replica.point(low + 1).slope_since(&self.replica.point(low));
        let near = usable.start.max(self.low.saturating_sub(1))..(usable.end - 1).min(self.low + 2);
        let foreign = self.foreign.windows(2).map(|pair| pair[1].slope_since(&pair[0]));
        let is_same = |other: f64| (other - slope(self.low)).abs() <= STEADY_SHARE * slope(self.low);
        let is_steady = near.len() > 1
            && near
                .map(slope)
                .chain(foreign.take_while(|slope| *slope >= 0.0))
                .all(is_same);
        if is_steady || times[self.low] == self.foreign[0].at {
            return difference.abs() <= rise * STEADY_SHARE / 2.0;
        }
        let mut differences = self
            .differences(times[self.low + 1].saturating_sub(times[self.low]) / 3)
            .peekable();
        differences.peek().is_some() && differences.all(|(least, most)| (least..=most).contains(&0.0))
    }

    /// Returns what the witness would have shown at the time of the switch.
    fn reading(&self) -> Point {
        let (before, after, Point { at, value, .. }) = (
            self.replica.point(self.low),
            self.replica.point(self.low + 1),
            &self.foreign[0],
        );
        let point = |start, value: Value| Point {
            at: *at,
            start,
            value: value.hinted(ResetHint::Unknown),
        };
        if *at == before.at {
            return before;
        }
        if after.restarts_after(&before) {
            let share = at.abs_diff(after.start) as f64 / after.at.abs_diff(after.start) as f64;
            return if after.start < *at {
                point(after.start, after.value.scaled(share))
            } else {
                before
            };
        }
        if after.value.is_below(&before.value) {
            return if after.value.is_below(value) {
                before
            } else {
                point(after.start, value.clone())
            };
        }
        // Interpolation would count a part of a burst twice. The samples before the burst show the true difference.
        let ((difference, rise), mut allowed) = (self.estimate(), (f64::MIN, f64::MAX));
        for (least, most) in self.differences(0) {
            if least > allowed.1 || most < allowed.0 {
                break;
            }
            allowed = (least.max(allowed.0), most.min(allowed.1));
        }
        match (value.size() - difference.max(allowed.0).min(allowed.1) - before.value.size()) / rise {
            1.0.. => point(before.start, after.value),
            share if share > 0.0 => point(before.start, before.value.towards(&after.value, share)),
            _ => before,
        }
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
    if shares_base && !next.value.is_below(&last.value) {
        return Step::Plain;
    }
    // The witness of a short switch may only be on its way. Until then, the counter keeps its recent speed.
    let elapsed = next.at.abs_diff(last.at) as f64;
    let recent = (from.near(2, horizon).start..from.index).map(|index| {
        let (before, after) = (from.replica.point(index), from.replica.point(index + 1));
        let share = elapsed / after.at.abs_diff(before.at) as f64;
        match share <= 1.5 && !after.is_reset_since(&before) {
            true => after.value.minus(&before.value).scaled(share),
            false => next.value.scaled(0.0),
        }
    });
    Step::Rise(
        recent
            .min_by(|a, b| a.size().total_cmp(&b.size()))
            .unwrap_or_else(|| next.value.scaled(0.0)),
    )
}
