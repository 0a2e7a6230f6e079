//! Fetches the ring document from peers, outside of consensus.
//!
//! The leader stops replicating to a removed member, so a member that was removed while down or partitioned can only
//! learn of it by asking.

use super::Group;
use crate::{
    document::Document,
    peers::{Destination, Reply, Request},
};
use futures::future::{BoxFuture, join_all};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

/// The result of asking peers whether they have a newer ring document than the caller's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Polled {
    /// No member of the ring responded.
    Unconfirmed,
    /// None of the members that responded has a newer document.
    Current,
    /// The newest document among the responses.
    Newer(Box<Document>),
}

impl Group {
    /// Asks `peers` concurrently for a document newer than `known`.
    pub fn poll<'a>(&'a self, known: &'a Document, peers: Vec<Destination>) -> BoxFuture<'a, Polled> {
        Box::pin(async move {
            let responses = join_all(peers.into_iter().map(|peer| self.poll_one(known, peer))).await;
            let best = responses.into_iter().max_by_key(|response| match response {
                Polled::Unconfirmed => None,
                Polled::Current => Some(known.epoch),
                Polled::Newer(document) => Some(document.epoch),
            });
            best.unwrap_or(Polled::Unconfirmed)
        })
    }

    async fn poll_one(&self, known: &Document, peer: Destination) -> Polled {
        // A seed may belong to another ring or to none, so always request its full document.
        let is_member = peer.id.is_some();
        let newer_than = if is_member { known.epoch } else { 0 };
        match self
            .inner
            .network
            .call(peer, Request::Document { newer_than }, TIMEOUT)
            .await
        {
            Ok(Reply::Document(None)) if is_member => Polled::Current,
            Ok(Reply::Document(Some(document)))
                if document.may_be_ring_of(known.founder) && document.check().is_ok() =>
            {
                match document.epoch > known.epoch {
                    true => Polled::Newer(document),
                    false => Polled::Current,
                }
            }
            _ => Polled::Unconfirmed,
        }
    }
}
