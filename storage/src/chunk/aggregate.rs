//! Aggregate chunks: the chunks of downsampled blocks, in Thanos's format.
//!
//! One aggregate chunk wraps up to five ordinary chunks, each with one sample per downsampling window.
//! docs/internals/block-format.md has the layout.

use super::{ChunkError, XorReader, put_uvarint};
use crate::cursor::Cursor;
use bytes::Bytes;
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};

/// The encoding byte of an aggregate chunk.
pub const ENCODING_AGGREGATE: u8 = 0xff;

/// The first downsampling level, in milliseconds.
pub const RESOLUTION_5M: i64 = 5 * 60_000;
/// The second downsampling level, in milliseconds.
pub const RESOLUTION_1H: i64 = 60 * 60_000;

/// The kinds of per-window value in an aggregate chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Aggregate {
    /// The number of raw samples. Always floats.
    Count,
    /// The sum of the raw samples.
    Sum,
    /// The smallest raw sample. Absent for native histograms.
    Min,
    /// The largest raw sample. Absent for native histograms.
    Max,
    /// The running total with counter resets removed. Read float counters with [`decode_counter`].
    Counter,
}

impl Aggregate {
    /// All aggregates, in the order in which they are stored.
    pub const ALL: [Self; 5] = [Self::Count, Self::Sum, Self::Min, Self::Max, Self::Counter];
}

pub(crate) const MISSING: ChunkError = ChunkError::Malformed("an aggregate is missing");

/// Finds one aggregate in the data of an aggregate chunk. Returns its encoding and data, or `None` if it is absent.
pub fn find(data: &[u8], aggregate: Aggregate) -> Result<Option<(u8, &[u8])>, ChunkError> {
    let mut cursor = Cursor::new(data);
    let mut found = None;
    for _ in 0..=aggregate as usize {
        let len = cursor.uvarint().and_then(|len| usize::try_from(len).ok());
        found = match len.ok_or(ChunkError::Truncated)? {
            0 => None,
            len => {
                let encoding = cursor.take(1).ok_or(ChunkError::Truncated)?[0];
                Some((encoding, cursor.take(len).ok_or(ChunkError::Truncated)?))
            }
        };
    }
    match found {
        Some((ENCODING_AGGREGATE, _)) => Err(ChunkError::Malformed("nested aggregate chunk")),
        found => Ok(found),
    }
}

/// One aggregate as an ordinary chunk that shares the memory and the time range of `chunk`.
pub fn part(chunk: &Chunk, aggregate: Aggregate) -> Result<Option<Chunk>, ChunkError> {
    if chunk.encoding != ENCODING_AGGREGATE {
        return Err(ChunkError::Encoding(chunk.encoding));
    }
    Ok(find(&chunk.data, aggregate)?.map(|(encoding, data)| Chunk {
        min_time: chunk.min_time,
        max_time: chunk.max_time,
        encoding,
        data: chunk.data.slice_ref(data),
    }))
}

/// Builds an aggregate chunk from the encoding and data of each aggregate, in the order of [`Aggregate::ALL`].
/// `range` runs from the first to the last window timestamp.
pub fn encode(range: TimeRange, parts: [Option<(u8, &[u8])>; 5]) -> Chunk {
    let size: usize = parts.iter().flatten().map(|(_, data)| data.len()).sum();
    let mut out = Vec::with_capacity(size + 4 * parts.len());
    for part in parts {
        match part.filter(|(_, data)| !data.is_empty()) {
            None => out.push(0),
            Some((encoding, data)) => {
                put_uvarint(&mut out, data.len() as u64);
                out.push(encoding);
                out.extend_from_slice(data);
            }
        }
    }
    Chunk {
        min_time: range.min,
        max_time: range.max,
        encoding: ENCODING_AGGREGATE,
        data: Bytes::from(out),
    }
}

/// Decodes the XOR data of a float counter aggregate, which [`super::decode`] rejects because timestamps repeat.
///
/// Appends the first raw sample (which may precede the chunk's `min_time`) and then the running total of each window.
/// Returns the last raw value, which a reader compares with the first value of the next chunk to detect a reset.
pub fn decode_counter(data: &[u8], out: &mut SampleBuffer) -> Result<Option<f64>, ChunkError> {
    let mut reader = XorReader::new(data)?;
    let mut last = None;
    while let Some((at, value)) = reader.next()? {
        match last {
            Some((previous, _)) if at < previous => return Err(ChunkError::Order),
            Some((previous, _)) if at == previous => {}
            _ => out.push_float(at, value),
        }
        last = Some((at, value));
    }
    Ok(last.map(|(_, value)| value))
}

/// Ends a [note](super::note).
pub(super) const NOTE_MAGIC: &[u8; 8] = b"NTXNOTE1";
pub(super) const NOTE_ENTRY_BYTES: usize = 17;

/// Splits a count aggregate into its encoded samples and its note entries.
pub(super) fn split_note(counts: &[u8]) -> (&[u8], &[u8]) {
    let parts = || {
        let (entries, rest) = counts.strip_suffix(NOTE_MAGIC)?.split_last()?;
        rest.split_at_checked(rest.len().checked_sub(usize::from(*entries) * NOTE_ENTRY_BYTES)?)
    };
    parts().unwrap_or((counts, &[]))
}

pub(super) fn has_note(data: &[u8]) -> bool {
    matches!(find(data, Aggregate::Count), Ok(Some((_, counts))) if !split_note(counts).1.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::{ENCODING_XOR, encode_floats, sample_count};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn aggregates_round_trip_and_truncated_chunks_are_errors(parts in proptest::array::uniform5(proptest::option::of(
            (1u8..7, proptest::collection::vec(any::<u8>(), 1..300)),
        ))) {
            let borrowed = parts.each_ref().map(|part| part.as_ref().map(|(encoding, data)| (*encoding, &data[..])));
            let chunk = encode(TimeRange::new(1, 2), borrowed);
            for (aggregate, expected) in Aggregate::ALL.into_iter().zip(borrowed) {
                let found = part(&chunk, aggregate).unwrap();
                prop_assert_eq!(found.as_ref().map(|found| (found.encoding, &found.data[..])), expected);
            }
            for end in 0..chunk.data.len() {
                prop_assert_eq!(find(&chunk.data[..end], Aggregate::Counter), Err(ChunkError::Truncated));
            }
        }
    }

    #[test]
    fn decoding_a_counter_aggregate_yields_running_totals_and_the_last_raw_value() {
        let count = encode_floats(&[299, 400], &[3.0, 2.0]);
        let counter = encode_floats(&[10, 299, 400, 400], &[5.0, 9.0, 12.0, 3.0]);
        let parts = [Some(&count), None, None, None, Some(&counter)];
        let parts = parts.map(|part| part.map(|part| (ENCODING_XOR, &part.data[..])));
        let chunk = encode(TimeRange::new(299, 400), parts);
        assert_eq!(sample_count(chunk.encoding, &chunk.data), Ok(2));
        let mut out = SampleBuffer::default();
        let counter = part(&chunk, Aggregate::Counter).unwrap().unwrap();
        assert_eq!(decode_counter(&counter.data, &mut out), Ok(Some(3.0)));
        assert_eq!((out.timestamps, out.values), (vec![10, 299, 400], vec![5.0, 9.0, 12.0]));
    }
}
