//! One pass over the bucket: scan, plan and execute in rounds until nothing more can be done.

use super::{
    catalog::{Catalog, LiveBlock, is_not_found},
    cleanup::{await_uploads, find_garbage},
    error::CompactError,
    job::{JobRun, Outcome, quarantine},
    lease::Leases,
    metrics::CompactorMetrics,
    plan::{Candidate, Job, Kind, Plan, Policy, RANGES, forecast, plan, range_start},
    provenance::Provenance,
    retention::digest,
    settings::{CompactorSettings, Scope},
    stream::Stream,
};
use crate::bucket::{ObjectStore, list_block, mark_for_deletion, prune_removals, record_removal};
use futures::future::{Either, select};
use model::{env::Env, time::Timestamp};
use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    pin::pin,
};
use ulid::Ulid;

/// A block of another compactor that is younger than this makes a default compactor stand down.
const RECENT_WORK_MS: i64 = 24 * 3_600_000;

/// The reasons for deletion marks.
const SUPERSEDED: &str = "superseded";
const EXPIRED: &str = "retention";

/// What a pass did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Merges.
    pub compacted: usize,
    /// Blocks downsampled.
    pub downsampled: usize,
    /// Blocks to which deletion requests or series retention were applied.
    pub rewritten: usize,
    /// Blocks marked for deletion by retention.
    pub expired: usize,
    /// Blocks and abandoned uploads deleted.
    pub deleted: usize,
    /// Damaged blocks in the bucket.
    pub quarantined: usize,
    /// Jobs left to another compactor that holds their lease.
    pub leased: usize,
    /// Operations that failed. The next pass retries them.
    pub failed: usize,
    /// The block that shows that another compactor is at work, if this one stood down.
    pub stood_down: Option<Ulid>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} compacted, {} downsampled, {} rewritten, {} expired, {} deleted, {} quarantined, {} left to other compactors, {} failed",
            self.compacted,
            self.downsampled,
            self.rewritten,
            self.expired,
            self.deleted,
            self.quarantined,
            self.leased,
            self.failed
        )
    }
}

/// Receives one line per finished job.
pub type Progress<'a> = &'a (dyn Fn(&str) + Sync);

pub(super) struct Pass<'a> {
    pub(super) env: &'a Env,
    pub(super) store: &'a dyn ObjectStore,
    pub(super) settings: &'a CompactorSettings,
    pub(super) metrics: &'a CompactorMetrics,
    pub(super) leases: &'a Leases,
    pub(super) progress: Progress<'a>,
    pub(super) report: Report,
    /// Nothing is tried twice in a pass, so it ends even if something keeps failing.
    pub(super) tried_jobs: HashSet<Job>,
    pub(super) tried_marks: HashSet<Ulid>,
}

impl Pass<'_> {
    pub(super) async fn run(mut self, catalog: &mut Catalog) -> Result<Report, CompactError> {
        loop {
            catalog.scan(self.store, self.env.clock.now()).await?;
            for error in std::mem::take(&mut catalog.errors) {
                self.fail("read the bucket", &error);
            }
            if self.settings.stand_down {
                self.report.stood_down = foreign_work(catalog, &self.leases.owner);
                if self.report.stood_down.is_some() {
                    return Ok(self.report);
                }
            }
            // Deleting first frees space if the bucket shares a disk with the work directory.
            if matches!(self.settings.scope, Scope::All | Scope::Cleanup) {
                self.clean_up(catalog).await;
            }
            if !self.round(catalog).await? {
                break;
            }
        }
        if let Err(error) = prune_removals(self.store, catalog.scanned_at).await {
            self.fail("prune the records of removed blocks", &error);
        }
        let stored = catalog.blocks.values();
        self.report.quarantined = stored
            .filter(|block| block.quarantine.is_some() && block.marked_at.is_none())
            .count();
        Ok(self.report)
    }

    fn fail(&mut self, operation: &str, error: &dyn fmt::Display) {
        tracing::warn!(%error, "compactor cannot {operation}; the next pass retries");
        self.metrics.failures.inc();
        self.report.failed += 1;
    }

    async fn clean_up(&mut self, catalog: &Catalog) {
        let garbage = find_garbage(catalog, self.settings);
        await_uploads(&garbage, &*self.env.clock).await;
        for block in garbage {
            match block.delete(self.store).await {
                Ok(false) => {}
                Ok(true) => {
                    self.metrics.deleted.inc();
                    self.report.deleted += 1;
                }
                Err(error) => self.fail("delete a block", &error),
            }
        }
    }

    /// Executes one plan per stream. Returns whether anything was attempted.
    async fn round(&mut self, catalog: &Catalog) -> Result<bool, CompactError> {
        let attempts = self.tried_jobs.len() + self.tried_marks.len();
        for stored in catalog.blocks.values() {
            if let Some(Err(reason)) = &stored.meta
                && stored.quarantine.is_none()
                && stored.marked_at.is_none()
            {
                self.quarantine(stored.listing.ulid, reason).await;
            }
        }
        let live = catalog.live_blocks(self.settings);
        let free = self.env.fs.free_space(&self.settings.work_dir)?;
        let (mut jobs, mut pending, mut oversized) = (Vec::new(), 0, 0);
        for (stream, blocks) in by_stream(&live, self.settings) {
            let policy = policy(self.settings, &stream, catalog.scanned_at, free);
            let plan = in_scope(plan(&blocks, &policy), self.settings.scope);
            self.mark(&live, &plan.superseded, SUPERSEDED).await;
            self.report.expired += self.mark(&live, &plan.expired, EXPIRED).await;
            oversized += plan.oversized;
            pending += match self.settings.scope {
                Scope::All | Scope::Downsample => {
                    forecast(blocks, &policy).0.iter().map(|round| round.jobs.len()).sum()
                }
                _ => plan.jobs.len(),
            };
            jobs.extend(plan.jobs.into_iter().map(|job| (stream.clone(), job)));
        }
        // Deleted data should leave the bucket before a backlog is worked off.
        jobs.sort_by_key(|(_, job)| job.kind != Kind::Rewrite);
        self.metrics.pending_jobs.set(pending as i64);
        for (stream, job) in jobs {
            if catalog.deletions.is_some() && self.tried_jobs.insert(job.clone()) {
                self.execute(catalog, &live, &stream, &job).await;
            }
        }
        let attempted = self.tried_jobs.len() + self.tried_marks.len() > attempts;
        if oversized > 0 && !attempted {
            tracing::warn!(
                merges = oversized,
                free_bytes = free,
                "merges skipped: their inputs exceed 40% of the free disk space or the index size limit"
            );
        }
        Ok(attempted)
    }

    /// Marks blocks for deletion and returns how many.
    async fn mark(&mut self, live: &BTreeMap<Ulid, LiveBlock<'_>>, blocks: &[Ulid], reason: &'static str) -> usize {
        let (mut marked, now) = (0, self.env.clock.now() / 1000);
        for &ulid in blocks {
            if !self.tried_marks.insert(ulid) {
                continue;
            }
            let (store, block) = (self.store, &live[&ulid].candidate);
            let mark = async {
                if reason == EXPIRED && block.resolution == 0 {
                    record_removal(store, ulid, &block.sources).await?;
                }
                mark_for_deletion(store, ulid, reason, now).await
            };
            match mark.await {
                Ok(()) => marked += 1,
                Err(error) => self.fail("mark a block for deletion", &error),
            }
        }
        self.count_marks(reason, marked);
        marked
    }

    fn count_marks(&self, reason: &'static str, blocks: usize) {
        self.metrics
            .marked
            .get_or_create(&[("reason", reason)])
            .inc_by(blocks as u64);
    }

    async fn quarantine(&mut self, ulid: Ulid, reason: &str) {
        if self.tried_marks.insert(ulid)
            && let Err(error) = quarantine(self.store, ulid, reason, self.env.clock.now()).await
        {
            self.fail("quarantine a block", &error);
        }
    }

    async fn execute(&mut self, catalog: &Catalog, live: &BTreeMap<Ulid, LiveBlock<'_>>, stream: &Stream, job: &Job) {
        let run = JobRun {
            env: self.env,
            store: self.store,
            settings: self.settings,
            compactor: &self.leases.owner,
            job,
            inputs: job.inputs.iter().map(|id| &live[id]).collect(),
            deletions: catalog.deletions.as_deref().unwrap_or_default(),
            now: catalog.scanned_at,
            relabel: None,
            salvage: false,
            dry_run: false,
        };
        let (started, description) = (self.env.clock.monotonic(), describe(stream, job));
        let result = match self.with_lease(stream, run).await {
            Ok(Some(outcome)) => {
                self.count(job, &outcome);
                let seconds = self.env.clock.monotonic().saturating_sub(started).as_secs_f64();
                let report = &self.report;
                let done = report.compacted + report.downsampled + report.rewritten;
                let total = done as i64 + self.metrics.pending_jobs.get().max(0);
                (self.progress)(&format!("[{done}/{total}] {description} in {seconds:.1}s"));
                "success"
            }
            Ok(None) => {
                self.report.leased += 1;
                "skipped"
            }
            Err(CompactError::Obsolete) => "skipped",
            Err(CompactError::Bucket(error)) if is_not_found(&error) && self.lost_input(job).await => "skipped",
            Err(CompactError::Damaged { ulid, reason }) => {
                self.quarantine(ulid, &reason).await;
                "quarantined"
            }
            Err(error) => {
                self.fail(&description, &error);
                "failure"
            }
        };
        let labels = [("kind", job.kind.name()), ("result", result)];
        self.metrics.jobs.get_or_create(&labels).inc();
    }

    /// Whether another compactor has deleted an input during the job.
    async fn lost_input(&self, job: &Job) -> bool {
        for ulid in &job.inputs {
            let listing = list_block(self.store, *ulid).await;
            if listing.is_ok_and(|listing| !listing.is_complete()) {
                return true;
            }
        }
        false
    }

    /// Runs a job under the lease of its stream and largest range. Returns `None` if another compactor holds that.
    async fn with_lease(&self, stream: &Stream, run: JobRun<'_>) -> Result<Option<Outcome>, CompactError> {
        let range = range_start(run.job.min_time, RANGES[RANGES.len() - 1]);
        let name = format!("{}-{range}", digest(&stream.to_string()));
        if !self.leases.acquire(&name).await? {
            return Ok(None);
        }
        let outcome = match select(Box::pin(run.run()), pin!(self.leases.keep(&name))).await {
            Either::Left((outcome, _)) => outcome.map(Some),
            Either::Right(_) => Ok(None),
        };
        self.leases.release(&name).await;
        outcome
    }

    fn count(&mut self, job: &Job, outcome: &Outcome) {
        self.metrics.pending_jobs.dec();
        match job.kind {
            Kind::Merge => self.report.compacted += 1,
            Kind::Downsample(_) => self.report.downsampled += 1,
            Kind::Rewrite => self.report.rewritten += 1,
        }
        if let Outcome::Written(meta) = outcome {
            let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
            self.metrics
                .written_bytes
                .inc_by(files.map(|file| file.size_bytes).sum());
        }
        if !matches!(job.kind, Kind::Downsample(_)) && *outcome != Outcome::Unaffected {
            self.count_marks(SUPERSEDED, job.inputs.len());
        }
    }
}

/// What a pass would do, one line per step.
pub(super) fn preview(catalog: &Catalog, settings: &CompactorSettings, free: u64) -> Vec<String> {
    let mut lines = Vec::new();
    if matches!(settings.scope, Scope::All | Scope::Cleanup) {
        let garbage = find_garbage(catalog, settings);
        lines.extend(
            garbage
                .iter()
                .map(|block| format!("delete block {}", block.stored.listing.ulid)),
        );
    }
    for (stream, blocks) in by_stream(&catalog.live_blocks(settings), settings) {
        let policy = policy(settings, &stream, catalog.scanned_at, free);
        let rounds = match settings.scope {
            Scope::All | Scope::Downsample => forecast(blocks, &policy).0,
            Scope::Retention | Scope::Cleanup => vec![plan(&blocks, &policy)],
        };
        for round in rounds.into_iter().map(|round| in_scope(round, settings.scope)) {
            let name = |ulid: &Ulid| match catalog.blocks.contains_key(ulid) {
                true => format!("block {ulid}"),
                false => "a new block".to_owned(),
            };
            for (reason, blocks) in [(SUPERSEDED, &round.superseded), (EXPIRED, &round.expired)] {
                lines.extend(
                    blocks
                        .iter()
                        .map(|id| format!("mark {} of {stream} for deletion ({reason})", name(id))),
                );
            }
            lines.extend(round.jobs.iter().map(|job| describe(&stream, job)));
        }
    }
    lines
}

fn by_stream(live: &BTreeMap<Ulid, LiveBlock<'_>>, settings: &CompactorSettings) -> BTreeMap<Stream, Vec<Candidate>> {
    let mut streams: BTreeMap<Stream, Vec<Candidate>> = BTreeMap::new();
    for block in live.values() {
        let stream = streams.entry(block.stream(settings.replica_labels()));
        stream.or_default().push(block.candidate.clone());
    }
    streams
}

fn policy(settings: &CompactorSettings, stream: &Stream, now: Timestamp, free: u64) -> Policy {
    Policy {
        now,
        retention: settings.retention.periods(&stream.tenant),
        merge: matches!(settings.scope, Scope::All | Scope::Downsample),
        downsample: settings.downsample,
        // Inputs and result together leave a fifth of the space to others, such as the WAL.
        bytes_max: free / 5 * 2,
    }
}

fn in_scope(mut plan: Plan, scope: Scope) -> Plan {
    if !matches!(scope, Scope::All | Scope::Retention) {
        plan.expired.clear();
    }
    plan.jobs.retain(|job| match scope {
        // A block is downsampled only after it was merged and its pending deletions were applied.
        Scope::All | Scope::Downsample => true,
        Scope::Retention => job.kind == Kind::Rewrite,
        Scope::Cleanup => false,
    });
    plan
}

/// A recent block that a compactor other than `own_id` has written.
fn foreign_work(catalog: &Catalog, own_id: &str) -> Option<Ulid> {
    let mut metas = catalog.blocks.values().filter_map(|stored| stored.valid_meta());
    let foreign = metas.rfind(|meta| {
        let written = i64::try_from(meta.ulid.timestamp_ms()).unwrap_or(i64::MAX);
        catalog.scanned_at.saturating_sub(written) < RECENT_WORK_MS
            && match &*Provenance::of(meta).compactor {
                "" => meta.thanos.as_ref().is_some_and(|thanos| thanos.source == "compactor"),
                id => id != own_id,
            }
    });
    foreign.map(|meta| meta.ulid)
}

fn describe(stream: &Stream, job: &Job) -> String {
    let time = |at| jiff::Timestamp::from_millisecond(at).map_or_else(|_| at.to_string(), |at| at.to_string());
    let action = match job.kind {
        Kind::Merge => format!("compact {} blocks", job.inputs.len()),
        Kind::Downsample(resolution) => format!("downsample to {}m a block", resolution / 60_000),
        Kind::Rewrite => "apply deletions to a block".to_owned(),
    };
    let (from, to, megabytes) = (time(job.min_time), time(job.max_time), job.bytes as f64 / 1e6);
    format!("{action} of {stream} ({from} to {to}, {megabytes:.1} MB)")
}
