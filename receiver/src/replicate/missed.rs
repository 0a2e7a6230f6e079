//! Collects the writes that reached fewer nodes than the replication factor, or did not reach an owner.

use crate::ring::{NodeIndex, Placement};
use model::tenant::Tenant;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Further tenants are recorded as [`Tenant::all`].
const TENANTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Missed {
    /// The tenants of writes that lack a copy.
    tenants: Mutex<BTreeSet<Tenant>>,
    /// The tenants of writes that an owner lacks, even if a stand-in has its copy, and the addresses of those owners.
    undelivered: Mutex<(BTreeSet<Tenant>, BTreeSet<String>)>,
}

fn insert(tenants: &mut BTreeSet<Tenant>, tenant: &Tenant) {
    let has_room = tenants.len() < TENANTS_MAX;
    tenants.insert(if has_room { tenant.clone() } else { Tenant::all() });
}

impl Missed {
    #[cold]
    pub(super) fn note(&self, tenant: &Tenant) {
        insert(&mut self.tenants.lock(), tenant);
    }

    #[cold]
    pub(super) fn note_undelivered(&self, tenant: &Tenant, placement: &Placement, owner: NodeIndex) {
        let (tenants, owners) = &mut *self.undelivered.lock();
        insert(tenants, tenant);
        owners.insert(placement.nodes()[owner as usize].address.clone());
    }

    pub(super) fn take(&self) -> BTreeSet<Tenant> {
        std::mem::take(&mut self.tenants.lock())
    }

    pub(super) fn take_undelivered(&self) -> (BTreeSet<Tenant>, BTreeSet<String>) {
        std::mem::take(&mut self.undelivered.lock())
    }
}
