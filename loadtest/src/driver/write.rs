//! The write loop: sends a [`Workload`] over several connections, scrape by scrape, as real senders do.
//!
//! Each connection owns a share of the series and has one request in flight, so a series' samples arrive in order.
//! After a temporary failure (5xx, 429, lost connection) the same body is retried with exponential backoff, as remote
//! write requires. An [`Observer`] is notified of each request's outcome.

mod bodies;
mod connection;

use crate::{
    driver::outcome::{Outcome, Tally},
    harness::{http::Url, meter::available_memory},
    workload::{
        late::Late,
        population::Workload,
        wire::{Protocol, check_timestamps},
    },
};
use anyhow::ensure;
use connection::Connection;
use std::{
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

/// Upper bound on the compressed size of a sample in a request.
const SAMPLE_BYTES: u64 = 64;

/// The order in which a connection sends its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The order is the same in every scrape, as with Prometheus between reshardings.
    Steady,
    /// The order differs in every scrape, which is the worst case for a receiver that predicts the next series.
    Shuffled,
}

/// How bodies are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Snappy {
    /// Compress every request, as real senders do.
    Standard,
    /// Compress once and overwrite values and timestamps for each scrape, which is cheaper for the generator.
    Patched,
}

/// The parameters of a write run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// URL of the write endpoint.
    pub url: Url,
    /// Headers on every request (tenant, credentials).
    pub headers: Vec<(String, String)>,
    /// Scrapes to send.
    pub scrapes: u64,
    /// Timestamp of scrape 0 in milliseconds.
    pub start: i64,
    /// Milliseconds between scrapes.
    pub step: i64,
    /// Maximum samples per request.
    pub batch: usize,
    /// Samples per series in one request, as sent by a client that is catching up.
    pub samples_each: usize,
    /// Connections, each with its own share of the series.
    pub connections: usize,
    /// Target rate in samples per second over all connections; `None` sends as fast as the server responds.
    pub rate: Option<f64>,
    /// Order of the series.
    pub order: Order,
    /// Additional out-of-order samples, if any.
    pub late: Option<Late>,
    /// Name of the tenant header, for multi-tenant workloads.
    pub tenant_header: String,
    /// Remote write version.
    pub protocol: Protocol,
    /// How bodies are compressed.
    pub snappy: Snappy,
    /// Maximum retries per request.
    pub retries: u32,
    /// Maximum delay before a retry.
    pub backoff_max: Duration,
    /// Timeout for connecting and for each read or write.
    pub timeout: Duration,
}

impl Plan {
    /// Returns the benchmark defaults: 200 scrapes 15 s apart ending at `now`, 2,000 samples per request, four
    /// connections, no rate limit, and remote write 1.0 in steady order.
    pub fn new(url: Url, now: i64) -> Self {
        let (scrapes, step) = (200, 15_000);
        Self {
            url,
            headers: Vec::new(),
            scrapes,
            start: last_scrapes_start(now, scrapes, step),
            step,
            batch: 2_000,
            samples_each: 1,
            connections: 4,
            rate: None,
            order: Order::Steady,
            late: None,
            tenant_header: "THANOS-TENANT".to_owned(),
            protocol: Protocol::V1,
            snappy: Snappy::Standard,
            retries: 10,
            backoff_max: Duration::from_secs(5),
            timeout: Duration::from_secs(30),
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.step > 0, "the step between scrapes must be positive");
        ensure!(
            self.batch > 0 && self.connections > 0,
            "batch and connections must be at least 1"
        );
        ensure!(
            (1..=self.batch).contains(&self.samples_each),
            "samples per series ({}) must be between 1 and the batch ({})",
            self.samples_each,
            self.batch
        );
        ensure!(self.rate.is_none_or(|rate| rate > 0.0), "the rate must be positive");
        ensure!(
            self.late
                .is_none_or(|late| (0.0..=1.0).contains(&late.share) && late.age_max > 0),
            "late samples are a share of the series, from 0 to 100 %, and at least 1 ms late"
        );
        check_timestamps(
            self.start,
            self.start.saturating_add(self.step.saturating_mul(self.scrapes as i64)),
        )
    }
}

/// Returns a start time that puts the last scrape just before `now`. It is 7 ms past a multiple of the step, so that no
/// sample falls on the boundary of a query range, which Prometheus versions treat differently.
pub fn last_scrapes_start(now: i64, scrapes: u64, step: i64) -> i64 {
    (now / step - scrapes as i64) * step + 7
}

/// Like [`last_scrapes_start`], but earlier if that keeps all scrapes in one two-hour block range, so that a benchmark
/// always produces one block.
pub fn one_window_start(now: i64, scrapes: u64, step: i64) -> i64 {
    const WINDOW_MS: i64 = 2 * 60 * 60 * 1000;
    let start = last_scrapes_start(now, scrapes, step);
    let span = scrapes as i64 * step;
    let into_window = (start + span).rem_euclid(WINDOW_MS);
    if span > WINDOW_MS || into_window >= span {
        start
    } else {
        last_scrapes_start(now - into_window, scrapes, step)
    }
}

/// The contents of a request as reported to an observer: a set of series in consecutive scrapes.
pub struct Part<'a> {
    /// The workload's numbers of the series in the request.
    pub series: &'a [usize],
    /// First scrape in the request.
    pub first_scrape: u64,
    /// Number of scrapes in the request.
    pub scrapes: u64,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// 2xx: the server stored the samples.
    Acknowledged,
    /// Permanently rejected; the server may have stored some of the samples.
    Refused,
    /// Abandoned after temporary errors; the server may or may not have the samples.
    Unknown,
}

/// Receives the outcome of each request. Called from several threads, each with its own series.
pub trait Observer: Sync {
    /// Called before the first attempt to send a request.
    fn sending(&self, part: &Part<'_>);

    /// Called with a request's final outcome.
    fn ended(&self, part: &Part<'_>, ending: Ending);
}

/// The no-op observer.
impl Observer for () {
    fn sending(&self, _part: &Part<'_>) {}

    fn ended(&self, _part: &Part<'_>, _ending: Ending) {}
}

/// Sends `workload` according to `plan` until it is done or `stop` is set. `progress` is called with the sample count
/// of each completed request.
pub fn write<W: Workload>(
    plan: &Plan,
    workload: &W,
    observer: &dyn Observer,
    stop: &AtomicBool,
    progress: &(dyn Fn(u64) + Sync),
) -> anyhow::Result<Outcome> {
    Ok(Writing::new(plan, workload, observer, stop, progress)?.go())
}

/// A prepared write run that has not started.
pub struct Writing<'a, W> {
    connections: Vec<Connection<'a, W>>,
}

impl<'a, W: Workload> Writing<'a, W> {
    /// Prepares a run. The arguments are those of [`write()`].
    pub fn new(
        plan: &'a Plan,
        workload: &'a W,
        observer: &'a dyn Observer,
        stop: &'a AtomicBool,
        progress: &'a (dyn Fn(u64) + Sync),
    ) -> anyhow::Result<Self> {
        plan.check()?;
        let connections =
            (0..plan.connections).map(|number| Connection::new(plan, workload, number, observer, stop, progress));
        Ok(Self {
            connections: connections.collect(),
        })
    }

    /// Builds all requests in advance, so that the generator does not compete with the server for CPU during the run.
    /// Returns `false` and does nothing if they would need more than half of the available memory; each request is then
    /// built when it is due.
    pub fn make_ahead(&mut self) -> anyhow::Result<bool> {
        let samples = self.connections.iter().map(Connection::samples).sum::<u64>();
        if samples * SAMPLE_BYTES > (available_memory()? + bodies::pooled_bytes()) / 2 {
            return Ok(false);
        }
        thread::scope(|scope| {
            for connection in &mut self.connections {
                scope.spawn(|| connection.make_ahead());
            }
        });
        Ok(true)
    }

    /// Sends all requests.
    pub fn go(self) -> Outcome {
        let started = Instant::now();
        self.count(started).outcome(started.elapsed())
    }

    /// Like [`Self::go`], but returns the raw counters so that callers can combine several runs.
    pub(crate) fn count(self, started: Instant) -> Tally {
        let tallies: Vec<Tally> = thread::scope(|scope| {
            let run = |connection: Connection<'a, W>| scope.spawn(move || connection.run(started));
            let threads: Vec<_> = self.connections.into_iter().map(run).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a connection's thread does not panic"))
                .collect()
        });
        let mut total = Tally::new();
        for tally in tallies {
            total.join(tally);
        }
        total
    }
}

/// Returns the name of a tenant as sent in the tenant header.
pub fn tenant_name(number: usize) -> String {
    format!("tenant-{number:05}")
}

#[cfg(test)]
mod tests;
