//! The entry point: configures the allocator and runs the command line. Everything else is in the library.

use std::{io::Write as _, process::ExitCode, thread, time::Duration};

// Ingestion allocates many short-lived buffers on many threads, which fragments glibc's arenas; mimalloc about halves
// RSS. Huge pages are off (`no_thp`): the kernel zeroes 2 MiB where a few KiB are used, which costs a third of the
// memory of 100,000 series and a tenth of the CPU time of 40 scrapes of them. Series are laid out in access order, so
// small pages do not slow them down.
#[global_allocator]
static ALLOCATOR: node::allocator::Allocator = node::allocator::Allocator::GLOBAL;

/// The index of the option `purge_delay` in mimalloc 3. The option sets how long freed memory is kept, in milliseconds.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// The purge delay of a store gateway. It returns freed memory at once, at no measurable cost, because after one large
/// query it may not need the memory for hours. Roles that ingest do better with a delay, since the next request needs
/// the same memory again.
const STORE_PURGE_DELAY_MS: std::ffi::c_long = 0;

/// How often roles other than the store gateway return freed memory to the system; about mimalloc's default.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the allocator keeps freed memory in roles other than the store gateway. It is a day, so that in practice
/// only the dedicated purge thread returns memory to the system.
const LONG_PURGE_DELAY_MS: std::ffi::c_long = 86_400_000;

/// The index of the option `arena_reserve` in mimalloc 3. The option sets how much address space is reserved at a time,
/// in KiB.
const ARENA_RESERVE: libmimalloc_sys::mi_option_t = 23;

fn main() -> ExitCode {
    save_address_space();
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    resolve_without_modules();
    #[cfg(debug_assertions)]
    tracing_mutex::util::set_cycle_handler(abort_on_lock_cycle);
    match std::env::args_os().nth(1).is_some_and(|role| role == "store") {
        true => set_purge_delay(STORE_PURGE_DELAY_MS),
        false => purge_in_background(),
    }
    match node::cli::run(std::env::args_os()) {
        Ok(code) => code,
        Err(error) => {
            // If stderr is closed, the exit code still reports the failure.
            let _ = writeln!(std::io::stderr(), "narthex: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Reports recursive locking or an inverted lock order. A panic would fail only one request, which a test may not
/// notice.
#[cfg(debug_assertions)]
fn abort_on_lock_cycle(earlier: &str) {
    let now = std::backtrace::Backtrace::force_capture();
    let _ = writeln!(
        std::io::stderr(),
        "narthex: possible deadlock. {earlier}\nIt closes at:\n{now}"
    );
    std::process::abort();
}

/// Under `ulimit -v` or `ulimit -d`, makes the allocators reserve less address space, which would otherwise use up the
/// limit. By default mimalloc reserves 1 GiB at a time, and glibc 64 MiB for each thread. Must run before the first
/// allocation.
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

/// Makes a static binary look up names only in `/etc/hosts` and DNS. Other sources in `nsswitch.conf`, such as
/// `myhostname`, are shared libraries, and loading one into a static program can crash it.
#[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "glibc has only a C interface for this")]
fn resolve_without_modules() {
    use std::ffi::{c_char, c_int};
    // SAFETY: this is the declaration in <nss.h>.
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    // SAFETY: both strings end with NUL, and no other thread runs yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}

/// Sets mimalloc's purge delay, unless `MIMALLOC_PURGE_DELAY` overrides it.
#[expect(unsafe_code, reason = "the allocator is C, and has no other way to be told")]
fn set_purge_delay(milliseconds: std::ffi::c_long) {
    // SAFETY: options may be set while no other thread runs, and none has been started yet.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, milliseconds) }
}

/// Returns freed memory to the system from a dedicated thread. By default mimalloc purges on whichever thread allocates
/// next, which after a large query would stall a write request for about 10 ms.
#[expect(unsafe_code, reason = "the allocator is C, and has no other way to be told")]
#[expect(
    clippy::disallowed_methods,
    reason = "the allocator belongs to the process, not to the simulated part"
)]
fn purge_in_background() {
    set_purge_delay(LONG_PURGE_DELAY_MS);
    // SAFETY: options may be read at any time.
    if unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) } != LONG_PURGE_DELAY_MS {
        return;
    }
    let purge = || {
        // SAFETY: any thread may register with the allocator. `mi_collect` does nothing on an unregistered thread.
        unsafe { libmimalloc_sys::mi_thread_init() };
        loop {
            thread::sleep(PURGE_INTERVAL);
            // SAFETY: any thread may call this at any time.
            unsafe { libmimalloc_sys::mi_collect(true) }
        }
    };
    if thread::Builder::new().name("memory".to_owned()).spawn(purge).is_err() {
        // Fall back to mimalloc's own purging. A process that cannot start threads will soon fail with a clear error
        // anyway.
        set_purge_delay(PURGE_INTERVAL.as_millis() as _);
    }
}
