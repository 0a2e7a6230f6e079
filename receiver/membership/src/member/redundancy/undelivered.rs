//! Tells owners how many stale markers they missed. They still count those series, so their limits rise by as many.
//!
//! Hole filling is no substitute: it cannot run during a partition or without a ring, and does not copy markers that
//! stand-ins acknowledged. Where it does copy them, a tenant can exceed its limit by their number for a while.

use crate::member::{
    Membership,
    records::disks::{MissedScope, Undelivered},
};
use futures::future::join_all;
use model::tenant::Tenant;
use proto::peer::{Method, Topic};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use xxhash_rust::xxh3::xxh3_64;

const INTERVAL: Duration = Duration::from_millis(500);

/// A marker is reported for one to two periods. Its series counts for five minutes, and longer if the sender lags.
const PERIOD: Duration = Duration::from_secs(10 * 60);

/// How long a router counts as present after its last message.
const ROUTER_SILENCE_MAX: Duration = Duration::from_secs(15);

/// Counts the markers of the tenants that a report has no room to list.
const ALL_TENANTS: u32 = 0;

/// The most counts of single tenants in a report, and the most routers whose reports a node keeps.
const COUNTS_MAX: usize = 64;
const ROUTERS_MAX: usize = 1024;

/// Asks a member for its report, and whether a router is present.
#[derive(Serialize, Deserialize)]
pub(super) struct Ask;

impl Topic for Ask {
    const NAME: &'static str = "undelivered";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = (Undelivered, bool);
}

/// A router's report. One member publishes it, and an ingester that does not know the ring keeps its own part.
#[derive(Serialize, Deserialize)]
struct Relay {
    process: u64,
    report: Undelivered,
    /// The recipient's address in the router's ring.
    recipient: String,
    is_publisher: bool,
}

impl Topic for Relay {
    const NAME: &'static str = "undelivered-by-router";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = ();
}

fn tenant_key(tenant: &Tenant) -> u32 {
    if tenant.is_all() {
        ALL_TENANTS
    } else {
        MissedScope::key(tenant)
    }
}

fn owner_key(address: &str) -> u32 {
    xxh3_64(address.as_bytes()) as u32
}

fn add(report: &mut Undelivered, owner: u32, tenant: u32, count: u64) {
    let has_room = report.values().map(BTreeMap::len).sum::<usize>() < COUNTS_MAX;
    let counts = report.entry(owner).or_default();
    let is_listed = has_room || counts.contains_key(&tenant);
    let sum = counts.entry(if is_listed { tenant } else { ALL_TENANTS }).or_default();
    *sum = sum.saturating_add(count);
}

/// Returns the most markers of `tenant` that `report` can have for `owner`.
fn count(report: &Undelivered, owner: u32, tenant: &Tenant) -> u64 {
    let counts = report.get(&owner).into_iter();
    let counts = counts.flat_map(|counts| [counts.get(&tenant_key(tenant)), counts.get(&ALL_TENANTS)]);
    counts.flatten().copied().fold(0, u64::saturating_add)
}

/// The reports that this node has apart from the disk records. The times are monotonic.
#[derive(Default)]
pub(super) struct Record {
    /// Its own of the current period and the one before.
    own: [Undelivered; 2],
    period: u64,
    /// Those of routers, by process, and when they arrived.
    relayed: BTreeMap<u64, (Duration, Undelivered)>,
    /// Those that members gave when asked, by address, and when.
    asked: BTreeMap<String, (Duration, Undelivered)>,
}

impl Record {
    fn expire(&mut self, now: Duration) {
        let period = now.as_secs() / PERIOD.as_secs();
        for _ in 0..(period.saturating_sub(self.period)).min(2) {
            self.own = [Undelivered::new(), std::mem::take(&mut self.own[0])];
        }
        self.period = self.period.max(period);
        self.relayed.retain(|_, (at, _)| now < *at + PERIOD);
        self.asked.retain(|_, (at, _)| now < *at + PERIOD);
    }

    fn parts(&self) -> impl Iterator<Item = &Undelivered> {
        self.own.iter().chain(self.relayed.values().map(|(_, report)| report))
    }

    fn report(&self) -> Undelivered {
        let mut report = Undelivered::new();
        for (owner, counts) in self.parts().flatten() {
            counts
                .iter()
                .for_each(|(tenant, count)| add(&mut report, *owner, *tenant, *count));
        }
        report
    }
}

impl Membership {
    fn current_record(&self) -> parking_lot::MutexGuard<'_, Record> {
        let mut record = self.repair.undelivered.lock();
        record.expire(self.monotonic());
        for ((tenant, owner), count) in self.replicator.take_undelivered() {
            add(&mut record.own[0], owner_key(&owner), tenant_key(&tenant), count);
        }
        record
    }

    /// Returns this node's report, and whether a router relays its own through this node.
    pub(super) fn undelivered(&self) -> (Undelivered, bool) {
        let (record, now) = (self.current_record(), self.monotonic());
        let has_router = record.relayed.values().any(|(at, _)| now < *at + ROUTER_SILENCE_MAX);
        (record.report(), has_router)
    }

    /// Keeps the report that a member gave when asked, until its disk record has caught up.
    pub(super) fn learn_undelivered(&self, address: &str, report: Undelivered) {
        let asked = &mut self.repair.undelivered.lock().asked;
        match report.is_empty() {
            true => asked.remove(address),
            false => asked.insert(address.to_owned(), (self.monotonic(), report)),
        };
    }

    /// Returns how many of the tenant's stale markers this node is reported to have missed.
    pub(crate) fn missed_markers(&self, tenant: &Tenant) -> u64 {
        let Some(owner) = self.own_key() else { return 0 };
        let (own, mut others) = {
            let record = self.current_record();
            let own = record.parts().map(|report| count(report, owner, tenant));
            let asked = record.asked.iter();
            let asked = asked.map(|(address, (_, report))| (owner_key(address), count(report, owner, tenant)));
            (own.fold(0, u64::saturating_add), BTreeMap::from_iter(asked))
        };
        // A member that is down cannot withdraw its report.
        let oldest = self.env.clock.now() - 2 * PERIOD.as_millis() as i64;
        let disks = self.gossip.disks.read();
        for (_, disk) in disks.records.iter().filter(|(id, _)| **id != self.gossip.id()) {
            if let Some((_, report)) = disk.repair.undelivered_markers.as_ref().filter(|(at, _)| *at > oldest) {
                let known = others.entry(owner_key(&disk.address)).or_default();
                *known = count(report, owner, tenant).max(*known);
            }
        }
        others.into_values().fold(own, u64::saturating_add)
    }

    fn own_key(&self) -> Option<u32> {
        let (placement, own) = self.replicator.own_placement()?;
        Some(owner_key(&placement.nodes()[usize::from(own)].address))
    }

    pub(crate) fn serve_undelivered(self: &Arc<Self>) {
        self.handlers.serve(self, async |node, Ask| Ok(node.undelivered()));
        self.handlers.serve(self, async |node, relay| {
            node.adopt(relay);
            Ok(())
        });
    }

    fn adopt(&self, mut relay: Relay) {
        let report = if self.copies_and_nodes().1 == 1 {
            let part = relay.report.remove(&owner_key(&relay.recipient));
            Undelivered::from_iter(self.own_key().zip(part))
        } else if relay.is_publisher {
            relay.report
        } else {
            return;
        };
        let mut record = self.current_record();
        if record.relayed.len() < ROUTERS_MAX || record.relayed.contains_key(&relay.process) {
            record.relayed.insert(relay.process, (self.monotonic(), report));
        }
    }

    /// Publishes this node's report in its disk record. A router has none, and relays its report instead.
    pub(super) async fn report_undelivered(&self) {
        let mut publisher = None;
        loop {
            let (report, _) = self.undelivered();
            {
                let published = &mut self.repair.progress.lock().undelivered_markers;
                if published.as_ref().is_none_or(|(_, published)| *published != report) {
                    *published = (!report.is_empty()).then(|| (self.env.clock.now(), report.clone()));
                }
            }
            if self.is_out() {
                publisher = self.relay(&report, publisher).await;
            }
            self.env.clock.sleep(INTERVAL).await;
        }
    }

    /// Sends a router's report to the owners that it names and to `publisher`, or any member if that is `None`. Returns
    /// the member that publishes it.
    async fn relay(&self, report: &Undelivered, publisher: Option<String>) -> Option<String> {
        let reachable = self.replicator.peers().into_iter().filter(|(_, is_up)| *is_up);
        let mut members = Vec::from_iter(reachable.map(|(address, _)| address));
        let publisher = match publisher.filter(|address| members.contains(address)) {
            Some(address) => address,
            None => crate::member::sample(members.clone(), 1, &self.env).pop()?,
        };
        members.retain(|address| *address != publisher && report.contains_key(&owner_key(address)));
        members.push(publisher.clone());
        let send = async |recipient: &String| {
            let relay = Relay {
                process: self.replicator.process(),
                report: report.clone(),
                recipient: recipient.clone(),
                is_publisher: *recipient == publisher,
            };
            self.client.call(recipient, &relay).await.is_ok()
        };
        let is_published = join_all(Vec::from_iter(members.iter().map(send))).await.pop()?;
        is_published.then_some(publisher)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_reported_for_ten_to_twenty_minutes_and_only_to_their_owner_and_tenant() {
        for (missed_at, last_reported) in [(0, 19), (9, 19), (10, 29)] {
            let (tenant, other) = (Tenant::default(), Tenant::new("other").unwrap());
            let mut record = Record::default();
            for minute in 0..40 {
                record.expire(Duration::from_secs(60 * minute));
                if minute == missed_at {
                    add(&mut record.own[0], 1, tenant_key(&tenant), 7);
                }
                let (report, is_reported) = (record.report(), (missed_at..=last_reported).contains(&minute));
                assert_eq!(count(&report, 1, &tenant), if is_reported { 7 } else { 0 });
                assert_eq!((count(&report, 2, &tenant), count(&report, 1, &other)), (0, 0));
            }
        }
    }

    #[test]
    fn a_report_of_many_tenants_is_bounded_and_counts_too_few_for_none() {
        let mut report = Undelivered::new();
        let tenants = Vec::from_iter((0..1000).map(|number| Tenant::new(&format!("t{number}")).unwrap()));
        tenants
            .iter()
            .for_each(|tenant| add(&mut report, 1, tenant_key(tenant), 3));
        assert_eq!(report[&1].len(), COUNTS_MAX + 1);
        assert!(tenants.iter().all(|tenant| count(&report, 1, tenant) >= 3));
    }
}
