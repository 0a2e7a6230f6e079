//! Reads downsampled windows from either of their encodings: an aggregate chunk or a column.

use super::{
    ChunkError, ENCODING_XOR,
    aggregate::{Aggregate, ENCODING_AGGREGATE, MISSING, decode_counter, find},
    column::{ENCODING_HISTOGRAM_AGGREGATES, aggregates, is_aggregate_column},
    sample_count,
};
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};

/// Whether `chunk` holds downsampled windows, as an aggregate chunk or as a column.
pub(crate) fn is_downsampled(chunk: &Chunk) -> bool {
    matches!(chunk.encoding, ENCODING_AGGREGATE | ENCODING_HISTOGRAM_AGGREGATES) || is_aggregate_column(chunk)
}

/// Appends the windows in `range` of any aggregate but a float counter to `out`. Returns false if it is absent.
pub(crate) fn read(
    chunk: &Chunk,
    aggregate: Aggregate,
    range: TimeRange,
    out: &mut SampleBuffer,
) -> Result<bool, ChunkError> {
    if is_aggregate_column(chunk) {
        return aggregates::decode(chunk, aggregate, range, out).map(|()| true);
    }
    find(&chunk.data, aggregate)?.map_or(Ok(false), |(encoding, data)| {
        super::decode(encoding, data, range, out).map(|()| true)
    })
}

/// Returns the samples of the counter aggregate, and for floats the last raw value. See [`decode_counter`].
pub(crate) fn read_counter(chunk: &Chunk) -> Result<(SampleBuffer, Option<f64>), ChunkError> {
    if is_aggregate_column(chunk) {
        return aggregates::decode_counter(chunk);
    }
    let mut samples = SampleBuffer::default();
    let last_raw = match find(&chunk.data, Aggregate::Counter)?.ok_or(MISSING)? {
        (ENCODING_XOR, data) => {
            let count = sample_count(ENCODING_XOR, data)?.into();
            samples.timestamps.reserve(count);
            samples.values.reserve(count);
            decode_counter(data, &mut samples)?
        }
        (encoding, data) => super::decode(encoding, data, TimeRange::ALL, &mut samples).map(|()| None)?,
    };
    Ok((samples, last_raw))
}
