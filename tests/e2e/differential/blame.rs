//! Narrows a difference down to the smallest subexpression that shows it, by running the subexpressions on both sides,
//! innermost first. That subexpression usually reveals the cause.

use crate::differential::{
    client::{Outcome, Point, Points, QueryClient, Times},
    compare::{Aspect, Difference, differences},
    data,
    generate::Query,
};
use anyhow::Context;
use loadtest::harness::process::Server;
use std::time::Duration;

/// How often a query is repeated to test whether the peer is deterministic.
const REPEATS: usize = 8;

/// The smallest subexpression whose results differ, and how they differ.
pub(crate) struct Case {
    pub(crate) part: String,
    pub(crate) times: Times,
    pub(crate) difference: Difference,
    pub(crate) ours: Outcome,
    pub(crate) theirs: Outcome,
    /// The subexpressions of `part`.
    pub(crate) inner: Vec<String>,
    /// Whether some subexpression's results on the two sides match within the tolerance but not bit for bit.
    pub(crate) rough: bool,
    /// The largest finite absolute value in the subexpressions' results.
    pub(crate) magnitude: f64,
}

/// The clients for both servers, and whether their error messages and annotations are comparable.
pub(crate) struct Sides {
    pub(crate) us: QueryClient,
    pub(crate) peer: QueryClient,
    /// The peer's process; `None` only during a restart.
    pub(crate) peer_process: Option<Server>,
    pub(crate) compare_messages: bool,
}

/// A subexpression on which both sides agree.
struct Agreed<'a> {
    part: &'a str,
    same_bits: bool,
    magnitude: f64,
}

impl Sides {
    /// Runs a query on both sides and returns Narthex's and the peer's outcome.
    pub(crate) fn query(&mut self, text: &str, times: Times) -> anyhow::Result<(Outcome, Outcome)> {
        Ok((self.us.query(text, times)?, self.peer.query(text, times)?))
    }

    /// Finds the smallest subexpression that shows `difference`, which may be the whole query. Returns `None` if the
    /// difference does not recur.
    pub(crate) fn narrow(&mut self, query: &Query, difference: &Difference) -> anyhow::Result<Option<Case>> {
        let Some(case) = self.first_part(&query.parts, query.times, difference)? else {
            return Ok(None);
        };
        if !case.part.contains(':') {
            return Ok(Some(case));
        }
        // Expressions inside a subquery are evaluated at other times than the outer query, so compare them over the
        // whole time range of the data.
        let within = |part: &&String| case.part.contains(part.as_str()) && **part != case.part;
        let inside: Vec<String> = query.parts.iter().filter(within).cloned().collect();
        let deeper = self.first_part(&inside, data::everywhere(), difference)?;
        Ok(Some(deeper.unwrap_or(case)))
    }

    /// Returns whether the peer's result changes when the query is repeated or the peer is restarted.
    pub(crate) fn peer_is_nondeterministic(&mut self, case: &Case) -> anyhow::Result<bool> {
        for again in 0..=REPEATS {
            if again == REPEATS {
                self.restart_peer()?;
            }
            let theirs = self.peer.query(&case.part, case.times)?;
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
        self.peer = QueryClient::new(&launch.url);
        Ok(())
    }

    /// Returns whether the result is sensitive to rounding: whether Narthex's own result changes when a subexpression
    /// is perturbed in its last bits.
    pub(crate) fn is_sensitive_to_rounding(&mut self, case: &Case) -> anyhow::Result<bool> {
        for inner in &case.inner {
            let mut changed_by = |factor: &str| {
                let text = case.part.replace(inner.as_str(), &format!("(({inner}) * {factor})"));
                self.us.query(&text, case.times)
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

    /// Returns the case for the first of `parts` that shows `difference`.
    fn first_part(&mut self, parts: &[String], times: Times, difference: &Difference) -> anyhow::Result<Option<Case>> {
        let mut agreed: Vec<Agreed<'_>> = Vec::new();
        for part in parts {
            let (ours, theirs) = self.query(part, times)?;
            let found = differences(part, &ours, &theirs, self.compare_messages);
            if let Some(difference) = found.into_iter().find(|found| can_cause(found, difference)) {
                let inside = || agreed.iter().filter(|agreed| part.contains(agreed.part));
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
            agreed.push(Agreed {
                part,
                same_bits: same_bits(&ours, &theirs),
                magnitude: magnitude_of(&ours),
            });
        }
        Ok(None)
    }
}

/// Returns whether the difference `inner`, found in a subexpression, can cause the difference `outer`. A differing
/// annotation explains only the same annotation; any other difference can explain anything.
fn can_cause(inner: &Difference, outer: &Difference) -> bool {
    // Ignore annotation positions, which differ between a subexpression and the whole query.
    !matches!(inner.aspect, Aspect::Warnings | Aspect::Infos) || words(&inner.detail) == words(&outer.detail)
}

/// Strips the position from an annotation.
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
