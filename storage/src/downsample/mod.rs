//! Downsampling: turns the chunks of one series into aggregate chunks of a coarser resolution.
//!
//! Windows are aligned to the resolution. A window's timestamp is its last millisecond, except at the end of a chunk,
//! where it is that of the last sample. Stale markers and float NaNs are skipped, as in Thanos.
//!
//! [`Overlapping`] combines the windows that several blocks have of one time, for queries and for the compactor.

mod window;
mod floats;
mod histograms;
mod part;
mod run;
mod substitutes;
mod counter;
mod copies;
mod uncertain;
mod overlap;
mod replicas;
mod rewrite;
mod backfill;
mod gaps;

pub(crate) use backfill::Backfill;
pub use counter::Spacing;
pub(crate) use gaps::{gaps_of, record_gaps};
pub use overlap::{Overlapping, Resolved};
pub use part::Projection;

use crate::chunk::{
    ChunkError,
    aggregate::{self, Aggregate},
    decode, downsampled, is_histogram,
    note::Note,
};
use floats::FloatWindows;
use histograms::HistogramWindows;
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};

/// Downsamples the raw or aggregate chunks of one series, which must be sorted and must not overlap.
pub fn downsample(chunks: &[Chunk], resolution: i64) -> Result<Vec<Chunk>, ChunkError> {
    let mut out = Vec::new();
    let (mut floats, mut histograms) = (FloatWindows::new(resolution), HistogramWindows::new(resolution));
    let mut samples = SampleBuffer::default();
    for chunk in chunks {
        if downsampled::is_downsampled(chunk) {
            if !crate::chunk::column::is_aggregate_column(chunk)
                && aggregate::find(&chunk.data, Aggregate::Sum)?.is_some_and(|(encoding, _)| is_histogram(encoding))
            {
                floats.finish_chunk(&mut out);
                histograms.add_aggregates(chunk, &mut out)?;
            } else {
                histograms.finish_chunk(&mut out)?;
                floats.add_aggregates(chunk, &mut out)?;
            }
            continue;
        }
        samples.clear();
        decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut samples)?;
        if samples.values.iter().any(|value| !value.is_nan()) {
            histograms.finish_chunk(&mut out)?;
            match samples.starts.is_empty() {
                true => floats.add_samples(&samples.timestamps, &samples.values, &mut out),
                false => floats.add_started_samples(&samples, &mut out),
            }
        }
        for sample in samples.histograms.iter().filter(|sample| !sample.histogram.is_stale()) {
            floats.finish_chunk(&mut out);
            histograms.add(sample.at, 1.0, &sample.histogram, &sample.histogram, &mut out)?;
        }
    }
    floats.finish_chunk(&mut out);
    histograms.finish_chunk(&mut out)?;
    Note::of(chunks).attach(&mut out);
    Ok(out)
}

#[cfg(test)]
mod tests;
