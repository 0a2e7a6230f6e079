//! The clock and the task runner for tests. The in-memory file system is in [`super::memory`].
#![expect(clippy::disallowed_methods, reason = "these implement the injected interfaces")]

use super::{Clock, Spawn};
use crate::time::Timestamp;
use futures::future::{self, BoxFuture};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::SeqCst},
    },
    task::Poll,
    time::Duration,
};
use tokio::time::Instant;

/// Selects how [`Clock::sleep`] behaves on a [`TestClock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sleep {
    /// Waits on Tokio's timer, which also drives the monotonic time.
    Tokio,
    /// Waits on Tokio's timer, but the clock's monotonic time does not advance.
    Frozen,
    /// Returns at once.
    Skip,
    /// The sleep completes immediately and advances the monotonic time.
    Advance,
    /// The sleep yields once, and completes when it is polled again.
    Yield,
    /// Never returns.
    Forever,
}

/// A clock whose wall time changes only when the test sets it.
#[derive(Debug)]
pub struct TestClock {
    now: AtomicI64,
    advanced_ms: AtomicU64,
    started: Instant,
    sleep: Sleep,
}

impl TestClock {
    /// A clock at `now` with [`Sleep::Tokio`].
    pub fn new(now: Timestamp) -> Arc<Self> {
        Self::with(now, Sleep::Tokio)
    }

    /// Creates a clock whose wall time is `now` and whose sleeps behave as `sleep` specifies.
    pub fn with(now: Timestamp, sleep: Sleep) -> Arc<Self> {
        Arc::new(Self {
            now: now.into(),
            advanced_ms: 0.into(),
            started: Instant::now(),
            sleep,
        })
    }

    /// Sets the wall time.
    pub fn set(&self, now: Timestamp) {
        self.now.store(now, SeqCst);
    }

    /// Advances the monotonic time. Sleeps in progress are not shortened.
    pub fn advance(&self, duration: Duration) {
        self.advanced_ms.fetch_add(duration.as_millis() as u64, SeqCst);
    }
}

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        self.now.load(SeqCst)
    }

    fn monotonic(&self) -> Duration {
        let elapsed = (self.sleep == Sleep::Tokio).then(|| self.started.elapsed());
        elapsed.unwrap_or_default() + Duration::from_millis(self.advanced_ms.load(SeqCst))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        match self.sleep {
            Sleep::Tokio | Sleep::Frozen => return Box::pin(tokio::time::sleep(duration)),
            Sleep::Forever => return Box::pin(future::pending()),
            Sleep::Advance => self.advance(duration),
            Sleep::Skip | Sleep::Yield => {}
        }
        let mut pending = self.sleep == Sleep::Yield;
        Box::pin(future::poll_fn(move |_| match std::mem::take(&mut pending) {
            true => Poll::Pending,
            false => Poll::Ready(()),
        }))
    }
}

/// Where tasks and blocking work run in a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestSpawn {
    /// Runs tasks on Tokio, and blocking work on Tokio's blocking threads.
    Tokio,
    /// Runs tasks on Tokio, and blocking work inside the task that awaits it. With one thread and paused time, a test
    /// run is deterministic.
    Deterministic,
    /// Runs both tasks and blocking work on the calling thread, without a runtime.
    Inline,
}

impl Spawn for TestSpawn {
    fn task(&self, _name: &str, task: BoxFuture<'static, ()>) {
        match self {
            Self::Tokio | Self::Deterministic => drop(tokio::spawn(task)),
            Self::Inline => futures::executor::block_on(task),
        }
    }

    fn blocking(&self, _name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        if *self != Self::Tokio {
            return Box::pin(async { work() });
        }
        let handle = tokio::task::spawn_blocking(work);
        // Ignore the join error: in production, a panic in blocking work reaches only callers that are services.
        Box::pin(async move { drop(handle.await) })
    }

    fn thread(&self, _name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        match self {
            Self::Tokio => std::thread::Builder::new().spawn(work).map(drop),
            Self::Deterministic | Self::Inline => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}
