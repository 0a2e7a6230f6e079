//! Whether members are where they say. An address that only its own host understands, such as 127.0.0.1, would leave a member in the ring that
//! nobody reaches, so it is found out before the member is in.

use super::Inner;
use crate::{
    document::{Command, Document},
    member::{MemberError, MemberId},
    peers::{Answer, Destination, PeerError, Request},
};
use std::{net::SocketAddr, time::Duration};

/// How long a member may take to answer. Who announces itself waits for the answer about it.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

impl Inner {
    /// Asks a member for what costs it nothing.
    pub(super) async fn reach(&self, to: Destination) -> Result<(), PeerError> {
        let request = Request::Document { newer_than: u64::MAX };
        self.network.ask(to, request, ANSWER_LIMIT).await.map(drop)
    }

    /// Dials back who announces itself to this member, if it leads.
    pub(super) async fn check_newcomer(&self, command: &Command) -> Result<(), MemberError> {
        match command {
            Command::Join { member } if self.is_leader() => self.check_reached(member.id, &member.address).await,
            _ => Ok(()),
        }
    }

    /// Before this member joins: whether those at `seeds`, which answer there, are also reached where the ring says. Only addresses of one
    /// host are looked at; others may be out of reach for a while.
    ///
    /// Returns the seeds to join through. If they belong to several rings, those are the seeds of the largest.
    pub(super) async fn check_seeds(&self, seeds: &[String]) -> Result<Vec<String>, MemberError> {
        if self.document.borrow().epoch > 0 {
            return Ok(seeds.to_vec());
        }
        let mut rings = Vec::new();
        for seed in seeds {
            let at_seed = |id| Destination {
                id,
                address: seed.clone(),
            };
            let request = Request::Document { newer_than: 0 };
            let Ok(Answer::Document(Some(ring))) = self.network.ask(at_seed(None), request, ANSWER_LIMIT).await else {
                continue;
            };
            for (id, address) in of_one_host(&ring) {
                if address != seed && self.reach(at_seed(Some(id))).await.is_ok() {
                    self.check_reached(id, address).await?;
                }
            }
            rings.push((seed, ring));
        }
        let Some((_, largest)) = rings
            .iter()
            .max_by_key(|(_, ring)| (ring.present().count(), ring.epoch))
        else {
            return Ok(seeds.to_vec());
        };
        let (own, foreign): (Vec<_>, Vec<_>) = rings.iter().partition(|(_, ring)| ring.may_be_ring_of(largest.founder));
        for (seed, _) in foreign {
            tracing::warn!(
                seed,
                "an address in --cluster.join belongs to another, smaller ring; ignoring it"
            );
        }
        // A seed that did not respond may turn out to be of another ring.
        Ok(own.into_iter().map(|(seed, _)| (*seed).clone()).collect())
    }

    async fn check_reached(&self, id: MemberId, address: &str) -> Result<(), MemberError> {
        let to = Destination {
            id: Some(id),
            address: address.to_owned(),
        };
        let reached = self.reach(to).await;
        reached.map_err(|error| MemberError::NotReached {
            id,
            address: address.to_owned(),
            why: error.to_string(),
        })
    }
}

/// Members with an address that means another process on each host.
fn of_one_host(ring: &Document) -> impl Iterator<Item = (MemberId, &str)> {
    let is_loopback = |address: &str| match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    };
    let members = ring.present().filter(move |member| is_loopback(&member.address));
    members.map(|member| (member.id, member.address.as_str()))
}
