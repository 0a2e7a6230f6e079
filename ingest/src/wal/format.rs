//! The framing of segments and records, shared by the writer and the reader.
//! See `docs/internals/wal-format.md` for the layout.

use crate::codec::{Cursor, Damage};
use xxhash_rust::xxh3::xxh3_64;

/// The magic bytes of a segment. The last byte is the format version.
const SEGMENT_MAGIC: [u8; 8] = *b"NTHXWAL1";

/// The magic bytes of a checkpoint.
const CHECKPOINT_MAGIC: [u8; 8] = *b"NTHXIMG1";

/// The magic bytes of a checkpoint's parity file.
const PARITY_MAGIC: [u8; 8] = *b"NTHXPAR1";

/// The size of the header of a segment or checkpoint.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 40;

/// The size of a record's header.
pub(crate) const RECORD_HEADER_BYTES: usize = 24;

/// The maximum length of a record's payload. A larger length is treated as corruption. Request size limits keep real
/// batches far below it.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 30;

/// The largest value of `RecordHeader::lag` that fits its 24 bits.
const LAG_MAX: u64 = 0xff_ffff;

/// The kind of a file in the WAL directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment,
    Checkpoint,
    /// The parity for repairing the checkpoint of the same number. It holds no records.
    Parity,
}

impl FileKind {
    /// Returns the magic bytes at the start of such a file.
    pub(crate) fn magic(self) -> [u8; 8] {
        match self {
            FileKind::Segment => SEGMENT_MAGIC,
            FileKind::Checkpoint => CHECKPOINT_MAGIC,
            FileKind::Parity => PARITY_MAGIC,
        }
    }

    fn extension(self) -> &'static str {
        match self {
            FileKind::Segment => ".wal",
            FileKind::Checkpoint => ".image",
            FileKind::Parity => ".parity",
        }
    }

    /// Returns the name of the file with this number.
    pub(crate) fn file_name(self, number: u64) -> String {
        format!("{number:08}{}", self.extension())
    }

    /// Parses the number from a file name of this kind.
    pub(crate) fn number_of(self, name: &str) -> Option<u64> {
        let digits = name.strip_suffix(self.extension())?;
        let plain = digits.len() >= 8 && digits.bytes().all(|byte| byte.is_ascii_digit());
        plain.then(|| digits.parse().ok()).flatten()
    }
}

/// The header of a segment or checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// The file's number, as in its name. A checkpoint has the number of the first segment that it does not cover.
    pub(crate) number: u64,
    /// The sequence number of the first record.
    pub(crate) first_sequence: u64,
    /// The valid length of the previous segment. Anything beyond it was never acknowledged or is repeated in this one.
    pub(crate) previous_end: u64,
    /// Whether floats are encoded against values in the previous segment. This happens when a write failed and the
    /// pending records moved to a new segment. All other segments are self-contained.
    pub(crate) continues: bool,
}

impl SegmentHeader {
    pub(crate) fn encode(&self, kind: FileKind) -> Vec<u8> {
        let mut out = Vec::with_capacity(SEGMENT_HEADER_BYTES);
        out.extend_from_slice(&kind.magic());
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.first_sequence.to_le_bytes());
        out.extend_from_slice(&self.previous_end.to_le_bytes());
        out.extend_from_slice(&u32::from(self.continues).to_le_bytes());
        out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
        out
    }

    pub(crate) fn decode(kind: FileKind, bytes: &[u8]) -> Result<Self, Damage> {
        let mut cursor = Cursor::new(bytes);
        if cursor.array::<8>()? != kind.magic() {
            return Err(Damage("not a WAL segment of a known version"));
        }
        let header = Self {
            number: cursor.u64()?,
            first_sequence: cursor.u64()?,
            previous_end: cursor.u64()?,
            continues: cursor.u32()? & 1 == 1,
        };
        if cursor.u32()? != crc32c::crc32c(&bytes[..SEGMENT_HEADER_BYTES - 4]) {
            return Err(Damage("the segment's header does not match its checksum"));
        }
        Ok(header)
    }
}

impl SegmentHeader {
    /// Repairs a header with one corrupt byte, or returns `None` for other damage. `number` comes from the file name.
    pub(crate) fn repair(kind: FileKind, number: u64, bytes: &[u8]) -> Option<Self> {
        let mut header: [u8; SEGMENT_HEADER_BYTES] = *bytes.first_chunk()?;
        for index in 0..SEGMENT_HEADER_BYTES {
            let was = header[index];
            for byte in 0..=u8::MAX {
                header[index] = byte;
                // One of the roughly 10,000 candidates (40 bytes times 256 values) may match the checksum by chance, so
                // the file number must match too.
                if let Ok(found) = Self::decode(kind, &header)
                    && found.number == number
                {
                    return Some(found);
                }
            }
            header[index] = was;
        }
        None
    }
}

/// The kind of a record. The values are part of the format and are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordKind {
    /// New series: tenant, numbers, labels.
    Series = 1,
    /// In-order floats.
    Floats = 2,
    /// Metadata of metric families.
    Metadata = 3,
    /// Native histograms.
    Histograms = 4,
    /// Exemplars.
    Exemplars = 5,
    /// A deletion by selectors and time range.
    Tombstones = 6,
    /// Out-of-order samples and backfill.
    OutOfOrder = 7,
    /// [`Self::Floats`] and their start timestamps.
    StartedFloats = 8,
    /// Histograms with start timestamps, encoded like [`Self::OutOfOrder`].
    StartedHistograms = 9,
    /// Checkpoint only: the encoded `CheckpointSummary`.
    CheckpointSummary = 32,
    /// Checkpoint only: the state and chunks of series.
    CheckpointSeries = 33,
    /// Checkpoint only: the last samples of series that were dropped from the head.
    CheckpointEnds = 34,
}

impl RecordKind {
    fn of(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Series,
            2 => Self::Floats,
            3 => Self::Metadata,
            4 => Self::Histograms,
            5 => Self::Exemplars,
            6 => Self::Tombstones,
            7 => Self::OutOfOrder,
            8 => Self::StartedFloats,
            9 => Self::StartedHistograms,
            32 => Self::CheckpointSummary,
            33 => Self::CheckpointSeries,
            34 => Self::CheckpointEnds,
            _ => return None,
        })
    }
}

/// A record's header, without its two checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) payload_len: u32,
    /// The record's number, counted across all segments.
    pub(crate) sequence: u64,
    pub(crate) kind: RecordKind,
    /// The distance to the last record known to be durable when this one was encoded: everything up to `sequence - lag`
    /// was on disk. `0xffffff` means that far or further.
    pub(crate) lag: u32,
}

impl RecordHeader {
    /// Creates a record header. Its `lag` is the distance from `durable` to `sequence`, capped at `LAG_MAX`.
    pub(crate) fn new(payload_len: usize, sequence: u64, kind: RecordKind, durable: u64) -> Self {
        let lag = sequence.saturating_sub(durable).min(LAG_MAX) as u32;
        Self {
            payload_len: payload_len as u32,
            sequence,
            kind,
            lag,
        }
    }

    /// Creates the header of a series record that repeats an earlier one.
    pub(crate) fn of_repeat(payload_len: usize, sequence: u64) -> Self {
        Self {
            lag: LAG_MAX as u32,
            ..Self::new(payload_len, sequence, RecordKind::Series, 0)
        }
    }

    /// Returns whether this series record may repeat an earlier one.
    pub(crate) fn may_be_repeat(&self) -> bool {
        u64::from(self.lag) == LAG_MAX
    }

    /// Returns the highest sequence number that this record proves to be durable.
    pub(crate) fn proves_durable(&self) -> u64 {
        if u64::from(self.lag) == LAG_MAX {
            0
        } else {
            self.sequence.saturating_sub(u64::from(self.lag))
        }
    }

    /// Encodes the header with the checksums for `payload`.
    pub(crate) fn encode(&self, payload: &[u8]) -> [u8; RECORD_HEADER_BYTES] {
        let mut out = [0; RECORD_HEADER_BYTES];
        out[0..4].copy_from_slice(&self.payload_len.to_le_bytes());
        out[4..12].copy_from_slice(&self.sequence.to_le_bytes());
        out[12] = self.kind as u8;
        out[13..16].copy_from_slice(&self.lag.to_le_bytes()[..3]);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&out[..16]), payload);
        out[16..20].copy_from_slice(&crc.to_le_bytes());
        let second = second_check(&out[..16], payload);
        out[20..24].copy_from_slice(&second.to_le_bytes());
        out
    }

    /// Decodes the fields without verifying the checksums. Returns `None` if they are invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(bytes.get(..16)?);
        let payload_len = cursor.u32().ok()?;
        let sequence = cursor.u64().ok()?;
        let [kind, low, middle, high] = cursor.array().ok()?;
        let kind = RecordKind::of(kind)?;
        if payload_len as usize > PAYLOAD_BYTES_MAX {
            return None;
        }
        Some(Self {
            payload_len,
            sequence,
            kind,
            lag: u32::from_le_bytes([low, middle, high, 0]),
        })
    }
}

/// Computes the second checksum, which is independent of the CRC and confirms repairs.
pub(crate) fn second_check(head: &[u8], payload: &[u8]) -> u32 {
    (xxh3_64(payload) ^ xxh3_64(head).rotate_left(32)) as u32
}

/// Returns whether `record` (exactly header and payload) matches its CRC.
pub(crate) fn crc_matches(record: &[u8]) -> bool {
    stored(record, 16) == Some(computed_crc(record))
}

/// Returns whether `record` matches its second checksum.
pub(crate) fn second_matches(record: &[u8]) -> bool {
    record.len() >= RECORD_HEADER_BYTES
        && stored(record, 20) == Some(second_check(&record[..16], &record[RECORD_HEADER_BYTES..]))
}

/// Computes the CRC of `record`, which must be at least a header long.
pub(crate) fn computed_crc(record: &[u8]) -> u32 {
    let head = record.get(..16).unwrap_or_default();
    let payload = record.get(RECORD_HEADER_BYTES..).unwrap_or_default();
    crc32c::crc32c_append(crc32c::crc32c(head), payload)
}

/// Reads the `u32` at `offset` in the record's header.
pub(crate) fn stored(record: &[u8], offset: usize) -> Option<u32> {
    let bytes = record.get(offset..offset + 4)?;
    Some(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_header_round_trips_and_repairs_one_bit_flip() {
        let header = SegmentHeader {
            number: 7,
            first_sequence: 100,
            previous_end: 4096,
            continues: true,
        };
        let bytes = header.encode(FileKind::Segment);
        assert_eq!(bytes.len(), SEGMENT_HEADER_BYTES);
        assert_eq!(SegmentHeader::decode(FileKind::Segment, &bytes), Ok(header));
        assert!(SegmentHeader::decode(FileKind::Checkpoint, &bytes).is_err());
        for bit in 0..bytes.len() * 8 {
            let mut broken = bytes.clone();
            broken[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(FileKind::Segment, &broken).is_err(), "bit {bit}");
            assert_eq!(SegmentHeader::repair(FileKind::Segment, 7, &broken), Some(header));
            broken[(bit / 8 + 5) % SEGMENT_HEADER_BYTES] ^= 0x11;
            assert_eq!(SegmentHeader::repair(FileKind::Segment, 7, &broken), None);
        }
    }

    #[test]
    fn record_header_encodes_the_last_durable_sequence_number() {
        let header = RecordHeader::new(10, 1000, RecordKind::Floats, 990);
        assert_eq!(header.proves_durable(), 990);
        let decoded = RecordHeader::decode(&header.encode(&[0; 10])).unwrap();
        assert_eq!(decoded, header);
        let saturated = RecordHeader::new(10, u64::MAX, RecordKind::Floats, 5);
        assert_eq!(saturated.proves_durable(), 0);
    }

    #[test]
    fn file_names_are_formatted_and_parsed() {
        assert_eq!(FileKind::Segment.file_name(12), "00000012.wal");
        assert_eq!(FileKind::Segment.number_of("00000012.wal"), Some(12));
        assert_eq!(FileKind::Segment.number_of("123456789.wal"), Some(123_456_789));
        for name in [
            "12.wal",
            "00000012.tmp",
            "0000001x.wal",
            "+0000012.wal",
            "00000012.image",
        ] {
            assert_eq!(FileKind::Segment.number_of(name), None, "{name}");
        }
    }
}
