//! The ingester's metrics, exposed on `/metrics`.

use model::verdict::Reason;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use std::sync::atomic::AtomicU64;

const SYNC_BUCKETS: [f64; 13] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0,
];
const CUT_BUCKETS: [f64; 8] = [0.01, 0.05, 0.25, 1.0, 5.0, 15.0, 60.0, 300.0];

model::metrics! {
    /// Handles of the ingester's metrics.
    pub(crate) struct Metrics {
        /// Batches processed
        pub(crate) pushes: Counter as "pushes",
        /// Batches rejected as a whole
        pub(crate) pushes_unavailable: Counter as "pushes_unavailable",
        /// Samples that were stored
        pub(crate) samples_written: Counter as "samples_written",
        /// Duplicate samples that were already stored
        pub(crate) samples_duplicate: Counter as "samples_duplicate",
        /// Out-of-order samples stored
        pub(crate) samples_out_of_order: Counter as "samples_out_of_order",
        /// Missed samples that were copied from other replicas
        pub(crate) samples_filled: Counter as "samples_filled",
        /// Memory used by out-of-order samples
        pub(crate) out_of_order_bytes: Gauge as "out_of_order_bytes",
        /// Samples rejected permanently, by reason
        rejected: Family<[(&'static str, &'static str); 1], Counter> as "samples_rejected",
        /// Series in the head
        pub(crate) series: Gauge as "series",
        /// Series created in the head
        pub(crate) series_created: Counter as "series_created",
        /// Idle series removed from the head
        pub(crate) series_dropped: Counter as "series_dropped",
        /// Bytes written to WAL segments
        pub(crate) wal_bytes: Counter as "wal_written_bytes",
        /// Syncs of WAL segments
        pub(crate) wal_syncs: Counter as "wal_syncs",
        /// Time of a group commit: write and sync
        pub(crate) wal_sync_seconds: Histogram as "wal_step_seconds" = Histogram::new(SYNC_BUCKETS),
        /// Writes and syncs of the WAL that failed
        pub(crate) wal_failures: Counter as "wal_failures",
        /// 1 while the WAL can be written
        pub(crate) wal_healthy: Gauge as "wal_healthy",
        /// WAL bytes buffered in memory and not yet on disk
        pub(crate) wal_unsettled_bytes: Gauge as "wal_unsettled_bytes",
        /// Time of the replay at the last start
        pub(crate) replay_seconds: Gauge<f64, AtomicU64> as "replay_seconds",
        /// Damaged WAL records that were repaired
        pub(crate) replay_records_repaired: Counter as "replay_records_mended",
        /// WAL regions in which records were lost
        pub(crate) replay_gaps: Counter as "replay_gaps",
        /// Bytes of the WAL that could not be read
        pub(crate) replay_gap_bytes: Counter as "replay_gap_bytes",
        /// WAL samples dropped because they depend on lost records
        pub(crate) replay_samples_dropped: Counter as "replay_samples_dropped",
        /// Blocks written from the head
        pub(crate) blocks_cut: Counter as "blocks_cut",
        /// Blocks that could not be written
        pub(crate) cut_failures: Counter as "cut_failures",
        /// Time to write a block
        pub(crate) cut_seconds: Histogram as "cut_seconds" = Histogram::new(CUT_BUCKETS),
        /// Blocks uploaded and verified
        pub(crate) blocks_shipped: Counter as "blocks_shipped",
        /// Uploads that failed
        pub(crate) ship_failures: Counter as "ship_failures",
        /// Local blocks that are not in the bucket yet
        pub(crate) blocks_unshipped: Gauge as "blocks_unshipped",
        /// Damaged local blocks in the quarantine directory
        pub(crate) blocks_quarantined: Gauge as "blocks_quarantined",
        /// Losses of samples to damage on this node's disk that are neither accepted nor covered by other copies
        pub(crate) open_losses: Gauge as "open_losses",
        /// Head checkpoints written
        pub(crate) checkpoints: Counter as "images",
        /// Head checkpoints that could not be written
        pub(crate) checkpoint_failures: Counter as "image_failures",
        /// Bytes of complete chunks moved from memory to mapped files
        pub(crate) spilled_bytes: Counter as "spilled_bytes",
        /// Memory-mapped chunk files that could not be written
        pub(crate) spill_failures: Counter as "spill_failures",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::register(registry.sub_registry_with_prefix("narthex_ingest"));
        for reason in Reason::ALL {
            metrics.count_rejected(reason, 0);
        }
        metrics
    }

    pub(crate) fn count_rejected(&self, reason: Reason, samples: u64) {
        self.rejected.get_or_create(&[("reason", reason.id())]).inc_by(samples);
    }
}
