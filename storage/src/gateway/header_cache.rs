//! Tracks which index headers are on disk and which are open. Both sets are bounded, with LRU eviction.

use super::{header::Header, metrics::GatewayMetrics};
use crate::disk::lacking_space;
use model::{
    env::{Env, Fs},
    memory::{self, Charge, Consumer, Demand},
};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Weak},
};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

/// Default limit on the total size of the index headers cached on disk.
const DISK_BYTES_DEFAULT: u64 = 10 << 30;

/// File name of a cached index header within its block's cache directory.
const HEADER_FILE: &str = "header";

/// Minimum size of a header that is memory-mapped. Smaller ones are read, because a mapping takes whole pages and the
/// number of mappings per process is limited.
pub(super) const MAPPED_BYTES_MIN: u64 = 16 << 10;

/// Where a header is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// In a file that counts against the disk limit for headers.
    Disk,
    /// In a file that is unlinked once it is open, because headers in use by queries already fill the disk limit.
    Temporary,
    /// In memory, because the disk is full or failing, or by [`HeaderCache::prefers_memory`].
    Memory,
}

pub(super) struct HeaderCache {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    open_bytes_max: u64,
    state: Mutex<State>,
    charge: Charge,
    metrics: GatewayMetrics,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Ulid, Entry>,
    open_bytes: u64,
    disk_bytes: u64,
    disk_bytes_max: u64,
    /// Whether the bucket is on the same disk as the cache.
    is_bucket_local: bool,
    /// A logical clock for LRU order, incremented on each use.
    clock: u64,
}

#[derive(Default)]
struct Entry {
    /// Size of the header's file, which may still be being written; 0 if there is none.
    disk_bytes: u64,
    used: u64,
    /// A reference that keeps the header open between queries, and the bytes charged for it.
    open: Option<(Arc<Header>, usize)>,
    index: Weak<Header>,
    /// Locked while the header is being loaded, so that concurrent queries share one download.
    loading: Arc<tokio::sync::Mutex<()>>,
}

impl Entry {
    /// Whether a query is using or loading the header. Removing its file would then free no space.
    fn is_in_use(&self) -> bool {
        self.index.strong_count() > usize::from(self.open.is_some()) || Arc::strong_count(&self.loading) > 1
    }
}

impl State {
    fn touch(&mut self, ulid: Ulid) -> &mut Entry {
        self.clock += 1;
        let entry = self.entries.entry(ulid).or_default();
        entry.used = self.clock;
        entry
    }

    /// The entries for which `is_chosen` holds, least recently used first.
    fn by_use(&self, is_chosen: impl Fn(&Entry) -> bool) -> Vec<Ulid> {
        let mut chosen = Vec::from_iter(self.entries.iter().filter(|(_, entry)| is_chosen(entry)));
        chosen.sort_by_key(|(_, entry)| entry.used);
        chosen.into_iter().map(|(ulid, _)| *ulid).collect()
    }
}

impl memory::Cache for HeaderCache {
    fn evict(&self, bytes: usize) {
        let (mut state, target) = (self.state.lock(), self.charge.bytes().saturating_sub(bytes));
        let open = state.by_use(|entry| entry.open.is_some());
        for ulid in open.into_iter().take_while(|_| self.charge.bytes() > target) {
            self.close(&mut state, ulid);
        }
    }
}

impl HeaderCache {
    pub(super) fn new(env: &Env, dir: PathBuf, open_bytes_max: u64, metrics: GatewayMetrics) -> Self {
        Self {
            fs: env.fs.clone(),
            dir,
            open_bytes_max,
            state: Mutex::new(State {
                disk_bytes_max: DISK_BYTES_DEFAULT,
                ..State::default()
            }),
            charge: env.memory().charge(Consumer::Caches),
            metrics,
        }
    }

    pub(super) fn disk_bytes_max(&self) -> u64 {
        self.state.lock().disk_bytes_max
    }

    pub(super) fn set_disk_bytes_max(&self, bytes: u64) {
        self.state.lock().disk_bytes_max = bytes;
    }

    pub(super) fn is_bucket_local(&self) -> bool {
        self.state.lock().is_bucket_local
    }

    pub(super) fn set_bucket_local(&self) {
        self.state.lock().is_bucket_local = true;
    }

    /// Whether the header of a columnar shard should stay in memory instead of a cache file. A header can be several
    /// times as large as its block, and can be rebuilt from a local bucket. Files are used once the open headers take a
    /// sixteenth of the memory.
    pub(super) fn prefers_memory(&self, bytes: usize) -> bool {
        let budget = self.charge.budget();
        let fits = self.charge.bytes() + bytes <= budget.limit() / 16 && bytes <= budget.available(Demand::Cache);
        let state = self.state.lock();
        state.is_bucket_local && fits && state.open_bytes + bytes as u64 <= self.open_bytes_max
    }

    pub(super) fn path(&self, ulid: Ulid) -> PathBuf {
        self.dir.join(ulid.to_string()).join(HEADER_FILE)
    }

    /// Registers the header files left by an earlier process, and removes those of the oldest blocks if the disk limit
    /// is exceeded.
    pub(super) fn recall(&self) {
        let mut state = self.state.lock();
        for entry in self.fs.list(&self.dir).unwrap_or_default() {
            if let Ok(ulid) = Ulid::from_string(&entry.name)
                && let Ok(bytes) = self.fs.size(&self.path(ulid))
            {
                self.set_disk_bytes(&mut state, ulid, bytes);
            }
        }
        let excess = state.disk_bytes.saturating_sub(state.disk_bytes_max);
        self.free(&mut state, excess, 0);
    }

    /// The header, if it is open.
    pub(super) fn get(&self, ulid: Ulid) -> Option<Arc<Header>> {
        self.state.lock().touch(ulid).index.upgrade()
    }

    /// Returns the mutex to lock before loading a header.
    pub(super) fn loading(&self, ulid: Ulid) -> Arc<tokio::sync::Mutex<()>> {
        self.state.lock().touch(ulid).loading.clone()
    }

    /// Makes room for a new index header of `bytes` bytes, and returns where to store it. If the header is not stored
    /// after all, call [`Self::discard`].
    pub(super) fn reserve(&self, ulid: Ulid, bytes: u64) -> Location {
        let lacking = lacking_space(&*self.fs, &self.dir, bytes);
        let mut state = self.state.lock();
        let excess = (state.disk_bytes.saturating_add(bytes)).saturating_sub(state.disk_bytes_max);
        let freed = self.free(&mut state, excess, lacking);
        if freed < lacking {
            Location::Memory
        } else if freed < excess {
            Location::Temporary
        } else {
            self.set_disk_bytes(&mut state, ulid, bytes);
            Location::Disk
        }
    }

    /// Removes header files while the disk is short of space. Returns the bytes freed.
    pub(super) fn give_up_disk(&self) -> u64 {
        let lacking = lacking_space(&*self.fs, &self.dir, 0);
        self.free(&mut self.state.lock(), 0, lacking)
    }

    /// Removes header files that are not in use, least recently used first. Frees `wanted` bytes if that much can be
    /// freed, and in any case tries to free `least` bytes. Returns the bytes freed.
    fn free(&self, state: &mut State, wanted: u64, least: u64) -> u64 {
        if wanted.max(least) == 0 {
            return 0;
        }
        let unused = state.by_use(|entry| entry.disk_bytes > 0 && !entry.is_in_use());
        let unused_bytes: u64 = unused.iter().map(|ulid| state.entries[ulid].disk_bytes).sum();
        let (goal, before) = (
            least.max(if wanted <= unused_bytes { wanted } else { 0 }),
            state.disk_bytes,
        );
        for ulid in unused {
            if before - state.disk_bytes >= goal {
                break;
            }
            self.remove(state, ulid);
            self.metrics.header_evictions.inc();
        }
        before - state.disk_bytes
    }

    /// Registers an index header that was just opened, and keeps it open for later queries if the memory budget allows.
    pub(super) fn put(&self, ulid: Ulid, index: &Arc<Header>, location: Location) {
        let mut state = self.state.lock();
        self.close(&mut state, ulid);
        let entry = state.touch(ulid);
        entry.index = Arc::downgrade(index);
        let resident = match location {
            // Charge only part of a memory-mapped header to the memory budget: the kernel can evict its pages, so only
            // the sampled offsets on the heap must stay in memory.
            Location::Disk => index.size().min(MAPPED_BYTES_MIN).max(index.size() / 32) as usize,
            Location::Memory => index.size() as usize,
            Location::Temporary => return,
        };
        if self.charge.try_grow(Demand::Cache, resident).is_err() {
            return;
        }
        entry.open = Some((index.clone(), resident));
        state.open_bytes += index.size();
        if state.open_bytes > self.open_bytes_max {
            for oldest in state.by_use(|entry| entry.open.is_some()) {
                if oldest == ulid || state.open_bytes <= self.open_bytes_max {
                    break;
                }
                self.close(&mut state, oldest);
            }
        }
    }

    /// Removes a header. Queries that have it open go on using it.
    pub(super) fn discard(&self, ulid: Ulid) {
        self.remove(&mut self.state.lock(), ulid);
    }

    /// Removes the headers of the blocks that `is_kept` rejects. A failed removal is retried by the next call.
    pub(super) fn retain(&self, is_kept: impl Fn(&Ulid) -> bool) {
        let files = self.fs.list(&self.dir).unwrap_or_default();
        let on_disk = files.iter().filter_map(|entry| Ulid::from_string(&entry.name).ok());
        let mut state = self.state.lock();
        let all = on_disk.chain(state.entries.keys().copied());
        for ulid in Vec::from_iter(all.filter(|ulid| !is_kept(ulid))) {
            self.remove(&mut state, ulid);
            state.entries.remove(&ulid);
        }
    }

    fn remove(&self, state: &mut State, ulid: Ulid) {
        self.close(state, ulid);
        self.set_disk_bytes(state, ulid, 0);
        state.touch(ulid).index = Weak::new();
        if let Err(error) = self.fs.remove_dir(&self.dir.join(ulid.to_string()))
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(block = %ulid, %error, "cannot remove a cached index header");
        }
    }

    fn close(&self, state: &mut State, ulid: Ulid) {
        if let Some((index, resident)) = state.entries.get_mut(&ulid).and_then(|entry| entry.open.take()) {
            self.charge.shrink(resident);
            state.open_bytes -= index.size();
        }
    }

    fn set_disk_bytes(&self, state: &mut State, ulid: Ulid, bytes: u64) {
        let before = std::mem::replace(&mut state.touch(ulid).disk_bytes, bytes);
        state.disk_bytes = state.disk_bytes - before + bytes;
        self.metrics.header_disk.set(state.disk_bytes as i64);
    }
}
