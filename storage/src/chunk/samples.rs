//! Implements `Samples` for chunks that are already in memory.

use super::{
    ChunkError, ENCODING_XOR, decode, decoded_bytes,
    downsampled::is_downsampled,
    series_decoder::{CHUNKS_MIN, SeriesDecoder},
    windows::resolution_of,
    xor_lanes::{LANES, lane_samples},
};
use crate::merge::{Conflict, Run, read_merged};
use model::{
    cpu::prefetch::prefetch,
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError},
    time::TimeRange,
};
use smallvec::SmallVec;
use std::{cell::RefCell, sync::Arc};

/// The chunks of a series. Two are stored inline, the usual number for a query over the last hour.
pub type Chunks = SmallVec<[Chunk; 2]>;

/// Size of a CPU cache line in bytes.
const CACHE_LINE: usize = 64;

/// How many chunks ahead of the decoder are fetched into the processor's cache.
const PREFETCH_CHUNKS: usize = 2;

fn prefetch_chunk(chunk: &Chunk) {
    chunk.data.iter().step_by(CACHE_LINE).for_each(prefetch);
}

/// The samples of a series whose chunks are in memory, such as after a bucket fetch or a StoreAPI response.
#[derive(Debug, Clone)]
pub struct ChunkSamples {
    chunks: Chunks,
    /// Where the chunks came from, for errors.
    pub(super) origin: Arc<str>,
    /// Whether the chunks point into a mapped file, and so take no memory.
    is_mapped: bool,
}

impl ChunkSamples {
    /// Returns the samples of a series without chunks.
    pub fn none() -> Box<dyn Samples> {
        Box::new(NoSamples)
    }

    /// Accepts chunks in any order. Overlapping chunks are treated as replicas, and conflicting samples are resolved by
    /// majority. `origin` describes the source for error messages.
    pub fn new(chunks: impl Into<Chunks>, origin: Arc<str>) -> Self {
        let mut chunks = chunks.into();
        chunks.sort_by_key(|chunk| chunk.min_time);
        Self {
            chunks,
            origin,
            is_mapped: false,
        }
    }

    /// Wraps time-ordered chunks that point into a memory-mapped local block.
    pub(crate) fn mapped(chunks: Chunks, origin: Arc<str>) -> Self {
        Self {
            chunks,
            origin,
            is_mapped: true,
        }
    }
}

impl ChunkSamples {
    /// [`Samples::read`] for a series with many chunks.
    #[inline(never)]
    fn read_long(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let wanted = self.chunks.iter().enumerate().filter(|(_, chunk)| {
            !is_downsampled(chunk) && range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time))
        });
        // Reserve space up front to avoid reallocation. Overlapping chunks are mostly duplicates, so they are not
        // counted.
        let (mut floats, mut newest) = (0, i64::MIN);
        for (_, chunk) in wanted.clone().filter(|(_, chunk)| chunk.encoding == ENCODING_XOR) {
            if chunk.min_time > newest {
                floats += lane_samples(&chunk.data).unwrap_or(0).min(4 * chunk.data.len());
                newest = chunk.max_time;
            }
        }
        buffer.timestamps.reserve(floats);
        buffer.values.reserve(floats);
        let decoder = RefCell::new(SeriesDecoder::new(&self.chunks, range));
        let read = |(index, _), out: &mut SampleBuffer| {
            self.chunks.get(index + LANES).into_iter().for_each(prefetch_chunk);
            decoder.borrow_mut().decode(index, out)
        };
        read_merged(wanted, read, Conflict::Majority, buffer)
            .map_err(|error| SelectError::corrupt(format!("{}: {error}", self.origin)))
    }
}

/// The samples of a series in a lookup. Boxing this allocates nothing.
struct NoSamples;

impl Samples for NoSamples {
    fn read(&self, _: TimeRange, _: &mut SampleBuffer) -> Result<(), SelectError> {
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Ok(Vec::new())
    }
}

impl Samples for ChunkSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        if self.chunks.len() >= CHUNKS_MIN {
            return self.read_long(range, buffer);
        }
        let wanted = |(_, chunk): &(usize, &Chunk)| {
            !is_downsampled(chunk) && range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time))
        };
        let read = |(index, chunk): (usize, &Chunk), out: &mut SampleBuffer| {
            self.chunks
                .get(index + PREFETCH_CHUNKS)
                .into_iter()
                .for_each(prefetch_chunk);
            decode(chunk.encoding, &chunk.data, range, out)
        };
        read_merged(
            self.chunks.iter().enumerate().filter(wanted),
            read,
            Conflict::Majority,
            buffer,
        )
        .map_err(|error| SelectError::corrupt(format!("{}: {error}", self.origin)))
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Ok(self.chunks.to_vec())
    }

    fn for_each_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> Result<(), SelectError> {
        self.chunks.iter().for_each(visit);
        Ok(())
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        for chunk in self.chunks.iter().filter(|chunk| !is_downsampled(chunk)) {
            let span = TimeRange::new(chunk.min_time, chunk.max_time);
            visit(span, decoded_bytes(chunk.encoding, &chunk.data));
        }
    }

    fn resolution(&self) -> i64 {
        self.chunks.iter().map(resolution_of).max().unwrap_or(0)
    }

    fn prefetch(&self) {
        self.chunks.iter().take(PREFETCH_CHUNKS).for_each(prefetch_chunk);
    }

    fn held_bytes(&self) -> usize {
        let bytes = |chunk: &Chunk| size_of::<Chunk>() + if self.is_mapped { 0 } else { chunk.data.len() };
        self.chunks.iter().map(bytes).sum()
    }
}

/// Decodes chunks, given as encoding and data, and appends their samples in `range` to `out`, with [`Conflict::First`].
/// Returns whether chunks conflict.
pub fn decode_run<'a>(
    chunks: impl IntoIterator<Item = (u8, &'a [u8])>,
    range: TimeRange,
    out: &mut SampleBuffer,
) -> Result<bool, ChunkError> {
    let (mut run, mut differ) = (Run::after(out), false);
    for (encoding, data) in chunks {
        differ |= run.add(out, |out| decode(encoding, data, range, out))?;
    }
    Ok(differ)
}
