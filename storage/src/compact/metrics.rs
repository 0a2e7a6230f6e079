//! Metrics of the compactor.

use model::time::Timestamp;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

type Label = (&'static str, &'static str);

model::metrics! {
    pub(super) struct CompactorMetrics {
        /// Finished jobs, by kind and result
        pub(super) jobs: Family<[Label; 2], Counter> as "jobs",
        /// Jobs left to do
        pub(super) pending_jobs: Gauge as "pending_jobs",
        /// Bytes of uploaded blocks
        pub(super) written_bytes: Counter as "written_bytes",
        /// Blocks marked for deletion, by reason
        pub(super) marked: Family<[Label; 1], Counter> as "blocks_marked",
        /// Blocks deleted from the bucket
        pub(super) deleted: Counter as "blocks_deleted",
        /// Deletion marks taken back, by reason
        pub(super) restored: Family<[Label; 1], Counter> as "blocks_restored",
        /// Blocks whose work cannot be done because of damage or lack of disk space
        pub(super) blocked: Gauge as "blocks_blocked",
        /// Damaged blocks in the bucket
        pub(super) quarantined: Gauge as "blocks_quarantined",
        /// Blocks that have lost samples to damage, without an operator having accepted that
        pub(super) lossy: Gauge as "blocks_with_lost_samples",
        /// Bytes read to verify stored blocks
        pub(super) scrubbed_bytes: Counter as "scrubbed_bytes",
        /// Blocks that are due for verification
        pub(super) scrub_pending: Gauge as "scrub_pending_blocks",
        /// Time that scrubbing takes to verify every block once, within its budget
        pub(super) scrub_round: Gauge as "scrub_round_seconds",
        /// Damaged blocks that scrubbing has healed without loss
        pub(super) healed: Counter as "blocks_healed",
        /// Failed operations; the next pass retries them
        pub(super) failures: Counter as "failures",
        /// End of the last pass without a failure or a blocked block
        pub(super) last_success: Gauge as "last_success_timestamp_seconds",
        /// End of the last successful job or of the last pass without a failure; at first, the start of the compactor
        pub(super) last_progress: Gauge as "last_progress_timestamp_seconds",
        /// 1 while this compactor leaves the bucket to another one
        pub(super) standing_down: Gauge as "standing_down",
    }
}

impl CompactorMetrics {
    pub(super) fn new(registry: &mut Registry, now: Timestamp) -> Self {
        let m = Self::register(registry.sub_registry_with_prefix("narthex_compact"));
        m.last_progress.set(now / 1000);
        // Export the counters at zero, because `increase` misses the first value of a series.
        for reason in ["successor", "retention"] {
            m.restored.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        m
    }
}
