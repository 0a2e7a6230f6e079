//! Tells owners that writes did not reach them, so that only they [fill holes](super::holes).
//!
//! Members and routers both send these notices. A notice waits while its owner is unreachable, and is lost if the sender
//! stops meanwhile. That costs only query time, because the repair does not depend on it.

use crate::member::{Membership, PEERS_PER_ROUND, sample};
use futures::future::join_all;
use proto::peer::{Error, Method, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

const INTERVAL: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct Notice;

impl Topic for Notice {
    const NAME: &'static str = "missed-writes";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(2)).periodic();
    type Reply = ();
}

#[derive(Default)]
pub(super) struct Notices {
    /// The addresses of the owners that have not been told yet.
    pending: Mutex<BTreeSet<String>>,
    is_received: AtomicBool,
}

impl Notices {
    pub(super) fn add(&self, owners: impl IntoIterator<Item = String>) {
        self.pending.lock().extend(owners);
    }

    /// Returns whether this node has been told of a missed write since the last call.
    pub(super) fn take_received(&self) -> bool {
        self.is_received.swap(false, Relaxed)
    }
}

impl Membership {
    pub(crate) fn serve_notices(self: &Arc<Self>) {
        self.handlers.serve(self, async |node, Notice| {
            node.repair.notices.is_received.store(true, Relaxed);
            Ok(())
        });
    }

    pub(super) async fn send_notices(&self) {
        loop {
            self.env.clock.sleep(INTERVAL).await;
            join_all(self.take_due_notices().into_iter().map(async |owner| {
                if !matches!(
                    self.client.call(&owner, &Notice).await,
                    Ok(()) | Err(Error::Unsupported)
                ) {
                    self.repair.notices.add([owner]);
                }
            }))
            .await;
        }
    }

    /// Takes the addresses of a few reachable owners to tell, and forgets those that have left the ring.
    fn take_due_notices(&self) -> Vec<String> {
        let mut pending = self.repair.notices.pending.lock();
        if pending.is_empty() {
            return Vec::new();
        }
        if let Some((placement, own)) = self.replicator.own_placement()
            && pending.contains(&placement.nodes()[usize::from(own)].address)
        {
            self.repair.notices.is_received.store(true, Relaxed);
        }
        let is_up = BTreeMap::from_iter(self.replicator.peers());
        pending.retain(|owner| is_up.contains_key(owner));
        let reachable = pending.iter().filter(|owner| is_up[*owner]).cloned().collect();
        let due = sample(reachable, PEERS_PER_ROUND, &self.env);
        pending.retain(|owner| !due.contains(owner));
        due
    }
}
