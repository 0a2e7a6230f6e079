//! The state shared by all replication rounds: the local ingester and the catalog of references.

use super::{catalog::Catalog, missed::MissedWrites};
use crate::metrics::ReplicationMetrics;
use model::{
    env::Env,
    memory::Consumer,
    push::{Origin, Push, PushError, RefusalNotes, WriteBatch, WriteOutcome},
    time::Timestamp,
};
use proto::grpc::batch_pool::BatchPool;
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};
use tracing_mutex::parkinglot::Mutex;

/// Maximum samples in flight to the local ingester, including those that no request waits for.
const LOCAL_SAMPLES_MAX: usize = 8 << 20;

/// Memory per sample of a copied part, including its series, in bytes.
const SAMPLE_BYTES: usize = 56;

/// The state shared by all rounds of a replicator.
pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) local: Arc<dyn Push>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) metrics: ReplicationMetrics,
    /// Reusable batches for the local ingester's parts.
    pub(super) batch_pool: BatchPool,
    /// Number of samples in flight to the local ingester.
    pub(super) local_samples: AtomicUsize,
    /// The replicas' explanations for refused series.
    pub(super) notes: RefusalNotes,
    /// This process's random id.
    pub(super) process: u64,
    pub(super) missed: Mutex<MissedWrites>,
    /// Whether it has been logged that two ring nodes are the same process.
    pub(super) logged_duplicate_process: AtomicBool,
}

/// A guard that subtracts its samples from the in-flight count when dropped.
struct InFlightGuard<'a>(&'a AtomicUsize, usize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Shared {
    /// Returns whether the local ingester's backlog is below the limit. If its disk hangs, it gets no more parts until
    /// it catches up.
    pub(super) fn local_has_capacity(&self) -> bool {
        let max = LOCAL_SAMPLES_MAX.min(self.env.memory().share(Consumer::Writes) / SAMPLE_BYTES);
        self.local_samples.load(Ordering::Relaxed) < max
    }

    pub(super) async fn push_local(
        &self,
        (token, origin): (u64, Origin),
        batch: &WriteBatch,
        received: Timestamp,
    ) -> Result<WriteOutcome, PushError> {
        let samples = batch.floats.len() + batch.histograms.len();
        self.local_samples.fetch_add(samples, Ordering::Relaxed);
        let _in_flight = InFlightGuard(&self.local_samples, samples);
        self.local.push_fenced(token, origin, batch, received).await
    }
}
