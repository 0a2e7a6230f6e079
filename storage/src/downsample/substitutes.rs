//! Compares the windows of HA replicas by their numbers of samples.

use super::part::{AggregateChunk, Projection, Window};
use crate::{
    chunk::{ChunkError, windows::window_of},
    replicas::MARGIN_MS,
};
use model::{sample::SampleBuffer, time::TimeRange};

/// Complete replicas differ by at most one sample in any time span. A count that is lower by more than this lacks some.
pub(super) const COUNT_TOLERANCE: f64 = 1.5;

/// Returns the number of samples that a substitute's `window` is worth against those of the `preferred` replicas. `own`
/// are all of its replica. Each list is ascending.
pub(super) fn worth<'a>(window: &Window, own: &[Window], preferred: impl Iterator<Item = &'a [Window]>) -> f64 {
    let near = window.span.widened(MARGIN_MS);
    let samples = |windows: &[Window]| {
        let later = windows[windows.partition_point(|window| window.span.max < near.min)..].iter();
        later
            .take_while(|window| window.span.min <= near.max)
            .map(|window| window.count)
            .sum::<f64>()
    };
    // The windows of a slow scraper are too small to show a gap one by one.
    let best = preferred.map(samples).fold(0.0, f64::max);
    let fills_gap = best == 0.0 || (window.count <= 2.0 && best + COUNT_TOLERANCE < samples(own));
    window.count - if fills_gap { 0.5 } else { COUNT_TOLERANCE }
}

/// Returns the largest count among the windows within two of the one at `index`.
pub(super) fn usual_count<T>(windows: &[T], index: usize, count: impl Fn(&T) -> f64) -> f64 {
    let near = &windows[index.saturating_sub(2)..windows.len().min(index + 3)];
    near.iter().map(count).fold(0.0, f64::max)
}

/// Takes from `chunks` those of substitutes for whose every window the first replica has a complete one.
pub(super) fn take_spare(chunks: &mut Vec<AggregateChunk>) -> Result<Vec<AggregateChunk>, ChunkError> {
    if chunks.iter().all(|chunk| chunk.replica == 0) {
        return Ok(Vec::new());
    }
    let counts = |chunk: &AggregateChunk| {
        let (mut counts, resolution) = (SampleBuffer::default(), chunk.resolution);
        chunk.read(Projection::Count, TimeRange::ALL, &mut counts)?;
        let windows = counts
            .timestamps
            .into_iter()
            .map(move |at| (window_of(at, resolution).max, resolution));
        Ok::<_, ChunkError>(windows.zip(counts.values))
    };
    let mut first = Vec::new();
    for chunk in chunks.iter().filter(|chunk| chunk.replica == 0) {
        first.extend(counts(chunk)?);
    }
    first.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
    let is_spare = |chunk: &mut AggregateChunk| {
        let mut index = first.partition_point(|((end, _), _)| *end < chunk.span.min);
        let mut is_beaten = |(window, count): (_, f64)| {
            index += first[index..].iter().take_while(|(own, _)| *own < window).count();
            first
                .get(index)
                .is_some_and(|own| own.0 == window && own.1 >= usual_count(&first, index, |own| own.1).max(count))
        };
        chunk.replica > 0 && counts(chunk).is_ok_and(|mut windows| windows.all(&mut is_beaten))
    };
    Ok(chunks.extract_if(.., is_spare).collect())
}
