//! The head's series index: identities, labels, tenants and posting lists.
//!
//! Only commits that create series and maintenance that drops idle ones modify it; readers hold its lock briefly.
//! Samples are stored in the shards. Both identify a series by its slot.

use super::{
    pages::Pages,
    postings::{NewSeries, PostingCounts, Postings},
    symbols::Symbols,
};
use crate::codec::put_uvarint;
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

/// Number of separate tables ("stripes") that the hash-to-slot table is split into, so that growth rehashes only a
/// small part at a time.
const STRIPES: usize = 64;

/// While all posting lists are built, labels are prefetched this many series ahead of the current one.
const PREFETCH_DISTANCE: usize = 8;

/// A series' labels, number and tenant.
#[derive(Debug, Default)]
struct Record {
    /// The name and value symbol of each label, as LEB128.
    labels: Box<[u8]>,
    /// The series number used in the WAL; 0 for a free slot.
    number: u64,
    tenant: u32,
}

const _: () = assert!(size_of::<Record>() == 32, "two records share a cache line");

/// Returns the stripe of the identity table for `hash`. Within the stripe, the key is the hash's lower half.
fn stripe(hash: u64) -> usize {
    (hash >> 32) as usize % STRIPES
}

/// A tenant and its posting lists.
#[derive(Debug)]
pub(crate) struct TenantIndex {
    pub(crate) tenant: Tenant,
    pub(crate) postings: Postings,
}

/// The series index of a head.
#[derive(Debug)]
pub(crate) struct Index {
    symbols: Symbols,
    tenants: Vec<TenantIndex>,
    by_name: HashMap<Tenant, u32>,
    /// Maps the hash of a series to its slot. Split into `STRIPES` tables.
    identities: Vec<SlotTable>,
    records: Pages<Record>,
    free: Vec<u32>,
    /// Number of series dropped so far. When it changes, slots found earlier may hold other series.
    dropped: u64,
    /// The value of `dropped` at the last `shrink`.
    shrunk_at: u64,
    /// The highest series number assigned.
    number_max: u64,
    seed: u64,
    scratch: Vec<u8>,
    /// The labels of the last created series, whose symbols are in `previous`. The next series usually differs in only
    /// one or two labels. Empty if a symbol may have been released since.
    before: Labels,
    previous: Vec<(u32, u32)>,
    pairs: Vec<(u32, u32)>,
    /// Whether building posting lists is deferred until [`Self::build_postings`].
    postings_deferred: bool,
    /// The number of posting lists, summed over all tenants.
    posting_counts: PostingCounts,
}

impl Index {
    /// Returns an empty index. `seed` makes its hashes unpredictable.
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
            postings_deferred: false,
            posting_counts: PostingCounts::default(),
        }
    }

    /// Stops maintaining posting lists until [`Self::build_postings`] builds them all at once. The index must be empty,
    /// and until then no matchers may be evaluated and no series dropped.
    pub(crate) fn defer_postings(&mut self) {
        debug_assert!(self.records.len() == 0);
        self.postings_deferred = true;
    }

    /// Builds the deferred posting lists in parallel.
    pub(crate) fn build_postings(&mut self) {
        if !std::mem::take(&mut self.postings_deferred) {
            return;
        }
        let mut slots = vec![Vec::new(); self.tenants.len()];
        for (slot, record) in self.records.iter().filter(|(_, record)| record.number != 0) {
            slots[record.tenant as usize].push(slot as u32);
        }
        let records = &self.records;
        self.tenants.par_iter_mut().zip(slots).for_each(|(tenant, slots)| {
            tenant.postings = Postings::of(&slots, |slot, pairs| {
                let ahead = records.get(slot as usize + PREFETCH_DISTANCE);
                ahead.inspect(|record| prefetch(&*record.labels));
                records[slot as usize].append_pairs(pairs);
            });
        });
        for counts in self.tenants.iter().map(|tenant| tenant.postings.counts()) {
            self.posting_counts.names += counts.names;
            self.posting_counts.values += counts.values;
        }
    }

    /// Returns an upper bound on the number of posting lists that [`Self::build_postings`] would create if called now.
    pub(crate) fn deferred_postings_max(&self) -> PostingCounts {
        let (symbols, uses, _) = self.symbols.counts();
        let values = if self.postings_deferred { uses / 2 } else { 0 };
        let names = values.min(symbols * self.tenants.len());
        PostingCounts { names, values }
    }

    /// Returns the number of posting lists of all tenants, excluding those whose creation is deferred.
    pub(crate) fn posting_counts(&self) -> PostingCounts {
        self.posting_counts
    }

    /// Applies `change` to a tenant's posting lists and updates the total counts. `change` also receives the label
    /// symbols of the most recently created series.
    fn change_postings(&mut self, tenant: u32, change: impl FnOnce(&mut Postings, &[(u32, u32)])) {
        let (postings, total) = (&mut self.tenants[tenant as usize].postings, &mut self.posting_counts);
        let before = postings.counts();
        change(postings, &self.previous);
        let after = postings.counts();
        total.names = total.names + after.names - before.names;
        total.values = total.values + after.values - before.values;
    }

    /// Returns the tenants in order of creation.
    pub(crate) fn tenants(&self) -> &[TenantIndex] {
        &self.tenants
    }

    /// Returns a tenant's id.
    pub(crate) fn tenant_id(&self, tenant: &Tenant) -> Option<u32> {
        self.by_name.get(tenant).copied()
    }

    /// Returns a tenant's id, adding the tenant if it is new.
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

    /// Returns the number of series of a tenant.
    pub(crate) fn tenant_series(&self, tenant: u32) -> u64 {
        self.tenants
            .get(tenant as usize)
            .map_or(0, |tenant| tenant.postings.len())
    }

    /// Returns the number of series.
    pub(crate) fn len(&self) -> usize {
        self.records.len() - self.free.len()
    }

    /// Returns the hash used to find or create a series.
    #[inline]
    pub(crate) fn hash(&self, tenant: u32, labels: &Labels) -> u64 {
        let begin = self.seed ^ u64::from(tenant).wrapping_mul(0xa076_1d64_78bd_642f);
        // Hash all the text at once, with the name and value boundaries mixed into the seed. Hashing twenty short
        // strings separately takes five times as long.
        let (text, ends) = labels.raw();
        let seed = ends.iter().fold(begin, |seed, &end| {
            (seed.rotate_left(29) ^ u64::from(end)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        });
        xxh3_64_with_seed(text.as_bytes(), seed)
    }

    /// Returns the slot of a series.
    pub(crate) fn find(&self, tenant: u32, labels: &Labels) -> Option<u32> {
        self.find_hashed(self.hash(tenant, labels), tenant, labels)
    }

    /// Prefetches the identity table entry for `hash`, so that the cache misses of consecutive lookups overlap.
    pub(crate) fn prefetch_hash(&self, hash: u64) {
        self.identities[stripe(hash)].prefetch(hash as u32);
    }

    /// Returns the slot of a series, given its [`Self::hash`].
    #[inline(always)]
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

    /// Adds a series that must not exist yet and returns its slot.
    #[cfg(test)]
    pub(crate) fn create(&mut self, tenant: u32, number: u64, labels: &Labels) -> u32 {
        self.create_hashed(self.hash(tenant, labels), tenant, number, labels)
    }

    /// Returns the slot of a series, given its [`Self::hash`], and whether this call created it.
    pub(crate) fn find_or_create(&mut self, hash: u64, tenant: u32, number: u64, labels: &Labels) -> (u32, bool) {
        match self.find_hashed(hash, tenant, labels) {
            Some(slot) => (slot, false),
            None => (self.create_hashed(hash, tenant, number, labels), true),
        }
    }

    /// Adds a series that must not exist yet, given its [`Self::hash`], and returns its slot.
    pub(crate) fn create_hashed(&mut self, hash: u64, tenant: u32, number: u64, labels: &Labels) -> u32 {
        let slot = self.insert_record(hash, tenant, number, labels);
        if !self.postings_deferred {
            self.change_postings(tenant, |postings, pairs| postings.insert(slot, pairs.iter().copied()));
        }
        slot
    }

    /// Like [`Self::create_hashed`], but leaves the posting lists to [`Self::post`], which must be called before the
    /// index lock is released.
    pub(crate) fn create_unposted(
        &mut self,
        hash: u64,
        tenant: u32,
        number: u64,
        labels: &Labels,
        created: &mut NewSeries,
    ) -> u32 {
        let slot = self.insert_record(hash, tenant, number, labels);
        created.push(slot, number, &self.previous);
        slot
    }

    /// Adds newly created series to a tenant's posting lists, which makes them visible to queries.
    pub(crate) fn post(&mut self, tenant: u32, created: &NewSeries) {
        self.change_postings(tenant, |postings, _| postings.insert_many(created));
    }

    /// Allocates a slot and a record for a series and adds it to the identity table. Leaves its symbols in `previous`.
    fn insert_record(&mut self, hash: u64, tenant: u32, number: u64, labels: &Labels) -> u32 {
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

    /// Interns the labels of a new series. Leaves the symbols in `pairs`, and their stored encoding in `scratch`.
    fn acquire(&mut self, labels: &Labels) {
        self.scratch.clear();
        self.pairs.clear();
        let mut before = spans(&self.before).zip(&self.previous);
        let (text, text_before) = (labels.raw().0, self.before.raw().0);
        for (name, value) in spans(labels) {
            let other = before.next();
            // If the names have equal length, name and value can be compared as one slice.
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

    /// Drops a series and frees its slot for reuse.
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

    /// Returns whether enough series were dropped to make [`Self::shrink`] worthwhile.
    pub(crate) fn is_sparse(&self) -> bool {
        self.dropped - self.shrunk_at > self.len() as u64 / 8 + 100
    }

    /// Releases memory after many series were dropped. New series then get the lowest free slots, which keeps them
    /// adjacent. Takes about 10 ms per million slots.
    pub(crate) fn shrink(&mut self) {
        self.shrunk_at = self.dropped;
        // The free list consists of sorted runs, which the stable sort only has to merge.
        self.free.sort_by(|a, b| b.cmp(a));
        self.records.release(|record| record.number == 0);
        self.identities.iter_mut().for_each(SlotTable::shrink);
        self.symbols.shrink();
    }

    /// Returns the labels of the series in `slot`.
    pub(crate) fn labels(&self, slot: u32) -> Option<Labels> {
        // Room for typical labels, because growing costs more than copying them.
        self.build_labels(slot, &mut LabelsBuilder::with_capacity(512, 16))
    }

    /// Like [`Self::labels`], with a builder that serves many series.
    pub(crate) fn build_labels(&self, slot: u32, builder: &mut LabelsBuilder) -> Option<Labels> {
        let record = self.records.get(slot as usize).filter(|record| record.number != 0)?;
        for (name, value) in record.pairs() {
            builder.push(self.symbols.text(name), self.symbols.text(value));
        }
        Some(builder.build_sorted())
    }

    /// Returns the highest series number so far. Series created later have higher numbers.
    pub(crate) fn number_max(&self) -> u64 {
        self.number_max
    }

    /// Returns the number of the series in `slot`, or 0 if the slot is free.
    pub(crate) fn number(&self, slot: u32) -> u64 {
        self.records.get(slot as usize).map_or(0, |record| record.number)
    }

    /// Returns the tenant of the series in `slot`.
    pub(crate) fn tenant_of(&self, slot: u32) -> Option<&Tenant> {
        let record = self.records.get(slot as usize).filter(|record| record.number != 0)?;
        self.tenants.get(record.tenant as usize).map(|tenant| &tenant.tenant)
    }

    /// Returns the tenant id of the series in `slot`, if the slot still holds series `number`.
    pub(crate) fn tenant_number(&self, slot: u32, number: u64) -> Option<u32> {
        let record = self.records.get(slot as usize)?;
        (record.number == number).then_some(record.tenant)
    }

    /// Returns the text of a symbol.
    pub(crate) fn text(&self, symbol: u32) -> &str {
        self.symbols.text(symbol)
    }

    /// The symbols of all series.
    pub(crate) fn symbols(&self) -> &Symbols {
        &self.symbols
    }

    /// Returns an exclusive upper bound on symbol numbers.
    pub(crate) fn symbol_bound(&self) -> u32 {
        self.symbols.bound()
    }

    /// Returns the name and value symbols of each label of a series.
    pub(crate) fn pairs(&self, slot: u32) -> impl Iterator<Item = (u32, u32)> {
        self.records.get(slot as usize).into_iter().flat_map(Record::pairs)
    }

    /// Returns the name and value of each label of a series.
    pub(crate) fn texts(&self, slot: u32) -> impl Iterator<Item = (&str, &str)> {
        self.pairs(slot)
            .map(|(name, value)| (self.text(name), self.text(value)))
    }

    /// Returns the value of a series' label.
    pub(crate) fn value(&self, slot: u32, name: &str) -> Option<&str> {
        let name = self.symbol(name)?;
        self.pairs(slot)
            .find(|pair| pair.0 == name)
            .map(|pair| self.text(pair.1))
    }

    /// Appends the output of [`Self::pairs`] to `out`, which is faster than collecting it.
    pub(crate) fn append_pairs(&self, slot: u32, out: &mut Vec<(u32, u32)>) {
        if let Some(record) = self.records.get(slot as usize) {
            record.append_pairs(out);
        }
    }

    /// Prefetches the labels of series that are about to be read.
    pub(crate) fn prefetch(&self, slots: impl Iterator<Item = u32>) {
        let records = slots.filter_map(|slot| self.records.get(slot as usize));
        records.for_each(|record| prefetch(&*record.labels));
    }

    /// Returns the symbol of `text`, if it is interned.
    pub(crate) fn symbol(&self, text: &str) -> Option<u32> {
        self.symbols.find(text)
    }

    /// Returns the number of series dropped so far. When it changes, slots found earlier may hold other series.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// The posting lists of a tenant.
    pub(crate) fn postings(&self, tenant: &Tenant) -> Option<&Postings> {
        self.tenant_id(tenant)
            .map(|tenant| &self.tenants[tenant as usize].postings)
    }

    /// Returns the memory in bytes, excluding allocator overhead and posting lists.
    pub(crate) fn memory(&self) -> usize {
        let labels: usize = self.records.iter().map(|(_, record)| record.labels.len()).sum();
        let identities: usize = self.identities.iter().map(SlotTable::memory).sum();
        self.symbols.memory() + self.records.capacity() * size_of::<Record>() + labels + identities
    }
}

/// Returns the byte ranges of each label's name and value within the text of `labels`.
fn spans(labels: &Labels) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    let mut start = 0;
    labels.raw().1.as_chunks().0.iter().map(move |&[middle, end]| {
        let (middle, end) = (middle as usize, end as usize);
        let name = std::mem::replace(&mut start, end)..middle;
        (name, middle..end)
    })
}

/// Removes a LEB128 number from the start of `bytes`. Most are short, because names and frequent values are interned
/// early and get small numbers.
#[inline(always)]
fn take_symbol(bytes: &mut &[u8]) -> Option<u32> {
    let low = |byte: u8| u32::from(byte & 0x7f);
    let (symbol, len) = match **bytes {
        [] => return None,
        [a @ ..0x80, ..] => (low(a), 1),
        [a, b @ ..0x80, ..] => (low(a) | low(b) << 7, 2),
        _ => {
            let len = bytes.iter().position(|byte| *byte < 0x80)? + 1;
            (
                bytes[..len].iter().rfold(0, |symbol, byte| symbol << 7 | low(*byte)),
                len,
            )
        }
    };
    *bytes = &bytes[len..];
    Some(symbol)
}

impl Record {
    /// Returns the name and value symbols of each label.
    fn pairs(&self) -> impl Iterator<Item = (u32, u32)> {
        let mut rest = &*self.labels;
        std::iter::from_fn(move || Some((take_symbol(&mut rest)?, take_symbol(&mut rest)?)))
    }

    fn append_pairs(&self, out: &mut Vec<(u32, u32)>) {
        let mut rest = &*self.labels;
        while let Some(name) = take_symbol(&mut rest)
            && let Some(value) = take_symbol(&mut rest)
        {
            out.push((name, value));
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
    fn symbols_of_every_length_are_decoded() {
        let (symbols, mut bytes) = ([0, 127, 128, 16_383, 16_384, 1 << 21, u32::MAX], Vec::new());
        symbols
            .iter()
            .for_each(|symbol| put_uvarint(&mut bytes, u64::from(*symbol)));
        let mut rest = &bytes[..];
        assert!(std::iter::from_fn(|| take_symbol(&mut rest)).eq(symbols));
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
    fn shrink_frees_memory_after_most_series_are_dropped() {
        let mut index = Index::new(7);
        let tenant = index.ensure_tenant(&Tenant::default());
        let slots: Vec<_> = (0..30_000)
            .map(|i| index.create(tenant, i as u64 + 1, &labels(i)))
            .collect();
        let full = index.memory();
        // Keep the first and last 100 series.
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
        // New series fill the lowest free slots, then continue after the last slot.
        for i in 30_000..60_000 {
            let slot = index.create(tenant, i as u64 + 1, &labels(i));
            assert_eq!(slot as usize, if i < 59_800 { i - 29_900 } else { i - 29_800 });
            assert_eq!(index.labels(slot), Some(labels(i)));
        }
        assert_eq!(index.len(), 30_200);
    }
}
