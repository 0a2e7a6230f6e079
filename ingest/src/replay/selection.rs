//! Selects the series that a replay loads into the head.

use model::tenant::Tenant;
use std::{collections::BTreeSet, ops::Range};

/// Size of the hash space that is used to divide a tenant's series among replay passes.
pub(crate) const HASHES: u64 = 1 << 32;

/// The series that one replay loads.
pub(crate) enum Selection<'a> {
    /// All series except those of these tenants, for the final head.
    Except(&'a BTreeSet<Tenant>),
    /// The series of these tenants whose hash is in the range, loaded only to be cut.
    Only(&'a BTreeSet<Tenant>, Range<u64>),
}

impl Selection<'_> {
    /// Whether this replay builds the final head, which also needs exemplars, metadata and the last samples of ended
    /// series.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Except(_))
    }

    pub(super) fn has_tenant(&self, tenant: &Tenant) -> bool {
        match self {
            Self::Except(tenants) => !tenants.contains(tenant),
            Self::Only(tenants, _) => tenants.contains(tenant),
        }
    }

    /// Whether a series of a selected tenant is selected.
    pub(super) fn has_series(&self, identity: impl FnOnce() -> u128) -> bool {
        match self {
            Self::Except(_) => true,
            Self::Only(_, hashes) => hashes.contains(&(identity() as u64 % HASHES)),
        }
    }
}
