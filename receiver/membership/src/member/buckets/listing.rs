//! Lets a node wait until readers can find its blocks in the bucket.

use crate::member::Membership;
use futures::future::join_all;
use model::{backoff::Backoff, env::within};
use proto::peer::{Error, TIMEOUT, Topic};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use storage::gateway::{Gateway, ListingId};
use tokio::sync::{Mutex, oneshot};

const RETRY_DELAY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// How long a request waits for a listing. The timeout grows with each attempt, so that a long listing causes few
/// requests and warnings.
const LISTING_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1800));

/// How many sync intervals to wait for a member that does not respond. A member that is down lists the bucket when it
/// starts.
const SILENT_INTERVALS: u32 = 3;

/// Makes the recipient list its bucket. The recipient responds once it serves the listed blocks, or else with the
/// error.
#[derive(Serialize, Deserialize)]
struct ListBucket {
    timeout: Duration,
    /// A listing that began less than this long ago suffices.
    age: Duration,
    lister: Lister,
}

/// Whose listing a member must serve.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Lister {
    /// The member's own listing, whose ID it returns. 0.5 returns it only under this name, and also sends the other.
    #[serde(rename = "ItselfForAll", alias = "Itself")]
    Itself,
    /// The member's own listing, or the listing with this ID from the block index.
    Any(ListingId),
}

impl Topic for ListBucket {
    const NAME: &'static str = "bucket-list";
    type Reply = Result<Option<ListingId>, String>;
}

impl Membership {
    /// Lists the bucket through `gateway` when another member requests it.
    pub fn serve_listings(&self, gateway: &Arc<Gateway>) {
        let (env, turns) = (self.env.clone(), Arc::new(Mutex::new(())));
        self.handlers
            .serve(gateway, move |gateway, ListBucket { timeout, age, lister }| {
                let (env, turns) = (env.clone(), Arc::clone(&turns));
                let (clock, since) = (Arc::clone(&env.clock), env.clock.monotonic().saturating_sub(age));
                // Listings run one at a time. A request that times out leaves the queue, but a listing that has started
                // continues, so that a retry finds it done.
                let listed = async move {
                    let (turn, (sender, receiver)) = (turns.lock_owned().await, oneshot::channel());
                    let listing = async move {
                        let listed = match lister {
                            Lister::Itself => gateway.list_since(since).await,
                            Lister::Any(listing) => gateway.refresh_since(since, listing).await.map(|()| None),
                        };
                        _ = sender.send(listed.map_err(|error| error.to_string()));
                        drop(turn);
                    };
                    env.spawn.task("bucket-list", Box::pin(listing));
                    receiver.await
                };
                async move {
                    let listed = within(&*clock, timeout, listed).await.and_then(Result::ok);
                    Ok(listed.unwrap_or_else(|| Err(format!("the listing takes more than {timeout:?}"))))
                }
            });
    }

    /// Returns once each of the `members` that responds serves a listing that began after this call, and other readers
    /// have had time to sync.
    pub(crate) async fn wait_until_listed(&self, members: Vec<String>, sync_interval: Duration) {
        self.wait_for_listings(members, sync_interval).await;
        // Separate store gateways cannot be asked to list the bucket. Within one sync interval
        // they list it anyway, or read the index that a member has just written.
        self.env.clock.sleep(sync_interval).await;
    }

    /// Like [`Self::wait_until_listed`], but does not wait for other readers.
    pub(crate) async fn wait_for_listings(&self, members: Vec<String>, sync_interval: Duration) {
        let (since, silence_max) = (self.monotonic(), sync_interval.saturating_mul(SILENT_INTERVALS));
        let listing = within(&*self.env.clock, silence_max, self.renew_index(since, silence_max)).await;
        let wanted = (since, listing.flatten().map_or(Lister::Itself, Lister::Any));
        let listings = members.into_iter().map(|member| async move {
            match self.wait_for_listing(&member, wanted, silence_max).await {
                Ok(()) | Err(Error::Unsupported) => {}
                Err(error) => {
                    tracing::warn!(%error, member, "a member does not confirm that it has listed the bucket; continuing");
                }
            }
        });
        join_all(listings).await;
    }

    /// Has one member list the bucket, and returns the listing if others can read it from the index. All members ask
    /// the same one first, so concurrent uploads share its listings.
    async fn renew_index(&self, since: Duration, timeout: Duration) -> Option<ListingId> {
        let reachable = self.replicator.peers().into_iter().filter(|(_, is_up)| *is_up);
        let own = self.replicator.own_placement().map(|_| self.address.clone());
        for member in BTreeSet::from_iter(reachable.map(|(address, _)| address).chain(own)) {
            let (age, lister) = (self.monotonic() - since, Lister::Itself);
            let request = ListBucket { timeout, age, lister };
            if let Ok(Ok(listing)) = self.client.call_within(&member, &request, timeout + TIMEOUT).await {
                return listing;
            }
        }
        None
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
                Ok(Ok(_)) => break,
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
