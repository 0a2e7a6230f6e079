//! Remembers the tenants whose writes were refused recently.
//!
//! A push holds the commit lock on every replica, so a large one delays all other tenants. A tenant that floods a node
//! is soon refused, and its requests are then pushed in small slices, so that other tenants' writes can commit in
//! between.

use super::budget::{TENANT_SLOTS, tenant_slot};
use model::{tenant::Tenant, time::Timestamp};
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// How long a tenant stays throttled after one of its writes was refused, in milliseconds.
const THROTTLED_MS: u64 = 30_000;

/// The time of each tenant's last refused write. Tenants are hashed to a fixed number of slots, so several may share
/// one.
pub(super) struct Throttle(Box<[AtomicI64]>);

impl Default for Throttle {
    fn default() -> Self {
        Self((0..TENANT_SLOTS).map(|_| AtomicI64::new(Timestamp::MIN)).collect())
    }
}

impl Throttle {
    pub(super) fn note_refusal(&self, tenant: &Tenant, now: Timestamp) {
        self.0[tenant_slot(tenant)].store(now, Relaxed);
    }

    pub(super) fn applies(&self, tenant: &Tenant, now: Timestamp) -> bool {
        now.abs_diff(self.0[tenant_slot(tenant)].load(Relaxed)) < THROTTLED_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_write_throttles_only_its_tenant_for_30_seconds() {
        let (throttle, [noisy, quiet]) = (
            Throttle::default(),
            ["noisy", "quiet"].map(|id| Tenant::new(id).unwrap()),
        );
        throttle.note_refusal(&noisy, 1_000);
        assert!(throttle.applies(&noisy, 30_999));
        assert!(!throttle.applies(&noisy, 31_000) && !throttle.applies(&quiet, 1_000));
    }
}
