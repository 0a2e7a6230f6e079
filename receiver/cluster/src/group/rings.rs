//! Prevents and detects a second ring on the same network.
//!
//! A node that lost its disk has forgotten its ring, and its usual command line could bootstrap a new one. So a node
//! with seeds bootstraps only after all of them confirm that they have no ring. A node that bootstrapped at an existing
//! member's address is detected when the original ring contacts that member.

use super::{Group, Inner};
use crate::{
    member::MemberId,
    peers::{Destination, Envelope, PeerError, Reply, Request},
};
use futures::future::{BoxFuture, join_all};
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for asking a seed whether it has a ring.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Group {
    /// Returns whether this node, at `address`, should bootstrap a ring: either `seeds` is empty, or the node is its
    /// first entry and all others confirm that they have no ring. Fails if a seed does not respond and no other has a
    /// ring.
    pub fn should_bootstrap<'a>(
        &'a self,
        seeds: &'a [String],
        address: &'a str,
    ) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            if seeds.first().is_some_and(|first| first != address) {
                return Ok(false);
            }
            let others = seeds.iter().filter(|other| *other != address);
            let responses = join_all(others.map(|other| self.inner.has_ring(other))).await;
            if responses.contains(&Ok(true)) {
                return Ok(false);
            }
            responses
                .into_iter()
                .collect::<Result<Vec<bool>, String>>()
                .map(|_| true)
        })
    }

    /// Rejects a replicated write whose sender belongs to another ring. `founder` is the id of the member that
    /// bootstrapped the sender's ring.
    pub fn check_same_ring(&self, founder: Option<u64>) -> Result<(), String> {
        let founder = founder.and_then(MemberId::new);
        let other = self.inner.other_ring(founder);
        other.map_or(Ok(()), |reason| {
            self.inner.mark_misplaced();
            Err(reason)
        })
    }

    /// Subscribes to a flag that turns true when this node is alone in its ring and another ring expects a member at
    /// its address. The node then rejects all requests.
    pub fn is_misplaced(&self) -> watch::Receiver<bool> {
        self.inner.misplaced.subscribe()
    }
}

impl Inner {
    async fn has_ring(&self, address: &str) -> Result<bool, String> {
        let to = Destination::new(None, address);
        let request = Request::Document { newer_than: 0 };
        match self.network.call(to, request, PROBE_TIMEOUT).await {
            Ok(Reply::Document(document)) => Ok(document.is_some()),
            Ok(_) => Err(format!("{address} sent an unexpected response")),
            Err(error) => Err(format!("{address}: {error}")),
        }
    }

    /// Rejects a request that is addressed to another member or comes from another ring.
    pub(super) fn check_sender(&self, envelope: &Envelope) -> Result<(), PeerError> {
        let (id, other_ring) = (self.id, self.other_ring(envelope.ring));
        let reason = match envelope.to.filter(|to| *to != id) {
            Some(to) => {
                if other_ring.is_some() {
                    self.mark_misplaced();
                }
                Some(format!("this is member {id}, not {to}"))
            }
            None if *self.misplaced.borrow() => {
                Some("this node bootstrapped a new ring at the address of another ring's member; see its log".into())
            }
            None => other_ring,
        };
        reason.map_or(Ok(()), |reason| Err(PeerError::Refused(reason)))
    }

    /// Returns an error message if `founder` identifies a different ring than the local one.
    fn other_ring(&self, founder: Option<MemberId>) -> Option<String> {
        let ours = self.document.borrow().founder;
        let (ours, theirs) = ours.zip(founder).filter(|(ours, theirs)| ours != theirs)?;
        Some(format!(
            "this node belongs to another ring: member {ours} bootstrapped this one, and member {theirs} the caller's"
        ))
    }

    /// Records that another ring has a member at this node's address. Has an effect only if this node is alone in its
    /// ring.
    fn mark_misplaced(&self) {
        let document = self.document.borrow().clone();
        let [member] = &document.members[..] else { return };
        if self.misplaced.send_replace(true) {
            return;
        }
        tracing::error!(
            "another ring has a member at {address}, but this node bootstrapped a ring of its own. It now refuses \
             writes, since readers of the other ring would miss them. If this node lost its disk: stop it, delete \
             {dir}, run `narthex tools ring remove {address}` on a member of the other ring, and start this node \
             with --cluster.join and the addresses of all members; it keeps its samples. If you want two rings: \
             remove {address} from the other ring and restart this node",
            address = member.address,
            dir = self.settings.dir.display()
        );
    }
}
