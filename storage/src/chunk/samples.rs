//! Chunks at hand as the samples of a series.

use super::{ChunkError, decode, decode_run, elect};
use model::{
    cpu::prefetch::prefetch,
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError},
    time::TimeRange,
};
use smallvec::SmallVec;
use std::sync::Arc;

/// The chunks of a series. A question about the last hour mostly finds two.
pub type Chunks = SmallVec<[Chunk; 2]>;

/// Bytes that a processor fetches at a time.
const CACHE_LINE: usize = 64;

/// The samples of a series whose chunks are already here: fetched from a bucket, or come over the wire.
#[derive(Debug, Clone)]
pub struct ChunkSamples {
    chunks: Chunks,
    /// Where the chunks came from, for errors.
    origin: Arc<str>,
}

impl ChunkSamples {
    /// Takes chunks in any order, overlapping or not. Those that overlap are of replicas: where they have different samples, most of them
    /// decide. `origin` says in words where they came from.
    pub fn new(chunks: impl Into<Chunks>, origin: Arc<str>) -> Self {
        let mut chunks = chunks.into();
        chunks.sort_by_key(|chunk| chunk.min_time);
        Self { chunks, origin }
    }

    fn decode(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), ChunkError> {
        let wanted = |chunk: &&Chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time));
        let wanted = || self.chunks.iter().filter(wanted);
        let behind = (buffer.timestamps.len(), buffer.histograms.len());
        if decode_run(wanted().map(|chunk| (chunk.encoding, &chunk.data[..])), range, buffer)? {
            let decoded = wanted().map(|chunk| {
                let mut samples = SampleBuffer::default();
                decode(chunk.encoding, &chunk.data, range, &mut samples).map(|()| samples)
            });
            elect(&decoded.collect::<Result<Vec<_>, _>>()?, behind, buffer);
        }
        Ok(())
    }
}

impl Samples for ChunkSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        self.decode(range, buffer)
            .map_err(|error| SelectError::Corrupt(format!("{}: {error}", self.origin)))
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Ok(self.chunks.to_vec())
    }

    fn prefetch(&self) {
        // Of many, the others come while the first ones are decoded.
        for chunk in self.chunks.iter().take(2) {
            chunk.data.iter().step_by(CACHE_LINE).for_each(prefetch);
        }
    }

    fn held_bytes(&self) -> usize {
        let bytes = |chunk: &Chunk| size_of::<Chunk>() + chunk.data.len();
        self.chunks.iter().map(bytes).sum()
    }
}
