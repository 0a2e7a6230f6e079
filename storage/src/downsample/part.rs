//! Reads one aggregate from an aggregate chunk, or its equivalent from raw samples.

use crate::chunk::{
    ChunkError,
    aggregate::{self, Aggregate},
    downsampled,
    note::Note,
    windows::{first_raw_time, raw_counter_at, resolution_of, window_of},
};
use model::{
    histogram::Histogram,
    sample::{SampleBuffer, is_stale},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{ops::Range, sync::Arc};

/// The value that a query reads from each downsampled window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Projection {
    /// The sum divided by the count.
    Average,
    /// The smallest sample.
    Min,
    /// The largest sample.
    Max,
    /// The sum of the samples.
    Sum,
    /// The number of samples.
    Count,
    /// A counter's running total at the end of the window, corrected for resets.
    Counter,
}

impl Projection {
    /// Returns what to read from downsampled data for a selector that is a direct argument of the PromQL function or
    /// aggregation `function`.
    pub fn of(function: &str) -> Self {
        match function {
            "min" | "min_over_time" | "ts_of_min_over_time" => Self::Min,
            "max" | "max_over_time" | "ts_of_max_over_time" => Self::Max,
            // For `avg_over_time`, the engine divides the sums by the counts, so that each downsampling window is
            // weighted by its number of samples.
            "sum_over_time" | "avg_over_time" => Self::Sum,
            "count_over_time" => Self::Count,
            "rate" | "irate" | "increase" | "resets" => Self::Counter,
            _ => Self::Average,
        }
    }
}

/// A time span of a series that is read from one aggregate chunk, or from the raw samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    /// The index of the chunk; `None` for the raw samples.
    pub(super) chunk: Option<usize>,
    pub(super) span: TimeRange,
}

/// A decoded window, or a raw sample as a window of its own.
#[derive(Debug, Clone)]
pub(super) struct Window {
    /// The time range in which the window's samples can lie. It ends at the window's timestamp.
    pub(super) span: TimeRange,
    pub(super) count: f64,
    /// The sum of the samples' values. For histograms, the total number of observations.
    pub(super) sum: f64,
    /// The smallest sample. NaN for histograms, and if the aggregate was not requested from the store.
    pub(super) min: f64,
    pub(super) max: f64,
    /// For histogram samples, their sum; `None` for floats.
    pub(super) histogram: Option<Arc<Histogram>>,
}

impl Window {
    fn of_histogram(at: Timestamp, histogram: &Arc<Histogram>) -> Self {
        Self {
            histogram: Some(Arc::clone(histogram)),
            sum: histogram.count,
            ..Self::of_float(at, f64::NAN)
        }
    }

    fn of_float(at: Timestamp, value: f64) -> Self {
        Self {
            span: TimeRange::new(at, at),
            count: 1.0,
            sum: value,
            min: value,
            max: value,
            histogram: None,
        }
    }

    /// Converts raw samples to single-sample windows, ascending. Skips NaNs and stale markers, as downsampling does.
    pub(super) fn of_samples(samples: &SampleBuffer) -> Vec<Self> {
        let floats = samples.timestamps.iter().zip(&samples.values);
        let floats = floats.filter(|(_, value)| !value.is_nan());
        let mut all = Vec::from_iter(floats.map(|(at, value)| Self::of_float(*at, *value)));
        let histograms = samples.histograms.iter().filter(|sample| !sample.histogram.is_stale());
        all.extend(histograms.map(|sample| Self::of_histogram(sample.at, &sample.histogram)));
        all.sort_by_key(|window| window.span.max);
        all
    }

    /// Merges the span, count, sum, minimum and maximum of `other` into this window, but not its histogram.
    pub(super) fn add_numbers(&mut self, other: &Self) {
        self.span = TimeRange::new(self.span.min.min(other.span.min), self.span.max.max(other.span.max));
        (self.count, self.sum) = (self.count + other.count, self.sum + other.sum);
        (self.min, self.max) = (self.min.min(other.min), self.max.max(other.max));
    }

    /// Adds other samples. Returns false, and changes nothing, if they are of another type or bucket layout.
    pub(super) fn add(&mut self, other: &Self) -> bool {
        match (&self.histogram, &other.histogram) {
            (None, None) => {}
            (Some(own), Some(other)) => {
                let mut sum = Histogram::clone(own);
                if sum.add(other).is_err() {
                    return false;
                }
                sum.reset_hint = own.reset_hint;
                self.histogram = Some(Arc::new(sum));
            }
            _ => return false,
        }
        self.add_numbers(other);
        true
    }

    /// Overwrites the value in `out` at this window's timestamp with the window's `projection`. Only the floats and
    /// histograms from the indexes in `start` on are searched.
    pub(super) fn overwrite(&self, projection: Projection, start: (usize, usize), out: &mut SampleBuffer) {
        let at = self.span.max;
        if let Ok(index) = out.timestamps[start.0..].binary_search(&at) {
            out.values[start.0 + index] = match projection {
                Projection::Count => self.count,
                Projection::Sum => self.sum,
                Projection::Min if !self.min.is_nan() => self.min,
                Projection::Max if !self.max.is_nan() => self.max,
                _ => self.sum / self.count,
            };
        }
        let histograms = &mut out.histograms[start.1..];
        if let (Ok(index), Some(sum)) = (histograms.binary_search_by_key(&at, |of| of.at), &self.histogram) {
            histograms[index].histogram = Arc::clone(sum);
            if projection != Projection::Sum {
                Arc::make_mut(&mut histograms[index].histogram).divide(self.count);
            }
        }
    }
}

/// An aggregate chunk and what is known of it without decoding.
#[derive(Clone)]
pub(super) struct AggregateChunk {
    pub(super) chunk: Chunk,
    /// The time range from the chunk's first raw sample to its last. If the first sample's time is unknown, the range
    /// starts at the earliest possible time.
    pub(super) span: TimeRange,
    pub(super) resolution: i64,
    /// The HA replica's position in the order of preference.
    pub(super) replica: usize,
    /// The index of the input block that the chunk comes from; 0 if unknown.
    pub(super) origin: usize,
    pub(super) note: Note,
}

impl AggregateChunk {
    /// Wraps the aggregate chunks among one HA replica's `chunks`, sorted by time. Raw chunks are left out.
    pub(super) fn all(chunks: &[Chunk], replica: usize, origin: usize) -> Vec<Self> {
        let mut chunks = Vec::from_iter(
            chunks
                .iter()
                .filter(|chunk| downsampled::is_downsampled(chunk))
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
                note: Note::of([&chunk]),
                chunk,
                resolution,
                replica,
                origin,
            }
        };
        chunks.into_iter().map(describe).collect()
    }

    /// Decodes all windows.
    pub(super) fn windows(&self) -> Result<Vec<Window>, ChunkError> {
        let column = |aggregate| {
            let mut column = SampleBuffer::default();
            downsampled::read(&self.chunk, aggregate, TimeRange::ALL, &mut column).map(|_| column)
        };
        let (counts, sums) = (column(Aggregate::Count)?, column(Aggregate::Sum)?);
        let (minima, maxima) = (column(Aggregate::Min)?.values, column(Aggregate::Max)?.values);
        let (mut from, mut windows) = (self.span.min, Vec::with_capacity(counts.len()));
        for (index, (&at, &count)) in counts.timestamps.iter().zip(&counts.values).enumerate() {
            if index > 0 {
                from = from.max(window_of(at, self.resolution).min);
            }
            let sum = match (sums.values.get(index), sums.histograms.get(index)) {
                (Some(sum), _) => Window::of_float(at, *sum),
                (_, Some(sum)) => Window::of_histogram(at, &sum.histogram),
                _ => return Err(ChunkError::Malformed("sum and count have different windows")),
            };
            windows.push(Window {
                span: TimeRange::new(from.min(at), at),
                count,
                min: minima.get(index).copied().unwrap_or(f64::NAN),
                max: maxima.get(index).copied().unwrap_or(f64::NAN),
                ..sum
            });
            from = at.saturating_add(1);
        }
        Ok(windows)
    }

    /// Returns the raw value of a float counter at the end of the window with this timestamp, if it can be determined.
    pub(super) fn last_raw(&self, at: Timestamp) -> Result<Option<f64>, ChunkError> {
        raw_counter_at(&self.chunk, at)
    }

    /// Appends the windows whose timestamps lie in `range`. Counters are read by [`super::counter`].
    pub(super) fn read(
        &self,
        projection: Projection,
        range: TimeRange,
        out: &mut SampleBuffer,
    ) -> Result<(), ChunkError> {
        let aggregate = match projection {
            _ if range.is_empty() => return Ok(()),
            Projection::Sum => Aggregate::Sum,
            Projection::Count => Aggregate::Count,
            Projection::Min => Aggregate::Min,
            Projection::Max => Aggregate::Max,
            Projection::Average | Projection::Counter => return self.read_averages(range, out),
        };
        match (downsampled::read(&self.chunk, aggregate, range, out)?, aggregate) {
            (true, _) => Ok(()),
            // Chunks of native histograms have no min or max aggregate.
            (false, Aggregate::Min | Aggregate::Max) => self.read_averages(range, out),
            (false, _) => Err(aggregate::MISSING),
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
fn timestamps(samples: &SampleBuffer, range: TimeRange) -> Vec<(Timestamp, bool)> {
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
