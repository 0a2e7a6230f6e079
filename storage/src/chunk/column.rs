//! Columns: the chunk encodings of columnar blocks. docs/internals/columnar-format.md has the layout.
//!
//! A column starts with its timestamps, which series share in a block. It records the chunks that it was made from, so
//! [`expand`] restores them, and results that depend on chunk boundaries stay the same. Columns never leave the process.

mod integers;
mod floats;
mod packer;
pub(super) mod aggregates;
pub(super) mod histograms;

pub(crate) use packer::{Packer, Packing};

use super::{CHUNK_SAMPLES, ChunkError, ENCODING_XOR, XOR_APPEND_ROOM, XorAppender, aggregate};
use crate::cursor::{Cursor, put_uvarint};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// The floats of consecutive chunks.
pub(crate) const ENCODING_COLUMN: u8 = 0xfe;
/// The five float aggregates of one aggregate chunk.
pub(crate) const ENCODING_AGGREGATE_COLUMN: u8 = 0xfd;
/// The same, with three aggregates stored as differences from an estimate.
pub(crate) const ENCODING_DENSE_AGGREGATE_COLUMN: u8 = 0xfc;
/// The native histograms of consecutive chunks.
pub(crate) const ENCODING_HISTOGRAM_COLUMN: u8 = 0xfb;
/// An aggregate chunk whose parts can be columns of histograms.
pub(crate) const ENCODING_HISTOGRAM_AGGREGATES: u8 = 0xfa;

/// The chunks of a column start within one aligned time range of this length: a day.
pub(crate) const SLICE_MS: i64 = 86_400_000;

/// A column ends at a gap between chunks that is longer than this and than three mean intervals. Series lookups see only
/// the time range of a column, and should not find a series while it was absent.
const GAP_MS: u64 = 60_000;

/// A column ends at a longer gap between chunks, whatever the interval.
const GAP_MS_MAX: u64 = 15 * 60_000;

const MALFORMED: ChunkError = ChunkError::Malformed("invalid column");

pub(crate) fn is_column(chunk: &Chunk) -> bool {
    matches!(chunk.encoding, ENCODING_HISTOGRAM_AGGREGATES..=ENCODING_COLUMN)
}

/// Whether `chunk` is a column of float aggregates.
pub(crate) fn is_aggregate_column(chunk: &Chunk) -> bool {
    matches!(
        chunk.encoding,
        ENCODING_AGGREGATE_COLUMN | ENCODING_DENSE_AGGREGATE_COLUMN
    )
}

/// The parts of a column.
struct Column<'a> {
    /// The number of samples or windows.
    count: usize,
    /// The number of chunks that the column was made from.
    chunks: usize,
    /// The timestamps, followed by the lengths of the chunks.
    times: Cursor<'a>,
    values: Cursor<'a>,
}

impl<'a> Column<'a> {
    fn parse(data: &'a [u8]) -> Option<Self> {
        let mut values = Cursor::new(data);
        let count = usize::from(u16::from_be_bytes(values.array()?));
        let mut times = Cursor::new(values.counted()?);
        let chunks = times.count(count).filter(|chunks| *chunks > 0)?;
        Some(Self {
            count,
            chunks,
            times,
            values,
        })
    }

    fn of(chunk: &'a Chunk) -> Option<Self> {
        (is_column(chunk) && chunk.encoding != ENCODING_HISTOGRAM_AGGREGATES).then(|| Self::parse(&chunk.data))?
    }

    fn read_floats(&mut self, out: &mut SampleBuffer) -> Option<()> {
        let (start, is_even) = (
            out.timestamps.len(),
            integers::is_evenly_ascending(self.times, self.count),
        );
        integers::decode(&mut self.times, self.count, &mut out.timestamps)?;
        (is_even || is_ascending(&out.timestamps[start..])).then_some(())?;
        floats::decode(&mut self.values, self.count, &mut out.values)
    }

    fn expand_floats(mut self, range: TimeRange, out: &mut Vec<Chunk>) -> Option<()> {
        let (mut samples, mut lengths, mut start) = (SampleBuffer::default(), Vec::new(), 0usize);
        self.read_floats(&mut samples)?;
        integers::decode(&mut self.times, self.chunks, &mut lengths)?;
        for length in lengths {
            let end = start.checked_add(usize::try_from(length).ok()?)?;
            let times = samples.timestamps.get(start..end)?;
            let (min_time, max_time) = (*times.first()?, *times.last()?);
            if range.overlaps(TimeRange::new(min_time, max_time)) {
                let data = encode_xor(times, &samples.values[start..end]).into();
                out.push(Chunk {
                    min_time,
                    max_time,
                    encoding: ENCODING_XOR,
                    data,
                });
            }
            start = end;
        }
        (start == self.count).then_some(())
    }
}

/// Whether `chunk` follows a column of `count` samples from `first` to `last` on the same day and without a gap.
fn continues([first, last]: [Timestamp; 2], count: usize, chunk: &Chunk) -> bool {
    let interval = last.abs_diff(first) / (count as u64 - 1).max(1);
    first.div_euclid(SLICE_MS) == chunk.min_time.div_euclid(SLICE_MS)
        && chunk.min_time.abs_diff(last) <= interval.saturating_mul(3).clamp(GAP_MS, GAP_MS_MAX)
}

/// Encodes the part of a column that precedes its values. Both lists are overwritten.
fn begin_column(count: usize, times: &mut [Timestamp], lengths: &mut [i64]) -> Vec<u8> {
    let (mut shared, mut data) = (Vec::new(), (count as u16).to_be_bytes().to_vec());
    put_uvarint(&mut shared, lengths.len() as u64);
    integers::encode(times, &mut shared);
    integers::encode(lengths, &mut shared);
    put_uvarint(&mut data, shared.len() as u64);
    data.append(&mut shared);
    data
}

fn is_ascending(times: &[Timestamp]) -> bool {
    // No early exit, so that the loop is vectorised.
    let disorder = times.iter().zip(&times[1..]).map(|(a, b)| u64::from(a >= b));
    model::cpu::with_cpu_features(
        #[inline(always)]
        || disorder.sum::<u64>(),
    ) == 0
}

fn encode_xor(times: &[Timestamp], values: &[f64]) -> Vec<u8> {
    let (mut appender, mut data) = (XorAppender::new(), Vec::new());
    for (at, value) in times.iter().zip(values) {
        if data.len() < appender.len() + XOR_APPEND_ROOM {
            data.resize(data.len() * 3 / 2 + CHUNK_SAMPLES, 0);
        }
        appender.append_in(&mut data, *at, *value);
    }
    data.truncate(appender.len());
    data
}

/// Appends the samples in `range` of a column of floats to `out`.
#[inline(never)]
pub(super) fn decode(data: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    append_within(range, out, |out| Column::parse(data)?.read_floats(out))
}

/// Keeps those samples that `read` appends which lie in `range`, and none if it fails.
fn append_within(
    range: TimeRange,
    out: &mut SampleBuffer,
    read: impl FnOnce(&mut SampleBuffer) -> Option<()>,
) -> Result<(), ChunkError> {
    let start = out.timestamps.len();
    let read = read(out);
    let times = read.map_or(&[][..], |()| &out.timestamps[start..]);
    let end = start + times.partition_point(|at| *at <= range.max);
    let first = end.min(start + times.partition_point(|at| *at < range.min));
    out.timestamps.truncate(end);
    out.values.truncate(end);
    out.timestamps.drain(start..first);
    out.values.drain(start..first);
    if !out.starts.is_empty() {
        out.starts.resize(out.timestamps.len(), 0);
    }
    read.ok_or(MALFORMED)
}

/// Appends the chunks that a column was made from to `out`, except raw chunks outside `range`. Any other chunk is
/// appended as it is.
pub(crate) fn expand(chunk: &Chunk, range: TimeRange, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
    match chunk.encoding {
        ENCODING_COLUMN => Column::of(chunk)
            .and_then(|column| column.expand_floats(range, out))
            .ok_or(MALFORMED),
        ENCODING_HISTOGRAM_COLUMN => {
            let chunks = histograms::expand(&chunk.data).ok_or(MALFORMED)?.into_iter();
            out.extend(chunks.filter(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time))));
            Ok(())
        }
        _ => expand_aggregates(chunk.clone()).map(|chunk| out.push(chunk)),
    }
}

/// [`expand`] for the chunks of a series.
pub(crate) fn expand_all(chunks: &[Chunk], range: TimeRange) -> Result<Vec<Chunk>, ChunkError> {
    let mut out = Vec::with_capacity(chunks.len());
    chunks.iter().try_for_each(|chunk| expand(chunk, range, &mut out))?;
    Ok(out)
}

/// Like [`expand_all`], and compares every sample of the new chunks with its column.
pub(crate) fn expand_verified(chunks: Vec<Chunk>) -> Result<Vec<Chunk>, ChunkError> {
    let mut out = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        // Other columns were compared with their expansion when they were made.
        if chunk.encoding != ENCODING_COLUMN {
            expand(&chunk, TimeRange::ALL, &mut out)?;
            continue;
        }
        let (first, mut before, mut after) = (out.len(), SampleBuffer::default(), SampleBuffer::default());
        decode(&chunk.data, TimeRange::ALL, &mut before)?;
        expand(&chunk, TimeRange::ALL, &mut out)?;
        for new in &out[first..] {
            super::decode(new.encoding, &new.data, TimeRange::ALL, &mut after)?;
        }
        packer::compare(&before, &after)?;
    }
    Ok(out)
}

/// Turns a column of aggregates into an aggregate chunk. Returns any other chunk as it is.
pub(crate) fn expand_aggregates(chunk: Chunk) -> Result<Chunk, ChunkError> {
    if chunk.encoding == ENCODING_HISTOGRAM_AGGREGATES {
        return histograms::expand_aggregates(&chunk).ok_or(MALFORMED);
    }
    if !is_aggregate_column(&chunk) {
        return Ok(chunk);
    }
    let (times, columns) = aggregates::read_all(&chunk).ok_or(MALFORMED)?;
    let parts = columns.map(|values| encode_xor(&times[usize::from(values.len() < times.len())..], &values));
    let range = TimeRange::new(chunk.min_time, chunk.max_time);
    Ok(aggregate::encode(
        range,
        parts.each_ref().map(|data| Some((ENCODING_XOR, &data[..]))),
    ))
}

/// Splits a chunk's data into the part that series with the same timestamps share, and the rest.
pub(crate) fn split(chunk: &Chunk) -> (&[u8], &[u8]) {
    chunk
        .data
        .split_at(Column::of(chunk).map_or(0, |column| chunk.data.len() - column.values.remaining()))
}

/// The number of chunks that [`expand`] makes of `chunk`.
pub(crate) fn chunk_count(chunk: &Chunk) -> usize {
    Column::of(chunk).map_or(1, |column| column.chunks)
}

#[cfg(test)]
mod tests;
