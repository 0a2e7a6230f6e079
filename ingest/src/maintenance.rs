//! The background loop that cuts, uploads and truncates.
//!
//! One round runs at a time, and each step enables the next: cut a block, upload it, drop its samples from the head,
//! write a checkpoint, delete WAL segments, delete the local block. Any step may fail or be interrupted; the next round
//! resumes. Requests to the bucket run beside the rounds, so a slow bucket delays no cut.

mod symbol_order;
pub(crate) mod cut;
mod series_gc;
mod early_cut;
mod rewrite;
pub(crate) mod snapshot;
mod ship;
mod local_retention;
mod undo;
mod purge;
mod deletions;
mod holes;
mod losses;
pub(crate) mod recovery;

use crate::{
    checkpoint,
    lock::Mutex,
    settings::SyncPolicy,
    state::{
        Core,
        local_blocks::{BlockState, Health, LocalBlock, Upload},
        millis, spill,
    },
    wal::{Wal, format::FileKind, tombstones::Deletion},
};
use cut::{CutBlock, Job, Workspace};
use futures::future::{self, Either};
use local_retention::FOUND_WITHIN;
use model::{
    admin::{AdminError, Deleted},
    env::unless,
    memory::Demand,
    tenant::Tenant,
};
use rewrite::rewrite;
use snapshot::snapshot;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use storage::{block::sync_folders, bucket::ObjectStore};
use tokio::sync::{Notify, oneshot, watch};

/// How long after a block's upload the head may keep its samples for queries that began before the block existed. No
/// query runs longer than this.
const READERS_TIME_MAX: Duration = Duration::from_secs(600);

/// How long a maintenance round waits for the bucket check or the uploads before it leaves them running in the
/// background.
const BUCKET_WAIT: Duration = Duration::from_secs(1);

/// The minimum pause before a round that memory pressure triggers. The longer pause applies if memory was still short
/// after the previous round.
const PRESSURE_PAUSE: Duration = Duration::from_millis(250);
const PERSISTENT_PRESSURE_PAUSE: Duration = Duration::from_secs(2);

/// The pause before retrying a failed checkpoint. It is long because every attempt starts a new WAL segment.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(60);

/// The maximum number of two-hour windows cut as one group. It limits how many chunks are selected for a cut but not
/// yet written, and how long the burst of disk writes lasts.
const CUT_GROUP_MAX: usize = 256;

/// The minimum number of two-hour windows that are cut as a group. Fewer are cut one by one, because a shared file
/// system sync also flushes unrelated dirty pages.
const CUT_GROUP_MIN: usize = 8;

/// The pause before the bucket is listed again after a failed listing.
const BUCKET_PAUSE: Duration = Duration::from_secs(5 * 60);

/// How often the bucket is checked while a compactor may change blocks that have local copies.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why not everything was cut and uploaded.
#[derive(Debug, thiserror::Error)]
pub enum CutError {
    /// The ingester is starting or shutting down.
    #[error("{0}")]
    NotReady(String),
    /// Some blocks could not be written or uploaded. They are retried in the background, and nothing is lost.
    #[error("not everything was cut and uploaded: {}", failures.join("; "))]
    Incomplete {
        /// A description of each failure.
        failures: Vec<String>,
        /// The blocks that were uploaded.
        blocks: Vec<CutBlock>,
    },
}

/// The state of an ingester's background maintenance.
pub(crate) struct Maintenance {
    core: Arc<Core>,
    pub(crate) bucket: Arc<dyn ObjectStore>,
    wal_dir: PathBuf,
    /// Held during a round or an admin operation, so that only one runs at a time.
    round_lock: Arc<tokio::sync::Mutex<()>>,
    /// `checking` is held while local blocks are compared with the bucket, and `uploading` while they are uploaded.
    /// Only the holder of `round_lock` starts either task.
    checking: Arc<tokio::sync::Mutex<()>>,
    uploading: Arc<tokio::sync::Mutex<()>>,
    /// Signalled to cancel the bucket check and the uploads.
    cancel: watch::Sender<()>,
    /// The tenant whose writes are paused while a deletion copies that tenant's head samples to an undo block.
    frozen: watch::Sender<Option<Tenant>>,
    /// Notifies the running upload task that there may be new blocks.
    more_blocks: Notify,
    /// Blocks that the bucket check found safe to delete locally. The next round deletes their local copies.
    confirmed: Mutex<Vec<Arc<LocalBlock>>>,
    /// Whether any maintenance round since startup has looked for ended series to drop. The first round must look for
    /// them, because replay restores the series that were dropped after the last checkpoint.
    has_collected_series: AtomicBool,
    /// After a failure, the monotonic time before which no checkpoint is attempted.
    checkpoint_not_before: Mutex<Duration>,
    /// After a failure, the monotonic time before which the bucket is not checked.
    bucket_not_before: Mutex<Duration>,
    /// When [`Self::follow_bucket`] is due, by the monotonic clock.
    follow_at: Mutex<Duration>,
    /// Whether the loop is running. Shutdown waits for it to end.
    running: watch::Sender<bool>,
}

impl Maintenance {
    pub(crate) fn new(core: Arc<Core>, bucket: Arc<dyn ObjectStore>, wal_dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            core,
            bucket,
            wal_dir,
            round_lock: Arc::default(),
            checking: Arc::default(),
            uploading: Arc::default(),
            cancel: watch::Sender::new(()),
            frozen: watch::Sender::new(None),
            more_blocks: Notify::new(),
            confirmed: Mutex::default(),
            has_collected_series: AtomicBool::new(false),
            checkpoint_not_before: Mutex::default(),
            bucket_not_before: Mutex::default(),
            follow_at: Mutex::default(),
            running: watch::Sender::new(true),
        })
    }

    /// Asks the loop to stop after its current step.
    pub(crate) fn close(&self) {
        self.core.closing.send_replace(true);
    }

    /// Completes when the maintenance loop, admin operations, the bucket check and the uploads have all ended.
    pub(crate) async fn closed(&self) {
        // An error also means that the loop has ended.
        let _ = self.running.subscribe().wait_for(|running| !running).await;
        let _guard = self.round_lock.lock().await;
        // Wait for the bucket check and the upload task. They stop on their own, after recording what was uploaded.
        drop(self.checking.lock().await);
        drop(self.uploading.lock().await);
    }

    /// Spawns `work` (the bucket check or the uploads) and waits briefly for it to finish. Does nothing if its previous
    /// run still holds the lock `slot`. The caller must hold `round_lock`.
    async fn spawn_bucket_work(
        &self,
        slot: &Arc<tokio::sync::Mutex<()>>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let Ok(slot) = Arc::clone(slot).try_lock_owned() else {
            return;
        };
        let (mut cancel, (sender, receiver)) = (self.cancel.subscribe(), oneshot::channel::<()>());
        let task = async move {
            drop(future::select(Box::pin(work), Box::pin(cancel.changed())).await);
            drop((slot, sender));
        };
        self.core.env.spawn.service("ingest-bucket", Box::pin(task));
        future::select(receiver, self.core.env.clock.sleep(BUCKET_WAIT)).await;
    }

    /// Cancels the bucket check and the uploads, and waits for them to stop. The next round restarts them. The caller
    /// must hold `round_lock`.
    async fn cancel_bucket_work(&self) {
        self.cancel.send_replace(());
        drop(self.checking.lock().await);
        drop(self.uploading.lock().await);
    }

    /// Moves sealed chunks to files whenever the WAL has grown by 1/64 of the memory budget, even during a cut. A
    /// sender that is catching up could otherwise fill a small budget between two rounds.
    async fn keep_spilling(self: Arc<Self>, wal: Arc<Wal>) {
        let step = (self.core.env.memory().limit() / 64) as u64;
        while self.unless_closed(wal.grown_by(step)).await.is_some() {
            let core = Arc::clone(&self.core);
            let relieve = move || {
                spill::spill(&core);
                if early_cut::is_due(&core) {
                    core.ooo_memory.pressure.notify_one();
                }
            };
            self.core.env.spawn.blocking("spill", Box::new(relieve)).await;
        }
    }

    /// Runs rounds until the ingester is closed. Spawned as its own task.
    pub(crate) async fn run(self: Arc<Self>) {
        if let Some(wal) = self.core.wal() {
            let spilling = Arc::clone(&self).keep_spilling(Arc::clone(wal));
            self.core.env.spawn.service("spill", Box::pin(spilling));
            let (_guard, this) = (self.round_lock.lock().await, Arc::clone(&self));
            self.spawn_bucket_work(&self.checking, async move { this.follow_bucket(true).await })
                .await;
            self.remove_confirmed().await;
        }
        while !self.core.is_closing() {
            self.pause().await;
            if !self.core.is_closing() {
                let _guard = self.round_lock.lock().await;
                self.round().await;
            }
        }
        self.running.send_replace(false);
    }

    /// Waits for the next round, writing a checkpoint whenever the WAL grows too long in the meantime. A busy node logs
    /// hundreds of megabytes between rounds, all of which a restart would have to replay.
    async fn pause(&self) {
        let clock = &self.core.env.clock;
        let least = match self.core.ooo_memory.is_short(&self.core.head) {
            true => PERSISTENT_PRESSURE_PAUSE,
            false => PRESSURE_PAUSE,
        };
        let pressed = async {
            self.core.ooo_memory.pressure.notified().await;
            clock.sleep(least).await;
        };
        let pause = future::select(clock.sleep(self.core.settings.maintenance_interval), Box::pin(pressed));
        let mut pause = future::select(pause, Box::pin(self.core.closed()));
        while let Some(wal) = self.core.wal() {
            // Only the wait may be cancelled, never a checkpoint that is being written.
            match future::select(pause, Box::pin(wal.grown_by(self.wal_headroom(wal)))).await {
                Either::Left(_) => return,
                Either::Right((_, rest)) => pause = rest,
            }
            let _guard = self.round_lock.lock().await;
            if self.wal_headroom(wal) == 0 && !(self.wants_checkpoint(wal) && self.try_checkpoint(wal).await.is_ok()) {
                break;
            }
        }
        pause.await;
    }

    /// Cuts and uploads the whole head, and returns once all local blocks are in the bucket.
    pub(crate) async fn cut_now(self: &Arc<Self>) -> Result<Vec<CutBlock>, CutError> {
        let round = self.run_exclusive(async |this| this.flush().await);
        round.await.map_err(CutError::NotReady)?
    }

    /// Runs [`Self::cut_now`], then deletes the local copies of all uploaded blocks.
    pub(crate) async fn hand_over(self: &Arc<Self>) -> Result<(), String> {
        let done = self.run_exclusive(async |this| {
            // This also confirms that the bucket has every block.
            this.flush().await.map_err(|error| error.to_string())?;
            this.drop_undo_blocks().await.map_err(|error| error.to_string())?;
            let mut copies = this.core.blocks.all();
            let is_removable =
                |state: BlockState| state.shipped().is_some() && state.is_absorbed() && state.is_forgotten();
            copies.retain(|local| is_removable(local.state()));
            if copies.len() == this.core.blocks.count() {
                this.core.blocks.mark_handed_over();
            }
            let core = Arc::clone(&this.core);
            this.background("retention", move || local_retention::remove(&core, &copies))
                .await;
            match this.core.blocks.count() {
                0 => Ok(()),
                left => Err(format!("{left} local blocks cannot be deleted yet")),
            }
        });
        done.await?
    }

    /// Deletes samples from the head, the WAL and local blocks, and returns once the deletion is durable.
    pub(crate) async fn delete(self: &Arc<Self>, deletion: Deletion) -> Result<Deleted, AdminError> {
        let deleted = self.run_exclusive(async move |this| {
            let deleted = this.delete_everywhere(deletion.clone()).await;
            this.keep_unfilled(&deletion);
            this.note_change(&deletion);
            deleted
        });
        deleted.await.map_err(AdminError::Unavailable)?
    }

    /// Rewrites the tenant's local blocks that have tombstones. Uploaded ones are skipped, since local retention soon
    /// removes them.
    pub(crate) async fn clean_tombstones(self: &Arc<Self>, tenant: &Tenant) -> Result<(), AdminError> {
        let tenant = Some(tenant.clone());
        let rewritten = self.run_exclusive(async |this| this.rewrite(tenant).await);
        let failures = rewritten.await.map_err(AdminError::Unavailable)?;
        match failures.is_empty() {
            true => Ok(()),
            false => Err(AdminError::Storage(failures.join("; "))),
        }
    }

    /// Writes a snapshot of the tenant's local data and returns the name of its directory.
    pub(crate) async fn snapshot(self: &Arc<Self>, tenant: &Tenant, skip_head: bool) -> Result<String, AdminError> {
        let (core, tenant) = (Arc::clone(&self.core), tenant.clone());
        let copy = move || snapshot(&core, &tenant, skip_head);
        let copied = self.run_exclusive(async |this| this.background("snapshot", copy).await);
        let copied = copied.await.map_err(AdminError::Unavailable)?;
        copied.ok_or_else(interrupted)?.map_err(AdminError::Storage)
    }

    /// Runs an admin operation while holding `round_lock`, or returns why it cannot run. It is spawned as a task
    /// because the caller may be cancelled: the lock must not be released while a thread is still working, nor a cut or
    /// deletion left half done.
    async fn run_exclusive<F>(self: &Arc<Self>, work: impl FnOnce(Arc<Self>) -> F) -> Result<F::Output, String>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        if self.core.wal().is_none() {
            return Err(self.core.not_ready());
        }
        if self.core.is_closing() {
            return Err("the ingester is shutting down".into());
        }
        let guard = Arc::clone(&self.round_lock).lock_owned().await;
        let (work, (sender, receiver)) = (work(Arc::clone(self)), oneshot::channel());
        let task = async move {
            let outcome = work.await;
            drop(guard);
            // A caller that was cancelled learns the outcome by repeating its request.
            let _ = sender.send(outcome);
        };
        self.core.env.spawn.service("ingest-admin", Box::pin(task));
        receiver.await.map_err(|_| "the task was interrupted".into())
    }

    /// Rewrites the blocks that have tombstones and are not uploaded yet. Returns the failures.
    async fn rewrite(&self, tenant: Option<Tenant>) -> Vec<String> {
        let core = Arc::clone(&self.core);
        let needs_rewrite = move |local: &Arc<LocalBlock>| {
            tenant.as_ref().is_none_or(|tenant| local.tenant == *tenant)
                && local.state().shipped().is_none()
                && local.state().health != Health::AwaitsRestart
                && local.block.has_tombstones()
        };
        let rewritten = self.background("rewrite", move || {
            let blocks = core.blocks.all().into_iter().filter(needs_rewrite);
            let failed = |local: Arc<LocalBlock>| rewrite(&core, &local).err();
            blocks.filter_map(failed).collect()
        });
        rewritten.await.unwrap_or_else(|| vec![interrupted().to_string()])
    }

    /// Runs one round. Failures are logged and retried in the next. The caller must hold `round_lock`.
    async fn round(self: &Arc<Self>) {
        if let Some(wal) = self.core.wal() {
            self.cut(false, wal).await;
            self.drive_bucket_work().await;
            self.truncate(wal).await;
        }
    }

    /// Starts the bucket check and the uploads in the background, unless they are already running. The caller must hold
    /// `round_lock`.
    async fn drive_bucket_work(self: &Arc<Self>) {
        let this = Arc::clone(self);
        self.spawn_bucket_work(&self.checking, async move { drop(this.check_bucket(false).await) })
            .await;
        // The bucket has no tombstones, so deleted samples must be removed before the upload.
        self.rewrite(None).await;
        ship::quarantine_damaged(&self.core, &*self.bucket, false).await;
        let this = Arc::clone(self);
        let uploads = async move {
            let is_due = |local: &LocalBlock| {
                let state = local.state();
                // Do not upload a block from before the restart while the bucket check runs: a compactor may already
                // have replaced it.
                let is_in_doubt = state.upload == Upload::Inherited && this.checking.try_lock().is_err();
                this.core.env.clock.monotonic() >= state.not_before && !is_in_doubt && !local.block.has_tombstones()
            };
            ship::ship(&this.core, &*this.bucket, &this.more_blocks, is_due).await;
        };
        self.more_blocks.notify_one();
        self.spawn_bucket_work(&self.uploading, uploads).await;
        ship::quarantine_unusable(&self.core);
    }

    /// Compares the local blocks with the bucket, and adds those whose local copies may be deleted to `confirmed`.
    async fn check_bucket(&self, everything: bool) -> Result<(), String> {
        self.follow_bucket(everything).await;
        if everything || !self.unshipped().is_empty() || !local_retention::expired(&self.core).is_empty() {
            let confirmed = self.confirm(everything).await?;
            self.confirmed.lock().extend(confirmed);
        }
        Ok(())
    }

    async fn remove_confirmed(&self) {
        let (core, confirmed) = (Arc::clone(&self.core), std::mem::take(&mut *self.confirmed.lock()));
        if !confirmed.is_empty() {
            self.background("retention", move || local_retention::remove(&core, &confirmed))
                .await;
        }
    }

    /// Runs a round that cuts everything and waits for the uploads. The caller must hold `round_lock`.
    async fn flush(&self) -> Result<Vec<CutBlock>, CutError> {
        let Some(wal) = self.core.wal() else {
            return Err(CutError::NotReady(self.core.not_ready()));
        };
        self.cancel_bucket_work().await;
        ship::quarantine_unusable(&self.core);
        let mut failures = self.cut(true, wal).await;
        failures.extend(self.check_bucket(true).await.err());
        failures.extend(self.rewrite(None).await);
        let waiting: Vec<_> = self.unshipped();
        failures.extend(ship::quarantine_damaged(&self.core, &*self.bucket, true).await);
        failures.extend(ship::ship(&self.core, &*self.bucket, &Notify::new(), |_| true).await);
        ship::quarantine_unusable(&self.core);
        failures.extend(self.truncate(wal).await);
        let in_bucket = waiting.iter().filter(|local| local.state().shipped().is_some());
        let blocks = in_bucket.map(|local| CutBlock::of(local)).collect();
        match failures.is_empty() {
            true => Ok(blocks),
            false => Err(CutError::Incomplete { failures, blocks }),
        }
    }

    fn unshipped(&self) -> Vec<Arc<LocalBlock>> {
        self.core
            .blocks
            .all()
            .into_iter()
            .filter(|local| local.state().shipped().is_none())
            .collect()
    }

    /// Cuts the two-hour windows that are due and returns the failures.
    async fn cut(&self, everything: bool, wal: &Wal) -> Vec<String> {
        let core = Arc::clone(&self.core);
        let due = self.background("cut", move || {
            core.blocks.quarantine.try_save();
            let is_early = !everything && early_cut::is_due(&core);
            if is_early {
                tracing::warn!("cutting the head early: its chunks do not fit into --memory.limit");
            }
            let ended = (!everything && !is_early).then(|| early_cut::for_ended_series(&core));
            let ended = ended.unwrap_or_default();
            if !ended.is_empty() {
                tracing::info!(tenants = ended.len(), "cutting the head early to remove ended series");
            }
            let jobs = cut::due(&core, everything || is_early, ended);
            let workspace = (!jobs.is_empty()).then(|| Workspace::new(&core.head, core.env.memory()));
            Some((jobs, Arc::new(Mutex::new(workspace?))))
        });
        let Some((jobs, workspace)) = due.await.flatten() else {
            return Vec::new();
        };
        let mut failed = BTreeMap::new();
        for group in jobs.chunks(CUT_GROUP_MAX) {
            // A tenant's windows are cut in order, so a failure skips its later ones. Other tenants continue.
            let jobs: Vec<Job> = group
                .iter()
                .filter(|job| !failed.contains_key(job.tenant()))
                .cloned()
                .collect();
            if jobs.len() >= CUT_GROUP_MIN {
                failed.extend(self.cut_together(jobs, &workspace, wal).await);
                continue;
            }
            for job in jobs {
                let tenant = job.tenant().clone();
                if !failed.contains_key(&tenant)
                    && let Err(reason) = self.cut_window(job, &workspace, wal).await
                {
                    failed.insert(tenant, reason);
                }
            }
        }
        let describe = |(tenant, reason)| format!("cut tenant {tenant}: {reason}");
        failed.into_iter().map(describe).collect()
    }

    /// Cuts many windows with one wait for the WAL and one disk sync. Returns the failures by tenant.
    async fn cut_together(
        &self,
        jobs: Vec<Job>,
        workspace: &Arc<Mutex<Workspace>>,
        wal: &Wal,
    ) -> BTreeMap<Tenant, String> {
        let (core, marker) = (Arc::clone(&self.core), Arc::clone(workspace));
        let tenants: BTreeSet<Tenant> = jobs.iter().map(|job| job.tenant().clone()).collect();
        let interrupted = || {
            let describe = |tenant| (tenant, "the task was interrupted".to_owned());
            tenants.into_iter().map(describe).collect()
        };
        let marked = self.background("cut", move || -> Vec<_> {
            let mark = |job: Job| (cut::mark(&core, &job, &mut marker.lock()), job);
            jobs.into_iter().map(mark).collect()
        });
        let Some(marked) = marked.await else {
            return interrupted();
        };
        let until = marked
            .iter()
            .map(|(marking, _)| marking.logged)
            .max()
            .unwrap_or_default();
        let logged = self.sync_wal(wal, until).await;
        let (core, workspace) = (Arc::clone(&self.core), Arc::clone(workspace));
        let written = self.background("cut", move || match logged {
            Ok(()) => {
                let marked = marked.into_iter().map(|(marking, job)| (job, marking));
                cut::write_together(&core, marked.collect(), &mut workspace.lock())
            }
            Err(reason) => {
                let give_up = |(marking, job): (cut::Marking, Job)| {
                    cut::give_up(&core, &job, &marking, &reason);
                    (job.tenant().clone(), reason.to_string())
                };
                marked.into_iter().map(give_up).collect()
            }
        });
        written.await.unwrap_or_else(interrupted)
    }

    async fn cut_window(&self, job: Job, workspace: &Arc<Mutex<Workspace>>, wal: &Wal) -> Result<(), String> {
        let (core, marker) = (Arc::clone(&self.core), Arc::clone(workspace));
        let marked = self.background("cut", move || (cut::mark(&core, &job, &mut marker.lock()), job));
        let (marking, job) = marked.await.ok_or("the task was interrupted")?;
        let logged = self.sync_wal(wal, marking.logged).await;
        let (core, workspace) = (Arc::clone(&self.core), Arc::clone(workspace));
        let written = self.background("cut", move || match logged {
            Ok(()) => cut::write(&core, &job, marking, &mut workspace.lock()),
            Err(reason) => {
                cut::give_up(&core, &job, &marking, &reason);
                Err(reason.to_string())
            }
        });
        written.await.unwrap_or_else(|| Err("the task was interrupted".into()))
    }

    /// Completes when the WAL is on disk up to `sequence`, whatever the sync policy. A block that survives a crash must
    /// not hold samples that the WAL lost: the client may then send different samples for those times, and the next
    /// replay would skip them as already cut.
    async fn sync_wal(&self, wal: &Wal, sequence: u64) -> Result<(), Arc<str>> {
        if self.core.settings.sync != SyncPolicy::Never {
            return wal.wait_durable(sequence).await;
        }
        wal.wait(sequence).await?;
        let (core, dir) = (Arc::clone(&self.core), self.wal_dir.clone());
        let synced = self.background("sync", move || sync_folders(&*core.env.fs, [dir.as_path()]));
        let synced = synced.await.ok_or("the task was interrupted")?;
        synced.map_err(|error| format!("sync the write-ahead log: {error}").into())
    }

    /// Drops safely stored samples from the head, writes a checkpoint if one is due, and deletes local blocks that the
    /// bucket is confirmed to have. Returns the failures.
    async fn truncate(&self, wal: &Arc<Wal>) -> Vec<String> {
        let core = Arc::clone(&self.core);
        let is_first = !self.has_collected_series.swap(true, Ordering::Relaxed);
        self.background("forget", move || {
            let now = core.env.clock.now();
            // Limit how long queries can delay dropping a block's samples from the head, in case one never finishes.
            let waited_enough = |local: &LocalBlock| {
                let shipped = local.state().shipped();
                shipped.is_some_and(|at| now.saturating_sub(at) > millis(READERS_TIME_MAX))
            };
            let safe: Vec<_> = droppable_blocks(&core)
                .into_iter()
                .filter(|local| !local.state().is_forgotten())
                .filter(|local| core.blocks.is_known_to_readers(local) || waited_enough(local))
                .collect();
            leave_to_bucket(&core);
            cut::forget(&core, &safe);
            core.ooo_memory.recount(&core.head);
            core.blocks.close_unused();
            core.blocks.quarantine.refresh();
            series_gc::drop_idle_series(&core, is_first || !safe.is_empty());
            spill::spill(&core);
        })
        .await;
        let checkpoint = match self.wants_checkpoint(wal) {
            true => self.try_checkpoint(wal).await,
            false => Ok(()),
        };
        self.remove_confirmed().await;
        checkpoint.err().into_iter().collect()
    }

    /// Stops serving local copies of blocks that a compactor replaced, and deletes those that it removed.
    async fn follow_bucket(&self, now: bool) {
        let (core, time) = (Arc::clone(&self.core), self.core.env.clock.monotonic());
        let due = (*self.follow_at.lock()).max(*self.bucket_not_before.lock());
        let blocks = (now || time >= due).then(|| local_retention::watched(&core));
        let Some(blocks) = blocks.filter(|blocks| !blocks.is_empty()) else {
            return;
        };
        let followed = local_retention::follow_bucket(&core, &*self.bucket, blocks);
        let pause = match self.unless_closed(followed).await {
            None => return,
            Some(Ok(removed)) => {
                self.confirmed.lock().extend(removed);
                self.background("retention", move || leave_to_bucket(&core)).await;
                FOLLOW_INTERVAL
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot check the bucket for compacted blocks; serving the local copies");
                BUCKET_PAUSE
            }
        };
        *self.follow_at.lock() = self.core.env.clock.monotonic() + pause;
    }

    async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        unless(Box::pin(work), self.core.closed()).await
    }

    /// Verifies that the bucket has the uploaded blocks, and returns those whose local copies may be deleted.
    async fn confirm(&self, everything: bool) -> Result<Vec<Arc<LocalBlock>>, String> {
        let core = &self.core;
        if !everything && core.env.clock.monotonic() < *self.bucket_not_before.lock() {
            return Ok(Vec::new());
        }
        let confirming = async {
            local_retention::skip_superseded(core, &*self.bucket).await?;
            local_retention::confirm(core, &*self.bucket, everything).await
        };
        let Some(confirmed) = self.unless_closed(confirming).await else {
            return Ok(Vec::new());
        };
        confirmed.map_err(|error| {
            tracing::warn!(%error, "cannot list the bucket; keeping local blocks until it can be listed");
            *self.bucket_not_before.lock() = core.env.clock.monotonic() + BUCKET_PAUSE;
            format!("list the bucket: {error}")
        })
    }

    /// Returns whether a checkpoint is due: replay requires one, all new blocks are uploaded, or the WAL is too long.
    fn wants_checkpoint(&self, wal: &Wal) -> bool {
        let is_early = self.core.env.clock.monotonic() < *self.checkpoint_not_before.lock();
        if is_early || self.core.is_closing() || self.core.blocks.must_keep_log() {
            return false;
        }
        let states: Vec<_> = self
            .core
            .blocks
            .all()
            .iter()
            .map(|local| local.state())
            .filter(|s| !s.is_absorbed())
            .collect();
        let all_shipped = states.iter().all(|state| state.shipped().is_some());
        let is_needed = self.core.replay.needs_checkpoint.load(Ordering::Relaxed);
        is_needed || (!states.is_empty() && all_shipped) || self.wal_headroom(wal) == 0
    }

    /// Returns how many more bytes the WAL may grow before a checkpoint is due. The limit is at least twice the last
    /// checkpoint's size, because a checkpoint much larger than the WAL it replaces costs more than it saves.
    fn wal_headroom(&self, wal: &Wal) -> u64 {
        let checkpoint = self.core.replay.checkpoint_bytes.load(Ordering::Relaxed);
        let bytes_max = self.core.settings.image_bytes.max(checkpoint.saturating_mul(2));
        bytes_max.saturating_sub(wal.bytes())
    }

    /// Writes a checkpoint, and backs off for a while if that fails.
    async fn try_checkpoint(&self, wal: &Arc<Wal>) -> Result<(), String> {
        let written = self.write_checkpoint(wal).await;
        written.map_err(|reason| {
            self.core.metrics.checkpoint_failures.inc();
            *self.checkpoint_not_before.lock() = self.core.env.clock.monotonic() + CHECKPOINT_PAUSE;
            tracing::warn!(reason, "cannot write a head checkpoint; keeping the WAL segments");
            format!("head checkpoint: {reason}")
        })
    }

    async fn write_checkpoint(&self, wal: &Arc<Wal>) -> Result<(), String> {
        let number = wal.roll().await.map_err(|reason| reason.to_string())?;
        // The checkpoint omits the samples of blocks that were dropped from the head or uploaded.
        let is_omitted = |local: &Arc<LocalBlock>| local.state().is_forgotten() || local.state().shipped().is_some();
        let safe: Vec<_> = self.core.blocks.all().into_iter().filter(is_omitted).collect();
        let (core, dir, wal) = (Arc::clone(&self.core), self.wal_dir.clone(), Arc::clone(wal));
        let written = self.background("image", move || {
            for local in safe
                .iter()
                .filter(|local| local.state().shipped().is_none() && !local.state().is_absorbed())
            {
                // Only this block and the WAL segments have these samples, so verify the block before the segments are
                // deleted.
                let verified = local.verify().unwrap_or_else(|error| Err(error.to_string()));
                verified.map_err(|reason| format!("block {}: {reason}", local.ulid))?;
            }
            if safe.iter().any(|local| local.state().shipped().is_none())
                && let Err(error) = core.blocks.save_shipped()
            {
                tracing::warn!(%error, "cannot record the tenants and times of the blocks that await their upload");
            }
            // Until a loss is recorded, only the damaged files show it.
            let saved = core.blocks.quarantine.save();
            saved.map_err(|error| format!("record lost samples: {error}"))?;
            core.save_ages();
            let bytes = checkpoint::write(&core, &dir, number, &safe).map_err(|error| error.to_string())?;
            core.metrics.checkpoints.inc();
            core.replay.needs_checkpoint.store(false, Ordering::Relaxed);
            safe.iter().for_each(|local| local.change(BlockState::set_absorbed));
            delete_segments(&core, &dir, &wal, number).map_err(|error| error.to_string())?;
            core.blocks.quarantine.forget_log_damage();
            Ok::<u64, String>(bytes)
        });
        let bytes = written
            .await
            .unwrap_or_else(|| Err("the task was interrupted".into()))?;
        self.core.replay.checkpoint_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Runs blocking work on a low-priority thread. Returns `None` if it was interrupted.
    async fn background<T: Send + 'static>(&self, name: &str, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        self.core.env.spawn.run_background(name, work).await
    }
}

/// Hides from queries the local blocks that must be read from the bucket instead, once the bucket's readers have had
/// time to discover them.
fn leave_to_bucket(core: &Core) {
    let before = core.env.clock.now().saturating_sub(millis(FOUND_WITHIN));
    for local in core.blocks.all() {
        local.leave_to_bucket(&core.external_labels(&local.tenant), before);
    }
}

fn interrupted() -> AdminError {
    AdminError::Unavailable("interrupted: the ingester is shutting down".into())
}

/// Returns the blocks whose samples the head may drop. Uploaded blocks always qualify. Blocks that await upload
/// qualify, after full verification, if memory is short or if they are the oldest ones beyond the tenant's limit on
/// such blocks.
fn droppable_blocks(core: &Core) -> Vec<Arc<LocalBlock>> {
    let mut waiting: BTreeMap<_, Vec<Arc<LocalBlock>>> = BTreeMap::new();
    let mut safe = Vec::new();
    for local in core.blocks.all() {
        if local.state().shipped().is_some() {
            safe.push(local);
        } else {
            waiting.entry(local.tenant.clone()).or_default().push(local);
        }
    }
    let budget = core.env.memory();
    let is_short = core.ooo_memory.is_short(&core.head) || core.needs_room();
    let max = match is_short || budget.available(Demand::LargeRead) < budget.limit() / 4 {
        true => 0,
        false => core.settings.unshipped_blocks_in_memory_max,
    };
    for mut blocks in waiting.into_values() {
        let cuts = blocks.chunk_by(|one, next| one.range() == next.range());
        blocks.truncate(cuts.rev().skip(max).map(<[_]>::len).sum());
        for local in blocks.into_iter().filter(|local| !local.state().is_forgotten()) {
            match local.verify() {
                Ok(Ok(())) => safe.push(local),
                Ok(Err(reason)) => tracing::error!(block = %local.ulid, reason, "an unshipped block is damaged"),
                Err(error) => tracing::warn!(block = %local.ulid, %error, "cannot verify an unshipped block"),
            }
        }
    }
    safe
}

/// Deletes the segments and checkpoints that checkpoint `number` replaces. Files that cannot be deleted are retried
/// after the next checkpoint.
fn delete_segments(core: &Core, dir: &std::path::Path, wal: &Wal, number: u64) -> io::Result<()> {
    let fs = &*core.env.fs;
    wal.retire_segments(number);
    let mut deleted = Ok(());
    for entry in fs.list(dir)?.into_iter().filter(|entry| !entry.is_dir) {
        let mut kinds = [FileKind::Segment, FileKind::Checkpoint, FileKind::Parity].into_iter();
        let replaced = kinds.find_map(|kind| kind.number_of(&entry.name));
        if replaced.is_some_and(|replaced| replaced < number) {
            deleted = fs.remove_file(&dir.join(&entry.name)).and(deleted);
        }
    }
    fs.sync_dir(dir).and(deleted)
}
