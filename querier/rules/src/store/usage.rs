//! Tracks and limits the memory of the rule groups stored in the bucket.
//!
//! The limits depend only on the groups, not on what else the process holds, so the same groups load at every start.

use model::{
    memory::{Budget, Charge, Consumer},
    tenant::Tenant,
};
use std::{collections::HashMap, sync::Arc};

pub(crate) struct Usage {
    by_tenant: HashMap<Tenant, usize>,
    total: usize,
    share: usize,
}

impl Usage {
    pub(crate) fn new<'a>(groups: impl Iterator<Item = (&'a Tenant, usize)>, budget: &Arc<Budget>) -> Self {
        let mut usage = Self {
            by_tenant: HashMap::new(),
            total: 0,
            share: budget.share(Consumer::Rules),
        };
        groups.for_each(|(tenant, bytes)| usage.replace(tenant, 0, bytes));
        usage
    }

    pub(super) fn replace(&mut self, tenant: &Tenant, old: usize, new: usize) {
        let own = self.by_tenant.entry(tenant.clone()).or_default();
        (*own, self.total) = (*own - old + new, self.total - old + new);
    }

    pub(super) fn report(&self, charge: &Charge) {
        charge.set(self.total);
    }

    /// Checks whether the API may accept a group of `new` bytes in place of one of `old` bytes. A tenant may use three
    /// quarters of the memory that other tenants leave free, so some always remains.
    pub(crate) fn check_new(&self, tenant: &Tenant, old: usize, new: usize) -> Result<(), String> {
        self.check(tenant, old, new, |others| self.share.saturating_sub(others) / 4 * 3)
    }

    /// Like `check_new`, for a group that is already in the bucket. The limit is more generous, because groups load in
    /// a different order than they were accepted in, and several processes can accept groups at once.
    pub(super) fn check_stored(&self, tenant: &Tenant, old: usize, new: usize) -> Result<(), String> {
        self.check(tenant, old, new, |others| {
            (2 * self.share).saturating_sub(others).min(self.share)
        })
    }

    fn check(&self, tenant: &Tenant, old: usize, new: usize, room: impl Fn(usize) -> usize) -> Result<(), String> {
        let own = self.by_tenant.get(tenant).copied().unwrap_or(0);
        let (needed, room) = (own - old + new, room(self.total - own));
        match new <= old || needed <= room {
            true => Ok(()),
            false => Err(format!(
                "memory limit reached: the rule groups of tenant {tenant} would exceed the {} KiB of --memory.limit \
                 that they may use",
                room >> 10
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_groups_leave_room_for_another_tenant_and_load_in_any_order() {
        let empty = || Usage::new(std::iter::empty(), &Budget::new(1_000_000));
        let (mut usage, mut accepted) = (empty(), Vec::new());
        for (name, expected) in [("a", 75), ("b", 18), ("c", 5)] {
            let (tenant, before) = (Tenant::new(name).unwrap(), accepted.len());
            while usage.check_new(&tenant, 0, 1000).is_ok() {
                usage.replace(&tenant, 0, 1000);
                accepted.push(tenant.clone());
            }
            assert_eq!(accepted.len() - before, expected);
        }
        assert_eq!(usage.check_new(&accepted[0], 1000, 1000), Ok(()));
        let mut restarted = empty();
        for tenant in accepted.iter().rev() {
            restarted.check_stored(tenant, 0, 1000).unwrap();
            restarted.replace(tenant, 0, 1000);
        }
    }
}
