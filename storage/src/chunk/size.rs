//! Estimates from a chunk's header how much memory its decoded samples take.

use super::{
    aggregate::{self, Aggregate, ENCODING_AGGREGATE},
    column::{ENCODING_HISTOGRAM_AGGREGATES, ENCODING_HISTOGRAM_COLUMN, histograms},
    histogram_reader::read_layout,
    is_histogram, sample_count,
};
use model::{histogram::Histogram, sample::HistogramSample};

/// A float and its timestamp.
const FLOAT_BYTES: usize = 16;

/// A histogram without its spans and buckets, with its reference counts.
const HISTOGRAM_BYTES: usize = size_of::<HistogramSample>() + size_of::<Histogram>() + 16;

/// Returns the memory that the samples of a chunk take once decoded, or for a downsampled chunk one of its aggregates.
/// A malformed chunk counts as empty, because decoding it fails.
pub fn decoded_bytes(encoding: u8, data: &[u8]) -> usize {
    if matches!(encoding, ENCODING_AGGREGATE | ENCODING_HISTOGRAM_AGGREGATES) {
        let parts = Aggregate::ALL.map(|kind| aggregate::find(data, kind).ok().flatten());
        let parts = parts.into_iter().flatten();
        let parts = parts.filter(|(encoding, _)| *encoding != ENCODING_HISTOGRAM_AGGREGATES);
        return parts.fold(0, |most, (encoding, data)| most.max(decoded_bytes(encoding, data)));
    }
    let count = sample_count(encoding, data).map_or(0, usize::from);
    let layout = match encoding {
        ENCODING_HISTOGRAM_COLUMN => histograms::layout(data),
        _ if is_histogram(encoding) => read_layout(data).ok().map(|(_, layout)| layout),
        _ => return count * FLOAT_BYTES,
    };
    layout.map_or(0, |layout| {
        let spans = layout.positive_spans.len() + layout.negative_spans.len();
        let numbers = layout.positive_len() + layout.negative_len() + layout.custom_values.len();
        count * (HISTOGRAM_BYTES + 8 * (spans + numbers))
    })
}
