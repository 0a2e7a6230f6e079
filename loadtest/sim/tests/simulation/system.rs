//! Replaces two functions of the C library, through which dependencies would bypass [`model::env::Env`].
#![expect(unsafe_code, reason = "only the linker can redirect these calls")]

use crate::world;
use std::cell::Cell;

thread_local! {
    /// The state of the seeded random generator. It is set only on the thread that runs the simulation.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// From now on this thread sees seeded randomness and simulated time.
pub(crate) fn isolate(seed: u64) {
    RANDOM.set(Some(seed));
}

/// Replaces `getrandom` with a seeded generator, which makes hash maps, `select!` and Raft's election timers
/// deterministic.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: u32) -> isize {
    let Some(state) = RANDOM.get().map(Cell::new) else {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    };
    for offset in 0..len {
        // SAFETY: the caller provides `len` writable bytes.
        unsafe { buffer.add(offset).write(world::next(&state) as u8) };
    }
    RANDOM.set(Some(state.get()));
    len as isize
}

/// Replaces `clock_gettime` with simulated time, because HTTP/2 uses it to expire reset streams.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> i32 {
    if RANDOM.get().is_none() {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as i32;
    }
    let now = libc::timespec {
        tv_sec: world::EPOCH / 1000 + world::elapsed().as_secs() as i64,
        tv_nsec: world::elapsed().subsec_nanos().into(),
    };
    // SAFETY: the caller provides a writable value.
    unsafe { time.write(now) };
    0
}
