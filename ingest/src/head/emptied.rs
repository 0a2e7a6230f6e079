//! Finds the series that a deletion left without samples. They stay in the index for a while, but label lookups must
//! not show them.
//!
//! Nothing is persisted: a tenant's first lookup examines all of its series, and later ones only the candidates.

use super::{Head, shard::Shard};
use model::{tenant::Tenant, time::TimeRange};
use roaring::RoaringBitmap;

impl Head {
    /// Drops all series and tenants. Only allowed during replay, when the head has no readers.
    pub(crate) fn clear(&self, seed: u64) {
        *self.index.write() = super::index::Index::new(seed);
        self.shards.write().clear();
        self.ooo_bytes.store(0, std::sync::atomic::Ordering::Relaxed);
    }

    /// Records that samples were deleted from these series.
    pub(crate) fn note_deletion(&self, tenant: &Tenant, slots: &RoaringBitmap) {
        if let Some(candidates) = self.emptied.lock().get_mut(tenant) {
            *candidates |= slots;
        }
    }

    /// Returns the slots of the tenant's series that have no samples in the head. The result includes at least all
    /// series that a deletion emptied.
    pub(crate) fn emptied_series(&self, tenant: &Tenant) -> RoaringBitmap {
        let is_known = self.emptied.lock().contains_key(tenant);
        let all = (!is_known).then(|| self.find(tenant, &[]).exact(self).0);
        let mut emptied = self.emptied.lock();
        let candidates = emptied.entry(tenant.clone()).or_insert_with(|| all.unwrap_or_default());
        // A candidate series may have left the head, and its shard may have shrunk since, so `row` can be out of
        // bounds.
        let is_empty = |slot: &u32| {
            let check = |shard: &mut Shard, row| row < shard.hot.len() && !shard.has_samples(row, TimeRange::ALL);
            self.with(*slot, check) == Some(true)
        };
        *candidates = candidates.iter().filter(is_empty).collect();
        candidates.clone()
    }
}
