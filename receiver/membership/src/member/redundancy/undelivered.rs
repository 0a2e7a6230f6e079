//! Tells all members which writes this node could not deliver, until their owners can have fetched them. Those owners
//! may lack stale markers, and then [refuse](super::refusals) series that fit a limit.

use crate::member::{
    Membership,
    records::disks::{MissedScope, Undelivered},
};
use model::tenant::Tenant;
use proto::peer::{Method, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

const INTERVAL: Duration = Duration::from_millis(500);

/// How long owners take to fetch missed writes once they are reachable.
const FILLED_AFTER: Duration = Duration::from_secs(15);

/// After this long, a series no longer counts against a limit even without its stale marker.
pub(super) const IRRELEVANT_AFTER: Duration = Duration::from_secs(5 * 60 + 15);

const MINUTE_MS: i64 = 60_000;

/// Stands for all tenants or all owners.
const ALL: u32 = 0;

/// Among the owners, shows that the ring has a router, which members cannot ask for its report.
const ROUTER: u32 = 1;

/// A longer list is reported as [`ALL`].
const KEYS_MAX: usize = 64;

/// Asks a member for its report. A router sends its own, which the member publishes for it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Exchange(Undelivered);

impl Topic for Exchange {
    const NAME: &'static str = "undelivered";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = Undelivered;
}

fn tenant_key(tenant: &Tenant) -> u32 {
    if tenant.is_all() { ALL } else { MissedScope::key(tenant) }
}

fn owner_key(address: &str) -> u32 {
    xxh3_64(address.as_bytes()) as u32
}

impl Undelivered {
    /// Returns whether the owner at `address` may lack a write of `tenant`.
    pub(super) fn includes(&self, tenant: &Tenant, address: &str) -> bool {
        let has = |keys: &BTreeSet<u32>, key| keys.contains(&key) || keys.contains(&ALL);
        has(&self.tenants, tenant_key(tenant)) && has(&self.owners, owner_key(address))
    }

    pub(super) fn has_router(&self) -> bool {
        self.owners.contains(&ROUTER)
    }
}

/// The time of the latest undelivered write, by tenant and by owner.
#[derive(Default)]
pub(super) struct Record {
    tenants: BTreeMap<u32, Duration>,
    owners: BTreeMap<u32, Duration>,
    /// When another owner was last unreachable.
    cut_off_at: Duration,
}

impl Record {
    fn note(&mut self, writes: Undelivered, now: Duration) {
        for (times, keys) in [(&mut self.tenants, writes.tenants), (&mut self.owners, writes.owners)] {
            for key in keys {
                let has_room = times.len() < KEYS_MAX || key == ROUTER || times.contains_key(&key);
                times.insert(if has_room { key } else { ALL }, now);
            }
        }
    }

    fn report(&mut self, is_cut_off: bool, now: Duration) -> Undelivered {
        if is_cut_off {
            self.cut_off_at = now;
        }
        let [tenants, owners] = [&mut self.tenants, &mut self.owners].map(|times| {
            times.retain(|_, at| now < self.cut_off_at.max(*at) + FILLED_AFTER && now < *at + IRRELEVANT_AFTER);
            times.keys().copied().collect()
        });
        Undelivered { tenants, owners }
    }
}

impl Membership {
    /// Records that the last run may have left writes undelivered; of any tenant if `scope` is `None`.
    pub(super) fn note_undelivered_before_start(&self, scope: Option<&MissedScope>) {
        let tenants = scope.map_or_else(|| [ALL].into(), |scope| scope.tenants.clone());
        if !tenants.is_empty() {
            let owners = [ALL].into();
            (self.repair.undelivered.lock()).note(Undelivered { tenants, owners }, self.monotonic());
        }
    }

    /// Returns this node's report as of now.
    pub(super) fn undelivered(&self) -> Undelivered {
        let (is_cut_off, now) = (self.unreachable_count() > 0, self.monotonic());
        let mut record = self.repair.undelivered.lock();
        let (tenants, owners) = self.replicator.take_undelivered();
        let tenants = tenants.iter().map(tenant_key).collect();
        let owners = owners.iter().map(|address| owner_key(address)).collect();
        record.note(Undelivered { tenants, owners }, now);
        record.report(is_cut_off, now)
    }

    pub(crate) fn exchange_undelivered(&self, Exchange(writes): Exchange) -> Undelivered {
        self.repair.undelivered.lock().note(writes, self.monotonic());
        self.undelivered()
    }

    /// Publishes this node's report in its disk record. A router has none, and uses that of a member.
    pub(super) async fn report_undelivered(&self) {
        let mut turn = 0;
        loop {
            let mut report = self.undelivered();
            {
                let mut progress = self.repair.progress.lock();
                progress.undelivered_writes.clone_from(&report);
                progress.undelivered_minute = (!report.tenants.is_empty()).then(|| self.env.clock.now() / MINUTE_MS);
            }
            let members = Vec::from_iter(self.is_out().then(|| self.peer_addresses()).into_iter().flatten());
            if self.copies_and_nodes().0 > 1 && !members.is_empty() {
                report.owners.insert(ROUTER);
                let member = &members[turn % members.len()];
                turn += usize::from(self.client.call(member, &Exchange(report)).await.is_err());
            }
            self.env.clock.sleep(INTERVAL).await;
        }
    }

    /// Returns whether any report says that the owner at `address` may lack a write of `tenant`.
    pub(super) fn is_reported_undelivered(&self, tenant: &Tenant, address: &str) -> bool {
        if self.undelivered().includes(tenant, address) {
            return true;
        }
        let oldest = (self.env.clock.now() - IRRELEVANT_AFTER.as_millis() as i64) / MINUTE_MS;
        let disks = self.gossip.disks.read();
        let mut reports = disks.records.values().map(|disk| &disk.repair);
        reports.any(|one| one.undelivered_minute >= Some(oldest) && one.undelivered_writes.includes(tenant, address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes(tenant: &Tenant, owner: &str) -> Undelivered {
        Undelivered {
            tenants: [tenant_key(tenant)].into(),
            owners: [owner_key(owner)].into(),
        }
    }

    #[test]
    fn a_report_lasts_through_a_partition_but_not_beyond_its_series() {
        for (healed_at, last_reported) in [(0, 14), (100, 114), (900, 314)] {
            let mut record = Record::default();
            record.note(writes(&Tenant::default(), "a:1"), Duration::ZERO);
            for second in 0..400 {
                let report = record.report(second <= healed_at, Duration::from_secs(second));
                assert_eq!(report.includes(&Tenant::default(), "a:1"), second <= last_reported);
                assert!(!report.includes(&Tenant::default(), "b:1"));
                assert!(!report.includes(&Tenant::new("other").unwrap(), "a:1"));
            }
        }
    }

    #[test]
    fn a_report_of_many_tenants_is_bounded_and_includes_all_but_no_other_owner() {
        let mut record = Record::default();
        let tenants = Vec::from_iter((0..1000).map(|number| Tenant::new(&format!("t{number}")).unwrap()));
        for tenant in &tenants {
            record.note(writes(tenant, "a:1"), Duration::ZERO);
        }
        let report = record.report(false, Duration::ZERO);
        assert_eq!(report.tenants.len(), KEYS_MAX + 1);
        assert!(
            tenants
                .iter()
                .all(|tenant| report.includes(tenant, "a:1") && !report.includes(tenant, "b:1"))
        );
    }
}
