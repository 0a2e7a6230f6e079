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

/// Questions per second: some ten people with dashboards open.
pub const QUESTIONS_PER_SECOND: f64 = 10.0;

/// Each part is done in so many turns, between those of the others: what a server does now and then by itself, such as a head image, would
/// else count in one of them only. An odd number, so that one is in the middle.
const TURNS: usize = 5;

/// The rest before the first turn is as long as a part, and so long at most.
const REST_MAX: Duration = Duration::from_secs(30);

/// How far back the load before ends: what is written here comes after it, and must neither lie in the future nor be too old.
const ROOM_MS: i64 = 3_600_000;

/// Time between scrapes at most, so that a minute of millions of samples per second fits into that.
const STEP_MAX_MS: i64 = 1_000;

/// The load before, with room after it. If it is not longer than an hour, all lies in one two-hour window: with a new one every series
/// begins a chunk, which would slow down whichever part it fell into.
pub fn with_room(plan: Plan) -> Plan {
    let step = plan.step.min(STEP_MAX_MS);
    let scrapes = plan.scrapes + (ROOM_MS / step) as u64;
    Plan {
        step,
        start: one_window_start(now_ms(), scrapes, step),
        ..plan
    }
}

/// Waiting times with and without the other.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Mixed {
    /// Samples per second that were written.
    pub rate: f64,
    /// Acknowledgements while nobody asks.
    pub acks_alone: Latency,
    /// Acknowledgements while questions come in.
    pub acks_together: Latency,
    /// The 99th percentile of each of these two in the turn in the middle, by that figure. A disk that stops for a moment decides all
    /// turns together, on one side or the other; it seldom comes into most turns.
    pub acks_usual: [f64; 2],
    /// Acknowledgements while everything is brought into the lasting format.
    pub acks_through_flush: Latency,
    /// Answers while nothing is written.
    pub answers_alone: Latency,
    /// Answers while samples come in.
    pub answers_together: Latency,
}

/// Runs the parts, each for about `time`. `plan` is that of a run which has just ended; the samples written here come
/// after its last, so that questions find the same amount of data. `flush` brings everything into the lasting format.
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
    // What the server before this one left, memory and files, holds up the disk of a virtual machine for up to half a minute. That would
    // always fall into the first turn, which is one without questions, and flatter the others.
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
        // When the writing has begun.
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

/// All turns as one.
fn of_all(turns: &[Histogram<u64>]) -> Latency {
    let mut all = Histogram::new(3).expect("three digits are a valid precision");
    for turn in turns {
        all.add(turn).expect("the histogram grows as needed");
    }
    Latency::of(&all)
}

/// The 99th percentile of the turn in the middle.
fn usual(turns: &[Histogram<u64>]) -> f64 {
    let mut each: Vec<f64> = turns.iter().map(|turn| Latency::of(turn).p99).collect();
    each.sort_by(f64::total_cmp);
    each[each.len() / 2]
}

/// Writes a part and does something else at the same time. Gives how long the acknowledgements took, in microseconds.
fn write_beside<T: Send>(
    part: &Plan,
    fleet: &Fleet,
    stop: &AtomicBool,
    other: impl FnOnce() -> T + Send,
) -> anyhow::Result<(Histogram<u64>, T)> {
    let mut writing = Writing::new(part, fleet, &(), stop, &|_| ())?;
    // Before the clock runs, if there is memory for them: a request that is late because the generator was busy would count as a slow answer.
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
    fn one_slow_turn_is_in_the_whole_and_not_in_the_usual() {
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
