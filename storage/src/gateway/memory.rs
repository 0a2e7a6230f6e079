//! The memory that all queries use for data read from the bucket.
//!
//! No query waits for memory, because queries that hold some and wait for more could deadlock. Instead each step takes
//! most of what is free, so steps shrink as the pool fills.

use model::{
    memory::{Budget, Demand, Pool, Reservation},
    quota::{Hold, Refusal},
};
use prometheus_client::metrics::gauge::Gauge;
use std::sync::Arc;

/// Bytes that a query may always read in one step, even if the memory pool is full, so that every query makes progress.
pub(super) const STEP_BYTES_MIN: u64 = 256 << 10;

/// The query memory pool, and the gauge that reports its use. Clones share both.
#[derive(Clone)]
pub(super) struct Memory {
    pool: Arc<Pool>,
    budget: Arc<Budget>,
    shown: Gauge,
}

impl Memory {
    pub(super) fn new(bytes_max: u64, budget: Arc<Budget>, shown: Gauge) -> Self {
        let pool = Arc::new(Pool::new(bytes_max as usize));
        Self { pool, budget, shown }
    }

    /// Returns how much of the pool's first `size` bytes a query may take. Reading in large steps only saves requests,
    /// so it may use an eighth of the process's free memory. The rest is left for allocations that queries require.
    fn free(&self, size: usize) -> u64 {
        let spare = self.budget.available(Demand::LargeRead) / 8;
        size.saturating_sub(self.pool.used()).min(spare) as u64
    }

    /// Returns how many bytes a query may read in its next step: seven eighths of the free pool, but no more than
    /// `most` and no less than `STEP_BYTES_MIN`.
    pub(super) fn room(&self, most: u64) -> u64 {
        let free = self.free(self.pool.max());
        (free - free / 8).min(most).max(STEP_BYTES_MIN)
    }

    /// The size of the pool.
    pub(super) fn max(&self) -> u64 {
        self.pool.max() as u64
    }

    /// Returns the bytes available for reading ahead. A quarter of the pool is kept back for reads that a query is
    /// already waiting for.
    pub(super) fn read_ahead_room(&self) -> u64 {
        self.free(self.pool.max() / 4 * 3)
    }

    /// Reserves `bytes` in the pool and charges them to the current query, which may be refused.
    pub(super) fn hold(&self, bytes: u64) -> Result<Held, Refusal> {
        let of_read = Hold::of(bytes as usize)?;
        self.shown.inc_by(bytes as i64);
        Ok(Held {
            reservation: self.pool.reserve(bytes as usize),
            shown: self.shown.clone(),
            _of_read: of_read,
        })
    }
}

/// A reservation in the query memory pool, released when dropped.
pub(super) struct Held {
    reservation: Reservation,
    shown: Gauge,
    _of_read: Hold,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.shown.dec_by(self.reservation.amount() as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_sizes_shrink_as_the_memory_pool_fills_and_reserving_never_blocks() {
        let budget = Budget::new(1 << 30);
        let memory = Memory::new(32 << 20, budget.clone(), Gauge::default());
        let mut held = Vec::new();
        for _ in 0..20 {
            held.push(memory.hold(memory.room(8 << 20)).unwrap());
        }
        let taken = memory.pool.used() as u64;
        assert!(taken <= (32 << 20) + 20 * STEP_BYTES_MIN, "{taken}");
        assert_eq!(memory.room(8 << 20), STEP_BYTES_MIN);
        drop(held);
        assert_eq!((memory.room(8 << 20), memory.shown.get()), (8 << 20, 0));
        budget.record_resident(budget.threshold(Demand::LargeRead));
        assert_eq!((memory.room(8 << 20), memory.read_ahead_room()), (STEP_BYTES_MIN, 0));
    }
}
