//! The labels by which a read will be deduplicated. They tell its sources that one HA replica can stand in for another.
//!
//! They are task-local. A call that runs in another task has none, so it needs every replica.

use std::sync::Arc;

tokio::task_local! {
    static LABELS: Arc<[String]>;
}

/// Awaits `call`, whose result will be deduplicated by `labels`.
pub async fn scope<T>(labels: Arc<[String]>, call: impl Future<Output = T>) -> T {
    LABELS.scope(labels, call).await
}

/// Returns the labels of the enclosing [`scope`], if there is one.
pub fn labels() -> Arc<[String]> {
    LABELS.try_with(Arc::clone).unwrap_or_default()
}
