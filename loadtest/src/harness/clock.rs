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

/// The wall clock of servers that run under libfaketime: a file with their offset from the real time.
pub struct ShiftedClock(std::path::PathBuf);

impl ShiftedClock {
    /// Creates a clock that is kept in `file`. Set it before a server starts.
    pub fn new(file: std::path::PathBuf) -> Self {
        Self(file)
    }

    /// Sets the clock to `time` in milliseconds. Servers notice that within a second.
    pub fn set(&self, time: i64) -> anyhow::Result<()> {
        let temporary = self.0.with_extension("new");
        std::fs::write(&temporary, format!("{:+}\n", (time - now_ms()) / 1000))?;
        Ok(std::fs::rename(temporary, &self.0)?)
    }

    /// Returns the environment of a server that uses this clock.
    pub fn environment(&self) -> anyhow::Result<Vec<(String, String)>> {
        let library = format!(
            "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
            std::env::consts::ARCH
        );
        anyhow::ensure!(
            std::path::Path::new(&library).exists(),
            "{library} is missing: install Debian's libfaketime"
        );
        let variables = [
            ("LD_PRELOAD", &*library),
            ("FAKETIME_TIMESTAMP_FILE", &self.0.to_string_lossy()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ];
        Ok(variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into())
    }
}
