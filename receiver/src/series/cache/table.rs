//! One tenant's series cache: slots in first-seen order, found by prediction or through a hash index.
//!
//! A remote write shard sends its series in the same order every time. So the next series is predicted from what
//! followed the previous one last time, and checked against the stored key. That reads adjacent memory, where the index
//! would cause a random access. A misprediction costs an index lookup and corrects the prediction.
//!
//! If predictions keep failing, as with a sender that varies its order, the caller switches to batched lookups
//! ([`CacheReader::find_batch`]). Each lookup has two cache misses, one in the index and one on the slot. Prefetching
//! them for many keys at once ([`Generation::fetch`]) overlaps the waits.

use super::Key;
use model::{cpu::prefetch::prefetch, push::SeriesRef, slots::SlotTable};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tracing_mutex::parkinglot::{RwLock, RwLockReadGuard};

/// The index of a slot within its generation.
type SlotIndex = u32;

/// An index that refers to no slot.
const NO_SLOT: SlotIndex = SlotIndex::MAX;

struct Slot {
    key: Key,
    /// The appender's reference for the series. Updated in place if the appender issues a new one.
    reference: AtomicU64,
    /// The slot of the series that followed this one the last time, which is predicted to follow it again.
    next: AtomicU32,
    /// The offset in the series' message at which its labels end, or 0 if unknown. It follows from the bytes that the
    /// key was hashed from, so it never changes once set.
    labels_end: AtomicU32,
}

const _: () = assert!(size_of::<Slot>() == 32, "two slots share a cache line");

/// Returns the hash under which the index stores `key`.
#[inline]
fn hash(key: Key) -> u32 {
    (key.spread() >> 32) as u32
}

/// One generation of cache entries.
#[derive(Default)]
pub(crate) struct Generation {
    slots: Vec<Slot>,
    index: SlotTable,
}

impl Generation {
    fn find(&self, key: Key) -> Option<SlotIndex> {
        self.index
            .find(hash(key), |number| self.slots[number as usize].key == key)
    }

    /// Prefetches what lookups of `keys` will read: first the index for all of them, then the slots. Returns the most
    /// likely slot for each key.
    #[inline(never)]
    fn fetch(&self, keys: impl Iterator<Item = Key> + Clone) -> [SlotIndex; PREFETCH_BATCH] {
        keys.clone().for_each(|key| self.index.prefetch(hash(key)));
        let mut numbers = [NO_SLOT; PREFETCH_BATCH];
        for (number, key) in numbers.iter_mut().zip(keys) {
            // Take the first slot whose hash matches, without comparing its key, because reading the slot would wait
            // for memory.
            *number = self.index.find(hash(key), |_| true).unwrap_or(NO_SLOT);
            if let Some(slot) = self.slots.get(*number as usize) {
                prefetch(slot);
            }
        }
        numbers
    }

    /// Inserts or updates an entry. Returns whether it was inserted.
    fn put(&mut self, key: Key, reference: SeriesRef) -> bool {
        if let Some(number) = self.find(key) {
            self.slots[number as usize]
                .reference
                .store(reference.0, Ordering::Relaxed);
            return false;
        }
        let number = self.slots.len() as SlotIndex;
        // Entries inserted together were adjacent in a request, so the next slot is the initial prediction.
        self.slots.push(Slot {
            key,
            reference: AtomicU64::new(reference.0),
            next: AtomicU32::new(number.wrapping_add(1)),
            labels_end: AtomicU32::new(0),
        });
        self.index.add(hash(key), number);
        true
    }
}

#[derive(Default)]
struct Generations {
    young: Generation,
    old: Generation,
    /// Whether the generations were rotated since the last [`TenantCache::age`] call. Two rotations in quick succession
    /// would evict entries that are still in use.
    has_rotated: bool,
}

/// One tenant's series cache.
#[derive(Default)]
pub(crate) struct TenantCache {
    generations: RwLock<Generations>,
}

impl TenantCache {
    /// Returns a reader for the series of one request. Several readers may be active at once.
    pub(crate) fn reader(&self) -> CacheReader<'_> {
        CacheReader {
            generations: self.generations.read(),
            last: NO_SLOT,
            expected: NO_SLOT,
            was_predicted: false,
            mispredictions: 0,
        }
    }

    /// Inserts or updates entries, and returns how many were inserted.
    pub(super) fn learn(&self, inserts: &[(Key, SeriesRef)]) -> usize {
        let young = &mut self.generations.write().young;
        let mut added = 0;
        for chunk in inserts.chunks(PREFETCH_BATCH) {
            young.fetch(chunk.iter().map(|(key, _)| *key));
            let new = chunk.iter().filter(|(key, reference)| young.put(*key, *reference));
            added += new.count();
        }
        added
    }

    /// Makes the entries of `keys` unreachable. Their slots are freed with their generation.
    #[cold]
    pub(crate) fn remove(&self, keys: impl Iterator<Item = Key>) {
        let Generations { young, old, .. } = &mut *self.generations.write();
        for key in keys {
            for generation in [&mut *young, &mut *old] {
                if let Some(number) = generation.find(key) {
                    generation.slots[number as usize].key = key.inverted();
                }
            }
        }
    }

    /// Makes the young generation the old one. Returns the evicted generation, so that the caller can drop it outside
    /// any lock.
    pub(super) fn rotate(&self) -> Generation {
        let mut generations = self.generations.write();
        generations.has_rotated = true;
        let young = std::mem::take(&mut generations.young);
        std::mem::replace(&mut generations.old, young)
    }

    /// Rotates the generations and returns the evicted one. Does nothing if they were already rotated since the last
    /// call.
    pub(super) fn age(&self) -> Option<Generation> {
        let has_rotated = self.generations.read().has_rotated;
        let forgotten = (!has_rotated).then(|| self.rotate());
        self.generations.write().has_rotated = false;
        forgotten
    }

    pub(super) fn young_len(&self) -> usize {
        self.generations.read().young.slots.len()
    }

    pub(super) fn len(&self) -> usize {
        let generations = self.generations.read();
        generations.young.slots.len() + generations.old.slots.len()
    }
}

/// The result of a cache lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Found {
    /// A hit in the cache's young generation, with the series' reference.
    Known(SeriesRef),
    /// A hit in the old generation. The entry must be reinserted or it will be evicted.
    Expiring(SeriesRef),
    /// A cache miss.
    Missing,
}

/// Looks up the series of one request in order.
pub(crate) struct CacheReader<'a> {
    generations: RwLockReadGuard<'a, Generations>,
    /// The slot of the previous series.
    last: SlotIndex,
    /// The predicted slot of the next series.
    expected: SlotIndex,
    /// Whether the cache's prediction of the previous series was correct.
    was_predicted: bool,
    /// A counter of recent mispredictions, which correct predictions reduce again.
    mispredictions: u32,
}

/// A cursor that follows the predicted order of series. Small enough to stay in registers.
#[derive(Clone, Copy)]
pub(crate) struct PredictionCursor<'a> {
    slots: &'a [Slot],
    last: SlotIndex,
    expected: SlotIndex,
}

impl PredictionCursor<'_> {
    /// If `key` matches the prediction, advances and returns its reference. Otherwise changes nothing.
    #[inline(always)]
    pub(crate) fn advance(&mut self, key: Key) -> Option<SeriesRef> {
        let slot = self.slots.get(self.expected as usize).filter(|slot| slot.key == key)?;
        (self.last, self.expected) = (self.expected, slot.next.load(Ordering::Relaxed));
        Some(SeriesRef(slot.reference.load(Ordering::Relaxed)))
    }

    /// Returns the offset at which the predicted series' labels end, if known.
    #[inline(always)]
    pub(crate) fn expected_labels_end(&self) -> Option<usize> {
        let slot = self.slots.get(self.expected as usize)?;
        match slot.labels_end.load(Ordering::Relaxed) {
            0 => None,
            end => Some(end as usize),
        }
    }

    /// Returns the slot of the previous series and the predicted slot of the next one.
    #[inline(always)]
    pub(crate) fn position(&self) -> (SlotIndex, SlotIndex) {
        (self.last, self.expected)
    }
}

/// Number of mispredictions after which prediction counts as failing. A few are normal at the start of a request and
/// where a target was added or removed.
const MISPREDICTIONS_MAX: u32 = 8;

/// Maximum number of lookups prefetched together. CPUs overlap ten to twenty cache misses.
pub(crate) const PREFETCH_BATCH: usize = 32;

impl CacheReader<'_> {
    /// Returns the predicted slot.
    #[inline(always)]
    fn expected(&self) -> Option<&Slot> {
        self.generations.young.slots.get(self.expected as usize)
    }

    /// Returns the offset at which the predicted series' labels end, if known. Returns `None` after a misprediction,
    /// since each wrong attempt would waste a hash.
    #[inline(always)]
    pub(crate) fn expected_labels_end(&self) -> Option<usize> {
        self.cursor().expected_labels_end().filter(|_| self.was_predicted)
    }

    /// Returns whether the predicted series has this key.
    #[inline]
    pub(crate) fn is_expected(&self, key: Key) -> bool {
        self.expected().is_some_and(|slot| slot.key == key)
    }

    /// Records the byte offset at which the labels end in the message of the series that was just looked up.
    #[inline]
    pub(crate) fn note_labels_end(&self, end: usize) {
        if let Some(slot) = self.generations.young.slots.get(self.last as usize)
            && let Ok(end) = u32::try_from(end)
            && slot.labels_end.load(Ordering::Relaxed) != end
        {
            slot.labels_end.store(end, Ordering::Relaxed);
        }
    }

    /// If `key` matches the prediction, advances and returns its reference. Otherwise changes nothing.
    #[inline(always)]
    fn advance(&mut self, key: Key) -> Option<SeriesRef> {
        let mut cursor = self.cursor();
        let reference = cursor.advance(key)?;
        let position = cursor.position();
        self.resume_at(position);
        Some(reference)
    }

    /// Returns a cursor for a run of predicted series. Pass its final position to [`Self::resume_at`].
    #[inline(always)]
    pub(crate) fn cursor(&self) -> PredictionCursor<'_> {
        PredictionCursor {
            slots: &self.generations.young.slots,
            last: self.last,
            expected: self.expected,
        }
    }

    /// Continues from the position that a `PredictionCursor` reached, and resets the misprediction count. Call it only
    /// if the cursor made at least one correct prediction.
    #[inline(always)]
    pub(crate) fn resume_at(&mut self, (last, expected): (SlotIndex, SlotIndex)) {
        (self.last, self.expected) = (last, expected);
        (self.was_predicted, self.mispredictions) = (true, 0);
    }

    /// Looks up the next series, trying the prediction first.
    #[inline]
    pub(crate) fn find(&mut self, key: Key) -> Found {
        match self.advance(key) {
            Some(reference) => Found::Known(reference),
            None => self.search(key, NO_SLOT),
        }
    }

    /// Returns whether predictions are currently failing.
    #[inline]
    pub(crate) fn is_mispredicting(&self) -> bool {
        self.mispredictions >= MISPREDICTIONS_MAX
    }

    /// Looks up at most [`PREFETCH_BATCH`] keys without trying predictions, each of which would cost another cache miss.
    /// Still records whether they would have been right, so that prediction can resume.
    pub(crate) fn find_batch(&mut self, keys: impl Iterator<Item = Key> + Clone) -> [Found; PREFETCH_BATCH] {
        let likely = self.generations.young.fetch(keys.clone());
        let mut all = [Found::Missing; PREFETCH_BATCH];
        for ((found, key), likely) in all.iter_mut().zip(keys).zip(likely) {
            let guess = self.expected;
            *found = self.search(key, likely);
            if guess == self.last && guess != NO_SLOT {
                self.was_predicted = true;
                self.mispredictions = self.mispredictions.saturating_sub(2);
            }
        }
        all
    }

    /// Looks up `key` in the index and corrects the prediction. Kept out of line so that callers' loops stay small.
    /// `likely` is the slot from an earlier prefetch, or `NO_SLOT`.
    #[inline(never)]
    fn search(&mut self, key: Key, likely: SlotIndex) -> Found {
        self.was_predicted = false;
        self.mispredictions = (self.mispredictions + 1).min(2 * MISPREDICTIONS_MAX);
        let young = &self.generations.young;
        let is_match = young.slots.get(likely as usize).is_some_and(|slot| slot.key == key);
        let number = if is_match { Some(likely) } else { young.find(key) };
        let Some(number) = number else {
            (self.last, self.expected) = (NO_SLOT, NO_SLOT);
            return match self.generations.old.find(key) {
                Some(number) => Found::Expiring(self.generations.old.reference(number)),
                None => Found::Missing,
            };
        };
        if let Some(last) = self.generations.young.slots.get(self.last as usize) {
            last.next.store(number, Ordering::Relaxed);
        }
        (self.last, self.expected) = (
            number,
            self.generations.young.slots[number as usize]
                .next
                .load(Ordering::Relaxed),
        );
        Found::Known(self.generations.young.reference(number))
    }
}

impl Generation {
    fn reference(&self, number: SlotIndex) -> SeriesRef {
        SeriesRef(self.slots[number as usize].reference.load(Ordering::Relaxed))
    }
}
