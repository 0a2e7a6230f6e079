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
mod deletions;
mod holes;
pub(crate) mod recovery;

use crate::{
    checkpoint,
    lock::Mutex,
    settings::SyncPolicy,
    state::{
        Core,
        local_blocks::{BlockState, LocalBlock},
        millis, spill,
    },
    wal::{Wal, format::FileKind, tombstones::Deletion},
};
use cut::{CutBlock, Job, Workspace};
use futures::future::{self, Either};
use local_retention::FOUND_WITHIN;
use model::{
    admin::{AdminError, Deleted},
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

/// Readers that do not know a block keep the head from forgetting its samples for so long after it is in the bucket. No query takes longer.
const READERS_TIME_MAX: Duration = Duration::from_secs(600);

/// A round waits this long for the bucket, and then continues without it.
const BUCKET_PATIENCE: Duration = Duration::from_secs(1);

/// The least time between two rounds when memory is short, and when it stayed short after a round.
const PRESSED_PAUSE: Duration = Duration::from_millis(250);
const STILL_PRESSED_PAUSE: Duration = Duration::from_secs(2);

/// Pause after an image that failed: each try begins a segment.
const IMAGE_PAUSE: Duration = Duration::from_secs(60);

/// So many windows are cut together at most, which bounds what is marked and not written, and how long the disk is busy with it.
const TOGETHER_MAX: usize = 256;

/// Fewer windows are cut one by one: to make them durable together would also write what others left in the page cache.
const TOGETHER_MIN: usize = 8;

/// Pause after a bucket did not answer whether it has a block.
const BUCKET_PAUSE: Duration = Duration::from_secs(5 * 60);

/// How often the bucket is listed while a compactor may change blocks that have local copies.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(60);

/// Why not everything was cut and uploaded.
#[derive(Debug, thiserror::Error)]
pub enum CutError {
    /// The ingester is starting or ending.
    #[error("{0}")]
    NotReady(String),
    /// Some blocks could not be written or uploaded. They are tried again in the background; nothing is lost.
    #[error("not everything was cut and uploaded: {}", failures.join("; "))]
    Incomplete {
        /// What failed, and why.
        failures: Vec<String>,
        /// The blocks that are in the bucket.
        blocks: Vec<CutBlock>,
    },
}

/// The background of an ingester.
pub(crate) struct Maintenance {
    core: Arc<Core>,
    pub(crate) bucket: Arc<dyn ObjectStore>,
    wal_dir: PathBuf,
    /// Held for a round.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Held while local blocks are compared with the bucket, and while they are uploaded. Only a holder of `turn` starts
    /// either.
    checking: Arc<tokio::sync::Mutex<()>>,
    uploading: Arc<tokio::sync::Mutex<()>>,
    /// Changed to cancel both.
    cancel: watch::Sender<()>,
    /// The tenant whose writes wait while a deletion copies its head.
    frozen: watch::Sender<Option<Tenant>>,
    /// Tells running uploads that there may be new blocks.
    more_blocks: Notify,
    /// Blocks whose local copies the next round deletes.
    confirmed: Mutex<Vec<Arc<LocalBlock>>>,
    /// Whether a round has looked for series that ended: a replay brings back those that were dropped since the last image.
    has_looked: AtomicBool,
    /// After a failure, no image is tried before this moment of the monotonic clock.
    image_not_before: Mutex<Duration>,
    /// After a failure, the bucket is not looked at before this moment of the monotonic clock.
    bucket_not_before: Mutex<Duration>,
    /// When [`Self::follow_bucket`] is due, by the monotonic clock.
    follow_at: Mutex<Duration>,
    /// Whether the loop runs; it ends before its owner may go.
    running: watch::Sender<bool>,
}

impl Maintenance {
    pub(crate) fn new(core: Arc<Core>, bucket: Arc<dyn ObjectStore>, wal_dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            core,
            bucket,
            wal_dir,
            turn: Arc::default(),
            checking: Arc::default(),
            uploading: Arc::default(),
            cancel: watch::Sender::new(()),
            frozen: watch::Sender::new(None),
            more_blocks: Notify::new(),
            confirmed: Mutex::default(),
            has_looked: AtomicBool::new(false),
            image_not_before: Mutex::default(),
            bucket_not_before: Mutex::default(),
            follow_at: Mutex::default(),
            running: watch::Sender::new(true),
        })
    }

    /// Asks the loop to end after the step that it is in.
    pub(crate) fn close(&self) {
        self.core.closing.send_replace(true);
    }

    /// Completes when the loop has ended, and what was asked for beside it.
    pub(crate) async fn closed(&self) {
        // An error means that the loop is gone as well.
        let _ = self.running.subscribe().wait_for(|running| !running).await;
        let _turn = self.turn.lock().await;
        // These end by themselves, after recording what was uploaded.
        drop(self.checking.lock().await);
        drop(self.uploading.lock().await);
    }

    /// Starts work on the bucket unless it is still running, and waits a moment for it. For who has the turn.
    async fn beside(&self, slot: &Arc<tokio::sync::Mutex<()>>, work: impl Future<Output = ()> + Send + 'static) {
        let Ok(slot) = Arc::clone(slot).try_lock_owned() else {
            return;
        };
        let (mut cancel, (tell, told)) = (self.cancel.subscribe(), oneshot::channel::<()>());
        let task = async move {
            drop(future::select(Box::pin(work), Box::pin(cancel.changed())).await);
            drop((slot, tell));
        };
        self.core.env.spawn.task("bucket", Box::pin(task));
        future::select(told, self.core.env.clock.sleep(BUCKET_PATIENCE)).await;
    }

    /// Cancels the work on the bucket; the next round resumes it. For who has the turn.
    async fn cancel_bucket_work(&self) {
        self.cancel.send_replace(());
        drop(self.checking.lock().await);
        drop(self.uploading.lock().await);
    }

    /// Moves chunks to files as fast as they come, also during a cut: a sender that catches up fills a small budget
    /// between two rounds.
    async fn keep_spilling(self: Arc<Self>, wal: Arc<Wal>) {
        let step = (self.core.env.memory().limit() / 64) as u64;
        while self.unless_closed(wal.grown_by(step)).await.is_some() {
            let core = Arc::clone(&self.core);
            let relieve = move || {
                spill::spill(&core);
                if early_cut::is_due(&core) {
                    core.late_memory.pressure.notify_one();
                }
            };
            self.core.env.spawn.blocking("spill", Box::new(relieve)).await;
        }
    }

    /// Rounds until closed. Runs as a task of its own.
    pub(crate) async fn run(self: Arc<Self>) {
        if let Some(wal) = self.core.wal() {
            let spilling = Arc::clone(&self).keep_spilling(Arc::clone(wal));
            self.core.env.spawn.task("spill", Box::pin(spilling));
            let (_turn, this) = (self.turn.lock().await, Arc::clone(&self));
            self.beside(&self.checking, async move { this.follow_bucket(true).await })
                .await;
            self.remove_confirmed().await;
        }
        while !self.core.is_closing() {
            self.pause().await;
            if !self.core.is_closing() {
                let _turn = self.turn.lock().await;
                self.round().await;
            }
        }
        self.running.send_replace(false);
    }

    /// Waits for the next round. A log that becomes long meanwhile gets its image at once: a busy node writes hundreds of megabytes
    /// between two rounds, and a start would have to read them all.
    async fn pause(&self) {
        let clock = &self.core.env.clock;
        let least = match self.core.late_memory.is_short(&self.core.head) {
            true => STILL_PRESSED_PAUSE,
            false => PRESSED_PAUSE,
        };
        let pressed = async {
            self.core.late_memory.pressure.notified().await;
            clock.sleep(least).await;
        };
        let pause = future::select(clock.sleep(self.core.settings.maintenance_interval), Box::pin(pressed));
        let mut pause = future::select(pause, Box::pin(self.core.closed()));
        while let Some(wal) = self.core.wal() {
            // Only the waiting may be given up, never an image that is being written.
            match future::select(pause, Box::pin(wal.grown_by(self.log_room(wal)))).await {
                Either::Left(_) => return,
                Either::Right((_, rest)) => pause = rest,
            }
            let _turn = self.turn.lock().await;
            if self.log_room(wal) == 0 && !(self.wants_image(wal) && self.try_image(wal).await.is_ok()) {
                break;
            }
        }
        pause.await;
    }

    /// Cuts and uploads everything that the head holds, and tells when it is in the bucket, as all blocks are then that are here.
    pub(crate) async fn cut_now(self: &Arc<Self>) -> Result<Vec<CutBlock>, CutError> {
        let round = self.in_turn(async |this| this.flush().await);
        round.await.map_err(CutError::NotReady)?
    }

    /// [`Self::cut_now`], and then deletes the local copies of all uploaded blocks.
    pub(crate) async fn hand_over(self: &Arc<Self>) -> Result<(), String> {
        let done = self.in_turn(async |this| {
            // This also confirms that the bucket has every block.
            this.flush().await.map_err(|error| error.to_string())?;
            this.drop_undo_blocks().await.map_err(|error| error.to_string())?;
            let mut copies = this.core.blocks.all();
            let is_spare = |state: BlockState| state.shipped.is_some() && state.absorbed && state.forgotten;
            copies.retain(|local| is_spare(local.state()));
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

    /// Deletes samples in head, log and local blocks, and tells when they are gone for good.
    pub(crate) async fn delete(self: &Arc<Self>, deletion: Deletion) -> Result<Deleted, AdminError> {
        let deleted = self.in_turn(async move |this| {
            let deleted = this.delete_everywhere(deletion.clone()).await;
            this.keep_unfilled(&deletion);
            this.note_change(&deletion);
            deleted
        });
        deleted.await.map_err(AdminError::Unavailable)?
    }

    /// Writes local blocks of a tenant anew that have deleted samples. Those that are in the bucket as well go soon as they are.
    pub(crate) async fn clean_tombstones(self: &Arc<Self>, tenant: &Tenant) -> Result<(), AdminError> {
        let tenant = Some(tenant.clone());
        let rewritten = self.in_turn(async |this| this.rewrite(tenant).await);
        let failures = rewritten.await.map_err(AdminError::Unavailable)?;
        match failures.is_empty() {
            true => Ok(()),
            false => Err(AdminError::Storage(failures.join("; "))),
        }
    }

    /// Copies what is here of a tenant; gives the name of the folder.
    pub(crate) async fn snapshot(self: &Arc<Self>, tenant: &Tenant, skip_head: bool) -> Result<String, AdminError> {
        let (core, tenant) = (Arc::clone(&self.core), tenant.clone());
        let copy = move || snapshot(&core, &tenant, skip_head);
        let copied = self.in_turn(async |this| this.background("snapshot", copy).await);
        let copied = copied.await.map_err(AdminError::Unavailable)?;
        copied.ok_or_else(cut_short)?.map_err(AdminError::Storage)
    }

    /// Does what somebody asked for when no cut, upload or image is under way, or says why not. It is a task of its own, since who asked
    /// may go away: the turn must not end while a thread is still at work, nor a cut or a deletion half done.
    async fn in_turn<F>(self: &Arc<Self>, work: impl FnOnce(Arc<Self>) -> F) -> Result<F::Output, String>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        if self.core.wal().is_none() {
            return Err(self.core.not_ready());
        }
        if self.core.is_closing() {
            return Err("the ingester is shutting down".into());
        }
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let (work, (tell, told)) = (work(Arc::clone(self)), oneshot::channel());
        let task = async move {
            let outcome = work.await;
            drop(turn);
            // Who went away learns of it by asking again.
            let _ = tell.send(outcome);
        };
        self.core.env.spawn.task("admin", Box::pin(task));
        told.await.map_err(|_| "the task was interrupted".into())
    }

    /// Writes blocks anew that have deleted samples and are not in the bucket; gives what failed.
    async fn rewrite(&self, tenant: Option<Tenant>) -> Vec<String> {
        let core = Arc::clone(&self.core);
        let is_meant = move |local: &Arc<LocalBlock>| {
            tenant.as_ref().is_none_or(|tenant| local.tenant == *tenant)
                && local.state().shipped.is_none()
                && !local.state().awaits_start
                && local.block.has_tombstones()
        };
        let rewritten = self.background("rewrite", move || {
            let blocks = core.blocks.all().into_iter().filter(is_meant);
            let failed = |local: Arc<LocalBlock>| rewrite(&core, &local).err();
            blocks.filter_map(failed).collect()
        });
        rewritten.await.unwrap_or_default()
    }

    /// For who has the turn. What fails is logged and tried again.
    async fn round(self: &Arc<Self>) {
        if let Some(wal) = self.core.wal() {
            self.cut(false, wal).await;
            self.tend_bucket().await;
            self.let_go(wal).await;
        }
    }

    /// Starts or continues the work on the bucket. For who has the turn.
    async fn tend_bucket(self: &Arc<Self>) {
        let this = Arc::clone(self);
        self.beside(&self.checking, async move { drop(this.check_bucket(false).await) })
            .await;
        // A bucket knows no tombstones, so deleted samples must not get there.
        self.rewrite(None).await;
        ship::set_damaged_aside(&self.core, &*self.bucket, false).await;
        let this = Arc::clone(self);
        let uploads = async move {
            let is_due = |local: &LocalBlock| {
                let state = local.state();
                // The check may find that a compactor has replaced it.
                let is_in_doubt = state.inherited && this.checking.try_lock().is_err();
                this.core.env.clock.monotonic() >= state.not_before && !is_in_doubt && !local.block.has_tombstones()
            };
            ship::ship(&this.core, &*this.bucket, &this.more_blocks, is_due).await;
        };
        self.more_blocks.notify_one();
        self.beside(&self.uploading, uploads).await;
        ship::set_unusable_aside(&self.core);
    }

    /// Compares the local blocks with the bucket, and notes those that may be deleted.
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

    /// A round that cuts everything and waits for the bucket. For who has the turn.
    async fn flush(&self) -> Result<Vec<CutBlock>, CutError> {
        let Some(wal) = self.core.wal() else {
            return Err(CutError::NotReady(self.core.not_ready()));
        };
        self.cancel_bucket_work().await;
        ship::set_unusable_aside(&self.core);
        let mut failures = self.cut(true, wal).await;
        failures.extend(self.check_bucket(true).await.err());
        failures.extend(self.rewrite(None).await);
        let waiting: Vec<_> = self.unshipped();
        failures.extend(ship::set_damaged_aside(&self.core, &*self.bucket, true).await);
        failures.extend(ship::ship(&self.core, &*self.bucket, &Notify::new(), |_| true).await);
        ship::set_unusable_aside(&self.core);
        failures.extend(self.let_go(wal).await);
        let in_bucket = waiting.iter().filter(|local| local.state().shipped.is_some());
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
            .filter(|local| local.state().shipped.is_none())
            .collect()
    }

    /// Cuts what is due; gives what failed.
    async fn cut(&self, everything: bool, wal: &Wal) -> Vec<String> {
        let core = Arc::clone(&self.core);
        let due = self.background("cut", move || {
            let is_early = !everything && early_cut::is_due(&core);
            if is_early {
                tracing::warn!("cutting the head early: its chunks do not fit into --memory.limit");
            }
            let jobs = cut::due(&core, everything || is_early);
            let workspace = (!jobs.is_empty()).then(|| Workspace::new(&core.head, core.env.memory()));
            Some((jobs, Arc::new(Mutex::new(workspace?))))
        });
        let Some((jobs, workspace)) = due.await.flatten() else {
            return Vec::new();
        };
        let mut failed = BTreeMap::new();
        for group in jobs.chunks(TOGETHER_MAX) {
            // Windows of one tenant are cut in order; the other tenants go on.
            let jobs: Vec<Job> = group
                .iter()
                .filter(|job| !failed.contains_key(job.tenant()))
                .cloned()
                .collect();
            if jobs.len() >= TOGETHER_MIN {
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
        let told = |(tenant, reason)| format!("cut tenant {tenant}: {reason}");
        failed.into_iter().map(told).collect()
    }

    /// Cuts windows of many tenants, with one wait for the log and one for the disk; gives what failed.
    async fn cut_together(
        &self,
        jobs: Vec<Job>,
        workspace: &Arc<Mutex<Workspace>>,
        wal: &Wal,
    ) -> BTreeMap<Tenant, String> {
        let core = Arc::clone(&self.core);
        let tenants: BTreeSet<Tenant> = jobs.iter().map(|job| job.tenant().clone()).collect();
        let cut_short = || {
            let told = |tenant| (tenant, "the task was interrupted".to_owned());
            tenants.into_iter().map(told).collect()
        };
        let mark = |core: &Core, job: Job| (cut::mark(core, &job), job);
        let marked = self.background("cut", move || -> Vec<_> {
            jobs.into_iter().map(|job| mark(&core, job)).collect()
        });
        let Some(marked) = marked.await else { return cut_short() };
        let until = marked
            .iter()
            .map(|(marking, _)| marking.logged)
            .max()
            .unwrap_or_default();
        let logged = self.secure_log(wal, until).await;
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
        written.await.unwrap_or_else(cut_short)
    }

    async fn cut_window(&self, job: Job, workspace: &Arc<Mutex<Workspace>>, wal: &Wal) -> Result<(), String> {
        let core = Arc::clone(&self.core);
        let marked = self.background("cut", move || (cut::mark(&core, &job), job));
        let (marking, job) = marked.await.ok_or("the task was interrupted")?;
        let logged = self.secure_log(wal, marking.logged).await;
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

    /// Completes when the disk has the log up to a record. A block that outlives a crash must not hold what the log lost: nobody was told
    /// of that, its sender may send something else in its place, and the next start would take that for a part of the block. So a weaker
    /// policy waits here as well.
    async fn secure_log(&self, wal: &Wal, sequence: u64) -> Result<(), Arc<str>> {
        if self.core.settings.sync != SyncPolicy::Never {
            return wal.wait_durable(sequence).await;
        }
        wal.wait(sequence).await?;
        let (core, dir) = (Arc::clone(&self.core), self.wal_dir.clone());
        let synced = self.background("sync", move || sync_folders(&*core.env.fs, [dir.as_path()]));
        let synced = synced.await.ok_or("the task was interrupted")?;
        synced.map_err(|error| format!("sync the write-ahead log: {error}").into())
    }

    /// Forgets, writes an image, and deletes local blocks that the bucket is known to have; gives what failed.
    async fn let_go(&self, wal: &Arc<Wal>) -> Vec<String> {
        let core = Arc::clone(&self.core);
        let is_first = !self.has_looked.swap(true, Ordering::Relaxed);
        self.background("forget", move || {
            let now = core.env.clock.now();
            // A reader that never ends must not keep the head from ever forgetting.
            let waited_enough = |local: &LocalBlock| {
                let shipped = local.state().shipped;
                shipped.is_some_and(|at| now.saturating_sub(at) > millis(READERS_TIME_MAX))
            };
            let safe: Vec<_> = safe_in_memory(&core)
                .into_iter()
                .filter(|local| !local.state().forgotten)
                .filter(|local| core.blocks.is_known_to_readers(local) || waited_enough(local))
                .collect();
            leave_to_bucket(&core);
            cut::forget(&core, &safe);
            core.late_memory.recount(&core.head);
            core.blocks.close_unused();
            core.blocks.quarantine.refresh();
            series_gc::drop_idle_series(&core, is_first || !safe.is_empty());
            core.ended_history.settle(&core);
            spill::spill(&core);
        })
        .await;
        let image = match self.wants_image(wal) {
            true => self.try_image(wal).await,
            false => Ok(()),
        };
        self.remove_confirmed().await;
        image.err().into_iter().collect()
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
        match future::select(Box::pin(work), Box::pin(self.core.closed())).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// Asks the bucket whether it has what we think it has; gives the blocks whose copies here may go.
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

    /// Whether an image lets segments go: all blocks are in the bucket and one is news, or the WAL has become too long.
    fn wants_image(&self, wal: &Wal) -> bool {
        let is_early = self.core.env.clock.monotonic() < *self.image_not_before.lock();
        if is_early || self.core.is_closing() || self.core.blocks.need_log() {
            return false;
        }
        let states: Vec<_> = self
            .core
            .blocks
            .all()
            .iter()
            .map(|local| local.state())
            .filter(|s| !s.absorbed)
            .collect();
        let all_shipped = states.iter().all(|state| state.shipped.is_some());
        let is_needed = self.core.replay.needs_checkpoint.load(Ordering::Relaxed);
        is_needed || (!states.is_empty() && all_shipped) || self.log_room(wal) == 0
    }

    /// So many bytes may be added to the WAL before it is too long. A start reads the image and what came since, so an image much larger
    /// than the log would cost more than it saves.
    fn log_room(&self, wal: &Wal) -> u64 {
        let image = self.core.replay.image_bytes.load(Ordering::Relaxed);
        let bytes_max = self.core.settings.image_bytes.max(image.saturating_mul(2));
        bytes_max.saturating_sub(wal.bytes())
    }

    /// Writes an image; after a failure, none is tried for a while.
    async fn try_image(&self, wal: &Arc<Wal>) -> Result<(), String> {
        let written = self.write_image(wal).await;
        written.map_err(|reason| {
            self.core.metrics.image_failures.inc();
            *self.image_not_before.lock() = self.core.env.clock.monotonic() + IMAGE_PAUSE;
            tracing::warn!(reason, "cannot write a head checkpoint; keeping the WAL segments");
            format!("head checkpoint: {reason}")
        })
    }

    async fn write_image(&self, wal: &Arc<Wal>) -> Result<(), String> {
        let number = wal.roll().await.map_err(|reason| reason.to_string())?;
        // Blocks that the head does not hold any more, or need not: their samples are left out. The others are in the image.
        let left_out = |local: &Arc<LocalBlock>| local.state().forgotten || local.state().shipped.is_some();
        let safe: Vec<_> = self.core.blocks.all().into_iter().filter(left_out).collect();
        let (core, dir, wal) = (Arc::clone(&self.core), self.wal_dir.clone(), Arc::clone(wal));
        let written = self.background("image", move || {
            for local in safe
                .iter()
                .filter(|local| local.state().shipped.is_none() && !local.state().absorbed)
            {
                // Only this block and the segments have its samples, so it is read once before the segments go.
                let verified = local.verify().unwrap_or_else(|error| Err(error.to_string()));
                verified.map_err(|reason| format!("block {}: {reason}", local.ulid))?;
            }
            let bytes = checkpoint::write(&core, &dir, number, &safe).map_err(|error| error.to_string())?;
            core.metrics.images.inc();
            core.replay.needs_checkpoint.store(false, Ordering::Relaxed);
            safe.iter()
                .for_each(|local| local.change(|state| state.absorbed = true));
            delete_segments(&core, &dir, &wal, number).map_err(|error| error.to_string())?;
            Ok::<u64, String>(bytes)
        });
        let bytes = written
            .await
            .unwrap_or_else(|| Err("the task was interrupted".into()))?;
        self.core.replay.image_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Runs work where blocking hurts nobody, behind all who are served; `None` when it was cut short.
    async fn background<T: Send + 'static>(&self, name: &str, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let result = Arc::new(Mutex::new(None));
        let out = Arc::clone(&result);
        self.core
            .env
            .spawn
            .background(name, Box::new(move || *out.lock() = Some(work())))
            .await;
        let mut result = result.lock();
        result.take()
    }
}

/// Hides local blocks from queries that must be read from the bucket, once its readers have had time to find them.
fn leave_to_bucket(core: &Core) {
    let before = core.env.clock.now().saturating_sub(millis(FOUND_WITHIN));
    for local in core.blocks.all() {
        local.leave_to_bucket(&core.external_labels(&local.tenant), before);
    }
}

fn cut_short() -> AdminError {
    AdminError::Unavailable("interrupted: the ingester is shutting down".into())
}

/// Blocks whose samples the head need not hold: those in the bucket, and of those that wait the oldest, when a tenant has so many that
/// memory is at stake. Unshipped ones count only when every byte of them was compared.
fn safe_in_memory(core: &Core) -> Vec<Arc<LocalBlock>> {
    let mut waiting: BTreeMap<_, Vec<Arc<LocalBlock>>> = BTreeMap::new();
    let mut safe = Vec::new();
    for local in core.blocks.all() {
        if local.state().shipped.is_some() {
            safe.push(local);
        } else {
            waiting.entry(local.tenant.clone()).or_default().push(local);
        }
    }
    let budget = core.env.memory();
    let max = match core.late_memory.is_short(&core.head) || budget.available(Demand::LargeRead) < budget.limit() / 5 {
        true => 0,
        false => core.settings.unshipped_blocks_in_memory_max,
    };
    for mut blocks in waiting.into_values() {
        blocks.truncate(blocks.len().saturating_sub(max));
        for local in blocks.into_iter().filter(|local| !local.state().forgotten) {
            match local.verify() {
                Ok(Ok(())) => safe.push(local),
                Ok(Err(reason)) => tracing::error!(block = %local.ulid, reason, "an unshipped block is damaged"),
                Err(error) => tracing::warn!(block = %local.ulid, %error, "cannot verify an unshipped block"),
            }
        }
    }
    safe
}

/// Deletes the segments that an image replaced, and older images. What cannot be deleted goes with those of the next image.
fn delete_segments(core: &Core, dir: &std::path::Path, wal: &Wal, number: u64) -> io::Result<()> {
    let fs = &*core.env.fs;
    wal.retire_segments(number);
    let mut deleted = Ok(());
    for entry in fs.list(dir)?.into_iter().filter(|entry| !entry.is_dir) {
        let mut kinds = [FileKind::Segment, FileKind::Image, FileKind::Parity].into_iter();
        let replaced = kinds.find_map(|kind| kind.number_of(&entry.name));
        if replaced.is_some_and(|replaced| replaced < number) {
            deleted = fs.remove_file(&dir.join(&entry.name)).and(deleted);
        }
    }
    fs.sync_dir(dir).and(deleted)
}
