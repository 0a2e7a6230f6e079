//! The ingester as the node sees it: opened on a data folder, takes batches, answers queries.

use crate::{
    commit::{Committed, Doubt, commit, commit_late},
    head::{Head, HeadMemory, extras::Extras, shard::is_same_histogram},
    lock::Mutex,
    maintenance::{CutError, Maintenance, cut::CutBlock, recovery::Recovered},
    metrics::Metrics,
    select::{
        AllTenants,
        stats::{self, HeadStats},
    },
    series_admission::SeriesAdmission,
    settings::{IngestSettings, SyncPolicy, TenantLabels, ThanosRole},
    state::{
        Core, ReplayState,
        deletions::DeletionLog,
        late_memory::LateMemory,
        local_blocks::{LocalBlock, LocalBlocks, read_series},
        replica_label, spill,
    },
    wal::{Wal, log::Log, tombstones::Deletion, writer::Writer},
};
use futures::{executor::block_on, future::BoxFuture};
use model::{
    admin::{AdminError, Administer, Deleted},
    env::Env,
    external::{TENANT_LABEL, is_hidden},
    histogram::Histogram,
    label::Labels,
    matcher::Matcher,
    push::{Push, PushError, SampleKind, SeriesId, WriteBatch, WriteOutcome},
    sample::SampleBuffer,
    select::{Select, SelectTenants},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
    verdict::{Reason, Verdict},
};
use prometheus_client::registry::Registry;
use std::{
    collections::{BTreeMap, HashSet},
    io,
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};
use storage::{block::BlockMeta, bucket::ObjectStore};
use tokio::sync::watch;

mod versions;
mod coverage;
mod series_limits;
mod starts;
mod health;
mod deletions;
mod holes;
#[cfg(test)]
mod tests;

/// When to try again after a start, a full disk or an overload.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A late sample is compared with the blocks again when a block was cut meanwhile; more often than this a push is sent back.
const DOUBT_ROUNDS: usize = 4;

/// Why an ingester cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process works in the folder.
    #[error(
        "data directory {} is in use by another process; stop that process, or choose another --data.dir",
        dir.display()
    )]
    Locked {
        /// The folder.
        dir: PathBuf,
    },
    /// The folder cannot be used.
    #[error("open data directory {}: {error}", dir.display())]
    Io {
        /// The folder.
        dir: PathBuf,
        /// What went wrong.
        error: io::Error,
    },
}

/// How far the replay of the WAL is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayProgress {
    /// Bytes replayed.
    pub bytes_done: u64,
    /// Bytes to replay in all.
    pub bytes_total: u64,
    /// Whether replay is over and batches are taken.
    pub ready: bool,
}

/// Takes samples, keeps the newest of them in memory, and makes blocks of them.
pub struct Ingester {
    core: Arc<Core>,
    maintenance: Arc<Maintenance>,
    /// Held as long as this process works in the folder.
    lock: Mutex<Option<Box<dyn Send + Sync>>>,
    tenants: AllTenants,
}

impl Ingester {
    /// Opens the data folder of `settings` and begins to replay it in the background; until that is done, pushes and queries are
    /// answered with "unavailable". Blocks go to `bucket`.
    pub fn open(
        env: Env,
        settings: IngestSettings,
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        Self::open_with_labels(env, settings, TenantLabels::new(), bucket, registry)
    }

    /// Like [`Self::open`], with external labels for individual tenants.
    pub fn open_with_labels(
        env: Env,
        settings: IngestSettings,
        tenant_labels: TenantLabels,
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        Self::open_as(env, settings, (tenant_labels, false, None), bucket, registry)
    }

    /// Like [`Self::open_with_labels`] for a member of a ring. Members cut equal samples into equal chunks, which lets a
    /// querier read only one of them.
    pub fn open_replica(
        env: Env,
        settings: IngestSettings,
        tenant_labels: TenantLabels,
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        Self::open_as(env, settings, (tenant_labels, true, None), bucket, registry)
    }

    /// Like [`Self::open_with_labels`] in the place of a Thanos component.
    pub fn open_for_thanos(
        env: Env,
        settings: IngestSettings,
        (tenant_labels, role): (TenantLabels, ThanosRole),
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        let is_replica = role == ThanosRole::Receiver;
        Self::open_as(env, settings, (tenant_labels, is_replica, Some(role)), bucket, registry)
    }

    fn open_as(
        env: Env,
        mut settings: IngestSettings,
        (tenant_labels, is_replica, thanos): (TenantLabels, bool, Option<ThanosRole>),
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        let memory = env.memory().limit();
        settings.pending_bytes_max = settings.pending_bytes_max.min(memory / 16);
        settings.spill_bytes = settings.spill_bytes.min(memory / 64);
        let dir = settings.dir.clone();
        let io = |error| OpenError::Io {
            dir: dir.clone(),
            error,
        };
        let wal_dir = dir.join("wal");
        env.fs.create_dir(&wal_dir).map_err(io)?;
        let lock = env.fs.lock(&dir.join("lock")).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => OpenError::Locked { dir: dir.clone() },
            _ => io(error),
        })?;
        spill::clean(&*env.fs, &dir).map_err(io)?;
        let metrics = Arc::new(Metrics::new(registry));
        let (unshipped, quarantined) = (metrics.blocks_unshipped.clone(), metrics.blocks_quarantined.clone());
        let blocks = LocalBlocks::open(&env, dir.join("blocks"), unshipped, quarantined).map_err(io)?;
        env.fs.sync_dir(&dir).map_err(io)?;
        let replica = match &settings.replica {
            Some(name) => name.clone(),
            None => replica_label::name(&env, &dir),
        };
        // The directory may exist without a durable name. Errors are ignored: an unreadable parent is not new.
        dir.ancestors().skip(1).for_each(|above| drop(env.fs.sync_dir(above)));
        let core = Arc::new(Core {
            starts: Default::default(),
            head: Head::new(env.rng.next_u64()),
            series_admission: SeriesAdmission::new(&env, registry),
            salt: env.rng.next_u64() as u32,
            extras: Mutex::new(Extras::default()),
            committer: Mutex::default(),
            wal: OnceLock::new(),
            replay: ReplayState::default(),
            closing: watch::Sender::new(false),
            metrics,
            late_memory: LateMemory::new(env.memory(), settings.out_of_order_bytes_max),
            spilling: Mutex::default(),
            ended_history: Default::default(),
            blocks,
            replica,
            is_replica,
            are_uploads_paused: false.into(),
            upload_check: OnceLock::new(),
            thanos,
            deletions: DeletionLog::open(Arc::clone(&env.fs), dir.join("deletions")).map_err(io)?,
            tenant_labels: Mutex::new(tenant_labels),
            retention: Mutex::new(None),
            exemplar_retention: Default::default(),
            settings,
            env,
        });
        let maintenance = Maintenance::new(Arc::clone(&core), bucket, wal_dir.clone());
        let (start, rounds) = (Arc::clone(&core), Arc::clone(&maintenance));
        let background = async move {
            start_up(start, &rounds, wal_dir).await;
            rounds.run().await;
        };
        core.env.spawn.task("ingest", Box::pin(background));
        series_limits::follow_head(&core);
        let tenants = AllTenants(Arc::clone(&core));
        Ok(Arc::new(Self {
            core,
            maintenance,
            lock: Mutex::new(Some(lock)),
            tenants,
        }))
    }

    /// Replaces the external labels of individual tenants. Blocks that are already in the bucket keep theirs.
    pub fn set_tenant_labels(&self, labels: TenantLabels) {
        *self.core.tenant_labels.lock() = labels;
    }

    /// Sets how long the bucket keeps any of a tenant's samples, at any resolution; `None` is for ever. Older backfill is
    /// rejected, and older local data is neither queried nor uploaded a second time.
    pub fn set_retention(&self, of_tenant: impl Fn(&Tenant) -> Option<Duration> + Send + Sync + 'static) {
        *self.core.retention.lock() = Some(Arc::new(of_tenant));
    }

    /// Hides exemplars that are older than their tenant's period, if it has one. Only the first call has an effect.
    pub fn set_exemplar_retention(&self, of_tenant: impl Fn(&Tenant) -> Option<Duration> + Send + Sync + 'static) {
        self.core.exemplar_retention.get_or_init(|| Box::new(of_tenant));
    }

    /// The external labels that queries show on the series of `tenant`.
    pub fn visible_labels(&self, tenant: &Tenant) -> Labels {
        let all = self.core.external_labels(tenant);
        let is_ruler = matches!(self.core.thanos, Some(ThanosRole::Ruler(_)));
        let visible = all
            .iter()
            .filter(|(name, _)| !is_hidden(name) || (is_ruler && *name != TENANT_LABEL));
        visible.fold(Labels::empty(), |labels, (name, value)| labels.with(name, value))
    }

    /// The external labels that the series of `tenant` show in a read of [`Tenant::all`].
    pub fn labels_among_all(&self, tenant: &Tenant) -> Labels {
        if self.core.thanos.is_none() {
            return self.visible_labels(tenant).with(TENANT_LABEL, tenant.as_str());
        }
        let own = self.core.external_labels(tenant);
        let stored = self.core.ruler_labels(tenant, &own).unwrap_or(own);
        (stored.iter()).fold(Labels::empty(), |labels, (name, value)| labels.with(name, value))
    }

    /// How far the replay is.
    pub fn progress(&self) -> ReplayProgress {
        let state = &self.core.replay;
        ReplayProgress {
            bytes_done: state.bytes_done.load(Ordering::Relaxed),
            bytes_total: state.bytes_total.load(Ordering::Relaxed),
            ready: self.is_ready(),
        }
    }

    /// Whether replay is over and batches are taken.
    pub fn is_ready(&self) -> bool {
        self.core.serving_wal().is_some()
    }

    /// Time of the newest sample that this folder is known to have taken; none when it is empty, or not replayed yet.
    pub fn newest(&self) -> Option<Timestamp> {
        let committer = self.core.committer.lock();
        let taken = committer.tenants.iter().filter(|tenant| !tenant.has_nothing());
        taken
            .map(|tenant| tenant.cut_until.unwrap_or(i64::MIN).max(tenant.newest))
            .max()
    }

    /// A time before which every sample is in the bucket; only backfill lowers it. `None` while there is no tenant.
    pub fn uploaded_until(&self) -> Option<Timestamp> {
        let (core, now) = (&self.core, self.core.env.clock.now());
        let committer = core.committer.lock();
        let open = committer.tenants.iter().map(|tenant| {
            let accepted = tenant.acceptable(now, &core.settings).min;
            tenant.oldest_window().map_or(accepted, |window| accepted.min(window))
        });
        let open = open.min()?;
        drop(committer);
        let local = core
            .blocks
            .all()
            .into_iter()
            .filter(|block| block.state().shipped.is_none());
        Some(local.map(|block| block.range().min).fold(open, Timestamp::min))
    }

    /// What the head holds of a tenant, with lists of at most `limit`.
    pub fn stats(&self, tenant: &Tenant, limit: usize) -> HeadStats {
        stats::stats(&self.core, tenant, limit)
    }

    /// Descriptions of the tenant's blocks on this disk, oldest first.
    pub fn blocks(&self, tenant: &Tenant) -> Vec<BlockMeta> {
        let blocks = self.core.blocks.of(tenant, TimeRange::ALL);
        // One that cannot be read was deleted meanwhile.
        let meta = |local: &Arc<LocalBlock>| self.core.blocks.read_meta(local.ulid).ok();
        blocks.iter().filter_map(meta).collect()
    }

    /// What the head takes, for all tenants.
    pub fn memory(&self) -> HeadMemory {
        let mut memory = self.core.head.memory();
        let committer = self.core.committer.lock();
        memory.index += committer
            .tenants
            .iter()
            .map(|tenant| tenant.ends.memory())
            .sum::<usize>();
        memory
    }

    /// How many series of each tenant are in the head.
    pub fn series_by_tenant(&self) -> Vec<(Tenant, u64)> {
        let index = self.core.head.index.read();
        let tenants = index.tenants().iter().zip(0u32..);
        tenants
            .map(|(tenant, id)| (tenant.tenant.clone(), index.tenant_series(id)))
            .collect()
    }

    /// How many series each tenant has created since the start, those of the WAL included.
    pub fn series_created(&self) -> Vec<(Tenant, u64)> {
        let committer = self.core.committer.lock();
        let tenants = committer.tenants.iter();
        tenants
            .map(|state| (state.tenant.clone(), state.series_created))
            .collect()
    }

    /// Cuts everything that the head holds into blocks, also windows that are not over, and answers when they are in the bucket.
    /// Blocks that had waited for their upload before are in the list as well.
    pub async fn cut_now(&self) -> Result<Vec<CutBlock>, CutError> {
        self.maintenance.cut_now().await
    }

    /// Uploads everything and deletes the local copies. A node that leaves its ring would otherwise keep samples that
    /// later deletions do not reach.
    pub async fn hand_over(&self) -> Result<(), CutError> {
        self.maintenance
            .hand_over()
            .await
            .map_err(|reason| CutError::Incomplete {
                failures: vec![reason],
                blocks: Vec::new(),
            })
    }

    /// Where blocks go.
    pub fn bucket(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.maintenance.bucket)
    }

    /// Makes durable what was accepted and ends. Nothing is cut or uploaded: the next start finds everything in the WAL. A cut
    /// that is under way is waited for; an upload is given up, the next start goes on with it.
    pub async fn shutdown(&self) {
        self.maintenance.close();
        self.maintenance.closed().await;
        if let Some(wal) = self.core.wal() {
            wal.close();
            wal.closed().await;
        }
        *self.lock.lock() = None;
    }

    /// The inside, for measurements.
    #[cfg(test)]
    pub(crate) fn core(&self) -> &Core {
        &self.core
    }

    /// Takes a batch if it can be taken now.
    async fn push_batch(&self, batch: &WriteBatch, received: Timestamp) -> Result<WriteOutcome, PushError> {
        let wal = self.admit(&batch.tenant).map_err(|reason| self.unavailable(&reason))?;
        // Another member may have taken the batch from its sender. Where a clock is behind, theirs or ours, the other one counts: else
        // samples of now were refused as samples of the future, and senders give those up.
        let received = received.max(self.core.env.clock.now());
        let prepared = self.core.starts.prepare_for(batch);
        prepared.map_err(|error| self.unavailable(&format!("cannot store start timestamps: {error}")))?;
        let commit = || commit(&self.core, batch, received);
        let mut committed = self.maintenance.unless_frozen(&batch.tenant, commit).await;
        let mut verdicts = committed.outcome.exceptions.iter().map(|exception| exception.verdict);
        if verdicts.any(|verdict| verdict == Verdict::Rejected(Reason::SeriesLimit))
            && self.core.ended_history.must_wait(&self.core, batch)
        {
            let reason = "the new series of these old samples fit into --memory.limit only after the next block cut";
            return Err(self.unavailable(reason));
        }
        // Also a batch of nothing but duplicates waits: the samples that it repeats may not be durable yet.
        let durable = wal.wait(committed.sequence).await;
        durable.map_err(|reason| self.unavailable(&reason))?;
        self.settle_doubts(batch, &mut committed, received, wal).await?;
        if committed.refused {
            let reason = self.core.late_memory.refusal(&batch.tenant);
            let reason = reason.as_deref().unwrap_or("their series or its blocks just changed");
            return Err(self.unavailable(&format!(
                "some samples that are old or out of order were not stored: {reason}; the other samples are stored"
            )));
        }
        self.count(&committed);
        Ok(committed.outcome)
    }

    /// Counts a push that is sent back for later, and says why.
    fn unavailable(&self, reason: &str) -> PushError {
        self.core.metrics.pushes_unavailable.inc();
        PushError::Unavailable {
            reason: reason.to_owned(),
            retry_after: RETRY_AFTER,
        }
    }

    /// Reads local blocks for what the head alone cannot judge, and stores what they do not know.
    async fn settle_doubts(
        &self,
        batch: &WriteBatch,
        committed: &mut Committed,
        received: Timestamp,
        wal: &Wal,
    ) -> Result<(), PushError> {
        for _ in 0..DOUBT_ROUNDS {
            if committed.doubtful.is_empty() {
                break;
            }
            let read_until = self.core.blocks.added();
            self.ask_blocks(batch, committed).await;
            if committed.doubtful.is_empty() {
                break;
            }
            let commit = || commit_late(&self.core, batch, committed, read_until, received);
            self.maintenance.unless_frozen(&batch.tenant, commit).await;
            let durable = wal.wait(committed.sequence).await;
            durable.map_err(|reason| self.unavailable(&reason))?;
        }
        committed.refused |= !committed.doubtful.is_empty();
        let exceptions = &mut committed.outcome.exceptions;
        exceptions.retain(|exception| exception.verdict != Verdict::Written);
        Ok(())
    }

    /// Whether a batch of the tenant can be taken now; if not, why.
    fn admit(&self, tenant: &Tenant) -> Result<&Arc<Wal>, String> {
        let wal = self.core.serving_wal().ok_or_else(|| self.core.not_ready())?;
        if let Some(failure) = wal.failure() {
            return Err(failure.to_string());
        }
        if self.core.replay.needs_checkpoint.load(Ordering::Relaxed) {
            return Err("writes resume when a head checkpoint can be written; check the free disk space".into());
        }
        let (waiting, waiting_max) = (wal.waiting_bytes(), self.core.settings.pending_bytes_max);
        if waiting > waiting_max {
            return Err(format!(
                "overloaded: {waiting} bytes of the write-ahead log are waiting for the disk (limit {waiting_max})"
            ));
        }
        let (index, tenants_max) = (self.core.head.index.read(), self.core.settings.tenants_max);
        if index.tenants().len() >= tenants_max && index.tenant_id(tenant).is_none() {
            return Err(format!(
                "cannot add tenant {tenant}: this node has reached its limit of {tenants_max} tenants"
            ));
        }
        Ok(wal)
    }

    /// Looks up samples that the head knows no more in the local blocks: what is there was stored before. Leaves in doubt what is not
    /// there and can be stored.
    async fn ask_blocks(&self, batch: &WriteBatch, committed: &mut Committed) {
        let mut doubtful = std::mem::take(&mut committed.doubtful);
        let known = self.known_in_blocks(batch, committed, &doubtful).await;
        for &(position, verdict) in &known {
            committed.outcome.exceptions[position].verdict = verdict;
        }
        let known: HashSet<usize> = known.into_iter().map(|(position, _)| position).collect();
        doubtful.retain(|doubt| !known.contains(&(doubt.exception as usize)));
        // What is not stored in any case is only looked at again beside something that is.
        if doubtful.iter().any(|doubt| doubt.storable) {
            committed.doubtful = doubtful;
        }
    }

    /// Verdicts for doubtful samples that local blocks know, by the index of their exception.
    async fn known_in_blocks(
        &self,
        batch: &WriteBatch,
        committed: &Committed,
        doubtful: &[Doubt],
    ) -> Vec<(usize, Verdict)> {
        let mut series: BTreeMap<u32, Vec<Asked>> = BTreeMap::new();
        for doubt in doubtful {
            let position = doubt.exception;
            let exception = &committed.outcome.exceptions[position as usize];
            let (at, sample) = match exception.kind {
                SampleKind::Float => {
                    let sample = &batch.floats[exception.sample as usize];
                    (sample.at, AskedSample::Float(sample.value.to_bits()))
                }
                SampleKind::Histogram => {
                    let sample = &batch.histograms[exception.sample as usize];
                    (sample.at, AskedSample::Histogram(Arc::clone(&sample.histogram)))
                }
                SampleKind::Exemplar => continue,
            };
            series.entry(exception.series).or_default().push(Asked {
                exception: position as usize,
                at,
                sample,
            });
        }
        let times = || series.values().flatten().map(|asked| asked.at);
        let (Some(min), Some(max)) = (times().min(), times().max()) else {
            return Vec::new();
        };
        let blocks = self.core.blocks.of(&batch.tenant, TimeRange::new(min, max));
        if blocks.is_empty() {
            return Vec::new();
        }
        let asked: Vec<_> = series
            .into_iter()
            .filter_map(|(position, samples)| Some((self.labels_of(batch, position)?, samples)))
            .collect();
        let answers = Arc::new(Mutex::new(Vec::new()));
        let out = Arc::clone(&answers);
        let work = move || *out.lock() = look_up(&blocks, asked);
        self.core.env.spawn.blocking("old samples", Box::new(work)).await;
        let mut answers = answers.lock();
        std::mem::take(&mut *answers)
    }

    fn labels_of(&self, batch: &WriteBatch, position: u32) -> Option<Labels> {
        match &batch.series.get(position as usize)?.id {
            SeriesId::New(labels) => Some(Labels::clone(labels)),
            SeriesId::Known(known) => {
                let (slot, generation) = self.core.open_ref(*known);
                let index = self.core.head.index.read();
                // Another series may have the slot by now.
                let is_same = index.number(slot) as u32 == generation;
                index.labels(slot).filter(|_| is_same)
            }
        }
    }

    fn count(&self, committed: &Committed) {
        let metrics = &self.core.metrics;
        metrics.pushes.inc();
        metrics.samples_written.inc_by(committed.written);
        if committed.late > 0 {
            metrics.samples_out_of_order.inc_by(committed.late);
            metrics.out_of_order_bytes.set(self.core.head.late_bytes() as i64);
        }
        for exception in &committed.outcome.exceptions {
            match exception.verdict {
                Verdict::Duplicate => metrics.samples_duplicate.inc(),
                Verdict::Rejected(reason) => metrics.rejected(reason).inc(),
                Verdict::Written => 0,
            };
        }
    }
}

/// Replays, then starts what runs in the background.
async fn start_up(core: Arc<Core>, maintenance: &Arc<Maintenance>, wal_dir: PathBuf) {
    let begin = core.env.clock.monotonic();
    let Recovered { replayed, is_partial } = match maintenance.recover().await {
        Ok(recovered) => recovered,
        Err(reason) => return fail(&core, reason),
    };
    let seconds = (core.env.clock.monotonic() - begin).as_secs_f64();
    core.metrics.replay_seconds.set(seconds);
    tracing::info!(
        seconds,
        samples = replayed.samples,
        segments = replayed.segments.len(),
        "replayed the write-ahead log"
    );
    let policy = core.settings.sync;
    let mut writer = Writer::new(
        Arc::clone(&core.env.fs),
        &wal_dir,
        replayed.next_segment,
        replayed.previous_end,
        policy,
    );
    if policy == SyncPolicy::EveryWrite {
        writer.write_ahead(core.settings.log_ahead_bytes_max);
    }
    let durable = replayed
        .tail
        .as_ref()
        .map_or(replayed.sequence, |tail| tail.first_sequence - 1);
    if let Some(tail) = replayed.tail {
        writer.begin_with(tail);
    }
    let log = Log::new(replayed.sequence, core.settings.segment_bytes_max);
    let metrics = Arc::clone(&core.metrics);
    let wal = Wal::new(log, writer, replayed.segments, durable, policy, metrics);
    core.env
        .spawn
        .task("wal", Box::pin(Arc::clone(&wal).run(core.env.clone())));
    if is_partial {
        maintenance.replace_log(&wal).await;
    }
    core.settle_replayed_exemplars();
    // Whoever sees the WAL may use it.
    let _ = core.wal.set(wal);
}

fn fail(core: &Core, reason: String) {
    tracing::error!(reason, "the write-ahead log could not be replayed");
    *core.replay.failure.lock() = Some(reason);
}

/// A sample that may be in a local block.
struct Asked {
    /// Index of the exception that names it.
    exception: usize,
    at: Timestamp,
    sample: AskedSample,
}

enum AskedSample {
    /// Bits of a float.
    Float(u64),
    Histogram(Arc<Histogram>),
}

/// Verdicts for samples that may be in blocks, each with the index of its exception.
fn look_up(blocks: &[Arc<LocalBlock>], asked: Vec<(Labels, Vec<Asked>)>) -> Vec<(usize, Verdict)> {
    let mut verdicts = Vec::new();
    for (labels, samples) in asked {
        let times = || samples.iter().map(|asked| asked.at);
        let range = TimeRange::new(times().min().unwrap_or(0), times().max().unwrap_or(0));
        // A block that cannot be read knows nothing; the verdict stays what it is.
        let known = block_on(read_series(blocks, &labels, range)).unwrap_or_default();
        let verdict = |asked: &Asked| Some((asked.exception, verdict_of(&known, asked)?));
        verdicts.extend(samples.iter().filter_map(verdict));
    }
    verdicts
}

fn verdict_of(known: &SampleBuffer, asked: &Asked) -> Option<Verdict> {
    let float = known
        .timestamps
        .binary_search(&asked.at)
        .ok()
        .map(|index| known.values[index].to_bits());
    let histogram = known
        .histograms
        .binary_search_by_key(&asked.at, |sample| sample.at)
        .ok();
    let same = match (&asked.sample, float, histogram) {
        (_, None, None) => return None,
        (AskedSample::Float(bits), Some(known), _) => *bits == known,
        (AskedSample::Histogram(asked), _, Some(index)) => is_same_histogram(asked, &known.histograms[index].histogram),
        _ => false,
    };
    Some(if same {
        Verdict::Duplicate
    } else {
        Verdict::Rejected(Reason::DuplicateTimestamp)
    })
}

impl Push for Ingester {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(self.push_batch(batch, received))
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<str>> {
        self.core.series_admission.notes.get(tenant)
    }
}

impl Administer for Ingester {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        let deletion = Deletion {
            tenant: tenant.clone(),
            selectors,
            range,
        };
        Box::pin(self.maintenance.delete(deletion))
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(self.maintenance.clean_tombstones(tenant))
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        Box::pin(self.maintenance.snapshot(tenant, skip_head))
    }
}

impl SelectTenants for Ingester {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenants.tenant(tenant)
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.tenants.tenants()
    }
}

impl Drop for Ingester {
    fn drop(&mut self) {
        self.maintenance.close();
        // Without this the background would go on writing for an ingester that nobody has any more.
        if let Some(wal) = self.core.wal() {
            wal.close();
        }
    }
}
