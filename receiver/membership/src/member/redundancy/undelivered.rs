//! Tells all members which tenants' writes this one could not deliver, until the owners can have fetched them. Those
//! owners may lack stale markers, and then refuse series that fit a limit.

use crate::member::{Membership, records::disks::MissedScope};
use model::tenant::Tenant;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long owners take to fetch missed writes once they are reachable.
const FILLED_AFTER: Duration = Duration::from_secs(15);

/// After this long, a series no longer counts against a limit even without its stale marker.
const IRRELEVANT_AFTER: Duration = Duration::from_secs(5 * 60 + 15);

#[derive(Default)]
pub(super) struct Undelivered {
    /// The time of the latest missed write, by the [key](MissedScope::key) of its tenant.
    missed_at: BTreeMap<u32, Duration>,
    /// When another owner was last unreachable.
    cut_off_at: Duration,
}

fn all_tenants() -> BTreeSet<u32> {
    [MissedScope::key(&Tenant::all())].into()
}

impl Undelivered {
    /// Records missed writes; of any tenant if `scope` is `None`.
    pub(super) fn note(&mut self, scope: Option<MissedScope>, now: Duration) {
        let keys = scope.map_or_else(all_tenants, |scope| scope.tenants);
        self.missed_at.extend(keys.into_iter().map(|key| (key, now)));
    }

    fn current(&mut self, is_cut_off: bool, now: Duration) -> BTreeSet<u32> {
        if is_cut_off {
            self.cut_off_at = now;
        }
        (self.missed_at).retain(|_, at| now < self.cut_off_at.max(*at) + FILLED_AFTER && now < *at + IRRELEVANT_AFTER);
        match self.missed_at.len() > MissedScope::TENANTS_MAX {
            true => all_tenants(),
            false => self.missed_at.keys().copied().collect(),
        }
    }
}

impl Membership {
    /// Publishes this member's report, and gives the replicator those of all members.
    pub(super) fn exchange_undelivered(&self, own: &mut Undelivered) {
        let mut keys = own.current(self.unreachable_count() > 0, self.monotonic());
        self.repair.progress.lock().undelivered.clone_from(&keys);
        // A member that is gone cannot withdraw its report.
        let oldest = self.env.clock.now() - IRRELEVANT_AFTER.as_millis() as i64;
        for disk in self.gossip.disks.read().records.values() {
            if disk.repair.missed_at > Some(oldest) {
                keys.extend(&disk.repair.undelivered);
            }
        }
        let is_all = keys.is_superset(&all_tenants());
        (self.replicator).set_undelivered(move |tenant| is_all || keys.contains(&MissedScope::key(tenant)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_lasts_through_a_partition_but_not_beyond_its_series() {
        for (healed_at, last_reported) in [(0, 14), (100, 114), (900, 314)] {
            let (mut own, scope) = (
                Undelivered::default(),
                MissedScope::default().with(&[Tenant::default()].into()),
            );
            own.note(scope.clone(), Duration::ZERO);
            for second in 0..400 {
                let expected = scope.clone().filter(|_| second <= last_reported).unwrap_or_default();
                assert_eq!(
                    own.current(second <= healed_at, Duration::from_secs(second)),
                    expected.tenants
                );
            }
        }
    }
}
