//! Memory accounting: the [`Budget`] of a process, and [`Pool`]s for the limits of single components.
//!
//! Nothing here waits or allocates. The caller decides what happens at the limit: writes are rejected, queries fail,
//! and the store gateway reads in smaller steps.

mod budget;

pub use budget::{Budget, Cache, Charge, Consumer, Demand, Exhausted};

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// A shared counter of resource usage, usually in bytes, with a limit.
#[derive(Debug)]
pub struct Pool {
    used: AtomicUsize,
    max: usize,
}

impl Pool {
    /// An empty pool with the limit `max`.
    pub fn new(max: usize) -> Self {
        let used = AtomicUsize::new(0);
        Self { used, max }
    }

    /// The amount in use, which may exceed the pool's limit.
    #[inline]
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// The limit.
    #[inline]
    pub fn max(&self) -> usize {
        self.max
    }

    /// Adds `amount` regardless of the limit, and returns the new total.
    #[inline]
    pub fn add(&self, amount: usize) -> usize {
        self.used.fetch_add(amount, Relaxed).saturating_add(amount)
    }

    /// Subtracts an amount that was added earlier.
    #[inline]
    pub fn release(&self, amount: usize) {
        self.used.fetch_sub(amount, Relaxed);
    }

    /// Reserves `amount` regardless of the limit.
    #[inline]
    pub fn reserve(self: &Arc<Self>, amount: usize) -> Reservation {
        self.add(amount);
        let pool = Arc::clone(self);
        Reservation { pool, amount }
    }
}

/// An amount reserved in a [`Pool`], released on drop.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<Pool>,
    amount: usize,
}

impl Reservation {
    /// The amount reserved.
    #[inline]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the reserved amount. Fails, and changes nothing, if growing would take the pool's usage above `ceiling`
    /// applied to the pool's limit.
    #[inline]
    pub fn resize(&mut self, amount: usize, ceiling: impl Fn(usize) -> usize) -> bool {
        let update = |used: usize| {
            let used = (used - self.amount).checked_add(amount)?;
            (amount <= self.amount || used <= ceiling(self.pool.max)).then_some(used)
        };
        let fits = self.pool.used.fetch_update(Relaxed, Relaxed, update).is_ok();
        if fits {
            self.amount = amount;
        }
        fits
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        self.pool.release(self.amount);
    }
}
