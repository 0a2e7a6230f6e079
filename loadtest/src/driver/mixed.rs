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
pub const QUESTIONS_PER_SECOND: f64 = 10.0;

/// Each phase is split into this many interleaved rounds, so that periodic server work, such as a checkpoint, does not
/// always fall into one phase. Odd, so that there is a median round.
const TURNS: usize = 5;

/// Upper limit of the pause before the first round, which otherwise lasts as long as a phase.
const REST_MAX: Duration = Duration::from_secs(30);

/// Time range reserved after the preceding load for the samples written here, which must be neither in the future nor
/// too old.
const ROOM_MS: i64 = 3_600_000;

/// Maximum time between scrapes, so that a minute at millions of samples per second fits into `ROOM_MS`.
const STEP_MAX_MS: i64 = 1_000;

/// Moves a plan back in time to leave room for the samples that [`mixed`] writes. If the plan spans at most an hour,
/// all samples fall into one two-hour window: a new window starts a chunk in every series, which would slow down one
/// phase.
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
    asker: &QueryClient,
    plan: &Plan,
    fleet: &Fleet,
    rate: f64,
    time: Duration,
    flush: &(dyn Fn() -> anyhow::Result<()> + Sync),
) -> anyhow::Result<Mixed> {
    let scrapes = (rate * time.as_secs_f64() / fleet.series() as f64).ceil() as u64;
    let scrapes = scrapes.min((ROOM_MS / plan.step / 3).max(1) as u64);
    let (turn, turn_scrapes) = (time / TURNS as u32, scrapes.div_ceil(TURNS as u64));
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
    let ask = || asker.pace(QUESTIONS_PER_SECOND, turn, &stop);
    let [
        mut acks_alone,
        mut acks_together,
        mut answers_alone,
        mut answers_together,
    ] = [(); 4].map(|()| Vec::with_capacity(TURNS));
    // Reclaiming the previous server's memory and files can stall a virtual machine's disk for up to 30 s. Without a
    // pause, this would always hit the first round of writes without queries and bias the comparison.
    thread::sleep(time.min(REST_MAX));
    for _ in 0..TURNS {
        let (acks, ()) = write_beside(&part(turn_scrapes), fleet, &stop, || ())?;
        acks_alone.push(acks);
        answers_alone.push(ask()?);
        let (acks, answers) = write_beside(&part(turn_scrapes), fleet, &stop, ask)?;
        acks_together.push(acks);
        answers_together.push(answers?);
    }
    let (acks_through_flush, flushed) = write_beside(&part(scrapes), fleet, &stop, || {
        // Wait until the writes have started.
        thread::sleep(time / 10);
        flush()
    })?;
    flushed?;
    Ok(Mixed {
        rate,
        acks_alone: of_all(&acks_alone),
        acks_together: of_all(&acks_together),
        acks_usual: [usual(&acks_alone), usual(&acks_together)],
        acks_through_flush: Latency::of(&acks_through_flush),
        answers_alone: of_all(&answers_alone),
        answers_together: of_all(&answers_together),
    })
}

/// Returns the latency over all rounds combined.
fn of_all(turns: &[Histogram<u64>]) -> Latency {
    let mut all = Histogram::new(3).expect("three digits are a valid precision");
    for turn in turns {
        all.add(turn).expect("the histogram grows as needed");
    }
    Latency::of(&all)
}

/// Returns the median of the rounds' 99th percentiles.
fn usual(turns: &[Histogram<u64>]) -> f64 {
    let mut each: Vec<f64> = turns.iter().map(|turn| Latency::of(turn).p99).collect();
    each.sort_by(f64::total_cmp);
    each[each.len() / 2]
}

/// Writes `part` while running `other`. Returns the acknowledgement latencies in microseconds and the result of
/// `other`.
fn write_beside<T: Send>(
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
            "{:.0} samples and {QUESTIONS_PER_SECOND} queries per second: acks p99 {:.1} ms alone, {:.1} together, \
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
        let turn = |us: u64| {
            let mut waits = Histogram::new(3).unwrap();
            waits.record_n(us, 100).unwrap();
            waits
        };
        let turns = [turn(2000), turn(90_000), turn(1000), turn(3000), turn(2000)];
        assert!((usual(&turns) - 2.0).abs() < 0.01, "{}", usual(&turns));
        assert!(of_all(&turns).p99 > 89.0);
    }
}
