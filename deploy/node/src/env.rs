//! The real world: the clock of the machine, random numbers of the kernel, threads of tokio, files of the disk.
#![expect(
    clippy::disallowed_methods,
    reason = "this is what the injected environment stands for in production"
)]

use futures::future::BoxFuture;
use model::{
    env::{Clock, Env, Rng, Spawn},
    time::Timestamp,
};
use parking_lot::Mutex;
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tokio::{runtime::Handle, sync::oneshot};

/// The number of the user as whom this process runs, where the system tells.
pub fn user() -> Option<u32> {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::metadata("/proc/self").ok().map(|process| process.uid())
}

/// The environment of a production process; tasks run on `runtime`.
pub fn real(runtime: Handle) -> Env {
    with_questions(runtime.clone(), runtime)
}

/// The same; what answers questions runs on a runtime of its own.
pub fn with_questions(runtime: Handle, questions: Handle) -> Env {
    Env {
        clock: Arc::new(SystemClock { begin: Instant::now() }),
        rng: Arc::new(KernelRng),
        fs: Arc::new(storage::disk::Disk),
        spawn: Arc::new(TokioSpawn { runtime, questions }),
    }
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
    questions: Handle,
}

impl TokioSpawn {
    /// What a question needs is done on threads like its own.
    fn here(&self) -> &Handle {
        match Handle::try_current() {
            Ok(current) if current.id() == self.questions.id() => &self.questions,
            _ => &self.runtime,
        }
    }
}

impl Spawn for TokioSpawn {
    fn task(&self, name: &str, task: BoxFuture<'static, ()>) {
        tracing::trace!(name, "task started");
        self.here().spawn(task);
    }

    fn question(&self, name: &str, task: BoxFuture<'static, ()>) {
        tracing::trace!(name, "query task started");
        self.questions.spawn(task);
    }

    fn blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let name = name.to_owned();
        let handle = self.here().spawn_blocking(|| {
            work();
            crate::memory::collect_if_due();
        });
        Box::pin(async move {
            if let Err(error) = handle.await {
                tracing::error!(name, %error, "blocking task panicked or was cancelled");
            }
        })
    }

    fn background(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        // A thread of its own, since priority once given up is not had back.
        let (ended, end) = oneshot::channel();
        let work = Arc::new(Mutex::new(Some(work)));
        let there = Arc::clone(&work);
        let started = self.thread(
            name,
            Box::new(move || {
                step_back();
                let work = there.lock().take();
                work.into_iter().for_each(|work| work());
                // Nobody listens when the process ends.
                let _ = ended.send(());
            }),
        );
        if let Err(error) = started {
            tracing::warn!(name, %error, "cannot start a background thread; using a serving thread instead");
            let work = work.lock().take();
            return work.map_or_else(|| Box::pin(async {}) as _, |work| self.blocking(name, work));
        }
        let name = name.to_owned();
        Box::pin(async move {
            if end.await.is_err() {
                tracing::error!(name, "background task panicked or was cancelled");
            }
        })
    }

    fn thread(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        std::thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
    }
}

/// By how much work in the background steps back: it gets a tenth of the time of who serves, where there is not enough for both.
const BEHIND: i32 = 10;

/// Lowers the priority of this thread, which it never gets back. With two busy cores, acknowledgements wait half as long while a block is cut.
/// Where it is forbidden, the work is done all the same; elsewhere than on Linux it would concern the whole process.
fn step_back() {
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(BEHIND);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_a_question_needs_is_done_on_threads_of_its_kind() {
        let questions = tokio::runtime::Builder::new_multi_thread()
            .thread_name("question")
            .build()
            .unwrap();
        let env = with_questions(Handle::current(), questions.handle().clone());
        let (there, names) = (env.clone(), Arc::new(Mutex::new(Vec::new())));
        let (named, (ended, end)) = (Arc::clone(&names), oneshot::channel());
        let name = move || named.lock().push(std::thread::current().name().map(str::to_owned));
        let question = async move {
            name();
            there.spawn.blocking("test", Box::new(name)).await;
            let _ = ended.send(());
        };
        env.spawn.question("test", Box::pin(question));
        end.await.unwrap();
        assert_eq!(*names.lock(), vec![Some("question".to_owned()); 2]);
        questions.shutdown_background();
    }

    #[tokio::test]
    async fn background_work_is_done_when_it_is_said_to_be_and_gives_way() {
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
