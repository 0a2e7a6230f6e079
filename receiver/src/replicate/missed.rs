//! Collects the writes that reached fewer nodes than the replication factor.

use crate::ring::Node;
use model::tenant::Tenant;
use std::collections::BTreeSet;

/// Further tenants are recorded as [`Tenant::all`].
const TENANTS_MAX: usize = 64;

/// The tenants and nodes of the writes that lack a copy.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MissedWrites {
    /// The tenants of the writes. If there are too many, [`Tenant::all`] stands for the rest.
    pub tenants: BTreeSet<Tenant>,
    /// The addresses of the owners that may lack the writes, or whose copy went to a stand-in.
    pub owners: BTreeSet<String>,
    /// The addresses of the members of other replica groups that have stored some of the writes.
    pub stand_ins: BTreeSet<String>,
}

impl MissedWrites {
    #[cold]
    pub(super) fn note<'a>(&mut self, tenant: &Tenant, owners: impl IntoIterator<Item = &'a Node>) {
        let has_room = self.tenants.len() < TENANTS_MAX;
        self.tenants
            .insert(if has_room { tenant.clone() } else { Tenant::all() });
        self.note_owners(owners);
    }

    #[cold]
    pub(super) fn note_owners<'a>(&mut self, owners: impl IntoIterator<Item = &'a Node>) {
        self.owners.extend(owners.into_iter().map(|node| node.address.clone()));
    }
}
