//! Encoding of numbers and strings in the WAL and checkpoints: little-endian, or LEB128 where small numbers are common.
//!
//! All decoding goes through [`Cursor`], which checks every length against the remaining bytes.

use storage::cursor;
pub(crate) use storage::cursor::{put_uvarint, put_varint, zigzag};

/// A decoding error: the data is inconsistent or truncated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Damage(pub(crate) &'static str);

/// Appends length-prefixed bytes.
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_uvarint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

const BAD_NUMBER: Damage = Damage("a number is truncated or too long");

/// [`cursor::Cursor`] with failures reported as [`Damage`].
#[derive(Debug, Clone)]
pub(crate) struct Cursor<'a>(cursor::Cursor<'a>);

impl<'a> Cursor<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(cursor::Cursor::new(bytes))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn u8(&mut self) -> Result<u8, Damage> {
        self.array().map(u8::from_le_bytes)
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Damage> {
        self.0.array().ok_or(BAD_NUMBER)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Damage> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Damage> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    #[inline]
    pub(crate) fn uvarint(&mut self) -> Result<u64, Damage> {
        self.0.uvarint().ok_or(BAD_NUMBER)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<i64, Damage> {
        self.0.varint().ok_or(BAD_NUMBER)
    }

    /// Reads length-prefixed bytes.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Damage> {
        self.0.counted().ok_or(Damage("a length exceeds the remaining bytes"))
    }

    /// Reads a length-prefixed UTF-8 string.
    pub(crate) fn text(&mut self) -> Result<&'a str, Damage> {
        std::str::from_utf8(self.bytes()?).map_err(|_| Damage("a string is not UTF-8"))
    }

    /// Reads the count of the following elements, each at least `bytes_min` bytes long. An impossible count is rejected
    /// before memory is allocated for it.
    pub(crate) fn count(&mut self, bytes_min: usize) -> Result<usize, Damage> {
        let count = self.uvarint()?;
        if count > (self.0.remaining() / bytes_min.max(1)) as u64 {
            return Err(Damage("an element count exceeds the remaining data"));
        }
        Ok(count as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbers_and_strings_round_trip_and_detect_truncation(unsigned in any::<u64>(), signed in any::<i64>(), text in ".{0,20}") {
            let mut out = Vec::new();
            put_uvarint(&mut out, unsigned);
            put_varint(&mut out, signed);
            put_bytes(&mut out, text.as_bytes());
            for end in 0..out.len() {
                let mut short = Cursor::new(&out[..end]);
                prop_assert!(short.uvarint().is_err() || short.varint().is_err() || short.text().is_err());
            }
            let mut cursor = Cursor::new(&out);
            prop_assert_eq!(cursor.uvarint().unwrap(), unsigned);
            prop_assert_eq!(cursor.varint().unwrap(), signed);
            prop_assert_eq!(cursor.text().unwrap(), text);
            prop_assert!(cursor.is_empty());
        }
    }
}
