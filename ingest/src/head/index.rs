//! Who the series are: identity, labels, tenants and posting lists.
//!
//! Only commits that bring new series, and the maintenance that drops idle ones, change it; readers look things up in passing. Samples
//! are elsewhere, in the shards; both sides name a series by its slot.

use super::{
    pages::Pages,
    postings::{NewSeries, PostingCounts, Postings},
    symbols::Symbols,
};
use crate::codec::{Cursor, put_uvarint};
use hashbrown::HashMap;
use model::{
    cpu::prefetch::prefetch,
    label::{Labels, LabelsBuilder},
    slots::SlotTable,
    tenant::Tenant,
};
use rayon::iter::{IndexedParallelIterator as _, IntoParallelRefMutIterator as _, ParallelIterator as _};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The identity table is split so that growing it moves a small part at a time.
const STRIPES: usize = 64;

/// While the posting lists of all series are made, labels are fetched so many series before they are read.
const LISTED_AHEAD: usize = 8;

/// What is known about a series besides its samples.
#[derive(Debug, Default)]
struct Record {
    /// Symbols of name and value of each label, as LEB128.
    labels: Box<[u8]>,
    /// Number of the series in the WAL; 0 for a free slot.
    number: u64,
    tenant: u32,
}

const _: () = assert!(size_of::<Record>() == 32, "two records share a cache line");

/// The part of the identity table in which a series with this hash is. There it is known by the lower half.
fn stripe(hash: u64) -> usize {
    (hash >> 32) as usize % STRIPES
}

/// A tenant of the head.
#[derive(Debug)]
pub(crate) struct TenantIndex {
    pub(crate) tenant: Tenant,
    pub(crate) postings: Postings,
}

/// The index of a head.
#[derive(Debug)]
pub(crate) struct Index {
    symbols: Symbols,
    tenants: Vec<TenantIndex>,
    by_name: HashMap<Tenant, u32>,
    /// Series by hash.
    identities: Vec<SlotTable>,
    records: Pages<Record>,
    free: Vec<u32>,
    /// Counts dropped series; ids that were found before may name other series once it has changed.
    dropped: u64,
    /// The same, when memory was given back last.
    shrunk_at: u64,
    /// The highest number that a series got.
    number_max: u64,
    seed: u64,
    scratch: Vec<u8>,
    /// The series that came last, and its symbols: the next one mostly has the same labels but for one or two. Empty when a symbol may
    /// have gone since.
    before: Labels,
    previous: Vec<(u32, u32)>,
    pairs: Vec<(u32, u32)>,
    /// Whether posting lists wait for [`Self::list`].
    unlisted: bool,
    /// Of all tenants together.
    posting_counts: PostingCounts,
}

impl Index {
    /// An empty index; `seed` makes its hashes unpredictable.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            symbols: Symbols::new(seed),
            tenants: Vec::new(),
            by_name: HashMap::new(),
            identities: (0..STRIPES).map(|_| SlotTable::default()).collect(),
            records: Pages::new(),
            free: Vec::new(),
            dropped: 0,
            shrunk_at: 0,
            number_max: 0,
            seed,
            scratch: Vec::new(),
            before: Labels::empty(),
            previous: Vec::new(),
            pairs: Vec::new(),
            unlisted: false,
            posting_counts: PostingCounts::default(),
        }
    }

    /// From now on series come without posting lists, until [`Self::list`] makes all of them in one go. Only for an index without
    /// series, and nobody may look for matchers or drop series meanwhile.
    pub(crate) fn defer_lists(&mut self) {
        debug_assert!(self.records.len() == 0);
        self.unlisted = true;
    }

    /// Makes the posting lists that were deferred, on all cores.
    pub(crate) fn list(&mut self) {
        if !std::mem::take(&mut self.unlisted) {
            return;
        }
        let mut slots = vec![Vec::new(); self.tenants.len()];
        for (slot, record) in self.records.iter().filter(|(_, record)| record.number != 0) {
            slots[record.tenant as usize].push(slot as u32);
        }
        let records = &self.records;
        self.tenants.par_iter_mut().zip(slots).for_each(|(tenant, slots)| {
            tenant.postings = Postings::of(&slots, |slot, pairs| {
                let behind = records.get(slot as usize + LISTED_AHEAD);
                behind.inspect(|record| prefetch(&*record.labels));
                records[slot as usize].append_pairs(pairs);
            });
        });
        for counts in self.tenants.iter().map(|tenant| tenant.postings.counts()) {
            self.posting_counts.names += counts.names;
            self.posting_counts.values += counts.values;
        }
    }

    /// The most posting lists that [`Self::list`] could make now.
    pub(crate) fn deferred_postings_max(&self) -> PostingCounts {
        let (symbols, uses, _) = self.symbols.counts();
        let values = if self.unlisted { uses / 2 } else { 0 };
        let names = values.min(symbols * self.tenants.len());
        PostingCounts { names, values }
    }

    /// The posting lists of all tenants; deferred ones do not count.
    pub(crate) fn posting_counts(&self) -> PostingCounts {
        self.posting_counts
    }

    /// Changes a tenant's posting lists, and keeps them counted. `change` also gets the symbols of the last new series.
    fn change_postings(&mut self, tenant: u32, change: impl FnOnce(&mut Postings, &[(u32, u32)])) {
        let (postings, total) = (&mut self.tenants[tenant as usize].postings, &mut self.posting_counts);
        let before = postings.counts();
        change(postings, &self.previous);
        let after = postings.counts();
        total.names = total.names + after.names - before.names;
        total.values = total.values + after.values - before.values;
    }

    /// The tenants, in the order in which they came.
    pub(crate) fn tenants(&self) -> &[TenantIndex] {
        &self.tenants
    }

    /// The number of a tenant.
    pub(crate) fn tenant_id(&self, tenant: &Tenant) -> Option<u32> {
        self.by_name.get(tenant).copied()
    }

    /// The number of a tenant, who is added when new.
    pub(crate) fn ensure_tenant(&mut self, tenant: &Tenant) -> u32 {
        if let Some(id) = self.tenant_id(tenant) {
            return id;
        }
        let id = self.tenants.len() as u32;
        self.tenants.push(TenantIndex {
            tenant: tenant.clone(),
            postings: Postings::default(),
        });
        self.by_name.insert(tenant.clone(), id);
        id
    }

    /// Number of series of a tenant.
    pub(crate) fn tenant_series(&self, tenant: u32) -> u64 {
        self.tenants
            .get(tenant as usize)
            .map_or(0, |tenant| tenant.postings.len())
    }

    /// Number of series.
    pub(crate) fn len(&self) -> usize {
        self.records.len() - self.free.len()
    }

    /// The hash of a series, which finding and creating it take.
    pub(crate) fn hash(&self, tenant: u32, labels: &Labels) -> u64 {
        let begin = self.seed ^ u64::from(tenant).wrapping_mul(0xa076_1d64_78bd_642f);
        // All text in one go, seeded by the borders between names and values, which count as well: hashing twenty short texts one after
        // the other takes five times as long.
        let (text, ends) = labels.raw();
        let seed = ends.iter().fold(begin, |seed, &end| {
            (seed.rotate_left(29) ^ u64::from(end)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        });
        xxh3_64_with_seed(text.as_bytes(), seed)
    }

    /// The slot of a series.
    pub(crate) fn find(&self, tenant: u32, labels: &Labels) -> Option<u32> {
        self.find_hashed(self.hash(tenant, labels), tenant, labels)
    }

    /// Has fetched where a series with this hash would be noted, so that looking many up one after the other does not wait for each.
    pub(crate) fn fetch(&self, hash: u64) {
        self.identities[stripe(hash)].prefetch(hash as u32);
    }

    /// The slot of a series with its [`Self::hash`].
    pub(crate) fn find_hashed(&self, hash: u64, tenant: u32, labels: &Labels) -> Option<u32> {
        self.identities[stripe(hash)].find(hash as u32, |slot| self.is_series(slot, tenant, labels))
    }

    fn is_series(&self, slot: u32, tenant: u32, labels: &Labels) -> bool {
        let Some(record) = self.records.get(slot as usize) else {
            return false;
        };
        let pairs = |(name, value): (u32, u32)| (self.symbols.text(name), self.symbols.text(value));
        record.tenant == tenant && record.number != 0 && record.pairs().map(pairs).eq(labels.iter())
    }

    /// Adds a series that is not there yet and gives its slot.
    #[cfg(test)]
    pub(crate) fn create(&mut self, tenant: u32, number: u64, labels: &Labels) -> u32 {
        self.create_hashed(self.hash(tenant, labels), tenant, number, labels)
    }

    /// The slot of a series with its [`Self::hash`], and whether it was added just now.
    pub(crate) fn find_or_create(&mut self, hash: u64, tenant: u32, number: u64, labels: &Labels) -> (u32, bool) {
        match self.find_hashed(hash, tenant, labels) {
            Some(slot) => (slot, false),
            None => (self.create_hashed(hash, tenant, number, labels), true),
        }
    }

    /// Adds a series that is not there yet, with its [`Self::hash`], and gives its slot.
    pub(crate) fn create_hashed(&mut self, hash: u64, tenant: u32, number: u64, labels: &Labels) -> u32 {
        let slot = self.identify(hash, tenant, number, labels);
        if !self.unlisted {
            self.change_postings(tenant, |postings, pairs| postings.insert(slot, pairs.iter().copied()));
        }
        slot
    }

    /// The same, but queries find the series only after [`Self::post`], which must follow before the lock of the index is given up.
    pub(crate) fn create_unposted(
        &mut self,
        hash: u64,
        tenant: u32,
        number: u64,
        labels: &Labels,
        created: &mut NewSeries,
    ) -> u32 {
        let slot = self.identify(hash, tenant, number, labels);
        created.push(slot, number, &self.previous);
        slot
    }

    /// Lets queries find the series of a tenant that were created.
    pub(crate) fn post(&mut self, tenant: u32, created: &NewSeries) {
        self.change_postings(tenant, |postings, _| postings.insert_many(created));
    }

    /// Gives a series a slot and a record, by which it is found from now on. Its symbols are the `previous` ones afterwards.
    fn identify(&mut self, hash: u64, tenant: u32, number: u64, labels: &Labels) -> u32 {
        let slot = self.free.pop().unwrap_or(self.records.len() as u32);
        self.acquire(labels);
        std::mem::swap(&mut self.previous, &mut self.pairs);
        self.before = labels.clone();
        let record = Record {
            labels: self.scratch.as_slice().into(),
            number,
            tenant,
        };
        self.records.set(slot as usize, record);
        self.number_max = self.number_max.max(number);
        self.identities[stripe(hash)].add(hash as u32, slot);
        slot
    }

    /// Notes the symbols of a new series in `pairs` and, as they are kept, in `scratch`.
    fn acquire(&mut self, labels: &Labels) {
        self.scratch.clear();
        self.pairs.clear();
        let mut before = spans(&self.before).zip(&self.previous);
        let (text, text_before) = (labels.raw().0, self.before.raw().0);
        for (name, value) in spans(labels) {
            let other = before.next();
            // Compared in one piece, which tells the same if the names are as long.
            let is_same = other.as_ref().is_some_and(|((name_before, value_before), _)| {
                name.len() == name_before.len()
                    && text.as_bytes()[name.start..value.end]
                        == text_before.as_bytes()[name_before.start..value_before.end]
            });
            let pair = match other {
                Some((_, &(name, value))) if is_same => {
                    self.symbols.use_again(name);
                    self.symbols.use_again(value);
                    (name, value)
                }
                other => {
                    let guess = other.map(|(_, symbols)| symbols.0);
                    let name = self.symbols.acquire_guessed(guess, &text[name]);
                    (name, self.symbols.acquire(&text[value]))
                }
            };
            put_uvarint(&mut self.scratch, u64::from(pair.0));
            put_uvarint(&mut self.scratch, u64::from(pair.1));
            self.pairs.push(pair);
        }
    }

    /// Drops a series; its slot will be used again.
    pub(crate) fn drop_series(&mut self, slot: u32) {
        let Some(labels) = self.labels(slot) else { return };
        let tenant = self.records[slot as usize].tenant;
        let hash = self.hash(tenant, &labels);
        self.identities[stripe(hash)].remove(hash as u32, slot);
        let record = std::mem::take(&mut self.records[slot as usize]);
        self.change_postings(tenant, |postings, _| postings.remove(slot, record.pairs()));
        self.before = Labels::empty();
        for (name, value) in record.pairs() {
            self.symbols.release(name);
            self.symbols.release(value);
        }
        self.free.push(slot);
        self.dropped += 1;
    }

    /// Whether so many series were dropped that [`Self::shrink`] is worth its time.
    pub(crate) fn is_sparse(&self) -> bool {
        self.dropped - self.shrunk_at > self.len() as u64 / 8 + 100
    }

    /// Gives memory back after many series were dropped. The next ones get the lowest slots that are free, so that they lie together.
    /// Some ten milliseconds for a million slots.
    pub(crate) fn shrink(&mut self) {
        self.shrunk_at = self.dropped;
        // Made of runs that are in order, which this sort only joins.
        self.free.sort_by(|a, b| b.cmp(a));
        self.records.release(|record| record.number == 0);
        self.identities.iter_mut().for_each(SlotTable::shrink);
        self.symbols.shrink();
    }

    /// The labels of a series.
    pub(crate) fn labels(&self, slot: u32) -> Option<Labels> {
        let record = self.records.get(slot as usize).filter(|record| record.number != 0)?;
        let mut builder = LabelsBuilder::default();
        for (name, value) in record.pairs() {
            builder.push(self.symbols.text(name), self.symbols.text(value));
        }
        Some(builder.build_sorted())
    }

    /// Series that come from now on have higher numbers.
    pub(crate) fn number_max(&self) -> u64 {
        self.number_max
    }

    /// The number of the series in a slot, 0 when it is free.
    pub(crate) fn number(&self, slot: u32) -> u64 {
        self.records.get(slot as usize).map_or(0, |record| record.number)
    }

    /// The tenant of the series in a slot.
    pub(crate) fn tenant_of(&self, slot: u32) -> Option<&Tenant> {
        let record = self.records.get(slot as usize).filter(|record| record.number != 0)?;
        self.tenants.get(record.tenant as usize).map(|tenant| &tenant.tenant)
    }

    /// The number of the tenant of the series in a slot, if it is the one with this number.
    pub(crate) fn tenant_number(&self, slot: u32, number: u64) -> Option<u32> {
        let record = self.records.get(slot as usize)?;
        (record.number == number).then_some(record.tenant)
    }

    /// The text of a symbol.
    pub(crate) fn text(&self, symbol: u32) -> &str {
        self.symbols.text(symbol)
    }

    /// The symbols of all series.
    pub(crate) fn symbols(&self) -> &Symbols {
        &self.symbols
    }

    /// All symbols have numbers below.
    pub(crate) fn symbol_bound(&self) -> u32 {
        self.symbols.bound()
    }

    /// Symbols of name and value of each label of a series.
    pub(crate) fn pairs(&self, slot: u32) -> impl Iterator<Item = (u32, u32)> {
        self.records.get(slot as usize).into_iter().flat_map(Record::pairs)
    }

    /// Appends what [`Self::pairs`] gives; several times faster where all of it is wanted.
    pub(crate) fn append_pairs(&self, slot: u32, out: &mut Vec<(u32, u32)>) {
        if let Some(record) = self.records.get(slot as usize) {
            record.append_pairs(out);
        }
    }

    /// Has the labels of some series fetched, which are read next, one series after the other.
    pub(crate) fn prefetch(&self, slots: impl Iterator<Item = u32>) {
        let records = slots.filter_map(|slot| self.records.get(slot as usize));
        records.for_each(|record| prefetch(&*record.labels));
    }

    /// The symbol of a text.
    pub(crate) fn symbol(&self, text: &str) -> Option<u32> {
        self.symbols.find(text)
    }

    /// Counts dropped series: a slot that was found before may hold another series once this has changed.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// The posting lists of a tenant.
    pub(crate) fn postings(&self, tenant: &Tenant) -> Option<&Postings> {
        self.tenant_id(tenant)
            .map(|tenant| &self.tenants[tenant as usize].postings)
    }

    /// Bytes of memory, allocator overhead and posting lists apart.
    pub(crate) fn memory(&self) -> usize {
        let labels: usize = self.records.iter().map(|(_, record)| record.labels.len()).sum();
        let identities: usize = self.identities.iter().map(SlotTable::memory).sum();
        self.symbols.memory() + self.records.capacity() * size_of::<Record>() + labels + identities
    }
}

/// Where name and value of each label stand in their text.
fn spans(labels: &Labels) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    let mut start = 0;
    labels.raw().1.as_chunks().0.iter().map(move |&[middle, end]| {
        let (middle, end) = (middle as usize, end as usize);
        let name = std::mem::replace(&mut start, end)..middle;
        (name, middle..end)
    })
}

impl Record {
    /// Symbols of name and value of each label.
    fn pairs(&self) -> impl Iterator<Item = (u32, u32)> {
        let mut cursor = Cursor::new(&self.labels);
        std::iter::from_fn(move || {
            let name = cursor.uvarint().ok()?;
            let value = cursor.uvarint().ok()?;
            Some((name as u32, value as u32))
        })
    }

    fn append_pairs(&self, out: &mut Vec<(u32, u32)>) {
        let (mut number, mut shift, mut name) = (0u32, 0, None);
        for &byte in &self.labels {
            number |= u32::from(byte & 0x7f) << shift;
            if byte >= 0x80 {
                shift += 7;
                continue;
            }
            match name.take() {
                None => name = Some(number),
                Some(name) => out.push((name, number)),
            }
            (number, shift) = (0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(index: usize) -> Labels {
        let pod = format!("pod-{}", index / 10);
        let path = format!("/{index}");
        Labels::new([("__name__", "requests_total"), ("pod", &pod), ("path", &path)]).unwrap()
    }

    #[test]
    fn series_are_found_by_labels_and_tenant() {
        let mut index = Index::new(7);
        let (one, two) = (Tenant::new("one").unwrap(), Tenant::new("two").unwrap());
        let (first, second) = (index.ensure_tenant(&one), index.ensure_tenant(&two));
        let slots: Vec<_> = (0..5000)
            .map(|i| index.create(first, i as u64 + 1, &labels(i)))
            .collect();
        assert_eq!(index.find(second, &labels(3)), None);
        let other = index.create(second, 9001, &labels(3));
        assert_ne!(other, slots[3]);
        for (i, &slot) in slots.iter().enumerate() {
            assert_eq!(index.find(first, &labels(i)), Some(slot));
            assert_eq!(index.labels(slot), Some(labels(i)));
            let mut pairs = Vec::new();
            index.append_pairs(slot, &mut pairs);
            assert!(pairs.iter().copied().eq(index.pairs(slot)));
        }
        index.drop_series(slots[70]);
        assert_eq!(
            (index.find(first, &labels(70)), index.labels(slots[70]), index.dropped()),
            (None, None, 1)
        );
        assert_eq!(
            index.create(second, 9002, &labels(4)),
            slots[70],
            "the slot is used again"
        );
        assert_eq!(index.number(slots[70]), 9002);
        assert_eq!(index.len(), 5001);
    }

    #[test]
    fn memory_comes_back_when_most_series_went() {
        let mut index = Index::new(7);
        let tenant = index.ensure_tenant(&Tenant::default());
        let slots: Vec<_> = (0..30_000)
            .map(|i| index.create(tenant, i as u64 + 1, &labels(i)))
            .collect();
        let full = index.memory();
        // The first ones stay, and the last.
        for &slot in &slots[100..29_900] {
            index.drop_series(slot);
        }
        index.shrink();
        assert_eq!(index.len(), 200);
        assert!(
            index.memory() < full * 6 / 10,
            "{} bytes, {full} with all series",
            index.memory()
        );
        for i in (0..100).chain(29_900..30_000) {
            assert_eq!(index.find(tenant, &labels(i)), Some(slots[i]));
        }
        assert_eq!(index.labels(slots[10_000]), None);
        // Others come into the lowest places, and then behind the last.
        for i in 30_000..60_000 {
            let slot = index.create(tenant, i as u64 + 1, &labels(i));
            assert_eq!(slot as usize, if i < 59_800 { i - 29_900 } else { i - 29_800 });
            assert_eq!(index.labels(slot), Some(labels(i)));
        }
        assert_eq!(index.len(), 30_200);
    }
}
