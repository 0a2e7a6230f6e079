//! The settings for start timestamps.

use super::Ingester;
use std::{io, sync::atomic::Ordering};

impl Ingester {
    /// Stores the start timestamps of writes from now on. `prepare` must succeed once before the first is logged, because
    /// older releases cannot read such records. Only the first call has an effect.
    pub fn store_start_timestamps(&self, prepare: impl Fn() -> io::Result<()> + Send + Sync + 'static) {
        self.core.starts.prepare.get_or_init(|| Box::new(prepare));
    }

    /// From now on, adds a sample of zero at each start timestamp that is newer than the newest sample of its series.
    pub fn add_zeros_at_start_timestamps(&self) {
        self.core.starts.adds_zeros.store(true, Ordering::Relaxed);
    }
}
