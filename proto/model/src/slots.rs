//! From hashes to the numbers of slots: a table in which the first look mostly finds, in one place of memory that can be fetched ahead.
//!
//! Each entry is one word: half of it a hash, half the number. Both where an entry belongs and whether it may be the one are told by the
//! word itself, so neither a look-up nor a larger table has to visit slots, which lie elsewhere. With a million series a table is in no
//! cache; those of libraries wait for memory twice for each entry, and cannot be told what will be asked next.

use crate::cpu::prefetch::prefetch;

/// An entry that nothing is in. No slot has the number in its lower half.
const EMPTY: u64 = u64::MAX;

/// Entries of the smallest table.
const ENTRIES_MIN: usize = 8;

/// Where the slots with a hash are. Hashes must be keyed: who can choose them makes every look-up walk all entries.
#[derive(Debug, Default)]
pub struct SlotTable {
    /// None, or a power of two of them; never all taken.
    entries: Vec<u64>,
    count: usize,
}

fn entry(hash: u32, slot: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(slot)
}

fn hash_of(entry: u64) -> u32 {
    (entry >> 32) as u32
}

impl SlotTable {
    /// The places where an entry may be, beginning with the one where it should be.
    #[inline]
    fn places(&self, hash: u32) -> impl Iterator<Item = usize> + use<> {
        let last = self.entries.len().wrapping_sub(1);
        (0..self.entries.len()).map(move |step| (hash as usize).wrapping_add(step) & last)
    }

    /// Has the place fetched where a hash would be looked for first.
    #[inline]
    pub fn prefetch(&self, hash: u32) {
        if let Some(entry) = self.places(hash).next().and_then(|place| self.entries.get(place)) {
            prefetch(entry);
        }
    }

    /// The first slot with this hash of which `is_it` says so: two may have the same.
    #[inline]
    pub fn find(&self, hash: u32, is_it: impl Fn(u32) -> bool) -> Option<u32> {
        let entries = self.places(hash).map(|place| self.entries[place]);
        let mut entries = entries.take_while(|entry| *entry != EMPTY);
        let found = entries.find(|entry| hash_of(*entry) == hash && is_it(*entry as u32));
        found.map(|entry| entry as u32)
    }

    /// Adds a slot that is not there, and whose number is not `u32::MAX`.
    #[inline]
    pub fn add(&mut self, hash: u32, slot: u32) {
        // With three quarters of the places taken, a look-up still mostly ends in the cache line that it begins in.
        if self.count * 4 >= self.entries.len() * 3 {
            self.resize(self.entries.len() * 2);
        }
        self.put(entry(hash, slot));
        self.count += 1;
    }

    /// Takes a slot out, if it is there with this hash.
    pub fn remove(&mut self, hash: u32, slot: u32) {
        let mut taken = self.places(hash).take_while(|place| self.entries[*place] != EMPTY);
        let Some(mut hole) = taken.find(|place| self.entries[*place] == entry(hash, slot)) else {
            return;
        };
        // A look-up ends at the first empty place, so entries that were put behind the hole because it was taken move up.
        let last = self.entries.len() - 1;
        let mut place = (hole + 1) & last;
        while self.entries[place] != EMPTY {
            let distance = |from: usize| place.wrapping_sub(from) & last;
            if distance(hash_of(self.entries[place]) as usize) >= distance(hole) {
                self.entries[hole] = self.entries[place];
                hole = place;
            }
            place = (place + 1) & last;
        }
        self.entries[hole] = EMPTY;
        self.count -= 1;
    }

    /// Gives memory back when at most a quarter of the places is taken.
    pub fn shrink(&mut self) {
        let len = (self.count * 2).next_power_of_two();
        if len < self.entries.len() {
            self.resize(len);
        }
    }

    /// Bytes of memory.
    pub fn memory(&self) -> usize {
        size_of_val(self.entries.as_slice())
    }

    #[cold]
    fn resize(&mut self, len: usize) {
        let entries = std::mem::replace(&mut self.entries, vec![EMPTY; len.max(ENTRIES_MIN)]);
        let taken = entries.into_iter().filter(|entry| *entry != EMPTY);
        taken.for_each(|entry| self.put(entry));
    }

    #[inline]
    fn put(&mut self, entry: u64) {
        if let Some(place) = self.places(hash_of(entry)).find(|place| self.entries[*place] == EMPTY) {
            self.entries[place] = entry;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn memory_follows_what_is_there() {
        let hash = |slot: u32| slot.wrapping_mul(0x9e37_79b9).rotate_left(16);
        let mut table = SlotTable::default();
        (0..10_000).for_each(|slot| table.add(hash(slot), slot));
        assert_eq!(table.memory(), 16_384 * 8);
        (100..10_000).for_each(|slot| table.remove(hash(slot), slot));
        table.shrink();
        assert_eq!(table.memory(), 256 * 8);
        for slot in 0..10_000 {
            assert_eq!(table.find(hash(slot), |_| true), (slot < 100).then_some(slot));
        }
    }

    proptest! {
        /// Hashes are few and lie around zero, so that many are equal and their entries go round the end of the table.
        #[test]
        fn what_is_there_is_found_and_nothing_else(
            hashes in prop::collection::vec((-12..12).prop_map(i32::cast_unsigned), 40),
            changes in prop::collection::vec((0..40u32, any::<bool>()), 0..200),
        ) {
            let (mut table, mut there) = (SlotTable::default(), [false; 40]);
            for (slot, comes) in changes {
                let hash = hashes[slot as usize];
                table.prefetch(hash);
                match (std::mem::replace(&mut there[slot as usize], comes), comes) {
                    (false, true) => table.add(hash, slot),
                    (true, true) => table.shrink(),
                    (_, false) => table.remove(hash, slot),
                }
                for ((slot, hash), there) in (0..).zip(&hashes).zip(there) {
                    prop_assert_eq!(table.find(*hash, |found| found == slot), there.then_some(slot));
                }
            }
        }
    }
}
