//! Counts the bucket requests of one read, for a query that explains its cost.
//!
//! The counters are task-local, like the [memory lease](crate::quota), and follow it to other tasks through
//! [`crate::quota::inherit`]. Outside a [scope](BucketUsage::scope), nothing is counted.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

tokio::task_local! {
    static CURRENT: Option<Arc<BucketUsage>>;
}

/// Counts the bucket requests that a read has caused, in this process or in those it queried.
#[derive(Debug, Default)]
pub struct BucketUsage {
    requests: AtomicU64,
    bytes: AtomicU64,
}

impl BucketUsage {
    /// Runs `work`, adding its bucket requests to these counters.
    pub fn scope<F: Future>(self: &Arc<Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(Some(self.clone()), work)
    }

    /// The numbers of requests and of bytes so far.
    pub fn totals(&self) -> (u64, u64) {
        (self.requests.load(Relaxed), self.bytes.load(Relaxed))
    }

    /// Returns the counts so far, and resets them.
    pub fn take(&self) -> Self {
        Self {
            requests: self.requests.swap(0, Relaxed).into(),
            bytes: self.bytes.swap(0, Relaxed).into(),
        }
    }
}

/// Adds bucket requests and the bytes they fetched to the counters of the current read, if it has any.
pub fn bucket_read(requests: u64, bytes: u64) {
    if let Some(usage) = current() {
        usage.requests.fetch_add(requests, Relaxed);
        usage.bytes.fetch_add(bytes, Relaxed);
    }
}

/// Whether bucket requests are being counted for the current read.
pub fn is_counted() -> bool {
    current().is_some()
}

fn current() -> Option<Arc<BucketUsage>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

/// Wraps `work` so that it keeps the current counters on another task.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(current(), work)
}
