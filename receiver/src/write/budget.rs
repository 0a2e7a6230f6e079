//! The memory of writes in progress: their bodies before and after decompression, and the decoded slice.
//!
//! A reservation that does not fit fails at once, because a retry costs less than a buffered body. Large requests
//! leave room for small ones, and each tenant leaves room for the others.

use model::{
    memory::{self, Charge, Consumer, Demand, Exhausted, Pool},
    tenant::Tenant,
};
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum size of a reservation that counts as small. Small reservations may use the part of the pool that is closed
/// to large ones.
const SMALL_BYTES: usize = 1 << 20;

/// Maximum number of reservations that may bypass the memory share for writes at one time. One request needs two: one
/// for its body and one for its decoded form.
const OVERSIZED_MAX: usize = 2;

/// Number of per-tenant memory counters. Tenants are hashed to counters, so that the accounting needs neither a lock
/// nor a clean-up.
pub(super) const TENANT_SLOTS: usize = 1024;

pub(super) fn tenant_slot(tenant: &Tenant) -> usize {
    xxh3_64(tenant.as_str().as_bytes()) as usize % TENANT_SLOTS
}

/// Why a reservation cannot grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Overload {
    #[error(
        "the share of --memory.limit for writes is reached: this request needs {wanted} bytes, and those in progress hold {used} of {max} bytes"
    )]
    Requests { used: usize, max: usize, wanted: usize },
    #[error("the tenant's requests in progress hold {used} bytes, its share of the {max} that --memory.limit allows")]
    Tenant { used: usize, max: usize },
    #[error(
        "the request needs {wanted} bytes of memory, too many for a --memory.limit of {limit}; send smaller requests"
    )]
    TooLarge { wanted: usize, limit: usize },
    #[error(transparent)]
    Process(#[from] Exhausted),
}

/// The memory used by all writes in progress.
#[derive(Debug)]
pub(crate) struct Budget {
    pool: Pool,
    by_tenant: Box<[AtomicUsize]>,
    /// Number of current reservations that are too large for the write memory pool, and so are charged only to the
    /// process budget.
    oversized: AtomicUsize,
    charge: Charge,
}

impl Budget {
    pub(crate) fn new(max: usize, process: &Arc<memory::Budget>) -> Self {
        Self {
            pool: Pool::new(max),
            by_tenant: (0..TENANT_SLOTS).map(|_| AtomicUsize::new(0)).collect(),
            oversized: AtomicUsize::new(0),
            charge: process.charge(Consumer::Writes),
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.charge.bytes()
    }

    pub(crate) fn max(&self) -> usize {
        self.pool.max()
    }

    /// Returns an empty reservation. `tenant` is `None` for a request with an invalid tenant.
    pub(crate) fn reserve(&self, tenant: Option<&Tenant>) -> Reservation<'_> {
        let slot = tenant.map_or(0, tenant_slot);
        Reservation {
            budget: self,
            of_tenant: &self.by_tenant[slot],
            bytes: 0,
            is_oversized: false,
        }
    }
}

/// One request's part of the budget, returned when dropped.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    budget: &'a Budget,
    of_tenant: &'a AtomicUsize,
    bytes: usize,
    /// Whether the reservation bypasses the share for writes and is charged only to the process budget. On a small
    /// node, a request of the allowed size can exceed that share and would otherwise be retried forever.
    is_oversized: bool,
}

impl Reservation<'_> {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows or shrinks to `bytes`. Fails without a change if they do not fit.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Overload> {
        if bytes > self.bytes {
            return self.grow(bytes - self.bytes);
        }
        self.shrink(self.bytes - bytes);
        Ok(())
    }

    pub(crate) fn clear(&mut self) {
        self.shrink(self.bytes);
    }

    pub(crate) fn grow(&mut self, more: usize) -> Result<(), Overload> {
        let process = self.budget.charge.budget();
        if let Err(overload) = self.check_share(more).or_else(|overload| self.oversize(more, overload)) {
            process.count_refusal(Demand::Write);
            return Err(overload);
        }
        // When the process is nearly out of memory, admit only tenants whose writes in progress use little memory.
        let own = self.of_tenant.load(Relaxed).saturating_add(more);
        if own > SMALL_BYTES.max(self.budget.max() / 8) && more > process.available(Demand::GrowingSeries) {
            process.count_refusal(Demand::Write);
            return Err(Overload::Tenant {
                used: own - more,
                max: self.budget.max(),
            });
        }
        self.budget.charge.try_grow(Demand::Write, more)?;
        self.bytes += more;
        if !self.is_oversized {
            self.budget.pool.add(more);
            self.of_tenant.fetch_add(more, Relaxed);
        }
        Ok(())
    }

    /// Checks that `more` bytes fit both the memory pool for all writes and this tenant's share of it. The check is not
    /// atomic, so concurrent callers may each exceed these limits by one increment; only the process budget is exact.
    fn check_share(&self, more: usize) -> Result<(), Overload> {
        let (used, max) = (self.budget.pool.used(), self.budget.max());
        let (own, wanted) = (self.of_tenant.load(Relaxed), self.bytes.saturating_add(more));
        let own_per_free = if wanted > SMALL_BYTES { 2 } else { 4 };
        // Reserve the last eighth of the pool for small requests and for tenants that currently use little of it.
        let is_modest = wanted <= SMALL_BYTES || own.saturating_add(more) <= max / 8;
        let ceiling = if is_modest { max } else { max - max / 8 };
        if self.is_oversized || used.saturating_add(more) > ceiling {
            return Err(Overload::Requests { used, max, wanted });
        }
        // The fuller the write memory pool, the less of it a single tenant may hold.
        match own + more > SMALL_BYTES.max((max - used - more).saturating_mul(own_per_free)) {
            true => Err(Overload::Tenant { used: own, max }),
            false => Ok(()),
        }
    }

    /// Marks a reservation as oversized, taking it out of the pool, if it needs a large part of the pool and the
    /// process has room. Otherwise fails.
    #[cold]
    fn oversize(&mut self, more: usize, overload: Overload) -> Result<(), Overload> {
        let (budget, process) = (self.budget, self.budget.charge.budget());
        let (wanted, limit) = (self.bytes.saturating_add(more), process.limit());
        if limit < usize::MAX && wanted > process.threshold(Demand::Cache) {
            return Err(Overload::TooLarge { wanted, limit });
        }
        let has_room = process.limit() < usize::MAX && more <= process.available(Demand::GrowingSeries);
        if !has_room || wanted <= budget.max() / 4 {
            return Err(overload);
        }
        if !self.is_oversized {
            let one_more = |count| (count < OVERSIZED_MAX).then_some(count + 1);
            budget
                .oversized
                .fetch_update(Relaxed, Relaxed, one_more)
                .map_err(|_| overload)?;
            self.release_share(self.bytes);
            self.is_oversized = true;
        }
        Ok(())
    }

    fn release_share(&self, bytes: usize) {
        self.of_tenant.fetch_sub(bytes, Relaxed);
        self.budget.pool.release(bytes);
    }

    fn shrink(&mut self, less: usize) {
        self.bytes -= less;
        self.budget.charge.shrink(less);
        if !self.is_oversized {
            self.release_share(less);
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.clear();
        if self.is_oversized {
            self.budget.oversized.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn budget(max: usize, limit: usize) -> Budget {
        Budget::new(max, &memory::Budget::new(limit))
    }

    #[test]
    fn reservations_respect_the_limit_and_are_released_on_drop() {
        let budget = budget(100, usize::MAX);
        let (mut first, mut second) = (budget.reserve(None), budget.reserve(None));
        assert!(first.grow(60).is_ok() && second.grow(40).is_ok());
        assert!(first.grow(1).is_err() && second.grow(usize::MAX).is_err());
        assert!(first.resize(10).is_ok() && second.grow(50).is_ok());
        assert_eq!(budget.used(), 100);
        drop(first);
        assert_eq!(budget.used(), 90);
        drop(second);
        assert_eq!((budget.used(), budget.pool.used()), (0, 0));
    }

    #[test]
    fn large_requests_leave_room_for_small_ones_and_tenants_for_each_other() {
        let budget = budget(96 * MIB, usize::MAX);
        let [noisy, quiet] = ["noisy", "quiet"].map(|id| Tenant::new(id).unwrap());
        let mut large = budget.reserve(Some(&noisy));
        large.grow(64 * MIB).unwrap();
        assert!(matches!(large.grow(1), Err(Overload::Tenant { .. })));
        let small = std::iter::from_fn(|| {
            let mut small = budget.reserve(Some(&noisy));
            small.grow(MIB).ok().map(|()| small)
        });
        let small: Vec<_> = small.collect();
        assert_eq!(small.len(), 12);
        budget.reserve(Some(&quiet)).grow(12 * MIB).unwrap();
    }

    #[test]
    fn nearly_full_process_refuses_large_tenants_but_admits_small_ones() {
        let budget = budget(80 * MIB, 500 * MIB);
        budget.charge.budget().record_resident(400 * MIB);
        let [noisy, quiet] = ["noisy", "quiet"].map(|id| Tenant::new(id).unwrap());
        let mut large = budget.reserve(Some(&noisy));
        assert!(large.grow(10 * MIB).is_ok() && large.grow(1).is_err());
        budget.reserve(Some(&quiet)).grow(2 * MIB).unwrap();
    }

    #[test]
    fn request_larger_than_the_memory_share_for_writes_is_admitted_while_the_process_has_room() {
        let budget = budget(15 * MIB, 100 * MIB);
        let (mut body, mut decoded) = (budget.reserve(None), budget.reserve(None));
        assert!(body.grow(22 * MIB).is_ok() && decoded.grow(32 * MIB).is_ok());
        assert!(
            budget.reserve(None).grow(16 * MIB).is_err(),
            "one such request at a time"
        );
        budget.reserve(None).grow(MIB).unwrap();
        assert!(matches!(decoded.grow(27 * MIB), Err(Overload::Requests { .. })));
        assert!(
            matches!(decoded.grow(30 * MIB), Err(Overload::TooLarge { .. })),
            "it would never fit"
        );
        drop((body, decoded));
        assert_eq!((budget.used(), budget.pool.used()), (0, 0));
        budget.reserve(None).grow(16 * MIB).unwrap();
    }
}
