//! Evaluates a selector whose value depends on where it falls in a window: an instant selector, a range that is too
//! short to hold the windows it needs, such as `rate(x[5m])` on 1h data, or a range in which the resolution changes.
//!
//! The samples of a window are assumed to be spread evenly over it. Raw parts of the series are returned as they are.

use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    select::{WindowReader, WindowUse},
    time::{TimeRange, Timestamp},
};
use std::{ops::Range, sync::Arc};
use storage::{chunk::windows::window_of, downsample::Projection};

#[derive(Clone)]
enum Value {
    Float(f64),
    Histogram(Arc<Histogram>),
}

impl Value {
    fn is_stale(&self) -> bool {
        match self {
            Self::Float(value) => is_stale(*value),
            Self::Histogram(histogram) => is_stale(histogram.sum),
        }
    }

    fn scaled(&self, factor: f64) -> Self {
        match self {
            _ if factor == 1.0 => self.clone(),
            Self::Float(value) => Self::Float(value * factor),
            Self::Histogram(histogram) => {
                let mut scaled = Histogram::clone(histogram);
                scaled.multiply(factor);
                Self::Histogram(Arc::new(scaled))
            }
        }
    }

    /// Interpolates between this value and `next`, at the fraction `share` of the distance. If a counter was reset in
    /// between, it is assumed to have restarted from zero right after this value.
    fn towards(&self, next: &Self, share: f64, is_counter: bool) -> Option<Self> {
        match (self, next) {
            (Self::Float(from), Self::Float(to)) if is_counter && to < from => Some(next.scaled(share)),
            (Self::Float(from), Self::Float(to)) => Some(Self::Float(from + (to - from) * share)),
            (Self::Histogram(from), Self::Histogram(to)) => {
                let mut between = Histogram::clone(to);
                if is_counter && to.is_reset_since(from) {
                    between.multiply(share);
                    between.reset_hint = ResetHint::Unknown;
                } else {
                    between.subtract(from).ok()?;
                    between.multiply(share);
                    between.add(from).ok()?;
                    between.reset_hint = if is_counter { ResetHint::NotReset } else { to.reset_hint };
                }
                Some(Self::Histogram(Arc::new(between)))
            }
            _ => None,
        }
    }

    fn push(self, at: Timestamp, out: &mut SampleBuffer) {
        match self {
            _ if self.is_stale() => {}
            Self::Float(value) => out.push_float(at, value),
            Self::Histogram(histogram) => out.histograms.push(HistogramSample {
                at,
                start: 0,
                histogram,
            }),
        }
    }
}

/// The properties of a PromQL selector that decide how downsampled data is read for it.
#[derive(Clone, Copy)]
pub(super) struct Selector {
    pub(super) projection: Projection,
    /// The width of a range selector; 0 for an instant selector.
    pub(super) range_ms: i64,
    pub(super) lookback_ms: i64,
    /// The coarsest resolution at which the selector's range still contains enough downsampling windows.
    pub(super) coarsest: i64,
    /// Whether to match Thanos's results, where a downsampled window is visible for one window width after its end.
    pub(super) is_like_thanos: bool,
}

/// A downsampled window or a raw sample.
struct Point {
    /// The time span that the point covers; its timestamp is the end.
    span: TimeRange,
    /// The resolution of the data that the point belongs to; 0 for raw data.
    resolution: i64,
    value: Value,
    /// The range of evaluation times at which an instant selector returns this point, if no other point follows.
    alive: TimeRange,
}

pub(super) struct NarrowReader {
    points: Vec<Point>,
    /// The indexes of the points that differ in resolution from the one before.
    changes: Vec<usize>,
    selector: Selector,
}

impl NarrowReader {
    /// Creates a reader. `spans` are the ascending time ranges that downsampled windows cover, with their resolutions.
    /// `counts` has the number of samples in each window, for an instant selector.
    pub(super) fn new(
        samples: SampleBuffer,
        counts: &SampleBuffer,
        mut spans: &[(TimeRange, i64)],
        selector: Selector,
    ) -> Self {
        let floats = samples
            .timestamps
            .into_iter()
            .zip(samples.values.into_iter().map(Value::Float));
        let histograms = samples.histograms.into_iter();
        let mut values: Vec<_> = floats
            .chain(histograms.map(|sample| (sample.at, Value::Histogram(sample.histogram))))
            .collect();
        values.sort_by_key(|(at, _)| *at);
        let mut previous = Timestamp::MIN;
        let point = |(at, value): (Timestamp, Value)| {
            while spans.first().is_some_and(|(span, _)| span.max < at) {
                spans = &spans[1..];
            }
            let piece = spans.first().filter(|(span, _)| span.min <= at);
            let (start, resolution) = piece.map_or((at, 0), |(span, resolution)| {
                (window_of(at, *resolution).min.max(span.min), *resolution)
            });
            let span = TimeRange::new(start.max(previous.saturating_add(1)).min(at), at);
            previous = at;
            Point {
                span,
                resolution,
                value,
                alive: TimeRange::new(span.min, at.saturating_add(selector.lookback_ms - 1)),
            }
        };
        let points = Vec::from_iter(values.into_iter().map(point));
        let changes = (1..points.len()).filter(|index| points[*index].resolution != points[index - 1].resolution);
        let mut reader = Self {
            changes: changes.collect(),
            points,
            selector,
        };
        reader.find_ends(counts);
        reader
    }

    /// Returns whether the series continues without a gap between the points at `index - 1` and `index`.
    fn is_continued(&self, index: usize) -> bool {
        let (Some(before), Some(next)) = (self.points[..index].last(), self.points.get(index)) else {
            return false;
        };
        let pause = next.span.min.saturating_sub(before.span.max);
        pause <= self.selector.lookback_ms || pause < before.resolution.min(next.resolution)
    }

    /// Estimates when the series begins or ends within each downsampled window that borders a gap.
    ///
    /// Windows have no stale markers, so a series ends when its next sample would have been due. A chunk records the
    /// times of its first and last sample. For a gap inside a chunk, those times are estimated from the window's sample
    /// count.
    fn find_ends(&mut self, counts: &SampleBuffer) {
        let count = |point: &Point| Some(counts.values[counts.timestamps.binary_search(&point.span.max).ok()?]);
        for index in 0..self.points.len() {
            let (begins, ends) = (!self.is_continued(index), !self.is_continued(index + 1));
            let point = &self.points[index];
            let Some(own) = (point.resolution > 0 && (begins || ends))
                .then(|| count(point))
                .flatten()
            else {
                continue;
            };
            let (span, window) = (point.span, window_of(point.span.max, point.resolution));
            let (is_start_known, is_end_known) = (span.min > window.min, span.max < window.max);
            let length = span.max.saturating_sub(span.min) as f64;
            let neighbours = self.points[index.saturating_sub(2)..].iter().take(5);
            let neighbours = neighbours.filter(|other| other.resolution == point.resolution);
            let interval = match neighbours.filter_map(count).fold(own, f64::max) {
                _ if begins && is_end_known && own > 1.0 => length / (own - 1.0),
                fullest => point.resolution as f64 / fullest,
            };
            let filled = (own * interval) as i64;
            let due = (interval.round() as i64).clamp(1, self.selector.lookback_ms.max(1));
            let mut alive = TimeRange::new(span.min, span.max.saturating_add(due - 1));
            if ends && !begins && !is_end_known {
                alive.max = alive.max.min(span.min.saturating_add(filled).saturating_add(due - 1));
            }
            if begins && !ends && !is_start_known {
                alive.min = alive.min.max(span.max.saturating_sub(filled).saturating_add(1));
            }
            self.points[index].alive = alive;
        }
    }

    /// The number of points with timestamps up to `at`.
    fn count_until(&self, at: Timestamp) -> usize {
        self.points.partition_point(|point| point.span.max <= at)
    }

    /// Appends the newest point for an instant selector. A downsampled window's value applies until the next window
    /// ends; the first window's value applies from its first sample. Returns the last evaluation time for which the
    /// appended points are valid.
    fn newest(&self, window: TimeRange, out: &mut SampleBuffer) -> Timestamp {
        let (now, count) = (window.max, self.count_until(window.max));
        let (last, next) = (self.points[..count].last(), self.points.get(count));
        if let Some(last) = last.filter(|_| self.selector.is_like_thanos) {
            let at = last.span.max;
            let follows = |next: &Point| next.resolution > 0 && next.span.min <= at.saturating_add(next.resolution);
            if at >= window.min || now.saturating_sub(at) < last.resolution || next.is_some_and(follows) {
                last.value.clone().push(at.max(window.min), out);
            }
        }
        if self.selector.is_like_thanos {
            return now;
        }
        let is_current = |last: &&Point| match last.resolution {
            0 if last.span.max >= window.min => true,
            0 => !last.value.is_stale() && self.is_continued(count),
            _ if self.is_continued(count) => next.is_some_and(|next| now <= next.alive.max),
            _ => now <= last.alive.max,
        };
        let has_begun = |next: &&Point| next.resolution > 0 && next.alive.min <= now && now <= next.alive.max;
        let Some(point) = last.filter(is_current).filter(|last| !last.value.is_stale()) else {
            next.filter(has_begun).inspect(|next| next.value.clone().push(now, out));
            return match next {
                Some(next) if next.alive.min > now => next.alive.min - 1,
                Some(_) => now,
                None => Timestamp::MAX,
            };
        };
        point.value.clone().push(point.span.max.max(window.min), out);
        // Also append the following points as long as each is within the lookback of the previous one. The engine then
        // picks the right point for later evaluation times by itself.
        let mut until = point.span.max;
        for next in &self.points[count..] {
            let is_close = next.span.max.saturating_sub(until) <= self.selector.lookback_ms;
            if !is_close || next.value.is_stale() || next.alive.max < next.span.max {
                break;
            }
            until = next.span.max;
            next.value.clone().push(until, out);
        }
        until.max(now)
    }

    /// The indexes of the points in `window`, or of those around it if it has none.
    fn around(&self, window: TimeRange) -> Range<usize> {
        match (
            self.count_until(window.min.saturating_sub(1)),
            self.count_until(window.max),
        ) {
            (first, end) if first < end => first..end,
            (first, _) => first.saturating_sub(1)..self.points.len().min(first + 1),
        }
    }

    /// Appends the points from `first` up to the next change of resolution, unmodified. Returns the last evaluation
    /// time for which they are valid.
    fn unchanged(&self, first: usize, window: TimeRange, out: &mut SampleBuffer) -> Timestamp {
        let change = self
            .changes
            .get(self.changes.partition_point(|change| *change <= first));
        for point in &self.points[first..change.map_or(self.points.len(), |change| *change)] {
            point.value.clone().push(point.span.max, out);
        }
        change.map_or(Timestamp::MAX, |change| {
            (self.points[*change].span.min - 1).max(window.max)
        })
    }

    /// Appends the value at `at`, interpolated linearly between the two neighbouring points. At least one of them must
    /// be a downsampled window.
    fn interpolate(&self, at: Timestamp, out: &mut SampleBuffer) {
        let count = self.count_until(at);
        let (Some(before), Some(after)) = (self.points[..count].last(), self.points.get(count)) else {
            return;
        };
        let (from, distance) = (before.span.max, after.span.max.saturating_sub(before.span.max));
        if from < at && distance <= 2 * before.resolution.max(after.resolution) && !before.value.is_stale() {
            let share = (at - from) as f64 / distance as f64;
            let value = before
                .value
                .towards(&after.value, share, self.selector.projection == Projection::Counter);
            value.into_iter().for_each(|value| value.push(at, out));
        }
    }

    /// The points in `window`, and interpolated ones at its edges.
    fn trend(&self, window: TimeRange, out: &mut SampleBuffer) {
        // An anchored or smoothed selector looks further back than its range, for the value at the range's start.
        let start = window.max.saturating_sub(self.selector.range_ms).max(window.min);
        let mut next = self.count_until(window.min.saturating_sub(1));
        let mut edges = vec![window.min, start, window.max];
        edges.dedup();
        for edge in edges {
            while let Some(point) = self.points.get(next).filter(|point| point.span.max <= edge) {
                point.value.clone().push(point.span.max, out);
                next += 1;
            }
            self.interpolate(edge, out);
        }
    }

    /// Appends every point that overlaps `window` to `out`. Sums and counts are scaled by the fraction of the point's
    /// time span that lies inside `window`.
    fn overlapping(&self, window: TimeRange, out: &mut SampleBuffer) {
        let first = self.count_until(window.min.saturating_sub(1));
        let length = |span: TimeRange| span.max.saturating_sub(span.min) as f64 + 1.0;
        for point in self.points[first..]
            .iter()
            .take_while(|point| point.span.min <= window.max)
        {
            let inside = point.span.intersect(window);
            let share = match self.selector.projection {
                Projection::Sum | Projection::Count => length(inside) / length(point.span),
                _ => 1.0,
            };
            point.value.scaled(share).push(inside.max, out);
        }
    }
}

impl WindowReader for NarrowReader {
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp {
        if usage == WindowUse::Newest {
            return self.newest(window, buffer);
        }
        let around = self.around(window);
        let is_narrow = |point: &Point| point.resolution > self.selector.coarsest;
        let next = self.points.get(around.end).filter(|next| next.span.min <= window.max);
        let Some(first) = self.points.get(around.start) else {
            return Timestamp::MAX;
        };
        let is_mixed = self
            .changes
            .iter()
            .any(|change| around.start < *change && *change < around.end)
            || next.is_some_and(|next| next.resolution != first.resolution);
        let is_any_narrow =
            is_narrow(first) || (is_mixed && self.points[around.clone()].iter().chain(next).any(is_narrow));
        match usage {
            _ if !is_mixed && !is_any_narrow => return self.unchanged(around.start, window, buffer),
            // Interpolate at the range's edges. `rate` would extrapolate by the average sample distance, which is
            // misleading where the resolution changes.
            WindowUse::Counter | WindowUse::NewestTwo | WindowUse::Trend => self.trend(window, buffer),
            _ if is_any_narrow => self.overlapping(window, buffer),
            _ => {
                let inside = self.points[around]
                    .iter()
                    .filter(|point| window.contains(point.span.max));
                inside.for_each(|point| point.value.clone().push(point.span.max, buffer));
            }
        }
        window.max
    }
}
