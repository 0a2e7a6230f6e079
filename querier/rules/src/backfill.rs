//! Computes recording rules over history, through the HTTP API of a server.
//!
//! Each evaluation is the instant query that the ruler would have made. History is filled in windows, oldest first, and
//! within a window each rule runs after those that it reads. The only state is the stored output: a sample is written
//! unless its series already has one for that evaluation, so a run can be interrupted and repeated.

mod server;
mod inputs;
mod order;
mod recorded;
mod job;
mod gaps;

pub use server::Server;

use crate::{
    backend::{Failure, REQUEST_SERIES_MAX, Sink as _, float},
    group::{Context, Options},
    spec::GroupSpec,
};
use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, stream};
use gaps::Gaps;
use inputs::Input;
use job::{Job, Series};
use model::{
    sample::STALE_NAN,
    time::{Moment, TimeRange, Timestamp},
};
use promql::value::VectorSample;
use recorded::{AddedLabels, Recorded};
use std::{collections::BTreeMap, sync::Arc};

/// The length of a window, in evaluations of the most frequent rule.
const WINDOW_EVALUATIONS: i64 = 60;

/// What a backfill has done so far.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The start of the time that remains. Everything before it is stored.
    pub next: Timestamp,
    /// The number of samples and stale markers that were written.
    pub written: u64,
    /// The number of samples and stale markers that were already stored.
    pub present: u64,
    /// For each rule that has failed, the number of failed evaluations and the first error.
    pub failures: BTreeMap<String, (u64, String)>,
    /// For each rule that lacked the output of another, the number of skipped evaluations and the last one's reason.
    pub skipped: BTreeMap<String, (u64, String)>,
}

/// A backfill in progress.
pub struct Backfill {
    server: Arc<Server>,
    jobs: Arc<[Job]>,
    stages: Vec<order::Stage>,
    /// For each job, the series of its last evaluation; `None` before the first.
    previous: Vec<Option<Series>>,
    added: AddedLabels,
    gaps: Gaps,
    range: TimeRange,
    concurrency: usize,
    progress: Progress,
}

impl Backfill {
    /// Prepares to record `groups` over `range`, with up to `concurrency` queries at a time. Of `options`, it uses the
    /// interval, the query offset and the labels of metadata.
    pub async fn plan(
        server: Server,
        groups: &[GroupSpec],
        options: Options,
        range: TimeRange,
        concurrency: usize,
    ) -> anyhow::Result<Self> {
        ensure!(
            !server.retrying(|| server.has_selector()).await?,
            "the credential has a selector, so the rules would read only some of their input; use one without"
        );
        let server = Arc::new(server);
        let context = Arc::new(Context {
            source: server.source.clone(),
            sink: server.clone(),
            notify: Arc::new(|_, _| {}),
            clock: server.clock.clone(),
            options,
        });
        let jobs = Job::plan_all(&server, groups, &context, range).await?;
        ensure!(!jobs.is_empty(), "the files have no recording rule");
        groups
            .iter()
            .for_each(|group| order::warn_of_differences(group, groups));
        let rules = Vec::from_iter(jobs.iter().map(|job| job.rule.clone()));
        let inputs = Input::of_each(&rules);
        let stages = order::stages(&rules, &inputs);
        Ok(Self {
            gaps: Gaps::new(server.clone(), inputs, &stages),
            stages,
            previous: vec![None; jobs.len()],
            added: AddedLabels::default(),
            range,
            concurrency: concurrency.max(1),
            progress: Progress {
                next: range.min,
                ..Progress::default()
            },
            server,
            jobs: jobs.into(),
        })
    }

    /// The number of recording rules.
    pub fn rule_count(&self) -> usize {
        self.jobs.len()
    }

    /// What has been done so far.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Fills the next window, and returns whether another remains. After an error, plan a new backfill from
    /// [`Progress::next`].
    pub async fn advance(&mut self) -> anyhow::Result<bool> {
        let shortest = self.jobs.iter().map(|job| job.interval_ms).min().unwrap_or(1);
        let last = (self.progress.next).saturating_add(shortest.saturating_mul(WINDOW_EVALUATIONS) - 1);
        let window = TimeRange::new(self.progress.next, last.min(self.range.max));
        for stage in 0..self.stages.len() {
            let filled = self.fill(stage, window).await;
            filled.with_context(|| self.jobs[self.stages[stage].rules[0]].name.clone())?;
        }
        self.progress.next = window.max + 1;
        Ok(window.max < self.range.max)
    }

    async fn fill(&mut self, stage: usize, window: TimeRange) -> anyhow::Result<()> {
        let (server, jobs, stage) = (&*self.server.clone(), &*self.jobs.clone(), &self.stages[stage]);
        let (mut evaluations, mut recorded) = (Vec::new(), BTreeMap::new());
        for &index in &stage.rules {
            let job = &jobs[index];
            let Some(first) = job.times(window).next() else {
                continue;
            };
            let stored = Recorded::read(server, job, window, &mut self.added).await?;
            if self.previous[index].is_none() {
                self.previous[index] = Some(stored.continued(server, job, first).await?);
            }
            recorded.insert(index, stored);
            evaluations.extend(job.times(window).map(|at| (at, index)));
        }
        evaluations.sort_unstable();
        let (filled, mut pending) = (TimeRange::new(self.range.min, window.max), Vec::new());
        // The evaluations of a round do not read each other.
        for round in evaluations.chunks(if stage.is_cycle { 1 } else { usize::MAX }) {
            let mut ready = BTreeMap::<_, Vec<_>>::new();
            for &(at, index) in round {
                match self.gaps.read_by(jobs, (index, at), filled).await? {
                    None => ready.entry(at).or_default().push(index),
                    Some(_) if recorded[&index].has_evaluation(at) => {}
                    Some((input, time)) => {
                        self.gaps.add(index, at);
                        let (count, last) = self.progress.skipped.entry(jobs[index].name.clone()).or_default();
                        let (at, input, time) = (Moment(at), &jobs[input].name, Moment(time));
                        *count += 1;
                        *last = format!("at {at}: the output of {input} at {time} is not stored");
                    }
                }
            }
            let evaluate = |(at, indices): (Timestamp, Vec<usize>)| async move {
                let mut outputs = Vec::new();
                for index in indices {
                    outputs.push((index, jobs[index].evaluate(server, at).await?));
                }
                Ok::<_, Failure>((at, outputs))
            };
            let mut steps = stream::iter(ready).map(evaluate).buffered(self.concurrency);
            while let Some((at, outputs)) = steps.next().await.transpose()? {
                pending.extend(self.unstored(at, outputs, &recorded));
                if pending.len() >= REQUEST_SERIES_MAX {
                    self.progress.written += flush(server, &mut pending).await?;
                }
            }
            self.progress.written += flush(server, &mut pending).await?;
        }
        Ok(())
    }

    /// Takes the `outputs` of a stage's jobs at `at`, and returns the samples and stale markers to write.
    fn unstored(
        &mut self,
        at: Timestamp,
        outputs: Vec<(usize, Result<Vec<VectorSample>, String>)>,
        recorded: &BTreeMap<usize, Recorded>,
    ) -> Vec<VectorSample> {
        let (mut values, mut markers) = (Vec::new(), Vec::new());
        for (index, output) in outputs {
            match output {
                Ok(samples) => {
                    let current = Series::from_iter(samples.iter().map(|sample| sample.labels.clone()));
                    let previous = self.previous[index].get_or_insert_default();
                    let ended = previous
                        .difference(&current)
                        .map(|labels| float(labels.clone(), at, STALE_NAN));
                    markers.push((index, Vec::from_iter(ended)));
                    values.push((index, samples));
                    *previous = current;
                }
                Err(error) => {
                    let failures = self.progress.failures.entry(self.jobs[index].name.clone());
                    failures.or_insert_with(|| (0, format!("at {}: {error}", Moment(at)))).0 += 1;
                    if !recorded[&index].has_evaluation(at) {
                        self.gaps.add(index, at);
                    }
                }
            }
        }
        // Values come first, so that a series that moves to another rule gets no stale marker.
        let (mut seen, mut unstored) = (Series::new(), Vec::new());
        for (index, mut samples) in values.into_iter().chain(markers) {
            samples.retain(|sample| seen.insert(sample.labels.clone()));
            let others = recorded.keys().filter(|other| **other != index);
            let count = samples.len();
            recorded[&index].remove_stored(&mut samples, others.flat_map(|other| &self.previous[*other]).flatten());
            self.progress.present += (count - samples.len()) as u64;
            unstored.append(&mut samples);
        }
        unstored
    }
}

/// Writes and removes the `pending` samples, and returns their number.
async fn flush(server: &Server, pending: &mut Vec<VectorSample>) -> anyhow::Result<u64> {
    server.write(&server.tenant(), pending, None).await?;
    Ok(std::mem::take(pending).len() as u64)
}
