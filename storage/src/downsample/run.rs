//! The counter values of one aggregate chunk, or of raw samples.

use super::part::{AggregateChunk, Projection};
use crate::chunk::{ChunkError, downsampled::read_counter};
use model::{
    histogram::Histogram,
    sample::{HistogramSample, SampleBuffer},
    time::TimeRange,
};
use std::{borrow::Cow, sync::Arc};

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

    pub(super) fn of_raw(samples: &'a SampleBuffer) -> Self {
        Self {
            chunk: None,
            samples: Cow::Borrowed(samples),
            last_raw: None,
        }
    }

    /// Returns the counter's raw value, without reset corrections, at the float `index`, if it is known.
    pub(super) fn raw(&self, index: usize) -> Result<Option<f64>, ChunkError> {
        let values = &self.samples.values;
        match self.chunk.filter(|_| index > 0) {
            Some(_) if index + 1 == values.len() => Ok(self.last_raw),
            Some(chunk) if self.last_raw != values.last().copied() => chunk.last_raw(self.samples.timestamps[index]),
            // The counter was not reset up to here, so its total is its raw value.
            _ => Ok(Some(values[index])),
        }
    }

    /// Returns the part of the increase from the float before `index` to that float which falls into `elapsed`
    /// milliseconds.
    pub(super) fn increase(&self, index: usize, elapsed: i64) -> Option<f64> {
        let (times, values, previous) = (&self.samples.timestamps, &self.samples.values, index.checked_sub(1)?);
        let (before, after) = (values[previous], *values.get(index)?);
        let share = elapsed as f64 / times[index].saturating_sub(times[previous]) as f64;
        Some(if after < before { after } else { after - before } * share.min(1.0)).filter(|increase| *increase >= 0.0)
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
