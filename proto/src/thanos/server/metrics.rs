//! A hook for measuring how long StoreAPI calls wait in the admission queue.

use std::sync::Arc;

/// A request extension that times the wait for a concurrency slot. Its function is called when the wait begins and
/// returns a guard, which is dropped when the wait ends.
#[derive(Clone)]
pub struct QueueTimer(Arc<dyn Fn() -> Box<dyn Send> + Send + Sync>);

impl QueueTimer {
    /// A timer that calls `start` for each wait.
    pub fn new<G: Send + 'static>(start: impl Fn() -> G + Send + Sync + 'static) -> Self {
        Self(Arc::new(move || Box::new(start())))
    }

    /// Awaits `wait`, and records how long that took if `timer` is set.
    pub(super) async fn measure<T>(timer: Option<&Self>, wait: impl Future<Output = T>) -> T {
        let _guard = timer.map(|timer| timer.0());
        wait.await
    }
}
