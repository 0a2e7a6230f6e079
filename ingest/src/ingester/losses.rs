//! The ways in which a recorded loss of samples ends: an operator accepts it, or a ring takes it over.

use super::Ingester;
use crate::state::{local_blocks::Extent, new_ulid};
use model::{tenant::Tenant, time::TimeRange};
use std::{collections::BTreeSet, io};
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

    /// Records that the WAL of the program that this node replaces has lost samples of `tenant` in `range`. Returns the
    /// ID of the record.
    pub fn record_imported_loss(&self, tenant: &Tenant, range: TimeRange) -> io::Result<Ulid> {
        // Accepting a loss looks only at blocks whose IDs are about as new as its own, and imported blocks have old IDs.
        let id = Ulid::from_parts(range.min.max(0) as u64, new_ulid(&self.core).random());
        let mut extent = Extent::default();
        extent.tenants.insert(tenant.to_string(), vec![(range.min, range.max)]);
        let quarantine = &self.core.blocks.quarantine;
        quarantine.mark_log_damaged(id, BTreeSet::new(), extent);
        quarantine.save().map(|()| id)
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
