//! Which series a replay puts into the head.

use model::tenant::Tenant;
use std::{collections::BTreeSet, ops::Range};

/// The number of hashes by which the series of a tenant are divided.
pub(crate) const HASHES: u64 = 1 << 32;

/// The series of a replay.
pub(crate) enum Selection<'a> {
    /// All but those of some tenants, for the head that stays.
    Except(&'a BTreeSet<Tenant>),
    /// Those of some tenants with a hash in a range, only to be cut.
    Only(&'a BTreeSet<Tenant>, Range<u64>),
}

impl Selection<'_> {
    /// Whether the head stays, and needs more than samples.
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
