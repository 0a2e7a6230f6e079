//! Test builds detect a possible deadlock on a single thread, without the race having to occur.

use tracing_mutex::parkinglot::{Mutex, RwLock};

/// A writer that arrived between the two reads would wait for the first, and the second would wait for the writer.
#[test]
#[should_panic(expected = "cycle")]
fn taking_a_read_lock_twice_panics() {
    let lock = RwLock::new(());
    drop((lock.read(), lock.read()));
}

#[test]
#[should_panic(expected = "cycle")]
fn taking_two_locks_in_both_orders_panics() {
    let (a, b) = (Mutex::new(()), Mutex::new(()));
    drop((a.lock(), b.lock()));
    drop((b.lock(), a.lock()));
}
