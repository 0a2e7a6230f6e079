//! The window of samples passed to a range function.

use crate::{
    annotation::{Annotations, HistogramOperation, Note, Repair},
    ast::Span,
    value::Point,
};
use model::{
    histogram::ResetHint,
    sample::{HistogramSample, SampleBuffer, Seams},
    time::Timestamp,
};
use std::ops::Range;

/// Samples of one series in time order, with floats and histograms stored separately. Contains no stale markers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Samples<'a> {
    /// Timestamps of the floats.
    pub(crate) times: &'a [Timestamp],
    /// Values of the floats.
    pub(crate) values: &'a [f64],
    /// Start timestamps of the floats: either empty or one per float.
    pub(crate) starts: &'a [Timestamp],
    /// The histogram samples.
    pub(crate) histograms: &'a [HistogramSample],
    /// The switches between HA replicas in the whole series.
    pub(crate) seams: Option<&'a Seams>,
}

impl<'a> Samples<'a> {
    /// Borrows all samples of `buffer`.
    pub(crate) fn of(buffer: &'a SampleBuffer) -> Self {
        Self {
            times: &buffer.timestamps,
            values: &buffer.values,
            starts: &buffer.starts,
            histograms: &buffer.histograms,
            seams: buffer.seams.as_deref(),
        }
    }

    /// Returns the floats and histograms in the given index ranges.
    pub(crate) fn slice(&self, floats: Range<usize>, histograms: Range<usize>) -> Self {
        Self {
            times: &self.times[floats.clone()],
            values: &self.values[floats.clone()],
            starts: if self.starts.is_empty() {
                &[]
            } else {
                &self.starts[floats]
            },
            histograms: &self.histograms[histograms],
            seams: self.seams,
        }
    }

    /// Returns the samples after `time`.
    pub(crate) fn after(&self, time: Timestamp) -> Self {
        let floats = self.times.partition_point(|&at| at <= time);
        let histograms = self.histograms.partition_point(|sample| sample.at <= time);
        self.slice(floats..self.times.len(), histograms..self.histograms.len())
    }

    /// Returns the timestamp of the newest sample.
    pub(crate) fn newest(&self) -> Option<Timestamp> {
        let float = self.times.last().copied();
        float.max(self.histograms.last().map(|sample| sample.at))
    }

    /// Returns the number of floats and histograms.
    pub(crate) fn len(&self) -> usize {
        self.times.len() + self.histograms.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether there are both floats and histograms.
    pub(crate) fn is_mixed(&self) -> bool {
        !self.times.is_empty() && !self.histograms.is_empty()
    }

    /// Iterates over floats and histograms together, in time order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Sample<'a>> + use<'a> {
        let samples = *self;
        let (mut float, mut histogram) = (0, 0);
        std::iter::from_fn(move || {
            let float_next = match (samples.times.get(float), samples.histograms.get(histogram)) {
                (None, None) => return None,
                (Some(at), Some(other)) => *at < other.at,
                (at, _) => at.is_some(),
            };
            if float_next {
                float += 1;
                let start = samples.starts.get(float - 1).copied().unwrap_or(0);
                return Some(Sample::Float {
                    at: samples.times[float - 1],
                    value: samples.values[float - 1],
                    start,
                });
            }
            histogram += 1;
            Some(Sample::Histogram(&samples.histograms[histogram - 1]))
        })
    }
}

/// A float or histogram sample.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sample<'a> {
    Float {
        at: Timestamp,
        value: f64,
        start: Timestamp,
    },
    Histogram(&'a HistogramSample),
}

impl Sample<'_> {
    /// Returns the sample's timestamp.
    pub(crate) fn at(&self) -> Timestamp {
        match self {
            Sample::Float { at, .. } => *at,
            Sample::Histogram(sample) => sample.at,
        }
    }

    /// Returns the start timestamp, or 0 if it is unknown.
    pub(crate) fn start(&self) -> Timestamp {
        match self {
            Sample::Float { start, .. } => *start,
            Sample::Histogram(sample) => sample.start,
        }
    }

    /// Returns the value as an owned `Point`.
    pub(crate) fn to_point(self) -> Point {
        match self {
            Sample::Float { value, .. } => Point::Float(value),
            Sample::Histogram(sample) => Point::Histogram(sample.histogram.clone()),
        }
    }
}

/// The window of a range selector or subquery at one step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window<'a> {
    /// The samples. For `anchored` and `smoothed` windows, these extend beyond the edges.
    pub(crate) samples: Samples<'a>,
    /// Evaluation time.
    pub(crate) at: Timestamp,
    /// Left edge, exclusive.
    pub(crate) start: Timestamp,
    /// Right edge, inclusive.
    pub(crate) end: Timestamp,
    /// The range as written in the query.
    pub(crate) range_ms: i64,
    /// The values of the function's scalar arguments at this step.
    pub(crate) params: [f64; 2],
    /// Whether start timestamps are used to detect counter starts and resets.
    pub(crate) use_start_timestamps: bool,
    /// How far `anchored` and `smoothed` windows read beyond their edges.
    pub(crate) lookback_ms: i64,
}

impl Window<'_> {
    /// Returns the range in seconds.
    pub(crate) fn seconds(&self) -> f64 {
        self.range_ms as f64 / 1000.0
    }
}

/// Collects the annotations that a function raises while it evaluates one series.
pub(crate) struct Notes<'a> {
    /// All notes of the evaluation.
    pub(crate) all: &'a mut Annotations,
    /// The metric name, or empty.
    pub(crate) metric: &'a str,
    /// The part of the query that the notes refer to.
    pub(crate) span: Span,
}

impl Notes<'_> {
    /// Adds a note.
    pub(crate) fn add(&mut self, note: Note<'_>) {
        self.all.add(note, self.span);
    }

    pub(crate) fn add_repair(&mut self, repair: Repair) {
        self.all.add_repair(self.metric, self.span, repair);
    }

    pub(crate) fn floats_and_histograms(&mut self) {
        self.all.add(Note::FloatsAndHistograms(self.metric.into()), self.span);
    }

    pub(crate) fn histogram_ignored_in_range(&mut self) {
        self.all
            .add(Note::HistogramIgnoredInRange(self.metric.into()), self.span);
    }

    pub(crate) fn exponential_and_custom(&mut self) {
        self.all.add(Note::ExponentialAndCustom(self.metric.into()), self.span);
    }

    pub(crate) fn not_a_counter(&mut self) {
        self.all.add(Note::NotCounterHistogram(self.metric.into()), self.span);
    }

    pub(crate) fn not_a_gauge(&mut self) {
        self.all.add(Note::NotGaugeHistogram(self.metric.into()), self.span);
    }
}

/// The counter reset hints seen while aggregating histograms. Having both `Reset` and `NotReset` is a conflict.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HintsSeen {
    pub(crate) reset: bool,
    pub(crate) not_reset: bool,
}

impl HintsSeen {
    pub(crate) fn see(&mut self, hint: ResetHint) {
        match hint {
            ResetHint::Reset => self.reset = true,
            ResetHint::NotReset => self.not_reset = true,
            ResetHint::Unknown | ResetHint::Gauge => {}
        }
    }

    /// Returns a warning if both the `Reset` and the `NotReset` hint were seen.
    pub(crate) fn conflict(&self) -> Option<Note<'static>> {
        (self.reset && self.not_reset).then_some(Note::ConflictingResets(HistogramOperation::Aggregation))
    }
}
