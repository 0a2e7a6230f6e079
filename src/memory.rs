//! Makes threads give up the memory that they have freed.
//!
//! The allocator keeps freed pages with their thread until that thread collects them, which it does only while it
//! allocates. An idle thread would keep the peak of every size class.
#![expect(
    clippy::disallowed_methods,
    reason = "the allocator belongs to the process, not to the simulated part"
)]

use std::{
    cell::Cell,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// The minimum time between two collections of free pages by the same Tokio thread.
const RUNTIME_INTERVAL: Duration = Duration::from_millis(200);

/// How often a Tokio thread may give up its freed memory while memory is short, instead of `RUNTIME_INTERVAL`.
const SHORT_INTERVAL: Duration = Duration::from_millis(2);

static IS_SHORT: AtomicBool = AtomicBool::new(false);

/// How often the compute threads give up their freed memory. The interval is long because each time wakes them all.
const COMPUTE_INTERVAL: Duration = Duration::from_secs(10);

/// How long an idle thread of Tokio's blocking pool lives. The pool uses its threads in turn, so with the default of
/// ten seconds a light load keeps every thread of an earlier burst alive, each with a heap of its own.
pub(crate) const BLOCKING_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Collects the free pages of this thread. With `purge`, they return to the system at once.
#[expect(unsafe_code, reason = "the allocator has only a C interface")]
pub(crate) fn collect(purge: bool) {
    // SAFETY: any thread may call this at any time.
    unsafe { libmimalloc_sys::mi_collect(purge) }
}

/// Records whether memory is short, in which case threads give up their freed memory more often.
pub(crate) fn set_short(is_short: bool) {
    IS_SHORT.store(is_short, Relaxed);
}

/// Makes the compute threads give up their freed memory, without waiting for them.
pub(crate) fn collect_on_compute_threads() {
    rayon::spawn_broadcast(|_| collect(false));
}

/// Returns freed memory to the operating system, once its threads have given it up with `collect`. Works even on a
/// thread that has never allocated.
#[expect(unsafe_code, reason = "the allocator has only a C interface")]
pub(crate) fn purge() {
    // SAFETY: any thread may call this, also repeatedly. The allocator collects only for threads that it knows.
    unsafe { libmimalloc_sys::mi_thread_init() };
    collect(true);
    crate::allocator::trim();
}

/// Collects this thread's free pages if the interval has passed. Called when a runtime thread is about to become idle.
pub(crate) fn collect_if_due() {
    thread_local!(static LAST: Cell<Instant> = Cell::new(Instant::now()));
    let interval = if IS_SHORT.load(Relaxed) {
        SHORT_INTERVAL
    } else {
        RUNTIME_INTERVAL
    };
    if LAST.get().elapsed() >= interval {
        collect(false);
        LAST.set(Instant::now());
    }
}

/// Makes the compute threads give up their freed memory every `COMPUTE_INTERVAL`. Never returns.
pub(crate) async fn collect_compute_threads() {
    loop {
        tokio::time::sleep(COMPUTE_INTERVAL).await;
        collect_on_compute_threads();
        crate::allocator::trim();
    }
}
