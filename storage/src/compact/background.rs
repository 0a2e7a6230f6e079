//! Moves the CPU and disk work of a job off the asynchronous runtime.

use super::error::CompactError;
use model::env::Env;
use std::io;

/// Runs `work` on a low-priority thread.
pub(super) async fn in_background<T: Send + 'static>(
    env: &Env,
    work: impl FnOnce() -> Result<T, CompactError> + Send + 'static,
) -> Result<T, CompactError> {
    let done = env.spawn.run_background("compact", work).await;
    done.ok_or_else(|| io::Error::other("the compaction thread ended early"))?
}
