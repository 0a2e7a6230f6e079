//! Reports the stale markers that this node could not deliver, for as long as their owners may lack them. Those owners
//! count series that have ended, and may [refuse](super::refusals) others that fit a limit.

use crate::member::{
    Membership,
    records::disks::{MissedScope, Undelivered},
};
use futures::future::join_all;
use model::tenant::Tenant;
use proto::peer::{Method, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

const INTERVAL: Duration = Duration::from_millis(500);

/// How long owners take to fill holes once all are reachable.
const FILLED_AFTER: Duration = Duration::from_secs(15);

/// After this long, a series no longer counts against a limit even without its stale marker.
const IRRELEVANT_AFTER: Duration = Duration::from_secs(5 * 60 + 15);

const MINUTE_MS: i64 = 60_000;

/// Stands for all tenants or all owners.
const ALL: u32 = 0;

/// Further tenants or owners are reported as [`ALL`].
const KEYS_MAX: usize = 64;

/// Asks a member for its report, and whether a router has been in touch.
#[derive(Serialize, Deserialize)]
pub(super) struct Ask;

impl Topic for Ask {
    const NAME: &'static str = "undelivered";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = (Undelivered, bool);
}

/// A router's report, which the recipient adopts.
#[derive(Serialize, Deserialize)]
struct Relay {
    report: Undelivered,
    /// The recipient's address in the router's ring.
    recipient: String,
    /// Whether the report has grown since the last one.
    is_new: bool,
}

impl Topic for Relay {
    const NAME: &'static str = "undelivered-by-router";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = ();
}

fn tenant_key(tenant: &Tenant) -> u32 {
    if tenant.is_all() { ALL } else { MissedScope::key(tenant) }
}

fn owner_key(address: &str) -> u32 {
    xxh3_64(address.as_bytes()) as u32
}

fn has(keys: &BTreeSet<u32>, key: u32) -> bool {
    keys.contains(&key) || keys.contains(&ALL)
}

impl Undelivered {
    /// Returns whether the owner at `address` may lack stale markers of `tenant`.
    pub(super) fn includes(&self, tenant: &Tenant, address: &str) -> bool {
        has(&self.tenants, tenant_key(tenant)) && has(&self.owners, owner_key(address))
    }
}

/// What this node reports. The times are monotonic.
#[derive(Default)]
pub(super) struct Record {
    pub(super) fills_holes: bool,
    /// When each tenant's markers were last missed.
    tenants: BTreeMap<u32, Duration>,
    /// When each owner last missed markers, and until when it lacks some that hole filling cannot copy.
    owners: BTreeMap<u32, (Duration, Duration)>,
    /// When an owner was last unreachable, which holds up hole filling.
    cut_off_at: Duration,
    has_news: bool,
    router_seen_at: Option<Duration>,
}

fn entry<T: Default>(map: &mut BTreeMap<u32, T>, key: u32) -> &mut T {
    let has_room = map.len() < KEYS_MAX || map.contains_key(&key);
    map.entry(if has_room { key } else { ALL }).or_default()
}

impl Record {
    fn note(&mut self, tenants: impl Iterator<Item = u32>, owners: impl Iterator<Item = (u32, bool)>, now: Duration) {
        tenants.for_each(|key| *entry(&mut self.tenants, key) = now);
        for (key, is_lasting) in owners {
            let (at, lasts_until) = entry(&mut self.owners, key);
            (*at, self.has_news) = (now, true);
            if is_lasting || !self.fills_holes {
                *lasts_until = now + IRRELEVANT_AFTER;
            }
        }
    }

    fn report(&mut self, is_cut_off: bool, now: Duration) -> Undelivered {
        if is_cut_off {
            self.cut_off_at = now;
        }
        self.owners.retain(|_, (at, lasts_until)| {
            now < *lasts_until || now < (self.cut_off_at.max(*at) + FILLED_AFTER).min(*at + IRRELEVANT_AFTER)
        });
        (self.tenants).retain(|_, at| now < *at + IRRELEVANT_AFTER && !self.owners.is_empty());
        Undelivered {
            tenants: self.tenants.keys().copied().collect(),
            owners: self.owners.keys().copied().collect(),
        }
    }
}

impl Membership {
    /// Returns this node's report as of now, and whether a router relays its own through this node.
    pub(super) fn undelivered(&self) -> (Undelivered, bool) {
        let (is_cut_off, now) = (self.unreachable_count() > 0, self.monotonic());
        let mut record = self.repair.undelivered.lock();
        let (tenants, owners) = self.replicator.take_undelivered();
        let owners = owners.iter().map(|(owner, is_lasting)| (owner_key(owner), *is_lasting));
        record.note(tenants.iter().map(tenant_key), owners, now);
        let has_router = record.router_seen_at.is_some_and(|at| now < at + FILLED_AFTER);
        (record.report(is_cut_off, now), has_router)
    }

    pub(crate) fn serve_undelivered(self: &Arc<Self>) {
        self.handlers.serve(self, async |node, Ask| Ok(node.undelivered()));
        self.handlers.serve(self, async |node, relay| {
            node.adopt(relay);
            Ok(())
        });
    }

    fn adopt(&self, relay: Relay) {
        let Undelivered { tenants, mut owners } = relay.report;
        // A node that does not know the router's ring has nobody to fill its holes.
        let is_alone = self.copies_and_nodes().1 == 1;
        if is_alone {
            owners = BTreeSet::from_iter(has(&owners, owner_key(&relay.recipient)).then_some(ALL));
        } else if relay.is_new && self.copies_and_nodes().0 > 1 {
            let scope = self.open_scope().filter(|_| !tenants.contains(&ALL));
            self.note_missed_copies(scope.and_then(|scope| scope.with_keys(tenants.iter().copied())));
        }
        let (mut record, now) = (self.repair.undelivered.lock(), self.monotonic());
        record.router_seen_at = Some(now);
        record.note(tenants.into_iter(), owners.into_iter().map(|key| (key, is_alone)), now);
    }

    /// Publishes this node's report in its disk record. A router has none, and relays its report instead.
    pub(super) async fn report_undelivered(&self) {
        let mut turn = 0;
        loop {
            let (report, _) = self.undelivered();
            {
                let mut progress = self.repair.progress.lock();
                progress.undelivered_writes.clone_from(&report);
                progress.undelivered_minute = (!report.is_empty()).then(|| self.env.clock.now() / MINUTE_MS);
            }
            if self.is_out() && !self.relay(&report, turn).await {
                turn += 1;
            }
            self.env.clock.sleep(INTERVAL).await;
        }
    }

    /// Sends a router's report to the owners that it names, and to the member whose `turn` it is. Returns whether that
    /// member has it.
    async fn relay(&self, report: &Undelivered, turn: usize) -> bool {
        let mut members = self.replicator.peers();
        members.retain(|(_, is_up)| *is_up);
        let Some(chosen) = turn.checked_rem(members.len()) else {
            return false;
        };
        members.swap(0, chosen);
        let has_news = std::mem::take(&mut self.repair.undelivered.lock().has_news);
        let recipients = members.iter().map(|(address, _)| address).enumerate();
        let recipients = recipients.filter(|(index, address)| *index == 0 || has(&report.owners, owner_key(address)));
        let send = async |(index, address): (usize, &String)| {
            let relay = Relay {
                report: report.clone(),
                recipient: address.clone(),
                is_new: has_news && index == 0,
            };
            self.client.call(address, &relay).await.is_ok()
        };
        let is_sent = join_all(Vec::from_iter(recipients.map(send))).await[0];
        self.repair.undelivered.lock().has_news |= has_news && !is_sent;
        is_sent
    }

    /// Returns whether any published report says that the owner at `address` may lack stale markers of `tenant`.
    pub(super) fn is_reported_undelivered(&self, tenant: &Tenant, address: &str) -> bool {
        if self.undelivered().0.includes(tenant, address) {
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
    use std::iter::once;

    #[test]
    fn a_report_lasts_until_holes_are_filled_or_its_series_have_expired() {
        for (fills_holes, is_lasting, healed_at, last_reported) in [
            (true, false, 0, 14),
            (true, false, 100, 114),
            (true, false, 900, 314),
            (true, true, 0, 314),
            (false, false, 0, 314),
        ] {
            let (tenant, other) = (Tenant::default(), Tenant::new("other").unwrap());
            let mut record = Record {
                fills_holes,
                ..Record::default()
            };
            record.note(
                once(tenant_key(&tenant)),
                once((owner_key("a:1"), is_lasting)),
                Duration::ZERO,
            );
            for second in 0..400 {
                let report = record.report(second <= healed_at, Duration::from_secs(second));
                assert_eq!(report.includes(&tenant, "a:1"), second <= last_reported);
                assert!(!report.includes(&tenant, "b:1") && !report.includes(&other, "a:1"));
            }
        }
    }

    #[test]
    fn a_report_of_many_tenants_is_bounded_and_includes_all_but_no_other_owner() {
        let mut record = Record::default();
        let tenants = Vec::from_iter((0..1000).map(|number| Tenant::new(&format!("t{number}")).unwrap()));
        record.note(
            tenants.iter().map(tenant_key),
            once((owner_key("a:1"), false)),
            Duration::ZERO,
        );
        let report = record.report(false, Duration::ZERO);
        assert_eq!(report.tenants.len(), KEYS_MAX + 1);
        assert!(
            tenants
                .iter()
                .all(|tenant| report.includes(tenant, "a:1") && !report.includes(tenant, "b:1"))
        );
    }
}
