//! Whether this process may act as its ring member.

use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use tokio::sync::watch;
use tracing_mutex::parkinglot::Mutex;

/// Why this process is out of its ring until it restarts.
#[derive(Debug, Clone, Copy)]
enum Exclusion {
    None,
    Excluded(&'static str),
    /// It is excluded, and holds samples that the ring lacks.
    Displaced(&'static str),
}

pub(super) struct Standing {
    /// Whether this data directory had never belonged to a ring before this process started.
    pub(super) is_new: bool,
    /// Whether this data directory has been in a ring with other members.
    pub(super) had_peers: bool,
    /// The result of the last check that no other process runs as this member. The outer `None` means that no check has
    /// passed yet; the inner value is the address that the ring lists for this member, if any.
    pub(super) cleared: watch::Sender<Option<Option<String>>>,
    /// True from a new member's request to join until it is refused or has applied the ring.
    pub(super) joining: watch::Sender<bool>,
    exclusion: Mutex<Exclusion>,
    duplicate: Gauge,
}

impl Standing {
    pub(super) fn new(is_new: bool, had_peers: bool, registry: &mut Registry) -> Self {
        let duplicate = Gauge::default();
        let help = "1 if this process serves no samples because its data directory duplicates a ring member's";
        registry.register("narthex_ring_duplicate_member", help, duplicate.clone());
        Self {
            is_new,
            had_peers,
            cleared: watch::Sender::new(None),
            joining: watch::Sender::new(false),
            exclusion: Mutex::new(Exclusion::None),
            duplicate,
        }
    }

    /// Excludes this process. The first reason stays.
    pub(super) fn exclude(&self, reason: &'static str) {
        if let exclusion @ Exclusion::None = &mut *self.exclusion.lock() {
            *exclusion = Exclusion::Excluded(reason);
        }
    }

    /// Shows in the metrics that this data directory duplicates a member's.
    pub(super) fn set_duplicate(&self) {
        self.duplicate.set(1);
    }

    /// Records that this excluded process holds samples that the ring lacks.
    pub(super) fn set_displaced(&self) {
        let mut exclusion = self.exclusion.lock();
        if let Exclusion::Excluded(reason) = *exclusion {
            *exclusion = Exclusion::Displaced(reason);
        }
    }

    pub(super) fn is_displaced(&self) -> bool {
        matches!(*self.exclusion.lock(), Exclusion::Displaced(_))
    }

    pub(super) fn exclusion_reason(&self) -> Option<&'static str> {
        match *self.exclusion.lock() {
            Exclusion::None => None,
            Exclusion::Excluded(reason) | Exclusion::Displaced(reason) => Some(reason),
        }
    }
}
