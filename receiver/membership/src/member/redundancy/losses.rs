//! Deals with samples that a member has lost to a damaged WAL or local block.
//!
//! If a write quorum has more than one disk, the member continues as a new disk. The old one is then
//! [missing](crate::member::records::disks): the ring repairs it, and reads fail only if a quorum of disks is missing.
//! Otherwise the loss stays with the ingester until an operator accepts it.

use crate::member::Membership;
use anyhow::ensure;
use futures::future::join_all;
use model::time::{TimeRange, Timestamp};
use proto::peer::{Error, Method, Topic};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_millis(250);

/// Asks a member to accept the losses on its own disk.
#[derive(Serialize, Deserialize)]
struct AcceptLosses;

impl Topic for AcceptLosses {
    const NAME: &'static str = "accept-losses";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(25));
    type Reply = ();
}

impl Membership {
    pub(crate) fn serve_losses(self: &Arc<Self>) {
        self.handlers
            .serve(self, async |node, AcceptLosses| node.ingester.accept_losses().await);
    }

    /// Accepts the loss of the missing disks, and the losses that this node and the members that respond have recorded.
    pub(crate) async fn accept_losses(&self) -> anyhow::Result<()> {
        let mut peers = Vec::new();
        if self.has_ring() {
            // Fetch the latest disk records first, because accepting the loss of a disk applies only to the current
            // version of its record. Ignore a failure to save them, because the second exchange below saves again.
            let _ = self.share_disks(usize::MAX).await;
            self.gossip.disks.write().accept_loss();
            self.share_disks(usize::MAX).await?;
            let reachable = self.replicator.peers().into_iter().filter(|(_, is_up)| *is_up);
            peers.extend(reachable.map(|(address, _)| address));
        }
        let ask = async |address: String| match self.client.call(&address, &AcceptLosses).await {
            Ok(()) | Err(Error::Unsupported) => None,
            Err(error) => Some(format!("member {address}: {error}")),
        };
        let asked = join_all(Vec::from_iter(peers.into_iter().map(ask)));
        let (own, others) = tokio::join!(self.ingester.accept_losses(), asked);
        let failures = Vec::from_iter(own.err().into_iter().chain(others.into_iter().flatten()));
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }

    /// Hands the losses that other members' copies cover to the ring, until `stop` is cancelled.
    pub(crate) fn report_losses(self: &Arc<Self>, stop: CancellationToken) {
        self.update_replicated();
        let node = Arc::clone(self);
        let task = async move {
            loop {
                node.env.clock.sleep(INTERVAL).await;
                node.update_replicated();
                let Some(losses) = node.ingester.replicated_losses().filter(|_| node.is_storing()) else {
                    continue;
                };
                tracing::warn!(
                    "this member has lost samples to damage on its disk. It continues as a new disk, and the ring \
                     repairs the previous one from the other copies (see `narthex tools ring show`)"
                );
                node.gossip.renew_id().await;
                while node.gossip.save().await.is_err() {
                    node.env.clock.sleep(INTERVAL).await;
                }
                node.notify_change();
                node.ingester.close_losses(losses).await;
            }
        };
        let task = async move { _ = stop.run_until_cancelled(task).await };
        self.env.spawn.service("ring-losses", Box::pin(task));
    }

    /// Tells the ingester which of its samples were acknowledged together with another member.
    fn update_replicated(&self) {
        // A new disk has no record for a moment.
        let Some(disk) = self.gossip.own() else { return };
        let since = disk.sole_until.map_or(Timestamp::MIN, |until| until.saturating_add(1));
        let is_replicated = disk.quorum > 1 && disk.missing_since.is_none();
        self.ingester
            .set_replicated(is_replicated.then_some(TimeRange::new(since, Timestamp::MAX)));
    }
}
