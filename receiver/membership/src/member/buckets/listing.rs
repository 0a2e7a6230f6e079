//! Lets a node that leaves the ring wait until readers can find its blocks in the bucket.

use crate::member::Membership;
use futures::future::join_all;
use model::{backoff::Backoff, env::within};
use proto::peer::{Error, Topic};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use storage::gateway::Gateway;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Makes the recipient list its bucket. It replies once it serves the blocks of that listing.
#[derive(Serialize, Deserialize)]
struct ListBucket;

impl Topic for ListBucket {
    const NAME: &'static str = "bucket-list";
    type Reply = ();
}

impl Membership {
    /// Lists the bucket through `gateway` when a leaving member requests it.
    pub fn serve_listings(&self, gateway: &Arc<Gateway>) {
        self.handlers.serve(gateway, async |gateway, ListBucket| {
            while gateway.sync().await.map_err(|error| error.to_string())?.from_manifest {}
            Ok(())
        });
    }

    /// Returns once every other member has listed the bucket, or has failed to for so long that its responses warn.
    pub(crate) async fn wait_until_listed(&self, sync_interval: Duration) {
        // Separate store gateways and earlier releases cannot be asked, and list the bucket once in this time.
        self.env.clock.sleep(sync_interval).await;
        // A gateway warns after three periods without a listing, and a grace of 5 s.
        let timeout = sync_interval.saturating_mul(3).saturating_add(Duration::from_secs(5));
        let confirm = |address: String| async move {
            for retry in 0.. {
                match self.client.call_within(&address, &ListBucket, timeout).await {
                    Ok(()) | Err(Error::Unsupported) => return,
                    Err(error) if retry == 0 => {
                        tracing::warn!(%error, member = address, ?timeout, "draining: waiting for a member to list the bucket");
                    }
                    Err(_) => {}
                }
                self.env.clock.sleep(BACKOFF.delay(retry)).await;
            }
        };
        let confirmed = join_all(self.peer_addresses().into_iter().map(confirm));
        within(&*self.env.clock, timeout, confirmed).await;
    }
}
