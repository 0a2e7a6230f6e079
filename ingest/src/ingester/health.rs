//! Ingester functions for ring members: WAL progress, detection of a hanging disk, and pausing uploads.

use super::Ingester;
use std::time::Duration;

/// A disk counts as hanging once a WAL write has taken this long.
const HANGS_AFTER: Duration = Duration::from_secs(5);

impl Ingester {
    /// Pauses or resumes block uploads.
    pub fn set_uploads_paused(&self, is_paused: bool) {
        self.core
            .are_uploads_paused
            .store(is_paused, std::sync::atomic::Ordering::Relaxed);
    }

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
