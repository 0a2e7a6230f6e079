//! Reads one aggregate from an aggregate chunk, or its equivalent from raw samples.

use model::{
    sample::{SampleBuffer, is_stale},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{ops::Range, sync::Arc};
use storage::chunk::{
    ChunkError,
    aggregate::{self, Aggregate, ENCODING_AGGREGATE},
    decode,
    windows::{first_raw_time, resolution_of, window_of},
};

/// The value that stands for a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Projection {
    Average,
    Min,
    Max,
    Sum,
    Count,
    Counter,
}

impl Projection {
    /// The projection for a selector directly inside this function or aggregation.
    pub(super) fn of(function: &str) -> Self {
        match function {
            "min" | "min_over_time" | "ts_of_min_over_time" => Self::Min,
            "max" | "max_over_time" | "ts_of_max_over_time" => Self::Max,
            // The engine divides the sums by the counts, which weights each window by its samples.
            "sum_over_time" | "avg_over_time" => Self::Sum,
            "count_over_time" => Self::Count,
            "rate" | "irate" | "increase" | "resets" => Self::Counter,
            _ => Self::Average,
        }
    }
}

/// An aggregate chunk and what is known of it without decoding.
pub(super) struct AggregateChunk {
    pub(super) chunk: Chunk,
    /// From its first raw sample, as far as that is known, to its last.
    pub(super) span: TimeRange,
    pub(super) resolution: i64,
    /// The HA replica's position in the order of preference.
    pub(super) replica: usize,
}

impl AggregateChunk {
    /// The aggregate chunks among those of one replica.
    pub(super) fn all(chunks: &[Chunk], replica: usize) -> Vec<Self> {
        let mut chunks = Vec::from_iter(
            chunks
                .iter()
                .filter(|chunk| chunk.encoding == ENCODING_AGGREGATE)
                .cloned(),
        );
        chunks.sort_by_key(|chunk| chunk.min_time);
        let mut previous_end = Timestamp::MIN;
        let describe = |chunk: Chunk| {
            let resolution = resolution_of(&chunk);
            let start = first_raw_time(&chunk).unwrap_or_else(|| {
                // Consecutive chunks can each hold a part of one window.
                let window = window_of(chunk.min_time, resolution);
                let is_split = (window.min..chunk.min_time).contains(&previous_end);
                if is_split { previous_end + 1 } else { window.min }
            });
            previous_end = chunk.max_time;
            Self {
                span: TimeRange::new(start, chunk.max_time),
                chunk,
                resolution,
                replica,
            }
        };
        chunks.into_iter().map(describe).collect()
    }

    /// Encoding and data of an aggregate that every chunk has.
    pub(super) fn required(&self, aggregate: Aggregate) -> Result<(u8, &[u8]), ChunkError> {
        aggregate::find(&self.chunk.data, aggregate)?.ok_or(ChunkError::Malformed("an aggregate is missing"))
    }

    /// Appends the windows whose timestamps lie in `range`. Counters are read by [`super::counter`].
    pub(super) fn read(
        &self,
        projection: Projection,
        range: TimeRange,
        out: &mut SampleBuffer,
    ) -> Result<(), ChunkError> {
        let part = match projection {
            Projection::Sum => Some(self.required(Aggregate::Sum)?),
            Projection::Count => Some(self.required(Aggregate::Count)?),
            // Native histograms have no extremes.
            Projection::Min => aggregate::find(&self.chunk.data, Aggregate::Min)?,
            Projection::Max => aggregate::find(&self.chunk.data, Aggregate::Max)?,
            Projection::Average | Projection::Counter => None,
        };
        match part {
            _ if range.is_empty() => Ok(()),
            Some((encoding, data)) => decode(encoding, data, range, out),
            None => self.read_averages(range, out),
        }
    }

    fn read_averages(&self, range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
        let (floats, histograms) = (out.values.len(), out.histograms.len());
        let mut counts = SampleBuffer::default();
        self.read(Projection::Count, range, &mut counts)?;
        self.read(Projection::Sum, range, out)?;
        if (out.values.len() - floats) + (out.histograms.len() - histograms) != counts.values.len() {
            return Err(ChunkError::Malformed("sum and count have different windows"));
        }
        for (sum, count) in out.values[floats..].iter_mut().zip(&counts.values) {
            *sum /= count;
        }
        for (sum, count) in out.histograms[histograms..].iter_mut().zip(&counts.values) {
            Arc::make_mut(&mut sum.histogram).divide(*count);
        }
        Ok(())
    }
}

/// The indexes of the floats and of the histograms in `range`.
pub(super) fn within(samples: &SampleBuffer, range: TimeRange) -> (Range<usize>, Range<usize>) {
    let (times, histograms) = (&samples.timestamps, &samples.histograms);
    let first_float = times.partition_point(|at| *at < range.min);
    let first_histogram = histograms.partition_point(|sample| sample.at < range.min);
    (
        first_float..times.partition_point(|at| *at <= range.max).max(first_float),
        first_histogram
            ..histograms
                .partition_point(|sample| sample.at <= range.max)
                .max(first_histogram),
    )
}

/// The timestamps of the samples in `range`, ascending, each with whether it is a value and not a stale marker.
pub(super) fn timestamps(samples: &SampleBuffer, range: TimeRange) -> Vec<(Timestamp, bool)> {
    let (floats, histograms) = within(samples, range);
    let floats = floats.map(|index| (samples.timestamps[index], !is_stale(samples.values[index])));
    let histograms = samples.histograms[histograms].iter();
    let mut all: Vec<_> = floats
        .chain(histograms.map(|sample| (sample.at, !is_stale(sample.histogram.sum))))
        .collect();
    all.sort_by_key(|(at, _)| *at);
    all
}

/// Appends the raw samples in `range`, each as a window of its own.
pub(super) fn read_raw(raw: &SampleBuffer, projection: Projection, range: TimeRange, out: &mut SampleBuffer) {
    if projection == Projection::Count {
        let values = timestamps(raw, range).into_iter().filter(|(_, is_value)| *is_value);
        return values.for_each(|(at, _)| out.push_float(at, 1.0));
    }
    let (floats, histograms) = within(raw, range);
    for index in floats {
        let start = raw.starts.get(index).copied().unwrap_or(0);
        out.push_float_started(raw.timestamps[index], raw.values[index], start);
    }
    histograms.for_each(|index| out.push_histogram_of(&raw.histograms, index));
}
