//! Implements `Samples` for a series with columns, which are decoded directly but handed on as ordinary chunks.

use super::{
    ChunkSamples,
    column::{expand, is_column},
    distinct,
};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError},
    time::TimeRange,
};
use std::sync::Arc;

struct ColumnSamples {
    stored: ChunkSamples,
    /// The requested time range. A column may reach far beyond it.
    range: TimeRange,
}

/// Wraps the chunks that blocks of any format have of a series in `range`.
pub(crate) fn stored_samples(chunks: Vec<Chunk>, range: TimeRange, origin: Arc<str>) -> Box<dyn Samples> {
    let has_columns = chunks.iter().any(is_column);
    let stored = ChunkSamples::new(distinct(chunks), origin);
    match has_columns {
        true => Box::new(ColumnSamples { stored, range }),
        false => Box::new(stored),
    }
}

/// Returns the chunks of a series without encoding its columns again. They are only for decoding in this process.
pub fn stored_chunks(samples: &dyn Samples) -> Result<Vec<Chunk>, SelectError> {
    let mut chunks = Vec::new();
    samples.for_each_stored_chunk(&mut |chunk| chunks.push(chunk.clone()))?;
    // Copies are recognised by their bytes, so they must have the same encoding.
    let may_be_copies =
        |[a, b]: &[Chunk; 2]| (a.min_time, a.max_time) == (b.min_time, b.max_time) && is_column(a) != is_column(b);
    if chunks.array_windows().any(may_be_copies) {
        samples.chunks()
    } else {
        Ok(chunks)
    }
}

impl Samples for ColumnSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        self.stored.read(range, buffer)
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        let mut chunks = Vec::new();
        for chunk in self.stored.chunks()? {
            let expanded = expand(&chunk, self.range, &mut chunks);
            expanded.map_err(|error| SelectError::corrupt(format!("{}: {error}", self.stored.origin)))?;
        }
        Ok(distinct(chunks))
    }

    fn for_each_stored_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> Result<(), SelectError> {
        self.stored.for_each_chunk(visit)
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        self.stored.for_each_size(visit);
    }

    fn resolution(&self) -> i64 {
        self.stored.resolution()
    }

    fn held_bytes(&self) -> usize {
        self.stored.held_bytes()
    }
}
