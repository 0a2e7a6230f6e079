//! Evaluates a selector that is too short to hold the windows it needs, such as `rate(x[5m])` on 1h data.
//!
//! The samples of a window are assumed to be spread evenly over it. Raw parts of the series are returned as they are.

use super::part::Projection;
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    select::{WindowReader, WindowUse},
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;
use storage::chunk::windows::window_of;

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

    /// The value `share` of the way to `next`. After a reset, a counter is taken to restart from zero at once.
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

/// A window or a raw sample.
struct Point {
    /// The time it stands for; its timestamp is the end.
    span: TimeRange,
    /// 0 for a raw sample.
    resolution: i64,
    value: Value,
}

pub(super) struct NarrowReader {
    points: Vec<Point>,
    projection: Projection,
    range_ms: i64,
}

impl NarrowReader {
    /// `chunks` are the spans and resolutions of the aggregate chunks, ascending by start.
    pub(super) fn new(
        samples: SampleBuffer,
        chunks: &[(TimeRange, i64)],
        projection: Projection,
        range_ms: i64,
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
        let (mut chunks, mut previous) = (chunks, Timestamp::MIN);
        let point = |(at, value): (Timestamp, Value)| {
            while chunks.first().is_some_and(|(span, _)| span.max < at) {
                chunks = &chunks[1..];
            }
            let started = chunks.iter().take_while(|(span, _)| span.min <= at);
            let has_window = |(span, resolution): &&(TimeRange, i64)| {
                at == span.max || (at < span.max && at == window_of(at, *resolution).max)
            };
            let chunk = started.filter(has_window).max_by_key(|(_, resolution)| *resolution);
            let (start, resolution) = chunk.map_or((at, 0), |(span, resolution)| {
                (window_of(at, *resolution).min.max(span.min), *resolution)
            });
            let span = TimeRange::new(start.max(previous.saturating_add(1)).min(at), at);
            previous = at;
            Point {
                span,
                resolution,
                value,
            }
        };
        Self {
            points: values.into_iter().map(point).collect(),
            projection,
            range_ms,
        }
    }

    /// The number of points with timestamps up to `at`.
    fn count_until(&self, at: Timestamp) -> usize {
        self.points.partition_point(|point| point.span.max <= at)
    }

    /// The newest point. A window stays current until the next one ends.
    fn newest(&self, window: TimeRange, out: &mut SampleBuffer) {
        let count = self.count_until(window.max);
        let Some(point) = self.points[..count].last() else {
            return;
        };
        let at = point.span.max;
        let is_continued = |next: &Point| next.resolution > 0 && next.span.min <= at.saturating_add(next.resolution);
        let is_current =
            window.max.saturating_sub(at) < point.resolution || self.points.get(count).is_some_and(is_continued);
        if at >= window.min || is_current {
            point.value.clone().push(at.max(window.min), out);
        }
    }

    /// The value at `at` on the line between two neighbouring points, of which one is a window.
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
                .towards(&after.value, share, self.projection == Projection::Counter);
            value.into_iter().for_each(|value| value.push(at, out));
        }
    }

    /// The points in `window`, and interpolated ones at its edges.
    fn trend(&self, window: TimeRange, out: &mut SampleBuffer) {
        // An anchored or smoothed selector looks further back than its range, for the value at the range's start.
        let start = window.max.saturating_sub(self.range_ms).max(window.min);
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

    /// Every point that overlaps `window`. Sums and counts shrink to the share that lies inside.
    fn overlapping(&self, window: TimeRange, out: &mut SampleBuffer) {
        let first = self.count_until(window.min.saturating_sub(1));
        let length = |span: TimeRange| span.max.saturating_sub(span.min) as f64 + 1.0;
        for point in self.points[first..]
            .iter()
            .take_while(|point| point.span.min <= window.max)
        {
            let inside = point.span.intersect(window);
            let share = match self.projection {
                Projection::Sum | Projection::Count => length(inside) / length(point.span),
                _ => 1.0,
            };
            point.value.scaled(share).push(inside.max, out);
        }
    }
}

impl WindowReader for NarrowReader {
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp {
        match usage {
            WindowUse::Newest => self.newest(window, buffer),
            WindowUse::Counter | WindowUse::NewestTwo | WindowUse::Trend => self.trend(window, buffer),
            _ => self.overlapping(window, buffer),
        }
        window.max
    }
}
