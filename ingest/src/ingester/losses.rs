//! The ways in which a recorded loss of samples ends: an operator accepts it, or a ring takes it over.

use super::Ingester;
use model::time::TimeRange;
use std::collections::BTreeSet;
use ulid::Ulid;

/// Losses on this node's disk of samples that other nodes have.
#[derive(Debug)]
pub struct ReplicatedLosses(BTreeSet<Ulid>);

impl Ingester {
    /// Gives up the samples that were lost to damage on this node's disk. Neither reads nor the blocks in the bucket
    /// report them any more. After an error, the call must be repeated.
    pub async fn accept_losses(&self) -> Result<(), String> {
        self.maintenance.accept_losses().await
    }

    /// Sets the times for which other nodes have a copy of every acknowledged sample. Reads do not report a loss
    /// within those, so the caller must follow [`Self::replicated_losses`].
    pub fn set_replicated(&self, times: Option<TimeRange>) {
        self.core.blocks.quarantine.set_replicated(times);
    }

    /// Returns the losses that only the other nodes' copies make up for, if there are any.
    pub fn replicated_losses(&self) -> Option<ReplicatedLosses> {
        // Until the end of replay, the WAL may turn out to have the samples of a quarantined block.
        let ids = self.core.wal().map(|_| self.core.blocks.quarantine.replicated())?;
        (!ids.is_empty()).then_some(ReplicatedLosses(ids))
    }

    /// Closes `losses`, once the ring has recorded that it lacks this node's copies.
    pub async fn close_losses(&self, ReplicatedLosses(ids): ReplicatedLosses) {
        let closed = self.maintenance.blocking(move |core| {
            let closed = core.blocks.quarantine.close(&ids);
            closed.map_err(|error| error.to_string())
        });
        if let Err(reason) = closed.await {
            tracing::warn!(reason, "cannot record that the ring repairs a loss; retrying");
        }
    }
}
