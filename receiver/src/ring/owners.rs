//! The nodes of a placement, and the owner list of one series.

use cluster::{document::REPLICATION_FACTOR_MAX, member::MemberId};
use std::{fmt, ops::Deref};

/// Maximum number of owners of a series: the highest replication factor.
pub const OWNERS_MAX: usize = REPLICATION_FACTOR_MAX as usize;

/// An index into one placement's node list. It is not stable across placements.
pub type NodeIndex = u16;

/// A node that owns series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The member id. `None` with a ring file, which lists only addresses.
    pub id: Option<MemberId>,
    /// The gRPC address.
    pub address: String,
    /// The availability zone, or empty.
    pub zone: String,
}

impl Node {
    /// Returns the member id, which outlasts a change of address, or else the address.
    pub fn name(&self) -> String {
        self.id.map_or_else(|| self.address.clone(), |id| id.to_string())
    }
}

/// The distinct owners of a series, primary first. Small enough to store per series.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Owners {
    len: u8,
    nodes: [NodeIndex; OWNERS_MAX],
}

impl Owners {
    /// Creates an owner list from at most [`OWNERS_MAX`] nodes.
    #[inline]
    pub fn new(nodes: &[NodeIndex]) -> Self {
        let mut owners = Self {
            len: nodes.len() as u8,
            ..Self::default()
        };
        owners.nodes[..nodes.len()].copy_from_slice(nodes);
        owners
    }

    /// Makes the owner at `position` the primary.
    #[inline]
    pub(super) fn swap_first(&mut self, position: usize) {
        self.nodes.swap(0, position);
    }

    /// Replaces the owner at `position` with `node`.
    pub(super) fn set(&mut self, position: usize, node: NodeIndex) {
        self.nodes[..self.len as usize][position] = node;
    }
}

impl Deref for Owners {
    type Target = [NodeIndex];

    #[inline]
    fn deref(&self) -> &[NodeIndex] {
        &self.nodes[..self.len as usize]
    }
}

impl fmt::Debug for Owners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.deref().fmt(f)
    }
}
