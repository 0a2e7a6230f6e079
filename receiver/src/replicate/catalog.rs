//! Maps the replicator's own series references to those of each replica.
//!
//! A series gets an entry once a replica has accepted it. The entry holds its ring hash and one reference per replica,
//! but no labels. If an owner's reference is missing, the caller must resend the series with labels.
//!
//! Each tenant has two generations. Every two hours the young one replaces the old one, whose series must then be sent
//! with labels again. When the catalog is full, the tenants with the most entries rotate early. A reference includes
//! its generation, so it never resolves to another series.

use crate::ring::series_hash::Grouping;
use hashbrown::HashTable;
use model::{
    env::Rng,
    label::Labels,
    memory::{Budget, Charge, Consumer},
    push::SeriesRef,
    tenant::Tenant,
    time::Timestamp,
};
use std::{
    collections::{BinaryHeap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
};
use tracing_mutex::parkinglot::RwLock;
use xxhash_rust::xxh3::xxh3_128_with_secret;

/// The bit that marks the catalog's references. It is zero in those of ingesters.
const CATALOG_BIT: u64 = 1 << 31;

/// Maximum entries per generation, since a reference has 31 bits for the entry's index.
const ENTRIES_MAX: usize = (1 << 31) - 1;

/// An empty slot. It cannot be a replica's reference, since those have bit 31 clear.
const NONE: u64 = u64::MAX;

/// Minimum number of remote reference slots per entry. With three replicas, two or three are remote, depending on
/// whether this node is an owner. One more slot serves a substitute.
const STRIDE_MIN: usize = 4;

/// How long a generation accepts new series, in milliseconds. A series must be resent with labels at least once in
/// twice this time.
const GENERATION_MS: u64 = 2 * 3_600_000;

/// Memory per entry, including its key, its index slot and the references of three replicas.
const ENTRY_BYTES: usize = 80;

/// The reference of a series that has no entry.
pub(crate) const UNREGISTERED: SeriesRef = SeriesRef(NONE);

/// Returns the maximum number of series per catalog generation, chosen so that the catalog uses at most a quarter of
/// the memory share for series.
pub fn series_max(memory: &Budget) -> usize {
    memory.share(Consumer::Series) / 4 / (2 * ENTRY_BYTES)
}

const SECRET_BYTES: usize = 192;

/// The per-series data read on every push.
#[derive(Debug)]
struct Entry {
    hash: u64,
    local: AtomicU64,
}

/// A borrowed view of one catalog entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryRef<'a> {
    /// The series' hash on the ring.
    pub(crate) hash: u64,
    local: &'a AtomicU64,
    /// References of remote replicas, each with its session epoch in the upper 32 bits.
    remote: &'a [AtomicU64],
}

impl EntryRef<'_> {
    /// Returns a placeholder entry that holds only the ring hash, and no reference for any replica.
    pub(crate) fn unregistered(hash: u64) -> Self {
        static NO_NUMBER: AtomicU64 = AtomicU64::new(NONE);
        Self {
            hash,
            local: &NO_NUMBER,
            remote: &[],
        }
    }

    /// Returns the local ingester's reference.
    #[inline]
    pub(crate) fn local(&self) -> Option<SeriesRef> {
        let number = self.local.load(Ordering::Relaxed);
        (number != NONE).then_some(SeriesRef(number))
    }

    /// Returns the series' reference on the remote replica whose push session has this epoch, if one is stored.
    #[inline]
    pub(crate) fn remote(&self, epoch: u32) -> Option<SeriesRef> {
        let references = self.remote.iter().map(|number| number.load(Ordering::Relaxed));
        references
            .filter(|number| *number != NONE)
            .find(|number| (number >> 32) as u32 == epoch)
            .map(SeriesRef)
    }

    /// Returns whether a replica has stored the series, in any session, and has not reported it as unknown since.
    pub(crate) fn has_reference(&self) -> bool {
        (self.remote.iter().chain([self.local])).any(|number| number.load(Ordering::Relaxed) != NONE)
    }

    fn learn_remote(&self, number: SeriesRef) {
        let epoch = number.0 >> 32;
        let same = |slot: &&AtomicU64| slot.load(Ordering::Relaxed) >> 32 == epoch;
        let free = |slot: &&AtomicU64| slot.load(Ordering::Relaxed) == NONE;
        // Session epochs only increase, so the smallest belongs to the oldest session.
        let oldest = || self.remote.iter().min_by_key(|slot| slot.load(Ordering::Relaxed) >> 32);
        let slot = self.remote.iter().find(same).or_else(|| self.remote.iter().find(free));
        if let Some(slot) = slot.or_else(oldest) {
            slot.store(number.0, Ordering::Relaxed);
        }
    }

    fn forget(&self, number: SeriesRef) {
        for slot in self.remote.iter().chain([self.local]) {
            let _ = slot.compare_exchange(number.0, NONE, Ordering::Relaxed, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
struct Generation {
    number: u32,
    index: HashTable<u32>,
    entries: Vec<Entry>,
    /// The entries' keys. Stored separately, since only series that arrive with labels are looked up by key.
    keys: Vec<u128>,
    /// References of remote replicas, `stride` per entry.
    remote: Vec<AtomicU64>,
    stride: usize,
}

impl Generation {
    fn new(number: u32, stride: usize) -> Self {
        Self {
            number,
            remote: Vec::new(),
            stride,
            index: HashTable::new(),
            entries: Vec::new(),
            keys: Vec::new(),
        }
    }

    #[inline]
    fn get(&self, index: usize) -> Option<EntryRef<'_>> {
        let entry = self.entries.get(index)?;
        Some(EntryRef {
            hash: entry.hash,
            local: &entry.local,
            remote: &self.remote[index * self.stride..(index + 1) * self.stride],
        })
    }

    fn reference_of(&self, index: u32) -> SeriesRef {
        SeriesRef(u64::from(self.number) << 32 | CATALOG_BIT | u64::from(index))
    }

    fn find(&self, key: u128) -> Option<u32> {
        let keys = &self.keys;
        let found = self.index.find(key as u64, |index| keys[*index as usize] == key);
        found.copied()
    }
}

/// The series of one tenant.
#[derive(Debug)]
struct Generations {
    young: Generation,
    old: Option<Generation>,
}

impl Generations {
    fn len(&self) -> usize {
        self.young.entries.len() + self.old.as_ref().map_or(0, |old| old.entries.len())
    }

    #[inline]
    fn get(&self, number: SeriesRef) -> Option<EntryRef<'_>> {
        let generation = (number.0 >> 32) as u32;
        let found = match generation == self.young.number {
            true => &self.young,
            false => self.old.as_ref().filter(|old| old.number == generation)?,
        };
        // The XOR clears the catalog bit. If the reference lacks that bit, the XOR sets it instead, and the index is
        // out of range.
        found.get((number.0 as u32 ^ CATALOG_BIT as u32) as usize)
    }
}

/// The series that this node has replicated recently.
pub(crate) struct Catalog {
    /// Each tenant has its own lock, so that one tenant's new series do not delay another's lookups.
    tenants: RwLock<HashMap<Tenant, Arc<RwLock<Generations>>>>,
    secret: Box<[u8; SECRET_BYTES]>,
    entries_max: usize,
    entries: AtomicUsize,
    charge: Charge,
    next_generation: AtomicU32,
    /// Number of remote reference slots per entry in new generations.
    stride: AtomicUsize,
    /// When [`Self::expire`] last started a generation, or was first called.
    expired_at: AtomicI64,
    /// The budget's [reference epoch](Budget::reference_epoch) when the current generation began.
    epoch: AtomicU64,
    /// The grouping under which the entries' ring hashes were computed.
    pub(super) grouping: RwLock<Grouping>,
}

/// Whether a reference comes from the local ingester or a remote replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Local,
    Remote,
}

impl Catalog {
    /// Creates a catalog that holds up to `entries_max` series per generation, for two generations.
    pub(crate) fn new(rng: &dyn Rng, entries_max: usize, memory: &Arc<Budget>) -> Arc<Self> {
        let mut secret = Box::new([0; SECRET_BYTES]);
        for chunk in secret.chunks_exact_mut(8) {
            chunk.copy_from_slice(&rng.next_u64().to_le_bytes());
        }
        Arc::new(Self {
            tenants: RwLock::default(),
            grouping: RwLock::default(),
            entries: AtomicUsize::new(0),
            charge: memory.charge(Consumer::Series),
            next_generation: AtomicU32::new(1),
            secret,
            entries_max: entries_max.clamp(1, ENTRIES_MAX),
            stride: AtomicUsize::new(STRIDE_MIN),
            expired_at: AtomicI64::new(Timestamp::MIN),
            epoch: AtomicU64::new(memory.reference_epoch()),
        })
    }

    /// Returns a series' key: a secret-keyed 128-bit hash, wide enough to rule out accidental and deliberate
    /// collisions.
    pub(crate) fn key(&self, tenant: &Tenant, labels: &Labels, scratch: &mut Vec<u8>) -> u128 {
        scratch.clear();
        scratch.extend_from_slice(tenant.as_str().as_bytes());
        let (text, ends) = labels.raw();
        // The separator never occurs in UTF-8.
        scratch.push(0xff);
        scratch.extend_from_slice(text.as_bytes());
        scratch.push(0xff);
        scratch.extend(ends.iter().flat_map(|end| end.to_le_bytes()));
        xxh3_128_with_secret(scratch, &self.secret[..])
    }

    /// Ensures that new entries have slots for `copies` replicas and a substitute.
    pub(crate) fn set_copies(&self, copies: usize) {
        self.stride.fetch_max(copies + 1, Ordering::Relaxed);
    }

    /// Forgets all series if `grouping` changes their ring hashes.
    pub(crate) fn set_grouping(&self, grouping: &Grouping) {
        if std::mem::replace(&mut *self.grouping.write(), grouping.clone()) != *grouping {
            for own in self.tenants.read().values() {
                let mut own = own.write();
                self.rotate(&mut own);
                self.rotate(&mut own);
            }
        }
    }

    /// Starts a new generation every [`GENERATION_MS`], or when the budget asks for it, so that series that are no
    /// longer written do not accumulate.
    pub(crate) fn expire(&self, now: Timestamp) {
        let last = self.expired_at.load(Ordering::Relaxed);
        let epoch = self.charge.budget().reference_epoch();
        let is_early =
            self.epoch.load(Ordering::Relaxed) != epoch && self.epoch.swap(epoch, Ordering::Relaxed) != epoch;
        if now.abs_diff(last) < GENERATION_MS && !is_early {
            return;
        }
        let claim = self
            .expired_at
            .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed);
        if claim.is_ok() && last != Timestamp::MIN {
            let mut tenants = self.tenants.write();
            let forgotten: Vec<_> = tenants.values().map(|own| self.rotate(&mut own.write())).collect();
            // Keep an empty tenant that a request still holds, because that request may add series to it.
            tenants.retain(|_, own| own.read().len() > 0 || Arc::strong_count(own) > 1);
            // Release the lock before freeing the old generations.
            drop(tenants);
            drop(forgotten);
        }
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    fn of(&self, tenant: &Tenant) -> Option<Arc<RwLock<Generations>>> {
        self.tenants.read().get(tenant).cloned()
    }

    fn generation(&self) -> Generation {
        let number = self.next_generation.fetch_add(1, Ordering::Relaxed);
        Generation::new(number, self.stride.load(Ordering::Relaxed))
    }

    /// Starts a new generation for a tenant, and returns the evicted oldest generation, if any.
    fn rotate(&self, own: &mut Generations) -> Option<Generation> {
        let forgotten = own.old.replace(std::mem::replace(&mut own.young, self.generation()))?;
        self.entries.fetch_sub(forgotten.entries.len(), Ordering::Relaxed);
        self.charge.shrink(forgotten.entries.len() * ENTRY_BYTES);
        Some(forgotten)
    }

    /// Returns the catalog's reference and the ring hash for each key that is in the young generation.
    pub(crate) fn find(&self, tenant: &Tenant, keys: impl Iterator<Item = u128>) -> Vec<Option<(SeriesRef, u64)>> {
        let own = self.of(tenant);
        let own = own.as_ref().map(|own| own.read());
        let young = own.as_ref().map(|own| &own.young);
        let young = young.filter(|young| young.stride >= self.stride.load(Ordering::Relaxed));
        let mut next = 0;
        let entry = |key| {
            let young = young?;
            // Senders repeat their series in the same order, so try the next entry first, which avoids a CPU cache
            // miss.
            let is_next = young.keys.get(next as usize) == Some(&key);
            let index = if is_next { next } else { young.find(key)? };
            next = index + 1;
            Some((young.reference_of(index), young.entries[index as usize].hash))
        };
        keys.map(entry).collect()
    }

    /// Inserts each `(key, ring hash)` that is not present yet, and returns the catalog's reference for each.
    pub(crate) fn register(&self, tenant: &Tenant, series: &[(u128, u64)]) -> Vec<SeriesRef> {
        let own = self.of(tenant).unwrap_or_else(|| {
            let (young, old) = (self.generation(), None);
            let empty = Arc::new(RwLock::new(Generations { young, old }));
            Arc::clone(self.tenants.write().entry(tenant.clone()).or_insert(empty))
        });
        let mut own = own.write();
        let (mut references, mut forgotten) = (Vec::with_capacity(series.len()), Vec::new());
        let stride = self.stride.load(Ordering::Relaxed);
        for (key, hash) in series {
            let fits = own.young.stride >= stride;
            if let Some(index) = own.young.find(*key).filter(|_| fits) {
                references.push(own.young.reference_of(index));
                continue;
            }
            if own.young.entries.len() >= self.entries_max || !fits {
                forgotten.push(self.rotate(&mut own));
            }
            self.entries.fetch_add(1, Ordering::Relaxed);
            self.charge.grow(ENTRY_BYTES);
            let young = &mut own.young;
            let index = young.entries.len() as u32;
            young.keys.push(*key);
            young.entries.push(Entry {
                hash: *hash,
                local: AtomicU64::new(NONE),
            });
            young.remote.extend((0..young.stride).map(|_| AtomicU64::new(NONE)));
            let keys = &young.keys;
            let hash_of = |index: &u32| keys[*index as usize] as u64;
            young.index.insert_unique(*key as u64, index, hash_of);
            references.push(young.reference_of(index));
        }
        drop(own);
        if self.len() > 2 * self.entries_max {
            self.make_room();
        }
        references
    }

    /// Starts new generations for the tenants with the most entries, which evicts their old ones, until an eighth of
    /// the catalog is free.
    #[cold]
    fn make_room(&self) {
        let all: Vec<_> = self.tenants.read().values().cloned().collect();
        let rank = |position: usize| {
            let own = all[position].read();
            (own.len(), own.young.number, position)
        };
        let mut largest: BinaryHeap<_> = (0..all.len()).map(rank).collect();
        while self.len() > 2 * self.entries_max - self.entries_max / 4
            && let Some((1.., _, position)) = largest.pop()
        {
            let forgotten = self.rotate(&mut all[position].write());
            drop(forgotten);
            largest.push(rank(position));
        }
    }

    /// Calls `visit` with the entry of each reference, in order, or with `None` if the reference is unknown or belongs
    /// to another tenant.
    pub(crate) fn visit(
        &self,
        tenant: &Tenant,
        references: impl Iterator<Item = SeriesRef>,
        mut visit: impl FnMut(Option<EntryRef<'_>>),
    ) {
        let own = self.of(tenant);
        let own = own.as_ref().map(|own| own.read());
        let own = own.as_deref();
        for number in references {
            visit(own.and_then(|own| own.get(number)));
        }
    }

    /// Calls `visit` for each key that has an entry in either generation, with the key's position.
    pub(crate) fn visit_keys(
        &self,
        tenant: &Tenant,
        keys: impl Iterator<Item = u128>,
        mut visit: impl FnMut(usize, EntryRef<'_>),
    ) {
        let Some(own) = self.of(tenant) else { return };
        let own = own.read();
        for (position, key) in keys.enumerate() {
            let mut generations = [&own.young].into_iter().chain(&own.old);
            if let Some(entry) = generations.find_map(|generation| generation.get(generation.find(key)? as usize)) {
                visit(position, entry);
            }
        }
    }

    /// Stores a replica's references, given as pairs of catalog reference and replica reference.
    pub(crate) fn learn(&self, tenant: &Tenant, side: Side, learnt: impl Iterator<Item = (SeriesRef, SeriesRef)>) {
        self.each(tenant, learnt, |entry, number| match side {
            Side::Local => entry.local.store(number.0, Ordering::Relaxed),
            Side::Remote => entry.learn_remote(number),
        });
    }

    /// Removes references that a replica no longer knows.
    pub(crate) fn forget(&self, tenant: &Tenant, forgotten: impl Iterator<Item = (SeriesRef, SeriesRef)>) {
        self.each(tenant, forgotten, |entry, number| entry.forget(number));
    }

    fn each(
        &self,
        tenant: &Tenant,
        pairs: impl Iterator<Item = (SeriesRef, SeriesRef)>,
        act: impl Fn(EntryRef<'_>, SeriesRef),
    ) {
        let Some(own) = self.of(tenant) else { return };
        let own = own.read();
        for (ours, number) in pairs {
            if let Some(entry) = own.get(ours) {
                act(entry, number);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Seven;

    impl Rng for Seven {
        fn next_u64(&self) -> u64 {
            0x0707_0707_0707_0707
        }
    }

    fn labels(number: usize) -> Labels {
        Labels::new([("__name__".to_owned(), format!("m{number}"))]).unwrap()
    }

    fn register(catalog: &Catalog, tenant: &Tenant, number: usize) -> SeriesRef {
        let key = catalog.key(tenant, &labels(number), &mut Vec::new());
        catalog.register(tenant, &[(key, number as u64)])[0]
    }

    fn seen(
        catalog: &Catalog,
        tenant: &Tenant,
        number: SeriesRef,
        epoch: u32,
    ) -> Option<(u64, Option<u64>, Option<u64>)> {
        let mut seen = None;
        catalog.visit(tenant, [number].into_iter(), |entry| {
            seen = entry.map(|entry| {
                let plain = |number: SeriesRef| number.0;
                (entry.hash, entry.local().map(plain), entry.remote(epoch).map(plain))
            });
        });
        seen
    }

    #[test]
    fn key_depends_on_where_the_tenant_names_and_values_end() {
        let catalog = Catalog::new(&Seven, 100, &Budget::new(1 << 30));
        let keys = [("ab", "c", "d"), ("a", "bc", "d"), ("a", "b", "cd")].map(|(tenant, name, value)| {
            let labels = Labels::new([(name, value)]).unwrap();
            catalog.key(&Tenant::new(tenant).unwrap(), &labels, &mut Vec::new())
        });
        assert_eq!(std::collections::BTreeSet::from(keys).len(), 3);
    }

    #[test]
    fn entry_stores_and_forgets_each_replicas_reference() {
        let catalog = Catalog::new(&Seven, 100, &Budget::new(1 << 30));
        let (a, b) = (Tenant::new("a").unwrap(), Tenant::new("b").unwrap());
        let number = register(&catalog, &a, 5);
        assert_eq!(register(&catalog, &a, 5), number);
        assert_ne!(register(&catalog, &b, 5), number);
        assert_eq!(seen(&catalog, &a, number, 9), Some((5, None, None)));
        assert_eq!(seen(&catalog, &b, number, 9), None);

        let remote = |epoch: u64, number: u64| SeriesRef(epoch << 32 | number);
        catalog.learn(&a, Side::Local, [(number, SeriesRef(77))].into_iter());
        catalog.learn(&a, Side::Remote, [(number, remote(9, 1))].into_iter());
        catalog.learn(&a, Side::Remote, [(number, remote(9, 2))].into_iter());
        assert_eq!(seen(&catalog, &a, number, 9), Some((5, Some(77), Some(remote(9, 2).0))));
        assert_eq!(seen(&catalog, &a, number, 8), Some((5, Some(77), None)));
        catalog.forget(&a, [(number, remote(9, 2)), (number, SeriesRef(77))].into_iter());
        assert_eq!(seen(&catalog, &a, number, 9), Some((5, None, None)));

        // With more sessions than slots, the newest are kept.
        for epoch in 10..16 {
            catalog.learn(&a, Side::Remote, [(number, remote(epoch, 3))].into_iter());
        }
        assert_eq!(seen(&catalog, &a, number, 15), Some((5, None, Some(remote(15, 3).0))));
    }

    #[test]
    fn inactive_series_expire_after_two_generations_even_if_the_catalog_is_not_full() {
        let (catalog, tenant) = (
            Catalog::new(&Seven, 1_000_000, &Budget::new(1 << 30)),
            Tenant::default(),
        );
        let mut references = Vec::new();
        for hour in 0..100 {
            catalog.expire(hour as Timestamp * 3_600_000);
            references.push(register(&catalog, &tenant, hour));
            assert!(catalog.len() <= 4, "{} series after {hour} hours", catalog.len());
            for (earlier, number) in references.iter().enumerate() {
                let hash = seen(&catalog, &tenant, *number, 1).map(|(hash, ..)| hash);
                assert_eq!(hash, (hour / 2 - earlier / 2 < 2).then_some(earlier as u64));
            }
        }
    }

    #[test]
    fn churning_tenants_evict_only_their_own_series() {
        let memory = Budget::new(1 << 30);
        let catalog = Catalog::new(&Seven, 100, &memory);
        let [quiet, one, two] = ["quiet", "one", "two"].map(|id| Tenant::new(id).unwrap());
        let references: Vec<_> = (0..20).map(|number| register(&catalog, &quiet, number)).collect();
        for number in 0..2_000 {
            register(&catalog, [&one, &two][number % 2], number);
            assert!(catalog.len() <= 200);
        }
        assert!(
            references
                .iter()
                .all(|number| seen(&catalog, &quiet, *number, 1).is_some())
        );
        assert_eq!(memory.charged(Consumer::Series), catalog.len() * ENTRY_BYTES);
    }

    #[test]
    fn catalog_size_is_bounded_and_stale_references_never_resolve() {
        let catalog = Catalog::new(&Seven, 10, &Budget::new(1 << 30));
        let tenant = Tenant::default();
        let first = register(&catalog, &tenant, 0);
        for number in 1..15 {
            register(&catalog, &tenant, number);
        }
        assert_eq!(
            seen(&catalog, &tenant, first, 1),
            Some((0, None, None)),
            "it is in the old half"
        );
        for number in 15..40 {
            register(&catalog, &tenant, number);
        }
        assert_eq!(seen(&catalog, &tenant, first, 1), None);
        assert!(catalog.len() <= 20);
        for foreign in [0, 5, 1 << 32, 4 << 32 | 3, u64::MAX] {
            assert_eq!(seen(&catalog, &tenant, SeriesRef(foreign), 1), None, "{foreign:x}");
        }
    }
}
