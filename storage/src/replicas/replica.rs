//! The decoded samples of one replica, and arithmetic that treats floats and histograms alike.

use super::MARGIN_MS;
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale, is_start_timestamp_reset},
    time::{TimeRange, Timestamp},
};
use std::{ops::Range, sync::Arc};

/// The number of samples on each side of a time from which the scrape interval there is found.
pub(super) const NEIGHBOURS: usize = 3;

/// The number of steps between two whole numbers that an estimate may take.
const PART_STEPS: f64 = (1 << 20) as f64;

#[derive(Clone)]
pub(super) enum Value {
    Float(f64),
    Histogram(Arc<Histogram>),
}

impl Value {
    /// The float, or the histogram's count.
    pub(super) fn size(&self) -> f64 {
        match self {
            Self::Float(value) => *value,
            Self::Histogram(histogram) => histogram.count,
        }
    }

    /// Whether one PromQL window can hold both values.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Float(_), Self::Float(_)) => true,
            (Self::Histogram(own), Self::Histogram(other)) => own.uses_custom_buckets() == other.uses_custom_buckets(),
            _ => false,
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Histogram(own), Self::Histogram(other)) => own.same_as(other),
            _ => self.size() == other.size(),
        }
    }

    /// Whether a counter cannot grow from `earlier` to this value. The reset hint is ignored.
    pub(super) fn is_below(&self, earlier: &Self) -> bool {
        match (self.clone().hinted(ResetHint::Unknown), earlier) {
            (Self::Histogram(own), Self::Histogram(earlier)) => own.is_reset_since(earlier),
            _ => self.size() < earlier.size(),
        }
    }

    pub(super) fn hinted(mut self, hint: ResetHint) -> Self {
        match &mut self {
            Self::Histogram(own) if own.reset_hint != hint => Arc::make_mut(own).reset_hint = hint,
            _ => {}
        }
        self
    }

    /// Returns the value times `factor`. A part of a whole number is rounded to [`PART_STEPS`], so that sums of such
    /// parts are exact, and a rate does not depend on where the read began even in its last digit.
    pub(super) fn scaled(&self, factor: f64) -> Self {
        let part = |value: f64| match value.fract() == 0.0 && value.abs() < PART_STEPS * PART_STEPS {
            true => (value * factor * PART_STEPS).round() / PART_STEPS,
            false => value * factor,
        };
        match self {
            Self::Float(value) => Self::Float(part(*value)),
            Self::Histogram(histogram) => {
                let mut scaled = Histogram::clone(histogram);
                let buckets = scaled.positive_buckets.iter_mut().chain(&mut scaled.negative_buckets);
                for value in buckets.chain([&mut scaled.count, &mut scaled.zero_count, &mut scaled.sum]) {
                    *value = part(*value);
                }
                scaled.integer = false;
                if factor == 0.0 {
                    scaled.sum = 0.0;
                }
                Self::Histogram(Arc::new(scaled))
            }
        }
    }

    /// Returns `self + other`, or `self` if they are not alike.
    pub(super) fn plus(self, other: &Self) -> Self {
        self.combine(other, |a, b| a + b, |a, b| _ = a.add(b))
    }

    /// Returns `self - other`, or `self` if they are not alike.
    pub(super) fn minus(self, other: &Self) -> Self {
        self.combine(other, |a, b| a - b, |a, b| _ = a.subtract(b))
    }

    fn combine(
        mut self,
        other: &Self,
        floats: fn(f64, f64) -> f64,
        histograms: fn(&mut Histogram, &Histogram),
    ) -> Self {
        match (&mut self, other) {
            (Self::Float(own), Self::Float(other)) => *own = floats(*own, *other),
            (Self::Histogram(own), Self::Histogram(other)) => {
                let own = Arc::make_mut(own);
                histograms(own, other);
                (own.integer, own.reset_hint) = (false, ResetHint::NotReset);
            }
            _ => {}
        }
        self
    }

    /// Interpolates linearly towards `other` by the fraction `share`.
    pub(super) fn towards(&self, other: &Self, share: f64) -> Self {
        other.clone().minus(self).scaled(share).plus(self)
    }
}

/// A sample that is not a stale marker.
#[derive(Clone)]
pub(super) struct Point {
    pub(super) at: Timestamp,
    pub(super) start: Timestamp,
    pub(super) value: Value,
}

impl Point {
    /// Whether the start timestamp shows a reset since `earlier`.
    pub(super) fn restarts_after(&self, earlier: &Self) -> bool {
        is_start_timestamp_reset((earlier.at, earlier.start), (self.at, self.start))
    }

    /// Whether the counter was reset since `earlier`, which is the previous sample of the same replica.
    pub(super) fn is_reset_since(&self, earlier: &Self) -> bool {
        self.restarts_after(earlier)
            || match (&self.value, &earlier.value) {
                (Value::Float(own), Value::Float(earlier)) => own < earlier,
                (Value::Histogram(own), Value::Histogram(earlier)) => own.is_reset_since(earlier),
                _ => true,
            }
    }

    /// The increase per millisecond since `earlier`.
    pub(super) fn slope_since(&self, earlier: &Self) -> f64 {
        (self.value.size() - earlier.value.size()) / self.at.saturating_sub(earlier.at) as f64
    }

    pub(super) fn push(self, out: &mut SampleBuffer) {
        let Self { at, start, value } = self;
        match value {
            Value::Float(value) => out.push_float_started(at, value, start),
            Value::Histogram(histogram) => out.histograms.push(HistogramSample { at, start, histogram }),
        }
    }
}

pub(super) struct Replica {
    pub(super) samples: SampleBuffer,
    /// [`Self::times`], unless all samples are floats and none is a stale marker.
    mixed: Option<Vec<Timestamp>>,
    /// The times of the stale markers.
    pub(super) markers: Vec<Timestamp>,
}

impl Replica {
    pub(super) fn new(samples: SampleBuffer) -> Self {
        let (mut mixed, mut markers) = (None, Vec::new());
        if !samples.histograms.is_empty() || samples.values.iter().fold(false, |any, value| any | value.is_nan()) {
            let floats = samples.timestamps.iter().copied().zip(samples.values.iter().copied());
            let histograms = samples
                .histograms
                .iter()
                .map(|sample| (sample.at, sample.histogram.sum));
            let times = mixed.insert(Vec::with_capacity(samples.len()));
            for (at, value) in floats.chain(histograms) {
                if is_stale(value) { &mut markers } else { &mut *times }.push(at);
            }
            times.sort();
            markers.sort();
        }
        Self {
            samples,
            mixed,
            markers,
        }
    }

    /// The memory of the samples.
    pub(super) fn bytes(&self) -> usize {
        let buckets = |of: &Histogram| of.positive_buckets.len() + of.negative_buckets.len() + of.custom_values.len();
        let histogram = |sample: &HistogramSample| size_of::<Histogram>() + 8 * buckets(&sample.histogram);
        32 * self.samples.len() + self.samples.histograms.iter().map(histogram).sum::<usize>()
    }

    /// The times of the points.
    pub(super) fn times(&self) -> &[Timestamp] {
        self.mixed.as_deref().unwrap_or(&self.samples.timestamps)
    }

    /// Returns the point at `times()[index]`.
    pub(super) fn point(&self, index: usize) -> Point {
        let (at, samples) = (self.times()[index], &self.samples);
        let float = match self.mixed {
            None => Ok(index),
            Some(_) => samples.timestamps.binary_search(&at),
        };
        let (start, value) = match float {
            Ok(index) => (
                samples.starts.get(index).copied().unwrap_or(0),
                Value::Float(samples.values[index]),
            ),
            Err(_) => {
                let sample = &samples.histograms[samples.histograms.partition_point(|sample| sample.at < at)];
                (sample.start, Value::Histogram(sample.histogram.clone()))
            }
        };
        Point { at, start, value }
    }
}

/// Returns the indexes of the ascending `times` that lie in `span`.
pub(super) fn within(times: &[Timestamp], span: TimeRange) -> Range<usize> {
    let first = times.partition_point(|at| *at < span.min);
    first..first + times[first..].partition_point(|at| *at <= span.max)
}

/// Returns the scrape interval around `at`: the median time between the nearest samples.
pub(super) fn interval(times: &[Timestamp], at: Timestamp) -> Option<i64> {
    let next = times.partition_point(|time| *time <= at);
    let near = &times[next.saturating_sub(NEIGHBOURS + 1)..times.len().min(next + NEIGHBOURS)];
    let near = &near[within(near, TimeRange::new(at, at).widened(MARGIN_MS))];
    let mut all = [0; 2 * NEIGHBOURS];
    let spacings = &mut all[..near.len().saturating_sub(1)];
    for (spacing, pair) in spacings.iter_mut().zip(near.windows(2)) {
        *spacing = pair[1] - pair[0];
    }
    spacings.sort_unstable();
    let median = spacings.get(spacings.len() / 2).copied();
    median.filter(|median| *median <= MARGIN_MS)
}
