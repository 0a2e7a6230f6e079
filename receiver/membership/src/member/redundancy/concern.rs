//! Decides whether a report of missed copies concerns this member, so that a restart or an outage makes only those
//! members upload their heads that share a tenant with it.

use crate::member::{
    Membership,
    records::disks::{MissedScope, Records},
};
use model::{select::SelectTenants as _, tenant::Tenant};
use receiver::ring::{Node, Placement};
use std::collections::BTreeMap;

/// For each disk, its latest report that a task has dealt with.
pub(super) type Handled = BTreeMap<u64, i64>;

/// Returns whether a member that holds `tenants` may share series with the node that `is_node` selects.
fn shares(placement: &Placement, tenants: &[Tenant], is_node: impl Fn(&Node) -> bool) -> bool {
    (tenants.iter()).any(|tenant| !placement.outside_shard(tenant).into_iter().any(&is_node))
}

fn is_concerned(records: &Records, handled: &Handled, placement: &Placement, tenants: &[Tenant]) -> bool {
    let mut news = (records.iter()).filter(|(id, disk)| disk.report().is_some_and(|at| handled.get(id) != Some(&at)));
    news.any(|(_, disk)| {
        // Nobody knows for certain what a lost disk held.
        let Some(scope) = disk.repair.scope.as_ref().filter(|_| disk.missing_since.is_none()) else {
            return true;
        };
        let is_reporter = |node: &Node| node.id.is_some_and(|id| disk.member.parse().ok() == Some(id));
        let was_away = |epoch| epoch != placement.epoch() || shares(placement, tenants, is_reporter);
        tenants
            .iter()
            .any(|tenant| scope.tenants.contains(&MissedScope::key(tenant)))
            || scope.stopped_at_epoch.is_some_and(was_away)
    })
}

impl Membership {
    /// Returns the current reports, and whether any that is not `handled` concerns samples on this member.
    pub(super) fn new_reports(&self, handled: &Handled) -> (Handled, bool) {
        let placement = self.replicator.placement().filter(|_| self.ingester.is_ready());
        let tenants = self.ingester.tenants();
        let records = &self.gossip.disks.read().records;
        let reports = records.iter().filter_map(|(id, disk)| Some((*id, disk.report()?)));
        (
            reports.collect(),
            placement.is_none_or(|placement| is_concerned(records, handled, &placement, &tenants)),
        )
    }

    /// Returns the current reports of writes that any member may have missed.
    pub(super) fn reports_for_all(&self) -> Handled {
        let records = &self.gossip.disks.read().records;
        (records
            .iter()
            .filter_map(|(id, disk)| Some((*id, disk.report_for_all()?))))
        .collect()
    }

    /// Returns how many of the members that may share series with this one are unreachable, and whether that is at
    /// least half of them.
    pub(super) fn unreachable_partners(&self) -> (usize, bool) {
        let Some(placement) = self.replicator.placement().filter(|_| self.unreachable_count() > 0) else {
            return (0, false);
        };
        let (tenants, mut partners) = (self.ingester.tenants(), self.replicator.peers());
        partners.retain(|(address, _)| shares(&placement, &tenants, |node| node.address == *address));
        let away = partners.iter().filter(|(_, is_up)| !is_up).count();
        (away, away > 0 && 2 * away >= partners.len())
    }
}
