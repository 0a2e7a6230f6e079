//! Fills the gaps of a counter without inventing resets or increases.
//!
//! Timestamps come from the scrapers' clocks and precede the target's response, so values of two replicas can be out
//! of order. Self-scrapes and recording rules even count from different bases. A fill is therefore accepted only if
//! the result has no more resets and no larger increase than one replica saw by itself around that time. Otherwise its
//! values are [shifted](super::shift) to the primary replica's base.

mod uncertain;

use super::{
    gaps::{Pair, splice},
    point::{Decoded, Lookup, Point},
    run::Run,
    shift::{Shifted, shift},
};
use model::time::Timestamp;
use storage::counter::is_change_of_base;

/// How far scrape latency and clock skew are expected to displace a value, in scrape intervals.
const SKEW_INTERVALS: i64 = 2;

/// Resets that two replicas saw this close together may be one restart of the target, and count once.
const SAME_RESET_MS: i64 = 300_000;

/// Returns how far from a gap a sample can still affect how the gap is filled, given that consecutive samples are at
/// most `distance` apart.
pub(super) fn reach(interval: i64, distance: i64) -> i64 {
    let margin = SAME_RESET_MS.max(interval.saturating_mul(SKEW_INTERVALS));
    margin.saturating_add(distance).saturating_mul(2)
}

/// Merges two replicas of a counter inside a window. Calls `warn` if their samples do not determine the result.
pub(super) fn merge(decoded: &Decoded, pair: Pair<'_>, run: &mut Run, warn: &dyn Fn()) {
    let (primary, other, fills) = (pair.primary.points, pair.other.points, pair.fills());
    // Make the replica with more samples the primary, because it needs fewer switches to the other, usually none.
    if !fills.is_empty() && other.len() > primary.len() {
        return merge(decoded, pair.swapped(), run, warn);
    }
    let skew = pair.interval.saturating_mul(SKEW_INTERVALS);
    if uncertain::has_uncertain_gap(run.lookup(decoded), pair, &fills, skew) {
        warn();
    }
    splice(primary, &fills, run, |run, fill, after| {
        let gap = Gap {
            lookup: run.lookup(decoded),
            before: run.chosen(),
            after,
            other,
            skew,
        };
        match [fill, gap.trim(fill)].into_iter().find(|fill| gap.accepts(fill)) {
            Some(fill) => run.extend(fill),
            None => {
                if let Some(Shifted { points, histograms }) = gap.rebase(fill) {
                    run.extend_shifted(&points, histograms);
                }
            }
        }
    });
}

/// The points between `min` and `max`, and the nearest one at or beyond each.
pub(super) fn enclosing(points: &[Point], min: Timestamp, max: Timestamp) -> &[Point] {
    let start = points.partition_point(|point| point.at <= min).saturating_sub(1);
    &points[start..points.len().min(points.partition_point(|point| point.at < max) + 1)]
}

fn slope(from: &Point, to: &Point) -> f64 {
    (to.value - from.value) / to.since(from) as f64
}

/// A gap in the primary replica.
struct Gap<'a> {
    lookup: Lookup<'a>,
    /// The merged samples before the gap.
    before: &'a [Point],
    /// The primary replica's samples after the gap.
    after: &'a [Point],
    /// All samples of the replica that fills the gap.
    other: &'a [Point],
    skew: i64,
}

/// The number of resets and the increase that PromQL computes from a sequence of samples.
#[derive(Default)]
struct Growth {
    resets: usize,
    increase: f64,
}

impl Gap<'_> {
    fn growth(&self, parts: &[&[Point]]) -> Growth {
        let points = parts.iter().copied().flatten();
        let mut growth = Growth::default();
        for (before, after) in points.clone().zip(points.skip(1)) {
            let is_reset = self.lookup.is_reset(before, after);
            growth.resets += usize::from(is_reset);
            growth.increase += after.value - if is_reset { 0.0 } else { before.value };
        }
        growth
    }

    /// Returns three slices around the gap: the merged samples before it, the primary's samples after it, and the other
    /// replica's samples. They reach at least `margin` beyond the gap where samples exist.
    fn surroundings(&self, margin: i64) -> [&[Point]; 3] {
        let min = self
            .before
            .last()
            .map_or(Timestamp::MIN, |last| last.at.saturating_sub(margin));
        let max = self
            .after
            .first()
            .map_or(Timestamp::MAX, |next| next.at.saturating_add(margin));
        let other = enclosing(self.other, min, max);
        // If the other replica has a gap at either end, widen the range so that the primary is compared over the whole
        // of that gap.
        let min = other
            .first()
            .map_or(min, |first| first.at.min(min).saturating_sub(margin));
        let max = other.last().map_or(max, |last| last.at.max(max).saturating_add(margin));
        [enclosing(self.before, min, max), enclosing(self.after, min, max), other]
    }

    fn accepts(&self, fill: &[Point]) -> bool {
        if fill.is_empty() {
            return false;
        }
        let (last, next) = (self.before.last(), self.after.first());
        let [before, after, other] = self.surroundings(SAME_RESET_MS.max(self.skew));
        // Deltas have no base, and a lower value is no reset.
        let are_deltas = |points| self.lookup.decoded.are_deltas(points);
        if are_deltas(other) && (are_deltas(before) || are_deltas(after)) {
            return true;
        }
        let seen = self.growth(&[before, after]).resets.max(self.growth(&[other]).resets);
        if self.growth(&[before, fill, after]).resets > seen || self.falls_without_reset(&fill[0]) {
            return false;
        }
        // If one replica starts after the other ends, neither saw the increase in between, so the fill may exceed the
        // increase that either saw alone.
        let is_handover = match (last, next) {
            (Some(last), None) => self.other.iter().all(|point| point.at > last.at),
            (None, Some(next)) => self.other.iter().all(|point| point.at < next.at),
            _ => false,
        };
        let filled = self.growth(&[last.copied().as_slice(), fill, next.copied().as_slice()]);
        let [before, after, other] = self.surroundings(self.skew);
        (is_handover && !self.is_change_of_base(fill))
            || filled.increase
                <= self
                    .growth(&[before, after])
                    .increase
                    .max(self.growth(&[other]).increase)
    }

    /// Returns whether the counter falls at the switch to the other replica's sample `first`, although that replica saw
    /// no reset at the time. The fall is then a difference in base, for example because that replica restarted earlier.
    fn falls_without_reset(&self, first: &Point) -> bool {
        self.before.last().is_some_and(|last| {
            let around = enclosing(self.other, last.at, first.at);
            self.lookup.is_reset(last, first) && around[0].at <= last.at && self.growth(&[around]).resets == 0
        })
    }

    /// Returns whether the counter rises far more steeply across the switch of replica than between any two samples of
    /// one replica. That suggests that the replicas count from different bases.
    fn is_change_of_base(&self, fill: &[Point]) -> bool {
        let switch = self.switch(fill);
        switch.is_some_and(|(from, to)| is_change_of_base(slope(from, to), self.steepest().unwrap_or(0.0)))
    }

    /// Returns the two samples between which the counter first switches replica.
    fn switch<'s>(&'s self, fill: &'s [Point]) -> Option<(&'s Point, &'s Point)> {
        let entry = self.before.last().zip(fill.first());
        entry.or(fill.last().zip(self.after.first()))
    }

    /// Returns the steepest rise between two samples of one replica, or `None` if neither replica has two.
    fn steepest(&self) -> Option<f64> {
        let steps = [self.before, self.after, self.other]
            .into_iter()
            .flat_map(|points| points.windows(2));
        steps.map(|pair| slope(&pair[0], &pair[1]).max(0.0)).reduce(f64::max)
    }

    /// Drops samples at either end of `fill` that would look like a counter reset next to the primary replica's
    /// samples, merely because of scrape latency or clock skew.
    fn trim<'f>(&self, mut fill: &'f [Point]) -> &'f [Point] {
        let is_inverted = |a: &Point, b: &Point| b.since(a) <= self.skew && self.lookup.is_reset(a, b);
        while let (Some(last), [first, rest @ ..]) = (self.before.last(), fill)
            && is_inverted(last, first)
        {
            fill = rest;
        }
        while let ([rest @ .., last], Some(next)) = (fill, self.after.first())
            && is_inverted(last, next)
        {
            fill = rest;
        }
        fill
    }

    /// Shifts the values of a rejected `fill`, so that they continue from the primary's value with the same increases.
    fn rebase(&self, fill: &[Point]) -> Option<Shifted> {
        let mut spans = [self.other, self.before, self.after]
            .into_iter()
            .filter_map(|points| Span::of(self, points));
        let average = spans.find(|span| span.rate().is_finite())?;
        let (anchor, fill) = match (self.before.last(), self.after.first()) {
            (Some(last), Some(next)) => (last, self.before_restart(fill, (last, next), average.rate())),
            (last, next) => (last.or(next)?, fill),
        };
        let switch = (anchor.at.min(fill.last()?.at), anchor.at.max(fill.first()?.at));
        let (size, reference) = self.step(switch, average);
        let share = if reference.increase > 0.0 {
            size / reference.increase
        } else {
            0.0
        };
        shift(self.lookup, anchor, fill, (reference.points, share))
    }

    /// Estimates the increase during a switch of replica from `min` to `max`, and returns it with the samples that the
    /// estimate comes from. That is what the other replica saw around the switch and the primary did not. The average
    /// rate accounts for the different times of their samples.
    fn step<'s>(&'s self, (min, max): (Timestamp, Timestamp), average: Span<'s>) -> (f64, Span<'s>) {
        let estimate = |elapsed: i64| average.rate() * elapsed as f64;
        let around = match enclosing(self.other, min, max) {
            points @ [first, .., last] if first.at <= min && max <= last.at => {
                let primary = match self.before {
                    [] => enclosing(self.after, max, last.at),
                    before => enclosing(before, first.at, min),
                };
                Span::of(self, points).zip(Span::of(self, primary))
            }
            _ => None,
        };
        let Some((other, primary)) = around else {
            return (estimate(max - min), average);
        };
        let size = other.increase - primary.increase + estimate(max - min - (other.duration - primary.duration));
        (size.min(other.increase).max(0.0), other)
    }

    /// Returns the part of a `fill` between the primary's samples `last` and `next` whose increase `next` does not
    /// include. Without a reset it includes all of it.
    fn before_restart<'f>(&self, mut fill: &'f [Point], (last, next): (&Point, &Point), rate: f64) -> &'f [Point] {
        if next.value >= last.value && self.lookup.decoded.start(next).is_none_or(|start| start <= last.at) {
            return &[];
        }
        if fill.iter().chain([next]).any(|point| !point.value.is_finite()) {
            return &[];
        }
        // Go back from `next` by as much as the primary has counted since its reset, to the nearest sample.
        let mut included = next.value - fill.last().map_or(0.0, |end| rate * next.since(end) as f64);
        while let [earlier @ .., _] = fill
            && let increase = self.growth(&[&fill[earlier.len().saturating_sub(1)..]]).increase
            && included > increase / 2.0
        {
            (fill, included) = (earlier, included - increase);
        }
        fill
    }
}

/// Consecutive samples of one replica.
#[derive(Clone, Copy)]
struct Span<'a> {
    points: &'a [Point],
    increase: f64,
    duration: i64,
}

impl<'a> Span<'a> {
    fn of(gap: &Gap<'_>, points: &'a [Point]) -> Option<Self> {
        Some(Self {
            points,
            increase: gap.growth(&[points]).increase,
            duration: points.last()?.since(points.first()?),
        })
    }

    /// The increase per millisecond; NaN for a single sample.
    fn rate(&self) -> f64 {
        self.increase / self.duration as f64
    }
}
