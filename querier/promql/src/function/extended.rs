//! `rate`, `increase` and `delta` over `anchored` and `smoothed` windows, and `smoothed` instant selectors.
//!
//! These do not extrapolate. An anchored window runs from the last sample at or before its left edge to its last
//! sample. A smoothed window interpolates a value at each edge from the samples on either side; across a reset, the
//! counter is assumed to have risen from zero.

use crate::{
    annotation::{HistogramOperation, Note},
    function::{
        extent::RateKind,
        window::{Notes, Samples, Window},
    },
    value::Point,
};
use model::{
    histogram::{
        Histogram, ResetHint,
        arithmetic::{Combined, IncompatibleSchemas},
    },
    sample::{HistogramSample, is_start_timestamp_reset},
    time::Timestamp,
};
use std::{ops::RangeInclusive, sync::Arc};

/// Computes `rate`, `increase` or `delta` over an anchored window.
pub(crate) fn anchored(window: &Window<'_>, notes: &mut Notes<'_>, rate_kind: RateKind) -> Option<Point> {
    extended(window, notes, rate_kind, false)
}

/// Computes `rate`, `increase` or `delta` over a smoothed window.
pub(crate) fn smoothed(window: &Window<'_>, notes: &mut Notes<'_>, rate_kind: RateKind) -> Option<Point> {
    extended(window, notes, rate_kind, true)
}

fn extended(window: &Window<'_>, notes: &mut Notes<'_>, rate_kind: RateKind, smoothed: bool) -> Option<Point> {
    // The check for mixed floats and histograms also covers the samples in the lookback around the window.
    if window.samples.is_mixed() {
        notes.floats_and_histograms();
        return None;
    }
    if window.samples.histograms.is_empty() {
        let change = float_change(window, rate_kind.counter, smoothed)?;
        return Some(Point::Float(if rate_kind.per_second {
            change / window.seconds()
        } else {
            change
        }));
    }
    let samples = relevant_histograms(window, smoothed)?;
    let is_gauge = |sample: &HistogramSample| sample.histogram.reset_hint == ResetHint::Gauge;
    let (first, last) = (samples.first()?, samples.last()?);
    if rate_kind.counter && samples.iter().any(is_gauge) {
        notes.not_a_counter();
    }
    if !(rate_kind.counter || is_gauge(first) && is_gauge(last)) {
        notes.not_a_gauge();
    }
    let mut on_combined = |combined: Combined, operation| {
        if combined.bounds_reconciled {
            notes.add(Note::ReconciledBounds(operation));
        }
    };
    let Ok(mut change) = histogram_change(samples, window, rate_kind.counter, smoothed, &mut on_combined) else {
        notes.exponential_and_custom();
        return None;
    };
    change.reset_hint = ResetHint::Gauge;
    change.compact();
    if rate_kind.per_second {
        change.divide(window.seconds());
    }
    Some(Point::Histogram(Arc::new(change)))
}

/// Returns the histograms from the one that determines the left edge's value to the one that determines the right
/// edge's. Returns `None` if there is none after the left edge, or none at or before the right edge.
fn relevant_histograms<'a>(window: &Window<'a>, smoothed: bool) -> Option<&'a [HistogramSample]> {
    let all = window.samples.histograms;
    let [before, within] = [window.start, window.end].map(|edge| all.partition_point(|sample| sample.at <= edge));
    let ends_between = all[..within].last()?.at < window.end;
    let end = all.len().min(within + usize::from(smoothed && ends_between));
    (before < end).then(|| &all[before.saturating_sub(1)..end])
}

/// Returns the range of sample indexes whose values are used without interpolation. In a smoothed window, this excludes
/// a first or last sample that lies outside the edges.
fn uninterpolated(samples: &[HistogramSample], window: &Window<'_>, smoothed: bool) -> RangeInclusive<usize> {
    let (times, count) = (|index: usize| samples[index].at, samples.len());
    let between_left = smoothed && count > 1 && times(0) < window.start;
    let between_right = smoothed && count > 1 && times(count - 1) > window.end;
    usize::from(between_left)..=count - 1 - usize::from(between_right)
}

/// Returns the position of `at` between `from` (0) and `to` (1).
fn fraction(from: Timestamp, to: Timestamp, at: Timestamp) -> f64 {
    at.wrapping_sub(from) as f64 / to.wrapping_sub(from) as f64
}

/// A float sample, or the value at an edge of the window.
#[derive(Clone, Copy)]
struct Reading {
    at: Timestamp,
    value: f64,
    /// The counter's start timestamp; 0 if it is unknown or not used.
    start: Timestamp,
}

impl Reading {
    fn restarts_after(self, earlier: Self) -> bool {
        is_start_timestamp_reset((earlier.at, earlier.start), (self.at, self.start))
    }

    /// Returns whether the counter started after `time`.
    fn starts_after(self, time: Timestamp) -> bool {
        self.start > time && is_start_timestamp_reset((time, time), (self.at, self.start))
    }

    /// Returns the counter as it was at its start.
    fn origin(self) -> Self {
        Self {
            at: self.start,
            value: 0.0,
            ..self
        }
    }
}

fn float_change(window: &Window<'_>, counter: bool, smoothed: bool) -> Option<f64> {
    let Samples {
        times, values, starts, ..
    } = window.samples;
    let starts = if counter && window.use_start_timestamps {
        starts
    } else {
        &[]
    };
    let reading = |index: usize| Reading {
        at: times[index],
        value: values[index],
        start: starts.get(index).copied().unwrap_or(0),
    };
    let [before, within] = [window.start, window.end].map(|edge| times.partition_point(|at| *at <= edge));
    if before == if smoothed { times.len() } else { within } {
        return None;
    }
    // A counter that started within the lookback is known to have been 0 then.
    let first = reading(0);
    let origin = first
        .starts_after(window.start.saturating_sub(window.lookback_ms))
        .then(|| first.origin());
    if within == 0 && origin.is_none_or(|origin| origin.at > window.end) {
        return None;
    }
    // `count` is the number of samples up to the edge.
    let at_edge = |at: Timestamp, count: usize| {
        let (earlier, later) = (
            count.checked_sub(1).map(reading),
            (count < times.len()).then(|| reading(count)),
        );
        let (from, to) = match (earlier, later) {
            (Some(earlier), _) if earlier.at == at => return earlier,
            (Some(earlier), Some(later)) if later.starts_after(at) => (earlier, later.origin()),
            (Some(earlier), Some(later)) if later.restarts_after(earlier) => (later.origin(), later),
            (Some(earlier), later) => (earlier, later.unwrap_or(earlier)),
            (None, _) => (origin.unwrap_or(first), first),
        };
        let value = match smoothed && from.at <= at && at < to.at {
            true => interpolate((from.at, from.value), (to.at, to.value), at, counter),
            false => from.value,
        };
        let start = if from.start > at { 0 } else { from.start };
        Reading { at, value, start }
    };
    let (left, right) = (at_edge(window.start, before), at_edge(window.end, within));
    let (mut earlier, mut resets) = (left, 0.0);
    let inner = (before..within).map(reading).filter(|sample| sample.at < window.end);
    for later in inner.chain([right]).filter(|_| counter) {
        if later.value < earlier.value || later.restarts_after(earlier) {
            resets += earlier.value;
        }
        earlier = later;
    }
    Some(right.value - left.value + resets)
}

/// Interpolates linearly between two float samples. After a counter reset, interpolates from zero.
pub(crate) fn interpolate(from: (Timestamp, f64), to: (Timestamp, f64), at: Timestamp, counter: bool) -> f64 {
    let begin = if counter && to.1 < from.1 { 0.0 } else { from.1 };
    // Multiply before dividing, so that the result is rounded as in Prometheus.
    begin + (to.1 - begin) * at.wrapping_sub(from.0) as f64 / to.0.wrapping_sub(from.0) as f64
}

fn histogram_change(
    samples: &[HistogramSample],
    window: &Window<'_>,
    counter: bool,
    smoothed: bool,
    on_combined: &mut impl FnMut(Combined, HistogramOperation),
) -> Result<Histogram, IncompatibleSchemas> {
    let last = samples.len() - 1;
    let uninterpolated = uninterpolated(samples, window, smoothed);
    let between = |from: usize, at: Timestamp| interpolate_histograms(&samples[from], &samples[from + 1], at, counter);
    let left = if *uninterpolated.start() > 0 {
        between(0, window.start)?
    } else {
        (*samples[0].histogram).clone()
    };
    let mut change = if *uninterpolated.end() < last {
        between(last - 1, window.end)?
    } else {
        (*samples[last].histogram).clone()
    };
    on_combined(change.subtract(&left)?, HistogramOperation::Subtraction);
    if counter {
        // Correct for counter resets, starting after the first sample that is used without interpolation. A reset
        // before that sample is already included in the value interpolated at the left edge.
        for index in *uninterpolated.start() + 1..=last {
            let before = &samples[index - 1].histogram;
            if samples[index].histogram.is_reset_since(before) {
                on_combined(change.add(before)?, HistogramOperation::Addition);
            }
        }
    }
    Ok(change)
}

/// Interpolates linearly between two histogram samples. After a counter reset, interpolates from zero.
pub(crate) fn interpolate_histograms(
    from: &HistogramSample,
    to: &HistogramSample,
    at: Timestamp,
    counter: bool,
) -> Result<Histogram, IncompatibleSchemas> {
    let fraction = fraction(from.at, to.at, at);
    let mut value = (*to.histogram).clone();
    if counter
        && to.histogram.uses_custom_buckets() == from.histogram.uses_custom_buckets()
        && to.histogram.is_reset_since(&from.histogram)
    {
        value.multiply(fraction);
        return Ok(value);
    }
    value.subtract(&from.histogram)?;
    value.multiply(fraction);
    value.add(&from.histogram)?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        annotation::Annotations,
        ast::Span,
        function::extent::{DELTA, INCREASE},
    };
    use model::sample::SampleBuffer;

    fn check(
        values: &[Option<f64>],
        step: i64,
        (end, range): (i64, i64),
        rate_kind: RateKind,
        is_smoothed: bool,
        expected: Option<f64>,
    ) {
        // Test the same values as floats and as histogram counts.
        let mut floats = SampleBuffer::default();
        let mut histograms = SampleBuffer::default();
        for (index, value) in values.iter().enumerate() {
            let Some(value) = *value else { continue };
            let at = index as i64 * step;
            floats.push_float(at, value);
            let histogram = Arc::new(Histogram {
                count: value,
                ..Histogram::default()
            });
            histograms.histograms.push(HistogramSample {
                at,
                start: 0,
                histogram,
            });
        }
        for buffer in [&floats, &histograms] {
            let samples = Samples::of(buffer);
            let window = Window {
                samples,
                at: end,
                start: end - range,
                end,
                range_ms: range,
                params: [0.0; 2],
                use_start_timestamps: false,
                lookback_ms: 0,
            };
            let mut all = Annotations::default();
            let mut notes = Notes {
                all: &mut all,
                metric: "",
                span: Span::default(),
            };
            let found = match extended(&window, &mut notes, rate_kind, is_smoothed) {
                Some(Point::Float(value)) => Some(value),
                Some(Point::Histogram(histogram)) => Some(histogram.count),
                None => None,
            };
            let close = match (found, expected) {
                (Some(found), Some(expected)) => (found - expected).abs() < 1e-9,
                (found, expected) => found == expected,
            };
            assert!(close, "{values:?} up to {end}: {found:?}, expected {expected:?}");
        }
    }

    #[test]
    fn edge_values_come_from_the_previous_sample_if_anchored_and_are_interpolated_if_smoothed() {
        let values: Vec<_> = (1..6).chain(9..14).map(|value| Some(f64::from(value))).collect();
        for (end, expected) in [(5, 0.0), (20, 1.0), (35, 2.0), (50, 3.0)] {
            check(&values, 15, (end, 60), INCREASE, false, Some(expected));
        }
        for (end, expected) in [(5, 1.0 / 3.0), (20, 4.0 / 3.0)] {
            check(&values, 15, (end, 60), INCREASE, true, Some(expected));
        }
        let gap = [Some(1.0), Some(2.0), None, Some(4.0), Some(5.0)];
        check(&gap, 60, (120, 60), INCREASE, true, Some(1.0));
        check(&gap, 60, (120, 60), INCREASE, false, None);
        check(&[None, None, Some(5.0)], 10, (10, 10), INCREASE, true, None);
    }

    #[test]
    fn anchored_and_smoothed_increase_corrects_for_counter_resets_but_delta_does_not() {
        let some = |values: &[f64]| values.iter().copied().map(Some).collect::<Vec<_>>();
        check(&some(&[5.0, 10.0, 3.0]), 30, (75, 75), INCREASE, false, Some(8.0));
        check(&some(&[5.0, 3.0]), 30, (30, 30), INCREASE, false, Some(3.0));
        check(&some(&[10.0, 5.0, 2.0, 4.0]), 10, (15, 14), INCREASE, true, Some(5.5));
        check(&some(&[10.0, 5.0]), 20, (15, 10), INCREASE, true, Some(2.5));
        check(
            &some(&[11.0, -1.0, 100.0, 0.0]),
            60,
            (330, 300),
            DELTA,
            true,
            Some(-5.0),
        );
    }
}
