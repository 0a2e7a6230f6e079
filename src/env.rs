//! The production `Env`: the system clock, OS-seeded randomness, Tokio runtimes and the real file system.
#![expect(
    clippy::disallowed_methods,
    reason = "this is what the injected environment stands for in production"
)]

use crate::supervisor;
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env, Rng, Spawn},
    time::Timestamp,
};
use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, mpsc},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tokio::{runtime::Handle, sync::oneshot, task::JoinError};
use tokio_util::sync::CancellationToken;

/// Returns the user ID of this process.
pub fn user() -> Option<u32> {
    Some(rustix::process::geteuid().as_raw())
}

/// Returns the production environment, with tasks running on `runtime`.
pub fn real(runtime: Handle) -> Env {
    with_query_runtime(runtime.clone(), runtime)
}

/// Like [`real`], but query tasks run on the separate runtime `queries`.
pub fn with_query_runtime(runtime: Handle, queries: Handle) -> Env {
    Env {
        clock: Arc::new(SystemClock { begin: Instant::now() }),
        rng: Arc::new(KernelRng),
        fs: Arc::new(storage::disk::Disk),
        spawn: Arc::new(TokioSpawn { runtime, queries }),
    }
}

/// Runs `task` as a [service](Spawn::service) that ends when `stop` is cancelled.
pub(crate) fn spawn(env: &Env, name: &str, stop: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    let task = stop.clone().run_until_cancelled_owned(task);
    env.spawn.service(name, Box::pin(async { _ = task.await }));
}

struct SystemClock {
    begin: Instant,
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => since.as_millis() as Timestamp,
            Err(before) => -(before.duration().as_millis() as Timestamp),
        }
    }

    fn monotonic(&self) -> Duration {
        self.begin.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

struct KernelRng;

impl Rng for KernelRng {
    fn next_u64(&self) -> u64 {
        rand::random()
    }
}

struct TokioSpawn {
    runtime: Handle,
    queries: Handle,
}

impl TokioSpawn {
    /// Returns the query runtime when called from it, so that work spawned by a query stays there, and the main runtime
    /// otherwise.
    fn current_runtime(&self) -> &Handle {
        match Handle::try_current() {
            Ok(current) if current.id() == self.queries.id() => &self.queries,
            _ => &self.runtime,
        }
    }
}

impl Spawn for TokioSpawn {
    fn task(&self, name: &str, task: BoxFuture<'static, ()>) {
        tracing::trace!(name, "task started");
        self.current_runtime().spawn(task);
    }

    fn query_task(&self, name: &str, task: BoxFuture<'static, ()>) {
        tracing::trace!(name, "query task started");
        self.queries.spawn(task);
    }

    fn service(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.task(name, Box::pin(supervisor::service(name.to_owned(), task)));
    }

    fn query_service(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.query_task(name, Box::pin(supervisor::service(name.to_owned(), task)));
    }

    fn blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        #[cfg(debug_assertions)]
        let work = supervisor::planted::in_work(name, work);
        let name = name.to_owned();
        let handle = self.current_runtime().spawn_blocking(|| {
            work();
            crate::memory::collect_if_due();
        });
        Box::pin(async move {
            if let Err(Ok(panic)) = handle.await.map_err(JoinError::try_into_panic) {
                supervisor::propagate(&name, panic);
            }
        })
    }

    fn background(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        #[cfg(debug_assertions)]
        let work = supervisor::planted::in_work(name, work);
        // Use a dedicated thread, because a thread cannot raise its priority again. The work is sent to the thread only
        // after it has been created.
        let ((sender, receiver), (ended, end)) = (mpsc::channel(), oneshot::channel());
        let started = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            lower_priority();
            if let Ok(work) = receiver.recv() {
                // The caller is gone if the process is shutting down.
                let _ = ended.send(catch_unwind(AssertUnwindSafe(work)));
            }
        });
        if let Err(error) = started {
            tracing::warn!(name, %error, "cannot start a background thread; using a serving thread instead");
            return self.blocking(name, work);
        }
        let _ = sender.send(work);
        let name = name.to_owned();
        Box::pin(async move {
            if let Ok(Err(panic)) = end.await {
                supervisor::propagate(&name, panic);
            }
        })
    }

    fn thread(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let name = name.to_owned();
        let thread = std::thread::Builder::new().name(name.clone());
        thread.spawn(move || supervisor::thread(&name, work)).map(drop)
    }
}

/// The nice value of background work. Under contention it gets about a tenth of the CPU time of a serving thread.
const BACKGROUND_NICE: i32 = 10;

/// Permanently lowers the priority of this thread. On two busy cores, this halves write latency during a block cut.
/// Failure is ignored. Only done on Linux: elsewhere it would affect the whole process.
fn lower_priority() {
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(BACKGROUND_NICE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_mutex::parkinglot::Mutex;

    #[tokio::test]
    async fn blocking_work_of_a_query_stays_on_the_query_runtime() {
        let queries = tokio::runtime::Builder::new_multi_thread()
            .thread_name("question")
            .build()
            .unwrap();
        let env = with_query_runtime(Handle::current(), queries.handle().clone());
        let (there, names) = (env.clone(), Arc::new(Mutex::new(Vec::new())));
        let (named, (ended, end)) = (Arc::clone(&names), oneshot::channel());
        let name = move || named.lock().push(std::thread::current().name().map(str::to_owned));
        let question = async move {
            name();
            there.spawn.blocking("test", Box::new(name)).await;
            let _ = ended.send(());
        };
        env.spawn.query_task("test", Box::pin(question));
        end.await.unwrap();
        assert_eq!(*names.lock(), vec![Some("question".to_owned()); 2]);
        queries.shutdown_background();
    }

    #[tokio::test]
    async fn background_work_completes_at_lower_priority() {
        let env = real(Handle::current());
        let nice = Arc::new(Mutex::new(None));
        let there = Arc::clone(&nice);
        let work = move || *there.lock() = rustix::process::nice(0).ok();
        env.spawn.background("test", Box::new(work)).await;
        let (theirs, ours) = (nice.lock().expect("it was done"), rustix::process::nice(0).unwrap());
        if cfg!(target_os = "linux") {
            assert!(theirs > ours || ours > 9, "{theirs}, here {ours}");
        }
        env.spawn.background("panics", Box::new(|| panic!("on purpose"))).await;
    }
}
