//! What all batches on their way have in common: the near taker, and what was learnt from the answers.

use super::catalog::Catalog;
use crate::metrics::ReplicationMetrics;
use model::{
    env::Env,
    memory::Consumer,
    push::{Push, PushError, RefusalNotes, WriteBatch, WriteOutcome},
    time::Timestamp,
};
use proto::grpc::batch_pool::Spares;
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

/// Samples that the near taker may have under way beyond those that a request waits for.
const NEAR_SAMPLES_MAX: usize = 8 << 20;

/// A sample of a copied part, with its series.
const SAMPLE_BYTES: usize = 56;

/// What all rounds of a replicator share.
pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) near: Arc<dyn Push>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) metrics: ReplicationMetrics,
    /// Memory for the parts of the near taker.
    pub(super) spares: Spares,
    /// Samples on their way to the near taker.
    pub(super) near_samples: AtomicUsize,
    /// What the takers said when they refused series.
    pub(super) notes: RefusalNotes,
    /// The number of this process.
    pub(super) process: u64,
    /// Whether a write went to fewer nodes than the replication factor, since this was last cleared.
    pub(super) has_missed: AtomicBool,
    /// It was logged that two nodes of the ring are one process.
    pub(super) told_twice: AtomicBool,
}

/// Samples on their way; counted off when dropped.
struct UnderWay<'a>(&'a AtomicUsize, usize);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Shared {
    /// Whether the near taker keeps up. One whose disk hangs is not asked again before it has answered.
    pub(super) fn near_is_free(&self) -> bool {
        let max = NEAR_SAMPLES_MAX.min(self.env.memory().share(Consumer::Writes) / SAMPLE_BYTES);
        self.near_samples.load(Ordering::Relaxed) < max
    }

    pub(super) async fn push_near(&self, batch: &WriteBatch, received: Timestamp) -> Result<WriteOutcome, PushError> {
        let samples = batch.floats.len() + batch.histograms.len();
        self.near_samples.fetch_add(samples, Ordering::Relaxed);
        let _under_way = UnderWay(&self.near_samples, samples);
        self.near.push(batch, received).await
    }
}
