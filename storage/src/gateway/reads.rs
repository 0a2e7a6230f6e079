//! Range reads from the bucket, with hedging, metrics and in-flight limits.
//!
//! Object stores have long latency tails. A request that stalls, or whose response has not started by about the 90th
//! percentile latency, is sent again, up to three times in all; the first complete response wins. Hedges draw on a
//! budget that grows with each read, so a uniformly slow store does not get every request twice.

use super::{
    circuit_breaker::CircuitBreaker,
    metrics::GatewayMetrics,
    settings::GatewaySettings,
    sparse::{Sieve, buffer_for, kept_bytes, read_file, span},
};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{Either, select},
    stream::FuturesUnordered,
};
use model::{env::Env, quota::offload, trace};
use object_store::{GetResultPayload, ObjectStore, path::Path};
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Semaphore;
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of concurrent requests for one range.
const ATTEMPTS_MAX: usize = 3;
/// Number of recent latencies kept.
const LATENCY_SAMPLES: usize = 256;
/// Minimum number of latency measurements needed to derive the hedge delay. With fewer, [`DELAY_UNKNOWN`] is assumed.
const LATENCY_SAMPLES_MIN: usize = 16;
const DELAY_UNKNOWN: Duration = Duration::from_millis(50);
/// Minimum hedge delay. Below this, network jitter alone would trigger hedges.
const DELAY_MIN: Duration = Duration::from_millis(4);
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Expected transfer rate once a response has started (50 MB/s).
const BYTES_PER_MS: u64 = 50_000;
/// Number of reads that earn one hedge (a duplicate request for a slow read). This bounds the long-term hedge rate.
const READS_PER_HEDGE: u32 = 8;
/// Maximum number of hedges (duplicate requests for slow reads) that can be saved up for a burst.
const HEDGES_SAVED_MAX: u32 = 64;
/// Minimum read concurrency, however low the store's latency.
const CONCURRENCY_MIN: usize = 16;
/// Additional read concurrency per millisecond of the store's lowest latency.
const CONCURRENCY_PER_MS: usize = 8;
/// Number of bytes that one permit stands for in the semaphore that limits in-flight bytes.
const GATE_UNIT: u64 = 4096;
/// Maximum bytes of one response that the HTTP client buffers.
const CONNECTION_BYTES: u64 = 400 << 10;

/// A reader for byte ranges of the objects in one bucket.
pub(super) struct Reads {
    env: Env,
    breaker: CircuitBreaker,
    metrics: GatewayMetrics,
    tracker: Mutex<LatencyTracker>,
    /// Limits concurrent requests, excluding hedges.
    slots: Semaphore,
    slots_max: usize,
    /// Limits in-flight bytes, in units of `GATE_UNIT`.
    gate: Semaphore,
    /// Total number of permits in `gate`.
    gate_units: u32,
    /// Set once the store has answered a read with a local file, which shows that the bucket is a directory.
    is_local: AtomicBool,
}

/// Tracks the time until responses start, and the budget for hedged requests.
struct LatencyTracker {
    /// A ring buffer of recent latencies in microseconds.
    latencies: Vec<u32>,
    next: usize,
    /// The 90th percentile latency.
    p90: Option<Duration>,
    /// The lowest recent latency in microseconds.
    fastest: Option<u32>,
    /// The budget for hedges, which are duplicate requests for slow reads. Each read adds one, and a hedge costs
    /// `READS_PER_HEDGE`.
    allowance: u32,
}

impl LatencyTracker {
    fn record(&mut self, elapsed: Duration) {
        let micros = u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX);
        match self.latencies.len() < LATENCY_SAMPLES {
            true => self.latencies.push(micros),
            false => self.latencies[self.next] = micros,
        }
        self.next = (self.next + 1) % LATENCY_SAMPLES;
        let known = self.latencies.len();
        if known == LATENCY_SAMPLES_MIN || (known > LATENCY_SAMPLES_MIN && self.next.is_multiple_of(16)) {
            let mut sorted = self.latencies.clone();
            let (_, ninth, _) = sorted.select_nth_unstable(known * 9 / 10);
            self.p90 = Some(Duration::from_micros(u64::from(*ninth)));
            self.fastest = self.latencies.iter().min().copied();
        }
    }

    fn delay(&self, bytes: u64) -> Duration {
        let flow = Duration::from_millis(bytes / BYTES_PER_MS);
        let p90 = self.p90.unwrap_or(DELAY_UNKNOWN);
        (p90 + p90 / 4 + flow).clamp(DELAY_MIN, DELAY_MAX)
    }

    /// Returns the useful read concurrency. A few reads saturate a low-latency store, and each takes tens of kilobytes.
    /// Uses the lowest latency, since the others may include queueing.
    fn concurrency(&self) -> usize {
        let wanted = |micros: u32| CONCURRENCY_MIN + micros as usize * CONCURRENCY_PER_MS / 1000;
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
            breaker: CircuitBreaker::new(env.clone(), bucket),
            env,
            metrics,
            tracker: Mutex::new(LatencyTracker {
                latencies: Vec::new(),
                next: 0,
                p90: None,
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

    /// Returns how many reads one query should keep in flight.
    pub(super) fn concurrency(&self) -> usize {
        self.tracker.lock().concurrency().min(self.slots_max)
    }

    /// Whether the circuit breaker is open.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.breaker.check().is_err()
    }

    /// Whether the bucket is known to be a directory, where requests have no latency to hide.
    pub(super) fn is_local(&self) -> bool {
        self.is_local.load(Relaxed)
    }

    /// Reads exactly `range` of an object. Fails fast if the bucket is unresponsive.
    pub(super) async fn range(&self, path: &Path, range: Range<u64>) -> Result<Bytes, object_store::Error> {
        self.runs(path, &[range]).await
    }

    /// Like [`Self::range`] for several ascending byte ranges, which are read in one request and concatenated.
    pub(super) async fn runs(&self, path: &Path, runs: &[Range<u64>]) -> Result<Bytes, object_store::Error> {
        self.breaker.check()?;
        let range = span(runs);
        let length = range.end - range.start;
        let memory = kept_bytes(runs).max(length.min(CONNECTION_BYTES));
        let units = u32::try_from(memory.div_ceil(GATE_UNIT)).unwrap_or(u32::MAX);
        // A read larger than the in-flight limit takes all permits.
        let _slot = self.slots.acquire().await;
        let _held = self.gate.acquire_many(units.min(self.gate_units)).await;
        self.metrics.fetches.inc();
        self.metrics.fetched_bytes.inc_by(length);
        let read = self.breaker.wait(path, self.hedged(path, runs, length)).await;
        read.inspect(|_| trace::bucket_read(0, length))
    }

    async fn hedged(&self, path: &Path, runs: &[Range<u64>], length: u64) -> Result<Bytes, object_store::Error> {
        let (mut delay, stall) = {
            let mut tracker = self.tracker.lock();
            tracker.earn();
            (tracker.delay(0), tracker.delay(length))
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
                may_hedge = self.tracker.lock().spend();
                if may_hedge {
                    self.metrics.hedges.inc();
                    attempts.push(self.attempt(path, runs, &progress));
                    may_hedge = attempts.len() < ATTEMPTS_MAX;
                }
                continue;
            };
            match (outcome, failure.take()) {
                (Some(Ok(bytes)), _) => return Ok(bytes),
                // Another attempt may still succeed.
                (Some(Err(error)), _) => failure = Some(error),
                (None, Some(error)) => return Err(error),
                (None, None) => return Err(failed(path, "no response")),
            }
            if failure.is_some() {
                // The object store client has already retried, so a duplicate (hedged) request would not help.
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
        let (started, range) = (self.env.clock.monotonic(), span(runs));
        trace::bucket_read(1, 0);
        let got = self.breaker.get(path, range.clone()).await?;
        self.tracker
            .lock()
            .record(self.env.clock.monotonic().saturating_sub(started));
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
            GetResultPayload::File(file, _) => {
                // The allocator keeps freed memory for each thread, so the many blocking threads do not allocate.
                let (runs, buffer) = (runs.to_vec(), buffer_for(runs));
                let read = move || read_file(&file, &runs, buffer);
                let read = offload(&*self.env.spawn, "bucket-read", read).await;
                let read = read.ok_or_else(|| failed(path, "the read was aborted"))?;
                read.map_err(|error| failed(path, error))
            }
            GetResultPayload::Stream(mut pieces) => {
                let mut sieve = Sieve::new(runs, buffer_for(runs));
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

    fn tracker() -> LatencyTracker {
        LatencyTracker {
            latencies: Vec::new(),
            next: 0,
            p90: None,
            fastest: None,
            allowance: 0,
        }
    }

    #[test]
    fn hedge_delay_tracks_p90_latency_and_ignores_outliers() {
        let mut tracker = tracker();
        assert_eq!(tracker.delay(0), DELAY_UNKNOWN + DELAY_UNKNOWN / 4);
        for number in 0..1000 {
            let ms = if number % 20 == 0 { 500 } else { 30 };
            tracker.record(Duration::from_millis(ms));
        }
        assert_eq!(tracker.delay(0), Duration::from_micros(37_500));
        assert_eq!(tracker.delay(5_000_000), Duration::from_micros(137_500));
        (0..LATENCY_SAMPLES).for_each(|_| tracker.record(Duration::from_micros(10)));
        assert_eq!(tracker.delay(0), DELAY_MIN);
        (0..LATENCY_SAMPLES).for_each(|_| tracker.record(Duration::from_secs(60)));
        assert_eq!(tracker.delay(0), DELAY_MAX);
    }

    #[test]
    fn read_concurrency_scales_with_minimum_latency() {
        let mut tracker = tracker();
        assert_eq!(tracker.concurrency(), usize::MAX, "nothing is known");
        // Simulate queueing: each read takes longer than the one before, so only the first shows the store's own
        // latency.
        (0..LATENCY_SAMPLES).for_each(|number| tracker.record(Duration::from_micros(500 + 100 * number as u64)));
        assert_eq!(tracker.concurrency(), CONCURRENCY_MIN + 4);
        (0..LATENCY_SAMPLES).for_each(|_| tracker.record(Duration::from_millis(30)));
        assert_eq!(tracker.concurrency(), CONCURRENCY_MIN + 240);
    }

    #[test]
    fn hedges_are_limited_to_one_in_eight_reads() {
        let mut tracker = tracker();
        let mut hedges = 0;
        for _ in 0..800 {
            tracker.earn();
            hedges += u32::from(tracker.spend());
        }
        assert_eq!(hedges, 100);
    }
}
