//! Remembers the tenants whose writes were refused recently.
//!
//! A push holds the commit lock on every replica, so a large one delays all other tenants. A tenant that floods a node
//! is soon refused, and its requests are then pushed in small slices, which others can get between.

use super::budget::{TENANT_SLOTS, tenant_slot};
use model::{tenant::Tenant, time::Timestamp};
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// How long a refusal counts.
const THROTTLED_MS: u64 = 30_000;

/// The time of the last refusal per tenant slot. Tenants are hashed to slots.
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
    fn a_refusal_throttles_its_tenant_for_a_while() {
        let (throttle, [noisy, quiet]) = (
            Throttle::default(),
            ["noisy", "quiet"].map(|id| Tenant::new(id).unwrap()),
        );
        throttle.note_refusal(&noisy, 1_000);
        assert!(throttle.applies(&noisy, 30_999));
        assert!(!throttle.applies(&noisy, 31_000) && !throttle.applies(&quiet, 1_000));
    }
}
