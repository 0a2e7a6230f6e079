//! The series cache on the hot path: maps the encoded labels of a series to its reference in the appender.
//!
//! The bytes are hashed to 128 bits with a secret key. A hit skips decoding, sorting, validation and placement. Each
//! encoding ("spelling") of a series has its own entry ("route"). A lost entry costs one decoding, and a stale one a
//! rejected reference.
//!
//! Each tenant has two generations. Every half hour the young one replaces the old one, and a hit in the old one moves
//! the entry back. When the cache is full, the same happens early to the tenants with the most entries.

mod key;
mod table;
mod tables;

use crate::settings::SPELLING_BYTES;
use hashbrown::HashMap;
use model::{
    env::Rng,
    memory::{Budget, Charge, Consumer},
    push::SeriesRef,
    tenant::Tenant,
};
use parking_lot::RwLock;
use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};
use std::{collections::BinaryHeap, time::Duration};

pub(crate) use key::{Key, KeyHasher, Mixer, ReferencesHasher};
use table::Half;
pub(crate) use table::{FETCHED_MAX, Found, RouteReader, Routes};
use tables::Tables;

/// What was not asked for during one to two of these is forgotten. To learn again what is still asked for costs less than a scrape.
const KEPT_FOR: Duration = Duration::from_secs(30 * 60);

type Tenants = HashMap<Tenant, Arc<Routes>>;

/// The routes of all tenants.
pub(crate) struct Resolver {
    tenants: RwLock<Tenants>,
    hasher: KeyHasher,
    /// Spellings of all tenants, in both halves.
    spellings: AtomicUsize,
    spellings_max: usize,
    charge: Option<Charge>,
    tenants_max: usize,
    tables: Tables,
    /// Requests of tenants that there was no room for, since the last sweep.
    turned_away: AtomicUsize,
    /// When the next sweep is due in any case, in seconds since 1970.
    next_sweep: AtomicU64,
    /// What they get: nothing is ever learnt into it.
    nobodys: Arc<Routes>,
}

impl Resolver {
    pub(crate) fn new(rng: &dyn Rng, spellings_max: usize, tenants_max: usize) -> Self {
        Self {
            tenants: RwLock::default(),
            hasher: KeyHasher::new(rng),
            spellings: AtomicUsize::new(0),
            spellings_max: spellings_max.max(2),
            charge: None,
            tenants_max: tenants_max.max(1),
            tables: Tables::new(spellings_max),
            turned_away: AtomicUsize::new(0),
            next_sweep: AtomicU64::new(0),
            nobodys: Arc::default(),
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

    /// Whether a symbol table with this key came before, whoever sent it: it tells only what is worth learning.
    pub(crate) fn is_repeated_table(&self, table: Key) -> bool {
        self.tables.came_before(table)
    }

    /// The routes of a tenant. When there are too many tenants a new one gets routes that learn nothing: its requests are
    /// answered, only slower. So many of them make room by a sweep, and not each of them, since a flood of invented
    /// tenants must not cost the others their routes.
    pub(crate) fn routes(&self, tenant: &Tenant) -> Arc<Routes> {
        if let Some(routes) = self.tenants.read().get(tenant) {
            return Arc::clone(routes);
        }
        let mut tenants = self.tenants.write();
        if tenants.len() < self.tenants_max || tenants.contains_key(tenant) {
            return Arc::clone(tenants.entry(tenant.clone()).or_default());
        }
        drop(tenants);
        if self.turned_away.fetch_add(1, Ordering::Relaxed) + 1 >= self.tenants_max {
            self.sweep(
                |tenants| match self.turned_away.load(Ordering::Relaxed) >= self.tenants_max {
                    true => tenants.values().map(|routes| routes.rotate()).collect(),
                    false => Vec::new(),
                },
            );
        }
        Arc::clone(&self.nobodys)
    }

    /// Remembers what the taker answered: routes that are new, were in the old half, or got another number.
    pub(crate) fn learn(&self, routes: &Routes, learnt: &[(Key, SeriesRef)]) {
        if learnt.is_empty() || std::ptr::eq(routes, &*self.nobodys) {
            return;
        }
        let added = routes.learn(learnt);
        let spellings = self.spellings.fetch_add(added, Ordering::Relaxed) + added;
        self.charge();
        if spellings > self.spellings_max || routes.young_len() > self.spellings_max / 2 {
            self.sweep(|tenants| self.make_room(tenants));
        }
    }

    /// Ages the tenants with the most entries until the cache has room. Returns what they forget.
    fn make_room(&self, tenants: &Tenants) -> Vec<Half> {
        let full = tenants
            .values()
            .filter(|routes| routes.young_len() > self.spellings_max / 2);
        let mut forgotten: Vec<Half> = full.map(|routes| routes.rotate()).collect();
        let all: Vec<&Arc<Routes>> = tenants.values().collect();
        let mut largest: BinaryHeap<_> = all.iter().map(|routes| routes.len()).zip(0..).collect();
        let mut spellings: usize = largest.iter().map(|(len, _)| len).sum();
        // With slack, so that the next request does not need a sweep again.
        let target = self.spellings_max
            - if spellings > self.spellings_max {
                self.spellings_max / 8
            } else {
                0
            };
        while spellings > target
            && let Some((len, position)) = largest.pop()
        {
            let routes: &Routes = all[position];
            forgotten.push(routes.rotate());
            let left = routes.len().min(len);
            spellings -= len - left;
            largest.push((left, position));
        }
        forgotten
    }

    fn charge(&self) {
        if let Some(charge) = &self.charge {
            charge.set(self.spellings() * SPELLING_BYTES);
        }
    }

    /// Expires routes by the wall clock, as the head does its series. A clock that is set back causes a sweep.
    pub(crate) fn age(&self, now: Duration) {
        let (now, due) = (now.as_secs(), self.next_sweep.load(Ordering::Relaxed));
        if now < due && due - now <= 2 * KEPT_FOR.as_secs() {
            return;
        }
        let next = now + KEPT_FOR.as_secs();
        let is_first = self
            .next_sweep
            .compare_exchange(due, next, Ordering::Relaxed, Ordering::Relaxed);
        if is_first.is_err() {
            return;
        }
        // There is nothing to forget when the first request comes.
        if due > 0 {
            self.sweep(|tenants| tenants.values().filter_map(|routes| routes.age()).collect());
        }
    }

    /// Forgets all routes. What requests still learn that began before is learnt into tables that nobody asks any more.
    pub(crate) fn forget(&self) {
        let mut tenants = self.tenants.write();
        let forgotten = std::mem::take(&mut *tenants);
        self.spellings.store(0, Ordering::Relaxed);
        self.charge();
        drop(tenants);
        // Memory is given back after the lock.
        drop(forgotten);
    }

    /// Spellings remembered, in both halves.
    pub(crate) fn spellings(&self) -> usize {
        self.spellings.load(Ordering::Relaxed)
    }

    /// Lets `rotate` age tenants under the lock, so that two callers do not both. Tenants with nothing left are forgotten.
    fn sweep(&self, rotate: impl FnOnce(&Tenants) -> Vec<Half>) {
        let mut tenants = self.tenants.write();
        let forgotten = rotate(&tenants);
        if !forgotten.is_empty() {
            self.turned_away.store(0, Ordering::Relaxed);
        }
        tenants.retain(|_, routes| routes.len() > 0);
        self.spellings
            .store(tenants.values().map(|routes| routes.len()).sum(), Ordering::Relaxed);
        self.charge();
        drop(tenants);
        // Memory is given back after the lock.
        drop(forgotten);
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use std::sync::atomic::AtomicU64;

    /// Numbers that look random and are the same each time.
    pub(crate) struct Counting(AtomicU64);

    impl Counting {
        pub(crate) fn new(seed: u64) -> Self {
            Self(seed.into())
        }
    }

    impl Rng for Counting {
        fn next_u64(&self) -> u64 {
            let state = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb)
        }
    }

    /// A hasher that is the same each time.
    pub(crate) fn hasher() -> KeyHasher {
        KeyHasher::new(&Counting::new(1))
    }
}

#[cfg(test)]
mod tests;
