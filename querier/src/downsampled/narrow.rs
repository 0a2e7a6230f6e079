//! Evaluates a selector whose value depends on where it falls in a window: an instant selector, a range that is too
//! short to hold the windows it needs, such as `rate(x[5m])` on 1h data, or a range in which the resolution changes or
//! the series begins or ends.
//!
//! The samples of a window are assumed to be spread evenly over it. Raw parts of the series are returned as they are.

use super::{
    estimate::{Method, Values, extrapolated, sample_count, stepped, weighted, weighted_bytes},
    point::{Point, Value, share},
};
use model::{
    quota::{Hold, Refusal},
    sample::{SampleBuffer, Seams},
    select::{WindowReader, WindowUse},
    time::{TimeRange, Timestamp},
};
use std::ops::Range;
use storage::{chunk::windows::window_of, downsample::Projection};

/// The properties of a PromQL selector that decide how downsampled data is read for it.
#[derive(Clone, Copy)]
pub(super) struct Selector {
    pub(super) projection: Projection,
    pub(super) method: Method,
    /// The width of a range selector; 0 for an instant selector.
    pub(super) range_ms: i64,
    pub(super) lookback_ms: i64,
    /// The coarsest resolution at which the selector's range still contains enough downsampling windows.
    pub(super) coarsest: i64,
    /// Whether to match Thanos's results, where a downsampled window is visible for one window width after its end.
    pub(super) is_like_thanos: bool,
}

pub(super) struct NarrowReader {
    points: Vec<Point>,
    /// The indexes of the points that differ in resolution from the one before.
    changes: Vec<usize>,
    /// The indexes of the downsampled windows in which the series begins or ends, if the function depends on that.
    edges: Vec<usize>,
    /// The switches between HA replicas.
    seams: Option<Box<Seams>>,
    selector: Selector,
    /// Called if the function needs values that the raw samples had, but that the windows in a range do not keep.
    on_lacking: Box<dyn Fn()>,
    /// The charge for the samples into which the windows of one range may be expanded.
    _expansion: Hold,
}

impl NarrowReader {
    /// Creates a reader. `spans` are the ascending time ranges that downsampled windows cover, with their resolutions.
    /// `counts` has the number of samples in each window, if the selector needs it.
    pub(super) fn new(
        samples: SampleBuffer,
        counts: &SampleBuffer,
        mut spans: &[(TimeRange, i64)],
        selector: Selector,
        on_lacking: Box<dyn Fn()>,
    ) -> Result<Self, Refusal> {
        let expansion = Hold::of(match selector.method {
            Method::Fitted | Method::Weighted => weighted_bytes(&counts.values),
            _ => 0,
        })?;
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
        let mut counts = counts.timestamps.iter().zip(&counts.values).peekable();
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
            let own = std::iter::from_fn(|| counts.next_if(|(time, _)| **time <= at));
            Point {
                span,
                sampled: span,
                at,
                resolution,
                value,
                count: own.map(|(_, count)| count).sum(),
                alive: TimeRange::new(span.min, at.saturating_add(selector.lookback_ms - 1)),
            }
        };
        let points = Vec::from_iter(values.into_iter().map(point));
        let changes = (1..points.len()).filter(|index| points[*index].resolution != points[index - 1].resolution);
        let mut reader = Self {
            changes: changes.collect(),
            edges: Vec::new(),
            seams: samples.seams,
            points,
            selector,
            on_lacking,
            _expansion: expansion,
        };
        reader.find_ends();
        for point in reader.points.iter_mut().filter(|_| selector.method.follows_time()) {
            point.at = match selector.projection {
                Projection::Counter => point.sampled.max,
                _ => point.sampled.min.midpoint(point.sampled.max),
            };
        }
        Ok(reader)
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
    fn find_ends(&mut self) {
        for index in 0..self.points.len() {
            let (begins, ends) = (!self.is_continued(index), !self.is_continued(index + 1));
            let point = &self.points[index];
            if point.resolution == 0 || !(begins || ends) {
                continue;
            }
            self.edges.extend(self.selector.method.follows_time().then_some(index));
            let own = point.count;
            if own <= 0.0 {
                continue;
            }
            let (span, window) = (point.span, window_of(point.span.max, point.resolution));
            let (is_start_known, is_end_known) = (span.min > window.min, span.max < window.max);
            let length = span.max.saturating_sub(span.min) as f64;
            let neighbours = self.points[index.saturating_sub(2)..].iter().take(5);
            let neighbours = neighbours.filter(|other| other.resolution == point.resolution);
            let interval = match neighbours.map(|other| other.count).fold(own, f64::max) {
                _ if begins && is_end_known && own > 1.0 => length / (own - 1.0),
                fullest => point.resolution as f64 / fullest,
            };
            let filled = ((own * interval) as i64).max(1);
            let due = (interval.round() as i64).clamp(1, self.selector.lookback_ms.max(1));
            let mut sampled = span;
            if ends && !begins && !is_end_known {
                sampled.max = span.max.min(span.min.saturating_add(filled));
            }
            if begins && !ends && !is_start_known {
                sampled.min = span.max.saturating_sub(filled - 1).clamp(span.min, span.max);
            }
            let alive = TimeRange::new(sampled.min, sampled.max.saturating_add(due - 1));
            (self.points[index].sampled, self.points[index].alive) = (sampled, alive);
        }
    }

    /// The number of points with timestamps up to `at`.
    fn count_until(&self, at: Timestamp) -> usize {
        self.points.partition_point(|point| point.at <= at)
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

    /// Returns the points whose time spans overlap `window`.
    fn overlapping(&self, window: TimeRange) -> &[Point] {
        let rest = &self.points[self.points.partition_point(|point| point.span.max < window.min)..];
        &rest[..rest.partition_point(|point| point.span.min <= window.max)]
    }

    /// Appends the points from `first` up to the next change of resolution or to `edge`, unmodified. Returns the last
    /// evaluation time for which they are valid.
    fn unchanged(&self, first: usize, edge: Option<usize>, window: TimeRange, out: &mut SampleBuffer) -> Timestamp {
        let change = self
            .changes
            .get(self.changes.partition_point(|change| *change <= first));
        let end = change.copied().into_iter().chain(edge).min();
        out.seams.clone_from(&self.seams);
        for point in self.points[..end.unwrap_or(self.points.len())].iter().skip(first) {
            point.value.clone().push(point.at, out);
        }
        end.map_or(Timestamp::MAX, |end| (self.points[end].span.min - 1).max(window.max))
    }

    /// Returns the value at `at`, interpolated linearly between the two neighbouring points. At least one of them must
    /// be a downsampled window.
    fn interpolate(&self, at: Timestamp) -> Option<Value> {
        let count = self.count_until(at);
        let (before, after) = (self.points[..count].last()?, self.points.get(count)?);
        let distance = after.at.saturating_sub(before.at);
        if before.at == at || distance > 2 * before.resolution.max(after.resolution) || before.value.is_stale() {
            return None;
        }
        let share = (at - before.at) as f64 / distance as f64;
        (before.value).towards(&after.value, share, self.selector.projection == Projection::Counter)
    }

    /// The points in `window`, and interpolated ones at its edges.
    fn trend(&self, window: TimeRange) -> Values {
        // An anchored or smoothed selector looks further back than its range, for the value at the range's start.
        let start = window.max.saturating_sub(self.selector.range_ms).max(window.min);
        let (mut next, mut values) = (self.count_until(window.min.saturating_sub(1)), Values::new());
        let mut edges = vec![window.min, start, window.max];
        edges.dedup();
        for edge in edges {
            while let Some(point) = self.points.get(next).filter(|point| point.at <= edge) {
                values.push((point.at, point.value.clone()));
                next += 1;
            }
            values.extend(self.interpolate(edge).map(|value| (edge, value)));
        }
        values.retain(|(_, value)| !value.is_stale());
        values
    }

    /// Every point that overlaps `window`. Sums and counts are scaled by the fraction of the point's time span that
    /// lies inside `window`.
    fn prorated(&self, window: TimeRange) -> Values {
        let prorate = |point: &Point| {
            let share = match self.selector.projection {
                Projection::Sum | Projection::Count => share(point.span, window),
                _ => 1.0,
            };
            (point.span.max.min(window.max), point.value.scaled(share))
        };
        self.overlapping(window).iter().map(prorate).collect()
    }

    /// Returns whether the series begins or ends in `window` with a value that no aggregate keeps. A downsampled window
    /// keeps the first and last value of a float counter, only the last of a histogram counter, and neither of a gauge.
    fn lacks_end_values(&self, window: TimeRange, is_counter: bool) -> bool {
        let passed = (self.edges).partition_point(|edge| self.points[*edge].span.max < window.min);
        let mut edges = (self.edges[passed..].iter()).take_while(|edge| self.points[**edge].span.min <= window.max);
        edges.any(|edge| {
            let point = &self.points[*edge];
            let lacks_first = matches!(point.value, Value::Histogram(_)) && !self.is_continued(*edge);
            point.count > 1.0 && (!is_counter || lacks_first)
        })
    }

    /// Returns the samples for a range in which the windows cannot be used as they are.
    fn estimate(&self, window: TimeRange, usage: WindowUse, is_narrow: bool) -> Values {
        let (Selector { method, .. }, points) = (self.selector, self.overlapping(window));
        let inside = &self.points[self.count_until(window.min.saturating_sub(1))..self.count_until(window.max)];
        // Anchored and smoothed selectors, which read more than their range, do not extrapolate.
        let is_plain = window.max.saturating_sub(window.min) < self.selector.range_ms;
        let estimated = match (method, usage) {
            (Method::Extrapolated, _) if is_plain => {
                let (values, is_counter) = (self.trend(window), usage == WindowUse::Counter);
                if self.lacks_end_values(window, is_counter) {
                    (self.on_lacking)();
                }
                extrapolated(&values, points, window, is_counter).ok_or(values)
            }
            (Method::Fitted, _) if is_narrow || inside.len() < 2 => match self.trend(window) {
                values if values.len() < 2 => Err(values),
                values => Ok(values),
            },
            (Method::Fitted | Method::Weighted, _) if !is_narrow => Ok(weighted(inside, window)),
            (_, WindowUse::Counter | WindowUse::NewestTwo | WindowUse::Trend) => Ok(self.trend(window)),
            _ if is_narrow => Ok(self.prorated(window)),
            _ => Ok(inside.iter().map(|point| (point.at, point.value.clone())).collect()),
        };
        estimated.unwrap_or_else(|values| {
            if sample_count(points, window) >= 2.0 {
                (self.on_lacking)();
            }
            values
        })
    }
}

impl WindowReader for NarrowReader {
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp {
        if usage == WindowUse::Newest {
            return self.newest(window, buffer);
        }
        if self.selector.method == Method::Integrated {
            let values = stepped(self.overlapping(window), window);
            values.into_iter().for_each(|(at, value)| value.push(at, buffer));
            return window.max;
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
        let passed = (self.edges).partition_point(|edge| self.points[*edge].span.max < window.min);
        let edge = self.edges.get(passed).copied();
        if !is_mixed && !is_any_narrow && edge.is_none_or(|edge| self.points[edge].span.min > window.max) {
            return self.unchanged(around.start, edge, window, buffer);
        }
        let values = self.estimate(window, usage, is_any_narrow);
        values.into_iter().for_each(|(at, value)| value.push(at, buffer));
        window.max
    }
}
