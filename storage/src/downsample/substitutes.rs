//! Compares the windows of HA replicas by their numbers of samples.

use super::part::{AggregateChunk, Projection};
use crate::chunk::{ChunkError, windows::window_of};
use model::{sample::SampleBuffer, time::TimeRange};

/// Weight factor for a window that overlaps data of a more preferred HA replica. It is below 1 so that scrape jitter
/// alone does not cause a switch of replica. Replicas without data at that time have no effect, because whether a query
/// reads them depends on its range.
pub(super) fn substitute_weight(count: f64) -> f64 {
    (1.0 - 1.5 / count).max(LEAST_WEIGHT)
}

/// The lowest [`substitute_weight`].
pub(super) const LEAST_WEIGHT: f64 = 0.75;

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
