//! Series entries: the symbol numbers of a series' labels, and its chunk references.

use super::IndexError;
use crate::{chunk, cursor::Cursor};
use model::time::{TimeRange, Timestamp};

const PART: &str = "series";

/// The location and time range of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkRef {
    /// Timestamp of the chunk's first sample.
    pub min_time: Timestamp,
    /// Timestamp of the chunk's last sample.
    pub max_time: Timestamp,
    /// The zero-based segment number in the upper 32 bits and the byte offset in the lower 32.
    pub reference: u64,
}

impl ChunkRef {
    /// Returns the zero-based segment number.
    pub const fn segment(&self) -> u32 {
        (self.reference >> 32) as u32
    }

    /// Returns the byte offset in the segment file.
    pub const fn offset(&self) -> u32 {
        self.reference as u32
    }

    /// The span from first to last sample.
    pub const fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time)
    }
}

/// A decoded series entry with unresolved symbols. Readers reuse one value to avoid allocations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RawSeries {
    /// Symbol numbers of names and values; names ascend.
    pub(super) labels: Vec<(u32, u32)>,
    /// The series' chunks, sorted by start time. They overlap only in blocks of old Prometheus and Thanos releases.
    pub chunks: Vec<ChunkRef>,
    /// End offset of the entry in the index.
    pub(super) end: u64,
}

/// Decodes and verifies the entry at the start of `bytes`, which is located at `offset` in the index.
pub(super) fn read(bytes: &[u8], offset: u64, series: &mut RawSeries) -> Result<(), IndexError> {
    let truncated = || IndexError::truncated(PART, offset);
    let mut cursor = Cursor::new(bytes);
    let content = cursor.counted().ok_or_else(truncated)?;
    let sum = cursor.be32().ok_or_else(truncated)?;
    if crc32c::crc32c(content) != sum {
        return Err(IndexError::Checksum { part: PART, offset });
    }
    series.labels.clear();
    series.chunks.clear();
    series.end = offset + (bytes.len() - cursor.remaining()) as u64;
    let mut cursor = Cursor::new(content);
    let is_sorted = read_labels(&mut cursor, |pair| series.labels.push(pair));
    if !is_sorted.ok_or(IndexError::malformed(PART, offset, "its labels are truncated"))? {
        sort_labels(&mut series.labels);
    }
    read_chunks(&mut cursor, &mut series.chunks).ok_or(IndexError::malformed(PART, offset, "its chunks are truncated"))
}

/// Of a repeated name, keeps the first value, which is the one that Thanos's queries see.
#[cold]
fn sort_labels(labels: &mut Vec<(u32, u32)>) {
    labels.sort_by_key(|(name, _)| *name);
    labels.dedup_by_key(|(name, _)| *name);
}

/// Whether the series of these `entries` are in label order once read. They may not be in blocks of old Prometheus and
/// Thanos releases, since readers sort labels, and drop those whose value is the symbol `empty`. Checksums are not
/// verified.
pub(crate) fn are_in_order<'a>(entries: impl Iterator<Item = &'a [u8]>, empty: Option<u32>) -> bool {
    let (mut previous, mut pairs) = (Vec::new(), Vec::new());
    for entry in entries {
        let mut cursor = Cursor::new(entry);
        pairs.clear();
        let Some(is_sorted) = (cursor.uvarint()).and_then(|_| read_labels(&mut cursor, |pair| pairs.push(pair))) else {
            continue;
        };
        if !is_sorted || pairs < previous || pairs.iter().any(|(_, value)| Some(*value) == empty) {
            return false;
        }
        std::mem::swap(&mut previous, &mut pairs);
    }
    true
}

/// Appends a symbol number as LEB128. Up to three bytes are written without a branch on their number, which varies.
#[inline(always)]
fn put_symbol(out: &mut Vec<u8>, symbol: u32) {
    if symbol >= 1 << 21 {
        return chunk::put_uvarint(out, u64::from(symbol));
    }
    let (has_second, has_third) = (u32::from(symbol >= 1 << 7), u32::from(symbol >= 1 << 14));
    let digits = symbol & 0x7f | (symbol << 1) & 0x7f00 | (symbol << 2) & 0x7f_0000;
    let end = out.len() + (1 + has_second + has_third) as usize;
    out.extend_from_slice(&(digits | has_second << 7 | has_third << 15).to_le_bytes());
    out.truncate(end);
}

/// Whether the bytes begin with a whole entry that passes its checksum.
pub fn is_entry_intact(bytes: &[u8]) -> bool {
    let mut cursor = Cursor::new(bytes);
    let content = cursor.counted();
    content.is_some_and(|content| cursor.be32() == Some(crc32c::crc32c(content)))
}

/// Returns the first chunk of the entry at the start of `bytes`. This is only a hint: the checksum is not verified, and
/// the rest of the entry may be missing.
pub(super) fn first_chunk(bytes: &[u8]) -> Option<ChunkRef> {
    let mut cursor = Cursor::new(bytes);
    cursor.uvarint()?;
    read_labels(&mut cursor, drop)?;
    if cursor.uvarint()? == 0 {
        return None;
    }
    read_chunk(&mut cursor, None)
}

/// Reads a symbol number as a varint, with an inline fast path for the usual one to three bytes.
#[inline(always)]
fn read_symbol(cursor: &mut Cursor<'_>) -> Option<u32> {
    let mut ahead = *cursor;
    let (len, number) = match ahead.array().map(|bytes| bytes.map(u32::from)) {
        Some([a @ ..0x80, _, _]) => (1, a),
        Some([a, b @ ..0x80, _]) => (2, a & 0x7f | b << 7),
        Some([a, b, c @ ..0x80]) => (3, a & 0x7f | (b & 0x7f) << 7 | c << 14),
        _ => return u32::try_from(cursor.uvarint()?).ok(),
    };
    cursor.take(len).map(|_| number)
}

/// Passes each name and value to `add`, and returns whether the names ascend.
#[inline(always)]
fn read_labels(cursor: &mut Cursor<'_>, mut add: impl FnMut((u32, u32))) -> Option<bool> {
    let (mut previous, mut is_sorted) = (-1, true);
    for _ in 0..cursor.uvarint()? {
        let (name, value) = (read_symbol(cursor)?, read_symbol(cursor)?);
        is_sorted &= previous < i64::from(name);
        previous = i64::from(name);
        add((name, value));
    }
    Some(is_sorted)
}

fn read_chunks(cursor: &mut Cursor<'_>, chunks: &mut Vec<ChunkRef>) -> Option<()> {
    let (mut previous, mut is_sorted): (Option<ChunkRef>, _) = (None, true);
    for _ in 0..cursor.uvarint()? {
        let chunk = read_chunk(cursor, previous)?;
        is_sorted &= previous.is_none_or(|previous| previous.min_time < chunk.min_time);
        previous = Some(chunk);
        chunks.push(chunk);
    }
    if !is_sorted {
        sort_chunks(chunks);
    }
    Some(())
}

#[cold]
fn sort_chunks(chunks: &mut Vec<ChunkRef>) {
    chunks.sort_by_key(|chunk| (chunk.min_time, chunk.reference));
    chunks.dedup();
}

/// Reads a chunk reference, which is delta-encoded against `previous`.
fn read_chunk(cursor: &mut Cursor<'_>, previous: Option<ChunkRef>) -> Option<ChunkRef> {
    let min_time = match previous {
        None => cursor.varint()?,
        // Writers stored the negative distance to an overlapping chunk as an unsigned number.
        Some(previous) => previous.max_time.wrapping_add_unsigned(cursor.uvarint()?),
    };
    let max_time = min_time.checked_add_unsigned(cursor.uvarint()?)?;
    let reference = match previous {
        None => cursor.uvarint()?,
        Some(previous) => previous.reference.wrapping_add_signed(cursor.varint()?),
    };
    Some(ChunkRef {
        min_time,
        max_time,
        reference,
    })
}

/// Replaces the contents of `out` with an encoded entry, without its length and checksum. Chunks must be sorted and
/// disjoint.
pub(super) fn write(out: &mut Vec<u8>, labels: &[(u32, u32)], chunks: &[ChunkRef]) {
    out.clear();
    chunk::put_uvarint(out, labels.len() as u64);
    for &(name, value) in labels {
        put_symbol(out, name);
        put_symbol(out, value);
    }
    chunk::put_uvarint(out, chunks.len() as u64);
    let mut previous: Option<&ChunkRef> = None;
    for chunk in chunks {
        match previous {
            None => chunk::put_varint(out, chunk.min_time),
            Some(previous) => chunk::put_uvarint(out, chunk.min_time.wrapping_sub(previous.max_time) as u64),
        }
        chunk::put_uvarint(out, chunk.max_time.wrapping_sub(chunk.min_time) as u64);
        match previous {
            None => chunk::put_uvarint(out, chunk.reference),
            Some(previous) => chunk::put_varint(out, chunk.reference.wrapping_sub(previous.reference) as i64),
        }
        previous = Some(chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbols_of_every_length_are_written_as_leb128() {
        let (mut found, mut expected) = (Vec::new(), Vec::new());
        for symbol in (0..32).flat_map(|bit| [(1 << bit) - 1, 1 << bit, 0x5555_5555 >> bit]) {
            put_symbol(&mut found, symbol);
            chunk::put_uvarint(&mut expected, u64::from(symbol));
        }
        assert_eq!(found, expected);
    }
}
