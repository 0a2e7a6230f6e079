//! One pass over the bucket: scan, plan and execute in rounds until nothing more can be done.

use super::{
    catalog::{Catalog, LiveBlock, QUARANTINE_REASON, Sources, only_whole},
    cleanup::{Garbage, Successor, await_uploads, borrow_reserve, find_garbage, is_short_of_space, keep_reserve},
    clock,
    error::CompactError,
    input::Filter,
    job::{INDEX_SIZE_REASON, JobRun, Outcome, keep_apart, quarantine},
    lease::Leases,
    metrics::CompactorMetrics,
    others::{StandDown, foreign_work, remember_thanos},
    plan::{Job, Kind, Obstacle, forecast, plan},
    preview::{by_stream, describe, explain, policy, unreadable},
    reason::{EXPIRED, SUPERSEDED, details},
    recovery::{Ground, restorations},
    schedule::{Attempt, Ended, Schedule},
    settings::{CompactorSettings, Scope},
    sharing,
};
use crate::{
    block::{BlockFormat, BlockWriteError},
    bucket::{
        BucketError, DELETION_MARK_FILE, ObjectStore, block_object, list_block, mark_for_deletion, object,
        prune_removals, record_removal,
    },
    index::IndexWriteError,
};
use model::env::Env;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fmt,
    sync::Once,
};
use ulid::Ulid;

const THANOS_WARNING: &str = "downsampling partitions: if a Thanos store gateway reads this bucket, give the receivers \
    --block.partition-series=0, because its downsampled queries omit the partitions that are not downsampled yet";

/// The results of a pass.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Merges completed.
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
    /// Why a default compactor did nothing.
    pub stood_down: Option<StandDown>,
    /// Deletion marks removed, because the replacing block is lost or retention was extended.
    pub restored: usize,
    /// Blocks whose work cannot be done until an operator repairs them or frees disk space.
    pub blocked: usize,
    /// Blocks converted to another format.
    pub converted: usize,
}

impl Report {
    /// Whether nothing failed and nothing is blocked.
    pub fn is_success(&self) -> bool {
        self.failed == 0 && self.blocked == 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} compacted, {} downsampled, {} rewritten, {} expired, {} deleted, {} restored, {} quarantined, {} left to other compactors, {} blocked, {} failed",
            self.compacted,
            self.downsampled,
            self.rewritten,
            self.expired,
            self.deleted,
            self.restored,
            self.quarantined,
            self.leased,
            self.blocked,
            self.failed
        )?;
        match self.converted {
            0 => Ok(()),
            converted => write!(f, ", {converted} converted"),
        }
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
    /// The reasons for blocked work that have already been logged.
    pub(super) logged_obstacles: &'a mut Vec<Obstacle>,
    pub(super) report: Report,
    pub(super) state: State,
}

/// State kept between the rounds of a pass.
#[derive(Default)]
pub(super) struct State {
    /// Jobs already attempted. Nothing is tried twice, so the pass ends even if something keeps failing.
    tried_jobs: HashSet<Job>,
    /// The jobs that were postponed until the next scan, each with the block that the last scan had not seen.
    outdated: HashSet<(Job, Ulid)>,
    /// The abridged blocks on which there is work. The next scan reads all their sources.
    needed: BTreeSet<Ulid>,
    /// The inputs of the jobs that have succeeded.
    finished: HashSet<Ulid>,
    tried_marks: HashSet<(Ulid, &'static str)>,
    tried_restorations: HashSet<Ulid>,
    /// Blocks whose replacement was missing in one scan. They are restored if a second scan confirms it.
    suspects: HashSet<Ulid>,
    /// For each block that this pass wrote or verified, whether the block was intact.
    verified: HashMap<Ulid, bool>,
    /// See [`Catalog::clock_lead`]. `None` until an expiry or deletion requires measuring it.
    clock_lead: Option<i64>,
    has_reported_clock: bool,
    /// The reasons for blocked work found in the last round.
    obstacles: Vec<Obstacle>,
}

impl State {
    fn attempts(&self) -> usize {
        self.tried_jobs.len() + self.outdated.len() + self.tried_marks.len() + self.needed.len()
    }
}

impl Pass<'_> {
    pub(super) async fn run(mut self, catalog: &mut Catalog) -> Result<Report, CompactError> {
        let (mut loan, mut is_first) = (None, true);
        loop {
            catalog.sources = Sources::AbridgedExcept(self.state.needed.clone());
            catalog.scan(self.store, self.env.clock.now()).await?;
            for error in std::mem::take(&mut catalog.errors) {
                self.fail("read the bucket", &error);
            }
            if std::mem::take(&mut is_first)
                && let Err(error) = remember_thanos(self.store, catalog, self.settings).await
            {
                self.fail("record that Thanos uses the bucket", &error);
            }
            if self.settings.is_default {
                self.report.stood_down = foreign_work(catalog, &self.leases.owner).map(StandDown::RecentBlock);
                if self.report.stood_down.is_some() {
                    return Ok(self.report);
                }
            }
            if self.restore(catalog).await {
                continue;
            }
            loan = loan.or_else(|| borrow_reserve(self.env, catalog, self.settings));
            self.check_clock(catalog).await;
            if self.settings.scope != Scope::Cleanup {
                let now = catalog.trusted_now();
                for error in catalog
                    .held
                    .settle(self.store, self.settings, now, &mut catalog.deletions)
                    .await
                {
                    self.fail("decide a deletion request", &error);
                }
            }
            // Deleting first frees space if the bucket shares a disk with the work directory.
            if matches!(self.settings.scope, Scope::All | Scope::Cleanup) && self.clean_up(catalog).await {
                continue;
            }
            if !self.round(catalog).await? {
                break;
            }
        }
        keep_reserve(self.env, catalog, self.settings, loan).await;
        if let Err(error) = prune_removals(self.store, catalog.trusted_now()).await {
            self.fail("prune the records of removed blocks", &error);
        }
        if self.report.downsampled > 0
            && let Err(error) = self.leases.prune(catalog.trusted_now()).await
        {
            self.fail("delete old leases", &error);
        }
        let is_gone = |ulid: Ulid| match catalog.blocks.get(&ulid) {
            Some(block) => {
                block.marked_at.is_some() || (self.report.leased == 0 && self.state.finished.contains(&ulid))
            }
            None => (ulid.timestamp_ms() as i64) < catalog.scanned_at,
        };
        if let Err(error) = sharing::prune(self.store, catalog.trusted_now(), is_gone).await {
            self.fail("delete the staged portions of jobs", &error);
        }
        let stored = catalog.blocks.values();
        self.report.quarantined = stored
            .filter(|block| block.quarantine.is_some() && block.marked_at.is_none())
            .count();
        self.log_obstacles(catalog);
        Ok(self.report)
    }

    /// Removes the deletion marks that are no longer justified. Returns whether the bucket has to be scanned again.
    async fn restore(&mut self, catalog: &Catalog) -> bool {
        let mut is_outdated = false;
        for restoration in restorations(catalog, self.settings) {
            let (ulid, ground) = (restoration.ulid, restoration.ground);
            // Restore only after a second scan confirms the loss: a listing made during a compaction can show the
            // inputs' deletion marks but not yet the new block.
            if ground == Ground::SuccessorLost && self.state.suspects.insert(ulid) {
                is_outdated = true;
            } else if self.state.tried_restorations.insert(ulid) {
                is_outdated = true;
                if let Err(error) = restoration.apply(self.store).await {
                    self.fail("remove a deletion mark", &error);
                    continue;
                }
                tracing::warn!(block = %ulid, "deletion mark removed: {ground}");
                self.metrics.restored.get_or_create(&[("reason", ground.name())]).inc();
                self.report.restored += 1;
                self.state.tried_marks.retain(|(marked, _)| *marked != ulid);
            }
        }
        is_outdated
    }

    /// Makes expiry and deletion follow the bucket's clock if the local one is far ahead of it.
    async fn check_clock(&mut self, catalog: &mut Catalog) {
        let (settings, now) = (self.settings, catalog.scanned_at);
        let depends_on = |catalog: &Catalog, earlier| {
            clock::due_at(catalog, settings, now) > clock::due_at(catalog, settings, earlier)
        };
        let known = clock::last_write(catalog).min(now);
        if self.state.clock_lead.is_none()
            && now.saturating_sub(known) > clock::TOLERANCE_MS
            && depends_on(catalog, known)
        {
            let lead = match clock::lead(self.store, &*self.env.clock, &self.leases.owner).await {
                Ok(lead) => lead,
                // Writing the object that measures the bucket's clock can fail, for example on a full disk. Use the
                // time of the bucket's last write instead, so that whatever was due by then is still deleted.
                Err(error) => {
                    self.fail("read the bucket's clock", &error);
                    self.state.has_reported_clock = true;
                    now.saturating_sub(known)
                }
            };
            self.state.clock_lead = Some(if lead > clock::TOLERANCE_MS { lead } else { 0 });
        }
        let lead = self.state.clock_lead.unwrap_or(0);
        if lead > 0 && !self.state.has_reported_clock && depends_on(catalog, now.saturating_sub(lead)) {
            self.state.has_reported_clock = true;
            let error = format!("the local clock is {} s ahead of the bucket's; correct it", lead / 1000);
            self.fail("expire or delete what is due only by the local clock", &error);
        }
        catalog.clock_lead = lead;
    }

    /// Counts the blocks whose work is blocked, and logs the obstacles that have not been logged before.
    fn log_obstacles(&mut self, catalog: &Catalog) {
        let mut obstacles = std::mem::take(&mut self.state.obstacles);
        obstacles.extend(unreadable(catalog).filter(|_| self.settings.scope != Scope::Cleanup));
        let blocked = obstacles.iter().filter(|obstacle| obstacle.is_failure());
        self.report.blocked = blocked.map(|obstacle| obstacle.block).collect::<HashSet<_>>().len();
        let logged_obstacles: HashSet<&Obstacle> = self.logged_obstacles.iter().collect();
        for obstacle in obstacles.iter().filter(|obstacle| !logged_obstacles.contains(obstacle)) {
            let line = format!("block {} {}", obstacle.block, explain(catalog, obstacle));
            match obstacle.is_failure() {
                true => tracing::warn!("{line}"),
                false => (self.progress)(&line),
            }
        }
        *self.logged_obstacles = obstacles;
    }

    fn fail(&mut self, operation: &str, error: &dyn fmt::Display) {
        tracing::warn!(%error, "compactor cannot {operation}; the next pass retries");
        self.metrics.failures.inc();
        self.report.failed += 1;
    }

    /// Verifies the blocks that replaced those in `garbage`, and keeps the inputs of any that cannot be verified.
    /// Returns whether a damaged block was found.
    async fn verify_successors(&mut self, catalog: &Catalog, garbage: &mut Vec<Garbage<'_>>) -> bool {
        let mut has_damage = false;
        for successor in Successor::find(catalog, garbage) {
            let ulid = successor.meta.ulid;
            if !self.state.verified.contains_key(&ulid) {
                let result = Box::pin(successor.verify(self.env, self.store, self.settings)).await;
                self.state.verified.insert(ulid, result.is_ok());
                match result {
                    Ok(()) => {}
                    Err(CompactError::Damaged { reason, .. }) => {
                        self.quarantine(ulid, &reason).await;
                        has_damage = true;
                    }
                    // Another compactor has replaced and deleted the block since the scan.
                    Err(CompactError::Bucket(error)) if error.is_not_found() => {}
                    Err(error) => self.fail("verify a block before its inputs are deleted", &error),
                }
            }
            if !self.state.verified[&ulid] {
                garbage.retain(|block| !successor.inputs.contains(&block.stored.listing.ulid));
            }
        }
        has_damage
    }

    /// Deletes the blocks and abandoned uploads that are due. If it finds a damaged replacement block, it deletes
    /// nothing and returns `true`, so that the bucket is scanned again.
    async fn clean_up(&mut self, catalog: &Catalog) -> bool {
        let mut garbage = find_garbage(catalog, self.settings, self.settings.free_space(&*self.env.fs));
        // Do not delete blocks that should have been restored but whose deletion mark could not be removed.
        let wanted: HashSet<Ulid> = restorations(catalog, self.settings)
            .iter()
            .map(|block| block.ulid)
            .collect();
        garbage.retain(|block| !wanted.contains(&block.stored.listing.ulid));
        let mut successors = Successor::find(catalog, &garbage)
            .into_iter()
            .map(|block| block.meta.ulid);
        let Some(first) = successors.find(|ulid| !self.state.verified.contains_key(ulid)) else {
            return self.delete(catalog, garbage).await;
        };
        // Verification reads whole blocks, so one compactor does it for all that find the same garbage.
        let (leases, name) = (self.leases, format!("cleanup-{first}"));
        let work = async { Ok::<_, BucketError>(self.delete(catalog, garbage).await) };
        match leases.holding(&name, Box::pin(work)).await {
            Ok(Some(has_damage)) => has_damage,
            Ok(None) => {
                self.report.leased += 1;
                false
            }
            Err(error) => {
                self.fail("take the lease for deleting blocks", &error);
                false
            }
        }
    }

    /// Deletes `garbage`, unless a replacement block is damaged. Returns whether one is.
    async fn delete(&mut self, catalog: &Catalog, mut garbage: Vec<Garbage<'_>>) -> bool {
        if self.verify_successors(catalog, &mut garbage).await {
            return true;
        }
        await_uploads(&garbage, &*self.env.clock).await;
        let mut deleted = HashSet::new();
        for block in garbage {
            let is_short = || is_short_of_space(catalog, self.settings, self.settings.free_space(&*self.env.fs));
            if !block.after.iter().all(|ulid| deleted.contains(ulid)) || (block.is_early && !is_short()) {
                continue;
            }
            match block.delete(self.store).await {
                Ok(false) => {}
                Ok(true) => {
                    let ulid = block.stored.listing.ulid;
                    if block.is_early {
                        tracing::warn!(block = %ulid, "the disk is nearly full; deleted a marked block before --delete-delay");
                    }
                    deleted.insert(ulid);
                    self.metrics.deleted.inc();
                    self.report.deleted += 1;
                }
                Err(error) => self.fail("delete a block", &error),
            }
        }
        false
    }

    /// Plans and runs one round of work for each compaction group. Returns whether anything was attempted.
    async fn round(&mut self, catalog: &Catalog) -> Result<bool, CompactError> {
        let attempts = self.state.attempts();
        for stored in catalog.blocks.values() {
            if let Some(Err(reason)) = &stored.meta
                && stored.quarantine.is_none()
                && stored.marked_at.is_none()
            {
                self.quarantine(stored.listing.ulid, reason).await;
            }
        }
        let live = catalog.live_blocks(self.settings);
        let (streams, live) = (by_stream(&live, self.settings), only_whole(live));
        let free = self.env.fs.free_space(&self.settings.work_dir)?;
        let (mut jobs, mut pending) = (Vec::new(), 0);
        self.state.obstacles.clear();
        for (stream, blocks) in streams {
            let policy = policy(catalog, self.settings, &stream, free);
            let mut plan = plan(&blocks, &policy);
            plan.superseded.retain(|ulid| self.are_whole(catalog, &live, [ulid]));
            plan.expired.retain(|ulid| self.are_whole(catalog, &live, [ulid]));
            (plan.jobs).retain(|job| {
                self.are_whole(
                    catalog,
                    &live,
                    job.inputs.iter().chain(&job.replaces).chain(&job.checks),
                )
            });
            self.mark(&live, &plan.superseded, SUPERSEDED).await;
            self.report.expired += self.mark(&live, &plan.expired, EXPIRED).await;
            self.state.obstacles.append(&mut plan.obstacles);
            if !plan.jobs.is_empty() {
                pending += forecast(blocks, &policy)
                    .0
                    .rounds
                    .iter()
                    .map(|round| round.jobs.len())
                    .sum::<usize>();
            }
            jobs.extend(plan.jobs.into_iter().map(|job| (stream.clone(), job)));
        }
        // Run rewrites and rebuilds first, so that a backlog of merges does not delay deletions.
        jobs.sort_by_key(|(_, job)| job.kind != Kind::Rewrite && !job.is_rebuild);
        self.metrics.pending_jobs.set(pending as i64);
        let Some(deletions) = &catalog.deletions else {
            return Ok(self.state.attempts() > attempts);
        };
        jobs.retain(|(_, job)| self.state.tried_jobs.insert(job.clone()));
        let (env, store, settings, leases) = (self.env, self.store, self.settings, self.leases);
        let runs = jobs.iter().map(|(stream, job)| {
            let run = JobRun {
                env,
                store,
                settings,
                compactor: &leases.owner,
                leases: Some(leases),
                job,
                catalog,
                live: &live,
                deletions,
                relabel: None,
                after_relabel: Filter::default(),
                salvage: false,
                dry_run: false,
            };
            (stream, run)
        });
        let mut schedule = Schedule::new(leases, runs.collect());
        while let Some(ended) = schedule.next().await {
            self.record(ended).await;
        }
        Ok(self.state.attempts() > attempts)
    }

    /// Whether `blocks` have their full source lists, which work on them requires. If not, the next scan reads those
    /// lists.
    fn are_whole<'b>(
        &mut self,
        catalog: &Catalog,
        whole: &BTreeMap<Ulid, LiveBlock<'_>>,
        blocks: impl IntoIterator<Item = &'b Ulid>,
    ) -> bool {
        let abridged = Vec::from_iter(blocks.into_iter().filter(|ulid| !whole.contains_key(ulid)));
        let was_needed =
            |ulid: &&&Ulid| matches!(&catalog.sources, Sources::AbridgedExcept(read) if read.contains(ulid));
        if let Some(ulid) = abridged.iter().find(was_needed) {
            self.fail("read the sources of a block", &format!("{ulid} has no valid meta.json"));
        }
        self.state.needed.extend(abridged.iter().copied());
        abridged.is_empty()
    }

    /// Marks blocks for deletion and returns how many.
    async fn mark(&mut self, live: &BTreeMap<Ulid, LiveBlock<'_>>, blocks: &[Ulid], reason: &'static str) -> usize {
        let (mut marked, now) = (0, self.env.clock.now() / 1000);
        for &ulid in blocks {
            if !self.state.tried_marks.insert((ulid, reason)) {
                continue;
            }
            let (store, block) = (self.store, &live[&ulid].candidate);
            let details = details(reason, &[], &self.settings.author());
            let mark = async {
                if reason == EXPIRED && block.resolution == 0 {
                    record_removal(store, ulid, &block.sources).await?;
                }
                mark_for_deletion(store, ulid, &details, now).await
            };
            let written = match mark.await {
                // On a full disk, write an empty mark, which takes no space. Readers and the compactor treat it as an
                // operator's mark.
                Err(error) if error.is_full() && reason == EXPIRED => {
                    object::write(store, &block_object(ulid, DELETION_MARK_FILE), Vec::new()).await
                }
                written => written,
            };
            match written {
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
        if self.state.tried_marks.insert((ulid, QUARANTINE_REASON))
            && let Err(error) = quarantine(self.store, ulid, reason, self.env.clock.now()).await
        {
            self.fail("quarantine a block", &error);
        }
    }

    async fn keep_apart(&mut self, ulid: Ulid, reason: &'static str, error: &CompactError) {
        if self.state.tried_marks.insert((ulid, reason))
            && let Err(error) = keep_apart(self.store, ulid, reason, &error.to_string(), self.env.clock.now()).await
        {
            self.fail("exclude a block from compaction", &error);
        }
    }

    /// Counts a job that has ended, and marks the inputs that would fail it again.
    async fn record(&mut self, ended: Ended<'_>) {
        let (job, seconds) = (ended.run.job, ended.elapsed.as_secs_f64());
        let description = describe(ended.stream, job);
        let result = match ended.result {
            Ok(Attempt::Done(outcome)) => {
                self.count(job, &outcome);
                let report = &self.report;
                let done = report.compacted + report.downsampled + report.rewritten + report.converted;
                let total = done as i64 + self.metrics.pending_jobs.get().max(0);
                (self.progress)(&format!("[{done}/{total}] {description} in {seconds:.1}s"));
                "success"
            }
            Ok(Attempt::Leased) => {
                self.report.leased += 1;
                "skipped"
            }
            Ok(Attempt::Outdated(block)) => {
                if self.state.outdated.insert((job.clone(), block)) {
                    self.state.tried_jobs.remove(job);
                }
                "skipped"
            }
            Err(CompactError::Obsolete) => "skipped",
            Err(CompactError::Bucket(error)) if error.is_not_found() && self.lost_input(job).await => "skipped",
            Err(CompactError::Damaged { ulid, reason }) => {
                self.quarantine(ulid, &reason).await;
                "quarantined"
            }
            Err(
                error @ CompactError::Write(BlockWriteError::Index {
                    error: IndexWriteError::TooLarge(_),
                    ..
                }),
            ) if job.kind == Kind::Merge => {
                for ulid in &job.inputs {
                    self.keep_apart(*ulid, INDEX_SIZE_REASON, &error).await;
                }
                "skipped"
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
        for ulid in job.inputs.iter().chain(&job.checks) {
            let listing = list_block(self.store, *ulid).await;
            if listing.is_ok_and(|listing| !listing.is_complete()) {
                return true;
            }
        }
        false
    }

    fn count(&mut self, job: &Job, outcome: &Outcome) {
        self.state.finished.extend(&job.inputs);
        self.metrics.pending_jobs.dec();
        self.metrics.last_progress.set(self.env.clock.now() / 1000);
        match job.kind {
            Kind::Merge => self.report.compacted += 1,
            Kind::Downsample(_) if *outcome == Outcome::Unaffected => self.report.rewritten += 1,
            Kind::Downsample(_) => self.report.downsampled += 1,
            Kind::Rewrite => self.report.rewritten += 1,
            Kind::Convert => self.report.converted += 1,
        }
        if let Outcome::Written(meta) = outcome {
            if matches!(job.kind, Kind::Downsample(_)) && !job.partition.is_all() && job.format == BlockFormat::Thanos {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| tracing::warn!("{THANOS_WARNING}"));
            }
            self.state.verified.insert(meta.ulid, true);
            let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
            self.metrics
                .written_bytes
                .inc_by(files.map(|file| file.size_bytes).sum());
        }
        if *outcome != Outcome::Unaffected {
            self.count_marks(SUPERSEDED, job.retired().len());
        }
    }
}
