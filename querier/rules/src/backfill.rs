//! Computes recording rules over history, through the HTTP API of a server.
//!
//! Each evaluation is the instant query that the ruler would have made. History is filled in windows, oldest first, and
//! within a window each rule runs after those that it reads. The only state is the stored output: a sample is written
//! unless its series already has one for that evaluation, so a run can be interrupted and repeated.

mod server;
mod order;
mod recorded;
mod job;

pub use server::Server;

use crate::{
    backend::Sink as _,
    group::{Context, Options},
    spec::GroupSpec,
};
use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, stream};
use job::{Job, Series};
use model::time::{Moment, TimeRange, Timestamp};
use promql::value::VectorSample;
use recorded::{AddedLabels, Recorded};
use std::{collections::BTreeMap, sync::Arc};

/// The length of a window, in evaluations of the most frequent rule.
const WINDOW_EVALUATIONS: i64 = 60;

/// What a backfill has done so far.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Progress {
    /// The start of the time that remains. Everything before it is stored.
    pub next: Timestamp,
    /// The number of samples and stale markers that were written.
    pub written: u64,
    /// The number of samples and stale markers that were already stored.
    pub present: u64,
    /// For each rule that has failed, the number of failed evaluations and the first error.
    pub failures: BTreeMap<String, (u64, String)>,
}

/// A backfill in progress.
pub struct Backfill {
    server: Arc<Server>,
    jobs: Vec<Job>,
    stages: Vec<order::Stage>,
    /// For each job, the series of its last evaluation; `None` before the first.
    previous: Vec<Option<Series>>,
    added: AddedLabels,
    end: Timestamp,
    concurrency: usize,
    progress: Progress,
}

impl Backfill {
    /// Prepares to record `groups` over `range`, with up to `concurrency` queries at a time. Of `options`, it uses the
    /// interval and the query offset.
    pub async fn plan(
        server: Server,
        groups: &[GroupSpec],
        options: Options,
        range: TimeRange,
        concurrency: usize,
    ) -> anyhow::Result<Self> {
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
        Ok(Self {
            stages: order::stages(&Vec::from_iter(jobs.iter().map(|job| job.rule.clone()))),
            previous: vec![None; jobs.len()],
            added: AddedLabels::default(),
            end: range.max,
            concurrency: concurrency.max(1),
            progress: Progress {
                next: range.min,
                ..Progress::default()
            },
            server,
            jobs,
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
        let window = TimeRange::new(self.progress.next, last.min(self.end));
        for stage in 0..self.stages.len() {
            let filled = self.fill(stage, window).await;
            filled.with_context(|| self.jobs[self.stages[stage].rules[0]].name.clone())?;
        }
        self.progress.next = window.max + 1;
        Ok(window.max < self.end)
    }

    async fn fill(&mut self, stage: usize, window: TimeRange) -> anyhow::Result<()> {
        let (server, jobs, stage) = (&*self.server, &self.jobs, &self.stages[stage]);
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
        let mut outputs = stream::iter(evaluations)
            .map(|(at, index)| async move { (at, index, jobs[index].evaluate(server, at).await) })
            .buffered(if stage.is_cycle { 1 } else { self.concurrency });
        let mut pending = Vec::new();
        while let Some((at, index, output)) = outputs.next().await {
            let samples = match output? {
                Ok(samples) => job::with_stale_markers(samples, self.previous[index].get_or_insert_default(), at),
                // As in the ruler, a failed evaluation leaves a gap.
                Err(error) => {
                    let failures = self.progress.failures.entry(jobs[index].name.clone());
                    failures.or_insert_with(|| (0, format!("at {}: {error}", Moment(at)))).0 += 1;
                    continue;
                }
            };
            for sample in samples {
                match recorded[&index].has(&sample.labels, at) {
                    true => self.progress.present += 1,
                    false => pending.push(sample),
                }
            }
            if stage.is_cycle || pending.len() >= crate::backend::REQUEST_SERIES_MAX {
                self.progress.written += flush(server, &mut pending).await?;
            }
        }
        self.progress.written += flush(server, &mut pending).await?;
        Ok(())
    }
}

/// Writes and removes the `pending` samples, and returns their number.
async fn flush(server: &Server, pending: &mut Vec<VectorSample>) -> anyhow::Result<u64> {
    server.write(&server.tenant(), pending).await?;
    Ok(std::mem::take(pending).len() as u64)
}
