//! Shares the [disk records](super::disks) among the nodes of a ring and keeps them across restarts.
//!
//! The exchange needs no consensus, so it serves ring files too. Thanos receivers refuse the request
//! and have no record. Nodes compare digests first, so only the records that differ travel.

use super::{
    disks::{Disk, Disks, GroupPromise, Records, is_under_replication_repaired},
    file_identity::{FileIdentity, is_foreign},
    history::{lost_zone, restored_until, zones_of_document},
};
use anyhow::Context;
use cluster::{document::Document, member::MemberId};
use futures::future::join_all;
use model::env::Env;
use proto::peer::{Client, Method, Topic};
use querier::fanout::Zone;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::{Mutex, RwLock};

/// Name of the file in the data directory that stores this disk's id and all disk records.
const FILE: &str = "ring-disks.json";

/// The JSON form of a gossip request, its response and the saved file.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The id of the sender's disk.
    disk: u64,
    /// The founder of the sender's consensus ring.
    founder: Option<MemberId>,
    /// A summary of the sender's ring file, if it uses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    file: Option<FileIdentity>,
    disks: Records,
    /// The [digest](Disks::digest) of the sender's records. If it is set, `disks` may omit records. A member's request
    /// without a digest makes the responder republish its own record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    digest: Option<u64>,
    /// The [digest](Disk::digest) of each of the sender's records, so that the peer sends only the records that differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    known: Option<BTreeSet<u64>>,
    /// Whether the request must fail unless the responder has saved its records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_durable: bool,
}

/// What a [`Report`] says about the records.
enum Detail {
    Digest,
    /// The digest of each record.
    List,
    /// The digest of each record, and the records whose digests are not in this set.
    Except(BTreeSet<u64>),
    All,
}

impl Topic for Report {
    const NAME: &'static str = "disks";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(2)).periodic();
    type Reply = Self;
}

pub(crate) struct Gossip {
    /// The random id of this node's disk.
    id: AtomicU64,
    /// Whether saving to the file is disabled.
    is_detached: AtomicBool,
    /// Whether this node's record must get a new version even if it has not changed.
    needs_version: AtomicBool,
    has_exchanged: AtomicBool,
    /// This node's advertised address if it uses a ring file; otherwise `None`.
    file_address: Option<String>,
    pub(crate) disks: RwLock<Disks>,
    /// The promise that this node's record gets when it is published.
    pub(crate) group_promise: Mutex<Option<GroupPromise>>,
    /// The disk records as last saved, without their frequently changing fields; `None` while they have not been saved
    /// to a file.
    saved: Arc<tokio::sync::Mutex<Option<Records>>>,
    path: PathBuf,
    client: Client,
    env: Env,
}

impl Gossip {
    pub(crate) fn open(
        data_dir: &Path,
        file_address: Option<String>,
        client: Client,
        env: &Env,
    ) -> anyhow::Result<Self> {
        let path = data_dir.join(FILE);
        let context = || {
            format!(
                "read {} (if you delete it, the ring treats this disk as replaced)",
                path.display()
            )
        };
        let (id, records) = match env.fs.read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => (env.rng.next_u64(), None),
            bytes => {
                let report: Report = serde_json::from_slice(&bytes.with_context(context)?).with_context(context)?;
                (report.disk, Some(report.disks))
            }
        };
        Ok(Self {
            id: id.into(),
            is_detached: false.into(),
            needs_version: true.into(),
            has_exchanged: false.into(),
            file_address,
            saved: Arc::new(records.as_ref().map(essentials).into()),
            disks: RwLock::new(Disks::new(records.unwrap_or_default())),
            group_promise: Mutex::default(),
            path,
            client,
            env: env.clone(),
        })
    }

    pub(crate) fn id(&self) -> u64 {
        self.id.load(Ordering::Acquire)
    }

    /// Returns whether the first round of gossip has finished.
    pub(crate) fn has_exchanged(&self) -> bool {
        self.has_exchanged.load(Ordering::Acquire)
    }

    pub(crate) fn set_exchanged(&self) {
        self.has_exchanged.store(true, Ordering::Release);
    }

    /// Gives this node's disk a new random id. The old id counts as a missing disk once the new one is published.
    pub(crate) async fn renew_id(&self) {
        let mut saved = self.saved.lock().await;
        self.id.store(self.env.rng.next_u64(), Ordering::Release);
        *saved = None;
    }

    /// Switches to the disk id `id` for the rest of this process's life, and stops saving the id and the disk records
    /// to the file.
    pub(crate) async fn detach(&self, id: u64) {
        let _saving = self.saved.lock().await;
        self.is_detached.store(true, Ordering::Release);
        self.id.store(id, Ordering::Release);
    }

    /// The address under which the ring file lists this node.
    pub(crate) fn file_name(&self) -> Option<String> {
        let (address, disks) = (self.file_address.as_ref()?, self.disks.read());
        let alias = disks.records.get(&self.id()).map(|disk| &disk.member);
        std::iter::once(address)
            .chain(alias)
            .find(|name| disks.is_member(name))
            .cloned()
    }

    /// Returns the summary of this node's ring file, or `None` without one.
    pub(crate) fn file_identity(&self) -> Option<FileIdentity> {
        self.file_address.as_ref()?;
        let name = self.file_name();
        Some(FileIdentity::new(self.disks.read().members(), name.as_deref()))
    }

    /// The record of this node's disk.
    pub(crate) fn own(&self) -> Option<Disk> {
        self.disks.read().records.get(&self.id()).cloned()
    }

    /// Updates the record of this node's disk. The disk id is saved first, and nothing is published if that fails: a
    /// restart would draw a new id, and the disk published under the old one would look lost.
    pub(crate) async fn publish(&self, disk: Disk) {
        let is_durable = self.saved.lock().await.is_some();
        if is_durable || self.save().await.is_ok() {
            let is_due = self.needs_version.swap(false, Ordering::Relaxed);
            self.store(&mut self.disks.write(), disk, is_due);
        }
    }

    fn store(&self, disks: &mut Disks, mut disk: Disk, needs_version: bool) {
        if let Some(groups) = &mut disk.groups {
            groups.promise.clone_from(&self.group_promise.lock());
        }
        if needs_version || !disks.is_published(self.id(), &disk) {
            disks.publish(self.id(), disk, self.env.clock.now());
        }
    }

    /// Changes the promise in this node's record.
    pub(crate) fn publish_promise(&self, promise: Option<GroupPromise>) {
        *self.group_promise.lock() = promise;
        let mut disks = self.disks.write();
        if let Some(own) = disks.records.get(&self.id()).cloned() {
            self.store(&mut disks, own, false);
        }
    }

    /// Sends this node's record to `member` at `address`, and returns whether that member has saved the record.
    pub(crate) async fn tell(&self, member: MemberId, address: &str, founder: Option<MemberId>) -> bool {
        let request = Report {
            is_durable: true,
            ..self.report(founder, Detail::List)
        };
        let Ok(report) = self.client.call(address, &request).await else {
            return false;
        };
        let (disk, is_same_ring) = (report.disk, report.founder == founder);
        self.merge(report, founder);
        is_same_ring && self.disks.read().disk_of(&member.to_string()) == Some(disk)
    }

    pub(crate) fn respond(&self, mut report: Report, founder: Option<MemberId>) -> Report {
        let (theirs, known) = (report.digest, report.known.take());
        if theirs.is_none() && (known.is_some() || !report.disks.is_empty()) {
            self.needs_version.store(true, Ordering::Relaxed);
        }
        self.merge(report, founder);
        let detail = match (theirs, known) {
            (Some(digest), _) if digest == self.disks.read().digest() => Detail::Digest,
            (_, Some(known)) => Detail::Except(known),
            (Some(_), None) => Detail::List,
            (None, None) => Detail::All,
        };
        self.report(founder, detail)
    }

    /// Exchanges disk records with the nodes at `addresses`. If one of the addresses turns out to lead to this node
    /// itself, returns that address. With `renews`, all of them publish their records anew.
    pub(crate) async fn exchange(
        &self,
        addresses: Vec<String>,
        founder: Option<MemberId>,
        renews: bool,
    ) -> Option<String> {
        let mut request = self.report(founder, if renews { Detail::List } else { Detail::Digest });
        request.digest.take_if(|_| renews);
        self.needs_version.fetch_or(renews, Ordering::Relaxed);
        let exchanges = addresses
            .into_iter()
            .map(|address| self.exchange_with(address, &request, founder));
        join_all(exchanges).await.into_iter().flatten().min()
    }

    async fn exchange_with(&self, address: String, request: &Report, founder: Option<MemberId>) -> Option<String> {
        let mut report = self.client.call(&address, request).await.ok()?;
        let (is_self, theirs, known) = (report.disk == self.id(), report.digest, report.known.take());
        self.merge(report, founder);
        // Equal digests end the exchange, even if this node has learned something from another peer meanwhile.
        if let Some(known) = known
            && theirs != Some(self.disks.read().digest())
        {
            let request = self.report(founder, Detail::Except(known));
            // If this fails, a later round repeats it.
            if let Ok(report) = self.client.call(&address, &request).await {
                self.merge(report, founder);
            }
        }
        is_self.then_some(address)
    }

    fn merge(&self, report: Report, founder: Option<MemberId>) {
        if !report.disks.is_empty() && report.founder == founder && !self.is_of_another_file(&report) {
            self.disks
                .write()
                .merge(report.disk, report.disks, self.env.clock.now());
        }
    }

    /// Returns whether the sender of `report` claims the address of one of this ring's members, but uses an unrelated
    /// ring file.
    fn is_of_another_file(&self, report: &Report) -> bool {
        let (is_member, disks) = (self.file_name().is_some(), self.disks.read());
        let claimed = report.disks.get(&report.disk).map(|disk| &disk.member);
        let claimed = claimed.filter(|name| report.file.is_some() && disks.is_member(name));
        claimed.is_some_and(|name| is_foreign(&disks, is_member, name, report.disk, report.file.as_ref()))
    }

    fn report(&self, founder: Option<MemberId>, detail: Detail) -> Report {
        let (file, disks) = (self.file_identity(), self.disks.read());
        // Any records include the sender's own, which the recipient needs to decide whether to accept the others.
        let is_sent = |(id, disk): &(&u64, &Disk)| match &detail {
            Detail::Digest => false,
            Detail::List => **id == self.id(),
            Detail::Except(known) => **id == self.id() || !known.contains(&disk.digest(**id)),
            Detail::All => true,
        };
        let list = || disks.records.iter().map(|(id, disk)| disk.digest(*id)).collect();
        Report {
            file,
            disk: self.id(),
            founder,
            disks: (disks.records.iter().filter(is_sent))
                .map(|(id, disk)| (*id, disk.clone()))
                .collect(),
            digest: Some(disks.digest()),
            known: matches!(detail, Detail::List | Detail::Except(_)).then(list),
            is_durable: false,
        }
    }

    /// Writes the file if the records changed in a way that matters after a restart.
    pub(crate) async fn save(&self) -> anyhow::Result<()> {
        let mut saved = Arc::clone(&self.saved).lock_owned().await;
        let current = Some(essentials(&self.disks.read().records));
        if *saved == current || self.is_detached.load(Ordering::Acquire) {
            return Ok(());
        }
        let bytes = serde_json::to_vec(&self.report(None, Detail::All))?;
        // If this call is cancelled, the file may have either content.
        saved.iter_mut().for_each(Records::clear);
        let mut saved = crate::member::replace_file("ring-disks", (&self.path, saved), bytes, &self.env)
            .await
            .with_context(|| format!("write {}", self.path.display()))?;
        *saved = current;
        Ok(())
    }
}

/// The disk records that a process outside the ring has fetched from a member.
#[derive(Default)]
pub(crate) struct Fetched {
    pub(crate) records: Records,
    /// The ring at the time when the records were fetched.
    ring: Option<Arc<Document>>,
}

impl Fetched {
    /// Returns whether the ring is unchanged since the fetch, apart from limits.
    fn describes(&self, now: &Document) -> bool {
        self.ring.as_ref().is_some_and(|then| {
            (&then.members, then.replication_factor, then.thin) == (&now.members, now.replication_factor, now.thin)
        })
    }

    /// Returns whether the records show that the document's under-replicated samples are all in the bucket. Later
    /// changes of the members do not alter that; see [`is_under_replication_repaired`].
    pub(crate) fn is_under_replication_repaired(&self, document: &Document) -> bool {
        self.ring.as_ref().is_some_and(|then| then.thin == document.thin)
            && is_under_replication_repaired(&self.records, document)
    }

    /// Returns the zone that all missing disks share, if the records describe the document; see [`lost_zone`].
    pub(crate) fn lost_zone(&self, document: &Document) -> Option<Zone> {
        lost_zone(&self.records, i64::MIN).filter(|_| self.describes(document))
    }

    /// Returns the time up to which a member restored from an old copy of its disk may lack samples; see
    /// [`restored_until`].
    pub(crate) fn restored_until(&self, document: &Document) -> Option<model::time::Timestamp> {
        restored_until(&self.records, document)
    }

    /// Returns the zones, by address, of the members that are unchanged since the fetch; see [`zones_of_document`]. If
    /// those span enough zones, the ring has placed copies in distinct zones all the time, so their records still hold.
    pub(crate) fn zones(&self, document: &Document) -> BTreeMap<String, Zone> {
        let replication = |ring: &Document| (ring.replication_factor, ring.thin);
        let Some(then) = self
            .ring
            .as_ref()
            .filter(|then| replication(then) == replication(document))
        else {
            return BTreeMap::new();
        };
        let mut unchanged = document.clone();
        unchanged.members.retain(|member| then.members.contains(member));
        zones_of_document(&self.records, &unchanged)
    }
}

/// Fetches the disk records from a random member.
pub(crate) async fn fetch_history(client: &Client, document: &Arc<Document>, env: &Env) -> Option<Fetched> {
    let members: Vec<_> = document.present().collect();
    let member = members.get(env.rng.next_u64() as usize % members.len().max(1));
    let report = client.call(&member?.address, &Report::default()).await.ok()?;
    (report.founder == document.founder).then_some(Fetched {
        records: report.disks,
        ring: Some(document.clone()),
    })
}

/// The records without the versions and repair progress of live disks, which can change every second.
fn essentials(records: &Records) -> Records {
    let mut records = records.clone();
    for disk in records.values_mut().filter(|disk| disk.missing_since.is_none()) {
        (disk.version, disk.repair) = Default::default();
    }
    records
}

#[cfg(test)]
mod tests {
    use super::{super::disk_history::History, *};
    use cluster::member::{Member, MemberId, State};

    #[test]
    fn fetched_zones_outlast_a_change_of_members_while_the_others_span_enough_zones() {
        let member = |(id, zone): (u64, &str)| Member {
            id: MemberId::new(id).unwrap(),
            address: id.to_string(),
            zone: zone.to_owned(),
            weight: 100,
            state: State::Active,
            since_epoch: 1,
        };
        let mut ring = Document {
            replication_factor: 3,
            members: (1..).zip(["a", "b", "c", "a"]).map(member).collect(),
            ..Document::default()
        };
        let disk = |member: &Member| Disk {
            member: member.id.to_string(),
            history: Some(History::next(None, &member.zone, true, None, 0)),
            ..Disk::default()
        };
        let fetched = Fetched {
            records: (0..).zip(ring.members.iter().map(disk)).collect(),
            ring: Some(Arc::new(ring.clone())),
        };
        ring.members[3].since_epoch = 2;
        ring.members.push(member((5, "b")));
        assert_eq!(Vec::from_iter(fetched.zones(&ring).into_keys()), ["1", "2", "3"]);
        // Zone a may have had no active member in between.
        ring.members[0].since_epoch = 3;
        assert!(fetched.zones(&ring).is_empty());
    }

    #[test]
    fn fetched_records_outlast_a_change_of_limits_but_not_of_replication() {
        let mut ring = Document::default();
        let fetched = Fetched {
            ring: Some(Arc::new(ring.clone())),
            ..Fetched::default()
        };
        (ring.epoch, ring.limits.shard_size) = (1, Some(3));
        assert!(fetched.describes(&ring) && !Fetched::default().describes(&ring));
        ring.replication_factor += 1;
        assert!(!fetched.describes(&ring));
    }
}
