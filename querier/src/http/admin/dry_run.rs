//! Counts what a deletion would remove, by reading it as a query would.

use crate::merge::selectors::select_any;
use model::{
    error::Warning,
    matcher::{Matcher, Pace},
    quota::Hold,
    sample::SampleBuffer,
    select::{Account, Samples, Select, SelectError, SelectRequest},
    time::TimeRange,
};
use std::sync::Arc;
use storage::chunk::{
    aggregate::{Aggregate, ENCODING_AGGREGATE, part},
    decode, is_histogram, sample_count,
    windows::window_of,
};

/// Memory of one decoded float sample. `HISTOGRAM_BYTES` is an estimate for a histogram sample.
const FLOAT_BYTES: usize = 32;
const HISTOGRAM_BYTES: usize = 1024;

/// What a deletion affects. Copies of a sample count once.
#[derive(Debug, Default)]
pub(super) struct Affected {
    pub(super) series: u64,
    /// The number of samples, including those aggregated in downsampled windows.
    pub(super) samples: u64,
    /// The number of downsampled windows at times for which no raw data is left.
    pub(super) windows: u64,
    /// The time range from the first to the last sample.
    pub(super) range: Option<TimeRange>,
    pub(super) warnings: Vec<Warning>,
}

impl Affected {
    pub(super) async fn count(
        select: &dyn Select,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        account: Arc<dyn Account>,
    ) -> Result<Self, SelectError> {
        let request = |matchers| SelectRequest {
            account: Some(account.clone()),
            ..SelectRequest::new(matchers, range)
        };
        let mut set = select_any(select, selectors.into_iter().map(request)).await?;
        let (mut affected, mut pace) = (Self::default(), Pace::default());
        while let Some(batch) = set.next().await {
            for series in batch? {
                affected.add_series(&*series.samples, range)?;
                // Lets a timeout or a disconnected client end the count.
                pace.pause().await;
            }
        }
        affected.warnings = set.warnings();
        Ok(affected)
    }

    fn add_series(&mut self, series: &dyn Samples, range: TimeRange) -> Result<(), SelectError> {
        let corrupt = |error: storage::chunk::ChunkError| SelectError::corrupt(error.to_string());
        let (mut chunks, before) = (series.chunks()?, self.samples);
        chunks.sort_by_key(|chunk| chunk.min_time);
        let (windows, raw): (Vec<_>, Vec<_>) = chunks.iter().partition(|chunk| chunk.encoding == ENCODING_AGGREGATE);
        // Decode one group of overlapping chunks at a time, which removes duplicates while keeping memory low.
        let mut rest = &raw[..];
        while let Some(first) = rest.first() {
            let (mut end, mut bytes) = (first.max_time, 0);
            let overlapping = rest.iter().take_while(|chunk| {
                let overlaps = chunk.min_time <= end;
                end = if overlaps { end.max(chunk.max_time) } else { end };
                overlaps
            });
            let (group, later) = rest.split_at(overlapping.count().max(1));
            for chunk in group {
                let size = if is_histogram(chunk.encoding) {
                    HISTOGRAM_BYTES
                } else {
                    FLOAT_BYTES
                };
                bytes += size * usize::from(sample_count(chunk.encoding, &chunk.data).map_err(corrupt)?);
            }
            let (_held, mut samples) = (Hold::of(bytes)?, SampleBuffer::default());
            for chunk in group {
                decode(chunk.encoding, &chunk.data, range, &mut samples).map_err(corrupt)?;
            }
            let mut times = samples.timestamps;
            times.extend(samples.histograms.iter().map(|sample| sample.at));
            times.sort_unstable();
            times.dedup();
            if let Some((min, max)) = times.first().zip(times.last()) {
                self.add(times.len() as u64, TimeRange::new(*min, *max));
            }
            rest = later;
        }
        let mut counted_until = None;
        for chunk in windows {
            let (resolution, mut counts) = (storage::chunk::windows::resolution_of(chunk), SampleBuffer::default());
            if let Some(part) = part(chunk, Aggregate::Count).map_err(corrupt)? {
                decode(part.encoding, &part.data, TimeRange::ALL, &mut counts).map_err(corrupt)?;
            }
            for (at, count) in counts.timestamps.into_iter().zip(counts.values) {
                let window = window_of(at, resolution.max(1));
                if window.overlaps(range) && counted_until < Some(window.min) {
                    self.windows += 1;
                    self.add(count as u64, TimeRange::new(window.min, at));
                    counted_until = Some(window.max);
                }
            }
        }
        self.series += u64::from(self.samples > before);
        Ok(())
    }

    fn add(&mut self, samples: u64, span: TimeRange) {
        self.samples += samples;
        let known = self.range.unwrap_or(span);
        self.range = Some(TimeRange::new(known.min.min(span.min), known.max.max(span.max)));
    }
}
