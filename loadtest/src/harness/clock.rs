//! Wall-clock time and run identifiers.

use anyhow::Context;
use std::{
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

/// Milliseconds since the epoch.
pub fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as i64)
}

/// Returns today's UTC date, by running `date`.
pub fn today() -> anyhow::Result<String> {
    let output = Command::new("date")
        .args(["-u", "+%Y-%m-%d"])
        .output()
        .context("run date")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns a unique name for a run.
pub fn run_name() -> String {
    format!("{}-{}", now_ms(), std::process::id())
}
