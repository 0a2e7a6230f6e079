//! Records the times in a merged block's range that none of its inputs covered.
//!
//! The raw data of such a gap may have expired before the merge. Queries must then still read the downsampled windows
//! for it.

use crate::{
    block::{BlockInfo, BlockMeta, add_interval, outside},
    chunk::{aggregate::RESOLUTION_5M, windows::whole_windows},
};
use model::time::{TimeRange, Timestamp};
use serde::Deserialize;

/// The key under which the gaps are stored in `meta.json`, as a list of inclusive start and end times.
const KEY: &str = "narthex_gaps";

/// Returns the time ranges within a block for which none of its inputs had data, ascending and disjoint. If `meta.json`
/// does not record them, they are derived from the time ranges of its parents.
pub(crate) fn gaps_of(meta: &BlockInfo) -> Vec<TimeRange> {
    let stored = meta.unknown.get(KEY).map(Vec::<(Timestamp, Timestamp)>::deserialize);
    if let Some(Ok(stored)) = stored {
        let (spans, mut gaps) = (
            stored.into_iter().map(|(min, max)| TimeRange::new(min, max)),
            Vec::new(),
        );
        spans
            .filter(|span| !span.is_empty())
            .for_each(|span| add_interval(&mut gaps, span));
        return gaps;
    }
    let parents = meta.compaction.parents.iter();
    match parents.len() {
        0 | 1 => Vec::new(),
        _ => uncovered(
            meta,
            parents.map(|parent| TimeRange::new(parent.min_time, parent.max_time.saturating_sub(1))),
        ),
    }
}

/// Records the gaps that `inputs` leave in `result`.
pub(crate) fn record_gaps(inputs: &[&BlockMeta], result: &mut BlockMeta) {
    let covered = |meta: &&BlockMeta| outside(meta.range(), &gaps_of(meta));
    let gaps = uncovered(result, inputs.iter().flat_map(covered));
    if !gaps.is_empty() {
        let pairs = Vec::from_iter(gaps.iter().map(|gap| (gap.min, gap.max)));
        result.unknown.insert(KEY.to_owned(), serde_json::json!(pairs));
    }
}

/// Returns the parts of a block's time range that none of the `spans` overlaps, after extending each span to whole 5m
/// windows.
fn uncovered(meta: &BlockInfo, spans: impl Iterator<Item = TimeRange>) -> Vec<TimeRange> {
    let mut covered = Vec::new();
    for span in spans.filter(|span| !span.is_empty()) {
        add_interval(&mut covered, whole_windows(span, RESOLUTION_5M));
    }
    outside(meta.range(), &covered)
}
