//! The ingester's public interface: it opens a data directory, accepts batches and serves queries.

use crate::{
    commit::{Committed, UndecidedSample, commit, commit_undecided},
    head::{Head, HeadMemory, extras::Extras, shard::is_same_histogram},
    lock::Mutex,
    maintenance::{CutError, Maintenance, cut::CutBlock, recovery::Recovered},
    metrics::Metrics,
    select::{
        AllTenants,
        stats::{self, HeadStats},
    },
    series_admission::SeriesAdmission,
    settings::{IngestSettings, PartitionBits, SyncPolicy, TenantLabels, TenantWindow, ThanosRole},
    state::{
        Core, ReplayState,
        deletions::DeletionLog,
        late_memory::OooMemory,
        local_blocks::{LocalBlock, LocalBlocks, read_series},
        replica_label, spill,
        starts::{Prepare, Starts},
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
    push::{Origin, Push, PushError, RefusalNote, SampleKind, SeriesId, WriteBatch, WriteOutcome},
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
use storage::{block::BlockMeta, bucket::ObjectStore, gateway::Gateway};
use tokio::sync::watch;

mod versions;
mod coverage;
mod replica_labels;
mod series_limits;
mod health;
mod deletions;
mod holes;
mod losses;
mod stored;
#[cfg(test)]
mod tests;

pub use losses::ReplicatedLosses;

/// The retry delay suggested to clients during startup, a full disk or overload.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Maximum rounds of checking out-of-order samples against local blocks. Each concurrent cut forces another round;
/// beyond this, the client must retry.
const BLOCK_CHECK_ROUNDS_MAX: usize = 4;

/// An error from opening an ingester.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has locked the data directory.
    #[error(
        "data directory {} is in use by another process; stop that process, or choose another --data.dir",
        dir.display()
    )]
    Locked {
        /// The data directory.
        dir: PathBuf,
    },
    /// An I/O operation on the data directory failed.
    #[error("open data directory {}: {error}", dir.display())]
    Io {
        /// The data directory.
        dir: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
}

/// The progress of WAL replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayProgress {
    /// Bytes replayed so far.
    pub bytes_done: u64,
    /// Total bytes to replay.
    pub bytes_total: u64,
    /// Whether replay has finished and writes are accepted.
    pub ready: bool,
}

/// The optional parts of an [`Ingester`].
#[derive(Default)]
pub struct IngesterParts {
    /// The external labels of individual tenants.
    pub tenant_labels: TenantLabels,
    /// Whether the ingester is a ring member. Members cut equal samples into equal chunks, so a querier reads only one
    /// of them.
    pub is_replica: bool,
    /// The Thanos component that the ingester replaces.
    pub thanos: Option<ThanosRole>,
    /// How long the bucket keeps any of a tenant's samples, at any resolution; `None` is for ever. Older backfill is
    /// rejected, and older local data is neither queried nor uploaded a second time.
    pub retention: Option<Box<TenantWindow>>,
    /// The age at which a tenant's exemplars are hidden from queries.
    pub exemplar_retention: Option<Box<TenantWindow>>,
    /// Enables storing start timestamps. It must succeed once before the first is logged, because older releases cannot
    /// read such records.
    pub prepare_starts: Option<Box<Prepare>>,
    /// Whether to add a sample of zero at each start timestamp that is newer than the newest sample of its series.
    pub adds_zeros: bool,
    /// Returns the largest number of partition bits among a tenant's blocks in the bucket that end after the given
    /// time.
    pub partition_bits: Option<Box<PartitionBits>>,
    /// Tells whether the bucket has readers that must not get partitions. It is asked before each division.
    pub forbids_partitions: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The reader of the bucket. With it, an old sample is rejected if the bucket has another value for its timestamp.
    pub gateway: Option<Gateway>,
}

/// Accepts samples, keeps the newest in memory, and cuts them into blocks.
pub struct Ingester {
    pub(crate) core: Arc<Core>,
    maintenance: Arc<Maintenance>,
    /// The data directory's lock, held until shutdown.
    lock: Mutex<Option<Box<dyn Send + Sync>>>,
    tenants: AllTenants,
    gateway: Option<Gateway>,
    former_owners: OnceLock<Box<stored::FormerOwners>>,
    ring_budget: Mutex<stored::RingBudget>,
    /// `None` unless [`Self::sample_requests`] was called.
    requests: Mutex<Option<replica_labels::Requests>>,
}

impl Ingester {
    /// Opens the data directory in `settings` and starts replay in the background. Until replay finishes, pushes and
    /// queries fail as unavailable. Blocks are uploaded to `bucket`.
    pub fn open(
        env: Env,
        settings: IngestSettings,
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        Self::with_parts(env, settings, IngesterParts::default(), bucket, registry)
    }

    /// Like [`Self::open`], with optional parts.
    pub fn with_parts(
        env: Env,
        mut settings: IngestSettings,
        parts: IngesterParts,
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
        let blocks = LocalBlocks::open(&env, dir.join("blocks"), &metrics).map_err(io)?;
        env.fs.sync_dir(&dir).map_err(io)?;
        let replica = match &settings.replica {
            Some(name) => name.clone(),
            None => replica_label::name(&env, &dir),
        };
        // Sync the parent directories, so that a newly created data directory survives a crash. Errors are ignored: a
        // parent that cannot be read was not created here.
        dir.ancestors().skip(1).for_each(|above| drop(env.fs.sync_dir(above)));
        let core = Arc::new(Core {
            starts: Starts::new(parts.prepare_starts, parts.adds_zeros),
            head: Head::new(env.rng.next_u64()),
            series_admission: SeriesAdmission::new(&env, parts.is_replica, registry),
            salt: env.rng.next_u64() as u32,
            extras: Mutex::new(Extras::default()),
            committer: Mutex::default(),
            conflicts: Mutex::default(),
            wal: OnceLock::new(),
            replay: ReplayState::default(),
            closing: watch::Sender::new(false),
            metrics,
            ooo_memory: OooMemory::new(env.memory(), settings.out_of_order_bytes_max),
            spilling: Mutex::default(),
            blocks,
            replica,
            is_replica: parts.is_replica,
            are_uploads_paused: false.into(),
            upload_check: OnceLock::new(),
            partition_bits: parts.partition_bits,
            forbids_partitions: parts.forbids_partitions,
            thanos: parts.thanos,
            deletions: DeletionLog::open(Arc::clone(&env.fs), dir.join("deletions")).map_err(io)?,
            tenant_labels: Mutex::new(parts.tenant_labels),
            retention: parts.retention,
            exemplar_retention: parts.exemplar_retention,
            settings,
            env,
        });
        let maintenance = Maintenance::new(Arc::clone(&core), bucket, wal_dir.clone());
        let (start, rounds) = (Arc::clone(&core), Arc::clone(&maintenance));
        let background = async move {
            start_up(start, &rounds, wal_dir).await;
            rounds.run().await;
        };
        core.env.spawn.service("ingest", Box::pin(background));
        series_limits::follow_head(&core);
        let tenants = AllTenants(Arc::clone(&core));
        Ok(Arc::new(Self {
            core,
            maintenance,
            lock: Mutex::new(Some(lock)),
            tenants,
            gateway: parts.gateway,
            former_owners: OnceLock::new(),
            ring_budget: Mutex::new(stored::RingBudget::default()),
            requests: Mutex::new(None),
        }))
    }

    /// Replaces the external labels of individual tenants. Blocks that are already in the bucket keep theirs.
    pub fn set_tenant_labels(&self, labels: TenantLabels) {
        *self.core.tenant_labels.lock() = labels;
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

    /// Returns the external labels added to the series of `tenant` in a query across all tenants ([`Tenant::all`]).
    pub fn labels_among_all(&self, tenant: &Tenant) -> Labels {
        if self.core.thanos.is_none() {
            return self.visible_labels(tenant).with(TENANT_LABEL, tenant.as_str());
        }
        let own = self.core.external_labels(tenant);
        let stored = self.core.ruler_labels(tenant, &own).unwrap_or(own);
        (stored.iter()).fold(Labels::empty(), |labels, (name, value)| labels.with(name, value))
    }

    /// Returns the progress of WAL replay.
    pub fn progress(&self) -> ReplayProgress {
        let state = &self.core.replay;
        ReplayProgress {
            bytes_done: state.bytes_done.load(Ordering::Relaxed),
            bytes_total: state.bytes_total.load(Ordering::Relaxed),
            ready: self.is_ready(),
        }
    }

    /// Returns whether replay has finished and writes are accepted.
    pub fn is_ready(&self) -> bool {
        self.core.serving_wal().is_some()
    }

    /// Returns whether it is ready, and its disk takes writes.
    pub fn is_writable(&self) -> bool {
        self.core.serving_wal().is_some_and(|wal| wal.failure().is_none())
    }

    /// Returns the newest timestamp that this data directory is known to have accepted, or `None` if it is empty or not
    /// yet replayed.
    pub fn newest(&self) -> Option<Timestamp> {
        let committer = self.core.committer.lock();
        let taken = committer.tenants.iter().filter(|tenant| !tenant.has_no_data());
        taken
            .map(|tenant| tenant.cut_until.unwrap_or(i64::MIN).max(tenant.newest))
            .max()
    }

    /// Returns a time before which every sample is in the bucket. Only backfill moves it backwards. `None` while there
    /// is no tenant.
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
            .filter(|block| block.state().shipped().is_none());
        Some(local.map(|block| block.range().min).fold(open, Timestamp::min))
    }

    /// Returns the head statistics of a tenant, with at most `limit` entries per list.
    pub fn stats(&self, tenant: &Tenant, limit: usize) -> HeadStats {
        stats::stats(&self.core, tenant, limit, false)
    }

    /// Like [`Self::stats`], but series and labels are counted as limits count them: only the active series that this
    /// node owns. It blocks while it visits the tenant's series.
    pub fn active_stats(&self, tenant: &Tenant, limit: usize) -> HeadStats {
        self.count_active(Some(tenant));
        stats::stats(&self.core, tenant, limit, true)
    }

    /// Returns the metadata of the tenant's local blocks, oldest first.
    pub fn blocks(&self, tenant: &Tenant) -> Vec<BlockMeta> {
        let blocks = self.core.blocks.of(tenant, TimeRange::ALL);
        // Skip blocks whose metadata cannot be read; they were deleted in the meantime.
        let meta = |local: &Arc<LocalBlock>| self.core.blocks.read_meta(local.ulid).ok();
        blocks.iter().filter_map(meta).collect()
    }

    /// Returns the head's memory use, for all tenants.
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

    /// Returns each tenant's number of series in the head.
    pub fn series_by_tenant(&self) -> Vec<(Tenant, u64)> {
        let index = self.core.head.index.read();
        let tenants = index.tenants().iter().zip(0u32..);
        tenants
            .map(|(tenant, id)| (tenant.tenant.clone(), index.tenant_series(id)))
            .collect()
    }

    /// Returns how many series each tenant has created since the process started, including those replayed from the
    /// WAL.
    pub fn series_created(&self) -> Vec<(Tenant, u64)> {
        let committer = self.core.committer.lock();
        let tenants = committer.tenants.iter();
        tenants
            .map(|state| (state.tenant.clone(), state.series_created))
            .collect()
    }

    /// Cuts the whole head into blocks, including unfinished windows, and returns once they are in the bucket. The
    /// result also lists earlier blocks that were still awaiting upload.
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

    /// Returns the bucket that blocks are uploaded to.
    pub fn bucket(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.maintenance.bucket)
    }

    /// Makes all accepted writes durable and stops. Nothing is cut or uploaded, since the next start recovers from the
    /// WAL. A running cut is awaited; a running upload is abandoned and resumes after the next start.
    pub async fn shutdown(&self) {
        self.maintenance.close();
        self.maintenance.closed().await;
        if let Some(wal) = self.core.wal() {
            wal.seal();
            wal.close();
            wal.closed().await;
            series_limits::blocking(&self.core, series_limits::save).await;
        }
        *self.lock.lock() = None;
    }

    /// Returns the internal state, for benchmarks and tests.
    #[cfg(test)]
    pub(crate) fn core(&self) -> &Core {
        &self.core
    }

    /// Commits a batch and waits until it is durable, or fails if it cannot be accepted now.
    async fn push_batch(
        &self,
        origin: Origin,
        batch: &WriteBatch,
        received: Timestamp,
    ) -> Result<WriteOutcome, PushError> {
        let wal = self.admit(&batch.tenant).map_err(|reason| self.unavailable(&reason))?;
        // `received` may come from another member's clock. Use the later of the two clocks: a slow one would reject
        // current samples as too far in the future, and senders drop those.
        let received = received.max(self.core.env.clock.now());
        let prepared = self.core.starts.prepare_for(batch);
        prepared.map_err(|error| self.unavailable(&format!("cannot store start timestamps: {error}")))?;
        let conflicting = self.conflicts_elsewhere(batch).await;
        let conflicting = conflicting.map_err(|reason| self.unavailable(&reason))?;
        let batch = conflicting.as_ref().map_or(batch, |conflicting| &conflicting.batch);
        let commit = || commit(&self.core, origin, batch, received);
        let mut committed = self.maintenance.unless_frozen(&batch.tenant, commit).await;
        if let Some(reason) = committed.retry {
            self.core.ooo_memory.pressure.notify_one();
            return Err(self.unavailable(reason));
        }
        // Wait for the WAL even if the batch has only duplicates, because the original samples may not be durable yet.
        let durable = wal.wait(committed.sequence).await;
        durable.map_err(|reason| self.unavailable(&reason))?;
        self.resolve_undecided(batch, &mut committed, received, wal).await?;
        if committed.refused {
            let reason = self.core.ooo_memory.refusal(&batch.tenant);
            let reason = reason.as_deref().unwrap_or("their series or its blocks just changed");
            return Err(self.unavailable(&format!(
                "some samples that are old or out of order were not stored: {reason}; the other samples are stored"
            )));
        }
        if let Some(conflicting) = &conflicting {
            conflicting.set_verdicts(&mut committed.outcome);
        }
        self.count(batch, &committed);
        // Sample only original requests: a merged batch, or a resent part of one, may have the series of both replicas
        // of an HA pair.
        if origin == Origin::New
            && let Some(requests) = &mut *self.requests.lock()
        {
            requests.add(batch, &committed.outcome, received);
        }
        Ok(committed.outcome)
    }

    /// Counts a push that the client must retry, and returns its error.
    fn unavailable(&self, reason: &str) -> PushError {
        self.core.metrics.pushes_unavailable.inc();
        PushError::Unavailable {
            reason: reason.to_owned(),
            retry_after: RETRY_AFTER,
        }
    }

    /// Checks undecided samples against local blocks, and stores those that the blocks do not have.
    async fn resolve_undecided(
        &self,
        batch: &WriteBatch,
        committed: &mut Committed,
        received: Timestamp,
        wal: &Wal,
    ) -> Result<(), PushError> {
        for _ in 0..BLOCK_CHECK_ROUNDS_MAX {
            if committed.undecided.is_empty() {
                break;
            }
            let read_until = self.core.blocks.added();
            self.check_blocks(batch, committed).await;
            if committed.undecided.is_empty() {
                break;
            }
            let commit = || commit_undecided(&self.core, batch, committed, read_until, received);
            self.maintenance.unless_frozen(&batch.tenant, commit).await;
            let durable = wal.wait(committed.sequence).await;
            durable.map_err(|reason| self.unavailable(&reason))?;
        }
        committed.refused |= !committed.undecided.is_empty();
        let exceptions = &mut committed.outcome.exceptions;
        exceptions.retain(|exception| exception.verdict != Verdict::Written);
        Ok(())
    }

    /// Returns the WAL if a batch of `tenant` can be accepted now, or else the reason why not.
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

    /// Looks up undecided samples in local blocks and gives a final verdict to those found. If any of the others can be
    /// stored, they all stay undecided for a second commit pass. Otherwise their provisional verdicts become final.
    async fn check_blocks(&self, batch: &WriteBatch, committed: &mut Committed) {
        let mut undecided = std::mem::take(&mut committed.undecided);
        let known = self.known_in_blocks(batch, committed, &undecided).await;
        for &(position, verdict) in &known {
            committed.outcome.exceptions[position].verdict = verdict;
        }
        let known: HashSet<usize> = known.into_iter().map(|(position, _)| position).collect();
        undecided.retain(|pending| !known.contains(&(pending.exception as usize)));
        // If no remaining sample can be stored, their provisional verdicts are final and no second commit pass is
        // needed.
        if undecided.iter().any(|pending| pending.storable) {
            committed.undecided = undecided;
        }
    }

    /// Returns the verdict of each undecided sample that a local block has, with the sample's index in
    /// `WriteOutcome::exceptions`.
    async fn known_in_blocks(
        &self,
        batch: &WriteBatch,
        committed: &Committed,
        undecided: &[UndecidedSample],
    ) -> Vec<(usize, Verdict)> {
        let mut series: BTreeMap<u32, Vec<Probe>> = BTreeMap::new();
        for pending in undecided {
            let position = pending.exception;
            let exception = &committed.outcome.exceptions[position as usize];
            let (at, sample) = match exception.kind {
                SampleKind::Float => {
                    let sample = &batch.floats[exception.sample as usize];
                    (sample.at, ProbeValue::Float(sample.value.to_bits()))
                }
                SampleKind::Histogram => {
                    let sample = &batch.histograms[exception.sample as usize];
                    (sample.at, ProbeValue::Histogram(Arc::clone(&sample.histogram)))
                }
                SampleKind::Exemplar => continue,
            };
            series.entry(exception.series).or_default().push(Probe {
                index: position as usize,
                at,
                sample,
            });
        }
        let times = || series.values().flatten().map(|probe| probe.at);
        let (Some(min), Some(max)) = (times().min(), times().max()) else {
            return Vec::new();
        };
        let blocks = self.core.blocks.of(&batch.tenant, TimeRange::new(min, max));
        if blocks.is_empty() {
            return Vec::new();
        }
        let probe: Vec<_> = series
            .into_iter()
            .filter_map(|(position, samples)| Some((self.labels_of(batch, position)?, samples)))
            .collect();
        let work = move || look_up(&blocks, probe);
        let verdicts = self.core.env.spawn.run_blocking("old samples", work);
        verdicts.await.unwrap_or_default()
    }

    fn labels_of(&self, batch: &WriteBatch, position: u32) -> Option<Labels> {
        match &batch.series.get(position as usize)?.id {
            SeriesId::New(labels) => Some(Labels::clone(labels)),
            SeriesId::Known(known) => {
                let (slot, generation) = self.core.decode_ref(*known);
                let index = self.core.head.index.read();
                // The slot may have been reused for another series.
                let is_same = index.number(slot) as u32 == generation;
                index.labels(slot).filter(|_| is_same)
            }
        }
    }

    fn count(&self, batch: &WriteBatch, committed: &Committed) {
        let metrics = &self.core.metrics;
        metrics.pushes.inc();
        metrics.samples_written.inc_by(committed.written);
        if committed.ooo > 0 {
            metrics.samples_out_of_order.inc_by(committed.ooo);
            metrics.out_of_order_bytes.set(self.core.head.ooo_bytes() as i64);
        }
        for run in committed.outcome.exceptions.chunk_by(|a, b| a.verdict == b.verdict) {
            match run[0].verdict {
                Verdict::Duplicate => _ = metrics.samples_duplicate.inc_by(run.len() as u64),
                Verdict::Rejected(reason) => {
                    metrics.count_rejected(reason, run.len() as u64);
                    if reason == Reason::DuplicateTimestamp && self.core.is_replica {
                        self.note_conflicts(batch, run);
                    }
                }
                Verdict::Written => {}
            }
        }
    }
}

/// Replays the WAL, then starts the WAL writer and opens the ingester for writes.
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
    let mut log = Log::new(replayed.sequence, core.settings.segment_bytes_max);
    log.inherit(replayed.repeats);
    let metrics = Arc::clone(&core.metrics);
    let wal = Wal::new(log, writer, replayed.segments, durable, policy, metrics);
    core.env
        .spawn
        .service("wal", Box::pin(Arc::clone(&wal).run(core.env.clone())));
    if is_partial {
        maintenance.replace_log(&wal).await;
    }
    core.settle_replayed_exemplars();
    core.series_admission.restore(&core.head, &core.env, &core.settings.dir);
    // Set last, because this publishes the WAL to writers.
    let _ = core.wal.set(wal);
    core.series_admission.attention.notify_one();
}

fn fail(core: &Core, reason: String) {
    tracing::error!(reason, "the write-ahead log could not be replayed");
    *core.replay.failure.lock() = Some(reason);
}

/// A sample to look up in blocks.
struct Probe {
    /// The number by which the caller knows the sample.
    index: usize,
    at: Timestamp,
    sample: ProbeValue,
}

enum ProbeValue {
    /// The bit pattern of a float.
    Float(u64),
    Histogram(Arc<Histogram>),
}

/// Returns the verdict of each probed sample that `blocks` contain, with the sample's index in
/// `WriteOutcome::exceptions`.
fn look_up(blocks: &[Arc<LocalBlock>], probe: Vec<(Labels, Vec<Probe>)>) -> Vec<(usize, Verdict)> {
    let mut verdicts = Vec::new();
    for (labels, samples) in probe {
        let times = || samples.iter().map(|probe| probe.at);
        let range = TimeRange::new(times().min().unwrap_or(0), times().max().unwrap_or(0));
        // An unreadable block is treated as empty, which leaves the verdict unchanged.
        let known = block_on(read_series(blocks, &labels, range)).unwrap_or_default();
        let verdict = |probe: &Probe| Some((probe.index, verdict_of(&known, probe)?));
        verdicts.extend(samples.iter().filter_map(verdict));
    }
    verdicts
}

fn verdict_of(known: &SampleBuffer, probe: &Probe) -> Option<Verdict> {
    let float = known
        .timestamps
        .binary_search(&probe.at)
        .ok()
        .map(|index| known.values[index].to_bits());
    let histogram = known
        .histograms
        .binary_search_by_key(&probe.at, |sample| sample.at)
        .ok();
    let same = match (&probe.sample, float, histogram) {
        (_, None, None) => return None,
        (ProbeValue::Float(bits), Some(known), _) => *bits == known,
        (ProbeValue::Histogram(probe), _, Some(index)) => is_same_histogram(probe, &known.histograms[index].histogram),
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
        self.push_from(Origin::New, batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(self.push_batch(origin, batch, received))
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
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

    fn evicted_until(&self) -> Option<Timestamp> {
        self.core.blocks.dropped_until()
    }
}

impl Drop for Ingester {
    fn drop(&mut self) {
        self.maintenance.close();
        // Stop the background writer, which would otherwise outlive the ingester.
        if let Some(wal) = self.core.wal() {
            wal.close();
        }
    }
}
