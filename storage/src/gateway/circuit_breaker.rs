//! A circuit breaker for the bucket.
//!
//! Object store clients retry for a minute, which is too long for a query. Reads give up when none has made progress
//! for some seconds, and then fail at once until a background request succeeds.

use futures::{
    FutureExt as _, StreamExt as _,
    future::{Either, select},
};
use model::env::Env;
use object_store::{
    Error, GetOptions, GetRange, GetResult, GetResultPayload, ObjectStore, ObjectStoreExt as _, Result, path::Path,
};
use std::{
    ops::Range,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

/// Number of `TICK` intervals without progress after which the circuit breaker opens. It allows just enough time for a
/// disk to spin up.
const TICKS_MAX: u32 = 5;
const TICK: Duration = Duration::from_secs(1);

/// Wraps a bucket and fails reads fast while it is unresponsive.
pub(super) struct CircuitBreaker {
    env: Env,
    bucket: Arc<dyn ObjectStore>,
    /// Incremented for every response and every piece of a body received.
    progress: Arc<AtomicU64>,
    is_open: Arc<AtomicBool>,
}

impl CircuitBreaker {
    pub(super) fn new(env: Env, bucket: Arc<dyn ObjectStore>) -> Self {
        Self {
            env,
            bucket,
            progress: Arc::default(),
            is_open: Arc::default(),
        }
    }

    /// Returns an error while the breaker is open.
    pub(super) fn check(&self) -> Result<()> {
        match self.is_open.load(Ordering::Relaxed) {
            true => Err(unresponsive()),
            false => Ok(()),
        }
    }

    /// Requests `range` of an object. Each piece of the response counts as progress.
    pub(super) async fn get(&self, path: &Path, range: Range<u64>) -> Result<GetResult> {
        let options = GetOptions {
            range: Some(GetRange::Bounded(range)),
            ..GetOptions::default()
        };
        let mut got = self.bucket.get_opts(path, options).await?;
        let progress = Arc::clone(&self.progress);
        let record_progress = move || {
            progress.fetch_add(1, Ordering::Relaxed);
        };
        record_progress();
        got.payload = match got.payload {
            GetResultPayload::Stream(pieces) => {
                GetResultPayload::Stream(pieces.inspect(move |_| record_progress()).boxed())
            }
            file => file,
        };
        Ok(got)
    }

    /// Awaits `read`, a read of `path`. Opens the breaker and fails if the bucket stops responding.
    pub(super) async fn wait<T>(&self, path: &Path, read: impl Future<Output = Result<T>>) -> Result<T> {
        self.check()?;
        match select(pin!(read), pin!(self.stall())).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => {
                self.trip(path);
                Err(unresponsive())
            }
        }
    }

    async fn stall(&self) {
        let (mut progress, mut ticks) = (self.progress.load(Ordering::Relaxed), 0);
        while ticks < TICKS_MAX && !self.is_open.load(Ordering::Relaxed) {
            self.env.clock.sleep(TICK).await;
            let now = self.progress.load(Ordering::Relaxed);
            ticks = if now == progress { ticks + 1 } else { 0 };
            progress = now;
        }
    }

    /// Opens the breaker, and starts a task that probes `path` and closes it when the bucket responds.
    fn trip(&self, path: &Path) {
        if self.is_open.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::warn!("the bucket does not respond; queries skip it until it does");
        let (clock, bucket, path) = (self.env.clock.clone(), self.bucket.clone(), path.clone());
        let is_open = Arc::downgrade(&self.is_open);
        let probe = async move {
            // The probe stops when the gateway is dropped.
            while let Some(is_open) = is_open.upgrade() {
                let limit = clock.sleep(TICK * TICKS_MAX);
                let response = select(Box::pin(bucket.get_range(&path, 0..1)), limit).await;
                if let Either::Left((Ok(_) | Err(Error::NotFound { .. }), _)) = response {
                    is_open.store(false, Ordering::Relaxed);
                    tracing::info!("the bucket responds again");
                    return;
                }
                clock.sleep(TICK).await;
            }
        };
        let is_open = Arc::downgrade(&self.is_open);
        let task = async move {
            // If the probe panics, close the breaker, because nothing else would ever close it.
            if AssertUnwindSafe(probe).catch_unwind().await.is_err()
                && let Some(is_open) = is_open.upgrade()
            {
                is_open.store(false, Ordering::Relaxed);
            }
        };
        self.env.spawn.task("bucket-silence", Box::pin(task));
    }
}

fn unresponsive() -> Error {
    Error::Generic {
        store: "bucket",
        source: "it does not respond".into(),
    }
}
