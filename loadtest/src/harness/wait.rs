//! Waits for conditions. A timeout here only ends a test that hangs; it says nothing about speed.

use anyhow::{Context, Result, anyhow};
use std::{
    thread,
    time::{Duration, Instant},
};

const TIMEOUT: Duration = Duration::from_secs(90);

/// The pause before the next attempt. It grows, so that long waits leave the CPU to the servers.
fn pause(began: Instant) -> Duration {
    (began.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(500))
}

/// Repeats `attempt` until it succeeds. After the timeout, returns its last error.
pub fn eventually<T>(attempt: impl FnMut() -> Result<T>) -> Result<T> {
    eventually_within(TIMEOUT, attempt)
}

/// Like [`eventually`], with another timeout.
pub fn eventually_within<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < timeout => thread::sleep(pause(began)),
            result => return result.with_context(|| format!("timed out after {timeout:?}")),
        }
    }
}

/// Waits until `holds` returns true.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    try_until(what, || Ok(holds()))
}

/// Like [`until`], but fails at the first error of `holds`.
pub fn try_until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    eventually(|| match holds() {
        Ok(false) => Err(anyhow!("still waiting until {what}")),
        result => Ok(result.map(drop)),
    })?
}

/// Like [`until`], for asynchronous tests. Panics after the timeout.
pub async fn until_async<F: Future<Output = bool>>(what: &str, holds: impl Fn() -> F) {
    let began = Instant::now();
    while !holds().await {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(pause(began)).await;
    }
}
