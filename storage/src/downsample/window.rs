//! Window and chunk boundaries, and the columns of an aggregate chunk.

use crate::chunk::{
    CHUNK_SAMPLES, ChunkError, ENCODING_XOR, XorAppender,
    aggregate::{self, Aggregate, RESOLUTION_1H},
    downsampled,
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// The last millisecond of the window that contains `at`.
pub(super) fn window_end(at: Timestamp, resolution: i64) -> Timestamp {
    at.saturating_add(resolution - 1 - at.rem_euclid(resolution))
}

/// Whether a chunk with `windows` complete windows should end between the samples at `last` and `next`. Chunks end on
/// the hour if they can, so that downsampling to 1h never has to split a window.
pub(super) fn ends_chunk(windows: u16, last: Timestamp, next: Timestamp) -> bool {
    let windows = usize::from(windows) + 1;
    windows >= 2 * CHUNK_SAMPLES || (windows >= CHUNK_SAMPLES && next > window_end(last, RESOLUTION_1H))
}

/// Decodes one aggregate, which must be present.
pub(super) fn read_column(chunk: &Chunk, aggregate: Aggregate) -> Result<SampleBuffer, ChunkError> {
    let mut column = SampleBuffer::default();
    downsampled::read(chunk, aggregate, TimeRange::ALL, &mut column)?
        .then_some(column)
        .ok_or(MISSING)
}

pub(super) use aggregate::MISSING;
pub(super) const MISALIGNED: ChunkError = ChunkError::Malformed("the aggregates have different windows");

/// An XOR chunk that is being written.
#[derive(Default)]
pub(super) struct Column {
    appender: XorAppender,
    data: Vec<u8>,
}

impl Column {
    pub(super) fn push(&mut self, at: Timestamp, value: f64) {
        self.appender.append(&mut self.data, at, value);
    }

    pub(super) fn count(&self) -> u16 {
        self.appender.count()
    }

    pub(super) fn part(&self) -> (u8, &[u8]) {
        (ENCODING_XOR, &self.data)
    }

    pub(super) fn clear(&mut self) {
        self.appender = XorAppender::new();
        self.data.clear();
    }
}
