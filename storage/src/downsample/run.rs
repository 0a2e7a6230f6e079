//! The counter values of one aggregate chunk, or of raw samples, as floats or histograms.

use super::part::{AggregateChunk, Projection, within};
use crate::{
    chunk::{ChunkError, downsampled::read_counter},
    counter::{Point, Value},
};
use model::{
    histogram::Histogram,
    sample::{HistogramSample, SampleBuffer},
    time::{TimeRange, Timestamp},
};
use std::{borrow::Cow, ops::Range, sync::Arc};

/// A sequence of counter values: the running totals of one aggregate chunk, or raw samples if `chunk` is `None`.
pub(super) struct Run<'a> {
    pub(super) chunk: Option<&'a AggregateChunk>,
    pub(super) samples: Cow<'a, SampleBuffer>,
    /// The raw value at the end of a float chunk.
    last_raw: Option<f64>,
}

impl<'a> Run<'a> {
    pub(super) fn of(chunk: &'a AggregateChunk) -> Result<Self, ChunkError> {
        let (samples, last_raw) = read_counter(&chunk.chunk)?;
        Ok(Self {
            chunk: Some(chunk),
            samples: Cow::Owned(samples),
            last_raw,
        })
    }

    pub(super) fn of_raw(samples: Cow<'a, SampleBuffer>) -> Self {
        Self {
            chunk: None,
            samples,
            last_raw: None,
        }
    }

    /// Returns the samples of type `V` in `range` with their indexes, without NaNs and stale markers.
    pub(super) fn points<V: Sample>(&self, range: TimeRange) -> impl DoubleEndedIterator<Item = (usize, Point<V>)> {
        let all = V::indexes(&self.samples, range).map(|index| (index, V::point(&self.samples, index)));
        all.filter(|(_, (_, value))| value.is_number())
    }

    /// Returns the ascending timestamps of the [`Self::points`] of both types.
    pub(super) fn times(&self, range: TimeRange) -> Vec<Timestamp> {
        let mut times = Vec::from_iter(self.points::<f64>(range).map(|(_, (at, _))| at));
        times.extend(self.points::<Arc<Histogram>>(range).map(|(_, (at, _))| at));
        times.sort_unstable();
        times
    }

    /// Returns the counter's highest increase per millisecond.
    pub(super) fn steepest<V: Sample>(&self) -> f64 {
        let slope = |((_, (from, before)), (_, (to, after))): ((_, Point<V>), (_, Point<V>))| {
            let rise = after.size() - before.size();
            (if rise < 0.0 { after.size() } else { rise }) / to.saturating_sub(from) as f64
        };
        let points = || self.points(TimeRange::ALL);
        points().zip(points().skip(1)).map(slope).fold(0.0, f64::max)
    }

    /// The average of the histograms in the window that ends at `sample`.
    pub(super) fn average(&self, sample: &HistogramSample) -> Result<Arc<Histogram>, ChunkError> {
        let mut average = SampleBuffer::default();
        if let Some(chunk) = self.chunk {
            chunk.read(Projection::Average, TimeRange::new(sample.at, sample.at), &mut average)?;
        }
        Ok(Arc::clone(&average.histograms.first().unwrap_or(sample).histogram))
    }
}

/// A type of counter value that a [`Run`] holds.
pub(super) trait Sample: Value {
    fn indexes(samples: &SampleBuffer, range: TimeRange) -> Range<usize>;
    fn point(samples: &SampleBuffer, index: usize) -> Point<Self>;
    /// Returns the counter's raw value, without reset corrections, at the sample `index`, if it is known.
    fn raw(run: &Run<'_>, index: usize) -> Result<Option<Self>, ChunkError>;
    fn is_number(&self) -> bool;
    /// Returns the value from which this counter starts after a reset.
    fn zero(&self) -> Self;
}

impl Sample for f64 {
    fn indexes(samples: &SampleBuffer, range: TimeRange) -> Range<usize> {
        within(samples, range).0
    }

    fn point(samples: &SampleBuffer, index: usize) -> Point<Self> {
        (samples.timestamps[index], samples.values[index])
    }

    fn raw(run: &Run<'_>, index: usize) -> Result<Option<Self>, ChunkError> {
        let values = &run.samples.values;
        match run.chunk.filter(|_| index > 0) {
            Some(_) if index + 1 == values.len() => Ok(run.last_raw),
            Some(chunk) if run.last_raw != values.last().copied() => chunk.last_raw(run.samples.timestamps[index]),
            // The counter was not reset up to here, so its total is its raw value.
            _ => Ok(Some(values[index])),
        }
    }

    fn is_number(&self) -> bool {
        !self.is_nan()
    }

    fn zero(&self) -> Self {
        0.0
    }
}

impl Sample for Arc<Histogram> {
    fn indexes(samples: &SampleBuffer, range: TimeRange) -> Range<usize> {
        within(samples, range).1
    }

    fn point(samples: &SampleBuffer, index: usize) -> Point<Self> {
        let sample = &samples.histograms[index];
        (sample.at, Self::clone(&sample.histogram))
    }

    fn raw(run: &Run<'_>, index: usize) -> Result<Option<Self>, ChunkError> {
        let samples = &run.samples.histograms;
        let (total, average) = (&samples[index].histogram, run.average(&samples[index])?);
        // Thanos's totals include the resets within a chunk, and no raw value is stored. A window whose average is below
        // the previous total shows such a reset, and that average is the best approximation.
        let was_reset = (samples[..index].last()).is_some_and(|previous| average.count < previous.histogram.count);
        Ok(Some(if was_reset { average } else { Self::clone(total) }))
    }

    fn is_number(&self) -> bool {
        !self.is_stale()
    }

    fn zero(&self) -> Self {
        let mut zero = Histogram::clone(self);
        zero.multiply(0.0);
        Self::new(zero)
    }
}
