//! Stops the process when a service panics, and counts all other panics.
//!
//! Without one of its loops, a process would look healthy while it no longer cuts, uploads or repairs. It exits without
//! an orderly shutdown, which could wait for that loop or persist what it left half done. The restart replays the WAL.

#[cfg(debug_assertions)]
pub(crate) mod planted;

use futures::{FutureExt as _, future::BoxFuture};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use std::{
    any::Any,
    io::Write as _,
    panic::{self, AssertUnwindSafe},
    sync::LazyLock,
};

/// `EX_SOFTWARE` of sysexits.h: an internal error.
const EXIT_CODE: i32 = 70;

static PANICS: LazyLock<Counter> = LazyLock::new(Counter::default);

tokio::task_local! {
    static IN_SERVICE: ();
}

type Panic = Box<dyn Any + Send>;

/// Counts every later panic of the process, wherever it is caught.
pub(crate) fn count_panics() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        PANICS.inc();
        report(panic);
    }));
}

pub(crate) fn register_metrics(registry: &mut Registry) {
    let help = "Panics that failed a request or a task without stopping the process";
    registry.register("narthex_panics", help, PANICS.clone());
}

/// Runs `task`, and stops the process if it panics.
pub(crate) async fn service(name: String, task: BoxFuture<'static, ()>) {
    #[cfg(debug_assertions)]
    let task = planted::in_task(&name, task);
    if let Err(panic) = AssertUnwindSafe(IN_SERVICE.scope((), task)).catch_unwind().await {
        stop(&name, &panic);
    }
}

/// Runs `work`, and stops the process if it panics.
pub(crate) fn thread(name: &str, work: Box<dyn FnOnce() + Send>) {
    #[cfg(debug_assertions)]
    let work = planted::in_work(name, work);
    if let Err(panic) = panic::catch_unwind(AssertUnwindSafe(work)) {
        stop(name, &panic);
    }
}

/// Passes a panic of the blocking work `name` on to the task that awaited it, if that is a service.
pub(crate) fn propagate(name: &str, panic: Panic) {
    tracing::error!(name, panic = message(&panic), "blocking work panicked");
    if IN_SERVICE.try_with(|()| ()).is_ok() {
        panic::resume_unwind(panic);
    }
}

fn stop(name: &str, panic: &Panic) -> ! {
    // This bypasses the log, which may be turned off. If stderr is closed, the exit code still reports the failure.
    let line = format!(
        "narthex: stopping because the service {name:?} panicked: {}\n",
        message(panic)
    );
    let _ = std::io::stderr().write_all(line.as_bytes());
    std::process::exit(EXIT_CODE)
}

fn message(panic: &Panic) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or(panic.downcast_ref().copied()).unwrap_or("no message")
}
