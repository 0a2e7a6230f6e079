//! Chunk segments: files of chunks, one after the other.
//!
//! ```text
//! magic 85 BD 40 DD | version 1 | three zero bytes | chunk | chunk | …
//! chunk: length of data (uvarint) | encoding (1) | data | CRC32C of encoding and data (4)
//! ```

use crate::{
    chunk::put_uvarint,
    cursor::Cursor,
    index::ChunkRef,
    sink::{Durability, Sink},
};
use bytes::Bytes;
use model::{env::Fs, select::Chunk};
use std::{
    io,
    path::{Path, PathBuf},
};

/// Maximum size of a written segment in bytes.
pub const SEGMENT_BYTES_MAX: u64 = 512 << 20;

/// Magic, version and padding at the start of a segment.
pub const SEGMENT_HEADER_BYTES: usize = 8;

const HEADER: [u8; SEGMENT_HEADER_BYTES] = [0x85, 0xBD, 0x40, 0xDD, 1, 0, 0, 0];

/// Returns the file name of the zero-based segment number `segment`.
pub fn segment_name(segment: u32) -> String {
    format!("{:06}", u64::from(segment) + 1)
}

/// Returns whether `name` is a segment file name, as opposed to a stray file such as `.DS_Store`.
pub fn is_segment_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit())
}

/// Validates a segment's magic number and version.
pub(crate) fn check_header(segment: &[u8]) -> Result<(), FrameError> {
    match segment.first_chunk::<5>() {
        Some(start) if *start == HEADER[..5] => Ok(()),
        Some(_) => Err(FrameError::Header),
        None => Err(FrameError::Truncated {
            needed: SEGMENT_HEADER_BYTES,
        }),
    }
}

/// A chunk read from a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkFrame {
    /// The encoding byte.
    pub encoding: u8,
    /// The encoded samples.
    pub data: Bytes,
    /// Size of the whole frame in the segment, in bytes.
    pub len: usize,
}

/// An error reading a chunk from a segment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The segment has the wrong magic number or version.
    #[error("not a version 1 chunk segment")]
    Header,
    /// The input ends inside the chunk.
    #[error("the chunk is truncated: it needs {needed} bytes")]
    Truncated {
        /// Bytes needed, counted from the start of the frame.
        needed: usize,
    },
    /// The chunk's length field is invalid.
    #[error("invalid chunk length")]
    Length,
    /// The chunk does not match its checksum.
    #[error("the chunk fails its checksum")]
    Checksum,
}

/// Reads and verifies the chunk at `offset` in `bytes`, without copying its data.
pub fn read_frame(bytes: &Bytes, offset: usize) -> Result<ChunkFrame, FrameError> {
    let (content, sum, len) = split_frame(bytes, offset)?;
    if crc32c::crc32c(content) != sum {
        return Err(FrameError::Checksum);
    }
    let end = offset + len - 4;
    Ok(ChunkFrame {
        encoding: content[0],
        data: bytes.slice(end + 1 - content.len()..end),
        len,
    })
}

/// Splits the chunk frame at `offset` without verifying it. Returns the encoding byte followed by the data, the stored
/// checksum, and the length of the frame.
#[inline]
pub(super) fn split_frame(bytes: &[u8], offset: usize) -> Result<(&[u8], u32, usize), FrameError> {
    // The length varint takes at most five bytes.
    const LENGTH_BYTES: usize = 5;
    let rest = bytes
        .get(offset..)
        .ok_or(FrameError::Truncated { needed: LENGTH_BYTES })?;
    let mut cursor = Cursor::new(rest);
    let Some(len) = cursor.uvarint() else {
        let complete = rest.len() >= LENGTH_BYTES;
        return Err(if complete {
            FrameError::Length
        } else {
            FrameError::Truncated { needed: LENGTH_BYTES }
        });
    };
    let len = u32::try_from(len).map_err(|_| FrameError::Length)? as usize;
    let prefix = rest.len() - cursor.remaining();
    let total = prefix + 1 + len + 4;
    let truncated = FrameError::Truncated { needed: total };
    let content = cursor.take(1 + len).ok_or(truncated.clone())?;
    let sum = cursor.be32().ok_or(truncated)?;
    Ok((content, sum, total))
}

/// Writes chunks into as many segments as they need.
pub(crate) struct SegmentWriter {
    dir: PathBuf,
    segment_bytes_max: u64,
    /// The zero-based number and the file of the current segment.
    current: Option<(u32, Sink)>,
    /// Sizes of the finished segments.
    sizes: Vec<u64>,
    /// Scratch buffer for a chunk's length and encoding byte.
    frame_header: Vec<u8>,
    chunk_max_size: u64,
}

impl SegmentWriter {
    /// Creates a writer for `dir`, which must exist and be empty.
    pub(crate) fn new(dir: &Path, segment_bytes_max: u64) -> Self {
        let dir = dir.to_owned();
        Self {
            dir,
            segment_bytes_max,
            current: None,
            sizes: Vec::new(),
            frame_header: Vec::new(),
            chunk_max_size: 0,
        }
    }

    /// Appends a chunk with checksum `sum` and returns its reference.
    pub(crate) fn write(&mut self, fs: &dyn Fs, chunk: &Chunk, sum: u32) -> io::Result<ChunkRef> {
        self.frame_header.clear();
        put_uvarint(&mut self.frame_header, chunk.data.len() as u64);
        self.frame_header.push(chunk.encoding);
        let len = (self.frame_header.len() + chunk.data.len() + 4) as u64;
        self.chunk_max_size = self.chunk_max_size.max(len);
        let full = |sink: &Sink| sink.position() + len > self.segment_bytes_max;
        let (number, mut sink) = match self.current.take() {
            Some((number, sink)) if !full(&sink) => (number, sink),
            before => {
                let number = before.as_ref().map_or(0, |(number, _)| number + 1);
                if let Some((_, sink)) = before {
                    self.sizes.push(sink.finish(Durability::Now)?);
                }
                let mut sink = Sink::create(fs, &self.dir.join(segment_name(number)))?;
                sink.write(&HEADER)?;
                (number, sink)
            }
        };
        let reference = u64::from(number) << 32 | sink.position();
        sink.write(&self.frame_header)?;
        sink.write(&chunk.data)?;
        sink.write(&sum.to_be_bytes())?;
        self.current = Some((number, sink));
        Ok(ChunkRef {
            min_time: chunk.min_time,
            max_time: chunk.max_time,
            reference,
        })
    }

    /// Finishes the last segment. Returns the segment sizes and the size of the largest chunk.
    pub(crate) fn finish(mut self, durability: Durability) -> io::Result<(Vec<u64>, u64)> {
        if let Some((_, sink)) = self.current.take() {
            self.sizes.push(sink.finish(durability)?);
        }
        Ok((self.sizes, self.chunk_max_size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_frame_truncation_and_bit_flip_is_detected() {
        let mut bytes = vec![3, 1, b'a', b'b', b'c'];
        bytes.extend(crc32c::crc32c(&bytes[1..]).to_be_bytes());
        let whole = Bytes::from(bytes.clone());
        let frame = read_frame(&whole, 0).unwrap();
        assert_eq!(
            (frame.encoding, &frame.data[..], frame.len),
            (1, &b"abc"[..], bytes.len())
        );
        for end in 0..bytes.len() {
            let needed = if end == 0 { 5 } else { bytes.len() };
            assert_eq!(
                read_frame(&whole.slice(..end), 0),
                Err(FrameError::Truncated { needed })
            );
        }
        for bit in 0..bytes.len() * 8 {
            let mut broken = bytes.clone();
            broken[bit / 8] ^= 1 << (bit % 8);
            assert!(read_frame(&Bytes::from(broken), 0).is_err(), "bit {bit}");
        }
        assert_eq!(read_frame(&Bytes::from(vec![0xff; 20]), 0), Err(FrameError::Length));
        assert!(read_frame(&whole, 100).is_err());
    }
}
