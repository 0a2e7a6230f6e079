//! CPU feature dispatch, and cooperative yielding in long computations.

pub mod prefetch;

use std::{
    cell::Cell,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

/// Minimum time between two yields of a thread. A yield costs about half a microsecond.
const TIME_SLICE: Duration = Duration::from_micros(250);

static IS_YIELDING_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes [`yield_if_due`] take effect in this process. Only a process that accepts writes gains from yielding. Any
/// other process would lose its share of the CPU to unrelated programs.
pub fn enable_yielding() {
    IS_YIELDING_ENABLED.store(true, Ordering::Relaxed);
}

/// Yields the CPU to other threads, unless this thread has yielded very recently or [`enable_yielding`] was not called.
/// Call it between the steps of long computations that must not delay writes, with no lock held.
///
/// Lowering the thread's priority is not enough: since Linux 6.6, a running thread keeps the CPU until a scheduler tick
/// ends its time slice, so a waking thread can wait for milliseconds.
///
/// Yielding has a cost, because it forfeits the rest of the slice: with a non-yielding thread on every CPU, a large
/// query took ten times as long. A thread that yields must not also have a low priority, or it would starve.
#[expect(clippy::disallowed_methods, reason = "nothing depends on it but who computes first")]
pub fn yield_if_due() {
    thread_local! {
        static LAST_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if !IS_YIELDING_ENABLED.load(Ordering::Relaxed) {
        return;
    }
    let now = Instant::now();
    if LAST_YIELD.get().is_none_or(|last| now - last >= TIME_SLICE) {
        std::thread::yield_now();
        LAST_YIELD.set(Some(now));
    }
}

/// Number of [`yield_in_loop`] calls per clock read.
const CALLS_PER_CLOCK_READ: u32 = 32;

/// Like [`yield_if_due`], but reads the clock only on some calls. Use it in loops whose iterations take microseconds or
/// less, where a clock read would cost as much as the iteration.
#[inline]
pub fn yield_in_loop() {
    thread_local! {
        static CALLS: Cell<u32> = const { Cell::new(0) };
    }
    CALLS.set(CALLS.get().wrapping_add(1));
    if CALLS.get().is_multiple_of(CALLS_PER_CLOCK_READ) {
        yield_if_due();
    }
}

/// Runs `work` compiled with AVX2, BMI1, BMI2, LZCNT and POPCNT if the CPU supports them, and with the baseline
/// instruction set otherwise. The results are identical. Only inlined code gets the features, so mark the closure and
/// its callees `#[inline(always)]`.
///
/// Baseline x86-64 needs three micro-operations for a variable shift where BMI2 needs one, and such shifts dominate
/// sample encoding and decoding.
///
/// The dispatch costs about ten instructions, so call it per batch rather than per sample.
#[inline(always)]
pub fn with_cpu_features<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(target_arch = "x86_64")]
    if std::is_x86_feature_detected!("avx2")
        && std::is_x86_feature_detected!("bmi1")
        && std::is_x86_feature_detected!("bmi2")
        && std::is_x86_feature_detected!("lzcnt")
        && std::is_x86_feature_detected!("popcnt")
    {
        #[expect(
            unsafe_code,
            reason = "the function is safe on a processor that has what was just asked for"
        )]
        // SAFETY: all features were detected.
        return unsafe { run_with_avx2(work) };
    }
    work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi1,bmi2,lzcnt,popcnt")]
fn run_with_avx2<T>(work: impl FnOnce() -> T) -> T {
    work()
}
