//! Metrics of the store gateway.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

/// Gauges with a `reason` label.
type ByReason = Family<[(&'static str, &'static str); 1], Gauge>;

/// Handles of the gateway's metrics.
#[derive(Debug, Clone, Default)]
pub(crate) struct GatewayMetrics {
    /// Blocks that are served.
    pub(crate) blocks: Gauge,
    /// Unreadable blocks, by kind of failure.
    pub(crate) blocks_unreadable: ByReason,
    /// Valid blocks that are not served, by reason.
    pub(crate) blocks_hidden: ByReason,
    /// Blocks whose upload is not complete.
    pub(crate) blocks_partial: Gauge,
    pub(crate) syncs: Counter,
    pub(crate) sync_failures: Counter,
    /// Seconds since the Unix epoch of the last successful sync.
    pub(crate) last_sync: Gauge,
    pub(crate) fetches: Counter,
    pub(crate) fetched_bytes: Counter,
    /// Bytes of the entries and chunks that queries needed, excluding the gaps between them.
    pub(crate) needed_bytes: Counter,
    pub(crate) index_downloads: Counter,
    /// Bytes of index headers in the cache directory.
    pub(crate) header_disk: Gauge,
    pub(crate) header_evictions: Counter,
    header_overflows: Family<[(&'static str, &'static str); 1], Counter>,
    pub(crate) cache_hits: Counter,
    pub(crate) hedges: Counter,
    /// Bytes that queries have read from the bucket and not yet released.
    pub(crate) query_memory: Gauge,
    /// Bytes of the cache in memory and on disk, as of the last sync.
    pub(crate) cache_memory: Gauge,
    pub(crate) cache_disk: Gauge,
}

impl GatewayMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let registry = registry.sub_registry_with_prefix("narthex_storage_gateway");
        let m = &metrics;
        registry.register("blocks", "Blocks of the bucket that are served", m.blocks.clone());
        registry.register(
            "blocks_aside",
            "Unreadable blocks that are not served, by cause",
            m.blocks_unreadable.clone(),
        );
        registry.register(
            "blocks_hidden",
            "Valid blocks that are not served, by reason",
            m.blocks_hidden.clone(),
        );
        registry.register(
            "blocks_partial",
            "Blocks whose upload is not complete",
            m.blocks_partial.clone(),
        );
        registry.register("syncs", "Bucket syncs", m.syncs.clone());
        registry.register("sync_failures", "Failed bucket syncs", m.sync_failures.clone());
        let help = "Time of the last successful bucket sync";
        registry.register_with_unit("last_sync_timestamp", help, Unit::Seconds, m.last_sync.clone());
        registry.register(
            "fetches",
            "Range reads of index headers, series entries and chunks",
            m.fetches.clone(),
        );
        registry.register_with_unit(
            "fetched",
            "Bytes of index headers, entries, chunks and gaps read",
            Unit::Bytes,
            m.fetched_bytes.clone(),
        );
        registry.register_with_unit(
            "needed",
            "Bytes of series entries and chunks requested",
            Unit::Bytes,
            m.needed_bytes.clone(),
        );
        registry.register(
            "index_downloads",
            "Index headers copied to the local cache",
            m.index_downloads.clone(),
        );
        let help = "Index headers in the local cache";
        registry.register_with_unit("header_disk", help, Unit::Bytes, m.header_disk.clone());
        let help = "Index headers removed from the local cache to make room";
        registry.register("header_evictions", help, m.header_evictions.clone());
        let help = "Index headers that could not be cached, because of --store.header-disk-bytes (limit) or a full or failing disk (disk)";
        registry.register("header_overflows", help, m.header_overflows.clone());
        for reason in ["limit", "disk"] {
            m.header_overflows.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        registry.register(
            "cache_hits",
            "Cache hits for series entries and chunks",
            m.cache_hits.clone(),
        );
        registry.register("hedges", "Hedged reads", m.hedges.clone());
        let help = "Bytes of series entries and chunks buffered by running queries";
        registry.register_with_unit("query_memory", help, Unit::Bytes, m.query_memory.clone());
        let help = "Entries and chunks kept in memory, as of the last sync";
        registry.register_with_unit("cache_memory", help, Unit::Bytes, m.cache_memory.clone());
        let help = "Entries and chunks kept on disk, as of the last sync";
        registry.register_with_unit("cache_disk", help, Unit::Bytes, m.cache_disk.clone());
        metrics
    }

    pub(super) fn header_overflowed(&self, reason: &'static str) {
        self.header_overflows.get_or_create(&[("reason", reason)]).inc();
    }
}
