//! A circuit breaker for the bucket.
//!
//! Object store clients retry for a minute, which is too long for a query. Reads give up when none has made progress
//! for some seconds, and then fail at once until a background request succeeds.

use futures::{
    StreamExt as _,
    future::{Either, select},
};
use model::env::Env;
use object_store::{
    Error, GetOptions, GetRange, GetResult, GetResultPayload, ObjectStore, ObjectStoreExt as _, Result, path::Path,
};
use std::{
    ops::Range,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

/// So many ticks without a byte are a silence. Disks that have to spin up first take almost as long.
const TICKS_MAX: u32 = 5;
const TICK: Duration = Duration::from_secs(1);

/// A bucket that is given up when it is silent.
pub(super) struct Patience {
    env: Env,
    bucket: Arc<dyn ObjectStore>,
    /// Grows with everything that comes.
    heard: Arc<AtomicU64>,
    is_silent: Arc<AtomicBool>,
}

impl Patience {
    pub(super) fn new(env: Env, bucket: Arc<dyn ObjectStore>) -> Self {
        Self {
            env,
            bucket,
            heard: Arc::default(),
            is_silent: Arc::default(),
        }
    }

    /// Errs while the bucket is silent.
    pub(super) fn check(&self) -> Result<()> {
        match self.is_silent.load(Ordering::Relaxed) {
            true => Err(silent()),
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
        let heard = Arc::clone(&self.heard);
        let hear = move || {
            heard.fetch_add(1, Ordering::Relaxed);
        };
        hear();
        got.payload = match got.payload {
            GetResultPayload::Stream(pieces) => GetResultPayload::Stream(pieces.inspect(move |_| hear()).boxed()),
            file => file,
        };
        Ok(got)
    }

    /// Waits for what is read from `path`, unless the bucket falls silent.
    pub(super) async fn wait<T>(&self, path: &Path, read: impl Future<Output = Result<T>>) -> Result<T> {
        self.check()?;
        match select(pin!(read), pin!(self.silence())).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => {
                self.give_up(path);
                Err(silent())
            }
        }
    }

    async fn silence(&self) {
        let (mut heard, mut ticks) = (self.heard.load(Ordering::Relaxed), 0);
        while ticks < TICKS_MAX && !self.is_silent.load(Ordering::Relaxed) {
            self.env.clock.sleep(TICK).await;
            let now = self.heard.load(Ordering::Relaxed);
            ticks = if now == heard { ticks + 1 } else { 0 };
            heard = now;
        }
    }

    /// From now on reads fail at once, until a part of `path` comes.
    fn give_up(&self, path: &Path) {
        if self.is_silent.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::warn!("the bucket does not respond; queries skip it until it does");
        let (clock, bucket, path) = (self.env.clock.clone(), self.bucket.clone(), path.clone());
        let is_silent = Arc::downgrade(&self.is_silent);
        let listen = async move {
            // Ends with the gateway.
            while let Some(is_silent) = is_silent.upgrade() {
                let limit = clock.sleep(TICK * TICKS_MAX);
                let asked = select(Box::pin(bucket.get_range(&path, 0..1)), limit).await;
                if let Either::Left((Ok(_) | Err(Error::NotFound { .. }), _)) = asked {
                    is_silent.store(false, Ordering::Relaxed);
                    tracing::info!("the bucket responds again");
                    return;
                }
                clock.sleep(TICK).await;
            }
        };
        self.env.spawn.task("bucket-silence", Box::pin(listen));
    }
}

fn silent() -> Error {
    Error::Generic {
        store: "bucket",
        source: "it does not respond".into(),
    }
}
