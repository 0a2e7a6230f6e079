//! The memory budget shared by writes in progress, for their bodies before and after decompression.
//!
//! A reservation that does not fit fails at once: a retry costs less than a buffered body. A share is kept for small
//! requests, so that a few large, slow ones cannot block all others.

use model::memory;
use std::sync::Arc;

pub(crate) use memory::Pool as Budget;

/// Reservations up to this may have all of the budget, larger ones all but a quarter.
const SMALL_BYTES: usize = 1 << 20;

/// One request's part of the budget, returned when dropped.
#[derive(Debug)]
pub(crate) struct Reservation(memory::Reservation);

impl Reservation {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Self(budget.reserve(0))
    }

    /// Grows or shrinks to `bytes`. Fails without a change if they do not fit.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        let ceiling = |max| if bytes <= SMALL_BYTES { max } else { max - max / 4 };
        self.0.resize(bytes, ceiling)
    }

    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let total = self.0.amount().checked_add(bytes);
        total.is_some_and(|total| self.resize(total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_fit_or_fail_and_are_given_back() {
        let budget = Arc::new(Budget::new(100));
        let mut first = Reservation::new(&budget);
        let mut second = Reservation::new(&budget);
        assert!(first.grow(60) && second.grow(40));
        assert!(!first.grow(1) && !second.grow(usize::MAX));
        assert!(first.resize(10) && second.grow(50));
        assert_eq!(budget.used(), 100);
        drop(first);
        assert_eq!(budget.used(), 90);
        drop(second);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn large_requests_leave_room_for_small_ones() {
        let budget = Arc::new(Budget::new(100 * SMALL_BYTES));
        let mut large = Reservation::new(&budget);
        assert!(large.grow(75 * SMALL_BYTES) && !large.grow(1));
        let mut small = Reservation::new(&budget);
        assert!(small.grow(SMALL_BYTES) && !small.grow(1));
    }
}
