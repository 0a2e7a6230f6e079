//! The replicator's own numbers of series, and under them the numbers that each replica gave.
//!
//! A series gets an entry when a replica has accepted it: where it belongs on the ring, and a few numbers, one for each replica that has
//! taken it. Labels are not kept. An entry without the number of a replica that is to have the series makes the caller repeat it with labels.
//!
//! Each tenant has two generations. Every two hours the young one becomes the old one, and the old one is forgotten; a series that is
//! still in use then comes with its labels again. When the catalog is full, the same happens early to the tenants with the most entries.
//! Numbers carry their generation, so none ever means another series.

use hashbrown::HashTable;
use model::{
    env::Rng,
    label::Labels,
    memory::{Budget, Charge, Consumer},
    push::SeriesRef,
    tenant::Tenant,
    time::Timestamp,
};
use parking_lot::RwLock;
use std::{
    collections::{BinaryHeap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
};
use xxhash_rust::xxh3::xxh3_128_with_secret;

/// Marks our numbers; those of takers that store have it zero.
const OURS: u64 = 1 << 31;

/// Largest number of entries in a generation: their index has 31 bits.
const ENTRIES_MAX: usize = (1 << 31) - 1;

/// No number: takers leave bit 31 zero.
const NONE: u64 = u64::MAX;

/// Least room for numbers of far takers in an entry: three copies need two or three, one more is for substitutes.
const STRIDE_MIN: usize = 4;

/// The longest that a generation takes new series. Every series is sent with its labels again after two of these.
const GENERATION_MS: u64 = 2 * 3_600_000;

/// An entry with its key, its part of the index and the numbers of three copies.
const ENTRY_BYTES: usize = 80;

/// Stands for a series that has no entry.
pub(crate) const UNREGISTERED: SeriesRef = SeriesRef(NONE);

/// How many series a generation may hold for the catalog to take at most a quarter of the series' share of `memory`.
pub fn series_max(memory: &Budget) -> usize {
    memory.share(Consumer::Series) / 4 / (2 * ENTRY_BYTES)
}

const SECRET_BYTES: usize = 192;

/// What each push of a series looks at.
#[derive(Debug)]
struct Entry {
    hash: u64,
    near: AtomicU64,
}

/// What is known of a series.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Known<'a> {
    /// Its place on the ring.
    pub(crate) hash: u64,
    near: &'a AtomicU64,
    /// Numbers of far takers with the life of their session above.
    far: &'a [AtomicU64],
}

impl Known<'_> {
    /// A series that no replica has a number for.
    pub(crate) fn unregistered(hash: u64) -> Self {
        static NO_NUMBER: AtomicU64 = AtomicU64::new(NONE);
        Self {
            hash,
            near: &NO_NUMBER,
            far: &[],
        }
    }

    /// The near taker's number.
    #[inline]
    pub(crate) fn near(&self) -> Option<SeriesRef> {
        let number = self.near.load(Ordering::Relaxed);
        (number != NONE).then_some(SeriesRef(number))
    }

    /// The number of the far taker whose session has this life.
    #[inline]
    pub(crate) fn far(&self, life: u32) -> Option<SeriesRef> {
        let numbers = self.far.iter().map(|number| number.load(Ordering::Relaxed));
        numbers
            .filter(|number| *number != NONE)
            .find(|number| (number >> 32) as u32 == life)
            .map(SeriesRef)
    }

    fn learn_far(&self, number: SeriesRef) {
        let life = number.0 >> 32;
        let same = |slot: &&AtomicU64| slot.load(Ordering::Relaxed) >> 32 == life;
        let free = |slot: &&AtomicU64| slot.load(Ordering::Relaxed) == NONE;
        // Lives only grow, so the smallest is the session that began longest ago.
        let oldest = || self.far.iter().min_by_key(|slot| slot.load(Ordering::Relaxed) >> 32);
        let slot = self.far.iter().find(same).or_else(|| self.far.iter().find(free));
        if let Some(slot) = slot.or_else(oldest) {
            slot.store(number.0, Ordering::Relaxed);
        }
    }

    fn forget(&self, number: SeriesRef) {
        for slot in self.far.iter().chain([self.near]) {
            let _ = slot.compare_exchange(number.0, NONE, Ordering::Relaxed, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
struct Generation {
    number: u32,
    index: HashTable<u32>,
    entries: Vec<Entry>,
    /// Keys of the entries; apart, since only a series that comes with labels is looked up by its key.
    keys: Vec<u128>,
    /// Numbers of far takers, `stride` for each entry.
    far: Vec<AtomicU64>,
    stride: usize,
}

impl Generation {
    fn new(number: u32, stride: usize) -> Self {
        Self {
            number,
            far: Vec::new(),
            stride,
            index: HashTable::new(),
            entries: Vec::new(),
            keys: Vec::new(),
        }
    }

    #[inline]
    fn get(&self, index: usize) -> Option<Known<'_>> {
        let entry = self.entries.get(index)?;
        Some(Known {
            hash: entry.hash,
            near: &entry.near,
            far: &self.far[index * self.stride..(index + 1) * self.stride],
        })
    }

    fn number_of(&self, index: u32) -> SeriesRef {
        SeriesRef(u64::from(self.number) << 32 | OURS | u64::from(index))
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
    fn get(&self, number: SeriesRef) -> Option<Known<'_>> {
        let generation = (number.0 >> 32) as u32;
        let found = match generation == self.young.number {
            true => &self.young,
            false => self.old.as_ref().filter(|old| old.number == generation)?,
        };
        // Without our mark, the index is out of range.
        found.get((number.0 as u32 ^ OURS as u32) as usize)
    }
}

/// All series that this node has forwarded lately.
pub(crate) struct Catalog {
    /// Each has its own lock, so that one tenant's new series do not delay another's lookups.
    tenants: RwLock<HashMap<Tenant, Arc<RwLock<Generations>>>>,
    secret: Box<[u8; SECRET_BYTES]>,
    entries_max: usize,
    entries: AtomicUsize,
    charge: Charge,
    next_generation: AtomicU32,
    /// Far takers that a series may have at a time.
    stride: AtomicUsize,
    /// When [`Self::expire`] last started a generation, or was first called.
    expired_at: AtomicI64,
}

/// The near taker, or a far one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Near,
    Far,
}

impl Catalog {
    /// Keeps up to `entries_max` series, and for a while as many again.
    pub(crate) fn new(rng: &dyn Rng, entries_max: usize, memory: &Arc<Budget>) -> Arc<Self> {
        let mut secret = Box::new([0; SECRET_BYTES]);
        for chunk in secret.chunks_exact_mut(8) {
            chunk.copy_from_slice(&rng.next_u64().to_le_bytes());
        }
        Arc::new(Self {
            tenants: RwLock::default(),
            entries: AtomicUsize::new(0),
            charge: memory.charge(Consumer::Series),
            next_generation: AtomicU32::new(1),
            secret,
            entries_max: entries_max.clamp(1, ENTRIES_MAX),
            stride: AtomicUsize::new(STRIDE_MIN),
            expired_at: AtomicI64::new(Timestamp::MIN),
        })
    }

    /// The key of a series: a keyed hash wide enough that no two series share one, not even on purpose.
    pub(crate) fn key(&self, tenant: &Tenant, labels: &Labels, scratch: &mut Vec<u8>) -> u128 {
        scratch.clear();
        scratch.extend_from_slice(tenant.as_str().as_bytes());
        for (name, value) in labels.iter() {
            for text in [name, value] {
                scratch.push(0xff);
                scratch.extend_from_slice(text.as_bytes());
            }
        }
        xxh3_128_with_secret(scratch, &self.secret[..])
    }

    /// Makes room for the numbers of so many copies.
    pub(crate) fn set_copies(&self, copies: usize) {
        self.stride.fetch_max(copies + 1, Ordering::Relaxed);
    }

    /// Starts a new generation every [`GENERATION_MS`], so that series that have ended do not accumulate.
    pub(crate) fn expire(&self, now: Timestamp) {
        let last = self.expired_at.load(Ordering::Relaxed);
        if now.abs_diff(last) < GENERATION_MS {
            return;
        }
        let claim = self
            .expired_at
            .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed);
        if claim.is_ok() && last != Timestamp::MIN {
            let mut tenants = self.tenants.write();
            let forgotten: Vec<_> = tenants.values().map(|own| self.rotate(&mut own.write())).collect();
            // A request that holds a tenant may still add to it.
            tenants.retain(|_, own| own.read().len() > 0 || Arc::strong_count(own) > 1);
            // Freed outside the lock.
            drop(tenants);
            drop(forgotten);
        }
    }

    /// Series kept.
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

    /// Starts a new generation, and returns the one that is forgotten.
    fn rotate(&self, own: &mut Generations) -> Option<Generation> {
        let forgotten = own.old.replace(std::mem::replace(&mut own.young, self.generation()))?;
        self.entries.fetch_sub(forgotten.entries.len(), Ordering::Relaxed);
        self.charge.shrink(forgotten.entries.len() * ENTRY_BYTES);
        Some(forgotten)
    }

    /// Our numbers of the series with these keys, or [`UNREGISTERED`].
    pub(crate) fn find(&self, tenant: &Tenant, keys: impl Iterator<Item = u128>) -> Vec<SeriesRef> {
        let own = self.of(tenant);
        let own = own.as_ref().map(|own| own.read());
        let young = own.as_ref().map(|own| &own.young);
        let young = young.filter(|young| young.stride >= self.stride.load(Ordering::Relaxed));
        let number = |key| young.and_then(|young| Some(young.number_of(young.find(key)?)));
        keys.map(|key| number(key).unwrap_or(UNREGISTERED)).collect()
    }

    /// Adds the series with these keys and places unless they are there; gives our numbers of them.
    pub(crate) fn register(&self, tenant: &Tenant, series: &[(u128, u64)]) -> Vec<SeriesRef> {
        let own = self.of(tenant).unwrap_or_else(|| {
            let (young, old) = (self.generation(), None);
            let empty = Arc::new(RwLock::new(Generations { young, old }));
            Arc::clone(self.tenants.write().entry(tenant.clone()).or_insert(empty))
        });
        let mut own = own.write();
        let (mut numbers, mut forgotten) = (Vec::with_capacity(series.len()), Vec::new());
        let stride = self.stride.load(Ordering::Relaxed);
        for (key, hash) in series {
            let fits = own.young.stride >= stride;
            if let Some(index) = own.young.find(*key).filter(|_| fits) {
                numbers.push(own.young.number_of(index));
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
                near: AtomicU64::new(NONE),
            });
            young.far.extend((0..young.stride).map(|_| AtomicU64::new(NONE)));
            let keys = &young.keys;
            let hash_of = |index: &u32| keys[*index as usize] as u64;
            young.index.insert_unique(*key as u64, index, hash_of);
            numbers.push(young.number_of(index));
        }
        drop(own);
        if self.len() > 2 * self.entries_max {
            self.make_room();
        }
        numbers
    }

    /// Ages the tenants with the most entries until an eighth of the catalog is free.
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

    /// Hands the entries of some of our numbers to `look`, in their order; `None` for one that is not known, or not this tenant's.
    pub(crate) fn look(
        &self,
        tenant: &Tenant,
        numbers: impl Iterator<Item = SeriesRef>,
        mut look: impl FnMut(Option<Known<'_>>),
    ) {
        let own = self.of(tenant);
        let own = own.as_ref().map(|own| own.read());
        let own = own.as_deref();
        for number in numbers {
            look(own.and_then(|own| own.get(number)));
        }
    }

    /// Remembers what a replica called some series.
    pub(crate) fn learn(&self, tenant: &Tenant, side: Side, learnt: impl Iterator<Item = (SeriesRef, SeriesRef)>) {
        self.each(tenant, learnt, |entry, number| match side {
            Side::Near => entry.near.store(number.0, Ordering::Relaxed),
            Side::Far => entry.learn_far(number),
        });
    }

    /// Forgets numbers that a replica does not know.
    pub(crate) fn forget(&self, tenant: &Tenant, forgotten: impl Iterator<Item = (SeriesRef, SeriesRef)>) {
        self.each(tenant, forgotten, |entry, number| entry.forget(number));
    }

    fn each(
        &self,
        tenant: &Tenant,
        pairs: impl Iterator<Item = (SeriesRef, SeriesRef)>,
        act: impl Fn(Known<'_>, SeriesRef),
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
        life: u32,
    ) -> Option<(u64, Option<u64>, Option<u64>)> {
        let mut seen = None;
        catalog.look(tenant, [number].into_iter(), |entry| {
            seen = entry.map(|entry| {
                let plain = |number: SeriesRef| number.0;
                (entry.hash, entry.near().map(plain), entry.far(life).map(plain))
            });
        });
        seen
    }

    #[test]
    fn an_entry_holds_what_each_taker_said() {
        let catalog = Catalog::new(&Seven, 100, &Budget::new(1 << 30));
        let (a, b) = (Tenant::new("a").unwrap(), Tenant::new("b").unwrap());
        let number = register(&catalog, &a, 5);
        assert_eq!(register(&catalog, &a, 5), number);
        assert_ne!(register(&catalog, &b, 5), number);
        assert_eq!(seen(&catalog, &a, number, 9), Some((5, None, None)));
        assert_eq!(seen(&catalog, &b, number, 9), None);

        let far = |life: u64, number: u64| SeriesRef(life << 32 | number);
        catalog.learn(&a, Side::Near, [(number, SeriesRef(77))].into_iter());
        catalog.learn(&a, Side::Far, [(number, far(9, 1))].into_iter());
        catalog.learn(&a, Side::Far, [(number, far(9, 2))].into_iter());
        assert_eq!(seen(&catalog, &a, number, 9), Some((5, Some(77), Some(far(9, 2).0))));
        assert_eq!(seen(&catalog, &a, number, 8), Some((5, Some(77), None)));
        catalog.forget(&a, [(number, far(9, 2)), (number, SeriesRef(77))].into_iter());
        assert_eq!(seen(&catalog, &a, number, 9), Some((5, None, None)));

        // More takers than there is room for: the newest stay.
        for life in 10..16 {
            catalog.learn(&a, Side::Far, [(number, far(life, 3))].into_iter());
        }
        assert_eq!(seen(&catalog, &a, number, 15), Some((5, None, Some(far(15, 3).0))));
    }

    #[test]
    fn series_that_have_ended_are_forgotten_long_before_the_catalog_is_full() {
        let (catalog, tenant) = (
            Catalog::new(&Seven, 1_000_000, &Budget::new(1 << 30)),
            Tenant::default(),
        );
        let mut numbers = Vec::new();
        for hour in 0..100 {
            catalog.expire(hour as Timestamp * 3_600_000);
            numbers.push(register(&catalog, &tenant, hour));
            assert!(catalog.len() <= 4, "{} series after {hour} hours", catalog.len());
            for (earlier, number) in numbers.iter().enumerate() {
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
        let numbers: Vec<_> = (0..20).map(|number| register(&catalog, &quiet, number)).collect();
        for number in 0..2_000 {
            register(&catalog, [&one, &two][number % 2], number);
            assert!(catalog.len() <= 200);
        }
        assert!(
            numbers
                .iter()
                .all(|number| seen(&catalog, &quiet, *number, 1).is_some())
        );
        assert_eq!(memory.charged(Consumer::Series), catalog.len() * ENTRY_BYTES);
    }

    #[test]
    fn memory_is_bounded_and_numbers_never_mean_another_series() {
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
