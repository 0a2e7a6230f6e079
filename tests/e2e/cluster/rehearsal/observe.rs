//! Waits for conditions, reads metrics, and reports progress and failures.

use anyhow::{Context, Result, ensure};
use loadtest::harness::{clock::now_ms, process::Server, wait::eventually_within};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

/// Timeout for every wait.
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);

const POLL: Duration = Duration::from_millis(250);

/// Retries `attempt` until it succeeds.
pub(super) fn until<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    eventually_within(TIMEOUT, attempt).with_context(|| format!("waited until {what}"))
}

/// Fails with every error of `results`.
pub(super) fn all(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = results.into_iter().filter_map(Result::err);
    let errors = Vec::from_iter(errors.map(|error| format!("{error:#}")));
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// The time of day in UTC, as the logs show it.
pub(super) fn time_of_day() -> String {
    let now = now_ms() % 86_400_000;
    let (hours, minutes, seconds) = (now / 3_600_000, now / 60_000 % 60, now / 1000 % 60);
    format!("{hours:02}:{minutes:02}:{seconds:02}.{:03}", now % 1000)
}

/// Runs a step of the rehearsal, and prints when it began and how long it took.
pub(super) fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let (time, started) = (time_of_day(), Instant::now());
    let result = work().with_context(|| name.to_owned());
    println!("{time} {name}: {:.1?}", started.elapsed());
    result
}

/// Ends the threads of the run.
#[derive(Default)]
pub(super) struct Stop(AtomicBool);

impl Stop {
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Runs `work`, and sets the stop flag when `work` returns or panics.
    pub(super) fn after<T>(&self, work: impl FnOnce() -> T) -> T {
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        self.0.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Sleeps until `deadline`, or until the stop flag is set.
    pub(super) fn pause(&self, deadline: Instant) {
        while !self.is_set() && Instant::now() < deadline {
            thread::sleep(POLL.min(deadline.saturating_duration_since(Instant::now())));
        }
    }
}

/// A server's `/metrics` page.
pub(super) struct Metrics(String);

impl Metrics {
    pub(super) fn of(server: &Server) -> Result<Self> {
        let response = server.api().get("/metrics")?;
        ensure!(response.status == 200, "/metrics: {}", response.text());
        Ok(Self(response.text()))
    }

    /// The sum of the series that begin with `name`, which may include labels. Fails if there is none.
    pub(super) fn sum(&self, name: &str) -> Result<f64> {
        let rests = self.0.lines().filter_map(|line| line.strip_prefix(name));
        let rests = rests.filter(|rest| rest.starts_with([' ', '{']));
        let values = rests.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
        values
            .reduce(|sum, value| sum + value)
            .with_context(|| format!("there is no metric {name}"))
    }
}

/// Returns a server's metrics about refusals, and its last warnings and errors.
pub(super) fn diagnose(server: &Server) -> String {
    let has_any = |line: &str, words: &str| words.split(' ').any(|word| line.contains(word));
    let page = Metrics::of(server).map(|page| page.0).unwrap_or_default();
    let metrics = page
        .lines()
        .filter(|line| line.starts_with("narthex_") && !line.ends_with(" 0"))
        .filter(|line| {
            has_any(
                line,
                "series_refused refusals rejected denied substitutes tenant_active_series",
            )
        });
    let log = server.log();
    let problems = log.lines().filter(|line| has_any(line, "WARN ERROR =warn =error"));
    let problems = problems.filter(|line| !line.contains("Skipping resharding"));
    let problems = Vec::from_iter(problems.map(|line| &line[..line.floor_char_boundary(600)]));
    let lines = Vec::from_iter(metrics.chain(problems[problems.len().saturating_sub(3)..].iter().copied()));
    format!("--- {}\n{}", server.launch().log.display(), lines.join("\n"))
}
