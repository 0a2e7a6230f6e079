//! A block's tombstones: intervals of series that readers must skip until a compaction removes them.
//!
//! ```text
//! magic 01 30 BA 30 | version 1 | (series id (uvarint) | from (varint) | to (varint))* | CRC32C of the entries (4)
//! ```

use crate::{
    chunk::{put_uvarint, put_varint},
    cursor::Cursor,
};
use model::time::TimeRange;
use std::collections::BTreeMap;

const MAGIC: u32 = 0x0130_BA30;
const VERSION: u8 = 1;

/// Deleted intervals by series.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tombstones {
    /// Sorted, disjoint intervals by series ID.
    intervals: BTreeMap<u32, Vec<TimeRange>>,
}

/// An error parsing a tombstones file. The block must not be served, since its deletions are unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TombstonesError {
    /// The magic number or version is wrong, or the file is too short.
    #[error("not a version 1 tombstones file")]
    Header,
    /// The entries do not match the checksum.
    #[error("the tombstones fail their checksum")]
    Checksum,
    /// An entry is truncated or has an invalid series ID.
    #[error("a tombstone is truncated or names no series")]
    Entry,
}

impl Tombstones {
    /// Parses a tombstones file.
    pub fn read(bytes: &[u8]) -> Result<Self, TombstonesError> {
        let mut cursor = Cursor::new(bytes);
        if cursor.be32() != Some(MAGIC) || cursor.take(1) != Some(&[VERSION]) {
            return Err(TombstonesError::Header);
        }
        let len = cursor.remaining().checked_sub(4).ok_or(TombstonesError::Header)?;
        let entries = cursor.take(len).ok_or(TombstonesError::Header)?;
        if cursor.be32() != Some(crc32c::crc32c(entries)) {
            return Err(TombstonesError::Checksum);
        }
        let mut tombstones = Self::default();
        let mut cursor = Cursor::new(entries);
        while !cursor.is_empty() {
            let mut entry = || {
                let series = u32::try_from(cursor.uvarint()?).ok()?;
                Some((series, TimeRange::new(cursor.varint()?, cursor.varint()?)))
            };
            let (series, interval) = entry().ok_or(TombstonesError::Entry)?;
            tombstones.add(series, interval);
        }
        Ok(tombstones)
    }

    /// Serializes to the tombstones file format.
    pub fn write(&self) -> Vec<u8> {
        let mut entries = Vec::new();
        for (&series, intervals) in &self.intervals {
            for interval in intervals {
                put_uvarint(&mut entries, u64::from(series));
                put_varint(&mut entries, interval.min);
                put_varint(&mut entries, interval.max);
            }
        }
        let mut bytes = MAGIC.to_be_bytes().to_vec();
        bytes.push(VERSION);
        bytes.extend_from_slice(&entries);
        bytes.extend(crc32c::crc32c(&entries).to_be_bytes());
        bytes
    }

    /// Marks an interval of a series as deleted. Overlapping and adjacent intervals are merged.
    pub fn add(&mut self, series: u32, interval: TimeRange) {
        if interval.is_empty() {
            return;
        }
        add_interval(self.intervals.entry(series).or_default(), interval);
    }

    /// The deleted intervals of a series, ascending.
    pub fn of(&self, series: u32) -> &[TimeRange] {
        self.intervals.get(&series).map_or(&[], Vec::as_slice)
    }

    /// Returns whether all of `range` is deleted from the series.
    pub fn cover(&self, series: u32, range: TimeRange) -> bool {
        is_covered(range, self.of(series))
    }

    /// The series that have a deleted interval, ascending.
    pub(crate) fn series(&self) -> impl Iterator<Item = u32> {
        self.intervals.keys().copied()
    }

    /// Returns the total number of intervals.
    pub fn count(&self) -> usize {
        self.intervals.values().map(Vec::len).sum()
    }

    /// Whether nothing is deleted.
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }
}

/// Whether one of `intervals` contains all of `range`.
pub(crate) fn is_covered(range: TimeRange, intervals: &[TimeRange]) -> bool {
    let covers = |interval: &TimeRange| interval.min <= range.min && range.max <= interval.max;
    intervals.iter().any(covers)
}

/// Adds `interval` to the sorted, disjoint `intervals`, merging it with any that it overlaps or touches. An empty
/// interval is ignored.
pub fn add_interval(intervals: &mut Vec<TimeRange>, interval: TimeRange) {
    if interval.is_empty() {
        return;
    }
    let start = intervals.partition_point(|held| held.max.saturating_add(1) < interval.min);
    let end = intervals.partition_point(|held| held.min <= interval.max.saturating_add(1));
    let joined = intervals[start..end].iter().fold(interval, |joined, held| {
        TimeRange::new(joined.min.min(held.min), joined.max.max(held.max))
    });
    intervals.splice(start..end, [joined]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn overlapping_and_adjacent_intervals_are_merged() {
        let mut tombstones = Tombstones::default();
        for (min, max) in [(10, 20), (40, 50), (21, 25), (5, 4), (60, 60), (45, 70), (i64::MIN, -5)] {
            tombstones.add(7, TimeRange::new(min, max));
        }
        let expected = [
            TimeRange::new(i64::MIN, -5),
            TimeRange::new(10, 25),
            TimeRange::new(40, 70),
        ];
        assert_eq!(tombstones.of(7), expected);
        assert_eq!(tombstones.count(), 3);
        assert!(tombstones.of(8).is_empty());
    }

    proptest! {
        #[test]
        fn tombstones_round_trip_and_corruption_is_detected(
            entries in proptest::collection::vec((any::<u32>(), any::<i64>(), any::<i64>()), 0..20),
            flip in any::<usize>(),
        ) {
            let mut tombstones = Tombstones::default();
            for (series, a, b) in entries {
                tombstones.add(series, TimeRange::new(a.min(b), a.max(b)));
            }
            let bytes = tombstones.write();
            prop_assert_eq!(Tombstones::read(&bytes).unwrap(), tombstones);
            for end in 0..bytes.len() {
                prop_assert!(Tombstones::read(&bytes[..end]).is_err());
            }
            let mut broken = bytes.clone();
            broken[flip / 8 % bytes.len()] ^= 1 << (flip % 8);
            prop_assert!(Tombstones::read(&broken).is_err());
        }
    }
}
