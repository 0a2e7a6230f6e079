//! Parse, check, assemble, run; the rest is in the library beside this file.

use std::{io::Write as _, process::ExitCode, thread, time::Duration};

// Ingestion makes many short-lived buffers on many threads, which fragment glibc's arenas: RSS is about half with mimalloc. It does not ask
// for huge pages (`no_thp`): the kernel clears 2 MiB where some KiB are used, a third of the memory of 100,000 series and a tenth of
// the CPU time that 40 scrapes of them take. Series lie in the order in which they are touched, so small pages cost nothing there.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number that mimalloc 3 gives to its option `purge_delay`: for how many milliseconds it keeps memory that was freed.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// For how long a store keeps it: not at all, which costs it nothing that could be measured. What writes samples is better off with the
/// second that is usual, since it needs the same again with the next request; a store that answered one large question may not need it
/// for hours.
const STORE_KEEPS_MS: std::ffi::c_long = 0;

/// How often memory that was freed goes back to the system where samples are written: about as often as by itself.
const GIVE_BACK: Duration = Duration::from_secs(1);

/// For how long it is kept there if nobody gives it back: a day.
const OTHERS_KEEP_MS: std::ffi::c_long = 86_400_000;

/// The number of mimalloc 3's option `arena_reserve`, in KiB: how much address space it takes at a time.
const ARENA_RESERVE: libmimalloc_sys::mi_option_t = 23;

fn main() -> ExitCode {
    save_address_space();
    match std::env::args_os().nth(1).is_some_and(|role| role == "store") {
        true => keep_freed_memory(STORE_KEEPS_MS),
        false => give_back_aside(),
    }
    match node::cli::run(std::env::args_os()) {
        Ok(code) => code,
        Err(error) => {
            // Where nobody reads, the exit code still tells.
            let _ = writeln!(std::io::stderr(), "narthex: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Under `ulimit -v` or `ulimit -d`, keeps the allocators from reserving what the memory budget counts on: mimalloc
/// takes 1 GiB at a time, and glibc 64 MiB for each thread. It must run before the first allocation.
#[expect(unsafe_code, reason = "the allocators have only C interfaces")]
fn save_address_space() {
    use rustix::process::{Resource, getrlimit};
    if getrlimit(Resource::As)
        .current
        .or(getrlimit(Resource::Data).current)
        .is_none()
    {
        return;
    }
    // SAFETY: options may be set while no other thread runs.
    unsafe { libmimalloc_sys::mi_option_set_default(ARENA_RESERVE, 32 << 10) };
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::c_int;
        const M_ARENA_MAX: c_int = -8;
        // SAFETY: this is the declaration in mallopt(3), and the function checks its arguments.
        unsafe extern "C" {
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        mallopt(M_ARENA_MAX, 1);
    }
}

/// Who set `MIMALLOC_PURGE_DELAY` keeps what was set.
#[expect(unsafe_code, reason = "the allocator is C, and has no other way to be told")]
fn keep_freed_memory(milliseconds: std::ffi::c_long) {
    // SAFETY: options may be set while no other thread runs, and none was started yet.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, milliseconds) }
}

/// Gives memory back on a thread of its own. By itself the allocator does that on whichever thread asks for memory when the time has come:
/// what a large question took is ten milliseconds of work, for which requests to write would wait.
#[expect(unsafe_code, reason = "the allocator is C, and has no other way to be told")]
#[expect(
    clippy::disallowed_methods,
    reason = "the allocator belongs to the process, not to the simulated part"
)]
fn give_back_aside() {
    keep_freed_memory(OTHERS_KEEP_MS);
    // SAFETY: options may be read at any time.
    if unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) } != OTHERS_KEEP_MS {
        return;
    }
    let give_back = || {
        // SAFETY: a thread may make itself known to the allocator, which collects for those only that it knows.
        unsafe { libmimalloc_sys::mi_thread_init() };
        loop {
            thread::sleep(GIVE_BACK);
            // SAFETY: any thread may ask for this at any time.
            unsafe { libmimalloc_sys::mi_collect(true) }
        }
    };
    if thread::Builder::new()
        .name("memory".to_owned())
        .spawn(give_back)
        .is_err()
    {
        // A process that may have no thread will soon say so.
        keep_freed_memory(GIVE_BACK.as_millis() as _);
    }
}
