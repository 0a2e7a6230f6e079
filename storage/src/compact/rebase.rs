//! Keeps a counter continuous where a merge switches between HA replicas.
//!
//! The replicas of a counter may have different bases, that is, differ by an offset. A query knows that it reads a
//! counter, and can use one replica for each window. A stored series must serve every function, so its gaps are filled
//! as for a gauge. The filling samples are then shifted to the base of the preferred replica, which the neighbouring
//! blocks have too.

use crate::counter::{BURST_FACTOR, Point, Value};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    time::Timestamp,
};
use std::sync::Arc;

const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

/// Tolerance, in samples, for how far scrape latency and clock skew can shift a counter value in time between replicas.
const SKEW_SAMPLES: usize = 2;

/// Maximum time between a switch of HA replica and the samples that are used to detect an offset between the replicas'
/// counters.
const NEAR_MS: i64 = 300_000;

/// Length of a level-1 block in milliseconds. Block boundaries are multiples of it.
const BLOCK_MS: i64 = super::plan::RANGES[0];

/// Maximum number of points at which two replicas' counters are compared to detect an offset.
const BASE_CHECKS: usize = 8;

fn floats(samples: &SampleBuffer) -> Vec<Point<f64>> {
    let all = samples.timestamps.iter().copied().zip(samples.values.iter().copied());
    all.filter(|(_, value)| value.is_finite()).collect()
}

fn histograms(samples: &SampleBuffer) -> Vec<Point<Arc<Histogram>>> {
    let is_counter =
        |sample: &&HistogramSample| !is_stale(sample.histogram.sum) && sample.histogram.reset_hint != ResetHint::Gauge;
    let all = samples.histograms.iter().filter(is_counter);
    all.map(|sample| (sample.at, Arc::clone(&sample.histogram))).collect()
}

/// The result of [`rebase`].
#[derive(Default)]
pub(super) struct Rebased {
    pub(super) is_changed: bool,
    /// Whether the replicas' counter values differ by an offset.
    pub(super) bases_differ: bool,
}

/// If the series is a counter, removes the false resets and jumps that `merged` has where it switches between
/// `replicas`. `twin` is the index of a replica known to have no offset from the first replica.
pub(super) fn rebase(
    metric: &str,
    merged: &mut SampleBuffer,
    replicas: &[SampleBuffer],
    twin: Option<usize>,
) -> Rebased {
    let own_floats = Some(Vec::from_iter(replicas.iter().map(floats))).filter(|own| is_counter(metric, own));
    let own_histograms = Vec::from_iter(replicas.iter().map(histograms));
    let float_changes = own_floats.as_ref().map(|own| changes(&floats(merged), own, twin));
    let histogram_changes = changes(&histograms(merged), &own_histograms, twin);
    Rebased {
        is_changed: apply(merged, &float_changes.unwrap_or_default(), &histogram_changes),
        bases_differ: own_floats.is_some_and(|own| bases_differ(&own)) || bases_differ(&own_histograms),
    }
}

/// Corrects a counter in the two-hour block ranges that an earlier merge took entirely from an HA replica whose values
/// differ by an offset. Returns whether any sample changed.
pub(super) fn rebase_blocks(merged: &mut SampleBuffer) -> bool {
    let (float_changes, histogram_changes) = (block_changes(&floats(merged)), block_changes(&histograms(merged)));
    apply(merged, &float_changes, &histogram_changes)
}

fn bases_differ<V: Value>(replicas: &[Vec<Point<V>>]) -> bool {
    let Some((first, others)) = replicas.split_first() else {
        return false;
    };
    others.iter().any(|other| {
        let anchors = first.iter().step_by(first.len() / BASE_CHECKS + 1);
        let mut verdicts = anchors.filter_map(|anchor| has_base_of(other, anchor)).peekable();
        verdicts.peek().is_some() && !verdicts.any(|is_same| is_same)
    })
}

/// Computes the corrections for blocks that came from an HA replica whose counter differs by an offset. The sign of
/// such a block is that a growing counter jumps at one block boundary and jumps back at a later one. A single jump is
/// left alone, since it may be real.
fn block_changes<V: Value>(points: &[Point<V>]) -> Vec<Point<Option<V>>> {
    let rise = |from: usize, to: usize| points[to].1.size() - points[from].1.size();
    let elapsed = |from: usize, to: usize| points[to].0.saturating_sub(points[from].0);
    let is_boundary = |to: &usize| points[to - 1].0.div_euclid(BLOCK_MS) != points[*to].0.div_euclid(BLOCK_MS);
    let inner = || (1..points.len()).filter(|to| !is_boundary(to));
    let slopes = inner().map(|to| rise(to - 1, to) / elapsed(to - 1, to) as f64);
    let steepest = slopes.fold(0.0, f64::max);
    let continues = |from, to| (0.0..=BURST_FACTOR * steepest * elapsed(from, to) as f64).contains(&rise(from, to));
    let is_step = |to: &usize| is_boundary(to) && elapsed(to - 1, *to) <= NEAR_MS && !continues(to - 1, *to);
    let steps = Vec::from_iter((1..points.len()).filter(is_step));
    let grows = |start: usize, end: usize| {
        let count = |sign: f64| (start + 1..end).filter(|to| rise(to - 1, *to) * sign > 0.0).count();
        count(1.0) >= 10 && count(-1.0) * 50 <= count(1.0)
    };
    let (mut changes, mut rest) = (Vec::new(), &steps[..]);
    while let [start, end, ..] = *rest {
        let is_return = (rise(start - 1, start) < 0.0) != (rise(end - 1, end) < 0.0) && continues(start - 1, end);
        let fill = Fill {
            points: &points[start..end],
            replica: &points[start..end],
            before: Some(&points[start - 1]),
            after: Some(&points[end]),
            steepest,
        };
        let is_foreign = is_return && grows(start, end) && grows(0, points.len());
        let values = is_foreign.then(|| fill.continue_from(&points[start - 1])).flatten();
        rest = &rest[if values.is_some() { 2 } else { 1 }..];
        let times = fill.points.iter().map(|(at, _)| *at);
        changes.extend(times.zip(values.into_iter().flatten().map(Some)));
    }
    changes
}

/// Applies the changes to `merged`; a value of `None` drops the sample. Returns whether there were any changes.
fn apply(
    merged: &mut SampleBuffer,
    float_changes: &[Point<Option<f64>>],
    histogram_changes: &[Point<Option<Arc<Histogram>>>],
) -> bool {
    if float_changes.is_empty() && histogram_changes.is_empty() {
        return false;
    }
    let old = std::mem::take(merged);
    for (index, (at, value)) in old.timestamps.into_iter().zip(old.values).enumerate() {
        let start = old.starts.get(index).copied().unwrap_or(0);
        changed(float_changes, at, value).inspect(|value| merged.push_float_started(at, *value, start));
    }
    for mut sample in old.histograms {
        if let Some(histogram) = changed(histogram_changes, sample.at, sample.histogram) {
            sample.histogram = histogram;
            sample.forget_reset();
            merged.histograms.push(sample);
        }
    }
    true
}

fn changed<V: Clone>(changes: &[Point<Option<V>>], at: Timestamp, value: V) -> Option<V> {
    match changes.binary_search_by_key(&at, |(at, _)| *at) {
        Ok(index) => changes[index].1.clone(),
        Err(_) => Some(value),
    }
}

/// Whether a float series behaves like a counter. A series that hardly grows counts as one if its metric name has a
/// counter suffix.
fn is_counter(metric: &str, replicas: &[Vec<Point<f64>>]) -> bool {
    let steps = || replicas.iter().flat_map(|points| points.windows(2));
    let rises = steps().filter(|pair| pair[1].1 > pair[0].1).count();
    let drops = steps().filter(|pair| pair[1].1 < pair[0].1).count();
    let is_named = COUNTER_SUFFIXES.iter().any(|suffix| metric.ends_with(suffix));
    let is_negative = replicas.iter().flatten().any(|(_, value)| *value < 0.0);
    let halvings = steps().filter(|pair| pair[1].1 < pair[0].1 / 2.0).count();
    match is_named {
        _ if is_negative => false,
        true => drops <= (2 * replicas.len()).max(rises / 10),
        false => rises >= 10 && drops * 50 <= rises && halvings == drops,
    }
}

/// Computes the corrections for the samples of `merged` that came from a less preferred replica. Returns the new values
/// in time order; `None` drops a sample.
fn changes<V: Value>(merged: &[Point<V>], replicas: &[Vec<Point<V>>], twin: Option<usize>) -> Vec<Point<Option<V>>> {
    let mut rest = Vec::from_iter(replicas.iter().map(Vec::as_slice));
    let origin = |(at, value): &Point<V>| {
        for own in &mut rest {
            *own = &own[own.iter().take_while(|(time, _)| time < at).count()..];
        }
        let is_origin = |own: &&[Point<V>]| {
            own.first()
                .is_some_and(|own| (own.0, own.1.size()) == (*at, value.size()))
        };
        rest.iter()
            .position(is_origin)
            .filter(|origin| Some(*origin) != twin)
            .unwrap_or(0)
    };
    let origins = Vec::from_iter(merged.iter().map(origin));
    let Some(&preferred) = origins
        .iter()
        .min()
        .filter(|first| origins.iter().any(|other| other != *first))
    else {
        return Vec::new();
    };
    let (mut runs, mut start) = (Vec::new(), 0);
    for run in origins.chunk_by(|a, b| a == b) {
        runs.push((run[0], &merged[start..start + run.len()]));
        start += run.len();
    }
    let steps = replicas.iter().flat_map(|points| points.windows(2));
    let slope = |pair: &[Point<V>]| (pair[1].1.size() - pair[0].1.size()) / pair[1].0.saturating_sub(pair[0].0) as f64;
    let steepest = steps.map(slope).fold(0.0, f64::max);
    let first = runs.iter().take_while(|(origin, _)| *origin != preferred).count();
    let mut changes = Vec::new();
    let mut apply = |index: usize, before: Option<&Point<V>>, after: Option<&Point<V>>| {
        let (origin, points) = runs[index];
        let fill = Fill {
            points,
            replica: &replicas[origin],
            before,
            after,
            steepest,
        };
        let mut kept = Vec::new();
        for (old, new) in points.iter().zip(fill.values()) {
            if new.as_ref().is_none_or(|new| new.size() != old.1.size()) {
                changes.push((old.0, new.clone()));
            }
            kept.extend(new.map(|new| (old.0, new)));
        }
        kept
    };
    let mut after = runs[first].1[0].clone();
    for index in (0..first).rev() {
        after = apply(index, None, Some(&after)).into_iter().next().unwrap_or(after);
    }
    let mut before = runs[first].1[0].clone();
    for (index, (origin, points)) in runs.iter().enumerate().skip(first) {
        let after = runs[index..].iter().find(|(other, _)| other < origin);
        before = match *origin == preferred {
            true => points[points.len() - 1].clone(),
            false => apply(index, Some(&before), after.map(|(_, points)| &points[0]))
                .pop()
                .unwrap_or(before),
        };
    }
    changes.sort_by_key(|(at, _)| *at);
    changes
}

/// Returns a replica's samples from `min` to `max`, plus `SKEW_SAMPLES` more on each side to allow for clock skew.
fn around<V>(replica: &[Point<V>], min: Timestamp, max: Timestamp) -> &[Point<V>] {
    let start = replica.partition_point(|(at, _)| *at < min);
    let end = replica.partition_point(|(at, _)| *at <= max) + SKEW_SAMPLES;
    &replica[start.saturating_sub(SKEW_SAMPLES)..end.min(replica.len())]
}

/// Whether `replica` passed through the given value at about the given time, which means that it has no offset from
/// that sample's replica. Returns `None` if it lacks nearby samples on both sides, or was reset there.
fn has_base_of<V: Value>(replica: &[Point<V>], (at, value): &Point<V>) -> Option<bool> {
    let near = around(replica, *at, *at).iter();
    let near = Vec::from_iter(near.filter(|(time, _)| time.abs_diff(*at) <= NEAR_MS.unsigned_abs()));
    let (first, last) = (near.first()?, near.last()?);
    let is_reset = near.windows(2).any(|pair| pair[1].1.size() < pair[0].1.size());
    let is_between = (first.1.size()..=last.1.size()).contains(&value.size());
    (first.0 <= *at && *at <= last.0 && !is_reset).then_some(is_between)
}

/// Consecutive samples that fill a gap in the merged series, taken from an HA replica other than the preferred one.
struct Fill<'a, V> {
    points: &'a [Point<V>],
    /// All samples of the replica that `points` come from.
    replica: &'a [Point<V>],
    /// The samples just before and after `points`, from more preferred replicas. At least one of `before` and `after`
    /// is set.
    before: Option<&'a Point<V>>,
    after: Option<&'a Point<V>>,
    /// The largest increase per millisecond that any replica saw.
    steepest: f64,
}

impl<V: Value> Fill<'_, V> {
    /// Returns the value to store for each of `points`: shifted if the replica's counter has an offset, and `None` if
    /// the sample is dropped.
    fn values(&self) -> Vec<Option<V>> {
        let (first, last) = (&self.points[0], &self.points[self.points.len() - 1]);
        let verdicts = [self.before, self.after].map(|anchor| has_base_of(self.replica, anchor?));
        let is_same_base = match (verdicts[0].or(verdicts[1]), self.before, self.after) {
            (Some(is_same), ..) => is_same,
            (None, Some(before), _) => self.is_plausible(before, first),
            (None, None, after) => after.is_none_or(|after| self.is_plausible(last, after)),
        };
        let shifted = match (self.before, self.after) {
            _ if is_same_base => None,
            (Some(before), _) => self.continue_from(before),
            (None, after) => after.and_then(|after| self.lead_up_to(after)),
        };
        let is_shifted = shifted.is_some();
        let values = shifted.unwrap_or_else(|| self.points.iter().map(|(_, value)| value.clone()).collect());
        let mut values = Vec::from_iter(values.into_iter().map(Some));
        // Drop samples at either end that would look like a reset next to `before` or `after`. They arise from clock
        // skew or from a replica that counts faster.
        let has_reset = |min: Timestamp, max: Timestamp| {
            let mut near = around(self.replica, min, max).windows(2);
            near.any(|pair| pair[1].1.is_reset_since(&pair[0].1))
        };
        let limit = if is_shifted { values.len() } else { SKEW_SAMPLES };
        let is_preferred_reset = (self.before.zip(self.after)).is_some_and(|(a, b)| b.1.is_reset_since(&a.1));
        if let Some((at, before)) = self.before.filter(|(at, _)| !has_reset(*at, first.0)) {
            let is_behind = |value: &&mut Option<V>| value.as_ref().is_some_and(|own| own.is_reset_since(before));
            if values.iter_mut().take_while(is_behind).count() <= limit && first.0.saturating_sub(*at) <= NEAR_MS {
                values.iter_mut().take_while(is_behind).for_each(|value| *value = None);
            }
        }
        if let Some((at, after)) = self
            .after
            .filter(|(at, _)| !is_preferred_reset && !has_reset(last.0, *at))
        {
            let is_ahead = |value: &&mut Option<V>| value.as_ref().is_some_and(|own| after.is_reset_since(own));
            let is_near = is_shifted || at.saturating_sub(last.0) <= NEAR_MS;
            if values.iter_mut().rev().take_while(is_ahead).count() <= limit && is_near {
                values
                    .iter_mut()
                    .rev()
                    .take_while(is_ahead)
                    .for_each(|value| *value = None);
            }
        }
        values
    }

    /// Whether `earlier` and `later` could be samples of the same counter, with or without a reset, given the steepest
    /// observed rate.
    fn is_plausible(&self, earlier: &Point<V>, later: &Point<V>) -> bool {
        let most = BURST_FACTOR * self.steepest * later.0.saturating_sub(earlier.0) as f64;
        let (from, to) = (earlier.1.size(), later.1.size());
        let is_skew = from - to <= most;
        match to >= from {
            true => to - from <= most || self.steepest == 0.0,
            false => to <= most || is_skew,
        }
    }

    /// Computes new values for `points` that continue from the sample `before`, by adding their replica's increases to
    /// it.
    fn continue_from(&self, before: &Point<V>) -> Option<Vec<V>> {
        let index = self.replica.partition_point(|(at, _)| *at < before.0);
        let (next, mut total) = (&self.replica[index], before.1.clone());
        // Interpolate the replica's value at the time of `before` only if a later sample (`after`) can correct the
        // estimate. At the end of a block, an overestimate would cause a false reset.
        let other = self.replica[..index].last().or(self.replica.get(index + 1));
        let is_growing = |other: &&Point<V>| match other.0 < next.0 {
            true => !next.1.is_reset_since(&other.1),
            false => !other.1.is_reset_since(&next.1) && next.0.saturating_sub(before.0) <= NEAR_MS,
        };
        let mut previous = match other.filter(|_| self.after.is_some()).filter(is_growing) {
            Some(other) => {
                let share = next.0.saturating_sub(before.0) as f64 / next.0.saturating_sub(other.0) as f64;
                next.1.towards(&other.1, share)
            }
            None => next.1.clone(),
        };
        let mut values = Vec::with_capacity(self.points.len());
        for (_, value) in self.points {
            total = total.shifted(
                value,
                Some(&previous).filter(|previous| !value.is_reset_since(previous)),
            )?;
            values.push(total.clone());
            previous = value.clone();
        }
        // If the preferred replica's counter increased less over the gap than the one that fills it, scale the filled
        // values down so that they stay below `after`.
        if let Some(after) = self.after.filter(|after| !after.1.is_reset_since(&before.1)) {
            let (room, used) = (after.1.size() - before.1.size(), total.size() - before.1.size());
            if used > room {
                let share = room / used * values.len() as f64 / (values.len() + 1) as f64;
                values
                    .iter_mut()
                    .for_each(|value| *value = before.1.towards(value, share));
            }
        }
        Some(values)
    }

    /// Computes new values for the points by subtracting the replica's increases from `after`. Returns `None` if a
    /// value would be negative, which means that the preferred replica restarted in between.
    fn lead_up_to(&self, after: &Point<V>) -> Option<Vec<V>> {
        let end = self.replica.partition_point(|(at, _)| *at <= after.0);
        let (mut next, mut total) = (&self.replica[..end].last()?.1, after.1.clone());
        let mut values = Vec::with_capacity(self.points.len());
        for (_, value) in self.points.iter().rev() {
            total = match next.is_reset_since(value) {
                true => total.shifted(value, Some(value))?,
                false => total.shifted(value, Some(next))?,
            };
            values.push(Some(total.clone()).filter(|total| total.size() >= 0.0)?);
            next = value;
        }
        values.reverse();
        Some(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Generates one sample per minute for four two-hour blocks. `value` receives the block's number and the minute.
    fn blocks(value: impl Fn(i64, f64) -> f64) -> SampleBuffer {
        let mut samples = SampleBuffer::default();
        (0..480).for_each(|minute| samples.push_float(minute * 60_000 + 5_000, value(minute / 120, minute as f64)));
        samples
    }

    #[test]
    fn blocks_with_a_counter_offset_are_shifted_to_match_their_neighbours() {
        for foreign in [1..2, 1..3] {
            for (base, speed) in [(1e6, 1.0), (-5e3, 1.0), (-1e4, 1.0), (1e6, 1.1)] {
                let mut samples = blocks(|block, minute| match foreign.contains(&block) {
                    true => 1e4 + base + minute * speed,
                    false => 1e4 + minute,
                });
                assert!(rebase_blocks(&mut samples));
                let mut errors = (0..480)
                    .zip(&samples.values)
                    .map(|(minute, value)| value - f64::from(minute));
                assert!(
                    samples.values.is_sorted() && errors.all(|start| (start - 1e4).abs() <= 1.0),
                    "{base} {speed}"
                );
            }
        }
    }

    #[test]
    fn real_counter_jumps_and_resets_at_block_boundaries_are_not_corrected() {
        let shapes: [fn(i64, f64) -> f64; 4] = [
            |block, minute| minute + if block >= 1 { 1e6 } else { 0.0 },
            |_, minute| minute % 120.0,
            |block, _| if block == 1 { 3.0 } else { 5.0 },
            |block, minute| minute % 2.0 + if block == 1 { 1e3 } else { 0.0 },
        ];
        for (index, shape) in shapes.into_iter().enumerate() {
            assert!(!rebase_blocks(&mut blocks(shape)), "{index}");
        }
    }

    #[test]
    fn offset_between_replicas_is_reported_even_if_no_gap_is_filled() {
        for (base, expected) in [(0.0, false), (0.5, false), (1e3, true)] {
            let replicas = [0.0, base].map(|base| blocks(|_, minute| base + minute));
            let rebased = rebase("jobs_total", &mut blocks(|_, minute| minute), &replicas, None);
            assert_eq!((rebased.is_changed, rebased.bases_differ), (false, expected), "{base}");
        }
    }
}
