//! State shared by the parts of an ingester: the head, the WAL, local blocks, and what the commit lock guards.

mod changes;
pub(crate) mod local_blocks;
pub(crate) mod ended_series;
pub(crate) mod late_memory;
pub(crate) mod starts;
pub(crate) mod replica_label;
pub(crate) mod spill;
pub(crate) mod ended_history;
pub(crate) mod deletions;
mod exemplars;

use crate::{
    head::{
        Head,
        chunk::Hot,
        extras::Extras,
        shard::{Shard, place, shard_of},
    },
    lock::Mutex,
    metrics::Metrics,
    series_admission::SeriesAdmission,
    settings::{IngestSettings, TenantLabels, TenantWindow},
    wal::Wal,
};
use changes::Changes;
use ended_series::Ends;
use futures::future::BoxFuture;
use late_memory::LateMemory;
use local_blocks::LocalBlocks;
use model::{
    env::Env,
    external::{COPY_LABEL, TENANT_LABEL},
    label::Labels,
    push::SeriesRef,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, SECONDS, TimeRange, Timestamp, block_start},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;
use ulid::Ulid;

/// A tenant that was away may bring samples back from so far behind what was cut last.
const CATCH_UP_MAX_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// Samples that come later than this after their time are no matter of a slow sender: they tell of another time.
const BEHIND_MIN_MS: i64 = BLOCK_RANGE_MS;

/// The aligned ranges that compactors merge blocks into, longest first. A block that fits none is never merged.
const COMPACTION_RANGES_MS: [i64; 3] = [168 * BLOCK_RANGE_MS, 24 * BLOCK_RANGE_MS, 4 * BLOCK_RANGE_MS];

/// Windows that are older than this may share a block.
const HISTORY_AGE_MS: i64 = 24 * BLOCK_RANGE_MS;

/// Clocks are believed up to here, so that sums of times cannot overflow.
const TIME_MAX: i64 = i64::MAX / 4;

/// Everything an ingester is made of.
pub(crate) struct Core {
    pub(crate) env: Env,
    pub(crate) settings: IngestSettings,
    /// What the blocks of this node are told apart by.
    pub(crate) replica: String,
    pub(crate) tenant_labels: Mutex<TenantLabels>,
    /// How long the bucket keeps a tenant's samples; unset or `None` means for ever.
    pub(crate) retention: Mutex<Option<Arc<TenantWindow>>>,
    pub(crate) exemplar_retention: OnceLock<Box<TenantWindow>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) head: Head,
    pub(crate) ended_history: ended_history::EndedHistory,
    pub(crate) series_admission: SeriesAdmission,
    pub(crate) late_memory: LateMemory,
    pub(crate) starts: starts::Starts,
    pub(crate) extras: Mutex<Extras>,
    pub(crate) blocks: LocalBlocks,
    /// Held while chunks are moved to files.
    pub(crate) spilling: Mutex<()>,
    /// The commit lock.
    pub(crate) committer: Mutex<Committer>,
    /// Set when replay has finished; before, nothing is taken and nothing answered.
    pub(crate) wal: OnceLock<Arc<Wal>>,
    pub(crate) replay: ReplayState,
    /// Set when the ingester is to end; what takes long looks at it.
    pub(crate) closing: watch::Sender<bool>,
    /// Told apart from one start to the next, so that a ref of an earlier run is not taken for one of this run.
    pub(crate) salt: u32,
    /// Whether other nodes hold copies of its series.
    pub(crate) is_replica: bool,
    pub(crate) are_uploads_paused: AtomicBool,
    pub(crate) upload_check: OnceLock<Box<UploadCheck>>,
    /// Set if it replaces a Thanos component.
    pub(crate) thanos: Option<crate::settings::ThanosRole>,
    pub(crate) deletions: deletions::DeletionLog,
}

/// Says why no block may be uploaded now.
pub(crate) type UploadCheck = dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// How far the replay is.
#[derive(Debug, Default)]
pub(crate) struct ReplayState {
    pub(crate) bytes_done: AtomicU64,
    pub(crate) bytes_total: AtomicU64,
    /// Size of the newest head image, with which the next start begins.
    pub(crate) image_bytes: AtomicU64,
    /// Whether series of the WAL were left out of the head. Replay would skip their new samples that are not newer than
    /// the old ones, so no write is accepted until a checkpoint has replaced that WAL.
    pub(crate) needs_checkpoint: AtomicBool,
    /// Whether reads and writes wait until the deletions that the node missed are applied.
    pub(crate) is_catching_up: AtomicBool,
    /// What replay waits for before its next attempt.
    pub(crate) obstacle: Mutex<Option<String>>,
    /// Why replay could not be finished.
    pub(crate) failure: Mutex<Option<String>>,
}

/// What only the holder of the commit lock changes.
#[derive(Debug, Default)]
pub(crate) struct Committer {
    pub(crate) shards: Vec<Arc<Mutex<Shard>>>,
    pub(crate) tenants: Vec<TenantState>,
    /// Number of the next new series.
    pub(crate) next_number: u64,
    /// Slots of the series of a batch that came by labels; memory kept from push to push.
    pub(crate) resolved: Vec<u32>,
}

impl Committer {
    /// Keeps new series from getting `number` or a smaller one. Only a corrupt record holds a number that counting
    /// cannot reach. It is ignored, because the counter would wrap around to the numbers of live series.
    pub(crate) fn reserve_through(&mut self, number: u64) {
        if number < 1 << 62 {
            self.next_number = self.next_number.max(number + 1);
        }
    }
}

/// What is known about the samples of a tenant as a whole.
#[derive(Debug, Clone)]
pub(crate) struct TenantState {
    pub(crate) tenant: Tenant,
    /// Two-hour windows with chunks that are in no block, by their start.
    pub(crate) windows: BTreeMap<Timestamp, Window>,
    /// Windows that are being cut: no longer in `windows`, and not yet in a block.
    pub(crate) cutting: BTreeSet<Timestamp>,
    /// Everything before was cut once. New series that begin much earlier are not taken any more. `None` before the first cut.
    pub(crate) cut_until: Option<Timestamp>,
    /// The window in which the tenant came; stands for `cut_until` before the first cut.
    pub(crate) since: Timestamp,
    /// Windows of which a part was cut before they were over.
    pub(crate) partly_cut: BTreeSet<Timestamp>,
    /// Newest and oldest timestamp ever taken in this run.
    pub(crate) newest: Timestamp,
    pub(crate) oldest: Timestamp,
    /// What is left of its series that ended.
    pub(crate) ends: Ends,
    /// The writes and deletions that may invalidate cached query results.
    pub(crate) changes: Changes,
    /// The newest time that a deletion without a record may have reached, here or on another replica.
    pub(crate) deleted_until: Timestamp,
    /// Series created since the start, by replay too.
    pub(crate) series_created: u64,
    /// About what the replay has put into memory for it, without samples.
    pub(crate) replayed_bytes: usize,
    /// How far behind our clock the tenant lives; see [`TenantState::hear`]. `None` until it was heard in this run.
    behind: Option<i64>,
    /// The highest [`Acceptable::min`] so far. See [`TenantState::advance`].
    backfill_before: Timestamp,
}

/// A window with samples that are in no block.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Window {
    /// Chunks begun in it so far.
    pub(crate) chunks: u64,
    /// The count at the last look of the maintenance, and when it last differed, by the monotonic clock.
    pub(crate) seen_chunks: u64,
    pub(crate) changed: Duration,
    /// When the maintenance saw it first.
    pub(crate) noticed: Option<Duration>,
}

/// Timestamps that a tenant's samples may have at the moment, both ends included.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Acceptable {
    /// For the first sample of a series. With backfill, for every sample that is appended in order.
    pub(crate) min: Timestamp,
    pub(crate) max: Timestamp,
    /// How far behind the newest of its series a sample may be.
    pub(crate) late_ms: i64,
    /// When that is.
    pub(crate) now: Timestamp,
    /// Samples from here on that the limits above reject are stored as backfill; `i64::MAX` if it is disabled.
    pub(crate) backfill_from: Timestamp,
}

impl Acceptable {
    /// Whether a sample is too old to be appended in order, and goes to the out-of-order buffers instead.
    #[inline(always)]
    pub(crate) fn is_backfill(&self, at: Timestamp) -> bool {
        at < self.min && at >= self.backfill_from
    }

    /// The oldest sample that a series takes whose newest is `newest`. One from behind our future was taken while a clock was wrong, and
    /// would shut out everything until that time has come.
    pub(crate) fn oldest_late(&self, newest: Timestamp) -> Timestamp {
        let newest = if newest > self.max { self.now } else { newest };
        newest.saturating_sub(self.late_ms)
    }
}

impl TenantState {
    /// A tenant who comes at `now`.
    pub(crate) fn new(tenant: Tenant, now: Timestamp, cut_delay: Duration) -> Self {
        let since = block_start(believed(now) - millis(cut_delay));
        Self {
            tenant,
            windows: BTreeMap::new(),
            cutting: BTreeSet::new(),
            cut_until: None,
            since,
            partly_cut: BTreeSet::new(),
            newest: i64::MIN,
            oldest: i64::MAX,
            ends: Ends::default(),
            changes: Changes::default(),
            deleted_until: i64::MIN,
            series_created: 0,
            replayed_bytes: 0,
            behind: None,
            backfill_before: i64::MIN,
        }
    }

    /// Notes that the newest sample is one that came at `now`. A tenant whose newest sample was hours old when it came does not lose touch:
    /// somebody fills in what was before, or comes back after a long time. Such a tenant lives so far in the past, and what is taken and
    /// cut goes by that time. So history can be written to an empty server in its order, as to Prometheus.
    pub(crate) fn hear(&mut self, now: Timestamp) {
        let behind = believed(now).saturating_sub(believed(self.newest));
        self.behind = Some(if behind < BEHIND_MIN_MS { 0 } else { behind });
    }

    /// Whether the tenant was heard since the start.
    pub(crate) fn was_heard(&self) -> bool {
        self.behind.is_some()
    }

    /// Whether nothing of the tenant is here or was cut here.
    pub(crate) fn has_nothing(&self) -> bool {
        self.newest == i64::MIN && self.cut_until.is_none()
    }

    /// The time in which the tenant lives.
    pub(crate) fn time(&self, now: Timestamp) -> Timestamp {
        believed(now) - self.behind.unwrap_or(0)
    }

    /// Ends a commit that began by taking `oldest` and leaving `i64::MAX`, so that it now is the commit's oldest sample.
    #[inline]
    pub(crate) fn end_commit(&mut self, oldest_before: Timestamp) {
        if self.oldest != i64::MAX {
            self.changes.record(self.oldest);
        }
        self.oldest = self.oldest.min(oldest_before);
    }

    /// Notes that a chunk begins at `at`.
    pub(crate) fn note_chunk(&mut self, at: Timestamp) {
        self.windows.entry(block_start(at)).or_default().chunks += 1;
    }

    /// The time span of the samples that are in the head and in no block, rounded outwards.
    pub(crate) fn in_head(&self) -> TimeRange {
        let cut = self.cut_until.unwrap_or(self.oldest).saturating_sub(BLOCK_RANGE_MS);
        TimeRange::new(self.oldest_window().map_or(cut, |window| cut.min(window)), self.newest)
    }

    /// The start of the oldest window with samples that are in no block.
    pub(crate) fn oldest_window(&self) -> Option<Timestamp> {
        let firsts = [self.windows.keys().next(), self.cutting.first()];
        firsts.into_iter().flatten().min().copied()
    }

    /// [`Self::acceptable`] for a caller that stores backfill or forgets series on the strength of it.
    ///
    /// Replay skips an in-order sample that is not newer than every sample of its series in the WAL and in local blocks.
    /// The head forgets series whose samples are all older than `min`, so `min` must never decrease afterwards.
    pub(crate) fn advance(&mut self, now: Timestamp, settings: &IngestSettings) -> Acceptable {
        let acceptable = self.acceptable(now, settings);
        if !self.has_nothing() {
            self.backfill_before = self.backfill_before.max(acceptable.min);
        }
        acceptable
    }

    /// What is taken at `now`. It depends on this tenant and on our own clock only: nobody's fast clock shuts out another.
    pub(crate) fn acceptable(&self, now: Timestamp, settings: &IngestSettings) -> Acceptable {
        let (now, time) = (believed(now), self.time(now));
        let max = now + millis(settings.future_max);
        let min = match settings.age_max {
            Some(age) => now - millis(age),
            None => {
                let current = block_start(time - millis(settings.cut_delay));
                let oldest_uncut = self
                    .cut_until
                    .unwrap_or(self.since)
                    .clamp(current - CATCH_UP_MAX_MS, current);
                oldest_uncut - BLOCK_RANGE_MS
            }
        };
        let (window, backfill) = settings.out_of_order.policy(&self.tenant);
        let late_ms = millis(window);
        let min = min.min(time - late_ms);
        // Timestamps in seconds and zero are mistakes, not history.
        let (min, backfill_from) = match backfill && settings.age_max.is_none() {
            true => (min.max(self.backfill_before), SECONDS.end),
            false => (min, i64::MAX),
        };
        Acceptable {
            min,
            max,
            late_ms,
            now,
            backfill_from,
        }
    }
}

/// Which of a tenant's windows may share a block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockRanges {
    history_before: Timestamp,
    length: i64,
}

impl BlockRanges {
    /// The ranges at `now` of a tenant whose samples before `expired_before` are past retention.
    pub(crate) fn new(now: Timestamp, expired_before: Timestamp) -> Self {
        // A block expires as a whole, so it must be short compared with the retention.
        let longest = now.saturating_sub(expired_before) / 2;
        let mut lengths = COMPACTION_RANGES_MS.into_iter();
        Self {
            history_before: block_start(believed(now) - HISTORY_AGE_MS),
            length: lengths.find(|length| *length <= longest).unwrap_or(BLOCK_RANGE_MS),
        }
    }

    /// The start of the range that `at` is in.
    pub(crate) fn start(&self, at: Timestamp) -> Timestamp {
        match at < self.history_before {
            true => at.saturating_sub(at.rem_euclid(self.length)),
            false => block_start(at),
        }
    }
}

/// A time within reason.
fn believed(at: Timestamp) -> Timestamp {
    at.clamp(-TIME_MAX, TIME_MAX)
}

/// A duration in milliseconds, within reason.
pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(TIME_MAX).min(TIME_MAX)
}

/// A new id for a block.
pub(crate) fn new_ulid(core: &Core) -> Ulid {
    let random = u128::from(core.env.rng.next_u64()) << 64 | u128::from(core.env.rng.next_u64());
    Ulid::from_parts(core.env.clock.now().max(0) as u64, random)
}

impl Core {
    /// The WAL, once reads and writes are accepted.
    pub(crate) fn serving_wal(&self) -> Option<&Arc<Wal>> {
        self.wal()
            .filter(|_| !self.replay.is_catching_up.load(Ordering::Acquire))
    }

    /// The ref that names a series to callers.
    pub(crate) fn series_ref(&self, slot: u32, number: u64) -> SeriesRef {
        SeriesRef(u64::from(number as u32 ^ self.salt) << 32 | u64::from(slot))
    }

    /// Slot and expected low half of the series' number.
    #[inline]
    pub(crate) fn open_ref(&self, series: SeriesRef) -> (u32, u32) {
        (series.0 as u32, (series.0 >> 32) as u32 ^ self.salt)
    }

    /// The external labels that blocks of a tenant get.
    pub(crate) fn external_labels(&self, tenant: &Tenant) -> BTreeMap<String, String> {
        let mut labels = self
            .tenant_labels
            .lock()
            .get(tenant.as_str())
            .cloned()
            .unwrap_or_default();
        labels.extend(self.settings.external_labels.iter().cloned());
        if self.thanos.is_none() || self.settings.replica.is_some() {
            labels.insert(COPY_LABEL.into(), self.replica.clone());
        }
        labels.insert(TENANT_LABEL.into(), tenant.as_str().to_owned());
        labels
    }

    /// What a ruler's `labels` become outside its disk, where it needs the tenant label; `None` for a receiver.
    pub(crate) fn ruler_labels(
        &self,
        tenant: &Tenant,
        labels: &BTreeMap<String, String>,
    ) -> Option<BTreeMap<String, String>> {
        let Some(crate::settings::ThanosRole::Ruler(own)) = &self.thanos else {
            return None;
        };
        let mut labels = labels.clone();
        if tenant == own {
            labels.remove(TENANT_LABEL);
            let configured = self.settings.external_labels.iter();
            labels.extend(configured.filter(|(name, _)| name == TENANT_LABEL).cloned());
        }
        Some(labels)
    }

    /// The time before which a tenant's samples are past retention at `now`; `i64::MIN` without a retention.
    pub(crate) fn expired_before(&self, tenant: &Tenant, now: Timestamp) -> Timestamp {
        let of_tenant = self.retention.lock().clone();
        let retention = of_tenant.and_then(|of_tenant| of_tenant(tenant));
        retention.map_or(i64::MIN, |retention| believed(now) - millis(retention))
    }

    /// The part of `range` that queries may see. Like blocks in the bucket, windows expire as a whole.
    pub(crate) fn retained(&self, tenant: &Tenant, range: TimeRange) -> TimeRange {
        match self.expired_before(tenant, self.env.clock.now()) {
            i64::MIN => range,
            before => TimeRange::new(range.min.max(block_start(before)), range.max),
        }
    }

    /// The number of a tenant, who is added when new.
    pub(crate) fn ensure_tenant(&self, committer: &mut Committer, tenant: &Tenant, now: Timestamp) -> u32 {
        let known = self.head.index.read().tenant_id(tenant);
        let id = known.unwrap_or_else(|| self.head.index.write().ensure_tenant(tenant));
        if id as usize >= committer.tenants.len() {
            committer
                .tenants
                .push(TenantState::new(tenant.clone(), now, self.settings.cut_delay));
        }
        id
    }

    /// The slot of a series, which is added under this number when it is not there yet. `hash` is the index's.
    pub(crate) fn find_or_create_series(
        &self,
        committer: &mut Committer,
        tenant: u32,
        number: u64,
        hash: u64,
        labels: &Labels,
    ) -> u32 {
        let (slot, is_new) = self.head.index.write().find_or_create(hash, tenant, number, labels);
        if is_new {
            self.settle_series(committer, tenant, number, slot);
        } else {
            committer.reserve_through(number);
        }
        slot
    }

    /// Gives a new series its place in the shards.
    pub(crate) fn settle_series(&self, committer: &mut Committer, tenant: u32, number: u64, slot: u32) {
        if shard_of(slot) >= committer.shards.len()
            && let Some(shards) = self.head.ensure_shard(slot)
        {
            committer.shards = shards;
        }
        let mut hot = Hot::new(number, tenant);
        hot.is_replicated = self.is_replica;
        committer.shards[shard_of(slot)].lock().insert(place(slot), hot);
        committer.reserve_through(number);
        self.metrics.series.inc();
        self.metrics.series_created.inc();
        if let Some(state) = committer.tenants.get_mut(tenant as usize) {
            state.series_created += 1;
        }
    }

    /// Whether the ingester is to end.
    pub(crate) fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Completes when the ingester is to end.
    pub(crate) async fn closed(&self) {
        // An error means that the ingester is gone.
        let _ = self.closing.subscribe().wait_for(|closing| *closing).await;
    }

    /// The WAL, once replay has finished.
    pub(crate) fn wal(&self) -> Option<&Arc<Wal>> {
        self.wal.get()
    }

    /// Why nothing can be read or written yet, in words.
    pub(crate) fn not_ready(&self) -> String {
        if let Some(failure) = &*self.replay.failure.lock() {
            return format!("the write-ahead log could not be replayed: {failure}");
        }
        if let Some(obstacle) = &*self.replay.obstacle.lock() {
            return format!("starting: the write-ahead log cannot be replayed yet: {obstacle}");
        }
        if self.wal().is_some() {
            return "starting: applying the deletions that this node missed".to_owned();
        }
        let (done, total) = (&self.replay.bytes_done, &self.replay.bytes_total);
        let (done, total) = (done.load(Ordering::Relaxed), total.load(Ordering::Relaxed));
        format!("starting: {done} of {total} bytes of the write-ahead log are replayed")
    }
}
