//! Sealed (complete) chunks, stored back to back in large buffers called pieces, so that a chunk needs no allocation.
//!
//! Pieces are filled one at a time and shared with readers once full. A piece is freed with its last chunk, which
//! happens promptly because both filling and dropping follow time order. `spill.rs` may move full pieces to
//! memory-mapped files, which changes nothing else.
//!
//! Each chunk is followed by its checksum, as in a block. Heap memory is trusted, but data in a file is verified on
//! every read. A corrupt chunk is returned as empty, which no decoder accepts.

use bytes::Bytes;
use model::{
    cpu::prefetch::{prefetch, prefetch_all},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{cell::Cell, collections::VecDeque, ops::Range};
use storage::{
    block::SummedChunk,
    chunk::{checksum, digest::Outline},
};

/// Target size in bytes of a piece, a buffer of sealed chunks. A large chunk may extend a piece beyond this size.
const PIECE_BYTES: usize = 64 << 10;

/// Size of the checksum that follows each chunk.
const CHECKSUM_BYTES: usize = 4;

/// The location and metadata of a sealed chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sealed {
    pub(crate) min_time: Timestamp,
    /// Milliseconds from the first sample to the last.
    pub(crate) span: u32,
    /// The local block that the chunk was written to; 0 if none yet.
    pub(crate) block: u32,
    piece: u32,
    offset: u32,
    len: u32,
    pub(crate) samples: u16,
    pub(crate) encoding: u8,
}

impl Sealed {
    /// Returns the timestamp of the last sample.
    pub(crate) fn max_time(&self) -> Timestamp {
        self.min_time.wrapping_add(i64::from(self.span))
    }

    /// Returns whether the chunk's time range overlaps `range`.
    pub(crate) fn overlaps(&self, range: TimeRange) -> bool {
        range.overlaps(TimeRange::new(self.min_time, self.max_time()))
    }

    /// Returns the size of the chunk's data in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.len as usize
    }

    /// Returns the chunk. Its data is empty if it is corrupt.
    pub(crate) fn chunk(&self, chunks: &SealedChunks) -> Chunk {
        self.with(chunks.get(self))
    }

    /// Returns the chunk with its checksum.
    pub(crate) fn summed(&self, chunks: &SealedChunks) -> SummedChunk {
        let (data, sum) = chunks.get_summed(self);
        SummedChunk {
            chunk: self.with(data),
            sum,
        }
    }

    /// Returns the chunk's time range, size and stored checksum, without reading or verifying its data.
    pub(crate) fn outline(&self, chunks: &SealedChunks) -> Outline {
        Outline {
            range: TimeRange::new(self.min_time, self.max_time()),
            encoding: self.encoding,
            samples: self.samples,
            len: self.bytes(),
            sum: chunks.sum(self).into(),
        }
    }

    fn with(&self, data: Bytes) -> Chunk {
        Chunk {
            min_time: self.min_time,
            max_time: self.max_time(),
            encoding: self.encoding,
            data,
        }
    }

    /// Returns the byte range of the chunk's data within its piece.
    fn range(&self) -> Range<usize> {
        self.offset as usize..(self.offset + self.len) as usize
    }
}

/// The metadata of a chunk that is being added.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChunkInfo {
    pub(crate) min_time: Timestamp,
    pub(crate) max_time: Timestamp,
    pub(crate) samples: u16,
    pub(crate) encoding: u8,
}

#[derive(Debug)]
struct Piece {
    /// The piece's bytes once it is full, which readers can share without copying.
    full: Option<Bytes>,
    filling: Vec<u8>,
    /// Number of chunks in the piece that have not been removed.
    live: u32,
    /// Whether the bytes are in a memory-mapped file.
    in_file: bool,
    /// Whether corruption of the file was already logged.
    corruption_logged: Cell<bool>,
}

impl Piece {
    fn new() -> Self {
        Self {
            full: None,
            filling: Vec::new(),
            live: 0,
            in_file: false,
            corruption_logged: Cell::new(false),
        }
    }

    /// Returns whether a chunk's bytes are present and, if they are in a file, match their checksum.
    fn is_intact(&self, full: &[u8], chunk: &Sealed) -> bool {
        let data = chunk.range();
        let sum = full.get(data.end..data.end + CHECKSUM_BYTES);
        let is_intact = match sum {
            // The piece was freed.
            None => return false,
            Some(_) if !self.in_file => true,
            Some(sum) => checksum(chunk.encoding, &full[data]).to_be_bytes() == *sum,
        };
        if !is_intact && !self.corruption_logged.replace(true) {
            tracing::error!("a memory-mapped chunk file is damaged; restart to recover it from the write-ahead log");
        }
        is_intact
    }
}

/// The sealed chunks of a shard.
#[derive(Debug, Default)]
pub(crate) struct SealedChunks {
    pieces: VecDeque<Piece>,
    /// The piece number of `pieces[0]`. Chunks refer to pieces by number, which stays valid when earlier pieces are
    /// freed.
    first: u32,
}

impl SealedChunks {
    /// Adds a chunk whose bytes `write` appends.
    pub(crate) fn add(&mut self, info: ChunkInfo, write: impl FnOnce(&mut Vec<u8>)) -> Sealed {
        if self.pieces.back().is_none_or(|piece| piece.full.is_some()) {
            self.pieces.push_back(Piece::new());
        }
        let piece_number = self.first.wrapping_add(self.pieces.len() as u32 - 1);
        let Some(piece) = self.pieces.back_mut() else {
            unreachable!("a piece was just made")
        };
        if piece.filling.len() == piece.filling.capacity() {
            // Grow gradually, so that a small head does not allocate whole pieces.
            piece
                .filling
                .reserve_exact((piece.filling.len() / 2).clamp(1 << 10, PIECE_BYTES / 4));
        }
        let offset = piece.filling.len();
        write(&mut piece.filling);
        let len = piece.filling.len() - offset;
        let sum = checksum(info.encoding, &piece.filling[offset..]);
        piece.filling.extend_from_slice(&sum.to_be_bytes());
        piece.live += 1;
        if piece.filling.len() + 1024 > PIECE_BYTES {
            let mut filling = std::mem::take(&mut piece.filling);
            filling.shrink_to_fit();
            piece.full = Some(Bytes::from(filling));
        }
        Sealed {
            min_time: info.min_time,
            span: info.max_time.wrapping_sub(info.min_time) as u32,
            block: 0,
            piece: piece_number,
            offset: offset as u32,
            len: len as u32,
            samples: info.samples,
            encoding: info.encoding,
        }
    }

    /// Returns the bytes of a live chunk, shared if its piece is full and copied otherwise. Empty if they are corrupt.
    pub(crate) fn get(&self, chunk: &Sealed) -> Bytes {
        match self.piece(chunk.piece) {
            Some(piece) => match &piece.full {
                Some(full) if piece.is_intact(full, chunk) => full.slice(chunk.range()),
                Some(_) => Bytes::new(),
                None => Bytes::copy_from_slice(&piece.filling[chunk.range()]),
            },
            None => Bytes::new(),
        }
    }

    /// Like [`Self::get`], with the checksum computed when the chunk was added.
    pub(crate) fn get_summed(&self, chunk: &Sealed) -> (Bytes, u32) {
        (self.get(chunk), self.sum(chunk))
    }

    fn sum(&self, chunk: &Sealed) -> u32 {
        let end = chunk.range().end;
        let sum = self.piece(chunk.piece).and_then(|piece| {
            let bytes = piece.full.as_ref().map_or(&piece.filling[..], |full| full);
            bytes.get(end..)?.first_chunk::<CHECKSUM_BYTES>()
        });
        sum.map_or(0, |sum| u32::from_be_bytes(*sum))
    }

    /// Borrows the bytes of a chunk. Empty if they are corrupt.
    pub(crate) fn view(&self, chunk: &Sealed) -> &[u8] {
        match self.piece(chunk.piece) {
            Some(piece) => match &piece.full {
                Some(full) if piece.is_intact(full, chunk) => &full[chunk.range()],
                Some(_) => &[],
                None => &piece.filling[chunk.range()],
            },
            None => &[],
        }
    }

    /// Prefetches the end of a chunk, where the checksum is read first.
    pub(crate) fn prefetch(&self, chunk: &Sealed) {
        let piece = self.piece(chunk.piece);
        let bytes = piece.map(|piece| piece.full.as_ref().map_or(&piece.filling[..], |full| full));
        let end = bytes.and_then(|bytes| bytes.get(chunk.range().end));
        end.inspect(|end| prefetch(*end));
    }

    /// Prefetches a whole chunk if it is in a file, because reading it then verifies its checksum.
    pub(crate) fn prefetch_in_file(&self, chunk: &Sealed) {
        let full = self
            .piece(chunk.piece)
            .filter(|piece| piece.in_file)
            .and_then(|piece| piece.full.as_ref());
        let data = chunk.range();
        if let Some(bytes) = full.and_then(|full| full.get(data.start..data.end + CHECKSUM_BYTES)) {
            prefetch_all(bytes);
        }
    }

    fn piece(&self, number: u32) -> Option<&Piece> {
        self.pieces.get(number.wrapping_sub(self.first) as usize)
    }

    /// Removes a chunk, and frees its piece if it was the last one there.
    pub(crate) fn remove(&mut self, chunk: &Sealed) {
        let Some(piece) = self.pieces.get_mut(chunk.piece.wrapping_sub(self.first) as usize) else {
            return;
        };
        piece.live -= 1;
        if piece.live == 0 {
            if piece.full.is_some() {
                piece.full = Some(Bytes::new());
            } else {
                piece.filling.clear();
                piece.filling.shrink_to_fit();
            }
        }
        while self
            .pieces
            .front()
            .is_some_and(|piece| piece.live == 0 && piece.full.is_some())
        {
            self.pieces.pop_front();
            self.first = self.first.wrapping_add(1);
        }
    }

    /// Returns the number and bytes of each full piece on the heap.
    pub(crate) fn in_memory(&self) -> impl Iterator<Item = (u32, &Bytes)> {
        self.full_pieces(false)
    }

    /// Returns the bytes of each piece that is in a file.
    pub(crate) fn in_files(&self) -> impl Iterator<Item = &Bytes> {
        self.full_pieces(true).map(|(_, full)| full)
    }

    fn full_pieces(&self, in_file: bool) -> impl Iterator<Item = (u32, &Bytes)> {
        let numbered = (0u32..)
            .zip(&self.pieces)
            .filter(move |(_, piece)| piece.in_file == in_file);
        numbered.filter_map(|(index, piece)| {
            let full = piece.full.as_ref().filter(|full| !full.is_empty())?;
            Some((self.first.wrapping_add(index), full))
        })
    }

    /// Replaces a piece's bytes with their memory-mapped copy. Does nothing if the piece was freed in the meantime.
    pub(crate) fn move_to_file(&mut self, number: u32, bytes: Bytes) {
        let index = number.wrapping_sub(self.first) as usize;
        if let Some(piece) = self.pieces.get_mut(index)
            && piece.full.as_ref().is_some_and(|full| full.len() == bytes.len())
        {
            piece.full = Some(bytes);
            piece.in_file = true;
        }
    }

    /// Returns the heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        let full = |piece: &Piece| match piece.in_file {
            true => 0,
            false => piece.full.as_ref().map_or(0, Bytes::len),
        };
        let bytes = |piece: &Piece| piece.filling.capacity() + full(piece);
        self.pieces.iter().map(bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_round_trip_and_empty_pieces_are_freed() {
        let mut chunks = SealedChunks::default();
        let info = |at: i64| ChunkInfo {
            min_time: at,
            max_time: at + 7,
            samples: 3,
            encoding: 1,
        };
        let content = |index: i64| vec![index as u8; 100 + index as usize % 300];
        let added: Vec<_> = (0..2000)
            .map(|at| chunks.add(info(at), |out| out.extend(content(at))))
            .collect();
        for (at, chunk) in added.iter().enumerate() {
            assert_eq!(chunks.get(chunk), content(at as i64));
            assert_eq!(chunks.view(chunk), content(at as i64));
            assert_eq!(
                chunks.get_summed(chunk),
                (chunks.get(chunk), checksum(1, &content(at as i64)))
            );
            assert_eq!(chunk.max_time(), at as i64 + 7);
        }
        let shared = chunks.get(&added[0]);
        let full = chunks.memory();
        added[..1990].iter().for_each(|chunk| chunks.remove(chunk));
        assert!(
            chunks.memory() < full / 4,
            "{} of {full} bytes are still there",
            chunks.memory()
        );
        assert_eq!(chunks.get(&added[1995]), content(1995));
        assert_eq!(shared, content(0), "a reader keeps what it holds");
        added[1990..].iter().for_each(|chunk| chunks.remove(chunk));
        let again = chunks.add(info(5), |out| out.extend(content(5)));
        assert_eq!(chunks.get(&again), content(5));
    }

    #[test]
    fn pieces_in_files_can_be_read_and_freed() {
        let mut chunks = SealedChunks::default();
        let info = ChunkInfo {
            min_time: 1,
            max_time: 2,
            samples: 3,
            encoding: 1,
        };
        let content = |index: usize| vec![index as u8; 700];
        let added: Vec<_> = (0..500)
            .map(|index| chunks.add(info, |out| out.extend(content(index))))
            .collect();
        let full: Vec<_> = chunks
            .in_memory()
            .map(|(number, bytes)| (number, bytes.clone()))
            .collect();
        assert_eq!(full.len(), 5);
        // The first piece is freed while it is being moved to a file.
        added[..93].iter().for_each(|chunk| chunks.remove(chunk));
        let before = chunks.memory();
        for (number, bytes) in &full {
            chunks.move_to_file(*number, Bytes::copy_from_slice(bytes));
        }
        assert!(chunks.memory() < before / 3 && chunks.in_memory().count() == 0);
        assert_eq!(chunks.in_files().count(), 4);
        for (index, chunk) in added.iter().enumerate().skip(93) {
            assert_eq!(
                (&*chunks.get(chunk), chunks.view(chunk)),
                (&*content(index), &*content(index))
            );
        }
        added[93..].iter().for_each(|chunk| chunks.remove(chunk));
        assert_eq!(chunks.in_files().count(), 0);
    }

    #[test]
    fn bit_flip_in_a_file_affects_only_its_own_chunk() {
        let info = ChunkInfo {
            min_time: 1,
            max_time: 2,
            samples: 3,
            encoding: 1,
        };
        let mut chunks = SealedChunks::default();
        let content = |index: usize| vec![index as u8; 200 + index];
        let mut added: Vec<_> = (0..3)
            .map(|index| chunks.add(info, |out| out.extend(content(index))))
            .collect();
        let last = chunks.add(info, |out| out.resize(PIECE_BYTES, 7));
        let (number, whole) = chunks
            .in_memory()
            .next()
            .map(|(number, bytes)| (number, bytes.clone()))
            .unwrap();
        chunks.move_to_file(number, whole.clone());
        added.push(last);
        let ends: Vec<usize> = added.iter().map(|chunk| chunk.range().end + CHECKSUM_BYTES).collect();
        for bit in 0..ends[2] * 8 {
            let mut damaged = whole.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            chunks.move_to_file(number, Bytes::from(damaged));
            let hit = ends.partition_point(|end| *end <= bit / 8);
            for (index, chunk) in added.iter().enumerate().take(3) {
                let expected = if index == hit { Vec::new() } else { content(index) };
                assert_eq!(
                    (&*chunks.get(chunk), chunks.view(chunk)),
                    (&*expected, &*expected),
                    "bit {bit}"
                );
            }
        }
        // Chunks beyond the end of a truncated file are returned as empty.
        chunks.pieces[0].full = Some(whole.slice(..ends[0]));
        assert!(chunks.get(&added[1]).is_empty() && chunks.view(&last).is_empty());
        assert_eq!(chunks.get(&added[0]), content(0));
    }
}
