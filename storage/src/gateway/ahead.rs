//! Runs bucket reads before their consumer needs the result.
//!
//! Each runs on its own task. A future that waited for its consumer to poll it would hold its request permits
//! meanwhile, and block other queries.

use futures::{
    channel::oneshot,
    future::{BoxFuture, Either, select},
};
use model::{env::Spawn, quota, select::SelectError};
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

type Work<T> = BoxFuture<'static, Result<T, SelectError>>;

/// A bucket read that may run in the background. Dropping this value cancels it.
pub(super) struct Ahead<T> {
    /// The read's future. It is taken and run by the background task or by `finish`, whichever comes first.
    work: Arc<Mutex<Option<Work<T>>>>,
    result: Option<oneshot::Receiver<Result<T, SelectError>>>,
}

impl<T: Send + 'static> Ahead<T> {
    /// Wraps a read without starting it.
    pub(super) fn new(work: impl Future<Output = Result<T, SelectError>> + Send + 'static) -> Self {
        Self {
            work: Arc::new(Mutex::new(Some(Box::pin(work)))),
            result: None,
        }
    }

    /// Starts the read on a background task, which inherits the current query's quota.
    pub(super) fn started(mut self, spawn: &dyn Spawn) -> Self {
        let ((mut sender, receiver), work) = (oneshot::channel(), Arc::downgrade(&self.work));
        let task = async move {
            let Some(work) = work.upgrade().and_then(|work| work.lock().take()) else {
                return;
            };
            let result = match select(sender.cancellation(), work).await {
                Either::Left(_) => return,
                Either::Right((result, _)) => result,
            };
            drop(sender.send(result));
        };
        spawn.query_task("bucket-read-ahead", Box::pin(quota::inherit(task)));
        self.result = Some(receiver);
        self
    }

    pub(super) async fn finish(self) -> Result<T, SelectError> {
        let work = self.work.lock().take();
        let result = match (work, self.result) {
            (Some(work), _) => Some(work.await),
            (None, Some(receiver)) => receiver.await.ok(),
            (None, None) => None,
        };
        result.unwrap_or_else(|| Err(SelectError::unavailable("a bucket read was aborted")))
    }
}
