//! Tracks which of this member's samples were stored under the current placement.
//!
//! Only for these samples does agreement among the other owners prove that the ring rejected this member's value. An
//! older sample may have been acknowledged by a quorum that included a former owner.

use super::machine::PROPAGATION;
use crate::member::Membership;
use model::time::Timestamp;
use receiver::ring::Placement;
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

/// A placement, and a time after which all samples on this member were stored under it.
pub(super) type Settled = Mutex<Option<(Arc<Placement>, Timestamp)>>;

impl Membership {
    pub(super) async fn watch_placement(&self) {
        let mut changes = self.changes();
        self.newest_sample().await;
        loop {
            changes.mark_unchanged();
            if let Some(placement) = self
                .replicator
                .placement()
                .filter(|new| self.settled_after(new).is_none())
            {
                // A ring file has no epoch, so it may have changed during a restart.
                let layout =
                    (!self.from_file).then(|| (placement.epoch() ^ placement.groups_version(), self.grouping().0));
                let saved = self.heartbeats.state.lock().saved.settled;
                let after = match saved.filter(|(saved, _)| Some(*saved) == layout) {
                    Some((_, after)) => after,
                    None => {
                        self.env.clock.sleep(PROPAGATION).await;
                        self.ingester.newest().unwrap_or(Timestamp::MIN)
                    }
                };
                let nodes = placement.nodes().len();
                let before = self.repair.settled.lock().replace((placement, after));
                // Series may return to this member while it still counts them as active, because their stale markers
                // went to the member that has left.
                if before.is_some_and(|(before, _)| before.nodes().len() > nodes) {
                    self.gate.expect_miscount(self.monotonic());
                }
                let mut state = self.heartbeats.state.lock();
                state.saved.settled = layout.zip(Some(after));
                state.is_dirty |= state.saved.settled != saved;
            }
            model::env::within(&*self.env.clock, PROPAGATION, changes.changed()).await;
        }
    }

    /// Returns the time after which all samples on this member were stored under `placement`, once that is known.
    pub(super) fn settled_after(&self, placement: &Arc<Placement>) -> Option<Timestamp> {
        let settled = self.repair.settled.lock();
        let (of, after) = settled.as_ref()?;
        Arc::ptr_eq(of, placement).then_some(*after)
    }
}
