//! Tables indexed by series number. Numbers are dense, so pages take an eighth of a hash table's memory, and an outlier
//! costs one page.

use roaring::RoaringTreemap;
use std::collections::HashMap;

/// Numbers per page. Large enough that the page table stays cached when series arrive in any order.
const PAGE: usize = 256;

/// Sentinel for a missing entry.
const NONE: u32 = u32::MAX;

/// A map from series number to `u32`.
#[derive(Default)]
pub(crate) struct Numbers {
    pages: HashMap<u64, Box<[u32; PAGE]>, foldhash::fast::FixedState>,
}

impl Numbers {
    /// Returns the entry for `number`.
    #[inline]
    pub(crate) fn get(&self, number: u64) -> Option<u32> {
        let page = self.pages.get(&(number / PAGE as u64))?;
        Some(page[number as usize % PAGE]).filter(|entry| *entry != NONE)
    }

    /// Sets the entry for `number`. `entry` must be below `u32::MAX`.
    pub(crate) fn set(&mut self, number: u64, entry: u32) {
        debug_assert!(entry != NONE);
        let page = self.pages.entry(number / PAGE as u64);
        page.or_insert_with(|| Box::new([NONE; PAGE]))[number as usize % PAGE] = entry;
    }
}

/// A map from series number to slot.
#[derive(Default)]
pub(crate) struct Slots {
    by_number: Numbers,
    /// The most recent series number of each slot.
    numbers: Vec<u64>,
    /// The series that this replay leaves out.
    pub(crate) skipped: RoaringTreemap,
    /// If set, an unknown series number always counts as skipped by this replay, never as a lost record.
    pub(crate) skips_unknown: bool,
}

impl Slots {
    /// Returns whether an unknown series number means that the series' record was lost, as opposed to skipped by this
    /// replay.
    pub(crate) fn is_lost(&self, number: u64) -> bool {
        !self.skips_unknown && !self.skipped.contains(number)
    }

    /// Returns the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.by_number.pages.len() * PAGE * size_of::<u32>() + self.numbers.capacity() * size_of::<u64>()
    }

    /// Returns whether `number` has a slot.
    pub(crate) fn contains(&self, number: u64) -> bool {
        self.by_number.get(number).is_some()
    }

    /// Returns the slot of `number`. `last` is the previous result; the slot after it is tried first, as it usually
    /// matches.
    #[inline]
    pub(crate) fn find(&self, last: &mut u32, number: u64) -> Option<u32> {
        let next = last.wrapping_add(1);
        let slot = match self.numbers.get(next as usize) {
            Some(known) if *known == number => next,
            _ => self.by_number.get(number)?,
        };
        *last = slot;
        Some(slot)
    }

    /// Returns the slot of `first`, and how many consecutive numbers (at most `count`) map to consecutive slots from
    /// there.
    pub(crate) fn find_run(&self, last: &mut u32, first: u64, count: u32) -> Option<(u32, u32)> {
        let slot = self.find(last, first)?;
        let following = self.numbers[slot as usize..].iter().take(count as usize);
        let same = following
            .zip(0..)
            .take_while(|(known, index)| **known == first.wrapping_add(*index));
        // The run always includes the series in `slot`. The count above can be 0 if that series has since been given a
        // newer number.
        let len = (same.count() as u32).max(1);
        *last = slot + len - 1;
        Some((slot, len))
    }

    /// Maps `number` to `slot`.
    pub(crate) fn add(&mut self, number: u64, slot: u32) {
        self.by_number.set(number, slot);
        if self.numbers.len() <= slot as usize {
            self.numbers.resize(slot as usize + 1, u64::MAX);
        }
        self.numbers[slot as usize] = number;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_found_for_dense_and_sparse_numbers() {
        let mut numbers = Numbers::default();
        let page = PAGE as u64;
        let all = [0, 1, page - 1, page, page + 1, 1 << 40, u64::MAX - 1, u64::MAX];
        for (entry, &number) in (0..).zip(&all) {
            assert_eq!(numbers.get(number), None);
            numbers.set(number, entry);
        }
        numbers.set(page, 77);
        for (entry, &number) in (0..).zip(&all) {
            assert_eq!(numbers.get(number), Some(if number == page { 77 } else { entry }));
        }
        assert_eq!(numbers.get(2), None);
    }

    #[test]
    fn consecutive_numbers_resolve_to_runs_of_slots() {
        let (mut slots, mut last) = (Slots::default(), 0);
        (0..100u32).for_each(|slot| slots.add(u64::from(slot) + 1000, slot));
        assert_eq!(slots.find_run(&mut last, 1010, 50), Some((10, 50)));
        assert_eq!(last, 59);
        assert_eq!(slots.find_run(&mut last, 1060, 50), Some((60, 40)));
        assert_eq!(slots.find_run(&mut last, 1100, 1), None);
        // A recreated series: both numbers map to its slot.
        slots.add(5000, 20);
        assert_eq!(slots.find_run(&mut last, 1010, 50), Some((10, 10)));
        assert_eq!(slots.find_run(&mut last, 1020, 40), Some((20, 1)));
        assert_eq!(slots.find_run(&mut last, 5000, 40), Some((20, 1)));
        assert!(slots.contains(1020) && !slots.contains(7));
    }
}
