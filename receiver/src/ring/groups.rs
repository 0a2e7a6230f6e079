//! Placement by replica groups: the hash ring maps a series to a fixed group of members, which are all its owners.
//!
//! A [`GroupTable`] is derived from the previous one, so that a change of the ring moves few series. Nodes need not
//! agree on the table: each push names the [partners](Partners) that its sender assumes for the recipient.

mod shares;
mod arcs;

use super::{
    circle::Circle,
    owners::{Node, NodeIndex, Owners},
    series_hash::GROUPING_STEPS,
};
use arcs::SLICES;
use cluster::{document::Document, member::MemberId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// Which group stores each part of the hash ring.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupTable {
    /// A hash of the members, zones, weights and replication factor for which the table was made.
    layout: u64,
    groups: Vec<Vec<MemberId>>,
    arcs: Vec<arcs::Arc>,
}

fn hash_of(value: &impl Serialize) -> u64 {
    xxh3_64(&serde_json::to_vec(value).expect("the value has no map"))
}

fn layout_of(document: &Document) -> u64 {
    let members = Vec::from_iter(document.active().map(|member| (member.id, &member.zone, member.weight)));
    hash_of(&(members, document.replication_factor))
}

fn group_size(document: &Document) -> usize {
    document.active().count().min(document.replication_factor as usize)
}

/// Returns how many members a shard of `size` has, or `None` if it is the whole ring.
pub(super) fn shard_members(document: &Document, active: usize, size: Option<u32>) -> Option<usize> {
    let size = size.filter(|size| *size > 0)?.max(document.replication_factor) as usize;
    (size < active).then_some(size)
}

/// Returns a hash that changes when a tenant gains or loses a shard, or when the groups within a shard change.
pub fn sharding_of(document: &Document) -> u64 {
    let active = document.active().count();
    let members = |size| shard_members(document, active, size);
    let by_default = members(document.limits.shard_size);
    let overrides =
        (document.tenants.iter()).filter_map(|(tenant, limits)| Some((tenant, members(Some(limits.shard_size?)))));
    let exceptions = Vec::from_iter(overrides.filter(|(_, size)| *size != by_default));
    let largest = exceptions.iter().map(|(_, size)| *size).fold(by_default, Option::max);
    let has_groups = largest > Some(document.replication_factor as usize);
    hash_of(&(by_default, exceptions, has_groups.then(|| layout_of(document))))
}

impl GroupTable {
    /// Whether the table is valid for the ring as `document` describes it.
    pub fn fits(&self, document: &Document) -> bool {
        let (size, active) = (
            group_size(document),
            BTreeSet::from_iter(document.active().map(|one| one.id)),
        );
        let is_valid = |group: &Vec<MemberId>| {
            group.len() == size && group.is_sorted_by(|a, b| a < b) && group.iter().all(|id| active.contains(id))
        };
        self.layout == layout_of(document) && self.covers_ring() && self.groups.iter().all(is_valid)
    }

    fn covers_ring(&self) -> bool {
        self.arcs.iter().map(|(len, _)| u64::from(*len)).sum::<u64>() == u64::from(SLICES)
            && self
                .arcs
                .iter()
                .all(|(len, group)| *len > 0 && *group < self.groups.len())
            && self.groups.len() <= usize::from(NodeIndex::MAX)
    }

    /// Returns each group's members, and its share of the series.
    pub fn groups(&self) -> impl Iterator<Item = (&[MemberId], f64)> {
        let mut slices = vec![0; self.groups.len()];
        self.arcs.iter().for_each(|(len, group)| slices[*group] += len);
        (self.groups.iter().zip(slices)).map(|(group, slices)| (&group[..], f64::from(slices) / f64::from(SLICES)))
    }

    /// Returns the table for a `shard` of the active members. It depends on no earlier table, so that every node and
    /// reader derives the same table from the document.
    pub(super) fn of_shard(shard: &[NodeIndex], document: &Document) -> Self {
        let members = (0..).zip(document.active()).filter(|(node, _)| shard.contains(node));
        Self::default().adapted(&Document {
            replication_factor: document.replication_factor,
            members: members.map(|(_, member)| member.clone()).collect(),
            ..Document::default()
        })
    }

    /// Returns the table for `document` that differs least from this one. The ring must have an active member.
    fn adapted(&self, document: &Document) -> Self {
        if self.fits(document) {
            return self.clone();
        }
        let ids = Vec::from_iter(document.active().map(|member| member.id));
        let zones = Vec::from_iter(BTreeSet::from_iter(document.active().map(|member| &member.zone)));
        let members = Vec::from_iter(document.active().map(|member| shares::Member {
            zone: zones.partition_point(|zone| **zone < member.zone),
            weight: member.weight,
        }));
        let blank = Self {
            layout: 0,
            groups: vec![Vec::new()],
            arcs: vec![(SLICES, 0)],
        };
        let before = if self.covers_ring() { self } else { &blank };
        let remaining = |group: &[MemberId]| Vec::from_iter(group.iter().filter_map(|id| ids.binary_search(id).ok()));
        let mut by_share = Vec::from_iter(before.groups());
        by_share.sort_by(|a, b| b.1.total_cmp(&a.1));
        let preferred = Vec::from_iter(by_share.into_iter().map(|(group, _)| remaining(group)));
        let groups = shares::choose(&members, group_size(document), &preferred);
        let former = Vec::from_iter(before.groups.iter().map(|group| remaining(group)));
        let mut arcs = arcs::assign(&groups, &former, &before.arcs);
        // A group whose share is less than a slice has no arc.
        let used = Vec::from_iter(BTreeSet::from_iter(arcs.iter().map(|(_, group)| *group)));
        (arcs.iter_mut()).for_each(|(_, group)| *group = used.partition_point(|other| other < group));
        let named = |group: usize| Vec::from_iter(groups[group].0.iter().map(|member| ids[*member]));
        Self {
            layout: layout_of(document),
            groups: used.into_iter().map(named).collect(),
            arcs,
        }
    }
}

/// The members that share a group with one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partners {
    /// The partners, including the member itself.
    pub members: BTreeSet<MemberId>,
    /// A [hash of the ring's sharding](sharding_of), because tenants with a shard have different groups.
    pub sharding: u64,
    /// A hash of `members`, `sharding` and the replication factor. It is the [fencing
    /// token](model::push::Push::push_fenced) of pushes to the member, and is never 0.
    pub token: u64,
}

/// The lookup tables of a [`GroupTable`].
#[derive(Debug, Clone)]
pub(super) struct Groups {
    pub(super) table: GroupTable,
    /// How many of [`GROUPING_STEPS`] equal parts of the series are placed by groups.
    pub(super) step: u8,
    /// The end of each arc, with its group.
    circle: Circle,
    members: Vec<Owners>,
    /// Whether every write quorum must lie within one group.
    pub(super) is_binding: bool,
    /// The partners of each node. Empty unless the groups are binding.
    pub(super) partners: BTreeMap<NodeIndex, Partners>,
}

fn index_of(nodes: &[Node], id: MemberId) -> NodeIndex {
    nodes.partition_point(|node| node.id < Some(id)) as NodeIndex
}

impl Groups {
    /// Adapts `table` to `document`, whose active members are the `nodes`.
    pub(super) fn new(table: &GroupTable, step: u8, document: &Document, nodes: &[Node]) -> Self {
        let (table, sharding) = (table.adapted(document), sharding_of(document));
        let mut sets = BTreeMap::<_, BTreeSet<_>>::new();
        // Groups are not binding if one zone can hold a group's quorum: the loss of that zone and one more member could
        // then leave no group with a quorum.
        let (copies, zones) = (
            document.replication_factor as usize,
            BTreeSet::from_iter(nodes.iter().map(|node| &node.zone)),
        );
        let is_binding = step >= GROUPING_STEPS && copies >= 3 && (zones.len() == 1 || zones.len() >= copies);
        for group in if is_binding { &table.groups[..] } else { &[] } {
            group
                .iter()
                .for_each(|id| sets.entry(index_of(nodes, *id)).or_default().extend(group));
        }
        let partners = |members: BTreeSet<MemberId>| Partners {
            token: hash_of(&(&members, sharding, document.replication_factor)).max(1),
            members,
            sharding,
        };
        let partners = sets.into_iter().map(|(node, members)| (node, partners(members)));
        Self {
            partners: partners.collect(),
            ..Self::of_table(table, (step, is_binding), nodes)
        }
    }

    /// Returns the groups within the `shard` of a ring that has these groups.
    pub(super) fn within(&self, shard: &[NodeIndex], document: &Document, nodes: &[Node]) -> Self {
        Self::of_table(
            GroupTable::of_shard(shard, document),
            (self.step, self.is_binding),
            nodes,
        )
    }

    fn of_table(table: GroupTable, (step, is_binding): (u8, bool), nodes: &[Node]) -> Self {
        let mut end = 0_u64;
        let tokens = table.arcs.iter().map(|(len, group)| {
            end = end.wrapping_add(u64::from(*len).wrapping_mul(u64::MAX / u64::from(SLICES) + 1));
            (end.wrapping_sub(1), *group as NodeIndex)
        });
        let owners = |group: &Vec<MemberId>| Owners::new(&Vec::from_iter(group.iter().map(|id| index_of(nodes, *id))));
        Self {
            circle: Circle::new(tokens),
            members: table.groups.iter().map(owners).collect(),
            partners: BTreeMap::new(),
            table,
            step,
            is_binding,
        }
    }

    /// Returns a hash that changes with the placement.
    pub(super) fn version(&self) -> u64 {
        hash_of(&(&self.table, self.step))
    }

    /// Whether the series with this hash is already placed by replica groups. The hash's high bits choose the group.
    /// Its lowest byte chooses the step at which the series moves, both in this changeover and in the grouping of
    /// histograms.
    #[inline]
    pub(super) fn places(&self, hash: u64) -> bool {
        hash as u8 / GROUPING_STEPS < self.step
    }

    #[inline]
    pub(super) fn group_of(&self, hash: u64) -> usize {
        self.circle.node(self.circle.find(hash)).into()
    }

    /// Returns the members of a series' group, in the same order for all its series.
    #[inline]
    pub(super) fn members_of(&self, hash: u64) -> Owners {
        self.members[self.group_of(hash)]
    }

    /// Returns the members of a series' group, primary first. Each member is the primary for an equal part of the
    /// group's series.
    #[inline]
    pub(super) fn owners(&self, hash: u64) -> Owners {
        let mut owners = self.members_of(hash);
        owners.swap_first((usize::from((hash >> 8) as u8) * owners.len()) >> 8);
        owners
    }

    /// Returns the other groups, in the order in which they stand in for the group of a series. The order depends on
    /// the hash, so the series of one group spread over all other groups.
    pub(super) fn others(&self, hash: u64) -> impl Iterator<Item = Owners> + Clone {
        let (own, count) = (self.group_of(hash), self.members.len() - 1);
        let first = (hash >> 16) as u16 as usize;
        (0..count).map(move |turn| self.members[(own + 1 + (first + turn) % count) % (count + 1)])
    }
}

#[cfg(test)]
mod tests;
