//! Collects the writes that reached fewer nodes than the replication factor, and the stale markers that owners lack.

use crate::ring::{NodeIndex, Placement};
use model::tenant::Tenant;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// Further tenants are recorded as [`Tenant::all`].
const TENANTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Missed {
    /// The tenants of writes that lack a copy.
    tenants: Mutex<BTreeSet<Tenant>>,
    /// See [`Replicator::take_undelivered`](super::Replicator::take_undelivered).
    undelivered: Mutex<(BTreeSet<Tenant>, BTreeMap<String, bool>)>,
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
    pub(super) fn note_undelivered(&self, tenant: &Tenant, placement: &Placement, owner: NodeIndex, is_lasting: bool) {
        let (tenants, owners) = &mut *self.undelivered.lock();
        insert(tenants, tenant);
        let address = placement.nodes()[owner as usize].address.clone();
        *owners.entry(address).or_default() |= is_lasting;
    }

    pub(super) fn take(&self) -> BTreeSet<Tenant> {
        std::mem::take(&mut self.tenants.lock())
    }

    pub(super) fn take_undelivered(&self) -> (BTreeSet<Tenant>, BTreeMap<String, bool>) {
        std::mem::take(&mut self.undelivered.lock())
    }
}
