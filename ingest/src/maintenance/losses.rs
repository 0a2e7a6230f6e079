//! Accepts the losses that this node has recorded, here and in the blocks that it has uploaded.

use super::{Maintenance, rewrite::rewrite};
use model::env::within;
use std::{sync::Arc, time::Duration};
use storage::bucket::accept_receiver_losses;

/// The longest time for changing the blocks in the bucket. No cut or upload runs meanwhile.
const BUCKET_TIME_MAX: Duration = Duration::from_secs(120);

impl Maintenance {
    /// See [`Ingester::accept_losses`](crate::Ingester::accept_losses).
    pub(crate) async fn accept_losses(self: &Arc<Self>) -> Result<(), String> {
        let accepted = self.run_exclusive(async |this| {
            // An upload in flight would put the open loss into the bucket afterwards.
            this.cancel_bucket_work().await;
            let accepted = this.blocking(|core| {
                // Damage to the only copy of a block becomes a recorded loss when the block is rewritten.
                let mut blocks = core.blocks.all();
                blocks.retain(|local| local.state().is_only_copy() && local.block.is_damaged());
                let rewritten = blocks.iter().try_for_each(|local| rewrite(core, local));
                let accepted = core.blocks.quarantine.accept();
                rewritten.and(accepted.map_err(|error| format!("record that the loss is accepted: {error}")))
            });
            let ids = accepted.await?;
            let published = accept_receiver_losses(&*this.bucket, &ids);
            let published = within(&*this.core.env.clock, BUCKET_TIME_MAX, published).await;
            let published = published.map_or(Err("it timed out".to_owned()), |done| done.map_err(|e| e.to_string()));
            published.map_err(|reason| {
                format!("the loss is accepted on the node, but not yet in the bucket ({reason}); repeat the command")
            })?;
            let closed = this.blocking(move |core| core.blocks.quarantine.close(&ids).map_err(|e| e.to_string()));
            closed.await
        });
        accepted.await?
    }
}
