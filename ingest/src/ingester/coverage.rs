//! Reports which data the head and the local blocks can serve without the bucket.

use super::Ingester;
use model::{
    select::SelectTenants as _,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use storage::gateway::LocalData;

impl Ingester {
    /// Returns this node's replica name, which its blocks carry as an external label.
    pub fn replica(&self) -> &str {
        &self.core.replica
    }

    /// Returns the start of the tenant's oldest two-hour window with samples that are in no block.
    pub fn oldest_window_of(&self, tenant: &Tenant) -> Option<Timestamp> {
        let committer = self.core.committer.lock();
        committer
            .tenants
            .iter()
            .find(|state| state.tenant == *tenant)?
            .oldest_window()
    }

    /// Describes the data of `tenant` that this node can serve locally for a read over `range`. Returns `None` during
    /// replay.
    pub fn local_data(&self, tenant: &Tenant, range: TimeRange) -> Option<LocalData> {
        let core = self.is_ready().then_some(&self.core)?;
        if tenant.is_all() {
            let mut all = self.local_data(&Tenant::default(), range)?;
            (all.labels, all.blocks) = (self.labels_among_all(&Tenant::default()), Vec::new());
            for tenant in self.tenants() {
                let own = self.local_data(&tenant, range)?;
                all.since = all.since.max(own.since);
                all.blocks.extend(own.blocks);
                all.label_sets.insert(self.labels_among_all(&tenant));
            }
            return Some(all);
        }
        let dropped = core.blocks.dropped_until().map(|until| until.saturating_add(1));
        let mut local = LocalData {
            labels: self.visible_labels(tenant),
            ..Default::default()
        };
        let (kept_since, retained_since) = (
            dropped.unwrap_or(Timestamp::MIN),
            core.retained(tenant, TimeRange::ALL).min,
        );
        local.since = kept_since.max(retained_since);
        let around = TimeRange::new(
            range.min.saturating_sub(BLOCK_RANGE_MS),
            range.max.saturating_add(BLOCK_RANGE_MS),
        );
        // Also list the blocks just before and after `range`: a compacted block that overlaps the range may have been
        // made from them.
        for block in core.blocks.of(tenant, around) {
            let state = block.state();
            if state.is_bucket_only() || state.is_superseded() || block.block.is_damaged() {
                let until = Some(block.range()).filter(|held| held.overlaps(range));
                local.since = until.map_or(local.since, |held| local.since.max(held.max.saturating_add(1)));
            } else if block.range().max >= kept_since && block.range().min >= retained_since {
                local.blocks.push(block.bucket_id());
            }
        }
        Some(local)
    }
}
