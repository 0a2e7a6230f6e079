//! Injects a fault at a chosen request of a compactor to its bucket.

use crate::bucket::faulty::{FaultyBucket, Injector, Outcome, Request, unavailable};
use object_store::{Error, memory::InMemory};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
};

/// The fault injected at the chosen request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The request fails and has no effect.
    Error,
    /// The request takes effect, but the response is an error.
    LostResponse,
    /// An uploaded chunk segment or index is stored with a flipped bit.
    Corruption,
    /// The request never completes, and neither does any later one.
    Hang,
    /// From then on, every `meta.json` is listed but cannot be found.
    MetaNotFound,
    /// From then on, deletions succeed without effect.
    DeletionIgnored,
}

#[derive(Debug)]
pub(super) struct FaultAt {
    fault: Fault,
    at: usize,
    pub(super) requests: AtomicUsize,
}

/// Returns a view of `objects` that has `fault` at request number `at`.
pub(super) fn faulty_bucket(objects: &Arc<InMemory>, fault: Fault, at: usize) -> Arc<FaultyBucket<FaultAt>> {
    let requests = AtomicUsize::new(0);
    FaultyBucket::new(objects, FaultAt { fault, at, requests })
}

impl Injector for FaultAt {
    async fn before(&self, request: Request<'_>) -> Outcome {
        if matches!(request, Request::ListDirectory | Request::CopyTo(_)) {
            return Outcome::Success;
        }
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let lasts = matches!(self.fault, Fault::Hang | Fault::MetaNotFound | Fault::DeletionIgnored);
        // Yield, so that the requests of concurrent compactors interleave.
        yield_once().await;
        match (self.fault, request) {
            _ if number < self.at || (number > self.at && !lasts) => Outcome::Success,
            (Fault::Error, _) => Outcome::Failure(unavailable()),
            (Fault::LostResponse, _) => Outcome::LostResponse,
            (Fault::Hang, _) => std::future::pending().await,
            (Fault::Corruption, Request::Put(path, _)) if matches!(path.filename(), Some("index" | "000001")) => {
                Outcome::SilentFailure
            }
            (Fault::MetaNotFound, Request::Get(path)) if path.filename() == Some("meta.json") => {
                Outcome::Failure(Error::NotFound {
                    path: path.to_string(),
                    source: "404".into(),
                })
            }
            (Fault::DeletionIgnored, Request::Delete(_)) => Outcome::SilentFailure,
            _ => Outcome::Success,
        }
    }
}

pub(super) async fn yield_once() {
    let mut yielded = false;
    futures::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        match std::mem::replace(&mut yielded, true) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}
