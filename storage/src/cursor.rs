//! Varints and a bounds-checked byte cursor, for block files, the WAL and the head checkpoint.
//!
//! `None` means that the bytes end too early or a number is too wide. The caller knows what it was reading and reports it.

/// Appends an unsigned LEB128 number.
#[inline]
pub fn put_uvarint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends a signed number: [`zigzag`], then LEB128.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, number: i64) {
    put_uvarint(out, zigzag(number));
}

/// Maps signed numbers to unsigned ones so that small magnitudes stay small.
#[inline]
pub fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)) as u64
}

/// A bounds-checked reader over a byte slice.
#[derive(Debug, Clone, Copy)]
pub struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    /// A cursor at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// A cursor that begins at byte `offset` of `bytes`.
    pub(crate) fn at(bytes: &'a [u8], offset: u64) -> Option<Self> {
        Some(Self {
            rest: bytes.get(usize::try_from(offset).ok()?..)?,
        })
    }

    /// How many bytes are left.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Whether no byte is left.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    /// The next `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*bytes)
    }

    pub(crate) fn be32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn be64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads an unsigned LEB128 varint of at most 64 bits.
    #[inline]
    pub fn uvarint(&mut self) -> Option<u64> {
        let (&first, rest) = self.rest.split_first()?;
        if first < 0x80 {
            self.rest = rest;
            return Some(u64::from(first));
        }
        self.long_uvarint()
    }

    #[inline]
    fn long_uvarint(&mut self) -> Option<u64> {
        let mut value = 0u64;
        for (index, &byte) in self.rest.iter().enumerate().take(10) {
            if index == 9 && byte > 1 {
                return None;
            }
            value |= u64::from(byte & 0x7f) << (index * 7);
            if byte < 0x80 {
                self.rest = &self.rest[index + 1..];
                return Some(value);
            }
        }
        None
    }

    /// Reads a uvarint that must not exceed `max`.
    pub(crate) fn count(&mut self, max: usize) -> Option<usize> {
        usize::try_from(self.uvarint()?).ok().filter(|count| *count <= max)
    }

    /// Reads a zigzag-encoded signed varint.
    #[inline]
    pub fn varint(&mut self) -> Option<i64> {
        let zigzag = self.uvarint()?;
        Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    /// Reads a byte string prefixed with its length as a uvarint.
    #[inline]
    pub fn counted(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.uvarint()?).ok()?;
        self.take(len)
    }
}

/// Reads a section made of a four-byte length, the content and a CRC32C. Returns the content and whether the checksum
/// matches.
pub(crate) fn checked_section(bytes: &[u8], offset: u64) -> Option<(&[u8], bool)> {
    let mut cursor = Cursor::at(bytes, offset)?;
    let len = cursor.be32()?;
    let content = cursor.take(len as usize)?;
    let sum = cursor.be32()?;
    Some((content, crc32c::crc32c(content) == sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_reads_values_and_consumes_nothing_when_input_is_truncated() {
        let mut cursor = Cursor::new(&[0x96, 0x01, 0x05, 3, b'a', b'b', b'c', 0, 0, 1, 0, 9]);
        assert_eq!(cursor.uvarint(), Some(150));
        assert_eq!(cursor.varint(), Some(-3));
        assert_eq!(cursor.counted(), Some(&b"abc"[..]));
        assert_eq!(cursor.be32(), Some(256));
        assert_eq!(cursor.be32(), None);
        assert_eq!(cursor.take(2), None);
        assert_eq!(cursor.remaining(), 1);
    }

    #[test]
    fn oversized_and_truncated_varints_are_rejected() {
        assert_eq!(Cursor::new(&[0xff; 10]).uvarint(), None);
        let max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        assert_eq!(Cursor::new(&max).uvarint(), Some(u64::MAX));
        assert_eq!(Cursor::new(&[0x80; 3]).uvarint(), None);
        assert_eq!(Cursor::new(&[0xff, 0xff, 0xff, 0xff, 0x0f]).counted(), None);
    }
}
