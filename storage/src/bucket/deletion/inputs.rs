//! Extends a deletion request to the blocks that its blocks were compacted from. These inputs may be gone when the
//! request is made, and be copied back later.

use super::{BlockGroup, DeletionRequest, first_source};
use crate::block::{BlockInfo, BlockMeta};
use model::{external::COPY_LABELS, time::Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

/// The key in the `thanos` section of `meta.json` for the requests that covered an input of the block without naming
/// it. It maps each request's ID to the position of the request's block group that applies.
const INHERITED: &str = "narthex_covered_by";

/// Describes the blocks that a covered block was made from, in a size that does not depend on their number.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Inputs {
    /// The oldest and the newest source.
    sources: (Ulid, Ulid),
    min_time: Timestamp,
    /// The exclusive end of the time range.
    max_time: Timestamp,
    /// The external labels, except those that only distinguish the ring's copies.
    labels: BTreeMap<String, String>,
}

impl Inputs {
    /// Returns `None` for a block with one source, which the request names.
    pub(super) fn of(meta: &BlockInfo, group: &BlockGroup) -> Option<Self> {
        let sources = (
            *meta.compaction.sources.iter().min()?,
            *meta.compaction.sources.iter().max()?,
        );
        let mut labels = meta.thanos.as_ref()?.labels.clone();
        labels.retain(|name, _| group.visible_labels.contains(name) || !COPY_LABELS.contains(&name.as_str()));
        (sources.0 < sources.1).then_some(Self {
            sources,
            min_time: meta.min_time,
            max_time: meta.max_time,
            labels,
        })
    }

    fn include(&self, meta: &BlockInfo, request: &DeletionRequest) -> bool {
        let Some(thanos) = &meta.thanos else { return false };
        // Ignore a copy label, unless the block is not a receiver's and a selector uses the label: queries may see the
        // label on such a block, so the selector could exclude the block.
        let is_copy_label = |name: &String| {
            COPY_LABELS.contains(&name.as_str())
                && !self.labels.contains_key(name)
                && (thanos.source == "receive" || request.selectors.iter().flatten().all(|(used, ..)| used != name))
        };
        (self.sources.0..=self.sources.1).contains(&first_source(meta))
            && (meta.min_time < self.max_time && self.min_time < meta.max_time)
            && thanos.labels.iter().filter(|(name, _)| !is_copy_label(name)).eq(&self.labels)
            // An import or a sidecar may upload a block long after it got its ID.
            && uploaded_at(meta) <= request.created()
    }
}

/// When a block first reached a bucket. A copy of its objects keeps this time.
fn uploaded_at(meta: &BlockInfo) -> Timestamp {
    let recorded = meta.thanos.as_ref().and_then(|thanos| thanos.upload_time.as_ref());
    let recorded = recorded.and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let created = meta.ulid.timestamp_ms() as Timestamp;
    recorded.map_or(created, |time| time.as_millisecond().max(created))
}

impl DeletionRequest {
    /// Makes the request spare the samples after `end`.
    pub fn ending_at(mut self, end: Timestamp) -> Self {
        self.max_time = self.max_time.min(end);
        self
    }

    /// Whether the block is in the requested time range, and was first uploaded no later than when the request was
    /// made.
    pub(crate) fn follows(&self, meta: &BlockInfo) -> bool {
        self.requested_range().overlaps(meta.range()) && uploaded_at(meta) <= self.created()
    }

    /// The position of the group that applies to a block which the request does not name.
    pub(super) fn group_of_input(&self, meta: &BlockInfo) -> Option<usize> {
        if meta.tenant_label().is_some_and(|tenant| tenant != self.tenant) {
            return None;
        }
        let inherited = meta.thanos.as_ref().and_then(|thanos| thanos.unknown.get(INHERITED));
        let inherited = inherited.and_then(|groups| groups.get(self.id.to_string())?.as_u64());
        let includes = |group: &BlockGroup| group.inputs.iter().any(|inputs| inputs.include(meta, self));
        (inherited.map(|position| position as usize)).or_else(|| self.blocks.iter().position(includes))
    }

    /// Extends to `result` each of `requests` that is pending for one of the `inputs` without naming that input.
    pub(crate) fn pass_on<'a>(
        requests: impl Iterator<Item = &'a Arc<Self>>,
        inputs: &[&BlockMeta],
        result: &mut BlockMeta,
    ) {
        for request in requests {
            let mut unnamed = (inputs.iter())
                .filter(|meta| request.covers(meta) && request.is_pending_for(meta) && !request.names(meta));
            if let Some(position) = unnamed.find_map(|meta| request.group_of_input(meta)) {
                let groups = result.thanos.get_or_insert_default().unknown.entry(INHERITED);
                if let Value::Object(groups) = groups.or_insert_with(|| Value::Object(Default::default())) {
                    groups.insert(request.id.to_string(), position.into());
                }
            }
        }
    }
}
