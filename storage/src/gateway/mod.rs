//! The store gateway: queries over the blocks in a bucket.
//!
//! [`Gateway::sync`] lists the blocks. A query loads each block's index header (the index without its series entries)
//! into a local cache and evaluates matchers on it. It then fetches series entries and chunks in two rounds of range
//! requests, through a bounded cache. Each tenant sees only the blocks with its label. An unreadable block is skipped,
//! with a warning in the affected responses, and the other blocks are still served.

mod fetch;
mod sparse;
mod ahead;
mod settings;
mod failure;
mod cache;
mod circuit_breaker;
mod reads;
mod cache_file;
mod header;
mod header_cache;
mod headers;
mod memory;
mod admission;
mod remote;
mod pages;
mod all_tenants;
mod resolutions;
mod choose;
mod block_cursor;
mod order;
mod merge;
mod view;
mod batch;
mod freshness;
mod reversals;
mod root;
mod state;
mod history;
mod coverage;
mod streams;
mod owners;
mod saved;
mod classify;
mod arrivals;
mod sync;
mod formats;
mod publish;
mod follow;
mod select;
mod extras;
mod partitions;
mod catalog;
mod deletions;
mod metrics;
mod versions;
mod stored;

pub use coverage::LocalData;
pub use deletions::part_for_copies;
pub use formats::Formats;
pub(crate) use owners::owners;
pub use resolutions::{Choice, choose_resolutions, skip_matcher, source_hash};
pub use root::ListingId;
pub use saved::newest_known_block;
pub use settings::{GatewaySettings, TimeBound};
pub use state::{Hidden, UnreadableBlock};
pub use stored::read_chosen;
pub use sync::SyncReport;

use crate::{block::BlockInfo, bucket::BucketError};
use admission::Admission;
use all_tenants::StoredView;
use cache::Cache;
use coverage::LocalCheck;
use follow::Followed;
use freshness::Freshness;
use header_cache::HeaderCache;
use history::History;
use memory::Memory;
use metrics::GatewayMetrics;
use model::{
    env::Env,
    label::Labels,
    memory::{Charge, Consumer},
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
    time::TimeRange,
};
use object_store::ObjectStore;
use prometheus_client::registry::Registry;
use reads::Reads;
use select::TenantBlocks;
use state::State;
use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};
use sync::Ledger;
use tracing_mutex::parkinglot::{Mutex, RwLock};
use ulid::Ulid;

/// Serves the blocks of a bucket. Clones share everything.
#[derive(Clone)]
pub struct Gateway {
    shared: Arc<Shared>,
    /// See [`Self::beside_receivers`].
    is_beside_receivers: bool,
}

/// State shared by queries and syncs.
struct Shared {
    env: Env,
    bucket: Arc<dyn ObjectStore>,
    settings: GatewaySettings,
    /// Labels in which HA replicas differ.
    ha_labels: RwLock<Vec<String>>,
    /// A hash of the bucket's name and of the settings that choose blocks.
    filters: OnceLock<u64>,
    /// See [`BucketStatus::name`](model::select::BucketStatus::name).
    name: OnceLock<u64>,
    /// A callback that reports which data the receiver in this process holds. Unset if the process has no receiver.
    local: OnceLock<LocalCheck>,
    /// How blocks are labelled and selected if this gateway replaces a Thanos component.
    stored_view: OnceLock<Arc<StoredView>>,
    exemplar_retention: OnceLock<Box<extras::TenantPeriod>>,
    history: Mutex<History>,
    metrics: GatewayMetrics,
    /// The current snapshot of the blocks, replaced atomically by each sync. Each query keeps the snapshot it started
    /// with.
    state: RwLock<Arc<State>>,
    /// The memory of the blocks' metadata.
    metadata: Charge,
    /// How old `state` is.
    freshness: Freshness,
    /// The state carried between syncs, locked for the duration of a sync.
    syncing: tokio::sync::Mutex<Ledger>,
    /// The followed index; `None` while this process lists the bucket. Lock it after `syncing`, and hold it while
    /// replacing `state`.
    followed: tokio::sync::Mutex<Option<Followed>>,
    /// Whether a read has given up waiting for a shard since the last poll.
    is_load_overdue: AtomicBool,
    /// When each tenant's blocks were last read, on the monotonic clock.
    used: Mutex<HashMap<Tenant, Duration>>,
    /// A lock held by the query that runs a sync because a block has vanished from the bucket.
    resyncing: tokio::sync::Mutex<()>,
    /// Ranged reads of the bucket.
    reads: Reads,
    /// The memory pool for data that queries read from the bucket.
    memory: Memory,
    /// Admission control for large queries.
    admission: Admission,
    /// Cached series entries and chunks.
    cache: Arc<Cache>,
    /// The index headers that are cached on disk or open.
    headers: Arc<HeaderCache>,
    /// Limits the headers of columnar shards that are built at once, since each takes much memory.
    header_builds: Arc<tokio::sync::Semaphore>,
    /// A counter for unique temporary file names, since a sync and a query may download the same file.
    copies: AtomicU64,
}

impl Shared {
    fn state(&self) -> Arc<State> {
        self.state.read().clone()
    }
}

impl Gateway {
    /// Creates a gateway with no blocks. Call [`Self::sync`] before serving and periodically afterwards.
    pub fn new(env: Env, bucket: Arc<dyn ObjectStore>, settings: GatewaySettings, registry: &mut Registry) -> Self {
        let metrics = GatewayMetrics::new(registry);
        let reads = Reads::new(env.clone(), bucket.clone(), metrics.clone(), &settings);
        let (memory, disk) = (settings.cache_memory_bytes, settings.cache_disk_bytes);
        let (budget, dir) = (env.memory(), settings.cache_dir.join("parts"));
        let cache = Arc::new(Cache::new(env.fs.clone(), dir, memory, disk, budget));
        let (dir, open_bytes) = (settings.cache_dir.clone(), settings.open_header_bytes);
        let headers = Arc::new(HeaderCache::new(&env, dir, open_bytes, metrics.clone()));
        budget.register_cache(Arc::downgrade(&cache) as _);
        budget.register_cache(Arc::downgrade(&headers) as _);
        let memory = Memory::new(
            settings.query_memory_bytes,
            env.memory().clone(),
            metrics.query_memory.clone(),
        );
        Self {
            is_beside_receivers: false,
            shared: Arc::new(Shared {
                admission: Admission::new(env.clock.clone(), settings.query_memory_bytes),
                history: Mutex::new(History::new(env.clock.now())),
                metadata: env.memory().charge(Consumer::Caches),
                env,
                bucket,
                settings,
                metrics,
                ha_labels: RwLock::default(),
                filters: OnceLock::new(),
                name: OnceLock::new(),
                local: OnceLock::new(),
                stored_view: OnceLock::new(),
                exemplar_retention: OnceLock::new(),
                state: RwLock::default(),
                freshness: Freshness::default(),
                syncing: tokio::sync::Mutex::default(),
                followed: tokio::sync::Mutex::default(),
                is_load_overdue: AtomicBool::new(false),
                used: Mutex::default(),
                resyncing: tokio::sync::Mutex::default(),
                reads,
                memory,
                cache,
                headers,
                header_builds: Arc::new(tokio::sync::Semaphore::new(2)),
                copies: AtomicU64::new(0),
            }),
        }
    }

    /// Names the labels in which HA replicas differ, so that the imported blocks of a pair stay separate series.
    pub fn with_ha_labels(self, names: Vec<String>) -> Self {
        *self.shared.ha_labels.write() = names;
        self
    }

    /// Makes reads of [`Tenant::all`] see every block with its stored labels, including blocks of tenants whose ID only
    /// Thanos allows. Call it before the first sync.
    pub fn show_stored_labels(&self) {
        self.shared.stored_view.get_or_init(|| Arc::new(StoredView::Whole));
    }

    /// Limits reads of [`Tenant::all`] to the blocks that the callback `own` accepts. `own` receives a block's tenant
    /// and stored labels, and returns the labels to serve, or `None` to hide the block. If `is_exclusive`, reads of a
    /// single tenant do not see the hidden blocks either. Call this before the first sync.
    pub fn show_own_blocks(
        &self,
        is_exclusive: bool,
        own: impl Fn(&Tenant, &Labels) -> Option<Labels> + Send + Sync + 'static,
    ) {
        let view = StoredView::Own {
            labels: Box::new(own),
            id: self.shared.env.rng.next_u64(),
            is_exclusive,
        };
        self.shared.stored_view.get_or_init(|| Arc::new(view));
    }

    /// Bounds the index headers in the cache directory, by default to 10 GiB. Call it before the first sync.
    pub fn with_header_disk_bytes(self, bytes: u64) -> Self {
        self.shared.headers.set_disk_bytes_max(bytes);
        self
    }

    /// Declares that the bucket is on the local disk. The headers of columnar blocks then stay in memory if they fit.
    pub fn set_bucket_local(&self) {
        self.shared.headers.set_bucket_local();
    }

    /// Lists the bucket, starts serving new blocks, and stops serving deleted ones and those whose deletion mark is
    /// past its delay. If listing fails, the known blocks are kept. Concurrent calls are serialized.
    ///
    /// The first call loads the bucket's index instead, if there is one, so that blocks are served quickly. Sync again
    /// soon: until then, responses warn that the newest blocks may be missing.
    pub async fn sync(&self) -> Result<SyncReport, BucketError> {
        self.shared.sync().await
    }

    /// Declares that [`Self::sync`] is called every `interval`. From then on responses warn while listings are overdue.
    pub fn expect_sync_every(&self, interval: Duration) {
        let shared = &self.shared;
        shared.freshness.expect_every(interval, shared.env.clock.monotonic());
    }

    /// Whether the bucket may have data beyond what [`Self::holds`] reports, for example because the block list is
    /// stale or a block is unreadable. A querier that skipped this gateway by its labels or time range would then miss
    /// the warning about that data.
    pub fn may_hold_more(&self) -> bool {
        let (shared, state) = (&self.shared, self.shared.state());
        let is_stale = shared.freshness.warning(shared.env.clock.monotonic()).is_some();
        is_stale || state.is_from_manifest || state.is_unlisted || !state.unreadable.is_empty()
    }

    /// Returns the metadata of the served blocks, sorted by start time. Old blocks may list only some of their sources.
    pub fn blocks(&self) -> Vec<BlockInfo> {
        self.pick_blocks(|meta| Some(meta.clone()))
    }

    /// Like [`Self::blocks`], but returns only what `pick` takes from each block, since the whole metadata can be
    /// large.
    pub fn pick_blocks<T>(&self, pick: impl Fn(&BlockInfo) -> Option<T>) -> Vec<T> {
        let state = self.shared.state();
        let mut metas = Vec::from_iter(state.blocks().map(|block| block.meta()));
        metas.sort_by_key(|meta| (meta.min_time, meta.ulid));
        metas.into_iter().filter_map(pick).collect()
    }

    /// Returns when the newest block uploaded by a receiver or sidecar was created, even if it has been compacted
    /// since.
    pub fn last_upload(&self) -> Option<model::time::Timestamp> {
        let state = self.shared.state();
        let loaded = state.blocks().filter_map(|block| block.sources().last());
        let unloaded = state.unloaded.values().map(|summary| &summary.last_upload);
        Some(loaded.chain(unloaded).max()?.timestamp_ms() as i64)
    }

    /// Returns when the newest compacted block was created.
    pub fn last_compaction(&self) -> Option<model::time::Timestamp> {
        let state = self.shared.state();
        let loaded = state.blocks().filter(|block| block.meta().compaction.level > 1);
        let unloaded = state.unloaded.values().filter_map(|summary| summary.last_compacted);
        Some(loaded.map(|block| block.ulid()).chain(unloaded).max()?.timestamp_ms() as i64)
    }

    /// Returns the formats of the served blocks, and who wrote them.
    pub fn formats(&self) -> Formats {
        let state = self.shared.state();
        let loaded = state.blocks().map(|block| Formats::of(block.meta()));
        loaded
            .chain(state.unloaded.values().map(|summary| summary.formats))
            .sum()
    }

    /// Returns the metadata of one tenant's blocks, sorted by start time.
    pub fn blocks_of(&self, tenant: &Tenant) -> Vec<BlockInfo> {
        let blocks = self.shared.state().overlapping(tenant, TimeRange::ALL);
        blocks.iter().map(|block| block.meta().clone()).collect()
    }

    /// Returns the visible external label sets and the overall time range of the served blocks. Queriers use them to
    /// choose sources.
    pub fn holds(&self) -> (BTreeSet<Labels>, TimeRange) {
        let (mut labels, state) = (BTreeSet::new(), self.shared.state());
        let mut range = TimeRange::new(i64::MAX, i64::MIN);
        let blocks = match state.stored_view.as_deref() {
            Some(_) => Vec::from_iter(state.of(&Tenant::all())),
            None => Vec::from_iter(state.blocks()),
        };
        for block in blocks {
            let held = block.meta().range();
            range = TimeRange::new(range.min.min(held.min), range.max.max(held.max));
            labels.insert(block.visible.clone());
        }
        for summary in state.unloaded.values() {
            let held = summary.range();
            range = TimeRange::new(range.min.min(held.min), range.max.max(held.max));
            labels.extend(summary.labels());
        }
        (labels, range)
    }

    /// Returns the blocks that cannot be served, with the reasons.
    pub fn unreadable_blocks(&self) -> Vec<(Ulid, UnreadableBlock)> {
        self.shared
            .state()
            .unreadable
            .iter()
            .map(|(ulid, block)| (*ulid, block.clone()))
            .collect()
    }
}

impl SelectTenants for Gateway {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        Arc::new(TenantBlocks {
            resolution,
            is_beside_receivers: self.is_beside_receivers,
            shared: self.shared.clone(),
            tenant: tenant.clone(),
        })
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.shared.state().tenants()
    }
}

#[cfg(test)]
mod tests;
