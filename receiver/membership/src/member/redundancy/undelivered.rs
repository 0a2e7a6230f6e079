//! Tells owners how many stale markers they missed. They still count those series, so their limits rise by as many.
//!
//! Hole filling is no substitute: it cannot run during a partition or without a ring, and does not copy markers that
//! stand-ins acknowledged. Where it does copy them, a tenant can exceed its limit by their number for a while.

use crate::member::{
    Membership,
    records::disks::{MissedScope, Undelivered},
};
use futures::future::join_all;
use model::{tenant::Tenant, time::Timestamp};
use proto::peer::{Method, Topic};
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};
use xxhash_rust::xxh3::xxh3_64;

const INTERVAL: Duration = Duration::from_millis(500);

/// A marker is reported for one to two periods, and its owner remembers it for another. Its series counts for five
/// minutes, and longer if the sender lags.
const PERIOD: Duration = Duration::from_secs(5 * 60);

/// How long a router counts as present after its last message.
const ROUTER_SILENCE_MAX: Duration = Duration::from_secs(15);

/// Has the largest count among the tenants that a report has no room to list.
const OTHER_TENANTS: u32 = 0;

/// The most counts that a report lists, and that a node keeps of its own in one period.
const LISTED_MAX: usize = 256;
const COUNTS_MAX: usize = 65_536;

/// The most processes whose reports a node keeps.
const PROCESSES_MAX: usize = 4096;

/// Reports by the id of their process.
type Reports = BTreeMap<u64, Undelivered>;

/// Asks a member for the reports that it publishes, and whether a router is present.
#[derive(Serialize, Deserialize)]
pub(super) struct Ask;

impl Topic for Ask {
    const NAME: &'static str = "undelivered";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = (Reports, bool);
}

/// A router's report. One member publishes it, but an ingester that does not know the ring must be told directly.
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
        OTHER_TENANTS
    } else {
        MissedScope::key(tenant)
    }
}

fn owner_key(name: &str) -> u32 {
    xxh3_64(name.as_bytes()) as u32
}

/// What one process has reported about this node.
struct Missed {
    seen: Duration,
    at: Timestamp,
    by_tenant: BTreeMap<u32, u64>,
}

/// The markers that this node could not deliver, and those that it missed. Durations are monotonic times.
#[derive(Default)]
pub(super) struct Record {
    /// Its own counts by owner and tenant, in the current period and the one before.
    counts: [BTreeMap<(u32, u32), u64>; 2],
    period: u64,
    own: Undelivered,
    /// The reports that it publishes for routers and its earlier processes, and when they arrived.
    relayed: BTreeMap<u64, (Duration, Undelivered)>,
    /// By process, so that a node's restart does not erase what it reported.
    missed: BTreeMap<u64, Missed>,
}

impl Record {
    /// Adds counts by owner and tenant, and forgets what has expired.
    fn update(&mut self, new: Vec<((u32, u32), u64)>, now: Duration, at: Timestamp) {
        self.relayed.retain(|_, (arrived, _)| now < *arrived + PERIOD);
        self.missed.retain(|_, missed| now < missed.seen + PERIOD);
        let ended = (now.as_secs() / PERIOD.as_secs()).saturating_sub(self.period);
        self.period += ended;
        for _ in 0..ended.min(2) {
            self.counts = [BTreeMap::new(), std::mem::take(&mut self.counts[0])];
        }
        if ended == 0 && new.is_empty() {
            return;
        }
        for (key, count) in new {
            let has_room = self.counts[0].len() < COUNTS_MAX || self.counts[0].contains_key(&key);
            *self.counts[0]
                .entry(if has_room { key } else { (key.0, OTHER_TENANTS) })
                .or_default() += count;
        }
        let mut sums = self.counts[0].clone();
        (self.counts[1].iter()).for_each(|(key, count)| *sums.entry(*key).or_default() += count);
        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, count)| Reverse(*count));
        self.own = Undelivered {
            at: at.max(self.own.at + 1),
            counts: BTreeMap::new(),
        };
        for (rank, ((owner, tenant), count)) in sums.into_iter().enumerate() {
            let tenant = if rank < LISTED_MAX { tenant } else { OTHER_TENANTS };
            self.own.counts.entry(owner).or_default().entry(tenant).or_insert(count);
        }
    }

    /// Remembers what a report says about `owner`, which is this node.
    fn learn(&mut self, process: u64, report: &Undelivered, owner: u32, now: Duration) {
        let is_wanted = match self.missed.get(&process) {
            Some(known) => known.at <= report.at,
            None => self.missed.len() < PROCESSES_MAX,
        };
        if let Some(by_tenant) = report.counts.get(&owner).filter(|_| is_wanted).cloned() {
            let (seen, at) = (now, report.at);
            self.missed.insert(process, Missed { seen, at, by_tenant });
        }
    }

    fn missed(&self, tenant: &Tenant) -> u64 {
        let reports = self.missed.values().map(|missed| &missed.by_tenant);
        let counts = reports.filter_map(|counts| counts.get(&tenant_key(tenant)).max(counts.get(&OTHER_TENANTS)));
        counts.copied().fold(0, u64::saturating_add)
    }
}

impl Membership {
    /// Returns the reports that this node publishes, and whether a router reports through it.
    pub(super) fn undelivered(&self) -> (Reports, bool) {
        let new = self.replicator.take_undelivered().into_iter();
        let new = new.map(|((tenant, owner), count)| ((owner_key(&owner), tenant_key(&tenant)), count));
        let (new, now, mut record) = (new.collect(), self.monotonic(), self.repair.undelivered.lock());
        record.update(new, now, self.env.clock.now());
        let relayed = record.relayed.iter().map(|(process, (_, report))| (*process, report));
        let all = relayed.chain([(self.replicator.process(), &record.own)]);
        let all = all.filter(|(_, report)| !report.counts.is_empty());
        let has_router = record.relayed.values().any(|(at, _)| now < *at + ROUTER_SILENCE_MAX);
        (
            all.map(|(process, report)| (process, report.clone())).collect(),
            has_router,
        )
    }

    /// Remembers what `reports` say about this node.
    pub(super) fn learn_undelivered<'a>(&self, reports: impl IntoIterator<Item = (&'a u64, &'a Undelivered)>) {
        let Some((placement, own)) = self.replicator.own_placement() else {
            return;
        };
        let (owner, now) = (owner_key(&placement.nodes()[usize::from(own)].name()), self.monotonic());
        let mut record = self.repair.undelivered.lock();
        (reports.into_iter()).for_each(|(process, report)| record.learn(*process, report, owner, now));
    }

    /// Returns how many of the tenant's stale markers this node is reported to have missed.
    pub(crate) fn missed_markers(&self, tenant: &Tenant) -> u64 {
        let mut record = self.repair.undelivered.lock();
        // A standalone node runs no loop that would do this.
        (record.missed).retain(|_, missed| self.monotonic() < missed.seen + PERIOD);
        record.missed(tenant)
    }

    /// Serves reports, including those that this node published before it restarted.
    pub(crate) fn serve_undelivered(self: &Arc<Self>) {
        let (now, oldest) = (self.monotonic(), self.env.clock.now() - PERIOD.as_millis() as i64);
        let saved = self
            .gossip
            .own()
            .into_iter()
            .flat_map(|disk| disk.repair.undelivered_markers);
        let recent = saved.filter(|(_, report)| report.at > oldest);
        self.repair.undelivered.lock().relayed = recent.map(|(process, report)| (process, (now, report))).collect();
        self.handlers.serve(self, async |node, Ask| Ok(node.undelivered()));
        self.handlers.serve(self, async |node, relay: Relay| {
            let (now, mut record) = (node.monotonic(), node.repair.undelivered.lock());
            record.learn(relay.process, &relay.report, owner_key(&relay.recipient), now);
            let has_room = record.relayed.len() < PROCESSES_MAX || record.relayed.contains_key(&relay.process);
            if relay.is_publisher && has_room && node.has_ring() {
                record.relayed.insert(relay.process, (now, relay.report));
            }
            Ok(())
        });
    }

    /// Publishes reports in this node's disk record, and reads those of the others. A router has no disk record, and
    /// relays its report instead.
    pub(super) async fn report_undelivered(&self) {
        let mut publisher = None;
        loop {
            let (mut reports, _) = self.undelivered();
            self.repair.progress.lock().undelivered_markers.clone_from(&reports);
            {
                // A member that is down cannot withdraw its reports.
                let oldest = self.env.clock.now() - 2 * PERIOD.as_millis() as i64;
                let disks = self.gossip.disks.read();
                let published = disks.records.values().flat_map(|disk| &disk.repair.undelivered_markers);
                self.learn_undelivered(published.filter(|(_, report)| report.at > oldest).chain(&reports));
            }
            if self.is_out() {
                let own = reports.remove(&self.replicator.process()).unwrap_or_default();
                publisher = self.relay(&own, publisher).await;
            }
            self.env.clock.sleep(INTERVAL).await;
        }
    }

    /// Sends a router's report to the owners that it names by address, and to `publisher`, or any member if that is `None`. Returns
    /// the member that publishes it.
    async fn relay(&self, report: &Undelivered, publisher: Option<String>) -> Option<String> {
        let reachable = self.replicator.peers().into_iter().filter(|(_, is_up)| *is_up);
        let mut members = Vec::from_iter(reachable.map(|(address, _)| address));
        let publisher = match publisher.filter(|address| members.contains(address)) {
            Some(address) => address,
            None => crate::member::sample(members.clone(), 1, &self.env).pop()?,
        };
        members.retain(|address| *address != publisher && report.counts.contains_key(&owner_key(address)));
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

    const OWNER: u32 = 1;

    #[test]
    fn an_owner_counts_markers_for_ten_to_fifteen_minutes_and_five_after_their_reporter_restarted() {
        for (missed_at, restarted_at, last_counted) in [(0, 99, 13), (4, 99, 13), (5, 99, 18), (0, 2, 5)] {
            let (tenant, other) = (Tenant::default(), Tenant::new("other").unwrap());
            let [mut reporter, mut owner, mut bystander] = [(); 3].map(|()| Record::default());
            for minute in 0..30 {
                let now = Duration::from_secs(60 * minute);
                if minute == restarted_at {
                    reporter = Record::default();
                }
                let new = Vec::from_iter((minute == missed_at).then(|| ((OWNER, tenant_key(&tenant)), 7)));
                reporter.update(new, now, 0);
                for (record, key) in [(&mut owner, OWNER), (&mut bystander, OWNER + 1)] {
                    record.update(Vec::new(), now, 0);
                    record.learn(u64::from(minute >= restarted_at), &reporter.own, key, now);
                }
                let expected = if (missed_at..=last_counted).contains(&minute) {
                    7
                } else {
                    0
                };
                let counted = [owner.missed(&tenant), owner.missed(&other), bystander.missed(&tenant)];
                assert_eq!(counted, [expected, 0, 0], "{missed_at} {minute}");
            }
        }
    }

    #[test]
    fn a_report_of_many_tenants_lists_the_largest_and_bounds_the_others_by_the_next() {
        let tenants = Vec::from_iter((1..=1000).map(|count| (Tenant::new(&format!("t{count}")).unwrap(), count)));
        let (mut reporter, mut owner) = (Record::default(), Record::default());
        let new = tenants
            .iter()
            .map(|(tenant, count)| ((OWNER, tenant_key(tenant)), *count));
        reporter.update(new.collect(), Duration::ZERO, 0);
        assert_eq!(reporter.own.counts[&OWNER].len(), LISTED_MAX + 1);
        owner.learn(0, &reporter.own, OWNER, Duration::ZERO);
        for (tenant, count) in tenants {
            assert_eq!(owner.missed(&tenant), count.max(1000 - LISTED_MAX as u64));
        }
    }
}
