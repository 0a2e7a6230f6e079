//! Records in a downsampled block's `meta.json` where windows of unrelated blocks, such as backfill, were added
//! together.
//!
//! A block's sources do not say which times they cover. Without this record, a small raw block of backfill would appear
//! to contain all the data of the windows in its time range.

use crate::{
    block::{BlockInfo, BlockMeta},
    chunk::{aggregate::RESOLUTION_1H, windows::whole_windows},
};
use model::time::{TimeRange, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use ulid::Ulid;

/// The key under which the backfill records are stored in `meta.json`.
const KEY: &str = "narthex_backfill";

/// A record that two unrelated downsampled blocks overlapped and had their windows added together. The shorter block
/// counts as the backfill, and `sources` are its source IDs.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Backfill {
    min_time: Timestamp,
    /// End of the overlap, inclusive.
    max_time: Timestamp,
    pub(crate) sources: Vec<Ulid>,
}

impl Backfill {
    pub(crate) fn of(meta: &BlockInfo) -> Vec<Self> {
        let stored = meta.unknown.get(KEY).and_then(|value| Vec::deserialize(value).ok());
        stored.unwrap_or_default()
    }

    /// Returns the time range in which the backfilled block overlapped the existing one, extended to whole hours.
    pub(crate) fn span(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time)
    }

    /// Copies the backfill records of `inputs` to `result`, and adds a record for each pair of downsampled inputs that
    /// overlap in time but have no source block in common.
    pub(crate) fn record(inputs: &[&BlockMeta], result: &mut BlockMeta, is_revision: fn(&Ulid) -> bool) {
        // Add revisions to the record. Rewritten backfill has a revision among its sources, which would otherwise be
        // mistaken for the original data.
        let with_revisions = |mut record: Self| {
            for sources in inputs.iter().map(|meta| &meta.compaction.sources) {
                let added = Vec::from_iter(sources.iter().copied().filter(|id| !record.sources.contains(id)));
                if added.len() < sources.len() && added.iter().all(is_revision) {
                    record.sources.extend(added);
                }
            }
            record
        };
        let mut all = BTreeSet::from_iter(inputs.iter().flat_map(|meta| Self::of(meta)).map(with_revisions));
        let mut inputs = Vec::from_iter(inputs.iter().filter(|meta| meta.resolution() > 0));
        inputs.sort_by_key(|meta| (meta.max_time.saturating_sub(meta.min_time), meta.ulid));
        for (index, shorter) in inputs.iter().enumerate() {
            let sources = &shorter.compaction.sources;
            for longer in &inputs[index + 1..] {
                let hours = |meta: &BlockMeta| whole_windows(meta.range(), RESOLUTION_1H);
                let shared = hours(shorter).intersect(hours(longer));
                if !shared.is_empty() && !sources.iter().any(|id| longer.compaction.sources.contains(id)) {
                    all.insert(Self {
                        min_time: shared.min,
                        max_time: shared.max,
                        sources: sources.clone(),
                    });
                }
            }
        }
        if !all.is_empty() {
            result.unknown.insert(KEY.to_owned(), serde_json::json!(all));
        }
    }
}
