//! What the head and the local blocks can answer without the bucket.

use super::Ingester;
use model::{
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use storage::gateway::LocalData;

impl Ingester {
    /// What this node holds of `tenant` for a read over `range`; `None` during the replay.
    pub fn local_data(&self, tenant: &Tenant, range: TimeRange) -> Option<LocalData> {
        let core = self.is_ready().then_some(&self.core)?;
        let dropped = core.blocks.dropped_until().map(|until| until.saturating_add(1));
        let mut local = LocalData::default();
        local.labels = self.visible_labels(tenant);
        local.since = dropped
            .unwrap_or(Timestamp::MIN)
            .max(core.retained(tenant, TimeRange::ALL).min);
        let kept_since = local.since;
        for block in core.blocks.of(tenant, range) {
            let state = block.state();
            if state.elsewhere || state.superseded || block.block.is_damaged() {
                local.since = local.since.max(block.range().max.saturating_add(1));
            } else if block.range().min >= kept_since {
                local.blocks.push(block.ulid);
            }
        }
        Some(local)
    }
}
