//! A snapshot of the ring for the replicator: the placement, and a replica handle for each node.

use super::{part::Part, quorum::Rule};
use crate::ring::{NodeIndex, Placement};
use futures::future::BoxFuture;
use model::{
    push::{Push, PushError, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use proto::grpc::push_client::PushClient;
use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// A remote node that accepts replicated writes.
pub trait Peer: Push {
    /// Returns whether the node is believed to be reachable.
    fn is_up(&self) -> bool;

    /// Returns whether it is known that no process runs at the node's address.
    fn is_absent(&self) -> bool {
        false
    }

    /// Returns the epoch of the current push session with the node, or 0 while it is unknown. The epoch forms the upper
    /// 32 bits of every series reference that the node now issues, and is never reused.
    fn life(&self) -> u32;

    /// Returns how long to wait for a response before hedging to another node.
    fn patience(&self) -> Duration;

    /// Returns whether the node is responding more slowly than usual. A slow node is skipped while there are enough
    /// others.
    fn is_late(&self) -> bool {
        false
    }

    /// Returns the remote process's id, if known. Two peers with the same id share one disk and get one vote.
    fn process(&self) -> Option<u64> {
        None
    }

    /// Returns whether the node can substitute for another, by accepting series that it does not own. This may be known
    /// only after connecting.
    fn takes_any(&self) -> bool {
        true
    }

    /// Sends a part of a batch without copying it. The returned outcome uses the part's indices. Returns `None` if that
    /// is not possible, in which case the caller copies the part and pushes it.
    fn send(&self, _batch: &WriteBatch, _part: &Part, _received: Timestamp) -> Option<Pushed> {
        None
    }

    /// Returns a sink for batches that the node replicates itself, if it has one.
    fn relay(&self) -> Option<Arc<dyn Push>> {
        None
    }
}

/// The pending outcome of a pushed part.
pub type Pushed = BoxFuture<'static, Result<WriteOutcome, PushError>>;

impl Peer for PushClient {
    fn is_up(&self) -> bool {
        PushClient::is_up(self)
    }

    fn is_absent(&self) -> bool {
        PushClient::is_absent(self)
    }

    fn life(&self) -> u32 {
        PushClient::epoch(self)
    }

    fn patience(&self) -> Duration {
        PushClient::hedge_delay(self)
    }

    fn is_late(&self) -> bool {
        PushClient::is_slow(self)
    }

    fn process(&self) -> Option<u64> {
        PushClient::process(self)
    }

    fn send(&self, batch: &WriteBatch, part: &Part, received: Timestamp) -> Option<Pushed> {
        self.push_part_fenced(
            (part.token, part.origin),
            batch,
            part.series(),
            part.numbers(),
            received,
        )
    }

    fn relay(&self) -> Option<Arc<dyn Push>> {
        Some(PushClient::relay(self).clone())
    }
}

/// A factory for connections to remote nodes.
pub trait Connect: Send + Sync {
    /// Starts connecting to the node at `address`.
    fn connect(&self, address: &str) -> Arc<dyn Peer>;

    /// Reports that `placement` is now in use.
    fn follow(&self, _placement: &Arc<Placement>) {}
}

/// The destination of one ring node's writes.
pub(super) enum Replica {
    Local,
    Remote(Arc<dyn Peer>),
}

/// An immutable snapshot of the ring, replaced on every change.
pub(super) struct View {
    pub(super) placement: Arc<Placement>,
    /// The replicas, indexed like the placement's nodes.
    pub(super) replicas: Vec<Replica>,
    pub(super) rule: Rule,
    /// Whether this is the only node and the replication factor is 1.
    pub(super) alone: bool,
    /// A cache of this node's fraction of each tenant's series. The key `None` is shared by all tenants that use the
    /// whole ring.
    pub(super) shares: Mutex<HashMap<Option<Tenant>, f64>>,
    /// The number of earlier views.
    pub(super) version: u64,
    /// The monotonic time at which this view took effect.
    pub(super) since: Duration,
    /// Per node, the monotonic time in milliseconds since which writes have found it down or slow; `u64::MAX` if not.
    pub(super) troubled_since: Vec<AtomicU64>,
}

impl View {
    /// Creates a view of `placement` in which this node has index `own`. Connections from the view `before` are reused.
    pub(super) fn new(
        placement: Arc<Placement>,
        own: Option<NodeIndex>,
        before: Option<&View>,
        connect: &dyn Connect,
        since: Duration,
    ) -> Self {
        let known = before.map(View::peers).unwrap_or_default();
        let replicas = placement.nodes().iter().enumerate().map(|(index, node)| {
            if own == Some(index as NodeIndex) {
                return Replica::Local;
            }
            let peer = known.get(node.address.as_str()).cloned();
            Replica::Remote(peer.unwrap_or_else(|| connect.connect(&node.address)))
        });
        let replicas: Vec<Replica> = replicas.collect();
        Self {
            rule: Rule::new(placement.replication_factor()),
            alone: matches!(replicas[..], [Replica::Local]) && placement.replication_factor() == 1,
            shares: Mutex::default(),
            version: before.map_or(0, |before| before.version + 1),
            troubled_since: replicas.iter().map(|_| AtomicU64::new(u64::MAX)).collect(),
            replicas,
            placement,
            since,
        }
    }

    /// Returns this node's index, if it owns series.
    pub(super) fn own(&self) -> Option<NodeIndex> {
        let own = (self.replicas.iter()).position(|replica| matches!(replica, Replica::Local));
        own.map(|own| own as NodeIndex)
    }

    /// Returns a reachable member that can store data on this router's behalf, because queries do not read from a
    /// router. Returns `None` if this node is a member itself or no member is reachable.
    pub(super) fn stand_in(&self) -> Option<&Arc<dyn Peer>> {
        let mut found = None;
        for replica in &self.replicas {
            match replica {
                Replica::Local => return None,
                Replica::Remote(peer) => found = found.or(peer.is_up().then_some(peer)),
            }
        }
        found
    }

    fn peers(&self) -> HashMap<&str, Arc<dyn Peer>> {
        let nodes = self.placement.nodes().iter().zip(&self.replicas);
        let remote = nodes.filter_map(|(node, replica)| match replica {
            Replica::Local => None,
            Replica::Remote(peer) => Some((node.address.as_str(), Arc::clone(peer))),
        });
        remote.collect()
    }
}
