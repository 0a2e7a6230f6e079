//! More than one ring on a network: who is to found one, and what a member says to those of another.
//!
//! A node whose disk was lost does not remember its ring, and its usual command may have it found another one. So a node with others to
//! ask founds only when all of them say that they have none; and one that has founded in the place of a member is found out when that
//! member is looked for.

use super::{Group, Inner};
use crate::{
    member::MemberId,
    peers::{Answer, Destination, Envelope, PeerError, Request},
};
use futures::future::{BoxFuture, join_all};
use std::time::Duration;
use tokio::sync::watch;

/// How long the others may take to say whether they have a ring.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

impl Group {
    /// Whether this node, reached at `address`, is to found a ring: where nobody is `named`, or where it is the first of those named and
    /// all others answer that they have none. Fails when somebody does not answer, who may have one.
    pub fn is_to_found<'a>(&'a self, named: &'a [String], address: &'a str) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            if named.first().is_some_and(|first| first != address) {
                return Ok(false);
            }
            let others = named.iter().filter(|other| *other != address);
            let answers = join_all(others.map(|other| self.inner.has_ring(other))).await;
            if answers.contains(&Ok(true)) {
                return Ok(false);
            }
            answers.into_iter().collect::<Result<Vec<bool>, String>>().map(|_| true)
        })
    }

    /// Refuses samples from a member of the ring that `founder` founded, if that is another one than ours.
    pub fn welcomes(&self, founder: Option<u64>) -> Result<(), String> {
        let founder = founder.and_then(MemberId::new);
        let other = self.inner.other_ring(founder);
        other.map_or(Ok(()), |reason| {
            self.inner.looked_for();
            Err(reason)
        })
    }

    /// Turns true when another ring looks for a member where this node is, which is alone in a ring of its own: it has founded that in the
    /// place of the member. From then on it answers nobody.
    pub fn is_misplaced(&self) -> watch::Receiver<bool> {
        self.inner.misplaced.subscribe()
    }
}

impl Inner {
    async fn has_ring(&self, address: &str) -> Result<bool, String> {
        let to = Destination {
            id: None,
            address: address.to_owned(),
        };
        let question = Request::Document { newer_than: 0 };
        match self.network.ask(to, question, ANSWER_LIMIT).await {
            Ok(Answer::Document(document)) => Ok(document.is_some()),
            Ok(_) => Err(format!("{address} sent an unexpected response")),
            Err(error) => Err(format!("{address}: {error}")),
        }
    }

    /// Refuses what is meant for another member, or comes from another ring.
    pub(super) fn check_sender(&self, envelope: &Envelope) -> Result<(), PeerError> {
        let (id, other_ring) = (self.id, self.other_ring(envelope.ring));
        let reason = match envelope.to.filter(|to| *to != id) {
            Some(to) => {
                if other_ring.is_some() {
                    self.looked_for();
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

    /// Says so when the ring that `founder` founded is not ours.
    fn other_ring(&self, founder: Option<MemberId>) -> Option<String> {
        let ours = self.document.borrow().founder;
        let (ours, theirs) = ours.zip(founder).filter(|(ours, theirs)| ours != theirs)?;
        Some(format!(
            "this node belongs to another ring: member {ours} bootstrapped this one, and member {theirs} the caller's"
        ))
    }

    /// Another ring has a member at this node's address.
    fn looked_for(&self) {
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
