//! The WAL records of Prometheus: series, floats, all histogram types, tombstones and the replay limit. Exemplars,
//! metadata and mmap markers are skipped.

use crate::cursor::Cursor;
use model::{
    histogram::{Histogram, ResetHint, Span},
    label::{Labels, escape_invalid_utf8},
    time::{TimeRange, Timestamp},
};
use std::borrow::Cow;

/// Schema of histograms with custom bounds.
const CUSTOM_BOUNDS: i32 = -53;

/// One decoded item of a record.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Entry {
    Series {
        reference: u64,
        labels: Labels,
    },
    Float {
        reference: u64,
        at: Timestamp,
        start: Timestamp,
        value: f64,
    },
    Histogram {
        reference: u64,
        at: Timestamp,
        start: Timestamp,
        histogram: Box<Histogram>,
    },
    Tombstone {
        reference: u64,
        range: TimeRange,
    },
    /// The time up to which the WAL was truncated. It is the first record of a checkpoint.
    ReplayLimit(Timestamp),
}

/// Why a record was not fully decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordError {
    /// The record is truncated or invalid. The entries before the damage were visited.
    Damaged,
    /// The record's type is not needed for an import.
    Skipped,
    /// The record has this unknown type and may hold samples.
    Unknown(u8),
}

/// Calls `visit` for each entry of a record.
pub(super) fn read_record(record: &[u8], mut visit: impl FnMut(Entry)) -> Result<(), RecordError> {
    let (&kind, body) = record.split_first().ok_or(RecordError::Damaged)?;
    let mut cursor = Cursor::new(body);
    let read = match kind {
        1 => series(&mut cursor, &mut visit),
        2 => samples(&mut cursor, Header::First, &mut visit, float),
        3 => tombstones(&mut cursor, &mut visit),
        7 | 9 => samples(&mut cursor, Header::First, &mut visit, integer_histogram),
        8 | 10 => samples(&mut cursor, Header::First, &mut visit, float_histogram),
        11 => samples(&mut cursor, Header::Previous, &mut visit, float),
        12 => samples(&mut cursor, Header::Previous, &mut visit, integer_histogram),
        13 => samples(&mut cursor, Header::Previous, &mut visit, float_histogram),
        14 => replay_limit(&mut cursor, &mut visit),
        4..=6 => return Err(RecordError::Skipped),
        _ => return Err(RecordError::Unknown(kind)),
    };
    read.ok_or(RecordError::Damaged)
}

fn text<'a>(cursor: &mut Cursor<'a>) -> Option<Cow<'a, str>> {
    cursor.counted().map(escape_invalid_utf8)
}

fn series(cursor: &mut Cursor<'_>, visit: &mut impl FnMut(Entry)) -> Option<()> {
    while !cursor.is_empty() {
        let reference = cursor.be64()?;
        let count = cursor.uvarint()?;
        let mut pairs = Vec::new();
        for _ in 0..count {
            pairs.push((text(cursor)?, text(cursor)?));
        }
        let labels = Labels::new(pairs).ok()?;
        visit(Entry::Series { reference, labels });
    }
    Some(())
}

fn tombstones(cursor: &mut Cursor<'_>, visit: &mut impl FnMut(Entry)) -> Option<()> {
    while !cursor.is_empty() {
        let reference = cursor.be64()?;
        let range = TimeRange::new(cursor.varint()?, cursor.varint()?);
        visit(Entry::Tombstone { reference, range });
    }
    Some(())
}

fn replay_limit(cursor: &mut Cursor<'_>, visit: &mut impl FnMut(Entry)) -> Option<()> {
    let limit = cursor.be64()? as Timestamp;
    cursor.is_empty().then(|| visit(Entry::ReplayLimit(limit)))
}

/// How the samples of a record are delta-encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Header {
    /// Version 1: relative to a base series reference and timestamp at the start of the record.
    First,
    /// Version 2: series references are relative to the previous sample, and samples have start timestamps.
    Previous,
}

/// The series, timestamp and start timestamp of a sample.
type SampleKey = (u64, Timestamp, Timestamp);

fn samples(
    cursor: &mut Cursor<'_>,
    header: Header,
    visit: &mut impl FnMut(Entry),
    value: impl Fn(&mut Cursor<'_>, SampleKey) -> Option<Entry>,
) -> Option<()> {
    if cursor.is_empty() {
        return Some(());
    }
    if header == Header::First {
        let (first, begin) = (cursor.be64()?, cursor.be64()? as i64);
        while !cursor.is_empty() {
            let reference = first.wrapping_add(cursor.varint()? as u64);
            let at = begin.wrapping_add(cursor.varint()?);
            visit(value(cursor, (reference, at, 0))?);
        }
        return Some(());
    }
    let mut reference = cursor.varint()? as u64;
    let begin = cursor.varint()?;
    let first_start = cursor.varint()?;
    let mut start = first_start;
    visit(value(cursor, (reference, begin, start))?);
    while !cursor.is_empty() {
        reference = reference.wrapping_add(cursor.varint()? as u64);
        let at = begin.wrapping_add(cursor.varint()?);
        start = match cursor.take(1)? {
            [0] => 0,
            [1] => start,
            [2] => first_start.wrapping_add(cursor.varint()?),
            _ => return None,
        };
        visit(value(cursor, (reference, at, start))?);
    }
    Some(())
}

fn number(cursor: &mut Cursor<'_>) -> Option<f64> {
    cursor.be64().map(f64::from_bits)
}

fn float(cursor: &mut Cursor<'_>, (reference, at, start): SampleKey) -> Option<Entry> {
    let value = number(cursor)?;
    Some(Entry::Float {
        reference,
        at,
        start,
        value,
    })
}

fn integer_histogram(cursor: &mut Cursor<'_>, key: SampleKey) -> Option<Entry> {
    histogram(cursor, key, true)
}

fn float_histogram(cursor: &mut Cursor<'_>, key: SampleKey) -> Option<Entry> {
    histogram(cursor, key, false)
}

fn histogram(cursor: &mut Cursor<'_>, (reference, at, start): SampleKey, integer: bool) -> Option<Entry> {
    let reset_hint = match cursor.take(1)? {
        [1] => ResetHint::Reset,
        [2] => ResetHint::NotReset,
        [3] => ResetHint::Gauge,
        _ => ResetHint::Unknown,
    };
    let count = |cursor: &mut Cursor<'_>| match integer {
        true => cursor.uvarint().map(|count| count as f64),
        false => number(cursor),
    };
    let mut histogram = Histogram {
        integer,
        reset_hint,
        schema: i32::try_from(cursor.varint()?).ok()?,
        zero_threshold: number(cursor)?,
        zero_count: count(cursor)?,
        count: count(cursor)?,
        sum: number(cursor)?,
        ..Histogram::default()
    };
    histogram.positive_spans = spans(cursor)?;
    histogram.negative_spans = spans(cursor)?;
    histogram.positive_buckets = buckets(cursor, integer)?;
    histogram.negative_buckets = buckets(cursor, integer)?;
    if histogram.schema == CUSTOM_BOUNDS {
        let bounds = bounded(cursor, 8)?;
        histogram.custom_values = (0..bounds).map(|_| number(cursor)).collect::<Option<_>>()?;
    }
    Some(Entry::Histogram {
        reference,
        at,
        start,
        histogram: Box::new(histogram),
    })
}

/// Reads a count of items that take at least `bytes_min` bytes each. Rejects a count that cannot fit in the remaining
/// input.
fn bounded(cursor: &mut Cursor<'_>, bytes_min: usize) -> Option<usize> {
    let count = usize::try_from(cursor.uvarint()?).ok()?;
    (count <= cursor.remaining() / bytes_min).then_some(count)
}

fn spans(cursor: &mut Cursor<'_>) -> Option<Vec<Span>> {
    let count = bounded(cursor, 2)?;
    let mut span = || {
        Some(Span {
            offset: i32::try_from(cursor.varint()?).ok()?,
            length: u32::try_from(cursor.uvarint()?).ok()?,
        })
    };
    (0..count).map(|_| span()).collect()
}

/// Reads bucket counts. Integer counts are stored as deltas from the preceding bucket.
fn buckets(cursor: &mut Cursor<'_>, integer: bool) -> Option<Vec<f64>> {
    if !integer {
        let count = bounded(cursor, 8)?;
        return (0..count).map(|_| number(cursor)).collect();
    }
    let (count, mut held) = (bounded(cursor, 1)?, 0i64);
    let mut bucket = || {
        held = held.wrapping_add(cursor.varint()?);
        Some(held as f64)
    };
    (0..count).map(|_| bucket()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::put_varint;
    use proptest::prelude::*;

    fn read(record: &[u8]) -> (Vec<Entry>, Result<(), RecordError>) {
        let mut all = Vec::new();
        let result = read_record(record, |entry| all.push(entry));
        (all, result)
    }

    #[test]
    fn version_1_and_version_2_float_sample_records_are_decoded() {
        let mut first = vec![2];
        first.extend(9u64.to_be_bytes());
        first.extend(1000i64.to_be_bytes());
        let mut second = vec![11];
        for (index, (reference, at)) in [(9i64, 1000i64), (12, 1015), (4, 990)].into_iter().enumerate() {
            put_varint(&mut first, reference - 9);
            put_varint(&mut first, at - 1000);
            first.extend((index as f64).to_be_bytes());
            if index == 0 {
                [reference, at, 77]
                    .iter()
                    .for_each(|&number| put_varint(&mut second, number));
            } else {
                put_varint(&mut second, reference - [9, 9, 12][index]);
                put_varint(&mut second, at - 1000);
                second.push(index as u8);
                if index == 2 {
                    put_varint(&mut second, -3);
                }
            }
            second.extend((index as f64).to_be_bytes());
        }
        let expected = |starts: [Timestamp; 3]| {
            let samples = [(9, 1000, 0.0), (12, 1015, 1.0), (4, 990, 2.0)].into_iter().zip(starts);
            Vec::from_iter(samples.map(|((reference, at, value), start)| Entry::Float {
                reference,
                at,
                start,
                value,
            }))
        };
        assert_eq!(read(&first), (expected([0; 3]), Ok(())));
        assert_eq!(read(&second), (expected([77, 77, 74]), Ok(())));
        assert_eq!(read(&[200, 1, 2]).1, Err(RecordError::Unknown(200)));
        assert_eq!(read(&[6, 1, 2]).1, Err(RecordError::Skipped));
        assert_eq!(read(&[]).1, Err(RecordError::Damaged));
    }

    proptest! {
        #[test]
        fn arbitrary_records_never_panic(kind in 0u8..15, body in proptest::collection::vec(any::<u8>(), 0..400)) {
            let record: Vec<u8> = std::iter::once(kind).chain(body).collect();
            let _ = read(&record);
        }
    }

    #[test]
    fn label_value_that_is_not_utf8_is_escaped_and_the_rest_of_the_record_is_read() {
        let record = b"\x01\0\0\0\0\0\0\0\x01\x01\x01a\x01\xe9\0\0\0\0\0\0\0\x02\x01\x01a\x01b";
        let mut entries = Vec::new();
        assert_eq!(read_record(record, |entry| entries.push(entry)), Ok(()));
        let series = |reference, value: &[u8]| Entry::Series {
            reference,
            labels: Labels::new([("a", escape_invalid_utf8(value))]).unwrap(),
        };
        assert_eq!(entries, [series(1, b"\xe9"), series(2, b"b")]);
    }
}
