//! Runs the jobs of a round side by side, each under its lease.

use super::{
    error::CompactError,
    job::{JobRun, Outcome},
    lease::Leases,
    plan::{Kind, RANGES, range_start},
    provenance::Provenance,
    retention::digest,
    stream::Stream,
};
use crate::bucket::read_meta;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use model::memory::Demand;
use std::{collections::VecDeque, time::Duration};
use ulid::Ulid;

/// What became of a job that did not fail.
pub(super) enum Attempt {
    Done(Outcome),
    /// Another compactor holds the lease.
    Leased,
    /// Another compactor has written this block under the lease since the scan, and may have done the job.
    Outdated(Ulid),
}

/// A job that has ended.
pub(super) struct Ended<'a> {
    pub(super) stream: &'a Stream,
    pub(super) run: JobRun<'a>,
    pub(super) result: Result<Attempt, CompactError>,
    pub(super) elapsed: Duration,
}

/// The jobs of a round, which start in order.
pub(super) struct Schedule<'a> {
    leases: &'a Leases,
    waiting: VecDeque<(&'a Stream, JobRun<'a>)>,
    running: FuturesUnordered<BoxFuture<'a, Ended<'a>>>,
    /// What the running jobs may need.
    disk_bytes: u128,
    memory_bytes: u128,
}

impl<'a> Schedule<'a> {
    pub(super) fn new(leases: &'a Leases, waiting: VecDeque<(&'a Stream, JobRun<'a>)>) -> Self {
        Self {
            leases,
            waiting,
            running: FuturesUnordered::new(),
            disk_bytes: 0,
            memory_bytes: 0,
        }
    }

    /// Starts the jobs that fit, and waits until one ends. Returns `None` after the last.
    pub(super) async fn next(&mut self) -> Option<Ended<'a>> {
        while self.waiting.front().is_some_and(|(_, run)| self.admits(run))
            && let Some((stream, run)) = self.waiting.pop_front()
        {
            self.disk_bytes += u128::from(run.disk_bytes());
            self.memory_bytes += u128::from(run.memory_bytes());
            self.running.push(execute(self.leases, stream, run).boxed());
        }
        let ended = self.running.next().await?;
        self.disk_bytes -= u128::from(ended.run.disk_bytes());
        self.memory_bytes -= u128::from(ended.run.memory_bytes());
        Some(ended)
    }

    /// Whether a job may start. Several run only if they leave a fifth of the free disk space and half of the free
    /// memory.
    fn admits(&self, run: &JobRun<'_>) -> bool {
        let disk = || u128::from(run.settings.free_space(&*run.env.fs)) / 5 * 4;
        let memory = || run.env.memory().available(Demand::LargeRead) as u128 / 2;
        self.running.is_empty()
            || (self.running.len() < run.settings.jobs_max
                && self.disk_bytes + u128::from(run.disk_bytes()) <= disk()
                && self.memory_bytes + u128::from(run.memory_bytes()) <= memory())
    }
}

async fn execute<'a>(leases: &'a Leases, stream: &'a Stream, run: JobRun<'a>) -> Ended<'a> {
    let started = run.env.clock.monotonic();
    let result = with_lease(leases, stream, &run).await;
    Ended {
        elapsed: run.env.clock.monotonic().saturating_sub(started),
        stream,
        run,
        result,
    }
}

/// Runs a job under the lease for its compaction group, 14-day range and partition. If another compactor holds the
/// lease, helps it with a large job.
async fn with_lease(leases: &Leases, stream: &Stream, run: &JobRun<'_>) -> Result<Attempt, CompactError> {
    let job = run.job;
    let range = range_start(job.min_time, RANGES[RANGES.len() - 1]);
    let mut name = format!("{}-{range}", digest(&stream.to_string()));
    if !job.partition.is_all() {
        name += &format!("-{}", job.partition);
    }
    // Only downsampling needs this check. Other jobs mark their inputs for deletion, which shows that they are done.
    let keeps_input = matches!(job.kind, Kind::Downsample(_));
    let work = async {
        if keeps_input
            && let Some(block) = leases.last_result(&name)
            && !run.catalog.blocks.contains_key(&block)
            && let Ok(meta) = read_meta(run.store, block).await
            && Provenance::of(&meta).compactor != leases.owner
        {
            return Ok(Attempt::Outdated(block));
        }
        let outcome = run.run().await?;
        if keeps_input && let Outcome::Written(meta) = &outcome {
            leases.note_result(&name, meta.ulid);
        }
        Ok::<_, CompactError>(Attempt::Done(outcome))
    };
    match leases.holding(&name, Box::pin(work)).await? {
        Some(attempt) => Ok(attempt),
        None => Box::pin(run.help()).await.map(|()| Attempt::Leased),
    }
}
