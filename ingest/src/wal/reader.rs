//! Iterates over the records of a segment or checkpoint, tolerating damage.
//!
//! Preallocated zeros may follow the last record. Three kinds of damage are handled. A file that ends inside a record
//! has a torn write, which was never acknowledged. A record with one corrupt byte is repaired. After larger damage,
//! reading resumes at the next intact record and the gap is reported.

use super::{
    format::{RECORD_HEADER_BYTES, RecordHeader, crc_matches},
    repair,
};
use std::borrow::Cow;

/// The largest plausible jump between consecutive sequence numbers. A record that jumps further is treated as corrupt.
const SEQUENCE_STEP_MAX: u64 = 1 << 24;

/// Counts of the damage found while reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DamageStats {
    /// Records with one corrupt byte, which were repaired.
    pub(crate) repaired: u64,
    /// Gaps in which records were lost.
    pub(crate) gaps: u64,
    /// Bytes lost in those gaps.
    pub(crate) gap_bytes: u64,
    /// Bytes of a torn write at the end of the file.
    pub(crate) torn_bytes: u64,
}

impl DamageStats {
    /// Adds the counts of `other`.
    pub(crate) fn add(&mut self, other: DamageStats) {
        self.repaired += other.repaired;
        self.gaps += other.gaps;
        self.gap_bytes += other.gap_bytes;
        self.torn_bytes += other.torn_bytes;
    }
}

/// A record that passed verification.
#[derive(Debug, Clone)]
pub(crate) struct Record<'a> {
    pub(crate) header: RecordHeader,
    /// Header and payload, borrowed from the file unless the record was repaired.
    bytes: Cow<'a, [u8]>,
    /// The record's offset in the file.
    pub(crate) offset: usize,
}

impl Record<'_> {
    /// Returns the payload.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes[RECORD_HEADER_BYTES..]
    }

    /// Returns header and payload.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns header and payload if the record was repaired and so differs from the file.
    pub(crate) fn repaired(&self) -> Option<Vec<u8>> {
        match &self.bytes {
            Cow::Borrowed(_) => None,
            Cow::Owned(repaired) => Some(repaired.clone()),
        }
    }
}

/// Maximum bytes checksummed in the search for a record when no sequence number is known.
const SEARCHED_BYTES_MAX: usize = 1 << 30;

/// Returns the sequence number of the first intact record at or after `offset`, for a file whose header is lost. Gives
/// up if the search becomes too expensive.
pub(crate) fn first_sequence(bytes: &[u8], offset: usize) -> Option<u64> {
    let mut left = SEARCHED_BYTES_MAX;
    for offset in offset..bytes.len() {
        let Some(header) = RecordHeader::decode(&bytes[offset..]) else {
            continue;
        };
        if intact_record(bytes, offset).is_some() {
            return Some(header.sequence);
        }
        // Count only checksummed bytes against the search limit. A candidate record that extends past the end of the
        // file was not checksummed.
        let len = header.payload_len as usize;
        if len <= bytes.len() - offset {
            left = left.checked_sub(len)?;
        }
    }
    None
}

/// Returns the header and end offset of the record at `offset`, if it is intact.
fn intact_record(bytes: &[u8], offset: usize) -> Option<(RecordHeader, usize)> {
    let header = RecordHeader::decode(bytes.get(offset..)?)?;
    let end = offset + RECORD_HEADER_BYTES + header.payload_len as usize;
    crc_matches(bytes.get(offset..end)?).then_some((header, end))
}

/// A saved position of a [`Records`] iterator.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    offset: usize,
    last_sequence: u64,
    damage_stats: DamageStats,
}

/// An iterator over the records of one file.
pub(crate) struct Records<'a> {
    bytes: &'a [u8],
    offset: usize,
    /// The previous record's sequence number. The next must be greater.
    last_sequence: u64,
    damage_stats: DamageStats,
    /// The number of preallocated zero bytes at the end.
    unused: usize,
}

impl<'a> Records<'a> {
    /// Reads `bytes` from `offset`, the end of the file header. Sequence numbers must be greater than `last_sequence`.
    pub(crate) fn new(bytes: &'a [u8], offset: usize, last_sequence: u64) -> Self {
        Self {
            bytes,
            offset: offset.min(bytes.len()),
            last_sequence,
            damage_stats: DamageStats::default(),
            unused: 0,
        }
    }

    /// Returns the current position, for [`Self::resume`].
    pub(crate) fn position(&self) -> Position {
        Position {
            offset: self.offset,
            last_sequence: self.last_sequence,
            damage_stats: self.damage_stats,
        }
    }

    /// Resumes from the position of another iterator over the same bytes.
    pub(crate) fn resume(bytes: &'a [u8], position: Position) -> Self {
        Self {
            damage_stats: position.damage_stats,
            ..Self::new(bytes, position.offset, position.last_sequence)
        }
    }

    /// Returns the damage found so far, which is complete after the last record.
    pub(crate) fn damage_stats(&self) -> DamageStats {
        self.damage_stats
    }

    /// Returns the end offset of the last good record, once iteration has finished.
    pub(crate) fn good_end(&self) -> usize {
        self.bytes.len() - self.unused - self.damage_stats.torn_bytes as usize
    }

    /// Returns the offset of the next record.
    pub(crate) fn offset(&self) -> usize {
        self.offset
    }

    /// Repairs or skips the invalid data at `offset`, and returns the next record.
    fn recover(&mut self) -> Option<Record<'a>> {
        let begin = self.offset;
        let rest = &self.bytes[begin..];
        let Some(last_nonzero) = rest.iter().rposition(|byte| *byte != 0) else {
            return self.end(begin);
        };
        let next = self.find_next(begin + 1);
        // If no intact record follows, attempt a repair only if the damaged record's stated length reaches the trailing
        // zeros. Anything else is a torn write.
        let fills = |end: &usize| *end > begin + last_nonzero;
        if let Some(end) = next.or_else(|| self.claimed_end(begin).filter(fills))
            && let Some(repaired) = repair::repair(&self.bytes[begin..end])
            && let Some(header) = RecordHeader::decode(&repaired).filter(|header| self.follows(header))
        {
            self.damage_stats.repaired += 1;
            return Some(self.accept(begin, end, header, Cow::Owned(repaired)));
        }
        match next {
            Some(next) => {
                self.damage_stats.gaps += 1;
                self.damage_stats.gap_bytes += (next - begin) as u64;
                self.offset = next;
                self.next()
            }
            None => {
                self.damage_stats.torn_bytes += last_nonzero as u64 + 1;
                self.end(begin + last_nonzero + 1)
            }
        }
    }

    /// Ends the iteration. Only zeros follow offset `unused`.
    fn end(&mut self, unused: usize) -> Option<Record<'a>> {
        self.unused = self.bytes.len() - unused;
        self.offset = self.bytes.len();
        None
    }

    /// Returns the offset of the next intact record at or after `from`.
    fn find_next(&self, from: usize) -> Option<usize> {
        // First try the offset given by the damaged record's length. That length is usually correct, and the record
        // there then skips exactly one sequence number.
        let follows = |end: &usize| {
            self.intact_record_at(*end)
                .is_some_and(|(header, _)| header.sequence == self.last_sequence + 2)
        };
        let claimed = self.claimed_end(self.offset).filter(follows);
        claimed.or_else(|| (from..self.bytes.len()).find(|&offset| self.intact_record_at(offset).is_some()))
    }

    fn claimed_end(&self, offset: usize) -> Option<usize> {
        let header = RecordHeader::decode(self.bytes.get(offset..)?)?;
        Some(offset + RECORD_HEADER_BYTES + header.payload_len as usize).filter(|&end| end <= self.bytes.len())
    }

    /// Returns the header and end offset of the record at `offset`, if it is intact and its sequence number is
    /// plausible.
    fn intact_record_at(&self, offset: usize) -> Option<(RecordHeader, usize)> {
        let header = RecordHeader::decode(self.bytes.get(offset..)?)?;
        match self.follows(&header) {
            true => intact_record(self.bytes, offset),
            false => None,
        }
    }

    fn follows(&self, header: &RecordHeader) -> bool {
        header.sequence > self.last_sequence && header.sequence - self.last_sequence <= SEQUENCE_STEP_MAX
    }

    fn accept(&mut self, begin: usize, end: usize, header: RecordHeader, bytes: Cow<'a, [u8]>) -> Record<'a> {
        self.offset = end;
        self.last_sequence = header.sequence;
        Record {
            header,
            bytes,
            offset: begin,
        }
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        if self.offset >= self.bytes.len() {
            return None;
        }
        match self.intact_record_at(self.offset) {
            Some((header, end)) => {
                let begin = self.offset;
                Some(self.accept(begin, end, header, Cow::Borrowed(&self.bytes[begin..end])))
            }
            None => self.recover(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::format::RecordKind;
    use proptest::prelude::*;

    fn file(payloads: &[Vec<u8>]) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut offsets) = (Vec::new(), Vec::new());
        for (index, payload) in payloads.iter().enumerate() {
            offsets.push(bytes.len());
            let header = RecordHeader::new(payload.len(), index as u64 + 1, RecordKind::Floats, 0);
            bytes.extend_from_slice(&header.encode(payload));
            bytes.extend_from_slice(payload);
        }
        (bytes, offsets)
    }

    fn walk(bytes: &[u8]) -> (Vec<(u64, Vec<u8>)>, DamageStats) {
        let mut records = Records::new(bytes, 0, 0);
        let found = records
            .by_ref()
            .map(|record| (record.header.sequence, record.payload().to_vec()))
            .collect();
        (found, records.damage_stats())
    }

    fn payloads() -> impl Strategy<Value = Vec<Vec<u8>>> {
        proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..60), 1..8)
    }

    proptest! {
        #[test]
        fn truncated_file_yields_all_complete_records(payloads in payloads()) {
            let (bytes, mut offsets) = file(&payloads);
            offsets.push(bytes.len());
            for cut in 0..=bytes.len() {
                let whole = offsets.iter().filter(|&&offset| offset <= cut).count() - 1;
                let (found, damage_stats) = walk(&bytes[..cut]);
                prop_assert_eq!(found.len(), whole);
                // Trailing zeros are indistinguishable from preallocation.
                let torn = &bytes[offsets[whole]..cut];
                let torn_len = torn.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
                prop_assert_eq!(damage_stats.torn_bytes as usize, torn_len);
                prop_assert_eq!((damage_stats.gaps, damage_stats.repaired), (0, 0));
            }
        }

        #[test]
        fn trailing_zeros_are_not_reported_as_damage(payloads in payloads(), zeros in 0..100usize, index in any::<usize>(), error in 1..=255u8) {
            let (mut bytes, offsets) = file(&payloads);
            let end = bytes.len();
            bytes.resize(end + zeros, 0);
            let mut records = Records::new(&bytes, 0, 0);
            prop_assert_eq!(records.by_ref().count(), payloads.len());
            prop_assert_eq!((records.damage_stats(), records.good_end()), (DamageStats::default(), end));
            // Tear the last record. It may still be intact if its own tail is zeros.
            let last = *offsets.last().unwrap();
            let cut = last + index % (end - last);
            let mut torn = bytes.clone();
            torn[cut..].fill(0);
            let mut records = Records::new(&torn, 0, 0);
            let found = records.by_ref().count();
            prop_assert!(found >= payloads.len() - 1);
            prop_assert_eq!(records.damage_stats().gaps, 0);
            if found < payloads.len() {
                prop_assert_eq!(records.good_end(), last);
            }
            // A corrupt byte in the last record is still repaired, unless it is in the length or the kind.
            let mut flipped = bytes.clone();
            let index = 4 + index % (end - last - 4);
            prop_assume!(index != 12);
            flipped[last + index] ^= error;
            let (found, damage_stats) = walk(&flipped);
            let expected: Vec<_> = (1..).zip(payloads.clone()).collect();
            prop_assert_eq!(found, expected);
            prop_assert_eq!((damage_stats.torn_bytes, damage_stats.gaps), (0, 0));
        }

        #[test]
        fn flipped_byte_is_repaired_unless_it_looks_like_a_torn_write(payloads in payloads(), index in any::<usize>(), error in 1..=255u8) {
            let (mut bytes, _) = file(&payloads);
            let index = index % bytes.len();
            bytes[index] ^= error;
            let (found, damage_stats) = walk(&bytes);
            let last = bytes.len() - RECORD_HEADER_BYTES - payloads.last().unwrap().len();
            if index < last || damage_stats.torn_bytes == 0 {
                let expected: Vec<_> = (1..).zip(payloads.clone()).collect();
                prop_assert_eq!(found, expected);
            } else {
                // A corrupt length in the last record is indistinguishable from a torn write.
                prop_assert_eq!(found.len(), payloads.len() - 1);
            }
        }

        #[test]
        fn corrupt_range_loses_only_the_records_it_overlaps(payloads in payloads(), at in any::<usize>(), len in 2..40usize) {
            let (mut bytes, offsets) = file(&payloads);
            let begin = at % bytes.len();
            let end = (begin + len).min(bytes.len());
            bytes[begin..end].iter_mut().for_each(|byte| *byte ^= 0x5a);
            let (found, _) = walk(&bytes);
            let mut boundaries = offsets.clone();
            boundaries.push(bytes.len());
            for (index, payload) in payloads.iter().enumerate() {
                if boundaries[index + 1] <= begin || boundaries[index] >= end {
                    prop_assert!(found.contains(&(index as u64 + 1, payload.clone())), "record {} is gone", index);
                }
            }
            for (sequence, payload) in found {
                prop_assert_eq!(&payload, &payloads[sequence as usize - 1]);
            }
        }

        #[test]
        fn reading_random_bytes_as_records_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
            walk(&bytes);
        }
    }
}
