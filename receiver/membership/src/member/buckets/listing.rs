//! Lets a node wait until readers can find its blocks in the bucket.

use crate::member::Membership;
use futures::future::join_all;
use model::{backoff::Backoff, env::within};
use proto::peer::{Error, TIMEOUT, Topic};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use storage::gateway::Gateway;
use tokio::sync::Mutex;

const RETRY_DELAY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// The time that a member gets for a listing. It grows with each attempt, since a large bucket can take minutes.
const LISTING_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1800));

/// The number of sync intervals for which a member that does not respond is waited for. If it is down, it lists the
/// bucket when it starts.
const SILENT_INTERVALS: u32 = 3;

/// Makes the recipient list its bucket. It replies once it serves the blocks of that listing, or with the reason why not.
#[derive(Serialize, Deserialize)]
struct ListBucket {
    timeout: Duration,
}

impl Topic for ListBucket {
    const NAME: &'static str = "bucket-list";
    type Reply = Result<(), String>;
}

async fn list(gateway: &Gateway) -> Result<(), String> {
    while gateway.sync().await.map_err(|error| error.to_string())?.from_manifest {}
    Ok(())
}

impl Membership {
    /// Lists the bucket through `gateway` when another member requests it.
    pub fn serve_listings(&self, gateway: &Arc<Gateway>) {
        let clock = Arc::clone(&self.env.clock);
        // When the last successful listing began. One listing serves all the requests that were waiting for it.
        let began = Arc::new(Mutex::new(None));
        self.handlers.serve(gateway, move |gateway, ListBucket { timeout }| {
            let (clock, began, requested) = (Arc::clone(&clock), Arc::clone(&began), clock.monotonic());
            async move {
                let listing = async {
                    let (mut began, now) = (began.lock().await, clock.monotonic());
                    if *began <= Some(requested) {
                        list(&gateway).await?;
                        *began = Some(now);
                    }
                    Ok(())
                };
                let listed = within(&*clock, timeout, listing).await;
                Ok(listed.unwrap_or_else(|| Err(format!("the listing takes more than {timeout:?}"))))
            }
        });
    }

    /// Returns once each of the `members` that responds has listed the bucket, and other readers have had time to sync.
    pub(crate) async fn wait_until_listed(&self, members: Vec<String>, sync_interval: Duration) {
        let silence_max = sync_interval.saturating_mul(SILENT_INTERVALS);
        let listings = members
            .into_iter()
            .map(|member| self.wait_for_listing(member, silence_max));
        join_all(listings).await;
        // Separate store gateways and earlier releases cannot be asked. In this time they list the bucket, or read the
        // index that the members have just written.
        self.env.clock.sleep(sync_interval).await;
    }

    async fn wait_for_listing(&self, member: String, silence_max: Duration) {
        let (mut responded, mut retry) = (self.monotonic(), 0);
        while self.peer_addresses().contains(&member) {
            let timeout = LISTING_TIMEOUT.delay(retry);
            let request = ListBucket { timeout };
            let reason = match self.client.call_within(&member, &request, timeout + TIMEOUT).await {
                Ok(Ok(())) | Err(Error::Unsupported) => return,
                Ok(Err(reason)) => {
                    responded = self.monotonic();
                    reason
                }
                Err(error) if self.monotonic() - responded >= silence_max => {
                    tracing::warn!(%error, member, "a member does not confirm that it has listed the bucket; continuing");
                    return;
                }
                Err(error) => error.to_string(),
            };
            tracing::warn!(reason, member, "waiting for a member to list the bucket");
            self.env.clock.sleep(RETRY_DELAY.delay(retry)).await;
            retry += 1;
        }
    }
}
