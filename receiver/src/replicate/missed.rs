//! Collects the writes that reached fewer nodes than the replication factor.

use crate::ring::Node;
use model::tenant::Tenant;
use std::collections::BTreeSet;

/// Further tenants are recorded as [`Tenant::all`].
const TENANTS_MAX: usize = 64;

/// Whose writes lack a copy, and where.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissedWrites {
    /// The tenants of the writes. Many are reported as [`Tenant::all`].
    pub tenants: BTreeSet<Tenant>,
    /// The addresses of the nodes that may lack them, or whose copy went to a stand-in.
    pub owners: BTreeSet<String>,
    /// The addresses of the members of the other replica groups that have taken some of them.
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
