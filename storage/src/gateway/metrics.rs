//! Metrics of the store gateway.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// Gauges with a `reason` label.
type ByReason = Family<[(&'static str, &'static str); 1], Gauge>;

model::metrics! {
    /// Handles of the gateway's metrics.
    pub(crate) struct GatewayMetrics {
        /// Blocks of the bucket that are served
        pub(crate) blocks: Gauge as "blocks",
        /// Unreadable blocks that are not served, by cause
        pub(crate) blocks_unreadable: ByReason as "blocks_aside",
        /// Valid blocks that are not served, by reason
        pub(crate) blocks_hidden: ByReason as "blocks_hidden",
        /// Blocks whose upload is not complete
        pub(crate) blocks_partial: Gauge as "blocks_partial",
        /// Bucket syncs
        pub(crate) syncs: Counter as "syncs",
        /// Failed bucket syncs
        pub(crate) sync_failures: Counter as "sync_failures",
        /// Time of the last successful bucket sync
        pub(crate) last_sync: Gauge as "last_sync_timestamp" in Seconds,
        /// Range reads of index headers, series entries and chunks
        pub(crate) fetches: Counter as "fetches",
        /// Bytes of index headers, entries, chunks and gaps read
        pub(crate) fetched_bytes: Counter as "fetched" in Bytes,
        /// Bytes of series entries and chunks requested
        pub(crate) needed_bytes: Counter as "needed" in Bytes,
        /// Index headers copied to the local cache
        pub(crate) index_downloads: Counter as "index_downloads",
        /// Index headers in the local cache
        pub(crate) header_disk: Gauge as "header_disk" in Bytes,
        /// Index headers removed from the local cache to make room
        pub(crate) header_evictions: Counter as "header_evictions",
        /// Index headers that could not be cached, because of --store.header-disk-bytes (limit) or a full or failing
        /// disk (disk)
        header_overflows: Family<[(&'static str, &'static str); 1], Counter> as "header_overflows",
        /// Cache hits for series entries and chunks
        pub(crate) cache_hits: Counter as "cache_hits",
        /// Hedged reads
        pub(crate) hedges: Counter as "hedges",
        /// Bytes of series entries and chunks buffered by running queries
        pub(crate) query_memory: Gauge as "query_memory" in Bytes,
        /// Entries and chunks kept in memory, as of the last sync
        pub(crate) cache_memory: Gauge as "cache_memory" in Bytes,
        /// Entries and chunks kept on disk, as of the last sync
        pub(crate) cache_disk: Gauge as "cache_disk" in Bytes,
    }
}

impl GatewayMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::register(registry.sub_registry_with_prefix("narthex_storage_gateway"));
        for reason in ["limit", "disk"] {
            metrics.header_overflows.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        metrics
    }

    pub(super) fn header_overflowed(&self, reason: &'static str) {
        self.header_overflows.get_or_create(&[("reason", reason)]).inc();
    }
}
