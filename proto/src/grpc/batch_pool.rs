//! A pool of write batches for push sessions and the replicator. Reuse avoids page faults that cost more than filling a
//! batch.

use model::push::WriteBatch;
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of batches in a pool.
const BATCHES_MAX: usize = 4;

/// Maximum capacity, in items, of any column of a pooled batch. Larger batches are dropped; four batches at this limit
/// take about 4 MB.
const ITEMS_MAX: usize = 1 << 14;

/// A pool of reusable batches.
#[derive(Debug, Default)]
pub struct BatchPool(Mutex<Vec<WriteBatch>>);

impl BatchPool {
    /// Returns an empty batch, reusing a pooled one if possible.
    pub fn take(&self) -> WriteBatch {
        self.0.lock().pop().unwrap_or_default()
    }

    /// Returns a batch to the pool, unless it is too large or the pool is full.
    pub fn keep(&self, mut batch: WriteBatch) {
        let columns = [
            batch.series.capacity(),
            batch.floats.capacity(),
            batch.histograms.capacity(),
            batch.exemplars.capacity(),
            batch.metadata.capacity(),
        ];
        if columns.into_iter().any(|capacity| capacity > ITEMS_MAX) {
            return;
        }
        batch.clear();
        let mut kept = self.0.lock();
        if kept.len() < BATCHES_MAX {
            kept.push(batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{label::Labels, push::SeriesId};

    #[test]
    fn pool_reuses_allocations_within_its_limits() {
        let pool = BatchPool::default();
        let mut batch = WriteBatch::default();
        batch.series.reserve(100);
        batch.finish_series(SeriesId::New(Labels::empty()));
        pool.keep(batch);
        let again = pool.take();
        assert!(again.series.is_empty() && again.series.capacity() >= 100);
        assert_eq!(pool.take().series.capacity(), 0);
        let mut large = WriteBatch::default();
        large.floats.reserve(ITEMS_MAX + 1);
        pool.keep(large);
        assert!(pool.0.lock().is_empty());
        (0..9).for_each(|_| pool.keep(WriteBatch::default()));
        assert_eq!(pool.0.lock().len(), BATCHES_MAX);
    }
}
