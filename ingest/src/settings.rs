//! The ingester's settings, with their defaults and trade-offs.

use model::{label::Labels, matcher::Matcher, tenant::Tenant, time::Timestamp};
use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

/// The file in the data directory whose presence shows that the node no longer uses its embedded bucket.
pub const EMBEDDED_LEFT_FILE: &str = "embedded-bucket-left";

/// The Thanos component that an ingester replaces. The ingester's blocks get the external labels that the component
/// would give them, without a generated replica label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ThanosRole {
    /// Blocks have the configured labels and the tenant label.
    Receiver,
    /// A ruler. Blocks of this tenant have only the configured labels, none of which is treated as a replica label.
    Ruler(Tenant),
}

/// When accepted samples are fsynced, which determines what a crash can lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SyncPolicy {
    /// Fsync before each acknowledgement. No acknowledged sample is lost to a process crash, kernel crash or power
    /// failure.
    #[default]
    EveryWrite,
    /// Fsync at least this often. A process crash loses nothing; a kernel crash or power failure loses at most this
    /// interval.
    Interval(Duration),
    /// Leave syncing to the kernel. A process crash loses nothing; a kernel crash or power failure may lose any amount.
    Never,
}

/// Each tenant's out-of-order window: how much older a sample may be than the newest sample of its series.
///
/// Tenant overrides may change at run time, so they are looked up for each push and never cached.
#[derive(Clone)]
pub struct OutOfOrderWindows {
    default: Duration,
    of_tenant: Option<Arc<TenantWindow>>,
    backfill: bool,
}

/// Looks up a per-tenant duration, such as the out-of-order window or the retention.
pub(crate) type TenantWindow = dyn Fn(&Tenant) -> Option<Duration> + Send + Sync;

impl OutOfOrderWindows {
    /// Returns the same out-of-order window for all tenants. Zero rejects every sample older than the newest of its
    /// series.
    pub fn all(window: Duration) -> Self {
        Self {
            default: window,
            of_tenant: None,
            backfill: false,
        }
    }

    /// Adds per-tenant overrides. `of_tenant` is called for each push, so it must be fast.
    pub fn with_tenants(self, of_tenant: impl Fn(&Tenant) -> Option<Duration> + Send + Sync + 'static) -> Self {
        Self {
            of_tenant: Some(Arc::new(of_tenant)),
            ..self
        }
    }

    /// Enables backfill: samples of any age within retention are accepted, except from tenants with their own
    /// out-of-order window. The default out-of-order window then only sets how long local blocks are kept to detect
    /// duplicates.
    pub fn with_backfill(self) -> Self {
        Self { backfill: true, ..self }
    }

    /// Returns a tenant's out-of-order window, and whether the tenant may also write older samples as backfill.
    pub(crate) fn policy(&self, tenant: &Tenant) -> (Duration, bool) {
        let own = self.of_tenant.as_ref().and_then(|of_tenant| of_tenant(tenant));
        own.map_or((self.default, self.backfill), |window| (window, false))
    }

    /// Returns a tenant's out-of-order window.
    pub fn of(&self, tenant: &Tenant) -> Duration {
        self.policy(tenant).0
    }
}

impl fmt::Debug for OutOfOrderWindows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutOfOrderWindows")
            .field("default", &self.default)
            .field("backfill", &self.backfill)
            .field("per tenant", &self.of_tenant.is_some())
            .finish()
    }
}

/// Limits on active series, per tenant and in total. Only new series are refused at a limit, and 0 means
/// unlimited. Without a total limit, series get their share of the memory budget.
///
/// Limits may change at run time, so they are looked up whenever series are created and never cached.
#[derive(Clone, Default)]
pub struct SeriesLimits {
    of_tenant: Option<Arc<TenantSeries>>,
    of_process: Option<Arc<ProcessSeries>>,
    of_selectors: Option<Arc<SelectorSeries>>,
    exemplars: Option<Arc<TenantSeries>>,
    ownership: Option<Arc<dyn Ownership>>,
    partition_series: Option<u64>,
}

/// Tells which series a ring places on this node. Only those count against its limits.
pub trait Ownership: Send + Sync {
    /// Returns a number that changes whenever the placement does, or `None` while this node owns every series.
    fn version(&self) -> Option<u64>;

    /// Returns, for each series, whether this node is one of its owners.
    fn owns(&self, tenant: &Tenant, series: &[Labels]) -> Vec<bool>;

    /// Returns how many of a tenant's series this node may hold in place of their owners, if that is limited.
    fn stand_ins_max(&self, tenant: &Tenant) -> Option<u64>;

    /// Returns the factor by which series that other members have admitted may exceed a tenant's limits.
    fn headroom(&self) -> f64 {
        HEADROOM
    }

    /// Returns the labels that tell HA replicas apart, which placement does not hash.
    fn replica_labels(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Looks up how finely the bucket's blocks of a tenant are divided from a time on.
pub(crate) type PartitionBits = dyn Fn(&Tenant, Timestamp) -> u32 + Send + Sync;

/// The default of [`SeriesLimits::with_partition_series`].
const PARTITION_SERIES: u64 = 100_000;

pub(crate) const HEADROOM: f64 = 2.0;

/// Returns a tenant's own limit, if it has one.
type TenantSeries = dyn Fn(&Tenant) -> Option<u64> + Send + Sync;

/// Returns the limit for all tenants together.
type ProcessSeries = dyn Fn() -> Option<u64> + Send + Sync;

/// The limits of a tenant per selector.
type SelectorSeries = dyn Fn(&Tenant) -> Vec<SelectorLimit> + Send + Sync;

impl SeriesLimits {
    /// Takes the limits from these callbacks. They are called for each batch with new series, so they must be fast.
    pub fn new(
        of_tenant: impl Fn(&Tenant) -> Option<u64> + Send + Sync + 'static,
        of_process: impl Fn() -> Option<u64> + Send + Sync + 'static,
    ) -> Self {
        Self {
            of_tenant: Some(Arc::new(of_tenant)),
            of_process: Some(Arc::new(of_process)),
            of_selectors: None,
            exemplars: None,
            ownership: None,
            partition_series: None,
        }
    }

    /// Divides the blocks of a tenant that has more than `series` series in the whole ring. 0 divides none, and `None`
    /// keeps the default.
    #[must_use]
    pub fn with_partition_series(self, series: Option<u64>) -> Self {
        Self {
            partition_series: series,
            ..self
        }
    }

    /// Counts only the series that this node owns.
    pub fn with_ownership(self, ownership: Arc<dyn Ownership>) -> Self {
        let ownership = Some(ownership);
        Self { ownership, ..self }
    }

    /// Adds per-tenant limits on the exemplars in the head; 0 keeps none. Called for each batch with exemplars.
    pub fn with_exemplars(self, of_tenant: impl Fn(&Tenant) -> Option<u64> + Send + Sync + 'static) -> Self {
        Self {
            exemplars: Some(Arc::new(of_tenant)),
            ..self
        }
    }

    /// Adds limits on the series that match selectors. `of_tenant` is called for each batch with new series.
    pub fn with_selectors(self, of_tenant: impl Fn(&Tenant) -> Vec<SelectorLimit> + Send + Sync + 'static) -> Self {
        Self {
            of_selectors: Some(Arc::new(of_tenant)),
            ..self
        }
    }
}

impl fmt::Debug for SeriesLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SeriesLimits")
            .field("set", &self.of_tenant.is_some())
            .finish()
    }
}

/// A limit on the series of a tenant that match a selector.
#[derive(Debug, Clone)]
pub struct SelectorLimit {
    pub(crate) text: Arc<str>,
    pub(crate) matchers: Arc<[Matcher]>,
    max: u64,
}

impl SelectorLimit {
    /// Creates a limit. `text` is the selector as the operator wrote it. A `max` of 0 means no limit.
    pub fn new(text: &str, matchers: Vec<Matcher>, max: u64) -> Self {
        Self {
            text: text.into(),
            matchers: matchers.into(),
            max,
        }
    }

    /// Returns the maximum number of series that may match the selector.
    pub fn max(&self) -> u64 {
        self.max
    }

    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        let value = |matcher: &Matcher| labels.get(&matcher.name).unwrap_or("");
        self.matchers.iter().all(|matcher| matcher.matches(value(matcher)))
    }

    /// The same selector with another limit.
    pub fn with_max(&self, max: u64) -> Self {
        Self { max, ..self.clone() }
    }
}

/// External labels of individual tenants, by tenant id. Labels of the process take precedence.
pub type TenantLabels = BTreeMap<String, BTreeMap<String, String>>;

/// The settings of an [`crate::Ingester`].
#[derive(Debug, Clone)]
pub struct IngestSettings {
    /// The data directory. It is created if missing, and locked by one process at a time.
    pub dir: PathBuf,
    /// The value of the external label that identifies this node's copy of a block. Nodes that receive the same samples
    /// must have different values. With `None`, one is generated and stored in the data directory.
    pub replica: Option<String>,
    /// Additional external labels of the blocks.
    pub external_labels: Vec<(String, String)>,
    /// When samples are fsynced.
    pub sync: SyncPolicy,
    /// Samples further ahead of the local clock than this are rejected.
    pub future_max: Duration,
    /// The maximum age of a new series' first sample. The out-of-order window applies instead if it is longer. With
    /// `None`, the bound is two hours before the oldest uncut two-hour window, and there is no bound while the tenant
    /// has no newer samples.
    pub age_max: Option<Duration>,
    /// How much older a sample may be than the newest sample of its series. Local blocks and the last samples of ended
    /// series are kept this long to detect duplicates, so a window of days costs disk space.
    pub out_of_order: OutOfOrderWindows,
    /// The memory limit for out-of-order samples. At half of it they are cut early. Beyond it, pushes with such samples
    /// fail as unavailable until some are cut.
    pub out_of_order_bytes_max: usize,
    /// How long to wait before cutting a two-hour window again after it receives late samples, so that several of them
    /// share a block.
    pub out_of_order_cut_delay: Duration,
    /// The maximum number of tenants in the head; pushes of further ones fail as unavailable. A tenant counts until the
    /// next start, even if nothing of it was stored.
    pub tenants_max: usize,
    /// The default limit on a tenant's active series, unless `series_limits` overrides it; 0 for no limit.
    pub tenant_series_max: u64,
    /// Per-tenant and total series limits.
    pub series_limits: SeriesLimits,
    /// Exemplars kept in memory per tenant; the oldest are evicted first. 0 keeps none.
    pub tenant_exemplars_max: usize,
    /// Metric families per tenant whose metadata is kept. Further families are ignored.
    pub tenant_metadata_max: usize,
    /// The size at which the WAL starts a new segment.
    pub segment_bytes_max: u64,
    /// The most zero bytes written at once ahead of the WAL's records, which makes fsync cheaper; 0 disables it.
    /// Applies only to [`SyncPolicy::EveryWrite`].
    pub log_ahead_bytes_max: u64,
    /// The maximum WAL bytes waiting to be written. Beyond it, pushes fail as unavailable.
    pub pending_bytes_max: usize,
    /// How long after the end of a two-hour window its block is cut, so that delayed samples are still included.
    pub cut_delay: Duration,
    /// How long a two-hour window must have received no new chunks before it is cut. This delays the cut while a sender
    /// catches up.
    pub cut_quiet: Duration,
    /// How often the background loop looks for work.
    pub maintenance_interval: Duration,
    /// How long local blocks stay queryable after upload, so that readers of the bucket have time to find them.
    pub block_retention: Duration,
    /// How many of a tenant's blocks may await upload before the head drops their samples anyway. They are durable and
    /// queryable locally, and a long bucket outage must not fill the memory. The blocks of one cut count as one.
    pub unshipped_blocks_in_memory_max: usize,
    /// Sealed chunks move from the heap to memory-mapped files once they total this many bytes.
    pub spill_bytes: usize,
    /// The WAL size at which a head checkpoint is written even if no block was uploaded, to keep replay short.
    pub image_bytes: u64,
}

impl IngestSettings {
    /// Returns the default settings for a data directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            replica: None,
            external_labels: Vec::new(),
            sync: SyncPolicy::EveryWrite,
            future_max: Duration::from_secs(10 * 60),
            age_max: None,
            out_of_order: OutOfOrderWindows::all(Duration::from_secs(2 * 60 * 60)),
            out_of_order_bytes_max: 1 << 30,
            out_of_order_cut_delay: Duration::from_secs(60 * 60),
            tenants_max: 100_000,
            tenant_series_max: 0,
            series_limits: SeriesLimits::default(),
            tenant_exemplars_max: 10_000,
            tenant_metadata_max: 100_000,
            segment_bytes_max: 128 << 20,
            log_ahead_bytes_max: 1 << 20,
            pending_bytes_max: 64 << 20,
            cut_delay: Duration::from_secs(60 * 60),
            cut_quiet: Duration::from_secs(60),
            maintenance_interval: Duration::from_secs(15),
            block_retention: Duration::from_secs(30 * 60),
            unshipped_blocks_in_memory_max: 2,
            spill_bytes: 8 << 20,
            image_bytes: 32 << 20,
        }
    }
}

impl IngestSettings {
    /// Returns a tenant's series limit; `u64::MAX` for none.
    pub(crate) fn tenant_series_max(&self, tenant: &Tenant) -> u64 {
        let own = self
            .series_limits
            .of_tenant
            .as_ref()
            .and_then(|of_tenant| of_tenant(tenant));
        bound(own.unwrap_or(self.tenant_series_max))
    }

    /// Returns the maximum number of exemplars that a tenant may have in the head.
    pub(crate) fn exemplars_max(&self, tenant: &Tenant) -> usize {
        let own = self
            .series_limits
            .exemplars
            .as_ref()
            .and_then(|of_tenant| of_tenant(tenant));
        own.map_or(self.tenant_exemplars_max, |max| {
            usize::try_from(max).unwrap_or(usize::MAX)
        })
    }

    /// Returns the limit on the series of all tenants together, if one is set.
    pub(crate) fn series_max(&self) -> Option<u64> {
        self.series_limits.of_process.as_ref()?().map(bound)
    }

    /// Returns the most series of a tenant whose blocks are not divided.
    pub(crate) fn partition_series(&self) -> u64 {
        bound(self.series_limits.partition_series.unwrap_or(PARTITION_SERIES))
    }

    pub(crate) fn ownership(&self) -> Option<&dyn Ownership> {
        self.series_limits.ownership.as_deref()
    }

    /// The selectors that limit a tenant's series.
    pub(crate) fn selector_limits(&self, tenant: &Tenant) -> Vec<SelectorLimit> {
        let of_selectors = self.series_limits.of_selectors.as_ref();
        let mut limits = of_selectors.map_or_else(Vec::new, |of_tenant| of_tenant(tenant));
        limits.retain(|limit| limit.max > 0);
        limits
    }
}

fn bound(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}
