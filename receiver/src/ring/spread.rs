//! Spreads replicas over nodes and zones, given a walk around the token circle.
//!
//! Each replica goes to the first node on the walk whose zone has the fewest replicas so far. The rule is independent
//! of the replica count, so a shorter owner list is a prefix of a longer one, and removing a node changes only the
//! positions that it held.

use super::owners::{Node, NodeIndex, OWNERS_MAX, Owners};
use smallvec::{SmallVec, smallvec};
use std::collections::BTreeSet;

/// Minimum replicas for zone-aware quorums. With fewer, a write quorum is one member, so no zone failure can be
/// tolerated.
pub(super) const ZONED_COPIES_MIN: usize = 3;

/// Whether a substitute may share a zone with another owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Zoning {
    /// A substitute may be in the same zone as another owner if no other zone has a usable node.
    Prefer,
    /// A substitute never shares a zone with another owner, which lets readers tolerate the loss of a whole zone.
    Keep,
}

/// A count per zone. Most rings have few enough zones to avoid allocating.
type ZoneCounts = SmallVec<[u32; 16]>;

/// The zone index of each node of a placement.
#[derive(Debug, Clone, Default)]
pub(super) struct Zones {
    of_node: Vec<u16>,
    count: usize,
}

impl Zones {
    pub(super) fn of(nodes: &[Node]) -> Self {
        let mut names: Vec<&str> = Vec::new();
        let mut number = |zone| match names.iter().position(|name| *name == zone) {
            Some(index) => index as u16,
            None => {
                names.push(zone);
                names.len() as u16 - 1
            }
        };
        let of_node = nodes.iter().map(|node| number(node.zone.as_str())).collect();
        Self {
            of_node,
            count: names.len(),
        }
    }

    fn zone(&self, node: NodeIndex) -> usize {
        self.of_node[node as usize] as usize
    }

    /// Returns whether there are three or more `owners`, all in different zones.
    pub(super) fn are_apart(&self, owners: &[NodeIndex]) -> bool {
        let is_alone = |(position, owner): (usize, &NodeIndex)| {
            let earlier = &owners[..position];
            earlier.iter().all(|other| self.zone(*other) != self.zone(*owner))
        };
        owners.len() >= ZONED_COPIES_MIN && owners.iter().enumerate().all(is_alone)
    }

    /// The number of zones that `nodes` are in.
    pub(super) fn count_among(&self, nodes: impl Iterator<Item = NodeIndex>) -> usize {
        nodes.map(|node| self.zone(node)).collect::<BTreeSet<_>>().len()
    }

    /// Returns the subset of nodes for which `usable` is true.
    pub(super) fn subset(&self, usable: impl Fn(NodeIndex) -> bool) -> Subset {
        let usable: Vec<bool> = (0..self.of_node.len()).map(|node| usable(node as NodeIndex)).collect();
        let mut zone_sizes = vec![0; self.count];
        for (node, _) in usable.iter().enumerate().filter(|(_, usable)| **usable) {
            zone_sizes[self.of_node[node] as usize] += 1;
        }
        Subset { usable, zone_sizes }
    }

    /// Chooses up to `want` nodes of `subset` along `walk`, balanced across zones.
    pub(super) fn spread(
        &self,
        walk: impl Iterator<Item = NodeIndex> + Clone,
        want: usize,
        subset: &Subset,
    ) -> SmallVec<[NodeIndex; OWNERS_MAX]> {
        let mut chosen = SmallVec::new();
        let mut copies: ZoneCounts = smallvec![0; self.count];
        let mut left: ZoneCounts = subset.zone_sizes.iter().copied().collect();
        let mut level = 0;
        let mut rest = walk.clone();
        while chosen.len() < want {
            let Some(lowest) = lowest(&copies, &left) else { break };
            if lowest != level {
                // Restart the walk: nodes that were skipped because their zone had more replicas than others may
                // qualify now.
                level = lowest;
                rest = walk.clone();
            }
            let fits = |&node: &NodeIndex| {
                subset.contains(node) && copies[self.zone(node)] == level && !chosen.contains(&node)
            };
            let Some(node) = rest.find(fits) else { break };
            chosen.push(node);
            copies[self.zone(node)] += 1;
            left[self.zone(node)] -= 1;
        }
        chosen
    }

    /// Replaces each owner that is not `usable` with the first usable non-owner on `walk` whose zone has the fewest
    /// usable owners, choosing a `preferred` node if there is one. An owner without a replacement stays. With
    /// [`Zoning::Keep`], owners [in distinct zones](Self::are_apart) remain so.
    pub(super) fn replace(
        &self,
        owners: &mut Owners,
        zoning: Zoning,
        walk: impl Iterator<Item = NodeIndex> + Clone,
        usable: impl Fn(NodeIndex) -> bool,
        preferred: impl Fn(NodeIndex) -> bool,
    ) {
        let stay_apart = zoning == Zoning::Keep && self.are_apart(owners);
        for place in 0..owners.len() {
            if usable(owners[place]) {
                continue;
            }
            let mut copies: ZoneCounts = smallvec![0; self.count];
            for &owner in owners.iter().filter(|&&owner| usable(owner)) {
                copies[self.zone(owner)] += 1;
            }
            let next = |free: Subset| {
                let level = lowest(&copies, &free.zone_sizes).filter(|level| *level == 0 || !stay_apart)?;
                walk.clone()
                    .find(|&node| free.contains(node) && copies[self.zone(node)] == level)
            };
            let free = |node| usable(node) && !owners.contains(&node);
            let inside = next(self.subset(|node| free(node) && preferred(node)));
            if let Some(node) = inside.or_else(|| next(self.subset(free))) {
                owners.set(place, node);
            }
        }
    }
}

/// A subset of a placement's nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subset {
    usable: Vec<bool>,
    /// The number of selected nodes in each zone.
    zone_sizes: Vec<u32>,
}

impl Subset {
    pub(super) fn contains(&self, node: NodeIndex) -> bool {
        self.usable[node as usize]
    }
}

/// Returns the lowest replica count among the zones that still have nodes left.
fn lowest(copies: &[u32], left: &[u32]) -> Option<u32> {
    copies
        .iter()
        .zip(left)
        .filter(|(_, left)| **left > 0)
        .map(|(copies, _)| *copies)
        .min()
}
