//! Computes data versions: numbers that the query result cache compares to tell whether an entry is still valid.

use super::Ingester;
use model::{select::SelectTenants as _, tenant::Tenant, time::TimeRange};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

impl Ingester {
    /// For each range, a number that changes whenever a query of `tenant` over that range may return something else:
    /// after a write, a deletion, a change of local blocks or external labels, expiry or a restart. A range before all
    /// data of this process keeps its number across restarts. `None` until the WAL is replayed.
    pub fn data_versions(&self, tenant: &Tenant, ranges: &[TimeRange]) -> Option<Vec<u64>> {
        let core = &self.core;
        core.serving_wal()?;
        if tenant.is_all() {
            let mut sums = vec![u64::from(core.salt); ranges.len()];
            for tenant in self.tenants() {
                for (sum, version) in sums.iter_mut().zip(self.data_versions(&tenant, ranges)?) {
                    *sum = sum.wrapping_add(version);
                }
            }
            return Some(sums);
        }
        let mut oldest = i64::MAX;
        let changes: Option<Vec<u64>> = {
            let mut committer = core.committer.lock();
            let id = core.head.index.read().tenant_id(tenant);
            let state = id.and_then(|id| committer.tenants.get_mut(id as usize));
            if let Some(state) = &state {
                oldest = state.oldest.min(state.in_head().min);
            }
            state.map(|state| ranges.iter().map(|range| state.changes.version(range.max)).collect())
        };
        let labels = core.external_labels(tenant);
        let retained = core.retained(tenant, TimeRange::ALL).min;
        let additions = core.blocks.addition_versions(tenant, ranges);
        let blocks = core.blocks.of(tenant, TimeRange::ALL);
        let oldest = blocks.iter().map(|block| block.range().min).fold(oldest, i64::min);
        let blocks = Vec::from_iter(blocks.iter().filter(|block| !block.state().is_bucket_only()));
        let version = |(index, range): (usize, &TimeRange)| {
            let mut hasher = DefaultHasher::new();
            let counts = [&changes, &additions].map(|counts| counts.as_ref().map(|counts| counts[index]));
            if oldest <= range.max || counts.iter().any(|count| *count > Some(0)) {
                (core.salt, counts, &labels).hash(&mut hasher);
            }
            retained
                .min(range.max.saturating_add(1))
                .max(range.min)
                .hash(&mut hasher);
            for block in blocks.iter().filter(|block| block.range().overlaps(*range)) {
                block.ulid.hash(&mut hasher);
            }
            hasher.finish()
        };
        Some(ranges.iter().enumerate().map(version).collect())
    }
}
