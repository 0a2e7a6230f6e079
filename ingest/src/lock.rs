//! The mutex used on the commit path.
//!
//! A thread that waits for a `parking_lot` mutex yields the CPU a few times before it sleeps, and Linux then schedules
//! it behind every busy thread. With queries on all cores, it resumes milliseconds after the lock is free. This mutex
//! sleeps at once and is woken. Like `parking_lot`'s, it ignores poisoning.
//!
//! It is not fair: a thread that locks it in a loop gets it back before a waiter wakes, so commits would trail a
//! checkpoint through the shards. Such loops use [`Mutex::lock_fair`]. Read-write locks still come from `parking_lot`,
//! whose readers yield to a waiting writer, unlike the standard library's.

use std::sync::{PoisonError, TryLockError};

pub(crate) use tracing_mutex::stdsync::MutexGuard;

/// A mutex that sleeps without spinning or yielding, and ignores poisoning.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T> {
    value: tracing_mutex::stdsync::Mutex<T>,
    /// Held by a waiter until it has acquired `value`. Its place in the lock order follows from that of `value`, so it
    /// is not traced.
    waiting: std::sync::Mutex<()>,
}

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self {
            value: tracing_mutex::stdsync::Mutex::new(value),
            waiting: std::sync::Mutex::new(()),
        }
    }

    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        match self.value.try_lock() {
            Ok(value) => value,
            Err(TryLockError::Poisoned(value)) => value.into_inner(),
            Err(TryLockError::WouldBlock) => self.wait(),
        }
    }

    #[cold]
    fn wait(&self) -> MutexGuard<'_, T> {
        let _waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lock, but lets a thread that is already waiting go first. Meant for work that takes the lock many
    /// times in a row.
    pub(crate) fn lock_fair(&self) -> MutexGuard<'_, T> {
        drop(self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        self.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    #[test]
    fn fair_lock_lets_a_waiting_thread_go_first() {
        let lock = Mutex::new(0);
        thread::scope(|scope| {
            for round in 0..100 {
                let held = lock.lock_fair();
                let waiter = scope.spawn(|| *lock.lock() += 1);
                while lock.waiting.try_lock().is_ok() {
                    thread::yield_now();
                }
                drop(held);
                assert_eq!(*lock.lock_fair(), round + 1);
                waiter.join().unwrap();
            }
        });
    }

    #[test]
    fn lock_stays_usable_after_a_panic() {
        let lock = Mutex::new(1);
        thread::scope(|scope| {
            let panics = scope.spawn(|| {
                let _held = lock.lock();
                panic!("as it should");
            });
            assert!(panics.join().is_err());
        });
        assert_eq!(*lock.lock(), 1);
        assert_eq!(*lock.lock_fair(), 1);
    }
}
