//! CPU feature dispatch, and cooperative yielding in long computations.

pub mod prefetch;

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

/// So long a thread computes before it lets others go first. Offering the processor costs as much as half a microsecond of work.
const TURN: Duration = Duration::from_micros(250);

/// Lets threads that wait for this processor go first, if this one had it for a while. For work that those who take writes should not have to
/// wait for, between its pieces, where it holds no lock.
///
/// Low priority does not do it: since version 6.6 Linux lets who computes go on until a tick of its clock finds the turn over, and a thread that
/// wakes waits for milliseconds. Who gives way loses the rest of its turn: beside a thread on each processor that never does, a large question
/// took ten times as long. With a low priority as well it would get next to nothing.
#[expect(clippy::disallowed_methods, reason = "nothing depends on it but who computes first")]
pub fn give_way() {
    thread_local! {
        static GAVE: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    let now = Instant::now();
    if GAVE.get().is_none_or(|gave| now - gave >= TURN) {
        std::thread::yield_now();
        GAVE.set(Some(now));
    }
}

/// So many calls of [`give_way_at_times`] share a look at the clock.
const CALLS_PER_LOOK: u32 = 32;

/// [`give_way`] for loops whose steps take microseconds or less, such as one for each series: a look at the clock would cost as much.
#[inline]
pub fn give_way_at_times() {
    thread_local! {
        static CALLS: Cell<u32> = const { Cell::new(0) };
    }
    CALLS.set(CALLS.get().wrapping_add(1));
    if CALLS.get().is_multiple_of(CALLS_PER_LOOK) {
        give_way();
    }
}

/// Runs `work` as it is compiled for this processor: once more for all that have AVX2 and the bit instructions that came with it. What
/// `work` calls is compiled so where it is inlined, so mark it and the closure `#[inline(always)]`. The results are the same.
///
/// Programs for x86-64 are made of what the first of its kind had. It shifts by a variable number of bits in three steps where later ones need
/// one, and such shifts are most of what packing and unpacking samples is.
///
/// It costs some ten instructions, so give it a batch and not a sample.
#[inline(always)]
pub fn on_this<T>(work: impl FnOnce() -> T) -> T {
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
        return unsafe { wide(work) };
    }
    work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi1,bmi2,lzcnt,popcnt")]
fn wide<T>(work: impl FnOnce() -> T) -> T {
    work()
}
