//! An open-addressing hash table from hashes to slot numbers, with prefetching.
//!
//! Each entry is one word that holds a 32-bit hash and a 32-bit slot number, so probing and resizing never touch the
//! slots themselves. With a million series the table exceeds the CPU caches. General-purpose tables then incur two
//! cache misses per lookup and offer no way to prefetch.

use crate::cpu::prefetch::prefetch;

/// Marks an empty entry. No slot has the number `u32::MAX`.
const EMPTY: u64 = u64::MAX;

/// Minimum number of entries.
const ENTRIES_MIN: usize = 8;

/// Maps hashes to slot numbers by linear probing. Hashes must be keyed, or an attacker could make every lookup scan the
/// whole table.
#[derive(Debug, Default)]
pub struct SlotTable {
    /// The table's entries. Their number is zero or a power of two, and in the latter case at least one entry is empty.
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
    /// Returns the probe sequence for `hash`.
    #[inline]
    fn probe_sequence(&self, hash: u32) -> impl Iterator<Item = usize> + use<> {
        let last = self.entries.len().wrapping_sub(1);
        (0..self.entries.len()).map(move |step| (hash as usize).wrapping_add(step) & last)
    }

    /// Prefetches the first entry that a lookup of `hash` would probe.
    #[inline]
    pub fn prefetch(&self, hash: u32) {
        if let Some(entry) = self
            .probe_sequence(hash)
            .next()
            .and_then(|index| self.entries.get(index))
        {
            prefetch(entry);
        }
    }

    /// Returns the first slot with this hash that satisfies `is_match`. Different slots can have the same hash.
    #[inline]
    pub fn find(&self, hash: u32, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        let entries = self.probe_sequence(hash).map(|index| self.entries[index]);
        let mut entries = entries.take_while(|entry| *entry != EMPTY);
        let found = entries.find(|entry| hash_of(*entry) == hash && is_match(*entry as u32));
        found.map(|entry| entry as u32)
    }

    /// Inserts a slot, which must not be present and must not be `u32::MAX`.
    #[inline]
    pub fn add(&mut self, hash: u32, slot: u32) {
        // At a load factor of 3/4, most lookups still stay within one cache line.
        if self.count * 4 >= self.entries.len() * 3 {
            self.resize(self.entries.len() * 2);
        }
        self.put(entry(hash, slot));
        self.count += 1;
    }

    /// Removes a slot if it is present with this hash.
    pub fn remove(&mut self, hash: u32, slot: u32) {
        let mut occupied = self
            .probe_sequence(hash)
            .take_while(|index| self.entries[*index] != EMPTY);
        let Some(mut hole) = occupied.find(|index| self.entries[*index] == entry(hash, slot)) else {
            return;
        };
        // Backward-shift deletion: a lookup stops at the first empty entry, so move back any later entry whose probe
        // sequence passes through the entry just emptied.
        let last = self.entries.len() - 1;
        let mut index = (hole + 1) & last;
        while self.entries[index] != EMPTY {
            let distance = |from: usize| index.wrapping_sub(from) & last;
            if distance(hash_of(self.entries[index]) as usize) >= distance(hole) {
                self.entries[hole] = self.entries[index];
                hole = index;
            }
            index = (index + 1) & last;
        }
        self.entries[hole] = EMPTY;
        self.count -= 1;
    }

    /// Shrinks the table if at most a quarter of it is occupied.
    pub fn shrink(&mut self) {
        let len = (self.count * 2).next_power_of_two();
        if len < self.entries.len() {
            self.resize(len);
        }
    }

    /// Returns the allocated size in bytes.
    pub fn memory(&self) -> usize {
        size_of_val(self.entries.as_slice())
    }

    #[cold]
    fn resize(&mut self, len: usize) {
        let entries = std::mem::replace(&mut self.entries, vec![EMPTY; len.max(ENTRIES_MIN)]);
        let occupied = entries.into_iter().filter(|entry| *entry != EMPTY);
        occupied.for_each(|entry| self.put(entry));
    }

    #[inline]
    fn put(&mut self, entry: u64) {
        if let Some(index) = self
            .probe_sequence(hash_of(entry))
            .find(|index| self.entries[*index] == EMPTY)
        {
            self.entries[index] = entry;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn table_grows_and_shrinks_with_its_contents() {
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
        /// The hashes are few and near zero, so that they collide and probes wrap around the end of the table.
        #[test]
        fn table_finds_exactly_the_slots_that_were_inserted_and_not_removed(
            hashes in prop::collection::vec((-12..12).prop_map(i32::cast_unsigned), 40),
            changes in prop::collection::vec((0..40u32, any::<bool>()), 0..200),
        ) {
            let (mut table, mut present) = (SlotTable::default(), [false; 40]);
            for (slot, insert) in changes {
                let hash = hashes[slot as usize];
                table.prefetch(hash);
                match (std::mem::replace(&mut present[slot as usize], insert), insert) {
                    (false, true) => table.add(hash, slot),
                    (true, true) => table.shrink(),
                    (_, false) => table.remove(hash, slot),
                }
                for ((slot, hash), present) in (0..).zip(&hashes).zip(present) {
                    prop_assert_eq!(table.find(*hash, |found| found == slot), present.then_some(slot));
                }
            }
        }
    }
}
