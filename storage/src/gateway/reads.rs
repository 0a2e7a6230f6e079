//! Reading a range of an object: hedged, counted, and with a bound on what is in flight.
//!
//! Object stores answer most requests fast and a few of them very late. A request whose response starts later than nine of ten did,
//! or stalls, is sent a second time, and a third; the first complete response wins. Hedges are paid from an allowance that grows with
//! every read, so a store that is slow as a whole is not asked twice for everything.

use super::{
    circuit_breaker::Patience,
    metrics::GatewayMetrics,
    settings::GatewaySettings,
    sparse::{Sieve, kept_bytes, read_file, span},
};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{Either, select},
    stream::FuturesUnordered,
};
use model::{env::Env, quota::offload, trace};
use object_store::{GetResultPayload, ObjectStore, path::Path};
use parking_lot::Mutex;
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Semaphore;

/// Requests for the same range at the same time, at most.
const ATTEMPTS_MAX: usize = 3;
/// Latencies remembered.
const REMEMBERED: usize = 256;
/// As long as fewer are known, the delay is [`DELAY_UNKNOWN`].
const KNOWN_MIN: usize = 16;
const DELAY_UNKNOWN: Duration = Duration::from_millis(50);
/// Hedges come no sooner: below, the network's own jitter would set them off.
const DELAY_MIN: Duration = Duration::from_millis(4);
const DELAY_MAX: Duration = Duration::from_secs(2);
/// So many bytes per millisecond are expected once an answer flows (50 MB/s).
const BYTES_PER_MS: u64 = 50_000;
/// A hedge costs as much as this many reads bring in: at most one read in eight is hedged in the long run.
const READS_PER_HEDGE: u32 = 8;
/// Hedges that may come at once after a quiet time.
const HEDGES_SAVED_MAX: u32 = 64;
/// Reads under way at the same time, at least, however near the store is.
const AT_ONCE_MIN: usize = 16;
/// So many more for each millisecond that the fastest answer takes.
const AT_ONCE_PER_MS: usize = 8;
/// The unit of the bound on bytes in flight.
const GATE_UNIT: u64 = 4096;
/// The most that the HTTP client buffers of one response.
const CONNECTION_BYTES: u64 = 400 << 10;

/// Reads ranges of one bucket.
pub(super) struct Reads {
    env: Env,
    patience: Patience,
    metrics: GatewayMetrics,
    pace: Mutex<Pace>,
    /// Requests at the same time, hedges not counted.
    slots: Semaphore,
    slots_max: usize,
    /// Bytes on their way.
    gate: Semaphore,
    /// What the gate holds when nothing is in flight.
    gate_units: u32,
    /// Set once a response was a local file.
    is_local: AtomicBool,
}

/// How long responses take to start, and what may be spent on hedges.
struct Pace {
    /// Latencies in microseconds, the newest over the oldest.
    latencies: Vec<u32>,
    next: usize,
    /// The latency that nine of ten reads stay below.
    usual: Option<Duration>,
    /// That of the fastest read remembered, in microseconds.
    fastest: Option<u32>,
    /// In eighths of a hedge.
    allowance: u32,
}

impl Pace {
    fn note(&mut self, took: Duration) {
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        match self.latencies.len() < REMEMBERED {
            true => self.latencies.push(micros),
            false => self.latencies[self.next] = micros,
        }
        self.next = (self.next + 1) % REMEMBERED;
        let known = self.latencies.len();
        if known == KNOWN_MIN || (known > KNOWN_MIN && self.next.is_multiple_of(16)) {
            let mut sorted = self.latencies.clone();
            let (_, ninth, _) = sorted.select_nth_unstable(known * 9 / 10);
            self.usual = Some(Duration::from_micros(u64::from(*ninth)));
            self.fastest = self.latencies.iter().min().copied();
        }
    }

    fn delay(&self, bytes: u64) -> Duration {
        let flow = Duration::from_millis(bytes / BYTES_PER_MS);
        let usual = self.usual.unwrap_or(DELAY_UNKNOWN);
        (usual + usual / 4 + flow).clamp(DELAY_MIN, DELAY_MAX)
    }

    /// How many reads are worth having under way. A store that is near is kept busy by a few, and each takes tens of kilobytes. The
    /// fastest answer tells how near it is: others may have waited for each other.
    fn at_once(&self) -> usize {
        let wanted = |micros: u32| AT_ONCE_MIN + micros as usize * AT_ONCE_PER_MS / 1000;
        self.fastest.map_or(usize::MAX, wanted)
    }

    fn earn(&mut self) {
        self.allowance = (self.allowance + 1).min(HEDGES_SAVED_MAX * READS_PER_HEDGE);
    }

    fn spend(&mut self) -> bool {
        let left = self.allowance.checked_sub(READS_PER_HEDGE);
        self.allowance = left.unwrap_or(self.allowance);
        left.is_some()
    }
}

impl Reads {
    pub(super) fn new(
        env: Env,
        bucket: Arc<dyn ObjectStore>,
        metrics: GatewayMetrics,
        settings: &GatewaySettings,
    ) -> Self {
        let gate_units = settings.in_flight_bytes_max / GATE_UNIT;
        let gate_units = u32::try_from(gate_units).unwrap_or(u32::MAX >> 4).max(1);
        Self {
            patience: Patience::new(env.clone(), bucket),
            env,
            metrics,
            pace: Mutex::new(Pace {
                latencies: Vec::new(),
                next: 0,
                usual: None,
                fastest: None,
                allowance: HEDGES_SAVED_MAX * READS_PER_HEDGE / 2,
            }),
            slots: Semaphore::new(settings.fetches_in_flight.max(1)),
            slots_max: settings.fetches_in_flight.max(1),
            gate: Semaphore::new(gate_units as usize),
            gate_units,
            is_local: AtomicBool::new(false),
        }
    }

    /// How many reads one query should have under way.
    pub(super) fn at_once(&self) -> usize {
        self.pace.lock().at_once().min(self.slots_max)
    }

    /// Whether the circuit breaker is open.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.patience.check().is_err()
    }

    /// Whether the bucket is known to be a directory, where requests have no latency to hide.
    pub(super) fn is_local(&self) -> bool {
        self.is_local.load(Relaxed)
    }

    /// Reads `range` of an object; gives exactly so many bytes, or an error, which comes soon when the bucket does not answer.
    pub(super) async fn range(&self, path: &Path, range: Range<u64>) -> Result<Bytes, object_store::Error> {
        self.runs(path, &[range]).await
    }

    /// Like [`Self::range`] for several ascending runs, which are read in one request and concatenated.
    pub(super) async fn runs(&self, path: &Path, runs: &[Range<u64>]) -> Result<Bytes, object_store::Error> {
        self.patience.check()?;
        let range = span(runs);
        let length = range.end - range.start;
        let memory = kept_bytes(runs).max(length.min(CONNECTION_BYTES));
        let units = u32::try_from(memory.div_ceil(GATE_UNIT)).unwrap_or(u32::MAX);
        // A range larger than all that may be in flight has the gate to itself.
        let _slot = self.slots.acquire().await;
        let _held = self.gate.acquire_many(units.min(self.gate_units)).await;
        self.metrics.fetches.inc();
        self.metrics.fetched_bytes.inc_by(length);
        let read = self.patience.wait(path, self.hedged(path, runs, length)).await;
        read.inspect(|_| trace::bucket_read(0, length))
    }

    async fn hedged(&self, path: &Path, runs: &[Range<u64>], length: u64) -> Result<Bytes, object_store::Error> {
        let (mut delay, stall) = {
            let mut pace = self.pace.lock();
            pace.earn();
            (pace.delay(0), pace.delay(length))
        };
        let (progress, mut seen) = (AtomicU64::new(0), 0);
        let mut attempts = FuturesUnordered::new();
        attempts.push(self.attempt(path, runs, &progress));
        let mut may_hedge = true;
        let mut failure = None;
        loop {
            let outcome = match may_hedge {
                true => match select(attempts.next(), self.env.clock.sleep(delay)).await {
                    Either::Left((outcome, _)) => Some(outcome),
                    Either::Right(_) if progress.load(Relaxed) == seen => None,
                    Either::Right(_) => {
                        (seen, delay) = (progress.load(Relaxed), stall);
                        continue;
                    }
                },
                false => Some(attempts.next().await),
            };
            let Some(outcome) = outcome else {
                may_hedge = self.pace.lock().spend();
                if may_hedge {
                    self.metrics.hedges.inc();
                    attempts.push(self.attempt(path, runs, &progress));
                    may_hedge = attempts.len() < ATTEMPTS_MAX;
                }
                continue;
            };
            match (outcome, failure.take()) {
                (Some(Ok(bytes)), _) => return Ok(bytes),
                // Another attempt may still bring it.
                (Some(Err(error)), _) => failure = Some(error),
                (None, Some(error)) => return Err(error),
                (None, None) => return Err(failed(path, "no response")),
            }
            if failure.is_some() {
                // The store has tried again by itself; a hedge would not help now.
                may_hedge = false;
            }
        }
    }

    /// Sends one request, and increments `progress` for each piece of the response.
    async fn attempt(
        &self,
        path: &Path,
        runs: &[Range<u64>],
        progress: &AtomicU64,
    ) -> Result<Bytes, object_store::Error> {
        let (begun, range) = (self.env.clock.monotonic(), span(runs));
        trace::bucket_read(1, 0);
        let got = self.patience.get(path, range.clone()).await?;
        self.pace.lock().note(self.env.clock.monotonic().saturating_sub(begun));
        progress.fetch_add(1, Relaxed);
        let check = |end: u64| match end == range.end {
            true => Ok(()),
            false => {
                let (received, length) = (end.saturating_sub(range.start), range.end - range.start);
                Err(failed(path, format!("received {received} bytes instead of {length}")))
            }
        };
        check(got.range.end)?;
        if matches!(got.payload, GetResultPayload::File(..)) {
            self.is_local.store(true, Relaxed);
        }
        match got.payload {
            GetResultPayload::File(..) if runs.len() == 1 => got.bytes().await,
            GetResultPayload::File(file, _) => {
                let runs = runs.to_vec();
                let read = offload(&*self.env.spawn, "bucket-read", move || read_file(&file, &runs)).await;
                let read = read.ok_or_else(|| failed(path, "the read was aborted"))?;
                read.map_err(|error| failed(path, error))
            }
            GetResultPayload::Stream(mut pieces) => {
                let mut sieve = Sieve::new(runs);
                while sieve.position() <= range.end
                    && let Some(piece) = pieces.try_next().await?
                {
                    progress.fetch_add(1, Relaxed);
                    sieve.push(&piece);
                }
                check(sieve.position()).map(|()| sieve.finish())
            }
        }
    }
}

fn failed(path: &Path, reason: impl std::fmt::Display) -> object_store::Error {
    object_store::Error::Generic {
        store: "bucket",
        source: format!("{path}: {reason}").into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace() -> Pace {
        Pace {
            latencies: Vec::new(),
            next: 0,
            usual: None,
            fastest: None,
            allowance: 0,
        }
    }

    #[test]
    fn the_delay_follows_what_is_usual_and_not_what_is_rare() {
        let mut pace = pace();
        assert_eq!(pace.delay(0), DELAY_UNKNOWN + DELAY_UNKNOWN / 4);
        for number in 0..1000 {
            let ms = if number % 20 == 0 { 500 } else { 30 };
            pace.note(Duration::from_millis(ms));
        }
        assert_eq!(pace.delay(0), Duration::from_micros(37_500));
        assert_eq!(pace.delay(5_000_000), Duration::from_micros(137_500));
        (0..REMEMBERED).for_each(|_| pace.note(Duration::from_micros(10)));
        assert_eq!(pace.delay(0), DELAY_MIN);
        (0..REMEMBERED).for_each(|_| pace.note(Duration::from_secs(60)));
        assert_eq!(pace.delay(0), DELAY_MAX);
    }

    #[test]
    fn a_near_store_is_asked_for_less_at_once() {
        let mut pace = pace();
        assert_eq!(pace.at_once(), usize::MAX, "nothing is known");
        // The others waited for each other.
        (0..REMEMBERED).for_each(|number| pace.note(Duration::from_micros(500 + 100 * number as u64)));
        assert_eq!(pace.at_once(), AT_ONCE_MIN + 4);
        (0..REMEMBERED).for_each(|_| pace.note(Duration::from_millis(30)));
        assert_eq!(pace.at_once(), AT_ONCE_MIN + 240);
    }

    #[test]
    fn hedges_are_paid_for() {
        let mut pace = pace();
        let mut hedges = 0;
        for _ in 0..800 {
            pace.earn();
            hedges += u32::from(pace.spend());
        }
        assert_eq!(hedges, 100);
    }
}
