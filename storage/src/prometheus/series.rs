//! One series of Prometheus's head during the replay. In-order samples are kept compressed.

use super::summary::{Skip, Summary};
use crate::chunk::{
    CHUNK_SAMPLES, ChunkError, ENCODING_XOR, HistogramChunk, StartRuns, XorAppender, decode, sample_count,
};
use model::{
    histogram::Histogram,
    label::Labels,
    sample::{HistogramSample, SampleBuffer},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

/// A value and its start timestamp.
pub(super) enum Value {
    Float(f64, Timestamp),
    Histogram(Arc<Histogram>, Timestamp),
}

/// The head chunks of one series reference.
#[derive(Default)]
pub(super) struct Mapped {
    pub(super) in_order: Vec<Chunk>,
    pub(super) out_of_order: Vec<Chunk>,
}

impl Mapped {
    pub(super) fn samples(&self) -> u64 {
        self.in_order.iter().chain(&self.out_of_order).map(samples_in).sum()
    }
}

pub(super) fn samples_in(chunk: &Chunk) -> u64 {
    sample_count(chunk.encoding, &chunk.data).map_or(0, u64::from)
}

/// The chunk that samples are appended to.
#[derive(Default)]
enum Open {
    #[default]
    None,
    Floats {
        appender: XorAppender,
        data: Vec<u8>,
        min_time: Timestamp,
        count: usize,
    },
    Histograms(Box<HistogramChunk>),
}

pub(super) struct HeadSeries {
    pub(super) labels: Labels,
    /// Deleted time ranges, which also apply to samples that arrive later.
    pub(super) tombstones: Vec<TimeRange>,
    /// Whether the series has been removed from the head for good.
    pub(super) is_evicted: bool,
    chunks: Mapped,
    open: Open,
    /// Start timestamps of the open chunk's samples.
    starts: StartRuns,
    /// The last timestamp of the in-order chunks from `chunks_head`. WAL samples up to this time duplicate those
    /// chunks.
    mapped_until: Option<Timestamp>,
    newest: Option<Timestamp>,
    late: Vec<(Timestamp, Value)>,
}

impl HeadSeries {
    pub(super) fn new(labels: Labels) -> Self {
        Self {
            labels,
            tombstones: Vec::new(),
            is_evicted: false,
            chunks: Mapped::default(),
            open: Open::None,
            starts: StartRuns::default(),
            mapped_until: None,
            newest: None,
            late: Vec::new(),
        }
    }

    /// Adds the head chunks of another reference to this series. The WAL's order starts anew with it.
    pub(super) fn adopt(&mut self, chunks: Mapped) {
        self.close();
        self.mapped_until = self
            .mapped_until
            .max(chunks.in_order.last().map(|chunk| chunk.max_time));
        self.newest = self.mapped_until;
        self.chunks.in_order.extend(chunks.in_order);
        self.chunks.out_of_order.extend(chunks.out_of_order);
    }

    /// Removes the series from the head for good. Returns the number of samples dropped.
    pub(super) fn evict(&mut self) -> u64 {
        self.close();
        self.is_evicted = true;
        std::mem::take(&mut self.chunks).samples() + std::mem::take(&mut self.late).len() as u64
    }

    /// Adds a sample from the WAL, or returns why it is skipped. Prometheus logs a sample before its last order check,
    /// so the WAL also contains rejected samples.
    pub(super) fn append(&mut self, at: Timestamp, value: &Value) -> Result<(), Skip> {
        if Some(at) <= self.mapped_until {
            return Err(Skip::Copy);
        }
        if Some(at) <= self.newest {
            return Err(Skip::OutOfOrder);
        }
        // Start a new chunk after a very long gap, because a chunk stores differences of timestamps, which must not
        // overflow.
        if self
            .newest
            .is_some_and(|newest| at.abs_diff(newest) > u64::from(u32::MAX))
        {
            self.close();
        }
        match value {
            Value::Float(value, _) => self.append_float(at, *value),
            Value::Histogram(histogram, _) => self.append_histogram(at, histogram),
        }
        let count = match &self.open {
            Open::Floats { appender, .. } => appender.count(),
            Open::Histograms(chunk) => chunk.count(),
            Open::None => 1,
        };
        let (Value::Float(_, start) | Value::Histogram(_, start)) = value;
        self.starts.push(count - 1, (self.newest.unwrap_or(0), at), *start);
        self.newest = Some(at);
        Ok(())
    }

    fn append_float(&mut self, at: Timestamp, value: f64) {
        if !matches!(self.open, Open::Floats { count, .. } if count < CHUNK_SAMPLES) {
            self.close();
            self.open = Open::Floats {
                appender: XorAppender::new(),
                data: Vec::new(),
                min_time: at,
                count: 0,
            };
        }
        if let Open::Floats {
            appender, data, count, ..
        } = &mut self.open
        {
            appender.append(data, at, value);
            *count += 1;
        }
    }

    fn append_histogram(&mut self, at: Timestamp, histogram: &Histogram) {
        let previous = match &mut self.open {
            Open::Histograms(chunk) => {
                if !chunk.is_full() && chunk.append(at, histogram) {
                    return;
                }
                Some(&**chunk)
            }
            _ => None,
        };
        let next = HistogramChunk::begin(at, histogram, previous);
        self.close();
        self.open = Open::Histograms(Box::new(next));
    }

    fn close(&mut self) {
        let mut chunk = match std::mem::take(&mut self.open) {
            Open::None => return,
            Open::Histograms(chunk) => chunk.finish(),
            Open::Floats { data, min_time, .. } => Chunk {
                min_time,
                max_time: self.newest.unwrap_or(min_time),
                encoding: ENCODING_XOR,
                data: data.into_boxed_slice().into(),
            },
        };
        std::mem::take(&mut self.starts).attach(&mut chunk);
        self.chunks.in_order.push(chunk);
    }

    /// Adds a sample of the out-of-order log.
    pub(super) fn insert(&mut self, at: Timestamp, value: Value) {
        self.late.push((at, value));
    }

    /// Returns the series' labels, the samples that a query would return, and the first chunk decoding error. Of two
    /// samples with one timestamp, the one stored first is kept. As in Prometheus, a head chunk that extends past the
    /// end of the newest block is kept whole.
    pub(super) fn finish(mut self, summary: &mut Summary) -> (Labels, SampleBuffer, Option<ChunkError>) {
        self.close();
        let (mut all, mut buffer, mut error) = (Vec::new(), SampleBuffer::default(), None);
        for chunk in self.chunks.in_order.iter().chain(&self.chunks.out_of_order) {
            buffer.clear();
            error = error.or(decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut buffer).err());
            let floats = buffer.timestamps.iter().zip(&buffer.values);
            let starts = buffer.starts.iter().copied().chain(std::iter::repeat(0));
            all.extend(
                floats
                    .zip(starts)
                    .map(|((&at, &value), start)| (at, Value::Float(value, start))),
            );
            let histograms = buffer.histograms.drain(..);
            all.extend(histograms.map(|sample| (sample.at, Value::Histogram(sample.histogram, sample.start))));
        }
        all.append(&mut self.late);
        let mut all: Vec<_> = all.into_iter().enumerate().collect();
        all.sort_by_key(|(_, (at, _))| *at);
        let read = all.len();
        all.dedup_by_key(|(_, (at, _))| *at);
        let distinct = all.len();
        all.retain(|(_, (at, _))| !self.tombstones.iter().any(|range| range.contains(*at)));
        summary.skip(Skip::Copy, (read - distinct) as u64);
        summary.skip(Skip::Deleted, (distinct - all.len()) as u64);
        buffer.clear();
        let mut expected = 0;
        for (index, (at, value)) in all {
            match value {
                Value::Float(value, start) => buffer.push_float_started(at, value, start),
                Value::Histogram(histogram, start) => {
                    let mut sample = HistogramSample { at, start, histogram };
                    // A reset hint refers to the preceding sample in the original chunk, so clear it if that is no
                    // longer the predecessor.
                    if index != expected {
                        sample.forget_reset();
                    }
                    buffer.histograms.push(sample);
                }
            }
            expected = index + 1;
        }
        (self.labels, buffer, error)
    }
}
