//! Reports which of the ring's storing nodes are currently reachable.

use super::{Replicator, view::Replica};
use crate::ring::Node;

/// The state of the connection to a ring node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// The node is this process, so no connection is needed.
    Local,
    /// The node is connected and accepts pushes.
    Connected,
    /// The network works, but no process runs there: the connection is refused, or the name does not exist.
    Absent,
    /// The node does not respond, or another process is at its address.
    Unreachable,
}

impl Replicator {
    /// Returns the nodes that own series, each with the state of its connection.
    pub fn links(&self) -> Vec<(Node, Link)> {
        let Some(view) = self.view.read().clone() else {
            return Vec::new();
        };
        let links = view.replicas.iter().map(|replica| match replica {
            Replica::Local => Link::Local,
            Replica::Remote(peer) if peer.is_absent() => Link::Absent,
            Replica::Remote(peer) if peer.is_up() && peer.life() != 0 => Link::Connected,
            Replica::Remote(_) => Link::Unreachable,
        });
        view.placement.nodes().iter().cloned().zip(links).collect()
    }
}
