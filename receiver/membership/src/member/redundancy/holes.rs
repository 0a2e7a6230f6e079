//! Connects [`Ingester::fill_holes`], which fills the holes that missed writes left in the head, to the other owners.
//!
//! The [machine](super::machine) decides when the whole head is compared. In between, a member compares only the series
//! for which it received conflicting values.
//!
//! [`Ingester::fill_holes`]: ingest::Ingester::fill_holes

use super::machine::{Event, PAUSE_FACTOR};
use crate::member::Membership;
use bytes::Bytes;
use futures::future::BoxFuture;
use ingest::{Conflicts, Replicas};
use model::{backoff::Backoff, label::Labels, tenant::Tenant, time::Timestamp};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use proto::peer::{Client, Error, Method};
use receiver::{
    replicate::{quorum::Rule, transport::GrpcPeers},
    ring::{NodeIndex, Placement},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

pub(crate) const METHOD: Method = Method::new("holes");
pub(crate) const NEWEST_HELD: Method = Method::new("newest-held");

/// The delay before series with conflicting values are compared, which grows while that fails.
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// Handles a peer's comparison request. The response holds this process's id, followed by the chunks that differ from
/// the peer's.
pub(crate) async fn respond(node: Arc<Membership>, request: Bytes) -> Result<Bytes, String> {
    if let Some(reason) = node.gate.refusal() {
        return Err(reason.to_owned());
    }
    let chunks = node.ingester.differing_chunks(request).await?;
    Ok([&node.replicator.process().to_le_bytes()[..], &chunks].concat().into())
}

pub(crate) async fn newest_held(node: Arc<Membership>, request: Bytes) -> Result<Bytes, String> {
    match node.gate.refusal() {
        Some(reason) => Err(reason.to_owned()),
        None => node.ingester.newest_held(request).await.map(Bytes::from),
    }
}

/// Counts the comparisons of the whole head.
#[derive(Default)]
pub(super) struct Comparisons {
    all: Counter,
    failed: Counter,
}

/// A client for the other members that own this node's series, used for one hole-filling pass.
struct Owners {
    placement: Arc<Placement>,
    own: NodeIndex,
    settled_after: Option<Timestamp>,
    client: Client,
    state: Mutex<Responders>,
}

struct Responders {
    /// The peers that were reachable and have not failed since.
    available: BTreeSet<usize>,
    /// Maps each responding process id to the index of the peer as which it first responded. One process at two
    /// addresses must count as only one copy.
    processes: BTreeMap<u64, usize>,
    failure: Option<String>,
}

impl Owners {
    async fn exchange(&self, peer: usize, request: Vec<u8>) -> Result<Bytes, String> {
        let node = &self.placement.nodes()[peer];
        let response = self.client.send(&node.address, METHOD, request.into()).await;
        let response = response.map_err(|error| error.to_string())?;
        let process = u64::from_le_bytes(*response.first_chunk().ok_or("the response is too short")?);
        match *self.state.lock().processes.entry(process).or_insert(peer) == peer {
            true => Ok(response.slice(size_of::<u64>()..)),
            false => Err("it is the same process as another member".to_owned()),
        }
    }
}

impl Replicas for Owners {
    fn quorum(&self) -> Option<usize> {
        let quorum = usize::from(Rule::new(self.placement.replication_factor()).accept_at());
        (self.state.lock().available.len() >= quorum).then_some(quorum)
    }

    fn owners_since(&self, _: &Tenant) -> Timestamp {
        self.settled_after
            .map_or(Timestamp::MAX, |after| after.saturating_add(1))
    }

    fn shard(&self, tenant: &Tenant) -> Vec<usize> {
        let (nodes, outside) = (self.placement.nodes(), self.placement.outside_shard(tenant));
        let is_inside = |peer: &usize| outside.iter().all(|node| node.address != nodes[*peer].address);
        let peers = (0..nodes.len()).filter(|peer| *peer != usize::from(self.own));
        peers.filter(is_inside).collect()
    }

    fn newest_held(&self, peer: usize, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let address = &self.placement.nodes()[peer].address;
            let response = match self.state.lock().available.contains(&peer) {
                true => Ok(self.client.send(address, NEWEST_HELD, request)),
                false => Err(Error::Unreachable("it is down".to_owned())),
            };
            let fail = |error| self.state.lock().failure = Some(format!("member {address}: {error}"));
            async { response?.await }.await.map_err(fail).ok()
        })
    }

    fn peers_of(&self, tenant: &Tenant, series: &[Labels]) -> Vec<Vec<usize>> {
        let (available, mut hasher) = (self.state.lock().available.clone(), self.placement.hasher(tenant));
        let Ok(placement) = self.placement.tenant(tenant) else {
            return vec![Vec::new(); series.len()];
        };
        let everyone = placement.everyone();
        let peers = |labels: &Labels| {
            let owners = everyone.unwrap_or_else(|| placement.owners(hasher.place(labels)));
            let peers = owners.iter().map(|owner| usize::from(*owner));
            Vec::from_iter(peers.filter(|peer| owners.contains(&self.own) && available.contains(peer)))
        };
        series.iter().map(peers).collect()
    }

    fn send(&self, peer: usize, request: Vec<u8>) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let fail = |reason: String| {
                let mut state = self.state.lock();
                state.available.remove(&peer);
                state.failure = Some(format!("member {}: {reason}", self.placement.nodes()[peer].address));
            };
            self.exchange(peer, request).await.map_err(fail).ok()
        })
    }
}

impl Membership {
    /// Copies the samples that this member missed from the other members, in the background until `stop` is cancelled.
    pub fn fill_holes(self: &Arc<Self>, stop: CancellationToken, registry: &mut Registry) {
        if !self.has_ring() {
            return;
        }
        let comparisons = self.repair.comparisons.get_or_init(Comparisons::default);
        let help = "Comparisons of this member's head with the other members, to fill holes from missed writes";
        registry.register("narthex_ring_fill_passes", help, comparisons.all.clone());
        let help = "Such comparisons that were incomplete and are retried";
        registry.register("narthex_ring_fill_failures", help, comparisons.failed.clone());
        let node = Arc::clone(self);
        let task = async move { _ = stop.run_until_cancelled(node.repair_conflicts()).await };
        self.env.spawn.service("ring-holes", Box::pin(task));
    }

    /// Compares the series with conflicting values with the other owners. Checking only these suffices: a member that
    /// stored a value that the quorum rejected has also rejected the acknowledged value as a conflict, unless it missed
    /// that write.
    async fn repair_conflicts(self: &Arc<Self>) {
        let (mut conflicts, mut failures) = (Conflicts::default(), 0);
        loop {
            self.ingester.take_conflicts(&mut conflicts);
            // The other owners may still be committing these writes.
            self.env.clock.sleep(CONFLICT_BACKOFF.delay(failures)).await;
            if conflicts.is_empty() || !self.is_storing() {
                continue;
            }
            let Some(owners) = self.owners() else { continue };
            let began = self.monotonic();
            let repaired = self.ingester.repair_conflicts(&conflicts, owners.clone()).await;
            let repaired = owners.state.lock().failure.take().map_or(repaired, Err);
            match repaired {
                Ok(_) => (conflicts, failures) = (Conflicts::default(), 0),
                Err(reason) => {
                    if failures == 0 {
                        tracing::info!(reason, "cannot check all series with conflicting values; retrying");
                    }
                    failures += 1;
                }
            }
            self.env.clock.sleep((self.monotonic() - began) * PAUSE_FACTOR).await;
        }
    }

    /// Compares the whole head, unless that is switched off or too few owners are reachable.
    pub(super) async fn compare(self: &Arc<Self>) -> Event {
        let owners = self.owners().filter(|owners| owners.quorum().is_some());
        let Some((comparisons, owners)) = self.repair.comparisons.get().zip(owners) else {
            return Event::Compared(0);
        };
        let filled = self.ingester.fill_holes(owners.clone()).await;
        let filled = owners.state.lock().failure.take().map_or(filled, Err);
        comparisons.all.inc();
        match filled {
            Ok(samples) => {
                if samples > 0 {
                    tracing::info!(samples, "copied missed samples from other members");
                }
                Event::Compared(samples)
            }
            Err(reason) => {
                comparisons.failed.inc();
                tracing::info!(reason, "cannot check all series for missed samples; retrying");
                Event::ComparisonFailed
            }
        }
    }

    /// Returns the peers to fill holes from, or `None` if this node is not a member or the replication factor is 1.
    fn owners(self: &Arc<Self>) -> Option<Arc<Owners>> {
        let (placement, own) = self.replicator.own_placement()?;
        let peers = BTreeMap::from_iter(self.replicator.peers());
        let nodes = placement.nodes().iter().enumerate();
        let available = nodes.filter(|(_, node)| peers.get(&node.address) == Some(&true));
        let state = Mutex::new(Responders {
            available: available.map(|(peer, _)| peer).collect(),
            processes: BTreeMap::from([(self.replicator.process(), usize::from(own))]),
            failure: None,
        });
        // Responses are large, so each pass has connections of its own and does not delay other requests.
        let transport = GrpcPeers::verified(self.security.clone(), self.verifier());
        (placement.replication_factor() > 1).then(|| {
            Arc::new(Owners {
                settled_after: self.settled_after(&placement),
                placement,
                own,
                client: cluster::peers::client(Arc::new(transport), self.env.clock.clone()),
                state,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::peers::{Destination, Peers, client};
    use model::env::testing::TestClock;
    use proto::peer::Error;
    use receiver::ring::thanos::{Algorithm, Rings};

    /// Fake peers that respond with process id 7 at every address except `d:1`, which never responds.
    struct OneProcess;

    impl Peers for OneProcess {
        fn call(&self, to: Destination, _: Method, _: Bytes) -> BoxFuture<'static, Result<Bytes, Error>> {
            match to.address.as_str() {
                "d:1" => Box::pin(std::future::pending()),
                _ => Box::pin(std::future::ready(Ok(7u64.to_le_bytes().to_vec().into()))),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_other_owners_of_a_series_are_queried_and_one_process_at_two_addresses_counts_once() {
        let rings = Rings::from_json(
            r#"[{"endpoints": ["a:1", "b:1", "c:1", "d:1"]}]"#,
            Algorithm::Hashmod,
            3,
        );
        let owners = Owners {
            placement: Arc::new(Placement::File(rings.unwrap())),
            own: 0,
            settled_after: Some(0),
            client: client(Arc::new(OneProcess), TestClock::new(0)),
            state: Mutex::new(Responders {
                available: [1, 2, 3].into(),
                processes: BTreeMap::new(),
                failure: None,
            }),
        };
        assert_eq!(owners.shard(&Tenant::default()), [1, 2, 3], "each may be a stand-in");
        let series = Vec::from_iter((0..40).map(|number| Labels::new([("n", number.to_string())]).unwrap()));
        let peers = || BTreeSet::from_iter(owners.peers_of(&Tenant::default(), &series));
        assert_eq!(peers(), [vec![], vec![1, 2], vec![2, 3], vec![3, 1]].into());
        assert_eq!(owners.send(3, Vec::new()).await, None);
        assert_eq!(peers(), [vec![], vec![1], vec![1, 2], vec![2]].into());
        assert_eq!(
            (owners.send(1, Vec::new()).await, owners.quorum()),
            (Some(Bytes::new()), Some(2))
        );
        assert_eq!((owners.send(2, Vec::new()).await, owners.quorum()), (None, None));
    }
}
