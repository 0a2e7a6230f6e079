//! An environment in memory, whose time passes only while every task waits.

use model::{
    env::{
        Env, Rng,
        memory::MemoryFs,
        testing::{TestClock, TestSpawn},
    },
    time::Timestamp,
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Later than the modification times of objects, which come from the real clock.
pub(crate) const NOW: Timestamp = 4_000_000_000_000;

struct Counter(AtomicU64);

impl Rng for Counter {
    fn next_u64(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }
}

pub(crate) fn run<T>(work: impl AsyncFnOnce(Env) -> T) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let env = Env {
            clock: TestClock::new(NOW),
            rng: Arc::new(Counter(1.into())),
            fs: Arc::new(MemoryFs::new()),
            spawn: Arc::new(TestSpawn::Deterministic),
        };
        work(env).await
    })
}
