//! Tracks the evaluations whose output is missing. A value computed from them would be wrong, and since stored samples
//! are never replaced, it would stay wrong.

use super::{
    Server, WINDOW_EVALUATIONS,
    inputs::Input,
    job::Job,
    order::Stage,
    recorded::{AddedLabels, Recorded},
};
use crate::backend::Failure;
use futures::future::BoxFuture;
use model::{
    error::ErrorKind,
    time::{Moment, TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Fewer instant queries than this cost less than a range query.
const CHECKS_BEFORE_PROBE: usize = 10;

/// The most evaluations that one range query checks for output.
const PROBE_STEPS: i64 = 2880;

/// The number of checks of a rule by instant queries between two log lines.
const CHECKS_PER_LINE: usize = 5000;

/// A job's index and the time of an evaluation whose output is missing.
type Gap = (usize, Timestamp);

pub(super) struct Gaps {
    server: Arc<Server>,
    rules: Vec<Rule>,
    added: AddedLabels,
}

#[derive(Default)]
struct Rule {
    inputs: Vec<Input>,
    stage: usize,
    /// The evaluations that this run has failed or skipped.
    gaps: BTreeSet<Timestamp>,
    /// The evaluations outside this run whose output was found missing.
    missing: BTreeSet<Timestamp>,
    /// The evaluations outside this run that were checked and found complete, as spans: last time to first time.
    complete: BTreeMap<Timestamp, Timestamp>,
    /// The range that was last checked by a range query, and the times in it at which the rule has output.
    probed: Option<(TimeRange, Vec<Timestamp>)>,
    /// The number of range queries that failed, for example at a limit. Each failure halves the range of the next
    /// query.
    failed_probes: u32,
    checks: usize,
    /// The window that was last read for these checks, and its output unless that is only left downsampled.
    stored: Option<(TimeRange, Option<Recorded>)>,
}

impl Rule {
    /// The first time of the complete span that has `at`.
    fn complete_since(&self, at: Timestamp) -> Option<Timestamp> {
        self.complete
            .range(at..)
            .next()
            .map(|(_, first)| *first)
            .filter(|first| *first <= at)
    }

    fn add_complete(&mut self, at: Timestamp, interval_ms: i64) {
        let first = self.complete.remove(&(at - interval_ms)).unwrap_or(at);
        let following = self
            .complete
            .range(at..)
            .next()
            .filter(|(_, first)| **first == at + interval_ms);
        self.complete.insert(following.map_or(at, |(last, _)| *last), first);
    }

    /// Whether the rule has no output around `at`, if that was probed. A query frontend may have shifted the steps.
    fn is_empty(&self, at: Timestamp, interval_ms: i64) -> Option<bool> {
        let (_, times) = self.probed.as_ref().filter(|(range, _)| range.contains(at))?;
        let next = times.get(times.partition_point(|time| *time <= at - interval_ms));
        Some(next.is_none_or(|time| *time >= at + interval_ms))
    }

    /// Checks the evaluations up to `at` for output with one range query, since an evaluation without output is usually
    /// preceded by many more.
    async fn probe(&mut self, server: &Server, job: &Job, at: Timestamp) {
        let steps = PROBE_STEPS >> self.failed_probes;
        // These functions return other values in a range query than in an instant query.
        let is_relative = ["start()", "end()", "step()", "range()"]
            .iter()
            .any(|call| job.rule.formatted.contains(call));
        if steps < 2 || is_relative {
            return;
        }
        let range = TimeRange::new(at.saturating_sub(steps.saturating_mul(job.interval_ms)), at);
        match server.times_with_output(&job.rule.expr, range, job.interval_ms).await {
            Ok(times) => self.probed = Some((range, times)),
            Err(_) => self.failed_probes += 1,
        }
    }
}

impl Gaps {
    pub(super) fn new(server: Arc<Server>, inputs: Vec<Vec<Input>>, stages: &[Stage]) -> Self {
        let mut rules = Vec::from_iter(inputs.into_iter().map(|inputs| Rule {
            inputs,
            ..Rule::default()
        }));
        for (number, stage) in stages.iter().enumerate() {
            stage.rules.iter().for_each(|rule| rules[*rule].stage = number);
        }
        Self {
            server,
            rules,
            added: AddedLabels::default(),
        }
    }

    pub(super) fn add(&mut self, job: usize, at: Timestamp) {
        self.rules[job].gaps.insert(at);
    }

    /// Returns a gap that the evaluation of `job` at `at` would read. The earlier stages have run over `filled`.
    pub(super) fn read_by<'a>(
        &'a mut self,
        jobs: &'a [Job],
        (job, at): (usize, Timestamp),
        filled: TimeRange,
    ) -> BoxFuture<'a, Result<Option<Gap>, Failure>> {
        Box::pin(async move {
            for input in self.rules[job].inputs.clone() {
                let (source, rule) = (&jobs[input.rule], &self.rules[input.rule]);
                // In a cycle, the newest output may be that of the previous evaluation.
                let is_cycle = rule.stage == self.rules[job].stage;
                let range = input.range(at, source.interval_ms + i64::from(is_cycle));
                if let Some(gap) = rule.gaps.range(range.min..).next().filter(|gap| **gap <= range.max) {
                    return Ok(Some((input.rule, *gap)));
                }
                // A cycle has no first input, so it starts from whatever is stored, as in the ruler.
                if is_cycle {
                    continue;
                }
                let after = TimeRange::new(range.min.max(filled.max.min(source.latest) + 1), range.max);
                let before = TimeRange::new(range.min, range.max.min(filled.min - 1));
                for outside in [after, before] {
                    if let Some(time) = self.last_missing(jobs, (input.rule, outside), filled).await? {
                        return Ok(Some((input.rule, time)));
                    }
                }
            }
            Ok(None)
        })
    }

    /// Returns the newest evaluation in `range`, which is outside this run, that may have output that is not stored.
    async fn last_missing(
        &mut self,
        jobs: &[Job],
        (index, mut range): (usize, TimeRange),
        filled: TimeRange,
    ) -> Result<Option<Timestamp>, Failure> {
        while let Some(at) = jobs[index].last_time(range) {
            if let Some(first) = self.rules[index].complete_since(at) {
                range.max = first - 1;
            } else if self.rules[index].missing.contains(&at) || self.is_missing(jobs, (index, at), filled).await? {
                self.rules[index].missing.insert(at);
                return Ok(Some(at));
            } else {
                self.rules[index].add_complete(at, jobs[index].interval_ms);
            }
        }
        Ok(None)
    }

    /// Whether the evaluation at `at` may have output that is not stored.
    async fn is_missing(
        &mut self,
        jobs: &[Job],
        (index, at): (usize, Timestamp),
        filled: TimeRange,
    ) -> Result<bool, Failure> {
        let job = &jobs[index];
        let is_empty = self.rules[index].is_empty(at, job.interval_ms);
        if is_empty == Some(true) && self.read_by(jobs, (index, at), filled).await?.is_none()
            || self
                .stored(job, index, at)
                .await?
                .is_none_or(|stored| stored.has_evaluation(at))
        {
            return Ok(false);
        }
        if self.read_by(jobs, (index, at), filled).await?.is_some() {
            return Ok(true);
        }
        let Ok(samples) = job.evaluate(&self.server, at).await? else {
            return Ok(true);
        };
        let rule = &mut self.rules[index];
        rule.checks += 1;
        if rule.checks.is_multiple_of(CHECKS_PER_LINE) {
            tracing::info!("checking the stored output of {} at {}", job.name, Moment(at));
        }
        if samples.is_empty() && is_empty.is_none() && rule.checks >= CHECKS_BEFORE_PROBE {
            rule.probe(&self.server, job, at).await;
        }
        let stored = self.stored(job, index, at).await?;
        Ok(!samples
            .iter()
            .all(|sample| stored.is_some_and(|stored| stored.has(&sample.labels, at))))
    }

    async fn stored(&mut self, job: &Job, index: usize, at: Timestamp) -> Result<Option<&Recorded>, Failure> {
        let length = job.interval_ms.saturating_mul(WINDOW_EVALUATIONS);
        let first = at.saturating_sub(at.rem_euclid(length));
        let (window, stored) = (
            TimeRange::new(first, first.saturating_add(length - 1)),
            &mut self.rules[index].stored,
        );
        if stored.as_ref().is_none_or(|(known, _)| *known != window) {
            *stored = match Recorded::read(&self.server, job, window, &mut self.added).await {
                Err(failure) if failure.is(ErrorKind::OnlyDownsampled) => Some((window, None)),
                recorded => Some((window, Some(recorded?))),
            };
        }
        Ok(stored.as_ref().and_then(|(_, recorded)| recorded.as_ref()))
    }
}
