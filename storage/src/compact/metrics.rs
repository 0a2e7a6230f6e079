//! Metrics of the compactor.

use model::time::Timestamp;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

type Label = (&'static str, &'static str);

#[derive(Debug, Clone, Default)]
pub(super) struct CompactorMetrics {
    pub(super) jobs: Family<[Label; 2], Counter>,
    pub(super) pending_jobs: Gauge,
    pub(super) written_bytes: Counter,
    pub(super) marked: Family<[Label; 1], Counter>,
    pub(super) deleted: Counter,
    pub(super) restored: Family<[Label; 1], Counter>,
    pub(super) blocked: Gauge,
    pub(super) quarantined: Gauge,
    pub(super) failures: Counter,
    pub(super) last_success: Gauge,
    pub(super) last_progress: Gauge,
    pub(super) standing_down: Gauge,
}

impl CompactorMetrics {
    pub(super) fn new(registry: &mut Registry, now: Timestamp) -> Self {
        let m = Self::default();
        m.last_progress.set(now / 1000);
        // Export the counters at zero, because `increase` misses the first value of a series.
        for reason in ["successor", "retention"] {
            m.restored.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        let registry = registry.sub_registry_with_prefix("narthex_compact");
        registry.register("jobs", "Finished jobs, by kind and result", m.jobs.clone());
        registry.register("pending_jobs", "Jobs left to do", m.pending_jobs.clone());
        registry.register("written_bytes", "Bytes of uploaded blocks", m.written_bytes.clone());
        registry.register(
            "blocks_marked",
            "Blocks marked for deletion, by reason",
            m.marked.clone(),
        );
        registry.register("blocks_deleted", "Blocks deleted from the bucket", m.deleted.clone());
        registry.register(
            "blocks_restored",
            "Deletion marks taken back, by reason",
            m.restored.clone(),
        );
        registry.register(
            "blocks_blocked",
            "Blocks whose work cannot be done because of damage or lack of disk space",
            m.blocked.clone(),
        );
        registry.register(
            "blocks_quarantined",
            "Damaged blocks in the bucket",
            m.quarantined.clone(),
        );
        registry.register(
            "failures",
            "Failed operations; the next pass retries them",
            m.failures.clone(),
        );
        registry.register(
            "last_success_timestamp_seconds",
            "End of the last pass without a failure or a blocked block",
            m.last_success.clone(),
        );
        registry.register(
            "last_progress_timestamp_seconds",
            "End of the last successful job or of the last pass without a failure; at first, the start of the compactor",
            m.last_progress.clone(),
        );
        registry.register(
            "standing_down",
            "1 while this compactor leaves the bucket to another one",
            m.standing_down.clone(),
        );
        m
    }
}
