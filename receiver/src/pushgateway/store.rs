//! This node's copy of the groups: in memory, and in one checksummed file each.
//!
//! Tombstones are dropped after [`TOMBSTONE_TTL`]. The ring's *horizon* is the time before which tombstones may have
//! been dropped. A node that last synced before the horizon may have missed a tombstone, so it discards its older
//! groups and fetches them again.

use super::{
    detached,
    group::{Family, Group, Id, Input, Writer},
    purge::Purge,
};
use bytes::Bytes;
use model::{
    env::{Env, Fs},
    memory::{Charge, Consumer, Demand},
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use std::{
    collections::{BTreeMap, HashSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicUsize, Ordering::SeqCst},
    },
};
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// How long tombstones are kept, in milliseconds.
const TOMBSTONE_TTL: i64 = 30 * 60_000;

/// Margin for clock skew, in milliseconds: a tombstone is dropped only when it is this much older than the tombstone
/// horizon.
const HORIZON_MARGIN: i64 = 5 * 60_000;

/// How long after its removal from a group a series still needs a stale marker, in milliseconds.
const ENDED_TTL: i64 = 10 * 60_000;

const MAGIC: &[u8] = b"NXPG\x01";
const PROGRESS_FILE: &str = "progress";

/// A fixed set of locks. A key's hash selects its lock.
pub(super) struct Locks(Vec<tokio::sync::Mutex<()>>);

impl Default for Locks {
    fn default() -> Self {
        Self((0..64).map(|_| tokio::sync::Mutex::default()).collect())
    }
}

impl Locks {
    pub(super) async fn lock(&self, hash: u64) -> tokio::sync::MutexGuard<'_, ()> {
        self.0[hash as usize % self.0.len()].lock().await
    }
}

pub(super) struct Entry {
    pub(super) id: Id,
    pub(super) group: Group,
    pub(super) hash: u64,
    /// The encoded labels of series that left the group and still need a stale marker.
    pub(super) ended: Mutex<Vec<Bytes>>,
    /// When this node last finished writing the group's periodic samples; `i64::MAX` while it is writing them.
    pub(super) written: AtomicI64,
    charge: Charge,
}

impl Entry {
    pub(super) fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    pub(super) fn clear_ended(&self) {
        *self.ended.lock() = Vec::new();
        self.charge.set(self.group.bytes());
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Progress {
    /// When this node last synced with a ring of several members; 0 if never.
    pub(super) synced: Timestamp,
    pub(super) horizon: Timestamp,
}

#[derive(Default)]
struct Entries {
    by_id: BTreeMap<Id, Arc<Entry>>,
    by_tenant: BTreeMap<Tenant, BTreeMap<Id, Arc<Entry>>>,
    digest: u64,
}

pub(super) struct Store {
    dir: PathBuf,
    env: Env,
    entries: Mutex<Entries>,
    /// The current sync progress, and the progress last saved to disk.
    progress: Mutex<(Progress, Progress)>,
    progress_lock: tokio::sync::Mutex<()>,
    /// The purges by id, and how many of them the stored groups are known to be free of.
    purges: Mutex<BTreeMap<u128, Arc<Purge>>>,
    purges_applied: AtomicUsize,
    locks: Locks,
    live: Gauge,
    pub(super) bytes: Gauge,
}

impl Store {
    pub(super) fn open(dir: PathBuf, env: Env, registry: &mut Registry) -> io::Result<Arc<Self>> {
        let store = Self {
            dir,
            env,
            entries: Mutex::default(),
            progress: Mutex::default(),
            progress_lock: tokio::sync::Mutex::default(),
            purges: Mutex::default(),
            purges_applied: AtomicUsize::new(0),
            locks: Locks::default(),
            live: Gauge::default(),
            bytes: Gauge::default(),
        };
        let damaged = Gauge::<i64>::default();
        registry.register(
            "narthex_pushgateway_groups",
            "Pushgateway groups of all tenants",
            store.live.clone(),
        );
        registry.register(
            "narthex_pushgateway_bytes",
            "Memory of the Pushgateway groups",
            store.bytes.clone(),
        );
        let help = "Pushgateway files that could not be loaded at start-up";
        registry.register("narthex_pushgateway_damaged_files", help, damaged.clone());
        let files = match store.env.fs.list(&store.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files?,
        };
        for file in files {
            let path = store.dir.join(&file.name);
            if path.extension().is_some_and(|extension| extension == "tmp") {
                drop(store.env.fs.remove_file(&path));
            } else if let Err(error) = store.load(&file.name) {
                tracing::error!(path = %path.display(), error, "cannot load a Pushgateway group; it is missing until another member or a push restores it");
                damaged.inc();
            }
        }
        Ok(Arc::new(store))
    }

    fn load(&self, name: &str) -> Result<(), String> {
        let file = self
            .env
            .fs
            .read(&self.dir.join(name))
            .map_err(|error| error.to_string())?;
        let mut input = Input::new(content_of(&file).ok_or("wrong checksum or unknown format")?);
        if name == PROGRESS_FILE {
            let progress = Progress {
                synced: input.time()?,
                horizon: input.time()?,
            };
            *self.progress.lock() = (progress, progress);
            return Ok(());
        }
        let (group, mut ended) = (Group::read(&mut input)?, Vec::new());
        while !input.rest().is_empty() && group.newest().at > self.env.clock.now() - ENDED_TTL {
            ended.push(Bytes::copy_from_slice(input.bytes()?));
        }
        let entry = self.entry(group, ended).0;
        self.set(entry.id, Some(entry));
        Ok(())
    }

    /// Creates the entry of a group and returns it with the content of its file.
    fn entry(&self, group: Group, ended: Vec<Bytes>) -> (Arc<Entry>, Vec<u8>) {
        let mut out = Writer::default();
        group.write(&mut out);
        let (hash, charge) = (xxh3_64(&out.0), self.env.memory().charge(Consumer::Series));
        charge.set(group.bytes());
        for series in &ended {
            charge.grow(series.len() + size_of::<Bytes>());
            out.bytes(series);
        }
        (
            Arc::new(Entry {
                id: group.id(),
                group,
                hash,
                ended: Mutex::new(ended),
                written: AtomicI64::new(0),
                charge,
            }),
            out.0,
        )
    }

    fn set(&self, id: Id, entry: Option<Arc<Entry>>) {
        let entries = &mut *self.entries.lock();
        let old = entries.by_id.remove(&id);
        for (entry, sign) in old.iter().map(|old| (old, -1)).chain(entry.iter().map(|new| (new, 1))) {
            entries.digest ^= entry.hash;
            self.live.inc_by(sign * i64::from(entry.group.is_live()));
            self.bytes.inc_by(sign * entry.group.bytes() as i64);
            let of_tenant = entries.by_tenant.entry(entry.group.tenant.clone()).or_default();
            if sign > 0 {
                of_tenant.insert(id, entry.clone());
                entries.by_id.insert(id, entry.clone());
            } else if of_tenant.remove(&id).is_some() && of_tenant.is_empty() {
                entries.by_tenant.remove(&entry.group.tenant);
            }
        }
    }

    pub(super) fn get(&self, id: Id) -> Option<Arc<Entry>> {
        self.entries.lock().by_id.get(&id).cloned()
    }

    /// Returns up to `limit` entries in id order, starting at id `from`.
    pub(super) fn page(&self, from: Id, limit: usize) -> Vec<Arc<Entry>> {
        self.entries
            .lock()
            .by_id
            .range(from..)
            .take(limit)
            .map(|(_, entry)| entry.clone())
            .collect()
    }

    pub(super) fn all(&self) -> Vec<Arc<Entry>> {
        self.page(0, usize::MAX)
    }

    pub(super) fn tenants(&self) -> Vec<Tenant> {
        self.entries.lock().by_tenant.keys().cloned().collect()
    }

    pub(super) fn of_tenant(&self, tenant: &Tenant) -> Vec<Arc<Entry>> {
        self.entries
            .lock()
            .by_tenant
            .get(tenant)
            .into_iter()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    pub(super) fn digest(&self) -> u64 {
        self.entries.lock().digest
    }

    /// Whether there is no group, not even a deleted one.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.lock().by_id.is_empty()
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress.lock().0
    }

    /// Merges a change, durably. After an error, the group in memory is unchanged.
    pub(super) async fn merge(self: &Arc<Self>, change: Group) -> Result<(), String> {
        let store = self.clone();
        detached(&self.env, async move { store.merge_now(&change).await }).await?
    }

    async fn merge_now(&self, change: &Group) -> Result<(), String> {
        let id = change.id();
        let _locked = self.locks.lock(id as u64).await;
        let old = self.get(id);
        let purges = self.purges_of(&change.tenant);
        let before = old.as_ref().and_then(|old| purged(old.group.clone(), &purges));
        let before = before.unwrap_or_else(|| change.emptied());
        let Some(group) = purged(before.merged(change), &purges) else {
            return Ok(());
        };
        let is_obsolete = old.is_none() && is_droppable(&group, self.progress().horizon);
        if group == before || is_obsolete {
            return Ok(());
        }
        if let Some(more @ 1..) = group.bytes().checked_sub(before.bytes()) {
            self.env
                .memory()
                .check(Demand::NewSeries, more)
                .map_err(|error| error.to_string())?;
        }
        let mut ended = Vec::new();
        // Write no stale markers after a series deletion, because they would recreate the deleted series. Write them
        // anyway if a periodic write during the deletion has already recreated the series.
        let written = old.as_ref().map_or(0, |old| old.written.load(SeqCst));
        let needs_markers = group.erased == before.erased || written >= group.erased.at;
        if needs_markers && group.newest().at > self.env.clock.now() - ENDED_TTL {
            let earlier = old.as_ref().map(|old| old.ended.lock().clone()).unwrap_or_default();
            let gauges = [before.gauges(), group.gauges()];
            let mut seen: HashSet<&[u8]> = group
                .families
                .values()
                .chain(&gauges[1])
                .flat_map(Family::series)
                .collect();
            let left = before.families.values().chain(&gauges[0]).flat_map(Family::series);
            // Bound the total size of the series that await stale markers, which would grow with each replacement of
            // the group. Dropping some is safe: the node that handled each replacement has already written its markers.
            let mut room = 3 * before.bytes() + group.bytes();
            for series in left
                .chain(earlier.iter().map(|series| &**series))
                .filter(|series| seen.insert(*series))
            {
                let Some(rest) = room.checked_sub(series.len()) else {
                    break;
                };
                room = rest;
                ended.push(Bytes::copy_from_slice(series));
            }
        }
        let (entry, content) = self.entry(group, ended);
        entry.written.store(written, SeqCst);
        self.write(format!("{id:032x}"), Some(content)).await?;
        self.set(id, Some(entry));
        Ok(())
    }

    pub(super) fn note_purge(&self, purge: Purge) {
        self.purges.lock().entry(purge.id).or_insert_with(|| Arc::new(purge));
    }

    fn purges_of(&self, tenant: &Tenant) -> Vec<Arc<Purge>> {
        let purges = self.purges.lock();
        purges.values().filter(|one| one.tenant == *tenant).cloned().collect()
    }

    /// Whether every noted purge is applied.
    pub(super) fn is_purged(&self) -> bool {
        self.purges_applied.load(SeqCst) == self.purges.lock().len()
    }

    /// Applies the noted purges to every group, and removes the files that could not be loaded.
    pub(super) async fn apply_purges(self: &Arc<Self>) -> Result<(), String> {
        if self.is_purged() {
            return Ok(());
        }
        let store = self.clone();
        let apply = async move {
            let count = store.purges.lock().len();
            // Wait for the changes that began before a purge was noted.
            for lock in &store.locks.0 {
                drop(lock.lock().await);
            }
            let files = store.on_disk(|fs, dir| fs.list(dir)).await?.unwrap_or_default();
            let ids = Vec::from_iter(files.iter().filter_map(|file| Id::from_str_radix(&file.name, 16).ok()));
            for id in ids {
                store.purge_group(id).await?;
            }
            store.purges_applied.fetch_max(count, SeqCst);
            Ok(())
        };
        detached(&self.env, apply).await?
    }

    async fn purge_group(&self, id: Id) -> Result<(), String> {
        let (_locked, name) = (self.locks.lock(id as u64).await, format!("{id:032x}"));
        let Some(old) = self.get(id) else {
            return self.write(name, None).await;
        };
        let purges = self.purges_of(&old.group.tenant);
        if purges.is_empty() {
            return Ok(());
        }
        let Some(group) = purged(old.group.clone(), &purges) else {
            self.write(name, None).await?;
            self.set(id, None);
            return Ok(());
        };
        let is_purged = |series: &[u8]| purges.iter().any(|purge| purge.selects(series));
        if group == old.group {
            // The file keeps the series that have left the group, also after their stale markers are written.
            let path = name.clone();
            let file = self.on_disk(move |fs, dir| fs.read(&dir.join(path))).await?;
            let mut input = Input::new(file.as_deref().and_then(content_of).unwrap_or_default());
            if Group::read(&mut input).is_ok() && !std::iter::from_fn(|| input.bytes().ok()).any(is_purged) {
                return Ok(());
            }
        }
        let mut ended = old.ended.lock().clone();
        ended.retain(|series| !is_purged(series));
        let (entry, content) = self.entry(group, ended);
        entry.written.store(old.written.load(SeqCst), SeqCst);
        self.write(name, Some(content)).await?;
        self.set(id, Some(entry));
        Ok(())
    }

    /// Reads from the directory. Returns `None` for what does not exist.
    async fn on_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Fs, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>, String> {
        let (fs, dir) = (self.env.fs.clone(), self.dir.clone());
        let result = self
            .env
            .spawn
            .run_blocking("pushgateway", move || read(&*fs, &dir))
            .await;
        match result.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result
                .map(Some)
                .map_err(|error| format!("cannot read the groups on disk: {error}")),
        }
    }

    /// Removes the groups for which `is_unwanted` holds, without tombstones.
    pub(super) async fn discard(&self, is_unwanted: impl Fn(&Entry) -> bool) -> Result<(), String> {
        for entry in self.all().into_iter().filter(|entry| is_unwanted(entry)) {
            let _locked = self.locks.lock(entry.id as u64).await;
            if self.get(entry.id).is_some_and(|entry| is_unwanted(&entry)) {
                self.write(format!("{:032x}", entry.id), None).await?;
                self.set(entry.id, None);
            }
        }
        Ok(())
    }

    /// Raises this node's tombstone horizon (the time before which tombstones may have been dropped) to `horizon`,
    /// which another member reported. If this node last synced before `horizon`, it discards the groups that have not
    /// changed after `horizon`, because it may have missed their deletion.
    pub(super) async fn adopt(&self, horizon: Timestamp) -> Result<(), String> {
        if horizon <= self.progress().horizon || horizon > self.env.clock.now() {
            return Ok(());
        }
        let _locked = self.progress_lock.lock().await;
        let own = self.progress();
        if own.synced != 0 && own.synced < horizon {
            self.discard(|entry| entry.group.newest().at <= horizon).await?;
        }
        let synced = if own.synced == 0 { 0 } else { own.synced.max(horizon) };
        self.progress.lock().0 = Progress {
            synced,
            horizon: own.horizon.max(horizon),
        };
        Ok(())
    }

    /// Records a sync that began at `at`, and drops old tombstones.
    pub(super) async fn note_sync(&self, at: Timestamp, has_peers: bool) -> Result<(), String> {
        let _locked = self.progress_lock.lock().await;
        let (mut progress, saved) = *self.progress.lock();
        let (entries, due) = (self.all(), at - TOMBSTONE_TTL);
        if has_peers || progress.synced != 0 {
            progress.synced = at;
            if entries.iter().any(|entry| is_droppable(&entry.group, due)) {
                progress.horizon = progress.horizon.max(due);
            }
        }
        self.progress.lock().0 = progress;
        let is_first = saved.synced == 0 && progress.synced != 0 && !entries.is_empty();
        if is_first || progress.horizon != saved.horizon {
            let mut out = Writer::default();
            out.time(progress.synced).time(progress.horizon);
            self.write(PROGRESS_FILE.to_owned(), Some(out.0)).await?;
            self.progress.lock().1 = progress;
        }
        let horizon = if progress.synced == 0 { due } else { progress.horizon };
        self.discard(|entry| is_droppable(&entry.group, horizon)).await
    }

    /// Replaces or removes a file, durably.
    async fn write(&self, name: String, content: Option<Vec<u8>>) -> Result<(), String> {
        let (fs, dir) = (self.env.fs.clone(), self.dir.clone());
        let is_first = self.is_empty();
        let work = move || {
            let (path, temporary) = (dir.join(&name), dir.join(name + ".tmp"));
            let Some(content) = content else {
                return match fs.remove_file(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                    _ => fs.sync_dir(&dir),
                };
            };
            if let Some(parent) = dir.parent().filter(|_| is_first) {
                fs.create_dir(&dir)?;
                fs.sync_dir(parent)?;
            }
            let written = fs.create(&temporary).and_then(|mut file| {
                file.append(&[MAGIC, &xxh3_64(&content).to_le_bytes()].concat())?;
                file.append(&content)?;
                file.sync()?;
                fs.rename(&temporary, &path)
            });
            written.inspect_err(|_| drop(fs.remove_file(&temporary)))?;
            fs.sync_dir(&dir)
        };
        let result = self.env.spawn.run_blocking("pushgateway", work).await;
        let result = result.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()));
        result.map_err(|error| format!("cannot store the group on disk: {error}"))
    }
}

/// Returns the content of a file, if its format and checksum are right.
fn content_of(file: &[u8]) -> Option<&[u8]> {
    let (sum, content) = file.strip_prefix(MAGIC)?.split_first_chunk::<8>()?;
    (xxh3_64(content).to_le_bytes() == *sum).then_some(content)
}

fn purged(group: Group, purges: &[Arc<Purge>]) -> Option<Group> {
    purges.iter().try_fold(group, |group, purge| purge.apply(group))
}

fn is_droppable(group: &Group, horizon: Timestamp) -> bool {
    !group.is_live() && group.newest().at < horizon - HORIZON_MARGIN
}

#[cfg(test)]
mod tests {
    use super::{super::group::Version, *};
    use model::{
        env::{
            Rng,
            memory::MemoryFs,
            testing::{TestClock, TestSpawn},
        },
        label::Labels,
    };

    const NOW: Timestamp = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;

    struct Zero;

    impl Rng for Zero {
        fn next_u64(&self) -> u64 {
            0
        }
    }

    fn open(fs: &Arc<MemoryFs>) -> Arc<Store> {
        let env = Env {
            clock: TestClock::new(NOW),
            rng: Arc::new(Zero),
            fs: fs.clone(),
            spawn: Arc::new(TestSpawn::Tokio),
        };
        Store::open("/pushgateway".into(), env, &mut Registry::default()).unwrap()
    }

    fn push(job: &str, at: Timestamp) -> Group {
        let key = Labels::new([("job", job)]).unwrap();
        Group {
            pushed: Version { at, tie: 1 },
            ..Group::empty(Tenant::default(), key)
        }
    }

    #[tokio::test]
    async fn an_acknowledged_change_survives_a_full_disk_and_a_power_loss() {
        let fs = Arc::new(MemoryFs::new());
        let store = open(&fs);
        store.merge(push("a", NOW)).await.unwrap();
        fs.set_capacity(Some(fs.used()));
        assert!(store.merge(push("a", NOW + 1)).await.is_err());
        assert_eq!(store.all()[0].group, push("a", NOW));
        fs.set_capacity(None);
        store.merge(push("a", NOW + 2)).await.unwrap();
        for seed in 0..10 {
            assert_eq!(open(&Arc::new(fs.power_loss(seed))).all()[0].group, push("a", NOW + 2));
        }
    }

    #[tokio::test]
    async fn a_purged_group_leaves_no_file_and_returns_only_with_a_later_push() {
        let fs = Arc::new(MemoryFs::new());
        let store = open(&fs);
        let purge = |id, job, until| Purge {
            id,
            tenant: Tenant::default(),
            selectors: vec![vec![model::matcher::Matcher::equal("job", job)]],
            range: model::time::TimeRange::new(0, until),
            at: NOW,
        };
        for (id, job, until) in [(1, "a", NOW), (2, "purged in the past", NOW - HOUR / 2)] {
            store.merge(push(job, NOW - HOUR)).await.unwrap();
            store.note_purge(purge(id, job, until));
        }
        store.apply_purges().await.unwrap();
        store.merge(push("a", NOW - HOUR)).await.unwrap();
        let groups = |store: &Store| Vec::from_iter(store.all().iter().map(|entry| entry.group.clone()));
        assert_eq!(groups(&open(&fs)), [push("purged in the past", NOW - HOUR)]);
        store.merge(push("a", NOW + 1)).await.unwrap();
        assert!(groups(&store).contains(&push("a", NOW + 1)));
    }

    #[tokio::test]
    async fn node_that_was_down_until_a_tombstone_expired_discards_the_deleted_group() {
        let disks = [(); 3].map(|()| Arc::new(MemoryFs::new()));
        let [current, absent, standalone] = disks.each_ref().map(open);
        let group = push("a", NOW - 3 * HOUR);
        for (store, has_peers) in [(&current, true), (&absent, true), (&standalone, false)] {
            store.merge(group.clone()).await.unwrap();
            store.note_sync(NOW - 3 * HOUR, has_peers).await.unwrap();
        }
        let deleted = Version {
            at: NOW - 2 * HOUR,
            tie: 1,
        };
        current
            .merge(Group {
                deleted,
                ..group.emptied()
            })
            .await
            .unwrap();
        current.note_sync(NOW, true).await.unwrap();
        assert!(current.all().is_empty());
        let (horizon, returned) = (open(&disks[0]).progress().horizon, open(&disks[1]));
        returned.adopt(horizon).await.unwrap();
        standalone.adopt(horizon).await.unwrap();
        assert_eq!((returned.all().len(), standalone.all().len()), (0, 1));
    }
}
