//! Collects the tenants whose writes reached fewer nodes than the replication factor.

use model::tenant::Tenant;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Further tenants are recorded as [`Tenant::all`].
const TENANTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Missed(Mutex<BTreeSet<Tenant>>);

impl Missed {
    #[cold]
    pub(super) fn note(&self, tenant: &Tenant) {
        let mut tenants = self.0.lock();
        let has_room = tenants.len() < TENANTS_MAX;
        tenants.insert(if has_room { tenant.clone() } else { Tenant::all() });
    }

    pub(super) fn take(&self) -> BTreeSet<Tenant> {
        std::mem::take(&mut self.0.lock())
    }
}
