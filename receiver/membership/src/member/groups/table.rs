//! When a consensus ring changes over to replica groups, and which table it uses.
//!
//! Each node adapts its table to a new document at once. Nodes that have seen different documents may get different
//! results, so the Raft leader publishes its table in its disk record, and all nodes adopt that table.

use crate::member::{
    Membership,
    records::disks::{GroupRecord, Records},
    tenants::grouping::step_at,
};
use cluster::document::Document;
use model::time::Timestamp;
use receiver::ring::{Placement, groups::GroupTable};

/// Returns the published tables, each with the epoch at which it was made.
fn published(records: &Records) -> impl Iterator<Item = &(u64, GroupTable)> {
    records.values().filter_map(|disk| disk.groups.as_ref()?.table.as_ref())
}

impl Membership {
    fn groups_since(&self) -> Option<Timestamp> {
        let is_founding = self.is_founding();
        let records = &self.gossip.disks.read().records;
        let published = records.values().filter_map(|disk| Some(disk.groups.as_ref()?.since));
        published.min().or(is_founding.then_some(Timestamp::MIN))
    }

    /// Returns the table to adapt to `document` and the step of the changeover, once that has begun.
    pub(crate) fn replica_groups(&self, document: &Document) -> Option<(GroupTable, u8)> {
        let step = step_at(self.groups_since()?, self.env.clock.now());
        let placement = self.replicator.placement();
        let own = placement.as_deref().and_then(Placement::group_table);
        let records = &self.gossip.disks.read().records;
        let newest = published(records).max().map(|(_, table)| table);
        let table = newest
            .filter(|table| table.fits(document))
            .or(own.map(|(table, _)| table));
        Some((table.or(newest).cloned().unwrap_or_default(), step))
    }

    /// Whether the placement of `document` must be rebuilt, because the changeover has advanced a step or the leader
    /// has published a different table.
    pub(crate) fn has_outdated_groups(&self, document: &Document) -> bool {
        let placement = self.replicator.placement().filter(|of| !of.nodes().is_empty());
        let wanted = self.replica_groups(document);
        placement.is_some_and(|placement| {
            placement.epoch() == document.epoch
                && placement.group_table() != wanted.as_ref().map(|(table, step)| (table, *step))
        })
    }

    /// Returns what this member's disk record says about replica groups, except for its promise.
    pub(crate) fn groups_to_publish(&self) -> Option<GroupRecord> {
        let since = self.groups_since().or_else(|| self.changeover_start())?;
        let is_leader = (self.group.as_ref()).is_some_and(|group| group.status().leader == Some(group.id()));
        let own = self.gossip.own().and_then(|disk| disk.groups?.table);
        let newest = published(&self.gossip.disks.read().records).max().cloned();
        let placement = self.replicator.placement();
        let made = placement.as_deref().filter(|_| is_leader).and_then(|placement| {
            let (epoch, (table, _)) = (placement.epoch(), placement.group_table()?);
            let is_new = newest
                .as_ref()
                .is_none_or(|(made_at, other)| *made_at < epoch && other != table);
            is_new.then(|| (epoch, table.clone()))
        });
        let table = made.or(if own == newest { own } else { None });
        Some(GroupRecord {
            since,
            table,
            promise: None,
        })
    }
}
