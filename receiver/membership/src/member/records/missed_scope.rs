//! Describes missed writes in a disk record, so that only the members that they concern act on them.

use model::{tenant::Tenant, time::Timestamp};
use receiver::replicate::MissedWrites;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// The key that stands for every tenant or owner.
pub(crate) const ANY: u32 = 0;

const TENANTS_MAX: usize = 64;
const OWNERS_MAX: usize = 256;

pub(crate) fn tenant_key(tenant: &Tenant) -> u32 {
    match tenant.is_all() {
        true => ANY,
        false => xxh3_64(tenant.as_str().as_bytes()) as u32,
    }
}

pub(crate) fn owner_key(name: &str) -> u32 {
    xxh3_64(name.as_bytes()) as u32
}

/// The writes that may lack a copy, as far as one member knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MissedScope {
    /// The tenants whose writes it could not deliver to every owner.
    tenants: BTreeSet<u32>,
    /// The owners that lack those writes, each with the time of its last miss.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    owners: BTreeMap<u32, Timestamp>,
    /// The ring's epoch when it shut down. It then missed the writes of its shards, which routers do not report.
    pub(crate) stopped_at_epoch: Option<u64>,
}

impl MissedScope {
    /// Returns the scope after a crash, in which any copy may have been in flight.
    pub(crate) fn any(now: Timestamp) -> Self {
        Self {
            tenants: [ANY].into(),
            owners: [(ANY, now)].into(),
            stopped_at_epoch: None,
        }
    }

    pub(crate) fn with(mut self, missed: &MissedWrites, now: Timestamp) -> Self {
        self.tenants.extend(missed.tenants.iter().map(tenant_key));
        if self.tenants.len() > TENANTS_MAX {
            self.tenants = [ANY].into();
        }
        // The time must change with each miss, even if the clock does not advance.
        let now = self.owners.values().fold(now, |now, at| now.max(at + 1));
        self.owners
            .extend(missed.owners.iter().map(|name| (owner_key(name), now)));
        if self.owners.len() > OWNERS_MAX {
            self.owners = [(ANY, now)].into();
        }
        self
    }

    pub(crate) fn has_tenant(&self, tenant: &Tenant) -> bool {
        self.tenants.contains(&ANY) || self.tenants.contains(&tenant_key(tenant))
    }

    /// Returns when the owner with this name last missed a write.
    pub(crate) fn missed_by(&self, owner: &str) -> Option<Timestamp> {
        (self.owners.get(&ANY).max(self.owners.get(&owner_key(owner)))).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missed(tenants: impl IntoIterator<Item = usize>, owners: impl IntoIterator<Item = usize>) -> MissedWrites {
        let mut missed = MissedWrites::default();
        missed.tenants.extend(tenants.into_iter().map(tenant));
        missed.owners.extend(owners.into_iter().map(|owner| owner.to_string()));
        missed
    }

    fn tenant(number: usize) -> Tenant {
        Tenant::new(&format!("t{number}")).unwrap()
    }

    #[test]
    fn a_miss_changes_only_the_time_of_its_owner_even_if_the_clock_goes_back() {
        let times = |scope: &MissedScope| ["1", "2", "3"].map(|owner| scope.missed_by(owner));
        let scope = MissedScope::default().with(&missed([1], [1, 2]), 100);
        assert_eq!(times(&scope), [Some(100), Some(100), None]);
        assert_eq!(times(&scope.with(&missed([1], [2]), 50)), [Some(100), Some(101), None]);
        let scope = MissedScope::any(100).with(&missed([1], [2]), 50);
        assert_eq!(times(&scope), [Some(100), Some(101), Some(100)]);
    }

    #[test]
    fn tenants_and_owners_that_are_too_many_to_list_stand_for_all() {
        let described = |scope: MissedScope| (scope.has_tenant(&tenant(9999)), scope.missed_by("9999"));
        let scope = |tenants, owners| MissedScope::default().with(&missed(0..tenants, 0..owners), 7);
        assert_eq!(described(scope(TENANTS_MAX, OWNERS_MAX)), (false, None));
        assert_eq!(described(scope(TENANTS_MAX + 1, 1)), (true, None));
        assert_eq!(described(scope(1, OWNERS_MAX + 1)), (false, Some(7)));
    }
}
