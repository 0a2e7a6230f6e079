//! Several strings packed into one reference-counted allocation.

use crate::cpu::prefetch::prefetch_lines;
use triomphe::ThinArc;

/// Several strings in one allocation, stored as their count, their end offsets, and their concatenated bytes
/// zero-padded to a whole word.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Packed(ThinArc<usize, u32>);

impl Packed {
    /// Packs `count` strings (at least one) with a total of `len` bytes. `write` gets zeroed buffers to fill with the
    /// strings' end offsets and their bytes. Returns `None` unless every string is valid UTF-8 and the last one ends at
    /// `len`.
    pub(super) fn build(count: usize, len: usize, write: impl FnOnce(&mut [u32], &mut [u8])) -> Option<Self> {
        let words = count + len.div_ceil(size_of::<u32>());
        let (mut stack, mut heap) = ([0; 128], Vec::new());
        let words = match stack.get_mut(..words) {
            Some(words) => words,
            None => {
                heap.resize(words, 0);
                &mut heap[..]
            }
        };
        let (ends, text) = words.split_at_mut(count);
        write(ends, &mut bytemuck::cast_slice_mut(text)[..len]);
        are_valid_strings(ends, text, len).then(|| Self(ThinArc::from_header_and_slice(count, words)))
    }

    /// Prefetches a typical length, because reading the real one would wait for memory.
    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch_lines(self.0.heap_ptr().cast(), 4);
    }

    /// Returns the concatenated strings and their end offsets.
    #[inline]
    #[expect(
        unsafe_code,
        reason = "checking the text each time would take longer than what is done with it"
    )]
    pub(super) fn parts(&self) -> (&str, &[u32]) {
        let (ends, text) = self.0.slice.split_at(self.0.header.header);
        let text = &bytemuck::cast_slice(text)[..ends.last().map_or(0, |end| *end as usize)];
        // SAFETY: `build` is the only constructor, and it has validated the bytes as UTF-8.
        (unsafe { std::str::from_utf8_unchecked(text) }, ends)
    }
}

/// Returns whether `ends` splits the first `len` bytes of `words` into valid UTF-8 strings, the last ending at `len`.
fn are_valid_strings(ends: &[u32], words: &[u32], len: usize) -> bool {
    if ends.last().is_none_or(|end| *end as usize != len) {
        return false;
    }
    // Fast path for ASCII, where every offset is a character boundary.
    if words.iter().fold(0, |bits, word| bits | word) & 0x8080_8080 == 0 {
        return true;
    }
    // Each string must end on a character boundary.
    let is_whole = |text: &str| ends.iter().all(|end| text.is_char_boundary(*end as usize));
    std::str::from_utf8(&bytemuck::cast_slice(words)[..len]).is_ok_and(is_whole)
}
