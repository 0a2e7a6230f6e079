//! Applies deletion requests to the series of one block. Readers and the compactor share this code, so that rewriting
//! a block does not change a query result.

use super::{DeletionRequest, object_of};
use crate::{
    block::{BlockInfo, add_interval, outside},
    bucket::BucketError,
    chunk::{
        ChunkError,
        aggregate::ENCODING_AGGREGATE,
        column::{expand_all, is_column},
        decode, encode_samples,
        note::Note,
        windows::retain_windows,
    },
};
use model::{
    external::rewrite_selectors, label::Labels, matcher::Matcher, metadata::Families, sample::SampleBuffer,
    select::Chunk, time::TimeRange,
};
use std::sync::Arc;

/// The deletions that are pending for one block.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BlockDeletions {
    /// Selectors over the labels in the block's index, each with the interval it deletes.
    selectors: Vec<(Vec<Matcher>, TimeRange)>,
    /// The metric families whose metadata is purged.
    pub(crate) families: Families,
}

impl BlockDeletions {
    /// Collects the requests that are pending for the block. In a downsampled block, a deletion extends to the whole
    /// of every window that it touches.
    pub fn new(requests: &[Arc<DeletionRequest>], meta: &BlockInfo) -> Result<Self, BucketError> {
        let (mut selectors, mut families) = (Vec::new(), Families::default());
        for request in requests.iter().filter(|request| request.is_pending_for(meta)) {
            families.0.extend(request.families().0);
            let Some(group) = request.group_of(meta) else { continue };
            let invalid = |reason: String| BucketError::invalid(&object_of(request.id), reason);
            let external = meta.thanos.iter().flat_map(|thanos| &thanos.labels);
            let visible = Labels::new(external.filter(|(name, _)| group.visible_labels.contains(*name)));
            let visible = visible.map_err(|error| invalid(error.to_string()))?;
            let matchers = request.matchers().map_err(|error| invalid(error.to_string()))?;
            let range = whole_windows(request.range(), meta.resolution());
            selectors.extend(
                rewrite_selectors(matchers, &visible)
                    .into_iter()
                    .map(|own| (own, range)),
            );
        }
        Ok(Self { selectors, families })
    }

    /// Whether no sample is to be deleted from the block.
    pub fn is_empty(&self) -> bool {
        self.selectors.is_empty()
    }

    /// The selectors over the labels in the block's index, each with the interval it deletes.
    pub fn selectors(&self) -> &[(Vec<Matcher>, TimeRange)] {
        &self.selectors
    }

    /// The deleted intervals of a series, ascending and disjoint. `labels` are those of the index, without external
    /// labels.
    pub fn intervals(&self, labels: &Labels) -> Vec<TimeRange> {
        let matches = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or(""));
        let mut intervals = Vec::new();
        for (matchers, range) in &self.selectors {
            if matchers.iter().all(matches) {
                add_interval(&mut intervals, *range);
            }
        }
        intervals
    }
}

fn whole_windows(range: TimeRange, resolution: i64) -> TimeRange {
    if resolution <= 0 {
        return range;
    }
    crate::chunk::windows::whole_windows(range, resolution)
}

/// Appends to `out` what is left of `chunk` outside the ascending, disjoint `intervals`. An untouched chunk is passed
/// through. An aggregate chunk loses the windows whose timestamps lie in an interval.
pub fn remove_intervals(chunk: Chunk, intervals: &[TimeRange], out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
    let span = TimeRange::new(chunk.min_time, chunk.max_time);
    if !intervals.iter().any(|interval| interval.overlaps(span)) {
        out.push(chunk);
        return Ok(());
    }
    if is_column(&chunk) {
        let mut chunks = expand_all(&[chunk], span)?.into_iter();
        return chunks.try_for_each(|chunk| remove_intervals(chunk, intervals, out));
    }
    if chunk.encoding == ENCODING_AGGREGATE {
        let mut kept = retain_windows(&chunk, |at| !intervals.iter().any(|interval| interval.contains(at)))?;
        Note::of([&chunk]).attach(&mut kept);
        out.append(&mut kept);
        return Ok(());
    }
    let mut samples = SampleBuffer::default();
    for kept in outside(span, intervals) {
        decode(chunk.encoding, &chunk.data, kept, &mut samples)?;
    }
    out.extend(encode_samples(&samples));
    Ok(())
}
