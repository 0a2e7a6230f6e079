//! Samples, exemplars and sample buffers.

pub use crate::stale::{STALE_NAN, STALE_NAN_BITS, is_stale};
use crate::{
    histogram::{Histogram, ResetHint},
    label::Labels,
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

/// A float at a point in time.
#[derive(Debug, Clone, Copy, Default)]
pub struct FloatSample {
    /// The timestamp.
    pub at: Timestamp,
    /// The value. Values are compared by their bits.
    pub value: f64,
    /// The start timestamp of the counter, or 0 if unknown.
    pub start: Timestamp,
}

/// A native histogram at a point in time.
#[derive(Debug, Clone, PartialEq)]
pub struct HistogramSample {
    /// The timestamp.
    pub at: Timestamp,
    /// The start timestamp of the counter, or 0 if unknown.
    pub start: Timestamp,
    /// The value.
    pub histogram: Arc<Histogram>,
}

impl HistogramSample {
    /// Changes a `Reset` or `NotReset` hint to `Unknown`. Call it when the preceding sample has changed.
    pub fn forget_reset(&mut self) {
        if matches!(self.histogram.reset_hint, ResetHint::Reset | ResetHint::NotReset) {
            Arc::make_mut(&mut self.histogram).reset_hint = ResetHint::Unknown;
        }
    }
}

/// An example of an observation, with labels such as a trace id.
#[derive(Debug, Clone, PartialEq)]
pub struct Exemplar {
    /// Labels of the exemplar itself, not of its series.
    pub labels: Labels,
    /// The observed value.
    pub value: f64,
    /// When it was observed.
    pub at: Timestamp,
}

/// Returns whether start timestamps indicate a counter reset between two `(timestamp, start timestamp)` pairs.
///
/// A start timestamp equal to the previous sample's time is ambiguous. It marks delta samples, where each begins when
/// the last one ended, but also a cumulative counter of unknown age that uses its first sample as its start. It counts
/// as a reset only if the previous sample has a valid start timestamp of its own.
#[inline]
pub fn is_start_timestamp_reset(before: (Timestamp, Timestamp), after: (Timestamp, Timestamp)) -> bool {
    let start = after.1;
    if start == 0 || start >= after.0 || start == before.1 {
        return false;
    }
    start > before.0 || (start == before.0 && before.1 != 0 && before.1 < before.0)
}

/// A time after a sample of a merged series in which an HA replica was scraping, so that it is no end of the series.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bridge {
    /// From the sample to the next, which comes from another replica.
    pub span: TimeRange,
    /// The scrape intervals of the faster and of the slower replica.
    pub intervals: [i64; 2],
    /// The value that a counter would have had at the end of the span without the switch; 0 if unknown.
    pub level: f64,
}

/// Where a merged series switches between HA replicas. Both lists are ascending.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Seams {
    /// The switches without a gap.
    pub bridges: Vec<Bridge>,
    /// What was added to a counter's values, or to a histogram's count, from each time on.
    pub offsets: Vec<(Timestamp, f64)>,
}

/// Decoded samples of one series in columns, sorted by time and without duplicate timestamps.
///
/// Floats and histograms are stored separately, and a timestamp occurs in only one of them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SampleBuffer {
    /// Timestamps of `values`.
    pub timestamps: Vec<Timestamp>,
    /// Float values, bit-exact, stale markers included.
    pub values: Vec<f64>,
    /// Start timestamps of the floats: empty if all are unknown, otherwise one per float.
    pub starts: Vec<Timestamp>,
    /// Histograms, stale ones included.
    pub histograms: Vec<HistogramSample>,
    /// The switches between HA replicas, if there are any.
    pub seams: Option<Box<Seams>>,
}

impl SampleBuffer {
    /// Empties the buffer but keeps its allocations.
    pub fn clear(&mut self) {
        self.timestamps.clear();
        self.values.clear();
        self.starts.clear();
        self.histograms.clear();
        self.seams = None;
    }

    /// Number of samples of both kinds.
    pub fn len(&self) -> usize {
        self.timestamps.len() + self.histograms.len()
    }

    /// Whether there is no sample.
    pub fn is_empty(&self) -> bool {
        self.timestamps.is_empty() && self.histograms.is_empty()
    }

    /// Whether there is a sample at `at`.
    pub fn contains(&self, at: Timestamp) -> bool {
        self.timestamps.binary_search(&at).is_ok()
            || self.histograms.binary_search_by_key(&at, |sample| sample.at).is_ok()
    }

    /// Returns the time from the first sample in `range` to the last.
    pub fn span_within(&self, range: TimeRange) -> Option<TimeRange> {
        fn ends<T>(all: &[T], range: TimeRange, time: fn(&T) -> Timestamp) -> impl Iterator<Item = Timestamp> + Clone {
            let rest = &all[all.partition_point(|sample| time(sample) < range.min)..];
            let inside = &rest[..rest.partition_point(|sample| time(sample) <= range.max)];
            inside.first().into_iter().chain(inside.last()).map(time)
        }
        let ends = ends(&self.timestamps, range, |at| *at).chain(ends(&self.histograms, range, |sample| sample.at));
        Some(TimeRange::new(ends.clone().min()?, ends.max()?))
    }

    /// Returns a copy without the samples at the times that `is_removed` selects.
    #[must_use]
    pub fn without(&self, is_removed: impl Fn(Timestamp) -> bool) -> Self {
        let mut kept = Self::default();
        for (index, (&at, &value)) in self.timestamps.iter().zip(&self.values).enumerate() {
            if !is_removed(at) {
                kept.push_float_started(at, value, self.starts.get(index).copied().unwrap_or(0));
            }
        }
        let histograms = self.histograms.iter().filter(|sample| !is_removed(sample.at));
        kept.histograms.extend(histograms.cloned());
        kept
    }

    /// Appends `run[index]`. Its reset hint refers to its predecessor in `run`, so the hint is cleared if the buffer
    /// ends with a different sample.
    pub fn push_histogram_of(&mut self, run: &[HistogramSample], index: usize) {
        let Some(sample) = run.get(index) else { return };
        let before = index.checked_sub(1).map(|before| &run[before]);
        let is_before = |last: &HistogramSample| {
            before.is_some_and(|before| last.at == before.at && last.histogram.count == before.histogram.count)
        };
        let mut sample = sample.clone();
        if !self.histograms.last().is_some_and(is_before) {
            sample.forget_reset();
        }
        self.histograms.push(sample);
    }

    /// Appends a float sample.
    #[inline]
    pub fn push_float(&mut self, at: Timestamp, value: f64) {
        self.timestamps.push(at);
        self.values.push(value);
        if !self.starts.is_empty() {
            self.starts.push(0);
        }
    }

    /// Appends a float sample with a start timestamp.
    pub fn push_float_started(&mut self, at: Timestamp, value: f64, start: Timestamp) {
        if start != 0 && self.starts.is_empty() {
            self.starts.resize(self.timestamps.len(), 0);
        }
        self.timestamps.push(at);
        self.values.push(value);
        if start != 0 || !self.starts.is_empty() {
            self.starts.push(start);
        }
    }
}
