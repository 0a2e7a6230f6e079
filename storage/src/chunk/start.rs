//! Start timestamps in XOR2 and histogram chunks: a header byte, and an integer after each affected sample.
//!
//! The header's top bit is set if the first sample's start is known. The other seven bits are the index of the first
//! sample whose start differs from the previous one, or 0 if none does. From that sample on, each is followed by the
//! change in the offset between the previous sample's timestamp and its own start.

use super::{ChunkError, bits::BitReader};
use model::time::Timestamp;

/// Masks the sample count in the first two bytes of a histogram chunk with start timestamps. The top two bits are the
/// counter reset header.
pub(super) const COUNT_MASK: u16 = 0x3fff;

/// Decodes the start timestamps of a chunk.
#[derive(Debug)]
pub(super) struct StartReader {
    first_known: bool,
    /// Index of the first sample whose start timestamp changes; 0 if none does.
    change: u16,
    /// Start timestamp of the sample read last; 0 if unknown.
    start: Timestamp,
    /// The previous sample's timestamp minus the start timestamp.
    distance: i64,
}

impl StartReader {
    /// Creates a reader from the header byte.
    pub(super) fn new(header: u8) -> Self {
        Self {
            first_known: header & 0x80 != 0,
            change: u16::from(header & 0x7f),
            start: 0,
            distance: 0,
        }
    }

    /// Creates a reader for a chunk without start timestamps; all starts are unknown.
    pub(super) fn absent() -> Self {
        Self::new(0)
    }

    /// Reads the start timestamp of sample `index`. `at` is that sample's timestamp, and `previous` is the preceding
    /// sample's.
    pub(super) fn read(
        &mut self,
        bits: &mut BitReader<'_>,
        index: u16,
        at: Timestamp,
        previous: Timestamp,
    ) -> Result<Timestamp, ChunkError> {
        if index == 0 {
            if self.first_known {
                self.start = at.wrapping_sub(bits.read_varint()?);
            }
        } else if self.change != 0 && index >= self.change {
            let step = bits.read_varbit_int()?;
            self.distance = if index == self.change {
                step
            } else {
                self.distance.wrapping_add(step)
            };
            self.start = previous.wrapping_sub(self.distance);
        }
        Ok(self.start)
    }
}
