//! Label names and values from other systems that are not valid UTF-8.
//!
//! Thanos Receive stores any bytes. Replacing the invalid ones with U+FFFD would merge distinct series and reorder
//! indexes and StoreAPI streams, which are merged as they are read. This escape keeps both identity and order.

use std::{borrow::Cow, fmt::Write as _};

/// Returns valid UTF-8 unchanged. Other input becomes, in this order:
///
/// 1. its valid prefix,
/// 2. the greatest character that sorts before the rest, and U+10FFFF, which together fix the sort position,
/// 3. the rest, with each byte from `~` upwards written as `~XX`.
///
/// Results compare as the inputs do, unless an input contains the noncharacters U+10FFFE or U+10FFFF.
#[inline]
pub fn escape_invalid_utf8(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Cow::Borrowed(text),
        Err(error) => Cow::Owned(escape(bytes, error.valid_up_to())),
    }
}

#[cold]
fn escape(bytes: &[u8], valid_len: usize) -> String {
    let (valid, rest) = bytes.split_at(valid_len);
    let mut text = String::from_utf8_lossy(valid).into_owned();
    text.extend([greatest_char_before(rest), char::MAX]);
    for &byte in rest {
        if byte < b'~' {
            text.push(char::from(byte));
        } else {
            let _ = write!(text, "~{byte:02X}");
        }
    }
    text
}

/// Finds the greatest character below U+10FFFF whose UTF-8 encoding sorts before `bytes`, by binary search.
fn greatest_char_before(bytes: &[u8]) -> char {
    // Surrogate code points are not valid characters, so map them to U+D7FF, the character just before them.
    let character = |code| char::from_u32(code).unwrap_or('\u{D7FF}');
    let (mut low, mut high) = (0, u32::from(char::MAX));
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        if character(middle).encode_utf8(&mut [0; 4]).as_bytes() < bytes {
            low = middle;
        } else {
            high = middle;
        }
    }
    character(low)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_utf8_is_unchanged_and_invalid_bytes_are_escaped() {
        assert_eq!(escape_invalid_utf8("café~".as_bytes()), "café~");
        assert_eq!(escape_invalid_utf8(b"caf\xe9/~x"), "caf\u{8FFF}\u{10FFFF}~E9/~7Ex");
    }

    #[test]
    fn escaping_preserves_order_and_distinctness() {
        /// Checks, in ascending order, all strings of up to four bytes built from values at the edges of UTF-8's byte
        /// ranges and the escape character `~`.
        fn visit(bytes: &mut Vec<u8>, previous: &mut String) {
            for &byte in b"\0}~\x7f\x80\x90\x9f\xa0\xbf\xc0\xc2\xe0\xed\xef\xf0\xf4\xff" {
                bytes.push(byte);
                let text = escape_invalid_utf8(bytes).into_owned();
                assert!(*previous < text, "{bytes:x?}");
                *previous = text;
                if bytes.len() < 4 {
                    visit(bytes, previous);
                }
                bytes.pop();
            }
        }
        visit(&mut Vec::new(), &mut String::new());
    }
}
