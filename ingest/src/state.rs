//! State shared by the parts of an ingester: the head, the WAL, local blocks, and what the commit lock guards.

mod changes;
pub(crate) mod local_blocks;
pub(crate) mod ended_series;
pub(crate) mod late_memory;
pub(crate) mod starts;
pub(crate) mod replica_label;
pub(crate) mod spill;
pub(crate) mod active_series;
pub(crate) mod deletions;
mod exemplars;

use crate::{
    head::{
        Head,
        chunk::{Hot, MARK_REPLICATED},
        extras::Extras,
        shard::{Shard, row_of, shard_of},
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
use late_memory::OooMemory;
use local_blocks::LocalBlocks;
use model::{
    env::Env,
    external::{COPY_LABEL, TENANT_LABEL},
    label::Labels,
    push::SeriesRef,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, SECONDS, TimeRange, Timestamp, block_start},
};
use roaring::RoaringBitmap;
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

/// The furthest back that a tenant may write when it catches up after an outage. If its oldest uncut two-hour window is
/// older than this, the oldest acceptable timestamp is computed from this age instead.
const CATCH_UP_MAX_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// The delay of a tenant's newest sample at which the tenant is treated as writing history, rather than as merely slow.
const LAG_MIN_MS: i64 = BLOCK_RANGE_MS;

/// The aligned ranges that compactors merge blocks into, longest first. A block that fits none is never merged.
const COMPACTION_RANGES_MS: [i64; 3] = [168 * BLOCK_RANGE_MS, 24 * BLOCK_RANGE_MS, 4 * BLOCK_RANGE_MS];

/// The age beyond which several two-hour windows may be cut into one block.
const HISTORY_AGE_MS: i64 = 24 * BLOCK_RANGE_MS;

/// The bound to which timestamps and durations are clamped, so that their sums cannot overflow.
const TIME_MAX: i64 = i64::MAX / 4;

/// The shared state of an ingester.
pub(crate) struct Core {
    pub(crate) env: Env,
    pub(crate) settings: IngestSettings,
    /// The label value that distinguishes this node's blocks from those of its replicas.
    pub(crate) replica: String,
    pub(crate) tenant_labels: Mutex<TenantLabels>,
    /// How long the bucket keeps a tenant's samples; unset or `None` means for ever.
    pub(crate) retention: Option<Box<TenantWindow>>,
    pub(crate) exemplar_retention: Option<Box<TenantWindow>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) head: Head,
    pub(crate) series_admission: SeriesAdmission,
    pub(crate) ooo_memory: OooMemory,
    pub(crate) starts: starts::Starts,
    pub(crate) extras: Mutex<Extras>,
    pub(crate) blocks: LocalBlocks,
    /// Held while chunks are moved to files.
    pub(crate) spilling: Mutex<()>,
    /// The commit lock.
    pub(crate) committer: Mutex<Committer>,
    /// Set when replay has finished. Until then, writes and queries fail.
    pub(crate) wal: OnceLock<Arc<Wal>>,
    pub(crate) replay: ReplayState,
    /// Set on shutdown. Long-running work checks it.
    pub(crate) closing: watch::Sender<bool>,
    /// A random value per start, mixed into series references so that those of an earlier run are not accepted.
    pub(crate) salt: u32,
    /// Whether other nodes hold replicas of this ingester's series.
    pub(crate) is_replica: bool,
    /// The slots of the series that refused a second value for a timestamp, until they are compared with their
    /// replicas.
    pub(crate) conflicts: Mutex<BTreeMap<Tenant, RoaringBitmap>>,
    pub(crate) are_uploads_paused: AtomicBool,
    pub(crate) upload_check: OnceLock<Box<UploadCheck>>,
    pub(crate) partition_bits: Option<Box<crate::settings::PartitionBits>>,
    pub(crate) forbids_partitions: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The Thanos component that this ingester replaces, if any.
    pub(crate) thanos: Option<crate::settings::ThanosRole>,
    pub(crate) deletions: deletions::DeletionLog,
}

/// A check that runs before blocks are uploaded. It fails with a reason if no block may be uploaded now.
pub(crate) type UploadCheck = dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// The progress and status of replay.
#[derive(Debug, Default)]
pub(crate) struct ReplayState {
    pub(crate) bytes_done: AtomicU64,
    pub(crate) bytes_total: AtomicU64,
    /// The size in bytes of the newest head checkpoint.
    pub(crate) checkpoint_bytes: AtomicU64,
    /// Whether replay left some of the WAL's series out of the head. If so, no write is accepted until a checkpoint has
    /// replaced that WAL: the next replay would skip new samples of those series unless they were newer than the logged
    /// ones.
    pub(crate) needs_checkpoint: AtomicBool,
    /// Whether reads and writes wait until the deletions that the node missed are applied.
    pub(crate) is_catching_up: AtomicBool,
    /// The reason why replay is waiting to retry, if it is.
    pub(crate) obstacle: Mutex<Option<String>>,
    /// The reason why replay failed.
    pub(crate) failure: Mutex<Option<String>>,
}

/// The state guarded by the commit lock.
#[derive(Debug, Default)]
pub(crate) struct Committer {
    pub(crate) shards: Vec<Arc<Mutex<Shard>>>,
    pub(crate) tenants: Vec<TenantState>,
    /// The number for the next new series.
    pub(crate) next_number: u64,
    /// The slots of the current batch's series that were given by labels. The buffer is reused between pushes.
    pub(crate) resolved: Vec<u32>,
}

impl Committer {
    /// Ensures that new series get numbers above `number`. An impossibly large number can only come from a corrupt
    /// record and is ignored, because the counter would wrap around to the numbers of live series.
    pub(crate) fn reserve_through(&mut self, number: u64) {
        if number < 1 << 62 {
            self.next_number = self.next_number.max(number + 1);
        }
    }
}

/// The per-tenant state of the write path.
#[derive(Debug, Clone)]
pub(crate) struct TenantState {
    pub(crate) tenant: Tenant,
    /// The two-hour windows with uncut chunks, keyed by their start.
    pub(crate) windows: BTreeMap<Timestamp, Window>,
    /// The two-hour windows that are being cut: no longer in `windows`, and not yet in a block.
    pub(crate) cutting: BTreeSet<Timestamp>,
    /// All two-hour windows before this time were cut at least once. New series that start long before it are rejected.
    /// `None` before the first cut.
    pub(crate) cut_until: Option<Timestamp>,
    /// The start of the tenant's first two-hour window. Used instead of `cut_until` before the first cut.
    pub(crate) since: Timestamp,
    /// The start times of the two-hour windows that were partly cut before they ended.
    pub(crate) partly_cut: BTreeSet<Timestamp>,
    /// The newest and oldest timestamp accepted since the process started.
    pub(crate) newest: Timestamp,
    pub(crate) oldest: Timestamp,
    /// The last samples of the tenant's ended series.
    pub(crate) ends: Ends,
    /// The writes and deletions that may invalidate cached query results.
    pub(crate) changes: Changes,
    /// The time up to which missed samples are not copied from peers, because the peers may still have samples that
    /// were deleted here. It is raised by a deletion that has no `DeletionRecord`, that failed, or whose request names
    /// no ring members.
    pub(crate) deleted_until: Timestamp,
    /// Number of series created since startup, including by replay.
    pub(crate) series_created: u64,
    /// The approximate bytes that replay has loaded for the tenant, excluding samples.
    pub(crate) replayed_bytes: usize,
    /// Milliseconds by which the tenant's timestamps lag behind the clock; see [`TenantState::update_lag`]. `None`
    /// until the tenant's first write since startup.
    lag_ms: Option<i64>,
    /// How old the tenant's newest sample was when it arrived, or 0 if it was historical data. Whether a series is
    /// active is judged at the clock time minus this delay, so limits also hold for a sender that is behind.
    pub(crate) delay_ms: i64,
    /// The highest [`Acceptable::min`] so far. While backfill is enabled, it keeps that bound from decreasing. See
    /// [`TenantState::advance`].
    backfill_before: Timestamp,
}

/// A two-hour window with samples that have not been cut into a block yet.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Window {
    /// The number of chunks started in the window.
    pub(crate) chunks: u64,
    /// The value of `chunks` at the last maintenance round, and the monotonic time at which it last changed.
    pub(crate) seen_chunks: u64,
    pub(crate) changed: Duration,
    /// The monotonic time at which maintenance first saw the window.
    pub(crate) noticed: Option<Duration>,
}

/// The inclusive bounds on the timestamps that a tenant may write at the moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Acceptable {
    /// The lower bound for the first sample of a series and, with backfill, for every sample appended in order.
    pub(crate) min: Timestamp,
    pub(crate) max: Timestamp,
    /// The out-of-order window in milliseconds.
    pub(crate) ooo_window_ms: i64,
    /// The time for which the bounds were computed.
    pub(crate) now: Timestamp,
    /// The oldest timestamp accepted as backfill, which applies to samples that are too old for `min` and the
    /// out-of-order window. `i64::MAX` if backfill is disabled.
    pub(crate) backfill_from: Timestamp,
}

impl Acceptable {
    /// Whether a sample is too old to be appended in order, and goes to the out-of-order buffers instead.
    #[inline(always)]
    pub(crate) fn is_backfill(&self, at: Timestamp) -> bool {
        at < self.min && at >= self.backfill_from
    }

    /// Returns the oldest timestamp accepted for a series whose newest is `newest`. A `newest` beyond `max` was
    /// accepted while a clock was wrong and would reject everything until that time, so `now` is used instead.
    pub(crate) fn oldest_out_of_order(&self, newest: Timestamp) -> Timestamp {
        let newest = if newest > self.max { self.now } else { newest };
        newest.saturating_sub(self.ooo_window_ms)
    }
}

impl TenantState {
    /// Returns the state of a tenant first seen at `now`.
    pub(crate) fn new(tenant: Tenant, now: Timestamp, cut_delay: Duration) -> Self {
        let since = block_start(clamp_time(now) - millis(cut_delay));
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
            lag_ms: None,
            delay_ms: 0,
            backfill_before: i64::MIN,
        }
    }

    /// Records that the newest sample arrived at `now`. If it was already hours old, the tenant is writing history or
    /// catching up after a long outage. Acceptance and cuts then follow the tenant's time instead of the clock, so
    /// history can be written to an empty server in time order, as with Prometheus.
    pub(crate) fn update_lag(&mut self, now: Timestamp) {
        // After a restart the head may have only old samples, while the newest are in blocks.
        let cut = self
            .cut_until
            .map_or(i64::MIN, |until| until.saturating_sub(BLOCK_RANGE_MS));
        let lag_ms = clamp_time(now).saturating_sub(clamp_time(self.newest.max(cut)));
        self.lag_ms = Some(if lag_ms < LAG_MIN_MS { 0 } else { lag_ms });
        self.delay_ms = delay_of(lag_ms);
    }

    /// Returns how far the tenant's newest sample is behind the clock, once a sample at `at` arrives at `now`. An older
    /// sample, such as one that is retried after an outage, leaves the newest sample unchanged and so adds no delay.
    pub(crate) fn delay_with(&self, at: Timestamp, now: Timestamp) -> i64 {
        delay_of(clamp_time(now) - clamp_time(at.max(self.newest)))
    }

    /// Routes samples before `at` through backfill, which needs no records of the series that left the head. Returns
    /// false if the tenant may not write backfill.
    pub(crate) fn treat_as_backfill(&mut self, at: Timestamp, now: Timestamp, settings: &IngestSettings) -> bool {
        let is_allowed = self.acceptable(now, settings).backfill_from < at;
        if is_allowed {
            self.backfill_before = self.backfill_before.max(at);
        }
        is_allowed
    }

    /// Returns whether the lag of the tenant's timestamps behind the clock has been measured since startup.
    pub(crate) fn has_lag_estimate(&self) -> bool {
        self.lag_ms.is_some()
    }

    /// Returns whether the tenant has never had a sample or a cut here.
    pub(crate) fn has_no_data(&self) -> bool {
        self.newest == i64::MIN && self.cut_until.is_none()
    }

    /// Returns the tenant's time: the clock minus its lag.
    pub(crate) fn time(&self, now: Timestamp) -> Timestamp {
        clamp_time(now) - self.lag_ms.unwrap_or(0)
    }

    /// Records the commit's oldest sample as a change for the query cache, and merges `oldest_before` back into
    /// `oldest`. The commit must have begun by replacing `oldest` with `i64::MAX`.
    #[inline]
    pub(crate) fn end_commit(&mut self, oldest_before: Timestamp) {
        if self.oldest != i64::MAX {
            self.changes.record(self.oldest);
        }
        self.oldest = self.oldest.min(oldest_before);
    }

    /// Records that a chunk starts at `at`.
    pub(crate) fn note_chunk(&mut self, at: Timestamp) {
        self.windows.entry(block_start(at)).or_default().chunks += 1;
    }

    /// The time span of the samples that are in the head and in no block, rounded outwards.
    pub(crate) fn in_head(&self) -> TimeRange {
        let cut = self.cut_until.unwrap_or(self.oldest).saturating_sub(BLOCK_RANGE_MS);
        TimeRange::new(self.oldest_window().map_or(cut, |window| cut.min(window)), self.newest)
    }

    /// Returns the start of the oldest two-hour window with samples that are in no block.
    pub(crate) fn oldest_window(&self) -> Option<Timestamp> {
        let firsts = [self.windows.keys().next(), self.cutting.first()];
        firsts.into_iter().flatten().min().copied()
    }

    /// Like [`Self::acceptable`], but also remembers `min` so that, with backfill enabled, it does not decrease
    /// afterwards. For callers that rely on the result to store backfill or drop series.
    ///
    /// The head drops series whose samples are all older than `min`. If `min` then decreased, an older sample of such a
    /// series could be appended in order. Replay would skip it, because it skips in-order samples that are not newer
    /// than every sample of their series in the WAL and in local blocks.
    pub(crate) fn advance(&mut self, now: Timestamp, settings: &IngestSettings) -> Acceptable {
        let acceptable = self.acceptable(now, settings);
        if !self.has_no_data() {
            self.backfill_before = self.backfill_before.max(acceptable.min);
        }
        acceptable
    }

    /// Returns the bounds at `now`. They depend only on this tenant and the local clock, so one sender's fast clock
    /// cannot affect another tenant.
    pub(crate) fn acceptable(&self, now: Timestamp, settings: &IngestSettings) -> Acceptable {
        let (now, time) = (clamp_time(now), self.time(now));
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
        let ooo_window_ms = millis(window);
        let min = min.min(time - ooo_window_ms);
        // Accept backfill only from the end of the `SECONDS` range on. A smaller timestamp is zero or was given in
        // seconds by mistake.
        let (min, backfill_from) = match backfill && settings.age_max.is_none() {
            true => (min.max(self.backfill_before), SECONDS.end),
            false => (min, i64::MAX),
        };
        Acceptable {
            min,
            max,
            ooo_window_ms,
            now,
            backfill_from,
        }
    }
}

/// The aligned time ranges within which several old two-hour windows of a tenant may be cut into one block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockRanges {
    history_before: Timestamp,
    length: i64,
}

impl BlockRanges {
    /// Computes a tenant's block ranges at the time `now`. The tenant's samples before `expired_before` are past
    /// retention.
    pub(crate) fn new(now: Timestamp, expired_before: Timestamp) -> Self {
        // A block expires as a whole, so it must be short compared with the retention.
        let longest = now.saturating_sub(expired_before) / 2;
        let mut lengths = COMPACTION_RANGES_MS.into_iter();
        Self {
            history_before: block_start(clamp_time(now) - HISTORY_AGE_MS),
            length: lengths.find(|length| *length <= longest).unwrap_or(BLOCK_RANGE_MS),
        }
    }

    /// Returns the start of the block range that contains `at`. For recent times, that range is the two-hour window.
    pub(crate) fn start(&self, at: Timestamp) -> Timestamp {
        match at < self.history_before {
            true => at.saturating_sub(at.rem_euclid(self.length)),
            false => block_start(at),
        }
    }
}

fn delay_of(lag_ms: i64) -> i64 {
    if lag_ms < LAG_MIN_MS { lag_ms.max(0) } else { 0 }
}

/// Clamps a timestamp to the range in which arithmetic cannot overflow.
fn clamp_time(at: Timestamp) -> Timestamp {
    at.clamp(-TIME_MAX, TIME_MAX)
}

/// Converts a duration to milliseconds, clamped to avoid overflow.
pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(TIME_MAX).min(TIME_MAX)
}

/// Returns a new block id.
pub(crate) fn new_ulid(core: &Core) -> Ulid {
    let random = u128::from(core.env.rng.next_u64()) << 64 | u128::from(core.env.rng.next_u64());
    Ulid::from_parts(core.env.clock.now().max(0) as u64, random)
}

impl Core {
    /// Returns the WAL, or `None` while reads and writes are refused during replay or while missed deletions are
    /// applied.
    pub(crate) fn serving_wal(&self) -> Option<&Arc<Wal>> {
        self.wal()
            .filter(|_| !self.replay.is_catching_up.load(Ordering::Acquire))
    }

    /// Returns the reference by which callers identify a series.
    pub(crate) fn series_ref(&self, slot: u32, number: u64) -> SeriesRef {
        SeriesRef(u64::from(number as u32 ^ self.salt) << 32 | u64::from(slot))
    }

    /// Decodes a reference into its slot and generation: the low 32 bits of the expected series number.
    #[inline]
    pub(crate) fn decode_ref(&self, series: SeriesRef) -> (u32, u32) {
        (series.0 as u32, (series.0 >> 32) as u32 ^ self.salt)
    }

    /// Returns the external labels of a tenant's blocks.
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

    /// Converts the `labels` of a ruler's local block to those used in the bucket and in queries. For the ruler's own
    /// tenant this removes the tenant label, which is only needed on disk. Returns `None` if this is not a ruler.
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
        let retention = self.retention.as_ref().and_then(|of_tenant| of_tenant(tenant));
        retention.map_or(i64::MIN, |retention| clamp_time(now) - millis(retention))
    }

    /// Returns the part of `range` that is within the tenant's retention. The start is rounded down to a two-hour
    /// window, which expires as a whole, like a block in the bucket.
    pub(crate) fn retained(&self, tenant: &Tenant, range: TimeRange) -> TimeRange {
        match self.expired_before(tenant, self.env.clock.now()) {
            i64::MIN => range,
            before => TimeRange::new(range.min.max(block_start(before)), range.max),
        }
    }

    /// Returns a tenant's id, adding the tenant if it is new.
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

    /// Returns the slot of a series, creating it with `number` if it does not exist. `hash` comes from the index.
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
            self.init_series(committer, tenant, number, slot);
        } else {
            committer.reserve_through(number);
        }
        slot
    }

    /// Initialises a new series' row in its shard, and counts the series.
    pub(crate) fn init_series(&self, committer: &mut Committer, tenant: u32, number: u64, slot: u32) {
        if shard_of(slot) >= committer.shards.len()
            && let Some(shards) = self.head.ensure_shard(slot)
        {
            committer.shards = shards;
        }
        let mut hot = Hot::new(number, tenant);
        hot.marks = if self.is_replica { MARK_REPLICATED } else { 0 };
        committer.shards[shard_of(slot)].lock().insert(row_of(slot), hot);
        committer.reserve_through(number);
        self.metrics.series.inc();
        self.metrics.series_created.inc();
        if let Some(state) = committer.tenants.get_mut(tenant as usize) {
            state.series_created += 1;
        }
    }

    /// Returns whether the ingester is shutting down.
    pub(crate) fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Completes when the ingester starts shutting down.
    pub(crate) async fn closed(&self) {
        // An error means that the ingester was dropped.
        let _ = self.closing.subscribe().wait_for(|closing| *closing).await;
    }

    /// Returns the WAL, once replay has finished.
    pub(crate) fn wal(&self) -> Option<&Arc<Wal>> {
        self.wal.get()
    }

    /// Returns a message that explains why reads and writes are not accepted yet.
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
