//! Decides whether a report of missed copies concerns this member. After a member's restart or outage, only the members
//! that share a replica group or a shard with it upload their heads.

use crate::member::{
    Membership,
    records::disks::{GroupPromise, MissedScope, Records},
};
use cluster::member::MemberId;
use model::{select::SelectTenants as _, tenant::Tenant, time::Timestamp};
use receiver::ring::{Node, Placement, groups::sharding_of};
use std::collections::{BTreeMap, BTreeSet};

/// For each disk, its latest report that a task has dealt with.
pub(super) type Handled = BTreeMap<u64, i64>;

/// Returns whether a member that holds `tenants` may share series with the node that `is_node` selects.
fn shares(placement: &Placement, tenants: &[Tenant], is_node: impl Fn(&Node) -> bool) -> bool {
    (tenants.iter()).any(|tenant| !placement.outside_shard(tenant).into_iter().any(&is_node))
}

/// Returns the members that hold the other copies of all samples that this member has not uploaded, or `None` if its
/// `promise` does not guarantee such a set.
fn partners<'a>(
    promise: &'a GroupPromise,
    placement: &Placement,
    tenants: &[Tenant],
) -> Option<&'a BTreeSet<MemberId>> {
    let Placement::Document(ring) = placement else {
        return None;
    };
    let has_shard = |tenant: &Tenant| ring.document().limits_of(tenant).shard_size > Some(0);
    let applies = promise.partners.sharding == sharding_of(ring.document()) && !tenants.iter().any(has_shard);
    (applies && (promise.since == Timestamp::MIN || promise.is_uploaded)).then_some(&promise.partners.members)
}

fn is_concerned(
    records: &Records,
    handled: &Handled,
    (placement, partners): (&Placement, Option<&BTreeSet<MemberId>>),
    tenants: &[Tenant],
) -> bool {
    let mut news = (records.iter()).filter(|(id, disk)| disk.report().is_some_and(|at| handled.get(id) != Some(&at)));
    news.any(|(_, disk)| {
        // The contents of a lost disk are not known for certain, so its loss concerns every member.
        let Some(scope) = disk.repair.scope.as_ref().filter(|_| disk.missing_since.is_none()) else {
            return true;
        };
        let reporter: Option<MemberId> = disk.member.parse().ok();
        let is_reporter = |node: &Node| node.id.is_some() && node.id == reporter;
        let is_partner = partners
            .zip(reporter)
            .is_none_or(|(own, reporter)| own.contains(&reporter));
        let was_away = |epoch| epoch != placement.epoch() || (is_partner && shares(placement, tenants, is_reporter));
        let has_tenant = tenants
            .iter()
            .any(|tenant| scope.tenants.contains(&MissedScope::key(tenant)));
        let has_partner = (partners.zip(scope.members.as_ref())).is_none_or(|(own, missed)| !own.is_disjoint(missed));
        (has_tenant && has_partner) || scope.stopped_at_epoch.is_some_and(was_away)
    })
}

impl Membership {
    /// Returns the current reports, and whether any that is not `handled` concerns samples on this member.
    pub(super) fn new_reports(&self, handled: &Handled) -> (Handled, bool) {
        let placement = self.replicator.placement().filter(|_| self.ingester.is_ready());
        let (tenants, own) = (self.ingester.tenants(), self.gossip.own().unwrap_or_default());
        let records = &self.gossip.disks.read().records;
        let reports = records.iter().filter_map(|(id, disk)| Some((*id, disk.report()?)));
        (
            reports.collect(),
            placement.is_none_or(|placement| {
                let partners = own
                    .group_promise()
                    .and_then(|promise| partners(promise, &placement, &tenants));
                is_concerned(records, handled, (&placement, partners), &tenants)
            }),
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

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::document::Document;
    use receiver::ring::placement::Ring;

    #[test]
    fn missed_writes_concern_only_the_partners_of_the_members_that_lack_them() {
        let ids = |numbers: &[u64]| BTreeSet::from_iter(numbers.iter().filter_map(|number| MemberId::new(*number)));
        let (placement, tenants) = (Placement::Document(Ring::new(Document::default())), [Tenant::default()]);
        let is_concerned = |reports: &[Option<&[u64]>], partners: Option<&[u64]>| {
            let add =
                |scope: MissedScope, missed: &Option<&[u64]>| scope.with(&tenants.clone().into(), missed.map(ids));
            let mut records = Records::new();
            let report = &mut records.entry(1).or_default().repair;
            (report.missed_at, report.scope) = (Some(1), reports.iter().try_fold(MissedScope::default(), add));
            is_concerned(
                &records,
                &Handled::new(),
                (&placement, partners.map(ids).as_ref()),
                &tenants,
            )
        };
        assert!(!is_concerned(&[Some(&[4]), Some(&[7])], Some(&[1, 2, 3])));
        assert!(is_concerned(&[Some(&[2]), Some(&[7])], Some(&[1, 2, 3])));
        assert!(is_concerned(&[None, Some(&[7])], Some(&[1, 2, 3])));
        assert!(is_concerned(&[Some(&[4])], None));
    }
}
