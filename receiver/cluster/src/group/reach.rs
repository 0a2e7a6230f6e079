//! Checks that members are reachable at their advertised addresses. A host-local address such as 127.0.0.1 would add a
//! member that no one can reach, so it is detected before the join.

use super::Inner;
use crate::{
    document::{Command, Document},
    member::{MemberError, MemberId},
    peers::{Destination, PeerError, Reply, Request},
};
use std::{net::SocketAddr, time::Duration};

/// Timeout for a probe. A joining member waits while it is being probed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Sends a no-op request to check that a member responds.
    pub(super) async fn reach(&self, to: Destination) -> Result<(), PeerError> {
        let request = Request::Document { newer_than: u64::MAX };
        self.network.call(to, request, PROBE_TIMEOUT).await.map(drop)
    }

    /// On the leader, dials back a joining member at its advertised address.
    pub(super) async fn check_newcomer(&self, command: &Command) -> Result<(), MemberError> {
        match command {
            Command::Join { member } if self.is_leader() => self.check_reachable(member.id, &member.address).await,
            _ => Ok(()),
        }
    }

    /// Before this member joins, checks that each seed is also reachable at its address in the ring document. Only
    /// loopback addresses are checked; other addresses may be temporarily unreachable.
    ///
    /// Returns the seeds to join through. If they belong to several rings, returns those of the largest.
    pub(super) async fn check_seeds(&self, seeds: &[String]) -> Result<Vec<String>, MemberError> {
        if self.document.borrow().epoch > 0 {
            return Ok(seeds.to_vec());
        }
        let mut rings = Vec::new();
        for seed in seeds {
            let at_seed = |id| Destination::new(id, seed);
            let request = Request::Document { newer_than: 0 };
            let Ok(Reply::Document(Some(ring))) = self.network.call(at_seed(None), request, PROBE_TIMEOUT).await else {
                continue;
            };
            for (id, address) in loopback_members(&ring) {
                if address != seed && self.reach(at_seed(Some(id))).await.is_ok() {
                    self.check_reachable(id, address).await?;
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
        // Omit seeds that did not respond: they may belong to another ring.
        Ok(own.into_iter().map(|(seed, _)| (*seed).clone()).collect())
    }

    async fn check_reachable(&self, id: MemberId, address: &str) -> Result<(), MemberError> {
        let to = Destination::new(Some(id), address);
        let reached = self.reach(to).await;
        reached.map_err(|error| MemberError::NotReached {
            id,
            address: address.to_owned(),
            why: error.to_string(),
        })
    }
}

/// Returns the present members that advertise a loopback address.
fn loopback_members(ring: &Document) -> impl Iterator<Item = (MemberId, &str)> {
    let is_loopback = |address: &str| match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    };
    let members = ring.present().filter(move |member| is_loopback(&member.address));
    members.map(|member| (member.id, member.address.as_str()))
}
