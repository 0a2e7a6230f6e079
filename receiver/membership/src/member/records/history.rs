//! Derives from the [disk records](super::disks) where samples written under an earlier ring layout are stored.
//!
//! Two facts matter to readers: since when a member's samples have a copy in another zone, and up to when samples may
//! be on no current member's disk.

use super::{
    disk_history::History,
    disks::{Disk, Records},
};
use crate::member::Membership;
use cluster::document::{CLOCK_MARGIN_MS, Document};
use model::{
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use querier::fanout::Zone;
use receiver::ring::Placement;
use std::collections::BTreeMap;

/// The time within which a sample is cut, uploaded and listed.
const UPLOADED_WITHIN_MS: i64 = 4 * 3_600_000;

fn is_live(disk: &Disk) -> bool {
    disk.missing_since.is_none() && !disk.drained
}

/// The zones of the `members`, each given as its name in the records, its address and its zone. A member is left out
/// unless its own record confirms the zone.
fn zones<'a>(records: &Records, members: impl Iterator<Item = (String, &'a str, &'a str)>) -> BTreeMap<String, Zone> {
    let live = records.values().filter(|disk| is_live(disk));
    let by_member: BTreeMap<&str, &Disk> = live.map(|disk| (&*disk.member, disk)).collect();
    let zone = |(name, address, zone): (String, &str, &str)| {
        let history = by_member
            .get(&*name)?
            .history
            .as_ref()
            .filter(|history| history.zone == zone)?;
        Some((address.to_owned(), Zone::new(zone.to_owned(), history.zoned_since?)))
    };
    members.filter_map(zone).collect()
}

/// Returns the zones of a consensus ring's members, by address. The map is empty if there are fewer zones than the
/// replication factor, because two copies may then share a zone.
pub(crate) fn zones_of_document(records: &Records, document: &Document) -> BTreeMap<String, Zone> {
    let names = document.active().map(|member| &member.zone);
    let is_zoned = names.collect::<std::collections::BTreeSet<_>>().len() >= document.replication_factor as usize;
    let members = document.present().filter(|_| is_zoned);
    zones(
        records,
        members.map(|member| (member.id.to_string(), &*member.address, &*member.zone)),
    )
}

/// Returns the time up to which samples may lack a copy because a current member's disk was replaced, for example by an
/// older copy of itself. The ring document does not record this, since it tracks only disks that left together with
/// their member.
pub(crate) fn restored_until(records: &Records, document: &Document) -> Option<Timestamp> {
    let is_member = |disk: &&Disk| document.present().any(|member| member.id.to_string() == disk.member);
    let unrepaired = records
        .values()
        .filter(|disk| !disk.repaired && disk.missing_since.is_some());
    let since = unrepaired
        .filter(is_member)
        .filter_map(|disk| disk.missing_since)
        .max()?;
    Some(since.saturating_add(CLOCK_MARGIN_MS))
}

/// Returns the zone of the missing disks, if they are all in the same one. The result is valid only for samples newer
/// than `other_under_replicated_until` and than any other cause of under-replication in the records.
pub(crate) fn lost_zone(records: &Records, other_under_replicated_until: Timestamp) -> Option<Zone> {
    let (mut zone, mut since) = (None, other_under_replicated_until);
    for disk in records.values().filter(|disk| !disk.repaired && !disk.drained) {
        since = since.max(
            disk.sole_until
                .map_or(Timestamp::MIN, |until| until.saturating_add(CLOCK_MARGIN_MS)),
        );
        if disk.missing_since.is_some() {
            let history = disk
                .history
                .as_ref()
                .filter(|history| *zone.get_or_insert(&history.zone) == &history.zone)?;
            since = since.max(history.zoned_since?);
        }
    }
    Some(Zone::new(zone?.clone(), since))
}

/// Returns the time of the newest sample that may need the bucket because its disk was drained, repaired or lost.
fn departed_until(records: &Records) -> Option<Timestamp> {
    let until = |disk: &Disk| match disk.missing_since {
        Some(since) if disk.repaired || disk.accepted => Some(since.saturating_add(CLOCK_MARGIN_MS)),
        // Only samples before `oldest`, which were uploaded, need the bucket. The disk's later samples are either on
        // other members or reported as possibly lost.
        Some(_) => disk.oldest.checked_sub(1),
        None if disk.drained => {
            let own = disk.history.as_ref().and_then(|history| history.drained_until);
            Some(own.unwrap_or(disk.version.saturating_add(CLOCK_MARGIN_MS)))
        }
        None => None,
    };
    records.values().filter_map(until).max()
}

impl Membership {
    /// Returns the history to publish for this disk, whose owner is named `member` in `placement`. `at_start` is the
    /// time of the disk's newest sample at startup. If the disk has no record yet, only samples up to that time can
    /// have been stored under another placement.
    pub(crate) fn history(&self, placement: &Placement, member: &str, at_start: Option<Timestamp>) -> History {
        let document = self.document();
        let in_document = document.as_ref().and_then(|document| document.find(member));
        let in_file = || placement.nodes().iter().find(|node| node.address == member);
        let zone = in_document.map(|own| &own.zone).or_else(|| Some(&in_file()?.zone));
        // A member whose record has no history last ran an earlier release, which could send two copies to one zone. The
        // ring does not count as zoned until that member has started again.
        let is_released = |disk: &Disk| is_live(disk) && disk.history.is_none() && disk.member != member;
        let is_zoned = placement.is_zoned() && !self.gossip.disks.read().records.values().any(is_released);
        let own = self.gossip.own();
        let newest = if own.is_some() {
            self.ingester.newest()
        } else {
            at_start
        };
        let before = own.and_then(|disk| disk.history);
        let (zone, now) = (zone.map_or("", |zone| zone), self.env.clock.now());
        let ring =
            placement.epoch() ^ self.file.hash().cast_unsigned() ^ ((placement.replication_factor() as u64) << 56);
        let oldest = newest.map(|_| self.ingester.uploaded_until().unwrap_or(Timestamp::MIN));
        History {
            replica: self.ingester.replica().to_owned(),
            ..History::next(before.as_ref(), zone, is_zoned, newest, now).in_ring(ring, oldest, now)
        }
    }

    /// Returns whether samples in `range` may be only on members that no longer own their series.
    pub fn may_have_moved(&self, range: TimeRange) -> bool {
        let (disks, now) = (self.gossip.disks.read(), self.env.clock.now());
        let mut moved = (disks.records.values()).filter_map(|disk| disk.history.as_ref()?.moved);
        moved.any(|(since, until)| now - until < UPLOADED_WITHIN_MS && range.overlaps(TimeRange::new(since, until)))
    }

    /// Returns the members' zones by address, omitting members whose samples are not known to be replicated across
    /// zones.
    pub(crate) fn zones(&self) -> BTreeMap<String, Zone> {
        let (document, placement) = (self.document(), self.replicator.placement());
        let records = &self.gossip.disks.read().records;
        if let Some(document) = document {
            return zones_of_document(records, &document);
        }
        let nodes = placement.iter().filter(|of| of.is_zoned()).flat_map(|of| of.nodes());
        zones(
            records,
            nodes.map(|node| (node.address.clone(), &*node.address, &*node.zone)),
        )
    }

    /// Returns the zone that all missing disks share; see [`lost_zone`].
    pub(crate) fn lost_zone(&self) -> Option<Zone> {
        let changed = self.file.under_replicated_until();
        lost_zone(&self.gossip.disks.read().records, changed)
    }

    /// Returns the replica label values of the other members' blocks, without the members that a read of `tenant` may
    /// leave out.
    pub fn shard_replicas(&self, tenant: &Tenant) -> Vec<String> {
        let placement = self
            .replicator
            .placement()
            .filter(|_| !tenant.is_all() && self.promise().is_some());
        let outside = placement.iter().flat_map(|placement| placement.outside_shard(tenant));
        self.replicas_except(&Vec::from_iter(outside.filter_map(|node| Some(node.id?.to_string()))))
    }

    fn replicas_except(&self, members: &[String]) -> Vec<String> {
        let records = &self.gossip.disks.read().records;
        let live = records
            .values()
            .filter(|disk| is_live(disk) && !members.contains(&disk.member));
        let replicas = live.filter_map(|disk| Some(&disk.history.as_ref()?.replica));
        replicas
            .filter(|replica| *replica != self.ingester.replica())
            .cloned()
            .collect()
    }

    /// Returns the time up to which a member restored from an old copy of its disk may lack samples; see
    /// [`restored_until`].
    pub(crate) fn restored_until(&self, document: &Document) -> Option<Timestamp> {
        restored_until(&self.gossip.disks.read().records, document)
    }

    /// Returns the time from which the current members hold every acknowledged copy, except copies that they have
    /// uploaded and then deleted locally. Queries for older samples may need the bucket.
    pub fn held_since(&self) -> Timestamp {
        let document = self
            .document()
            .filter(|document| self.is_under_replication_repaired(document));
        let repaired = document.and_then(|document| Some(document.thin?.until_ms));
        let departed = departed_until(&self.gossip.disks.read().records);
        repaired
            .max(departed)
            .map_or(Timestamp::MIN, |until| until.saturating_add(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_zone_is_reported_only_if_its_disk_record_names_the_same_zone() {
        let disk = |member: &str, zone: Option<&str>| Disk {
            member: member.to_owned(),
            history: zone.map(|zone| History::next(None, zone, true, None, 0)),
            ..Disk::default()
        };
        let records = [disk("new", Some("a")), disk("moved", Some("b")), disk("released", None)];
        let members = ["new", "moved", "released", "silent"].map(|name| (name.to_owned(), name, "a"));
        let found = zones(&(0..).zip(records).collect(), members.into_iter());
        assert_eq!(
            found,
            [("new".to_owned(), Zone::new("a".to_owned(), Timestamp::MIN))].into()
        );
    }

    #[test]
    fn zone_of_missing_disks_is_reported_only_if_all_are_in_the_same_zone() {
        let disk = |zone: &str| Disk {
            missing_since: Some(5),
            history: Some(History::next(None, zone, true, None, 0)),
            ..Disk::default()
        };
        let lost = |disks: &[Disk]| lost_zone(&(0..).zip(disks.iter().cloned()).collect(), 7);
        assert_eq!(
            lost(&[disk("c"), disk("c"), Disk::default()]),
            Some(Zone::new("c".to_owned(), 7))
        );
        assert_eq!(lost(&[disk("c"), disk("b")]), None);
        assert_eq!(
            lost(&[
                disk("c"),
                Disk {
                    history: None,
                    ..disk("c")
                }
            ]),
            None
        );
        assert_eq!(lost(&[Disk::default()]), None);
    }

    #[test]
    fn bucket_is_needed_up_to_the_newest_sample_that_a_drained_repaired_or_lost_disk_may_have_uploaded() {
        let until = |disk: Disk| departed_until(&[(1, disk)].into());
        let drained = |history| Disk {
            version: 9,
            drained: true,
            history,
            ..Disk::default()
        };
        let lost = |repaired| Disk {
            oldest: 3,
            missing_since: Some(5),
            repaired,
            ..Disk::default()
        };
        assert_eq!(until(Disk::default()), None);
        assert_eq!(until(drained(Some(History::default().drained(Some(7))))), Some(7));
        assert_eq!(until(drained(None)), Some(9 + CLOCK_MARGIN_MS));
        assert_eq!(until(lost(true)), Some(5 + CLOCK_MARGIN_MS));
        assert_eq!(until(lost(false)), Some(2));
        assert_eq!(
            until(Disk {
                accepted: true,
                ..lost(false)
            }),
            Some(5 + CLOCK_MARGIN_MS)
        );
    }
}
