//! What the head and the local blocks can answer without the bucket.

use super::Ingester;
use model::{
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use storage::gateway::LocalData;

impl Ingester {
    /// The value of the copy label of this node's blocks.
    pub fn replica(&self) -> &str {
        &self.core.replica
    }

    /// What this node holds of `tenant` for a read over `range`; `None` during the replay.
    pub fn local_data(&self, tenant: &Tenant, range: TimeRange) -> Option<LocalData> {
        let core = self.is_ready().then_some(&self.core)?;
        let dropped = core.blocks.dropped_until().map(|until| until.saturating_add(1));
        let mut local = LocalData::default();
        local.labels = self.visible_labels(tenant);
        let (kept_since, retained_since) = (
            dropped.unwrap_or(Timestamp::MIN),
            core.retained(tenant, TimeRange::ALL).min,
        );
        local.since = kept_since.max(retained_since);
        let around = TimeRange::new(
            range.min.saturating_sub(BLOCK_RANGE_MS),
            range.max.saturating_add(BLOCK_RANGE_MS),
        );
        // A compacted block that overlaps the range may have sources on either side of it.
        for block in core.blocks.of(tenant, around) {
            let state = block.state();
            if state.elsewhere || state.superseded || block.block.is_damaged() {
                let until = Some(block.range()).filter(|held| held.overlaps(range));
                local.since = until.map_or(local.since, |held| local.since.max(held.max.saturating_add(1)));
            } else if block.range().max >= kept_since && block.range().min >= retained_since {
                local.blocks.push(block.bucket_id());
            }
        }
        Some(local)
    }
}
