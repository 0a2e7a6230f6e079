//! A fast decoder of the snappy block format, which is the first cost of every remote write request.
//!
//! A body is an unpredictable sequence of short literals and copies, so branch mispredictions dominate a conventional
//! decoder. This one looks up each tag in a table, selects the input or the output as the source without a branch, and
//! always copies 64 bytes; the next element overwrites the excess. The load of the next tag overlaps with the copy.
//! Long literals, overlapping copies and the end of the body take the [slow path](Output::element).
//!
//! The format is specified in `format_description.txt` of google/snappy.

use model::cpu::with_cpu_features;
use std::hint::select_unpredictable;

/// Number of bytes that the fast path copies for every element. That is enough for any copy, and for any literal whose
/// length is stored in its tag.
const STRIDE: usize = 64;

/// Maximum size of an element header: the tag plus a four-byte length or offset.
const TAG_MAX: usize = 5;

/// The decoded tag of an element.
#[derive(Clone, Copy)]
struct Element {
    /// The bit mask that extracts a copy's offset from the four bytes after the tag.
    offset_mask: u32,
    /// The part of a copy's offset that is stored in the tag. Literals have no offset and use `STRIDE`, so that the
    /// fast path does not mistake them for overlapping copies.
    offset_base: u16,
    /// Number of output bytes that the element produces.
    len: u8,
    /// Number of input bytes that the element occupies, including its tag.
    size: u8,
}

/// Lookup table from a tag byte to its decoded form. Tags that always need the slow path get an offset below their
/// length, so that they fail the fast path's overlap check.
static ELEMENTS: [Element; 256] = {
    let mut elements = [Element {
        offset_mask: 0,
        offset_base: 0,
        len: STRIDE as u8,
        size: 0,
    }; 256];
    let mut tag = 0;
    while tag < 256 {
        let high = (tag >> 2) as u8;
        let (offset_mask, offset_base, len) = match tag & 3 {
            0 if high < 60 => (0, STRIDE as u16, high + 1),
            1 => (0xff, (tag as u16 >> 5) << 8, 4 + (high & 7)),
            2 => (0xffff, 0, high + 1),
            _ => (0, 0, STRIDE as u8),
        };
        elements[tag] = Element {
            offset_mask,
            offset_base,
            len,
            size: if tag & 3 == 0 {
                high.wrapping_add(2)
            } else {
                1 + (tag & 3) as u8
            },
        };
        tag += 1;
    }
    elements
};

/// Decompresses `elements`, the body after its length prefix, into `out`. Returns `None` if the input is corrupt or
/// does not fill `out` exactly; the contents of `out` are then unspecified.
pub(crate) fn decompress(elements: &[u8], out: &mut [u8]) -> Option<()> {
    // Use AVX2 if available: with its 32-byte registers, a copy takes half as many instructions.
    with_cpu_features(
        #[inline(always)]
        || fill(elements, out),
    )
}

/// Decompresses all elements into `out`.
#[inline(always)]
fn fill(mut elements: &[u8], out: &mut [u8]) -> Option<()> {
    // Number of bytes written to `out`.
    let mut len = 0usize;
    let mut tag = elements.first().copied().unwrap_or_default();
    while let Some(head) = elements.first_chunk::<{ STRIDE + TAG_MAX }>()
        && let Some(end) = len.checked_add(STRIDE).filter(|end| *end <= out.len())
    {
        let element = ELEMENTS[usize::from(tag)];
        let following = u32::from_le_bytes([head[1], head[2], head[3], head[4]]);
        let offset = (following & element.offset_mask) as usize + usize::from(element.offset_base);
        if offset < usize::from(element.len) || offset > len {
            (elements, len) = any_element(elements, out, len)?;
            tag = elements.first().copied().unwrap_or_default();
            continue;
        }
        let is_literal = tag & 3 == 0;
        let copied = out[len - offset..end].first_chunk::<STRIDE>()?;
        let literal = head[1..].first_chunk::<STRIDE>()?;
        let source = *select_unpredictable(is_literal, literal, copied);
        *out[len..end].first_chunk_mut::<STRIDE>()? = source;
        len += usize::from(element.len);
        let size = usize::from(element.size);
        tag = head[size];
        elements = &elements[size..];
    }
    while !elements.is_empty() {
        (elements, len) = any_element(elements, out, len)?;
    }
    (len == out.len()).then_some(())
}

/// Decompresses one element on the slow path, writing at offset `len`. Returns the remaining input and the new length.
#[cold]
#[inline(never)]
fn any_element<'e>(elements: &'e [u8], out: &mut [u8], len: usize) -> Option<(&'e [u8], usize)> {
    let mut output = Output { bytes: out, len };
    let rest = output.element(elements)?;
    Some((rest, output.len))
}

struct Output<'a> {
    bytes: &'a mut [u8],
    /// Number of bytes written.
    len: usize,
}

impl Output<'_> {
    /// Decompresses one element of any kind, and returns the remaining input.
    fn element<'e>(&mut self, elements: &'e [u8]) -> Option<&'e [u8]> {
        let (&tag, rest) = elements.split_first()?;
        let high = usize::from(tag >> 2);
        let number = |bytes: usize| {
            let (number, rest) = rest.split_at_checked(bytes)?;
            let value = number
                .iter()
                .rev()
                .fold(0, |value, &byte| value << 8 | usize::from(byte));
            Some((value, rest))
        };
        let (offset, len, rest) = match tag & 3 {
            0 => {
                let (len, rest) = if high < 60 { (high, rest) } else { number(high - 59)? };
                let (literal, rest) = rest.split_at_checked(len.checked_add(1)?)?;
                self.bytes
                    .get_mut(self.len..)?
                    .get_mut(..literal.len())?
                    .copy_from_slice(literal);
                self.len += literal.len();
                return Some(rest);
            }
            1 => {
                let (low, rest) = number(1)?;
                (usize::from(tag >> 5) << 8 | low, 4 + (high & 7), rest)
            }
            kind => {
                let (offset, rest) = number(if kind == 2 { 2 } else { 4 })?;
                (offset, high + 1, rest)
            }
        };
        let from = self.len.checked_sub(offset).filter(|_| offset > 0)?;
        let window = self.bytes.get_mut(from..self.len + len)?;
        // A copy may overlap its own output. The repeated pattern doubles in each iteration.
        let mut produced = offset;
        while produced < window.len() {
            let part = produced.min(window.len() - produced);
            window.copy_within(..part, produced);
            produced += part;
        }
        self.len += len;
        Some(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Decodes `elements` with the `snap` crate, as a reference.
    fn expected(elements: &[u8], len: usize) -> Option<Vec<u8>> {
        let mut body = Vec::new();
        let mut rest = len;
        while rest >= 0x80 {
            body.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        body.push(rest as u8);
        body.extend_from_slice(elements);
        snap::raw::Decoder::new().decompress_vec(&body).ok()
    }

    /// Compares both the CPU-dispatched and the baseline decoder with the reference.
    fn check(elements: &[u8], len: usize) {
        let expected = expected(elements, len);
        let mut out = vec![0xa5; len];
        assert_eq!(decompress(elements, &mut out).map(|()| &out), expected.as_ref());
        let mut out = vec![0x5a; len];
        let filled = fill(elements, &mut out);
        assert_eq!(filled.map(|()| &out), expected.as_ref());
    }

    /// Generates an element that is usually valid.
    fn element() -> impl Strategy<Value = Vec<u8>> {
        let literal = proptest::collection::vec(any::<u8>(), 1..=60).prop_map(|bytes| {
            let mut element = vec![(bytes.len() as u8 - 1) << 2];
            element.extend(bytes);
            element
        });
        let long = proptest::collection::vec(any::<u8>(), 1..=300).prop_map(|bytes| {
            let mut element = vec![61 << 2];
            element.extend((bytes.len() as u16 - 1).to_le_bytes());
            element.extend(bytes);
            element
        });
        let copy1 = (any::<u8>(), any::<u8>()).prop_map(|(tag, low)| vec![tag & 0x1c | 1, low]);
        let copy2 = (any::<u8>(), 0..2000u16).prop_map(|(tag, offset)| {
            let [low, high] = offset.to_le_bytes();
            vec![tag & 0xfc | 2, low, high]
        });
        let copy4 = (any::<u8>(), 0..2000u32).prop_map(|(tag, offset)| {
            let mut element = vec![tag | 3];
            element.extend(offset.to_le_bytes());
            element
        });
        prop_oneof![8 => literal, 2 => long, 8 => copy1, 8 => copy2, 1 => copy4]
    }

    /// Returns the decompressed length of valid elements.
    fn decoded_len(elements: &[Vec<u8>]) -> usize {
        let produced = elements.iter().map(|element| match element[0] & 3 {
            0 if element[0] >> 2 == 61 => element.len() - 3,
            0 => element.len() - 1,
            1 => 4 + usize::from(element[0] >> 2 & 7),
            _ => 1 + usize::from(element[0] >> 2),
        });
        produced.sum()
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_like_the_reference(elements in proptest::collection::vec(any::<u8>(), 0..400), len in 0..1000usize) {
            check(&elements, len);
        }

        #[test]
        fn generated_elements_decode_like_the_reference(
            first in proptest::collection::vec(any::<u8>(), 60),
            rows in proptest::collection::vec(element(), 0..200),
            wrong in prop_oneof![9 => Just(0usize), 1 => 0..3usize],
        ) {
            let mut elements = vec![[&[59 << 2], &first[..]].concat()];
            elements.extend(rows);
            let len = decoded_len(&elements);
            check(&elements.concat(), len + wrong);
            check(&elements.concat(), len.saturating_sub(wrong));
        }

        #[test]
        fn compressed_data_round_trips(words in proptest::collection::vec(0..40u32, 0..5000), cut in any::<proptest::sample::Index>()) {
            let body: Vec<u8> = words.iter().flat_map(|word| format!("word{word} {}", word * word).into_bytes()).collect();
            let wire = crate::compression::snappy(&body);
            let elements = &wire[wire.iter().take_while(|byte| **byte >= 0x80).count() + 1..];
            let mut out = vec![0; body.len()];
            prop_assert_eq!(decompress(elements, &mut out), Some(()));
            prop_assert_eq!(&out, &body);
            if !elements.is_empty() {
                check(&elements[..cut.index(elements.len())], body.len());
            }
        }
    }
}
