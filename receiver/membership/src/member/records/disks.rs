//! Which disks hold acknowledged samples, and which of them readers no longer reach. A pure value, without I/O.
//!
//! Each member describes its own disk. A disk is *missing* when its member left the ring without handing its samples
//! over, or when another disk took its place. A sample may be lost once as many disks are missing as a write quorum has.
//! A missing disk is *repaired*, and no longer counts, once all members have uploaded what they held when it went missing.

use super::disk_history::History;
use cluster::{
    document::{Document, UnderReplication},
    member::MemberId,
};
use model::{
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use receiver::ring::groups::{GroupTable, Partners};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of disk records. Records of drained and repaired disks are evicted first, then those of disks whose
/// loss an operator accepted, then the oldest ones.
const DISKS_MAX: usize = 2000;

/// Maximum number of addresses named in one warning.
const NAMED_MAX: usize = 5;

/// The record of one data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Disk {
    /// The record's version, which the disk's owner raises with each update.
    pub(crate) version: i64,
    /// The name of the disk's owner in the ring: its member id, or its address in the ring file.
    pub(crate) member: String,
    pub(crate) address: String,
    /// The time of the oldest sample that may not be uploaded yet. Older samples are in a bucket that outlives the
    /// disk.
    pub(crate) oldest: Timestamp,
    /// The write quorum: how many disks hold each acknowledged sample.
    pub(crate) quorum: usize,
    /// The time up to which this disk may hold the only copy of a sample.
    pub(crate) sole_until: Option<Timestamp>,
    /// Whether all of the disk's samples are in a bucket that the ring reads.
    pub(crate) drained: bool,
    /// When the disk was first found missing. Set by other nodes.
    pub(crate) missing_since: Option<Timestamp>,
    /// Whether an operator has accepted the loss of this disk, which silences warnings about it.
    pub(crate) accepted: bool,
    /// Whether the other members have uploaded their copies of this missing disk's samples. Set by other nodes.
    #[serde(default)]
    pub(crate) repaired: bool,
    #[serde(default)]
    pub(crate) repair: Progress,
    /// The value of `Document::thin` when this disk's node began its last successful repair upload. If it equals the
    /// current value, the node has uploaded those under-replicated samples. Kept across restarts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uploaded_thin: Option<UnderReplication>,
    /// The value of `Document::thin` that this disk's node has last seen uploaded by all members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) closed_thin: Option<UnderReplication>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) history: Option<History>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) grouping: Option<Grouping>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) promise: Option<Promise>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) groups: Option<GroupRecord>,
}

impl Disk {
    pub(crate) fn group_promise(&self) -> Option<&GroupPromise> {
        self.groups.as_ref()?.promise.as_ref()
    }

    /// Identifies the disk's loss, or else its latest report of missed copies.
    pub(crate) fn report(&self) -> Option<i64> {
        self.missing_since.map(|_| self.version).or(self.repair.missed_at)
    }

    /// Like [`Self::report`], but only for reports that every member must act on, because the owners that missed the
    /// copies are not notified directly.
    pub(crate) fn report_for_all(&self) -> Option<i64> {
        match self.repair.notifies_owners && self.missing_since.is_none() {
            true => self.repair.crashed_at,
            false => self.report(),
        }
    }

    /// Returns a hash that is equal for two records of the disk `id` if a merge would change neither.
    pub(crate) fn digest(&self, id: u64) -> u64 {
        let flags = [
            self.groups.is_some(),
            self.accepted,
            self.repaired,
            self.history.is_some(),
            self.grouping.is_some(),
            self.promise.is_some(),
        ];
        let flags = flags.into_iter().fold(0, |bits, flag| bits << 1 | i64::from(flag));
        let words = [
            id as i64,
            self.version,
            self.missing_since.unwrap_or(Timestamp::MIN),
            flags,
        ];
        xxh3_64(words.map(i64::to_le_bytes).as_flattened())
    }
}

/// Since when, and by which labels, a ring places HA pairs and classic histograms together. If members publish
/// different values, the smallest applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Grouping {
    pub(crate) since: Timestamp,
    pub(crate) replica_labels: Vec<String>,
}

/// What a member knows about the ring's replica groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupRecord {
    /// When the changeover to groups began. The earliest time applies.
    pub(crate) since: Timestamp,
    /// The ring's table and its epoch, if this member has made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) table: Option<(u64, GroupTable)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) promise: Option<GroupPromise>,
}

/// States that a disk forms write quorums only with its `partners`, and has done so for all samples from `since` on.
/// The promise stays true while the member is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupPromise {
    pub(crate) partners: Partners,
    pub(crate) since: Timestamp,
    /// Whether the samples from before `since` are in the bucket.
    pub(crate) is_uploaded: bool,
}

/// Returns the promises of the disks that are neither lost nor drained, each with its member.
pub(crate) fn promises(records: &Records) -> impl Iterator<Item = (&str, &GroupPromise)> {
    let live = records
        .values()
        .filter(|disk| disk.missing_since.is_none() && !disk.drained);
    live.filter_map(|disk| Some((&*disk.member, disk.group_promise()?)))
}

/// Returns a hash that changes when a promise is made or withdrawn; 0 if there is none.
pub(crate) fn promises_digest(records: &Records) -> u64 {
    let hash = |(member, promise): (&str, &GroupPromise)| {
        let words = [promise.partners.token, promise.since as u64, xxh3_64(member.as_bytes())];
        xxh3_64(words.map(u64::to_le_bytes).as_flattened())
    };
    promises(records).map(hash).fold(0, u64::wrapping_add)
}

/// States that while the ring is at `epoch`, a disk holds only the tenants whose shard includes its member, and the
/// tenants in `exceptions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub(crate) epoch: u64,
    pub(crate) exceptions: BTreeSet<String>,
    /// The newest epoch that the member knows, and reports to readers.
    #[serde(default)]
    pub(crate) known_epoch: u64,
}

/// A member's progress in repairs, as published in its disk record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// When the member last noticed that some replica may have missed a write.
    pub(crate) missed_at: Option<Timestamp>,
    /// The writes that may have been missed since all members last completed a repair; `None` if any write may have
    /// been.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<MissedScope>,
    /// Whether the member tells the owners that lack those writes. False in the records of earlier releases.
    #[serde(default)]
    pub(crate) notifies_owners: bool,
    /// When the member started, if that was after a crash. Any owner may lack the copies that were in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) crashed_at: Option<Timestamp>,
    /// The [hash of the reports of missed writes and lost disks](Disks::damage) at the time when an operator requested
    /// an immediate repair.
    pub(crate) requested: Option<u64>,
    /// The missed writes and lost disks that the member's last completed upload covers, as known when that upload
    /// began.
    pub(crate) uploaded: Uploaded,
    /// When that upload began, by the same clock as the record's versions. Earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) repaired_until: Option<Timestamp>,
    /// Whether the member's last upload attempt failed.
    pub(crate) has_failed: bool,
}

/// The writes that may lack a copy, as far as one member knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MissedScope {
    /// The [keys](Self::key) of the tenants whose writes the member could not deliver to every owner.
    pub(crate) tenants: BTreeSet<u32>,
    /// The members that those writes did not reach, and their stand-ins; `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<BTreeSet<MemberId>>,
    /// The ring's epoch when the member shut down. While down, the member missed the writes to its shards, and routers
    /// do not report those.
    pub(crate) stopped_at_epoch: Option<u64>,
}

impl MissedScope {
    pub(crate) const TENANTS_MAX: usize = 64;

    pub(crate) fn key(tenant: &Tenant) -> u32 {
        xxh3_64(tenant.as_str().as_bytes()) as u32
    }

    /// Adds writes of `tenants` that did not reach `members`. Returns `None` if there are too many tenants to list.
    pub(crate) fn with(mut self, tenants: &BTreeSet<Tenant>, members: Option<BTreeSet<MemberId>>) -> Option<Self> {
        if self.tenants.is_empty() {
            self.members = members;
        } else if !tenants.is_empty() {
            self.members = self.members.zip(members).map(|(known, new)| &known | &new);
        }
        self.tenants.extend(tenants.iter().map(Self::key));
        (self.tenants.len() <= Self::TENANTS_MAX && !tenants.iter().any(Tenant::is_all)).then_some(self)
    }
}

/// The reports of missed writes and lost disks that a member knew when it began to upload all its samples. That upload
/// is the member's part in repairing them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Uploaded {
    /// The hash of all reports of missed writes and lost disks; see [`Disks::damage`].
    pub(crate) damage: u64,
    /// The missing disks, by id and version.
    pub(crate) lost: Vec<(u64, i64)>,
}

/// Disk records, keyed by each disk's random id.
pub(crate) type Records = BTreeMap<u64, Disk>;

/// The version of each member's disk record, which is a time by that member's clock, keyed by the disk's address. A
/// member without a record maps from its name to `None`.
pub(crate) type Versions = BTreeMap<String, Option<i64>>;

/// Returns whether the under-replicated samples recorded in [`Document::thin`] are all in the bucket, so that this
/// record no longer applies.
///
/// The record is never removed from the document, because members of older versions would stop on a new command to
/// remove it.
pub(crate) fn is_under_replication_repaired(records: &Records, document: &Document) -> bool {
    let (live, missing): (Vec<_>, Vec<_>) = records.values().partition(|disk| disk.missing_since.is_none());
    let was_closed = live.iter().any(|disk| disk.closed_thin == document.thin);
    let has_uploaded = |member: String| {
        let disks = live.iter().filter(|disk| disk.member == member);
        let newest = disks.max_by_key(|disk| disk.version);
        // A member that joins later has nothing to upload, unless it brings samples.
        match newest {
            Some(disk) => disk.uploaded_thin == document.thin || (was_closed && disk.sole_until.is_none()),
            None => was_closed,
        }
    };
    document.thin.is_some()
        && missing.iter().all(|disk| disk.repaired || disk.accepted)
        && document.present().all(|member| has_uploaded(member.id.to_string()))
}

/// One node's view of all disks.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    pub(crate) records: Records,
    /// The members that readers query; `None` until the ring is known.
    members: Option<BTreeSet<String>>,
    /// The [`promises_digest`] of the records.
    pub(crate) promises_digest: u64,
}

impl Disks {
    pub(crate) fn new(records: Records) -> Self {
        Self {
            records,
            ..Self::default()
        }
    }

    pub(crate) fn set_members(&mut self, members: BTreeSet<String>, now: Timestamp) {
        self.members = Some(members);
        self.evaluate(now);
    }

    pub(crate) fn is_member(&self, member: &str) -> bool {
        self.members.as_ref().is_some_and(|members| members.contains(member))
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &str> {
        self.members.iter().flatten().map(String::as_str)
    }

    /// The disk that `member` runs on, if it has reported one.
    pub(crate) fn disk_of(&self, member: &str) -> Option<u64> {
        let disks = self.records.iter().filter(|(_, disk)| disk.member == member);
        disks.max_by_key(|(id, disk)| (disk.version, **id)).map(|(id, _)| *id)
    }

    /// Stores a node's record of its own disk. The record gets a higher version than the records of all earlier disks
    /// of that member, even if those were written under a clock that was ahead.
    pub(crate) fn publish(&mut self, id: u64, mut disk: Disk, now: Timestamp) {
        let earlier = self
            .records
            .iter()
            .filter(|(other, known)| **other == id || known.member == disk.member);
        disk.version = earlier
            .map(|(_, known)| known.version.saturating_add(1))
            .fold(now, i64::max);
        if let Some(before) = self.records.get(&id).filter(|before| !before.drained) {
            let raised = (disk.quorum > before.quorum).then_some(now);
            disk.sole_until = disk.sole_until.max(before.sole_until).max(raised);
            disk.uploaded_thin = disk.uploaded_thin.or(before.uploaded_thin);
            disk.closed_thin = disk.closed_thin.or(before.closed_thin);
        }
        self.records.insert(id, disk);
        self.evaluate(now);
    }

    /// Returns whether [`Self::publish`] would change nothing but the version.
    pub(crate) fn is_published(&self, id: u64, disk: &Disk) -> bool {
        self.records.get(&id).is_some_and(|before| {
            *before
                == Disk {
                    version: before.version,
                    sole_until: disk.sole_until.max(before.sole_until),
                    uploaded_thin: disk.uploaded_thin.or(before.uploaded_thin),
                    closed_thin: disk.closed_thin.or(before.closed_thin),
                    ..disk.clone()
                }
        })
    }

    /// Returns a hash that is equal on two nodes if a merge would change neither.
    pub(crate) fn digest(&self) -> u64 {
        self.records
            .iter()
            .map(|(id, disk)| disk.digest(*id))
            .fold(0, u64::wrapping_add)
    }

    /// Merges the records of the node whose disk is `sender`.
    pub(crate) fn merge(&mut self, sender: u64, records: Records, now: Timestamp) {
        // Accept records of former members only from a sender that is a member. A router may serve several rings, and
        // must not carry the disk records of one ring into another.
        let from_member = records.get(&sender).is_some_and(|disk| self.is_member(&disk.member));
        for (id, disk) in records {
            // Keep the records of former members too: they are part of the `damage` hash, on which all members must
            // agree.
            let is_former = disk.missing_since.is_some() || disk.drained;
            let is_ours = id == sender || self.is_member(&disk.member) || (from_member && is_former);
            match self.records.get_mut(&id) {
                Some(known) if disk.version > known.version => *known = disk,
                Some(known) if disk.version == known.version => {
                    known.accepted |= disk.accepted;
                    known.repaired |= disk.repaired;
                    // A copy of the record that an earlier release has stored lacks these fields.
                    known.closed_thin = known.closed_thin.or(disk.closed_thin);
                    known.history = known.history.take().or(disk.history);
                    known.grouping = known.grouping.take().or(disk.grouping);
                    known.promise = known.promise.take().or(disk.promise);
                    known.groups = known.groups.take().or(disk.groups);
                    known.missing_since = known.missing_since.into_iter().chain(disk.missing_since).min();
                }
                None if is_ours => drop(self.records.insert(id, disk)),
                Some(_) | None => {}
            }
        }
        self.evaluate(now);
    }

    /// Decides which disks are missing, and enforces [`DISKS_MAX`].
    fn evaluate(&mut self, now: Timestamp) {
        if self.records.len() > DISKS_MAX {
            let mut all: Vec<_> = std::mem::take(&mut self.records).into_iter().collect();
            all.sort_by_key(|(_, disk)| (!disk.drained && !disk.repaired, !disk.accepted, disk.version));
            self.records = all.into_iter().rev().take(DISKS_MAX).collect();
        }
        let Some(members) = &self.members else { return };
        let mut latest = BTreeMap::new();
        for (id, disk) in &self.records {
            if let Some(member) = members.get(&disk.member) {
                let entry = latest.entry(member).or_insert((disk.version, *id));
                *entry = (disk.version, *id).max(*entry);
            }
        }
        for (id, disk) in &mut self.records {
            let is_read = disk.drained || latest.get(&disk.member) == Some(&(disk.version, *id));
            disk.missing_since = (!is_read).then(|| disk.missing_since.unwrap_or(now));
        }
        self.promises_digest = promises_digest(&self.records);
        for lost in self.to_upload().lost {
            let is_uploaded = |disk: &Disk| disk.drained || disk.repair.uploaded.lost.contains(&lost);
            let current = self.current();
            let all_uploaded = !current.is_empty() && current.into_values().all(|disk| disk.is_some_and(is_uploaded));
            let disk = &self.records[&lost.0];
            let span = TimeRange::new(disk.oldest, disk.missing_since.unwrap_or(now));
            // The disk counts as repaired only if no sample was solely on missing disks, since nobody could have
            // uploaded such a sample.
            if all_uploaded && self.gap(span).is_none() {
                self.records.entry(lost.0).and_modify(|disk| disk.repaired = true);
            }
        }
    }

    /// Maps each member's name to the record of the disk that it runs on, or to `None` if it has not reported one.
    fn current(&self) -> BTreeMap<&str, Option<&Disk>> {
        let mut current: BTreeMap<&str, Option<&Disk>> =
            self.members.iter().flatten().map(|name| (&**name, None)).collect();
        for disk in self.records.values().filter(|disk| disk.missing_since.is_none()) {
            if let Some(known) = current.get_mut(&*disk.member) {
                *known = known.filter(|known| known.version > disk.version).or(Some(disk));
            }
        }
        current
    }

    pub(crate) fn versions(&self) -> Versions {
        let version = |(name, disk): (&str, Option<&Disk>)| {
            (
                disk.map_or(name, |disk| &disk.address).to_owned(),
                disk.map(|disk| disk.version),
            )
        };
        self.current().into_iter().map(version).collect()
    }

    /// A hash of all reports of missed copies and lost disks, which changes with each new one; 0 if there is none.
    pub(crate) fn damage(&self) -> u64 {
        let report =
            |(id, disk): (&u64, &Disk)| Some(xxh3_64([id.to_le_bytes(), disk.report()?.to_le_bytes()].as_flattened()));
        self.records.iter().filter_map(report).fold(0, u64::wrapping_add)
    }

    /// Returns the missed writes and lost disks that an upload starting now would compensate for.
    pub(crate) fn to_upload(&self) -> Uploaded {
        let lost = self
            .records
            .iter()
            .filter(|(_, disk)| disk.missing_since.is_some() && !disk.repaired);
        Uploaded {
            damage: self.damage(),
            lost: lost.map(|(id, disk)| (*id, disk.version)).collect(),
        }
    }

    /// Returns the open requests for a repair, each with the disk whose record has it.
    pub(crate) fn requests(&self) -> BTreeSet<(u64, u64)> {
        let requests = self
            .records
            .iter()
            .map(|(id, disk)| Some((*id, disk.repair.requested?)));
        requests.flatten().collect()
    }

    /// Returns a message for each member that has not uploaded its samples since the last missed copy or lost disk.
    /// Copies that were missed after `until` do not count.
    pub(crate) fn unrepaired(&self, until: Option<&Versions>) -> Vec<String> {
        let Uploaded { damage, lost } = self.to_upload();
        let is_repaired = |disk: &Disk| {
            let until = until.and_then(|until| *until.get(&disk.address)?);
            let has_lost = lost.iter().all(|lost| disk.repair.uploaded.lost.contains(lost));
            disk.repair.uploaded.damage == damage
                || (has_lost && until.is_some() && disk.repair.repaired_until >= until)
        };
        let state = |(name, disk): (&str, Option<&Disk>)| match disk {
            Some(disk) if disk.drained || is_repaired(disk) => None,
            Some(disk) if disk.repair.has_failed => {
                Some(format!("member {} fails to upload; see its log", disk.address))
            }
            _ => Some(format!(
                "member {} has not uploaded its samples since copies were missed or lost",
                disk.map_or(name, |disk| &disk.address)
            )),
        };
        self.current()
            .into_iter()
            .filter(|_| damage != 0)
            .filter_map(state)
            .collect()
    }

    /// The missing disks, each with the span of samples it may have held outside the bucket.
    pub(crate) fn missing(&self) -> impl Iterator<Item = (&Disk, TimeRange)> {
        let disks = self.records.values().filter(|disk| !disk.repaired);
        disks.filter_map(|disk| Some((disk, TimeRange::new(disk.oldest, disk.missing_since?))))
    }

    /// Stops warning about the disks that are missing now. If more disks are lost later, these still count when
    /// deciding whether all copies of a sample may be missing.
    pub(crate) fn accept_loss(&mut self) {
        for disk in self.records.values_mut() {
            disk.accepted |= disk.missing_since.is_some();
        }
    }

    /// Returns a warning if every copy of some sample in `range` may be missing.
    pub(crate) fn gap(&self, range: TimeRange) -> Option<String> {
        let missing: Vec<_> = self.missing().filter(|(_, span)| span.overlaps(range)).collect();
        // Each span is the time range of one missing disk's samples. It is enough to test the start of each span,
        // because the number of overlapping spans rises only there.
        missing.iter().find_map(|(_, span)| {
            let at = span.min.max(range.min);
            let disks = missing.iter().filter(|(_, span)| span.min <= at && at <= span.max);
            let disks = disks.map(|(disk, _)| disk);
            let copies = |disk: &Disk| if Some(at) <= disk.sole_until { 1 } else { disk.quorum };
            let quorum = disks
                .clone()
                .filter(|disk| !disk.accepted)
                .map(|disk| copies(disk))
                .min()?;
            // Count distinct addresses and zones rather than disks: two successive disks at one address, or two disks
            // in one zone, were never part of the same write quorum.
            let addresses: BTreeSet<&str> = disks.clone().map(|disk| disk.address.as_str()).collect();
            let zones = disks.map(|disk| disk.history.as_ref()?.zone_at(at));
            let zones = zones
                .collect::<Option<BTreeSet<_>>>()
                .map_or(usize::MAX, |zones| zones.len());
            (addresses.len().min(zones) >= quorum).then(|| {
                let named: Vec<&str> = addresses.into_iter().take(NAMED_MAX).collect();
                format!(
                    "the ring no longer reads the disks of {}, which may hold the only copies of samples in this time \
                     range (see `narthex tools ring show`)",
                    named.join(", ")
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::document::{Command, Newcomer};
    use proptest::prelude::*;

    fn disk(member: &str, oldest: Timestamp, quorum: usize) -> Disk {
        Disk {
            member: member.to_owned(),
            address: member.to_owned(),
            oldest,
            quorum,
            ..Disk::default()
        }
    }

    fn names(members: &str) -> BTreeSet<String> {
        members.chars().map(String::from).collect()
    }

    /// Returns the disk records of a ring with members a, b and c on disks 0, 1 and 2, holding samples from time 100
    /// on.
    fn ring(quorum: usize) -> Disks {
        let mut disks = Disks::default();
        disks.set_members(names("abc"), 100);
        for (id, member) in (0..).zip(names("abc")) {
            disks.publish(id, disk(&member, 100, quorum), 100);
        }
        disks
    }

    fn warns(disks: &Disks, at: Timestamp) -> bool {
        disks.gap(TimeRange::new(at, at)).is_some()
    }

    #[test]
    fn under_replication_is_repaired_once_every_member_has_uploaded_since_it_was_last_recorded() {
        let id = |number| MemberId::new(number).unwrap();
        let newcomer = |number, newest_ms| Newcomer {
            id: id(number),
            address: format!("n{number}:1"),
            zone: String::new(),
            weight: 100,
            newest_ms,
        };
        let found = Command::Found {
            member: newcomer(1, None),
            replication_factor: 1,
        };
        let join = |document: &Document, number, newest_ms| {
            let member = newcomer(number, Some(newest_ms));
            document.apply(&Command::Join { member }).unwrap()
        };
        let document = join(&Document::default().apply(&found).unwrap(), 2, 500);
        let mut disks = Disks::default();
        disks.set_members([1, 2].map(|number| id(number).to_string()).into(), 100);
        let mut publish = |disk_id, member, uploaded_thin| {
            let disk = Disk {
                uploaded_thin,
                ..disk(&id(member).to_string(), 100, 2)
            };
            disks.publish(disk_id, disk, 100);
            disks.records.clone()
        };
        assert!(!is_under_replication_repaired(&publish(1, 1, document.thin), &document));
        assert!(!is_under_replication_repaired(&publish(2, 2, None), &document));
        assert!(is_under_replication_repaired(&publish(2, 2, document.thin), &document));
        let restarted = publish(2, 2, None);
        assert!(is_under_replication_repaired(&restarted, &document));

        let with_older_samples = join(&document, 3, 400);
        assert_eq!(with_older_samples.thin, document.thin);
        assert!(!is_under_replication_repaired(&restarted, &with_older_samples));
        let mut closed = restarted.clone();
        closed.get_mut(&1).unwrap().closed_thin = document.thin;
        assert!(is_under_replication_repaired(&closed, &with_older_samples));
        let mut later = document.clone();
        later.thin.as_mut().unwrap().until_ms += 1;
        assert!(!is_under_replication_repaired(&restarted, &later));
        assert!(!is_under_replication_repaired(&closed, &later));
        assert!(
            !is_under_replication_repaired(&publish(3, 2, document.thin), &document),
            "a disk is missing"
        );
    }

    #[test]
    fn data_loss_is_reported_only_for_times_at_which_a_quorum_of_disks_is_missing() {
        let mut disks = ring(2);
        disks.publish(3, disk("b", 100, 2), 200);
        disks.publish(4, disk("b", 100, 2), 210);
        assert_eq!(disks.gap(TimeRange::ALL), None);
        disks.accept_loss();
        disks.publish(5, disk("c", 100, 2), 300);
        assert_eq!(
            [99, 100, 210, 211].map(|at| warns(&disks, at)),
            [false, true, true, false]
        );
        disks.accept_loss();
        disks.publish(0, disk("a", 301, 2), 400);
        disks.set_members(names("bc"), 500);
        assert_eq!(disks.gap(TimeRange::ALL), None, "a had uploaded the samples it shared");
    }

    /// Records that the member on disk `id` has uploaded all its samples.
    fn upload(disks: &mut Disks, id: u64, now: Timestamp) {
        let mut disk = disks.records[&id].clone();
        disk.repair.uploaded = disks.to_upload();
        disks.publish(id, disk, now);
    }

    #[test]
    fn lost_disk_stops_counting_towards_data_loss_warnings_once_every_member_has_uploaded() {
        for (uploaders, is_repaired) in [(&[0, 2, 3][..], true), (&[0, 3], false)] {
            let mut disks = ring(2);
            assert_eq!(disks.unrepaired(None), [""; 0]);
            disks.publish(3, disk("b", 100, 2), 200);
            uploaders.iter().for_each(|id| upload(&mut disks, *id, 210));
            assert_eq!(disks.unrepaired(None).is_empty(), is_repaired);
            disks.publish(4, disk("c", 100, 2), 300);
            assert_eq!(warns(&disks, 150), !is_repaired);
            // Samples that were only on the two lost disks stay lost, even after all members upload.
            [0, 3, 4].iter().for_each(|id| upload(&mut disks, *id, 310));
            assert_eq!(warns(&disks, 150), !is_repaired);
        }
    }

    #[test]
    fn writes_missed_after_an_upload_require_another_upload() {
        let mut disks = ring(2);
        for missed_at in [200, 300] {
            let mut reporter = disks.records[&1].clone();
            reporter.repair.missed_at = Some(missed_at);
            disks.publish(1, reporter, missed_at);
            assert_eq!(disks.unrepaired(None).len(), 3);
            (0..3).for_each(|id| upload(&mut disks, id, missed_at));
            assert_eq!(disks.unrepaired(None), [""; 0]);
        }
    }

    #[test]
    fn repair_up_to_a_time_is_undone_by_a_lost_disk_but_not_by_later_reports() {
        let mut disks = ring(2);
        let (until, mut now) = (disks.versions(), 200);
        for (repaired_until, unrepaired) in [(None, 3), (Some(99), 3), (Some(150), 0)] {
            for id in 0..3 {
                let mut disk = disks.records[&id].clone();
                now += 1;
                (disk.repair.missed_at, disk.repair.repaired_until) = (Some(now), repaired_until);
                disks.publish(id, disk, now);
            }
            assert_eq!(
                [Some(&until), None].map(|until| disks.unrepaired(until).len()),
                [unrepaired, 3]
            );
        }
        disks.publish(3, disk("b", 100, 2), 300);
        assert_eq!(disks.unrepaired(Some(&until)).len(), 3);
    }

    #[test]
    fn data_loss_warning_ends_when_the_missing_disk_returns_or_is_drained() {
        let mut disks = ring(1);
        for (members, expected) in [("ab", true), ("abc", false), ("ab", true)] {
            disks.set_members(names(members), 200);
            assert_eq!(warns(&disks, 150), expected);
        }
        disks.publish(
            2,
            Disk {
                drained: true,
                ..disk("c", 100, 1)
            },
            300,
        );
        assert!(!warns(&disks, 150));
    }

    #[test]
    fn new_member_computes_the_same_hash_of_missed_writes_including_drained_disks() {
        let (mut old, mut new) = (ring(2), Disks::default());
        let mut drained = disk("c", 100, 2);
        (drained.drained, drained.repair.missed_at) = (true, Some(150));
        old.publish(2, drained, 200);
        old.set_members(names("abd"), 200);
        new.set_members(names("abd"), 200);
        new.merge(0, old.records.clone(), 200);
        assert_ne!(old.damage(), 0);
        assert_eq!(new.damage(), old.damage());
    }

    #[test]
    fn samples_written_before_the_quorum_rose_from_one_are_reported_lost_if_one_disk_is_missing() {
        let mut disks = ring(1);
        disks.publish(2, disk("c", 100, 2), 200);
        disks.set_members(names("ab"), 300);
        assert_eq!([200, 201].map(|at| warns(&disks, at)), [true, false]);
    }

    #[test]
    fn disks_of_another_ring_are_ignored() {
        let mut disks = ring(1);
        disks.merge(8, Records::from([(9, disk("x", 0, 1))]), 200);
        assert_eq!(disks.records, ring(1).records);
    }

    #[test]
    fn records_of_drained_disks_are_evicted_before_those_of_missing_disks() {
        let mut disks = ring(1);
        let drained = Disk {
            drained: true,
            version: 900,
            ..disk("x", 0, 1)
        };
        disks.records.extend((10..5000).map(|id| (id, drained.clone())));
        disks.set_members(names("ab"), 200);
        assert_eq!((disks.records.len(), warns(&disks, 150)), (DISKS_MAX, true));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// Disks are replaced one at a time, under skewed clocks. Each new disk learns the history from one peer.
        #[test]
        fn every_node_warns_of_data_loss_once_two_members_have_lost_a_disk(steps in prop::collection::vec((0..3_usize, 1..3_usize, 100..900_i64), 0..8)) {
            let (mut nodes, mut ids) = ([ring(2), ring(2), ring(2)], [0, 1, 2]);
            let mut replaced = BTreeSet::new();
            for (id, (node, offset, now)) in (10..).zip(steps) {
                let (peer, mut fresh) = ((node + offset) % 3, Disks::default());
                fresh.set_members(names("abc"), now);
                fresh.merge(ids[peer], nodes[peer].records.clone(), now);
                fresh.publish(id, disk(["a", "b", "c"][node], 100, 2), now);
                nodes.iter_mut().for_each(|other| other.merge(id, fresh.records.clone(), now));
                (nodes[node], ids[node]) = (fresh, id);
                replaced.insert(node);
                prop_assert!(nodes.iter().all(|node| warns(node, 100) == (replaced.len() >= 2)));
            }
        }
    }
}
