//! Samples, exemplars and sample buffers.

pub use crate::stale::{STALE_NAN, STALE_NAN_BITS, is_stale};
use crate::{
    histogram::{Histogram, ResetHint},
    label::Labels,
    time::Timestamp,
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
}

impl SampleBuffer {
    /// Empties the buffer but keeps its allocations.
    pub fn clear(&mut self) {
        self.timestamps.clear();
        self.values.clear();
        self.starts.clear();
        self.histograms.clear();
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
