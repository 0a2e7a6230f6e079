//! `rate`, `increase`, `delta`, `irate` and `idelta`.
//!
//! The first three estimate the change over the whole window from the samples inside it. They extrapolate to both
//! edges, but only by half a sample interval where a series appears to start or end inside the window, and never below
//! zero for a counter.

use crate::{
    annotation::{HistogramOperation, Note},
    function::{
        change::start_implies_reset,
        extent::{DELTA, Extent, INCREASE, RATE, RateKind},
        histogram_rate::histogram_increase,
        window::{Notes, Sample, Window},
    },
    value::Point,
};
use model::{histogram::ResetHint, sample::is_start_timestamp_reset, time::Timestamp};
use std::sync::Arc;

/// Returns the per-second increase of a counter.
pub(crate) fn rate(window: &Window<'_>, notes: &mut Notes<'_>) -> Option<Point> {
    extrapolated(window, notes, RATE)
}

/// Returns the increase of a counter.
pub(crate) fn increase(window: &Window<'_>, notes: &mut Notes<'_>) -> Option<Point> {
    extrapolated(window, notes, INCREASE)
}

/// Returns the change of a gauge.
pub(crate) fn delta(window: &Window<'_>, notes: &mut Notes<'_>) -> Option<Point> {
    extrapolated(window, notes, DELTA)
}

fn extrapolated(window: &Window<'_>, notes: &mut Notes<'_>, rate_kind: RateKind) -> Option<Point> {
    let samples = &window.samples;
    if samples.is_mixed() {
        notes.floats_and_histograms();
        return None;
    }
    let use_start_timestamps = rate_kind.counter && window.use_start_timestamps;
    if use_start_timestamps {
        note_overlaps(window, notes);
    }
    if samples.histograms.is_empty() {
        let (first, last) = (*samples.times.first()?, *samples.times.last()?);
        let start = samples.starts.first().copied().unwrap_or(0);
        let known_start = known_start(start, first, window).filter(|_| use_start_timestamps);
        let count = samples.times.len();
        if count < 2 && known_start.is_none() {
            return None;
        }
        let resets = |index: usize| {
            let (before, after) = (samples.values[index - 1], samples.values[index]);
            after < before
                || (use_start_timestamps && !samples.starts.is_empty() && float_start_implies_reset(window, index))
        };
        let mut result = samples.values[count - 1] - samples.values[0];
        if rate_kind.counter {
            for index in (1..count).filter(|&index| resets(index)) {
                result += samples.values[index - 1];
            }
        }
        if known_start.is_some() {
            result += samples.values[0];
        }
        let zero = Some(samples.values[0]).filter(|&value| value >= 0.0);
        let extent = Extent {
            first,
            last,
            count,
            known_start,
            from_zero: zero.map(|value| (value, result)),
        };
        return Some(Point::Float(
            result * extent.factor_across(samples.seams, (window.start, window.end), window.seconds(), rate_kind),
        ));
    }
    let histograms = samples.histograms;
    let (first, last) = (histograms.first()?, histograms.last()?);
    let known_start = known_start(first.start, first.at, window).filter(|_| use_start_timestamps);
    if histograms.len() < 2 && known_start.is_none() {
        return None;
    }
    let mut result = histogram_increase(
        histograms,
        rate_kind.counter,
        use_start_timestamps,
        known_start.is_some(),
        notes,
    )?;
    let zero = Some(first.histogram.count).filter(|&count| count >= 0.0);
    let extent = Extent {
        first: first.at,
        last: last.at,
        count: histograms.len(),
        known_start,
        from_zero: zero.map(|count| (count, result.count)),
    };
    result.multiply(extent.factor_across(samples.seams, (window.start, window.end), window.seconds(), rate_kind));
    Some(Point::Histogram(Arc::new(result)))
}

/// Returns `start` if the counter started inside the window and before its first sample. `start` is that sample's start
/// timestamp (0 if unknown) and `first` is its timestamp.
fn known_start(start: Timestamp, first: Timestamp, window: &Window<'_>) -> Option<Timestamp> {
    (start != 0 && start > window.start && start < first).then_some(start)
}

/// Returns whether the start timestamp of float `index` indicates a counter reset since the previous float.
fn float_start_implies_reset(window: &Window<'_>, index: usize) -> bool {
    let samples = &window.samples;
    let sample = |index: usize| (samples.times[index], samples.starts[index]);
    is_start_timestamp_reset(sample(index - 1), sample(index))
}

/// Warns if a sample's start timestamp is before the previous sample's time but differs from that sample's start
/// timestamp.
fn note_overlaps(window: &Window<'_>, notes: &mut Notes<'_>) {
    let samples = &window.samples;
    let overlaps = |before: (i64, i64), after: (i64, i64)| after.1 != 0 && after.1 < before.0 && after.1 != before.1;
    let floats = !samples.starts.is_empty()
        && (1..samples.times.len()).any(|index| {
            let sample = |index: usize| (samples.times[index], samples.starts[index]);
            overlaps(sample(index - 1), sample(index))
        });
    let histograms = samples
        .histograms
        .windows(2)
        .any(|pair| overlaps((pair[0].at, pair[0].start), (pair[1].at, pair[1].start)));
    if floats || histograms {
        notes.add(Note::StartOverlap(notes.metric.into()));
    }
}

/// Returns the per-second increase between the last two samples of a counter.
pub(crate) fn irate(window: &Window<'_>, notes: &mut Notes<'_>) -> Option<Point> {
    between_last_two(window, notes, true)
}

/// Returns the difference between the last two samples of a gauge.
pub(crate) fn idelta(window: &Window<'_>, notes: &mut Notes<'_>) -> Option<Point> {
    between_last_two(window, notes, false)
}

fn between_last_two(window: &Window<'_>, notes: &mut Notes<'_>, is_rate: bool) -> Option<Point> {
    let all = &window.samples;
    if all.len() < 2 {
        return None;
    }
    let last_two = |len: usize| len.saturating_sub(2)..len;
    let tail = all.slice(last_two(all.times.len()), last_two(all.histograms.len()));
    let mut tail: Vec<Sample<'_>> = tail.iter().collect();
    let (after, before) = (tail.pop()?, tail.pop()?);
    let interval = after.at().wrapping_sub(before.at());
    if interval == 0 {
        return None;
    }
    let seconds = interval as f64 / 1000.0;
    let reset_by_start = is_rate && window.use_start_timestamps && start_implies_reset(before, after);
    match (before, after) {
        (Sample::Float { value: before, .. }, Sample::Float { value: after, .. }) => {
            let change = if is_rate && (after < before || reset_by_start) {
                after
            } else {
                after - before
            };
            Some(Point::Float(if is_rate { change / seconds } else { change }))
        }
        (Sample::Histogram(before), Sample::Histogram(after)) => {
            let (before, after) = (&*before.histogram, &*after.histogram);
            let gauges = [before, after].map(|histogram| histogram.reset_hint == ResetHint::Gauge);
            if is_rate && gauges.contains(&true) {
                notes.not_a_counter();
            }
            if !is_rate && gauges.contains(&false) {
                notes.not_a_gauge();
            }
            let mut change = after.clone();
            if !is_rate || !(reset_by_start || after.is_reset_since(before)) {
                match change.subtract(before) {
                    Ok(combined) if combined.bounds_reconciled => {
                        notes.add(Note::ReconciledBounds(HistogramOperation::Subtraction));
                    }
                    Ok(_) => {}
                    Err(_) => {
                        notes.exponential_and_custom();
                        return None;
                    }
                }
            }
            change.reset_hint = ResetHint::Gauge;
            change.compact();
            if is_rate {
                change.divide(seconds);
            }
            Some(Point::Histogram(Arc::new(change)))
        }
        _ => {
            notes.floats_and_histograms();
            None
        }
    }
}
