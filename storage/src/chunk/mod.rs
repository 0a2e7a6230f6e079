//! Chunks: up to a few hundred bit-packed samples of one series.
//!
//! The head appends to open chunks, blocks and the StoreAPI carry sealed ones, and readers decode them into columns.
//! Encoded samples match Prometheus byte for byte, and each of its encodings can be read.

mod bits;
mod histogram_reader;
mod histogram_writer;
mod samples;
mod size;
mod layout;
mod start;
mod trailer;
mod xor_reader;
mod xor_column;
mod xor_lanes;
mod series_decoder;
mod xor_writer;
mod xor2;
pub mod aggregate;
pub(crate) mod column;
pub(crate) mod downsampled;
pub mod windows;
pub(crate) mod note;
mod column_samples;
pub mod digest;

pub use crate::merge::{distinct, elect, histogram_order, merge_samples};
pub(crate) use bits::{put_uvarint, put_varint};
pub use column_samples::stored_chunks;
pub(crate) use column_samples::stored_samples;
pub use histogram_writer::{HISTOGRAM_CHUNK_BYTES, HISTOGRAM_CHUNK_SAMPLES_MIN, HistogramChunk};
pub use samples::{ChunkSamples, Chunks, decode_run};
pub use size::decoded_bytes;
pub use trailer::StartRuns;
pub use xor_reader::XorReader;
pub use xor_writer::{XOR_APPEND_ROOM, XOR_SAMPLES_MAX, XorAppender};

use bytes::Bytes;
use model::{
    sample::{HistogramSample, SampleBuffer},
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// Floats in Gorilla encoding with millisecond timestamps; the default encoding.
pub const ENCODING_XOR: u8 = 1;
/// Integer native histograms.
pub const ENCODING_HISTOGRAM: u8 = 2;
/// Float native histograms.
pub const ENCODING_FLOAT_HISTOGRAM: u8 = 3;
/// Floats with start timestamps and a shorter form of stale markers.
pub const ENCODING_XOR2: u8 = 4;
/// Integer native histograms with start timestamps.
pub const ENCODING_HISTOGRAM_START: u8 = 5;
/// Float native histograms with start timestamps.
pub const ENCODING_FLOAT_HISTOGRAM_START: u8 = 6;

/// Target number of samples per chunk, as in Prometheus.
pub const CHUNK_SAMPLES: usize = 120;

/// An error decoding a chunk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The data ends inside a sample.
    #[error("chunk ends before its last sample")]
    Truncated,
    /// The encoding byte is unknown.
    #[error("unknown chunk encoding {0}")]
    Encoding(u8),
    /// The data is inconsistent.
    #[error("malformed chunk: {0}")]
    Malformed(&'static str),
    /// Timestamps do not increase.
    #[error("timestamps in the chunk do not ascend")]
    Order,
}

/// Decodes the chunk's samples in `range` and appends them to `out`.
///
/// After an error, `out` may hold the samples that precede the corruption.
pub fn decode(encoding: u8, data: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    match trailer::is_marked(data) {
        true => decode_with_trailer(encoding, data, range, out),
        false => decode_samples(encoding, data, range, out),
    }
}

/// Whether start timestamps follow the samples of a chunk; see [`StartRuns`].
pub fn has_trailer(data: &[u8]) -> bool {
    trailer::split(data).is_some()
}

#[inline(never)]
fn decode_with_trailer(encoding: u8, data: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    let Some((samples, runs)) = trailer::split(data).filter(|_| encoding < column::ENCODING_HISTOGRAM_AGGREGATES)
    else {
        return decode_samples(encoding, data, range, out);
    };
    let mut all = SampleBuffer::default();
    decode_samples(encoding, samples, TimeRange::new(Timestamp::MIN, range.max), &mut all)?;
    trailer::apply(runs, all, range, out)
}

#[inline(always)]
fn decode_samples(encoding: u8, data: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    match encoding {
        ENCODING_XOR => xor_column::decode(data, range, out),
        ENCODING_XOR2 => xor2::decode(data, range, out),
        ENCODING_HISTOGRAM | ENCODING_FLOAT_HISTOGRAM | ENCODING_HISTOGRAM_START | ENCODING_FLOAT_HISTOGRAM_START => {
            histogram_reader::decode(encoding, data, range, out)
        }
        column::ENCODING_COLUMN => column::decode(data, range, out),
        column::ENCODING_HISTOGRAM_COLUMN => column::histograms::decode(data, range, out),
        other => Err(ChunkError::Encoding(other)),
    }
}

/// The number of samples in a chunk's header. For an aggregate chunk, the number of windows.
pub fn sample_count(encoding: u8, data: &[u8]) -> Result<u16, ChunkError> {
    if matches!(
        encoding,
        aggregate::ENCODING_AGGREGATE | column::ENCODING_HISTOGRAM_AGGREGATES
    ) {
        let count = aggregate::find(data, aggregate::Aggregate::Count)?;
        return count.map_or(Ok(0), |(encoding, data)| sample_count(encoding, data));
    }
    let header = data.first_chunk::<2>().ok_or(ChunkError::Truncated)?;
    let count = u16::from_be_bytes(*header);
    match encoding {
        ENCODING_HISTOGRAM_START | ENCODING_FLOAT_HISTOGRAM_START => Ok(count & start::COUNT_MASK),
        _ => Ok(count),
    }
}

/// Returns the CRC32C that follows a chunk in a segment file.
pub fn checksum(encoding: u8, data: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[encoding]), data)
}

/// Whether chunks of this encoding hold histograms.
pub fn is_histogram(encoding: u8) -> bool {
    matches!(
        encoding,
        ENCODING_HISTOGRAM
            | ENCODING_FLOAT_HISTOGRAM
            | ENCODING_HISTOGRAM_START
            | ENCODING_FLOAT_HISTOGRAM_START
            | column::ENCODING_HISTOGRAM_COLUMN
    )
}

/// Encodes floats with ascending timestamps as one XOR chunk. The slices must have equal lengths, from 1 to
/// [`XOR_SAMPLES_MAX`]; the usual size is [`CHUNK_SAMPLES`].
pub fn encode_floats(timestamps: &[Timestamp], values: &[f64]) -> Chunk {
    assert_eq!(timestamps.len(), values.len(), "each timestamp needs a value");
    let (Some(&min_time), Some(&max_time)) = (timestamps.first(), timestamps.last()) else {
        panic!("a chunk needs a sample");
    };
    let mut appender = XorAppender::new();
    let mut data = Vec::with_capacity(timestamps.len() * 4 + XOR_APPEND_ROOM);
    for (&at, &value) in timestamps.iter().zip(values) {
        appender.append(&mut data, at, value);
    }
    Chunk {
        min_time,
        max_time,
        encoding: ENCODING_XOR,
        data: Bytes::from(data),
    }
}

/// Encodes ascending samples as time-ordered chunks of the usual size, starting a new chunk wherever floats and
/// histograms alternate.
pub fn encode_samples(samples: &SampleBuffer) -> Vec<Chunk> {
    let mut chunks = Vec::new();
    let (mut floats, mut histograms) = (0, 0);
    loop {
        let next_float = samples.timestamps.get(floats).copied();
        let next_histogram = samples.histograms.get(histograms).map(|sample| sample.at);
        match (next_float, next_histogram) {
            (None, None) => return chunks,
            (Some(float), histogram) if histogram.is_none_or(|histogram| float < histogram) => {
                // End the chunk before the next histogram: chunks of a series must not overlap.
                let until = histogram.unwrap_or(i64::MAX);
                let run = samples.timestamps[floats..].iter().take(CHUNK_SAMPLES);
                let end = floats + run.take_while(|&&at| at < until || histogram.is_none()).count();
                let times = &samples.timestamps[floats..end];
                let mut chunk = encode_floats(times, &samples.values[floats..end]);
                let starts = samples.starts.get(floats..end).unwrap_or_default();
                StartRuns::of(times.iter().copied().zip(starts.iter().copied())).attach(&mut chunk);
                chunks.push(chunk);
                floats = end;
            }
            (float, _) => {
                let run = &samples.histograms[histograms..];
                let run = &run[..run
                    .iter()
                    .take_while(|sample| float.is_none_or(|float| sample.at < float))
                    .count()];
                encode_histograms(run, &mut chunks);
                histograms += run.len().max(1);
            }
        }
    }
}

/// Encodes a run of histograms that has no floats in between.
fn encode_histograms(samples: &[HistogramSample], chunks: &mut Vec<Chunk>) {
    let (mut open, first) = (None::<HistogramChunk>, chunks.len());
    for sample in samples {
        let fits = open
            .as_mut()
            .is_some_and(|chunk| !chunk.is_full() && chunk.append(sample.at, &sample.histogram));
        if !fits {
            let next = HistogramChunk::begin(sample.at, &sample.histogram, open.as_ref());
            chunks.extend(open.replace(next).map(HistogramChunk::finish));
        }
    }
    chunks.extend(open.map(HistogramChunk::finish));
    let mut rest = samples;
    for chunk in &mut chunks[first..] {
        let own;
        (own, rest) = rest.split_at(rest.partition_point(|sample| sample.at <= chunk.max_time));
        StartRuns::of(own.iter().map(|sample| (sample.at, sample.start))).attach(chunk);
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod xor_tests;
