//! Extracts the wanted byte ranges (runs) from a response and discards the gaps between them.

use bytes::Bytes;
use rustix::{
    buffer::spare_capacity,
    io::{pread, retry_on_intr},
};
use std::{fs::File, io, ops::Range, os::unix::fs::FileExt as _};

/// Longest gap between wanted ranges of a local file that is read and discarded. A system call costs about as much as
/// reading this many bytes.
const FILE_GAP_BYTES: u64 = 8 << 10;

/// Maximum size of one read that combines several short byte ranges of a local file.
const FILE_WINDOW_BYTES: u64 = 256 << 10;

/// The byte range from the start of the first of the ascending `runs` to the end of the last.
pub(super) fn span(runs: &[Range<u64>]) -> Range<u64> {
    let ends = runs.first().zip(runs.last());
    ends.map_or(0..0, |(first, last)| first.start..last.end)
}

/// The total length of `runs`.
pub(super) fn kept_bytes(runs: &[Range<u64>]) -> u64 {
    runs.iter().map(|run| run.end - run.start).sum()
}

/// Returns an empty buffer with room for `runs`.
pub(super) fn buffer_for(runs: &[Range<u64>]) -> Vec<u8> {
    Vec::with_capacity(kept_bytes(runs) as usize)
}

/// Receives the [`span`] of the wanted byte ranges piece by piece, and keeps only the bytes inside those ranges.
pub(super) struct Sieve<'a> {
    /// The wanted byte ranges that have not been fully received yet.
    runs: &'a [Range<u64>],
    /// The offset of the next byte.
    position: u64,
    kept: Vec<u8>,
}

impl<'a> Sieve<'a> {
    pub(super) fn new(runs: &'a [Range<u64>], buffer: Vec<u8>) -> Self {
        Self {
            runs,
            position: span(runs).start,
            kept: buffer,
        }
    }

    pub(super) fn push(&mut self, piece: &[u8]) {
        let (start, end) = (self.position, self.position + piece.len() as u64);
        while let Some(run) = self.runs.first().filter(|run| run.start < end) {
            let inside = (run.start.max(start) - start) as usize..(run.end.min(end) - start) as usize;
            self.kept.extend_from_slice(&piece[inside]);
            if run.end > end {
                break;
            }
            self.runs = &self.runs[1..];
        }
        self.position = end;
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the wanted byte ranges, concatenated.
    pub(super) fn finish(self) -> Bytes {
        self.kept.into()
    }
}

/// Reads the byte ranges `runs` of a local file and returns them concatenated. Long gaps between them are not read.
/// `buffer` must come from [`buffer_for`].
pub(super) fn read_file(file: &File, runs: &[Range<u64>], mut buffer: Vec<u8>) -> io::Result<Bytes> {
    if let [run] = runs {
        // Reading into spare capacity saves zeroing it.
        let length = (run.end - run.start) as usize;
        while buffer.len() < length {
            let position = run.start + buffer.len() as u64;
            if retry_on_intr(|| pread(file, spare_capacity(&mut buffer), position))? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        buffer.truncate(length);
        return Ok(buffer.into());
    }
    let (mut sieve, mut window) = (Sieve::new(runs, buffer), Vec::new());
    for near in runs.chunk_by(|a, b| b.start - a.end <= FILE_GAP_BYTES) {
        let range = span(near);
        sieve.position = range.start;
        while sieve.position < range.end {
            let length = (range.end - sieve.position).min(FILE_WINDOW_BYTES) as usize;
            window.resize(window.len().max(length), 0);
            file.read_exact_at(&mut window[..length], sieve.position)?;
            sieve.push(&window[..length]);
        }
    }
    Ok(sieve.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};
    use std::io::Write as _;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn response_streams_and_local_files_yield_exactly_the_wanted_byte_ranges(
            sizes in vec((1u64..12_000, 0u64..40_000), 1..20),
            piece in 1usize..50_000,
        ) {
            let mut end = 0;
            let runs = Vec::from_iter(sizes.iter().map(|(gap, length)| {
                end += gap + length;
                end - length..end
            }));
            let content = Vec::from_iter((0..end).map(|offset| (offset % 251) as u8));
            let part = |range: &Range<u64>| &content[range.start as usize..range.end as usize];
            let expected = Vec::from_iter(runs.iter().map(part)).concat();
            let mut sieve = Sieve::new(&runs, buffer_for(&runs));
            part(&span(&runs)).chunks(piece).for_each(|piece| sieve.push(piece));
            prop_assert_eq!(sieve.position(), end);
            prop_assert!(sieve.finish() == expected);
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&content).unwrap();
            let read = |runs: &[Range<u64>]| read_file(&file, runs, buffer_for(runs));
            prop_assert!(read(&runs).unwrap() == expected);
            prop_assert!(read(&runs[..1]).unwrap() == part(&runs[0]));
            prop_assert!(read(&[0..1, end..end + 1]).is_err());
            prop_assert!(read(std::slice::from_ref(&(0..end + 1))).is_err());
        }
    }
}
