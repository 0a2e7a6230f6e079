//! Bit streams, most significant bit first, and the prefix-coded (varbit) integers of histogram and XOR2 chunks.
//!
//! Only the chunk codecs use this module. Reading past the end is an error rather than zero bits.

use super::ChunkError;
pub(crate) use crate::cursor::{put_uvarint, put_varint, zigzag};

/// Reads bits through a 64-bit window that is refilled with eight-byte loads.
#[derive(Debug, Clone, Copy)]
pub(super) struct BitReader<'a> {
    /// Bytes not yet counted in `valid`.
    rest: &'a [u8],
    /// The next bits, left-aligned. Bits past `valid` are either zero or a copy of the start of `rest`.
    window: u64,
    /// Number of valid bits in the bit buffer `window`, at most 63.
    valid: u32,
}

impl<'a> BitReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            window: 0,
            valid: 0,
        }
    }

    /// How many bits are left to read.
    pub(super) fn remaining(&self) -> usize {
        self.rest.len() * 8 + self.valid as usize
    }

    /// Refills the bit buffer `window` to at least 56 bits, or with all remaining input.
    #[inline(always)]
    pub(super) fn refill(&mut self) {
        if let Some(word) = self.rest.first_chunk::<8>() {
            self.window |= u64::from_be_bytes(*word) >> self.valid;
            let taken = (63 - self.valid) >> 3;
            self.rest = &self.rest[taken as usize..];
            self.valid += taken * 8;
        } else {
            *self = self.refilled_at_the_end();
        }
    }

    /// Refills from the last few bytes. Takes `self` by value so that hot loops can keep the reader in registers.
    #[cold]
    #[inline(never)]
    fn refilled_at_the_end(mut self) -> Self {
        while self.valid < 56 {
            let Some((&byte, rest)) = self.rest.split_first() else {
                break;
            };
            self.window |= u64::from(byte) << (56 - self.valid);
            self.rest = rest;
            self.valid += 8;
        }
        self
    }

    /// Refills the window if it has fewer than `bits` bits. Near the end of the input it may still have fewer.
    #[inline(always)]
    pub(super) fn prepare(&mut self, bits: u32) {
        if self.valid < bits {
            self.refill();
        }
    }

    /// The window: the next bits, left-aligned. Meaningful after [`Self::prepare`].
    #[inline(always)]
    pub(super) fn peek(&self) -> u64 {
        self.window
    }

    /// Consumes up to 56 peeked bits.
    #[inline(always)]
    pub(super) fn consume(&mut self, bits: u32) -> Result<(), ChunkError> {
        if bits > self.valid {
            return Err(ChunkError::Truncated);
        }
        self.window <<= bits;
        self.valid -= bits;
        Ok(())
    }

    /// Reads 1 to 64 bits as an unsigned integer.
    #[inline(always)]
    pub(super) fn read(&mut self, bits: u32) -> Result<u64, ChunkError> {
        if bits <= 56 {
            return self.read_narrow(bits);
        }
        // A refill guarantees only 56 bits, so read in two parts.
        let high = self.read_narrow(bits - 32)?;
        Ok(high << 32 | self.read_narrow(32)?)
    }

    #[inline(always)]
    fn read_narrow(&mut self, bits: u32) -> Result<u64, ChunkError> {
        self.prepare(bits);
        let value = self.window >> (64 - bits);
        self.consume(bits)?;
        Ok(value)
    }

    /// Reads one bit.
    #[inline(always)]
    pub(super) fn read_bit(&mut self) -> Result<bool, ChunkError> {
        Ok(self.read(1)? == 1)
    }

    /// Reads an unsigned LEB128 varint, which need not be byte-aligned.
    pub(super) fn read_uvarint(&mut self) -> Result<u64, ChunkError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.read(8)?;
            if shift == 63 && byte > 1 {
                break;
            }
            value |= (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(ChunkError::Malformed("a variable-length number has more than 64 bits"))
    }

    /// Reads a zigzag-encoded signed varint.
    pub(super) fn read_varint(&mut self) -> Result<i64, ChunkError> {
        let zigzag = self.read_uvarint()?;
        Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    /// Reads the unary prefix of a varbit integer and returns its payload width, which is 0 for the value zero.
    #[inline(always)]
    fn read_width(&mut self) -> Result<u32, ChunkError> {
        self.prepare(8);
        let ones = self.window.leading_ones().min(8);
        self.consume((ones + 1).min(8))?;
        Ok(WIDTHS[ones as usize])
    }

    /// Reads a signed varbit integer.
    #[inline(always)]
    pub(super) fn read_varbit_int(&mut self) -> Result<i64, ChunkError> {
        match self.read_width()? {
            0 => Ok(0),
            width => Ok(from_asymmetric(self.read(width)?, width)),
        }
    }

    /// Reads an unsigned varbit integer.
    #[inline(always)]
    pub(super) fn read_varbit_uint(&mut self) -> Result<u64, ChunkError> {
        match self.read_width()? {
            0 => Ok(0),
            width => self.read(width),
        }
    }
}

/// An XOR-encoded float with its own window of significant bits.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct XorField {
    pub(super) value: u64,
    leading: u32,
    trailing: u32,
}

impl XorField {
    pub(super) fn read_first(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        self.value = bits.read(64)?;
        Ok(())
    }

    pub(super) fn read_next(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        if !bits.read_bit()? {
            return Ok(());
        }
        let window_is_new = bits.read_bit()?;
        self.read_change(bits, window_is_new)
    }

    #[inline(always)]
    pub(super) fn read_change(&mut self, bits: &mut BitReader<'_>, window_is_new: bool) -> Result<(), ChunkError> {
        if window_is_new {
            self.leading = bits.read(5)? as u32;
            let significant = match bits.read(6)? {
                0 => 64,
                significant => significant as u32,
            };
            if self.leading + significant > 64 {
                return Err(ChunkError::Malformed("a window of value bits is wider than a value"));
            }
            self.trailing = 64 - self.leading - significant;
        }
        self.value ^= bits.read(64 - self.leading - self.trailing)? << self.trailing;
        Ok(())
    }

    pub(super) fn float(&self) -> f64 {
        f64::from_bits(self.value)
    }
}

/// Payload width of a varbit integer, indexed by the number of ones in its prefix.
const WIDTHS: [u32; 9] = [0, 3, 6, 9, 12, 18, 25, 56, 64];

/// Decodes `width` bits as an integer from -(2^(width-1) - 1) to 2^(width-1). Unlike in two's complement, the pattern
/// `10…0` is positive.
#[inline(always)]
pub(super) fn from_asymmetric(bits: u64, width: u32) -> i64 {
    if width == 64 {
        return bits as i64;
    }
    if bits > 1 << (width - 1) {
        bits.wrapping_sub(1 << width) as i64
    } else {
        bits as i64
    }
}

/// Returns whether `number` is in the range of [`from_asymmetric`]. `width` must be below 64.
#[inline(always)]
pub(super) fn fits_asymmetric(number: i64, width: u32) -> bool {
    let half = 1i64 << (width - 1);
    -half < number && number <= half
}

/// Appends bits to a growable buffer.
#[derive(Debug, Clone, Default)]
pub(super) struct BitWriter {
    bytes: Vec<u8>,
    /// Unused low bits of the last byte.
    free: u32,
}

impl BitWriter {
    /// Creates a writer that appends to `bytes`, starting at a byte boundary.
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, free: 0 }
    }

    /// Returns the bytes written. Unused bits of the last byte are zero.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the bytes written, for updating a fixed-width header in place.
    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Writes the low `count` (at most 64) bits of `value`, the highest first.
    pub(super) fn write(&mut self, value: u64, count: u32) {
        let mut left = count;
        while left > 0 {
            if self.free == 0 {
                self.bytes.push(0);
                self.free = 8;
            }
            let step = left.min(self.free);
            let part = (value >> (left - step)) & ((1 << step) - 1);
            if let Some(last) = self.bytes.last_mut() {
                *last |= (part << (self.free - step)) as u8;
            }
            self.free -= step;
            left -= step;
        }
    }

    /// Writes the 64 raw bits of a float.
    pub(super) fn write_float(&mut self, value: f64) {
        self.write(value.to_bits(), 64);
    }

    /// The counterpart of [`BitReader::read_varbit_int`].
    pub(super) fn write_varbit_int(&mut self, number: i64) {
        let ones = match number {
            0 => 0,
            _ => (1..8).find(|&ones| fits_asymmetric(number, WIDTHS[ones])).unwrap_or(8),
        };
        self.write_prefixed(number as u64, ones);
    }

    /// The counterpart of [`BitReader::read_varbit_uint`].
    pub(super) fn write_varbit_uint(&mut self, number: u64) {
        let ones = match number {
            0 => 0,
            _ => (1..8).find(|&ones| number >> WIDTHS[ones] == 0).unwrap_or(8),
        };
        self.write_prefixed(number, ones);
    }

    fn write_prefixed(&mut self, payload: u64, ones: usize) {
        let prefix = (1u64 << ones) - 1;
        // The longest prefix, eight ones, needs no terminating zero.
        if ones == 8 {
            self.write(prefix, 8)
        } else {
            self.write(prefix << 1, ones as u32 + 1)
        }
        self.write(payload, WIDTHS[ones]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn all_bit_widths_round_trip_and_reading_past_the_end_fails() {
        let mut writer = BitWriter::default();
        for width in 1..=64u32 {
            writer.write(u64::MAX / 3, width);
        }
        let bytes = writer.into_bytes();
        let mut reader = BitReader::new(&bytes);
        for width in 1..=64u32 {
            let mask = if width == 64 { u64::MAX } else { (1 << width) - 1 };
            assert_eq!(reader.read(width).unwrap(), (u64::MAX / 3) & mask, "width {width}");
        }
        assert!(reader.remaining() < 8);
        assert_eq!(reader.read(8), Err(ChunkError::Truncated));
    }

    #[test]
    fn varbit_integers_use_the_next_width_exactly_beyond_each_value_range() {
        // (number, bits used): 3 payload bits hold -3 to 4, 6 hold -31 to 32.
        for (number, bits) in [
            (0, 1),
            (1, 5),
            (4, 5),
            (-3, 5),
            (5, 9),
            (-4, 9),
            (32, 9),
            (-31, 9),
            (-32, 13),
            (33, 13),
        ] {
            let mut writer = BitWriter::default();
            writer.write_varbit_int(number);
            let used = writer.bytes.len() as u32 * 8 - writer.free;
            assert_eq!(used, bits, "{number}");
        }
        for (number, bits) in [(0, 1), (7, 5), (8, 9), (63, 9), (64, 13), (u64::MAX, 72)] {
            let mut writer = BitWriter::default();
            writer.write_varbit_uint(number);
            assert_eq!(writer.bytes.len() as u32 * 8 - writer.free, bits, "{number}");
        }
    }

    proptest! {
        #[test]
        fn varbit_and_varint_integers_round_trip(numbers in proptest::collection::vec((any::<i64>(), 0u32..64), 0..50)) {
            let mut writer = BitWriter::default();
            for &(number, shift) in &numbers {
                writer.write_varbit_int(number >> shift);
                writer.write_varbit_uint(number as u64 >> shift);
            }
            let mut bytes = Vec::new();
            for &(number, shift) in &numbers {
                put_varint(&mut bytes, number >> shift);
                put_uvarint(&mut bytes, number as u64 >> shift);
            }
            let bits = writer.into_bytes();
            let (mut reader, mut whole) = (BitReader::new(&bits), BitReader::new(&bytes));
            for &(number, shift) in &numbers {
                prop_assert_eq!(reader.read_varbit_int(), Ok(number >> shift));
                prop_assert_eq!(reader.read_varbit_uint(), Ok(number as u64 >> shift));
                prop_assert_eq!(whole.read_varint(), Ok(number >> shift));
                prop_assert_eq!(whole.read_uvarint(), Ok(number as u64 >> shift));
            }
        }
    }
}
