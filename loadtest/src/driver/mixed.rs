//! Measures how concurrent reads and writes affect each other's latency.
//!
//! A server gets writes at half its capacity, then queries at a fixed rate, then both in alternating phases, and finally
//! writes during a block cut.

use crate::{
    driver::{
        outcome::Latency,
        query::QueryClient,
        write::{Plan, Writing, one_window_start},
    },
    harness::clock::now_ms,
    workload::{fleet::Fleet, population::Workload},
};
use anyhow::ensure;
use hdrhistogram::Histogram;
use serde::Serialize;
use std::{
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

/// Queries per second: roughly ten users with open dashboards.
pub const QUERIES_PER_SECOND: f64 = 10.0;

/// Each phase is split into this many interleaved rounds, so that periodic server work, such as a checkpoint, does not
/// always fall into one phase. Odd, so that there is a median round.
const ROUNDS: usize = 5;

/// The maximum pause before the first round. The pause lasts as long as one measurement phase, up to this limit.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Time range reserved after the preceding load for the samples written here, which must be neither in the future nor
/// too old.
const ROOM_MS: i64 = 3_600_000;

/// The maximum interval between scrape timestamps. It is small, so that the scrapes sent in a minute at millions of
/// samples per second span less than `ROOM_MS`.
const STEP_MAX_MS: i64 = 1_000;

/// Moves a plan back in time to leave room for the samples that [`mixed`] writes. If the plan spans at most an hour,
/// all samples fall into one two-hour block range. Crossing into the next range would start a chunk in every series and
/// slow down one phase of the measurement.
pub fn with_room(plan: Plan) -> Plan {
    let step = plan.step.min(STEP_MAX_MS);
    let scrapes = plan.scrapes + (ROOM_MS / step) as u64;
    Plan {
        step,
        start: one_window_start(now_ms(), scrapes, step),
        ..plan
    }
}

/// Write and query latencies, alone and concurrent.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Mixed {
    /// The write rate in samples per second.
    pub rate: f64,
    /// Acknowledgement latency without queries.
    pub acks_alone: Latency,
    /// Acknowledgement latency during queries.
    pub acks_together: Latency,
    /// The median over rounds of the p99 acknowledgement latency, without and with queries. One disk stall can dominate
    /// the overall p99, but rarely affects most rounds.
    pub acks_usual: [f64; 2],
    /// Acknowledgement latency during a flush to the long-term format.
    pub acks_through_flush: Latency,
    /// Query latency without writes.
    pub answers_alone: Latency,
    /// Query latency during writes.
    pub answers_together: Latency,
}

/// Runs each phase for about `time`. `plan` describes the run that just ended; new samples are written after its last
/// scrape, so queries always read the same data. `flush` flushes the server to its long-term format.
pub fn mixed(
    query_client: &QueryClient,
    plan: &Plan,
    fleet: &Fleet,
    rate: f64,
    time: Duration,
    flush: &(dyn Fn() -> anyhow::Result<()> + Sync),
) -> anyhow::Result<Mixed> {
    let scrapes = (rate * time.as_secs_f64() / fleet.series() as f64).ceil() as u64;
    let scrapes = scrapes.min((ROOM_MS / plan.step / 3).max(1) as u64);
    let (round, round_scrapes) = (time / ROUNDS as u32, scrapes.div_ceil(ROUNDS as u64));
    let stop = AtomicBool::new(false);
    let mut begun = plan.scrapes;
    let mut part = |scrapes: u64| {
        let start = plan.start + begun as i64 * plan.step;
        begun += scrapes;
        Plan {
            start,
            scrapes,
            rate: Some(rate),
            late: None,
            ..plan.clone()
        }
    };
    let run_queries = || query_client.pace(QUERIES_PER_SECOND, round, &stop);
    let [
        mut acks_alone,
        mut acks_together,
        mut answers_alone,
        mut answers_together,
    ] = [(); 4].map(|()| Vec::with_capacity(ROUNDS));
    // Reclaiming the previous server's memory and files can stall a virtual machine's disk for up to 30 s. Without a
    // pause, this would always hit the first round of writes without queries and bias the comparison.
    thread::sleep(time.min(PAUSE_MAX));
    for _ in 0..ROUNDS {
        let (acks, ()) = write_during(&part(round_scrapes), fleet, &stop, || ())?;
        acks_alone.push(acks);
        answers_alone.push(run_queries()?);
        let (acks, latencies) = write_during(&part(round_scrapes), fleet, &stop, run_queries)?;
        acks_together.push(acks);
        answers_together.push(latencies?);
    }
    let (acks_through_flush, flushed) = write_during(&part(scrapes), fleet, &stop, || {
        // Wait until the writes have started.
        thread::sleep(time / 10);
        flush()
    })?;
    flushed?;
    Ok(Mixed {
        rate,
        acks_alone: overall(&acks_alone),
        acks_together: overall(&acks_together),
        acks_usual: [median_p99(&acks_alone), median_p99(&acks_together)],
        acks_through_flush: Latency::of(&acks_through_flush),
        answers_alone: overall(&answers_alone),
        answers_together: overall(&answers_together),
    })
}

/// Returns the latency over all rounds combined.
fn overall(rounds: &[Histogram<u64>]) -> Latency {
    let mut all = Histogram::new(3).expect("three digits are a valid precision");
    for round in rounds {
        all.add(round).expect("the histogram grows as needed");
    }
    Latency::of(&all)
}

/// Returns the median of the rounds' 99th percentiles.
fn median_p99(rounds: &[Histogram<u64>]) -> f64 {
    let mut each: Vec<f64> = rounds.iter().map(|round| Latency::of(round).p99).collect();
    each.sort_by(f64::total_cmp);
    each[each.len() / 2]
}

/// Writes `part` while running `other`. Returns the acknowledgement latencies in microseconds and the result of
/// `other`.
fn write_during<T: Send>(
    part: &Plan,
    fleet: &Fleet,
    stop: &AtomicBool,
    other: impl FnOnce() -> T + Send,
) -> anyhow::Result<(Histogram<u64>, T)> {
    let mut writing = Writing::new(part, fleet, &(), stop, &|_| ())?;
    // Build the requests before timing starts, if memory allows, so that generator delays do not count as server
    // latency.
    writing.make_ahead()?;
    let (tally, other) = thread::scope(|scope| {
        let other = scope.spawn(other);
        let tally = writing.count(Instant::now());
        (tally, other.join().expect("what is done beside does not panic"))
    });
    ensure!(
        tally.refused == 0 && tally.unknown == 0,
        "samples were not accepted: {:?}",
        tally.errors
    );
    Ok((tally.acks, other))
}

impl std::fmt::Display for Mixed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.0} samples and {QUERIES_PER_SECOND} queries per second: acks p99 {:.1} ms alone, {:.1} together, \
             in the median phase {:.1} and {:.1}; responses p99 {:.1} ms alone, {:.1} together; acks during a \
             flush p99 {:.1} ms, slowest {:.1}",
            self.rate,
            self.acks_alone.p99,
            self.acks_together.p99,
            self.acks_usual[0],
            self.acks_usual[1],
            self.answers_alone.p99,
            self.answers_together.p99,
            self.acks_through_flush.p99,
            self.acks_through_flush.max
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_round_affects_overall_p99_but_not_median() {
        let round = |us: u64| {
            let mut waits = Histogram::new(3).unwrap();
            waits.record_n(us, 100).unwrap();
            waits
        };
        let rounds = [round(2000), round(90_000), round(1000), round(3000), round(2000)];
        assert!((median_p99(&rounds) - 2.0).abs() < 0.01, "{}", median_p99(&rounds));
        assert!(overall(&rounds).p99 > 89.0);
    }
}
