//! The symbol table of a remote write 2.0 request.
//!
//! A sender usually repeats the same table, byte for byte, at the next scrape. One hash over the whole table detects
//! that ([`SymbolTable::repeated`]). References then keep their meaning, so a series can be identified by the raw bytes
//! of its references. Symbols are hashed individually ([`SymbolTable::keys`]) only for new tables and unrecognised
//! series. That takes one hash per symbol and one multiplication per reference, about 500 instructions per sample.

use super::MalformedRequest;
use crate::series::cache::{Key, KeyHasher};
use model::error::ErrorKind;
use proto::remote_write::v2;
use std::sync::OnceLock;

/// The positions and hashes of a request's symbols. Reused for the next request.
#[derive(Debug, Default)]
pub(crate) struct SymbolTable {
    symbols: Vec<Symbol>,
    /// The end offset of the symbols in the body, or `None` if they are not contiguous.
    contiguous_end: Option<usize>,
    repeated: Option<Key>,
    /// The hash of each symbol, computed on demand.
    keys: OnceLock<Vec<Key>>,
    /// An empty buffer kept for reuse by `keys`.
    key_buffer: Vec<Key>,
}

#[derive(Debug, Clone, Copy)]
struct Symbol {
    start: u32,
    len: u32,
}

impl SymbolTable {
    pub(crate) fn clear(&mut self) {
        self.symbols.clear();
        self.contiguous_end = None;
        self.repeated = None;
        if let Some(mut keys) = self.keys.take() {
            keys.clear();
            self.key_buffer = keys;
        }
    }

    /// Returns the memory used by this request's symbols, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.symbols.len() * (size_of::<Symbol>() + size_of::<Key>())
    }

    pub(crate) fn retained_bytes(&self) -> usize {
        let keys = self.keys.get().map_or(self.key_buffer.capacity(), Vec::capacity);
        self.symbols.capacity() * size_of::<Symbol>() + keys * size_of::<Key>()
    }

    /// Reads the symbols of `body`. Fails if there are more than `max` or the first is not empty. `is_repeated` reports
    /// whether a table with the given key was seen before.
    pub(crate) fn read(
        &mut self,
        body: &[u8],
        hasher: &KeyHasher,
        max: usize,
        is_repeated: impl FnOnce(Key) -> bool,
    ) -> Result<(), MalformedRequest> {
        v2::symbols(body, |text| {
            let start = text.as_ptr().addr() - body.as_ptr().addr();
            if self.symbols.is_empty() {
                if !text.is_empty() {
                    return Err(MalformedRequest::new(
                        "symbols[0] of the request is not the empty string".to_owned(),
                    ));
                }
                self.contiguous_end = Some(start);
            } else if self.symbols.len() == max {
                return Err(MalformedRequest(
                    ErrorKind::TooLarge.because(format!("the request exceeds the limit of {max} symbols")),
                ));
            }
            self.push(start, text.len());
            Ok(())
        })?;
        if let (Some(first), Some(end)) = (self.symbols.first(), self.contiguous_end) {
            let key = hasher.key(&body[first.start as usize..end]);
            self.repeated = Some(key).filter(|key| is_repeated(*key));
        }
        if self.repeated.is_none() {
            let mut keys = std::mem::take(&mut self.key_buffer);
            keys.extend(self.symbols.iter().map(|symbol| hasher.key(symbol.text(body))));
            self.keys = OnceLock::from(keys);
        }
        Ok(())
    }

    fn push(&mut self, start: usize, len: usize) {
        if !self.symbols.is_empty() {
            // Symbols count as contiguous if only a one-byte tag and a minimal length varint lie between them. That gap
            // depends only on the second symbol's length.
            let head = 1 + len.checked_ilog2().unwrap_or(0) as usize / 7 + 1;
            self.contiguous_end = self
                .contiguous_end
                .filter(|end| end + head == start)
                .map(|_| start + len);
        }
        self.symbols.push(Symbol {
            start: start as u32,
            len: len as u32,
        });
    }

    /// Returns the length of the body's prefix that consists only of symbols.
    pub(crate) fn leading_bytes(&self) -> usize {
        // The first symbol is always empty. If it is also the body's first field, its text starts at offset 2, after a
        // tag and a zero length.
        let begins = self.symbols.first().is_some_and(|first| first.start == 2);
        self.contiguous_end.filter(|_| begins).unwrap_or(0)
    }

    /// Returns the key of the whole table, if the same table was seen before.
    #[inline]
    pub(crate) fn repeated(&self) -> Option<Key> {
        self.repeated
    }

    /// Returns the key of each symbol. `body` must be the body that the table was read from.
    #[inline]
    pub(crate) fn keys(&self, body: &[u8], hasher: &KeyHasher) -> &[Key] {
        self.keys.get_or_init(|| {
            self.symbols
                .iter()
                .map(|symbol| hasher.key(symbol.text(body)))
                .collect()
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.symbols.len()
    }

    pub(crate) fn text<'a>(&self, body: &'a [u8], number: u32) -> Option<&'a [u8]> {
        self.symbols.get(number as usize).map(|symbol| symbol.text(body))
    }
}

impl Symbol {
    #[inline]
    fn text(self, body: &[u8]) -> &[u8] {
        let (start, len) = (self.start as usize, self.len as usize);
        body.get(start..start + len).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::cache::testing::hasher;
    use proto::protobuf::put_bytes;

    /// Reads the symbol table of `body` and returns its key, or `None` if the symbols are not contiguous.
    fn table_key(body: &[u8]) -> Option<Key> {
        let (hasher, mut table) = (hasher(), SymbolTable::default());
        let mut seen_key = None;
        table
            .read(body, &hasher, 100, |key| seen_key.replace(key).is_none())
            .unwrap();
        assert_eq!(table.repeated(), seen_key, "it is believed that the table came before");
        table.clear();
        assert_eq!((table.len(), table.repeated()), (0, None));
        seen_key
    }

    fn body(symbols: &[&str], series: &[u8]) -> Vec<u8> {
        let mut body = Vec::new();
        symbols
            .iter()
            .for_each(|symbol| put_bytes(&mut body, 4, symbol.as_bytes()));
        put_bytes(&mut body, 5, series);
        body
    }

    #[test]
    fn table_key_depends_on_symbols_and_their_order() {
        let long = "x".repeat(200);
        let key = |symbols: &[&str]| table_key(&body(symbols, b"")).unwrap();
        let same = key(&["", "a", "bc", &long]);
        assert_eq!(key(&["", "a", "bc", &long]), same);
        assert_eq!(table_key(&body(&["", "a", "bc", &long], b"other series")), Some(same));
        for other in [
            &["", "ab", "c", &long][..],
            &["", "bc", "a", &long],
            &["", "a", "bc"],
            &[""],
        ] {
            assert_ne!(key(other), same, "{other:?}");
        }
    }

    #[test]
    fn symbol_table_that_is_fragmented_or_has_non_minimal_varints_gets_no_whole_table_hash() {
        let mut fragmented = body(&["", "a"], b"");
        put_bytes(&mut fragmented, 4, b"b");
        assert_eq!(table_key(&fragmented), None);
        // The second symbol's length is encoded as a non-minimal varint.
        assert_eq!(table_key(&[0x22, 0, 0x22, 0x81, 0x00, b'a']), None);
        assert_eq!(table_key(&[]), None);
    }

    #[test]
    fn symbol_hashes_are_the_same_whether_computed_eagerly_or_lazily() {
        let (hasher, body) = (hasher(), body(&["", "job", "node"], b""));
        for repeated in [false, true] {
            let mut table = SymbolTable::default();
            table.read(&body, &hasher, 3, |_| repeated).unwrap();
            let expected: Vec<Key> = ["", "job", "node"].map(|text| hasher.key(text.as_bytes())).to_vec();
            assert_eq!(table.keys(&body, &hasher), expected);
            assert_eq!(table.leading_bytes(), body.len() - 2, "all but the series");
            assert_eq!(table.text(&body, 2), Some(&b"node"[..]));
            assert_eq!(table.text(&body, 3), None);
        }
    }
}
