//! The series cache on the hot path: maps the encoded labels of a series to its reference in the appender.
//!
//! The bytes are hashed to 128 bits with a secret key. A hit skips decoding, sorting, validation and placement. Each
//! encoding of a series has its own entry (metrics and settings call these "routes" and "spellings"). An evicted entry
//! only costs decoding the labels again. A stale entry costs one rejected reference, after which the series is resent
//! with labels.
//!
//! Each tenant has two generations of entries. Every half hour the young one replaces the old one, and a hit in the old
//! one moves the entry back to the young one. When the cache is full, the tenants with the most entries rotate early.

mod key;
mod table;
mod tables;

use crate::settings::CACHE_ENTRY_BYTES;
use hashbrown::HashMap;
use model::{
    env::Rng,
    memory::{Budget, Charge, Consumer},
    push::SeriesRef,
    tenant::Tenant,
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};
use std::{collections::BinaryHeap, time::Duration};
use tracing_mutex::parkinglot::RwLock;

pub(crate) use key::{Key, KeyHasher, Mixer, ReferencesHasher};
use table::Generation;
pub(crate) use table::{CacheReader, Found, PREFETCH_BATCH, TenantCache};
use tables::Tables;

/// The interval at which the young generation replaces the old one. An entry unused for one to two intervals is
/// evicted. Reinserting the entries still in use costs less than processing one scrape.
const ROTATION_INTERVAL: Duration = Duration::from_secs(30 * 60);

type Tenants = HashMap<Tenant, Arc<TenantCache>>;

/// The series cache of all tenants.
pub(crate) struct SeriesCache {
    tenants: RwLock<Tenants>,
    hasher: KeyHasher,
    /// Number of entries across all tenants and both generations.
    entries: AtomicUsize,
    entries_max: usize,
    charge: Option<Charge>,
    tenants_max: usize,
    tables: Tables,
    /// Number of requests since the last sweep from tenants that exceeded `tenants_max`.
    overflow_requests: AtomicUsize,
    /// When the next periodic sweep is due, in Unix seconds.
    next_sweep: AtomicU64,
    /// The cache handed to tenants beyond `tenants_max`. It always stays empty.
    overflow_cache: Arc<TenantCache>,
}

impl SeriesCache {
    pub(crate) fn new(rng: &dyn Rng, entries_max: usize, tenants_max: usize) -> Self {
        Self {
            tenants: RwLock::default(),
            hasher: KeyHasher::new(rng),
            entries: AtomicUsize::new(0),
            entries_max: entries_max.max(2),
            charge: None,
            tenants_max: tenants_max.max(1),
            tables: Tables::new(entries_max),
            overflow_requests: AtomicUsize::new(0),
            next_sweep: AtomicU64::new(0),
            overflow_cache: Arc::default(),
        }
    }

    /// Charges the cache to `memory`.
    pub(crate) fn charged_to(self, memory: &Arc<Budget>) -> Self {
        let charge = Some(memory.charge(Consumer::Series));
        Self { charge, ..self }
    }

    pub(crate) fn hasher(&self) -> &KeyHasher {
        &self.hasher
    }

    /// Returns whether any sender recently sent a symbol table with this key. The result is only a hint, used to decide
    /// whether caching series by their raw references is worthwhile.
    pub(crate) fn is_repeated_table(&self, table: Key) -> bool {
        self.tables.was_seen_before(table)
    }

    /// Returns the cache of `tenant`. Once `tenants_max` tenants have a cache, a new tenant gets one that stores
    /// nothing, so its requests succeed but are slower. It takes `tenants_max` such requests to trigger one rotation,
    /// so that a flood of made-up tenants cannot evict the entries that other tenants are using.
    pub(crate) fn tenant(&self, tenant: &Tenant) -> Arc<TenantCache> {
        if let Some(cache) = self.tenants.read().get(tenant) {
            return Arc::clone(cache);
        }
        let mut tenants = self.tenants.write();
        if tenants.len() < self.tenants_max || tenants.contains_key(tenant) {
            return Arc::clone(tenants.entry(tenant.clone()).or_default());
        }
        drop(tenants);
        if self.overflow_requests.fetch_add(1, Ordering::Relaxed) + 1 >= self.tenants_max {
            self.sweep(
                |tenants| match self.overflow_requests.load(Ordering::Relaxed) >= self.tenants_max {
                    true => tenants.values().map(|cache| cache.rotate()).collect(),
                    false => Vec::new(),
                },
            );
        }
        Arc::clone(&self.overflow_cache)
    }

    /// Stores the references for series that are new, were found in the old generation, or changed their reference.
    pub(crate) fn learn(&self, cache: &TenantCache, inserts: &[(Key, SeriesRef)]) {
        if inserts.is_empty() || std::ptr::eq(cache, &*self.overflow_cache) {
            return;
        }
        let added = cache.learn(inserts);
        let entries = self.entries.fetch_add(added, Ordering::Relaxed) + added;
        self.charge();
        if entries > self.entries_max || cache.young_len() > self.entries_max / 2 {
            self.sweep(|tenants| self.make_room(tenants));
        }
    }

    /// Rotates the tenants with the most entries until the cache has room. Returns the evicted generations.
    fn make_room(&self, tenants: &Tenants) -> Vec<Generation> {
        let full = tenants
            .values()
            .filter(|cache| cache.young_len() > self.entries_max / 2);
        let mut forgotten: Vec<Generation> = full.map(|cache| cache.rotate()).collect();
        let all: Vec<&Arc<TenantCache>> = tenants.values().collect();
        let mut largest: BinaryHeap<_> = all.iter().map(|cache| cache.len()).zip(0..).collect();
        let mut entries: usize = largest.iter().map(|(len, _)| len).sum();
        // Evict enough to leave an eighth of the cache free, so that the next request does not trigger another sweep.
        let target = self.entries_max
            - if entries > self.entries_max {
                self.entries_max / 8
            } else {
                0
            };
        while entries > target
            && let Some((len, position)) = largest.pop()
        {
            let cache: &TenantCache = all[position];
            forgotten.push(cache.rotate());
            let left = cache.len().min(len);
            entries -= len - left;
            largest.push((left, position));
        }
        forgotten
    }

    fn charge(&self) {
        if let Some(charge) = &self.charge {
            charge.set(self.entries() * CACHE_ENTRY_BYTES);
        }
    }

    /// Evicts unused entries if a periodic sweep is due. `now` is the wall clock, by which the head also expires its
    /// series. A clock that is set far back also triggers a sweep.
    pub(crate) fn age(&self, now: Duration) {
        let (now, due) = (now.as_secs(), self.next_sweep.load(Ordering::Relaxed));
        if now < due && due - now <= 2 * ROTATION_INTERVAL.as_secs() {
            return;
        }
        let next = now + ROTATION_INTERVAL.as_secs();
        let is_first = self
            .next_sweep
            .compare_exchange(due, next, Ordering::Relaxed, Ordering::Relaxed);
        if is_first.is_err() {
            return;
        }
        // `due` is 0 on the first call, when there is nothing to expire yet.
        if due > 0 {
            self.sweep(|tenants| tenants.values().filter_map(|cache| cache.age()).collect());
        }
    }

    /// Clears the cache. Requests already in progress insert into detached tables that are never read again.
    pub(crate) fn forget(&self) {
        let mut tenants = self.tenants.write();
        let forgotten = std::mem::take(&mut *tenants);
        self.entries.store(0, Ordering::Relaxed);
        self.charge();
        drop(tenants);
        // Free the memory outside the lock.
        drop(forgotten);
    }

    /// Returns the number of entries in both generations.
    pub(crate) fn entries(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    /// Runs `rotate` under the write lock, so that concurrent callers do not rotate twice. Then removes empty tenants.
    fn sweep(&self, rotate: impl FnOnce(&Tenants) -> Vec<Generation>) {
        let mut tenants = self.tenants.write();
        let forgotten = rotate(&tenants);
        if !forgotten.is_empty() {
            self.overflow_requests.store(0, Ordering::Relaxed);
        }
        tenants.retain(|_, cache| cache.len() > 0);
        self.entries
            .store(tenants.values().map(|cache| cache.len()).sum(), Ordering::Relaxed);
        self.charge();
        drop(tenants);
        // Free the memory outside the lock.
        drop(forgotten);
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use std::sync::atomic::AtomicU64;

    /// A deterministic random number generator.
    pub(crate) struct TestRng(AtomicU64);

    impl TestRng {
        pub(crate) fn new(seed: u64) -> Self {
            Self(seed.into())
        }
    }

    impl Rng for TestRng {
        fn next_u64(&self) -> u64 {
            let state = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb)
        }
    }

    /// Returns a hasher with fixed secrets.
    pub(crate) fn hasher() -> KeyHasher {
        KeyHasher::new(&TestRng::new(1))
    }
}

#[cfg(test)]
mod tests;
