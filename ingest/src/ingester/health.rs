//! The progress of the WAL: how far it reaches, and whether its disk responds.

use super::Ingester;
use std::time::Duration;

/// A disk hangs once a write of the WAL has taken this long.
const HANGS_AFTER: Duration = Duration::from_secs(5);

impl Ingester {
    /// Whether a write of the WAL has been waiting for the disk for several seconds.
    pub fn is_disk_hanging(&self) -> bool {
        let since = self.core.wal().and_then(|wal| wal.writing_since());
        since.is_some_and(|since| self.core.env.clock.monotonic().saturating_sub(since) >= HANGS_AFTER)
    }

    /// The sequence numbers of the last WAL record at start-up and of the last durable one. They continue across
    /// restarts. `None` until the WAL is replayed.
    pub fn wal_sequences(&self) -> Option<(u64, u64)> {
        self.core.wal().map(|wal| (wal.replayed(), wal.durable()))
    }
}
