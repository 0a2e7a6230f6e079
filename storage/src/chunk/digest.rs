//! Computes digests that reveal whether replicas hold the same chunks.
//!
//! A sealed chunk is represented by its time span, length, sample count and stored CRC32C, so its data is not read. The
//! digest is therefore the same in the head, in a local block and in the bucket.

use super::{ENCODING_XOR, ENCODING_XOR2, checksum, column::ENCODING_COLUMN, sample_count};
use model::{
    select::{Chunk, Contents, Samples, SelectError},
    time::{TimeRange, Timestamp},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Upper bound on a chunk's framing overhead in a message, in bytes.
const FRAMING_BYTES: usize = 24;

/// A chunk's metadata and checksum, which are hashed in place of its data to compare replicas.
#[derive(Debug, Clone, Copy)]
pub struct Outline {
    /// The times of the chunk's first and last sample.
    pub range: TimeRange,
    /// The chunk's encoding byte.
    pub encoding: u8,
    /// The number of samples in the chunk.
    pub samples: u16,
    /// The length of the chunk's data in bytes.
    pub len: usize,
    /// The chunk's [`checksum`], or a hash of its data.
    pub sum: u64,
}

impl Outline {
    /// Computes the digest and size of this chunk. `key` seeds the hash.
    #[inline]
    pub fn contents(&self, key: u64) -> Contents {
        let shape = (self.len as u64) << 24 | u64::from(self.samples) << 8 | u64::from(self.encoding);
        let words = [self.range.min as u64, self.range.max as u64, shape, self.sum];
        Contents {
            digest: xxh3_64_with_seed(words.map(u64::to_le_bytes).as_flattened(), key),
            bytes: u32::try_from(self.len + FRAMING_BYTES).unwrap_or(u32::MAX),
            has_other_than_floats: !matches!(self.encoding, ENCODING_XOR | ENCODING_XOR2 | ENCODING_COLUMN),
        }
    }
}

/// Computes the digest and size of a chunk that has no stored checksum.
pub fn of_chunk(chunk: &Chunk, key: u64) -> Contents {
    let outline = Outline {
        range: TimeRange::new(chunk.min_time, chunk.max_time),
        encoding: chunk.encoding,
        samples: sample_count(chunk.encoding, &chunk.data).unwrap_or(0),
        len: chunk.data.len(),
        sum: checksum(chunk.encoding, &chunk.data).into(),
    };
    outline.contents(key)
}

/// Computes the digest and size of a single float sample.
#[inline]
pub fn of_float((at, value): (Timestamp, f64), key: u64) -> Contents {
    let outline = Outline {
        range: TimeRange::new(at, at),
        encoding: ENCODING_XOR,
        samples: 1,
        len: size_of::<(Timestamp, f64)>(),
        sum: value.to_bits(),
    };
    outline.contents(key)
}

/// Computes the digest and size of a series by reading its chunks.
pub fn of_samples(samples: &dyn Samples, key: u64) -> Result<Contents, SelectError> {
    if let Some(sample) = samples.lone_float() {
        return Ok(of_float(sample, key));
    }
    let mut contents = Contents::default();
    samples.for_each_stored_chunk(&mut |chunk| contents.add(of_chunk(chunk, key)))?;
    Ok(contents)
}
