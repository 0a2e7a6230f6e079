//! Settings of the store gateway.

use super::fetch::{PlanBounds, REQUEST_BYTES};
use crate::bucket::Selector;
use model::{
    external::{COPY_LABELS, TENANT_LABEL},
    tenant::Tenant,
    time::Timestamp,
};
use std::{path::PathBuf, time::Duration};

/// One end of the time range that a gateway serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeBound {
    /// An absolute timestamp.
    At(Timestamp),
    /// An offset from now in milliseconds; negative for the past.
    FromNow(i64),
}

impl TimeBound {
    /// Resolves the bound against the current time `now`.
    pub fn at(self, now: Timestamp) -> Timestamp {
        match self {
            TimeBound::At(at) => at,
            TimeBound::FromNow(ms) => now.saturating_add(ms),
        }
    }
}

/// Settings of a gateway.
#[derive(Debug, Clone)]
pub struct GatewaySettings {
    /// Local directory for cached index headers and block parts. The gateway owns it, and its contents may be lost at
    /// any time.
    pub cache_dir: PathBuf,
    /// The external label that names a block's tenant. It is not added to series.
    pub tenant_label: String,
    /// The tenant of blocks without the tenant label, such as those uploaded by a sidecar.
    pub default_tenant: Tenant,
    /// External labels that distinguish the ring's copies. They are hidden in the blocks of receivers, so that the
    /// copies of a series are merged.
    pub replica_labels: Vec<String>,
    /// Only blocks that end at or after this time are served, so that gateways can shard a bucket by time.
    pub min_time: Option<TimeBound>,
    /// Only blocks that start at or before this time are served.
    pub max_time: Option<TimeBound>,
    /// Whether to rewrite the missing, damaged or stale parts of the bucket's index.
    pub writes_manifest: bool,
    /// Selects the blocks to serve.
    pub selector: Selector,
    /// Minimum age of a block before it is served; compacted blocks are exempt. Meant for object stores whose listings
    /// are eventually consistent.
    pub consistency_delay: Duration,
    /// How long a block is still served after it is marked for deletion, so that all readers can discover its
    /// successor.
    pub deletion_marks_delay: Duration,
    /// Maximum gap between two needed parts that is read and discarded to save a request, in bytes.
    pub gap_bytes_max: u64,
    /// Maximum unneeded bytes that are read between needed ranges, as a percentage of the needed bytes; `u64::MAX` for
    /// no limit.
    pub waste_percent: u64,
    /// Maximum size of a range request, unless a single chunk is larger.
    pub fetch_bytes_max: u64,
    /// Maximum number of concurrent range requests over all queries; further ones wait.
    pub fetches_in_flight: usize,
    /// Memory limit for in-flight bucket responses of all queries; further requests wait.
    pub in_flight_bytes_max: u64,
    /// Memory shared by all queries for entries and chunks not yet delivered to the client. Queries never wait for it:
    /// as it fills, they read smaller batches.
    pub query_memory_bytes: u64,
    /// Size of the in-memory cache of entries and chunks.
    pub cache_memory_bytes: u64,
    /// Size of the disk cache for parts evicted from memory; 0 disables it.
    pub cache_disk_bytes: u64,
    /// Maximum total size of the index headers kept open, in bytes.
    pub open_header_bytes: u64,
    /// Maximum number of index headers that a sync or a query loads concurrently.
    pub loads_in_flight: usize,
    /// Maximum number of series that a query may find. A query that finds more is rejected.
    pub query_series_max: usize,
    /// Maximum number of chunks that a query may find. A query that finds more is rejected.
    pub query_chunks_max: usize,
    /// Maximum chunk bytes that a query may read. A query that would read more is rejected.
    pub query_bytes_max: u64,
}

impl GatewaySettings {
    /// Whether these settings leave out some blocks of the bucket.
    pub(super) fn has_filters(&self) -> bool {
        self.min_time.is_some()
            || self.max_time.is_some()
            || !self.selector.is_empty()
            || !self.consistency_delay.is_zero()
    }

    /// Returns the default settings with the cache in `cache_dir`.
    pub fn new(cache_dir: impl Into<PathBuf>) -> Self {
        Self {
            cache_dir: cache_dir.into(),
            tenant_label: TENANT_LABEL.to_owned(),
            default_tenant: Tenant::default(),
            replica_labels: COPY_LABELS.map(str::to_owned).to_vec(),
            min_time: None,
            max_time: None,
            writes_manifest: false,
            selector: Selector::default(),
            consistency_delay: Duration::ZERO,
            deletion_marks_delay: Duration::from_secs(600),
            gap_bytes_max: REQUEST_BYTES,
            waste_percent: u64::MAX,
            fetch_bytes_max: 512 << 20,
            fetches_in_flight: 128,
            in_flight_bytes_max: 16 << 20,
            query_memory_bytes: 16 << 20,
            cache_memory_bytes: 128 << 20,
            cache_disk_bytes: 1 << 30,
            open_header_bytes: 256 << 20,
            loads_in_flight: 32,
            query_series_max: 5_000_000,
            query_chunks_max: 100_000_000,
            query_bytes_max: 8 << 30,
        }
    }

    pub(super) fn plan_bounds(&self, streams: usize) -> PlanBounds {
        PlanBounds {
            streams,
            gap_bytes_max: self.gap_bytes_max,
            fetch_bytes_max: self.fetch_bytes_max,
            waste_percent: self.waste_percent,
        }
    }
}
