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

/// The number of checked evaluations of a rule between two log lines.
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
    /// Whether the output is missing, for the evaluations outside this run that were checked.
    checked: BTreeMap<Timestamp, bool>,
    /// The window that was last read for these checks, and its output unless that is only left downsampled.
    stored: Option<(TimeRange, Option<Recorded>)>,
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
                for time in source.newest_first(after).chain(source.newest_first(before)) {
                    if self.is_missing(jobs, (input.rule, time), filled).await? {
                        return Ok(Some((input.rule, time)));
                    }
                }
            }
            Ok(None)
        })
    }

    /// Whether an evaluation outside this run may have output that is not stored.
    async fn is_missing(
        &mut self,
        jobs: &[Job],
        (index, at): (usize, Timestamp),
        filled: TimeRange,
    ) -> Result<bool, Failure> {
        let job = &jobs[index];
        if let Some(known) = self.rules[index].checked.get(&at) {
            return Ok(*known);
        }
        let is_missing = if self
            .stored(job, index, at)
            .await?
            .is_none_or(|stored| stored.has_evaluation(at))
        {
            false
        } else if self.read_by(jobs, (index, at), filled).await?.is_some() {
            true
        } else {
            let output = job.evaluate(&self.server, at).await?;
            let stored = self.stored(job, index, at).await?;
            let is_stored = |labels| stored.is_some_and(|stored| stored.has(labels, at));
            !(output.as_ref()).is_ok_and(|samples| samples.iter().map(|sample| &sample.labels).all(is_stored))
        };
        let checked = &mut self.rules[index].checked;
        checked.insert(at, is_missing);
        if checked.len().is_multiple_of(CHECKS_PER_LINE) {
            tracing::info!("checking the stored output of {} at {}", job.name, Moment(at));
        }
        Ok(is_missing)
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
                Err(Failure::Permanent(error)) if ErrorKind::OnlyDownsampled.is_in(&error) => Some((window, None)),
                recorded => Some((window, Some(recorded?))),
            };
        }
        Ok(stored.as_ref().and_then(|(_, recorded)| recorded.as_ref()))
    }
}
