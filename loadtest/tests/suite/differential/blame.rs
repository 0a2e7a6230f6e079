//! Where in a query a difference begins: both sides are asked for its parts, inner ones first. What differs in the smallest part
//! says why; of the whole query one could only guess.

use crate::differential::{
    ask::{Asker, Outcome, Point, Points, Times},
    compare::{Aspect, Difference, differences},
    data,
    generate::Query,
};
use anyhow::Context;
use loadtest::process::Server;
use std::time::Duration;

/// How often a peer is asked again whether it means what it says.
const ASKED_AGAIN: usize = 8;

/// The smallest part of a query to which the answers differ, and how they do.
pub(crate) struct Case {
    pub(crate) part: String,
    pub(crate) times: Times,
    pub(crate) difference: Difference,
    pub(crate) ours: Outcome,
    pub(crate) theirs: Outcome,
    /// The parts that stand in it.
    pub(crate) inner: Vec<String>,
    /// Whether the answers to some of them agree up to some last bits, but not to the last one.
    pub(crate) rough: bool,
    /// The greatest finite number in all answers to what stands in it.
    pub(crate) magnitude: f64,
}

/// Both sides, and whether their notes can be compared.
pub(crate) struct Sides {
    pub(crate) us: Asker,
    pub(crate) peer: Asker,
    /// The peer's process; `None` only while it starts again.
    pub(crate) peer_process: Option<Server>,
    pub(crate) speaks: bool,
}

/// What is known of a part that both sides answer alike.
struct Answered<'a> {
    part: &'a str,
    same_bits: bool,
    magnitude: f64,
}

impl Sides {
    /// Our answer and theirs.
    pub(crate) fn ask(&mut self, text: &str, times: Times) -> anyhow::Result<(Outcome, Outcome)> {
        Ok((self.us.ask(text, times)?, self.peer.ask(text, times)?))
    }

    /// Finds the part that shows `difference`, which is the whole query if no other does; `None` when nothing differs any more.
    pub(crate) fn narrow(&mut self, query: &Query, difference: &Difference) -> anyhow::Result<Option<Case>> {
        let Some(case) = self.first_part(&query.parts, query.times, difference)? else {
            return Ok(None);
        };
        if !case.part.contains(':') {
            return Ok(Some(case));
        }
        // What stands in a subquery is evaluated at other times than the query.
        let within = |part: &&String| case.part.contains(part.as_str()) && **part != case.part;
        let inside: Vec<String> = query.parts.iter().filter(within).cloned().collect();
        let deeper = self.first_part(&inside, data::everywhere(), difference)?;
        Ok(Some(deeper.unwrap_or(case)))
    }

    /// Whether the peer does not insist on its answer: it gives another one when it is asked again, or agrees when it has been started
    /// anew.
    pub(crate) fn peer_gives_in(&mut self, case: &Case) -> anyhow::Result<bool> {
        for again in 0..=ASKED_AGAIN {
            if again == ASKED_AGAIN {
                self.restart_peer()?;
            }
            let theirs = self.peer.ask(&case.part, case.times)?;
            if !differences(&case.part, &case.theirs, &theirs, false).is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn restart_peer(&mut self) -> anyhow::Result<()> {
        let process = self.peer_process.take().context("the peer runs")?;
        let launch = process.launch().clone();
        process.terminate(Duration::from_secs(30))?;
        self.peer_process = Some(launch.start()?);
        self.peer = Asker::new(&launch.url);
        Ok(())
    }

    /// Whether the answer hangs on last bits: then our own changes as well if something that the part is made of is changed by so
    /// little.
    pub(crate) fn hangs_on_last_bits(&mut self, case: &Case) -> anyhow::Result<bool> {
        for inner in &case.inner {
            let mut changed_by = |factor: &str| {
                let text = case.part.replace(inner.as_str(), &format!("(({inner}) * {factor})"));
                self.us.ask(&text, case.times)
            };
            let unchanged = changed_by("1")?;
            for factor in ["1.0000000000000004", "0.9999999999999996"] {
                if !differences(&case.part, &unchanged, &changed_by(factor)?, false).is_empty() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The first of `parts` that shows `difference`.
    fn first_part(&mut self, parts: &[String], times: Times, difference: &Difference) -> anyhow::Result<Option<Case>> {
        let mut answered: Vec<Answered<'_>> = Vec::new();
        for part in parts {
            let (ours, theirs) = self.ask(part, times)?;
            let found = differences(part, &ours, &theirs, self.speaks);
            if let Some(difference) = found.into_iter().find(|found| alike(found, difference)) {
                let inside = || answered.iter().filter(|answered| part.contains(answered.part));
                return Ok(Some(Case {
                    part: part.clone(),
                    times,
                    difference,
                    inner: inside().map(|inner| inner.part.to_owned()).collect(),
                    rough: inside().any(|inner| !inner.same_bits),
                    magnitude: inside().map(|inner| inner.magnitude).fold(0.0, f64::max),
                    ours,
                    theirs,
                }));
            }
            answered.push(Answered {
                part,
                same_bits: same_bits(&ours, &theirs),
                magnitude: magnitude_of(&ours),
            });
        }
        Ok(None)
    }
}

/// Whether one difference can be the cause of the other: another value can be that of everything, a note only that of the same one.
fn alike(inner: &Difference, outer: &Difference) -> bool {
    // Positions of notes are not those of the whole query.
    !matches!(inner.aspect, Aspect::Warnings | Aspect::Infos) || words(&inner.detail) == words(&outer.detail)
}

/// A note without its position.
fn words(note: &str) -> &str {
    note.rsplit_once(" (").map_or(note, |(words, _)| words)
}

pub(crate) fn series(outcome: &Outcome) -> &[(String, Points)] {
    match outcome {
        Outcome::Success { series, .. } => series,
        Outcome::Failure { .. } => &[],
    }
}

pub(crate) fn numbers(point: &Point) -> Vec<f64> {
    match point {
        Point::Float(value) => vec![*value],
        Point::Histogram { count, sum, buckets } => [*count, *sum]
            .into_iter()
            .chain(buckets.iter().map(|bucket| bucket[3]))
            .collect(),
    }
}

fn magnitude_of(outcome: &Outcome) -> f64 {
    let points = series(outcome).iter().flat_map(|(_, points)| points);
    let numbers = points.flat_map(|(_, point)| numbers(point));
    numbers
        .filter(|number| number.is_finite())
        .fold(0.0, |most, number| most.max(number.abs()))
}

pub(crate) fn same_bits(ours: &Outcome, theirs: &Outcome) -> bool {
    let sorted = |outcome: &Outcome| {
        let bits = |(labels, points): &(String, Points)| {
            let points = points.iter().flat_map(|(at, point)| {
                let numbers = numbers(point).into_iter().map(|number| number.to_bits() as i64);
                std::iter::once(*at).chain(numbers).collect::<Vec<_>>()
            });
            (labels.clone(), points.collect::<Vec<_>>())
        };
        let mut all: Vec<_> = series(outcome).iter().map(bits).collect();
        all.sort();
        all
    };
    sorted(ours) == sorted(theirs)
}
