//! The write loop: pushes a [`Workload`] through several connections, scrape after scrape, as real senders do.
//!
//! Each connection owns a part of the series, so the samples of a series always travel in order, and has one request in
//! flight. A request that fails in a way that may pass (5xx, 429, connection lost) is sent again with the same body, with
//! growing pauses, as the remote write protocol asks. Whoever needs to know the fate of each sample gives an
//! [`Observer`].

mod bodies;
mod lane;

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
use lane::Lane;
use std::{
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

/// What a sample takes in a request at most, compressed.
const SAMPLE_BYTES: u64 = 64;

/// In which order a connection sends its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The same in every scrape, as Prometheus does between reshardings.
    Steady,
    /// Another one in every scrape: the worst case for a receiver that predicts.
    Shuffled,
}

/// How bodies are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Snappy {
    /// Anew for each scrape, as senders do.
    Standard,
    /// Once, with values and timestamps overwritten for each scrape: costs the generator little.
    Patched,
}

/// What to send and how.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Where to; the path is that of the write endpoint.
    pub url: Url,
    /// Headers on every request (tenant, credentials).
    pub headers: Vec<(String, String)>,
    /// Scrapes to send.
    pub scrapes: u64,
    /// Timestamp of scrape 0 in milliseconds.
    pub start: i64,
    /// Milliseconds between scrapes.
    pub step: i64,
    /// Samples per request at most.
    pub batch: usize,
    /// Scrapes that travel in one request (a sender that catches up sends several samples per series).
    pub samples_each: usize,
    /// Connections, each with its own share of the series.
    pub connections: usize,
    /// Samples per second over all connections; `None` sends as fast as answers come.
    pub rate: Option<f64>,
    /// Order of the series.
    pub order: Order,
    /// Samples that arrive long after those around them.
    pub late: Option<Late>,
    /// Header that carries the tenant of a workload with several.
    pub tenant_header: String,
    /// Message type.
    pub protocol: Protocol,
    /// How bodies are compressed.
    pub snappy: Snappy,
    /// How often a request is sent again before its samples are given up.
    pub retries: u32,
    /// Longest pause before sending again.
    pub backoff_max: Duration,
    /// Bound for connecting and for each wait for an answer.
    pub timeout: Duration,
}

impl Plan {
    /// A plan with the defaults of a benchmark: 200 scrapes every 15 s up to now, 2,000 samples per request, four
    /// connections, as fast as possible, 1.0 messages in steady order.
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

/// Start such that the last of `scrapes` lies just before `now`. It is 7 ms past a multiple of the step, so that no
/// sample falls on the edge of a query's window, where versions of Prometheus differ.
pub fn last_scrapes_start(now: i64, scrapes: u64, step: i64) -> i64 {
    (now / step - scrapes as i64) * step + 7
}

/// Like [`last_scrapes_start`], but earlier if that keeps all scrapes inside one two-hour window: a benchmark then makes
/// one block whenever it runs.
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

/// A request, as its observer sees it: these series, each with the scrapes from `first_scrape` on.
pub struct Part<'a> {
    /// Numbers of the series.
    pub series: &'a [usize],
    /// First scrape in the request.
    pub first_scrape: u64,
    /// Number of scrapes in the request.
    pub scrapes: u64,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// 2xx: the server promised to keep it.
    Acknowledged,
    /// The server said that it will never take all of it; what part it took is not known.
    Refused,
    /// Given up after errors that might have passed; the server may hold it or not.
    Unknown,
}

/// Learns the fate of each sample. Called by several threads, each for its own series.
pub trait Observer: Sync {
    /// The request is about to leave for the first time.
    fn sending(&self, part: &Part<'_>);

    /// Nothing more will happen to the request.
    fn ended(&self, part: &Part<'_>, ending: Ending);
}

/// The observer that looks away.
impl Observer for () {
    fn sending(&self, _part: &Part<'_>) {}

    fn ended(&self, _part: &Part<'_>, _ending: Ending) {}
}

/// Sends `workload` as `plan` says until it is done or `stop` is set. `progress` hears the number of samples of each
/// request that ended.
pub fn write<W: Workload>(
    plan: &Plan,
    workload: &W,
    observer: &dyn Observer,
    stop: &AtomicBool,
    progress: &(dyn Fn(u64) + Sync),
) -> anyhow::Result<Outcome> {
    Ok(Writing::new(plan, workload, observer, stop, progress)?.go())
}

/// A run of the write loop that has not begun.
pub struct Writing<'a, W> {
    lanes: Vec<Lane<'a, W>>,
}

impl<'a, W: Workload> Writing<'a, W> {
    /// As for [`write`].
    pub fn new(
        plan: &'a Plan,
        workload: &'a W,
        observer: &'a dyn Observer,
        stop: &'a AtomicBool,
        progress: &'a (dyn Fn(u64) + Sync),
    ) -> anyhow::Result<Self> {
        plan.check()?;
        let lanes = (0..plan.connections).map(|lane| Lane::new(plan, workload, lane, observer, stop, progress));
        Ok(Self { lanes: lanes.collect() })
    }

    /// Makes all requests, so that nothing is left but to send them. A server beside the generator is then measured alone, where the
    /// threads of a core would slow each other down. `false`, and nothing done, when they would take more than half of the
    /// memory that is free; then each is made when it is due.
    pub fn make_ahead(&mut self) -> anyhow::Result<bool> {
        let samples = self.lanes.iter().map(Lane::samples).sum::<u64>();
        if samples * SAMPLE_BYTES > (available_memory()? + bodies::spare_bytes()) / 2 {
            return Ok(false);
        }
        thread::scope(|scope| {
            for lane in &mut self.lanes {
                scope.spawn(|| lane.make_ahead());
            }
        });
        Ok(true)
    }

    /// Sends everything.
    pub fn go(self) -> Outcome {
        let started = Instant::now();
        self.count(started).outcome(started.elapsed())
    }

    /// The same, for whoever puts several runs together.
    pub(crate) fn count(self, started: Instant) -> Tally {
        let tallies: Vec<Tally> = thread::scope(|scope| {
            let run = |lane: Lane<'a, W>| scope.spawn(move || lane.run(started));
            let threads: Vec<_> = self.lanes.into_iter().map(run).collect();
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

/// What a tenant is called on the wire.
pub fn tenant_name(number: usize) -> String {
    format!("tenant-{number:05}")
}

#[cfg(test)]
mod tests;
