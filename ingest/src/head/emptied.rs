//! Finds the series that a deletion left without samples. They stay in the index for a while, but label lookups must
//! not show them.
//!
//! Nothing is persisted: at first all series of a tenant are candidates, until a lookup finds them with samples.

use super::Head;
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

    /// Removes from `slots` those of the tenant's series that a deletion left without samples in the head, and possibly
    /// others that have none.
    pub(crate) fn remove_emptied(&self, tenant: &Tenant, slots: &mut RoaringBitmap) {
        let is_known = self.emptied.lock().contains_key(tenant);
        let all = (!is_known).then(|| self.find(tenant, &[]).exact(self).0);
        let mut emptied = self.emptied.lock();
        let candidates = emptied.entry(tenant.clone()).or_insert_with(|| all.unwrap_or_default());
        let selected = &*candidates & &*slots;
        *candidates -= self.filter(&selected, |shard, row| shard.has_samples(row, TimeRange::ALL));
        *slots -= &*candidates;
    }
}
