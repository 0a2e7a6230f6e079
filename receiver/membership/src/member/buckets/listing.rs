//! Lets a node wait until readers can find its blocks in the bucket.

use crate::member::Membership;
use futures::future::join_all;
use model::{backoff::Backoff, env::within};
use proto::peer::{Error, TIMEOUT, Topic};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use storage::gateway::Gateway;
use tokio::sync::oneshot;

const RETRY_DELAY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// How long a request waits for a listing. It grows with each attempt, since earlier releases then abandon the listing.
const LISTING_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1800));

/// The number of sync intervals for which a member that does not respond is waited for. If it is down, it lists the
/// bucket when it starts.
const SILENT_INTERVALS: u32 = 3;

/// Makes the recipient list its bucket. It replies once it serves the blocks of that listing, or with the reason why not.
#[derive(Serialize, Deserialize)]
struct ListBucket {
    timeout: Duration,
    /// A listing that began less than this long ago suffices.
    #[serde(default)]
    age: Duration,
    #[serde(default)]
    lister: Lister,
}

/// Whose listing a member must serve.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
enum Lister {
    #[default]
    Itself,
    /// A member has just listed the bucket, so the others can read its index.
    Any,
}

impl Topic for ListBucket {
    const NAME: &'static str = "bucket-list";
    type Reply = Result<(), String>;
}

impl Membership {
    /// Lists the bucket through `gateway` when another member requests it.
    pub fn serve_listings(&self, gateway: &Arc<Gateway>) {
        let env = self.env.clone();
        self.handlers
            .serve(gateway, move |gateway, ListBucket { timeout, age, lister }| {
                let (clock, since) = (Arc::clone(&env.clock), env.clock.monotonic().saturating_sub(age));
                let (sender, receiver) = oneshot::channel();
                // The listing outlives a timeout, so that the next request finds it done.
                let listing = async move {
                    let listed = match lister {
                        Lister::Itself => gateway.list_since(since).await,
                        Lister::Any => gateway.refresh_since(since).await,
                    };
                    _ = sender.send(listed.map_err(|error| error.to_string()));
                };
                env.spawn.task("bucket-list", Box::pin(listing));
                async move {
                    let listed = within(&*clock, timeout, receiver).await.and_then(Result::ok);
                    Ok(listed.unwrap_or_else(|| Err(format!("the listing takes more than {timeout:?}"))))
                }
            });
    }

    /// Returns once each of the `members` that responds serves a listing that began after this call, and other readers
    /// have had time to sync.
    pub(crate) async fn wait_until_listed(&self, members: Vec<String>, sync_interval: Duration) {
        let (since, silence_max) = (self.monotonic(), sync_interval.saturating_mul(SILENT_INTERVALS));
        let lister = within(&*self.env.clock, silence_max, self.renew_index(since)).await;
        let wanted = (since, lister.unwrap_or_default());
        let listings = members.into_iter().map(|member| async move {
            match self.wait_for_listing(&member, wanted, silence_max).await {
                Ok(()) | Err(Error::Unsupported) => {}
                Err(error) => {
                    tracing::warn!(%error, member, "a member does not confirm that it has listed the bucket; continuing");
                }
            }
        });
        join_all(listings).await;
        // Separate store gateways and earlier releases cannot be asked. In this time they list the bucket, or read the
        // index that a member has just written.
        self.env.clock.sleep(sync_interval).await;
    }

    /// Has one member list the bucket. All members ask the same one first, so concurrent uploads share its listings.
    async fn renew_index(&self, since: Duration) -> Lister {
        let mut peers = self.peer_addresses();
        peers.sort_unstable();
        for peer in peers {
            let listed = self.wait_for_listing(&peer, (since, Lister::Itself), Duration::ZERO);
            if listed.await.is_ok() {
                return Lister::Any;
            }
        }
        Lister::Itself
    }

    /// Waits until `member` has the listing or has left the ring. Fails if it does not respond for `silence_max`.
    async fn wait_for_listing(
        &self,
        member: &str,
        (since, lister): (Duration, Lister),
        silence_max: Duration,
    ) -> Result<(), Error> {
        let (mut responded, mut retry) = (self.monotonic(), 0);
        while self.peer_addresses().iter().any(|peer| peer == member) {
            let (timeout, age) = (LISTING_TIMEOUT.delay(retry), self.monotonic() - since);
            let request = ListBucket { timeout, age, lister };
            let reason = match self.client.call_within(member, &request, timeout + TIMEOUT).await {
                Ok(Ok(())) => break,
                Ok(Err(reason)) => {
                    responded = self.monotonic();
                    reason
                }
                Err(error @ Error::Unsupported) => return Err(error),
                Err(error) if self.monotonic() - responded >= silence_max => return Err(error),
                Err(error) => error.to_string(),
            };
            tracing::warn!(reason, member, "waiting for a member to list the bucket");
            self.env.clock.sleep(RETRY_DELAY.delay(retry)).await;
            retry += 1;
        }
        Ok(())
    }
}
