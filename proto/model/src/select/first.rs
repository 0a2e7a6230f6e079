//! Collects the lexicographically first label names or values, up to a limit.

use super::{LabelList, SelectError};
use crate::{error::Warning, quota::Hold, slots::SlotTable};
use std::{
    cmp::Ordering,
    hash::{BuildHasher as _, RandomState},
};

/// Overhead per string in bytes: its entries in the index and the list, and allocator rounding.
const TEXT_BYTES: usize = 80;

/// Granularity in bytes with which the memory of the collected strings is charged.
const STEP_BYTES: usize = 8 << 10;

/// Strings that agree in this many bytes are compared whole.
const KEYED_BYTES_MAX: usize = 64;

/// A sorted list is merged if it has at least this fraction of the strings merged so far. Hashing a shorter one is
/// cheaper.
const MERGED_FRACTION_MIN: usize = 8;

/// Keeps the smallest distinct strings that were added. Their memory is charged to the current read.
#[derive(Debug)]
pub struct FirstTexts {
    /// The union of the merged lists, up to `limit`.
    merged: Vec<String>,
    /// The strings that are not in `merged`, each with room for its sort key. They are unordered, and their number
    /// exceeds `limit` by at most a quarter.
    items: Vec<([u64; 2], Box<str>)>,
    index: SlotTable,
    hasher: RandomState,
    /// Whether the first `limit` items are sorted, so that no string above the last of them is needed.
    is_full: bool,
    limit: usize,
    bytes: usize,
    hold: Hold,
}

impl FirstTexts {
    /// Creates a collector that keeps at most `limit` strings; 0 for no limit.
    pub fn new(limit: usize) -> Self {
        Self {
            merged: Vec::new(),
            items: Vec::new(),
            index: SlotTable::default(),
            hasher: RandomState::new(),
            is_full: false,
            limit: if limit == 0 { usize::MAX } else { limit },
            bytes: 0,
            hold: Hold::current(),
        }
    }

    /// Adds `text` if it is among the `limit` smallest strings so far.
    pub fn add(&mut self, text: &str) -> Result<(), SelectError> {
        if self.is_full && *self.items[self.limit - 1].1 <= *text {
            return Ok(());
        }
        let hash = self.hasher.hash_one(text) as u32;
        let is_same = |slot: u32| *self.items[slot as usize].1 == *text;
        if self.index.find(hash, is_same).is_some() || self.merged.binary_search_by(|one| (**one).cmp(text)).is_ok() {
            return Ok(());
        }
        self.charge(text)?;
        self.index.add(hash, self.items.len() as u32);
        self.items.push(([0; 2], text.into()));
        if self.items.len() > self.limit.saturating_add(self.limit / 4) {
            self.sort_and_truncate();
            (self.index, self.is_full) = (SlotTable::default(), true);
            for (slot, (_, text)) in (0..).zip(&self.items) {
                self.index.add(self.hasher.hash_one(text) as u32, slot);
            }
        }
        Ok(())
    }

    /// Like [`Self::add`] for each of `texts`, which must be sorted and distinct, but several times cheaper.
    pub fn add_sorted<'t>(&mut self, mut texts: impl ExactSizeIterator<Item = &'t str>) -> Result<(), SelectError> {
        if texts.len() < self.merged.len() / MERGED_FRACTION_MIN {
            return texts.try_for_each(|text| self.add(text));
        }
        let room = Vec::with_capacity(texts.len().max(self.merged.len()).min(self.limit));
        let mut earlier = std::mem::replace(&mut self.merged, room).into_iter();
        for text in texts.take(self.limit) {
            let order = loop {
                let order = earlier.as_slice().first().map(|one| one.as_str().cmp(text));
                if order != Some(Ordering::Less) {
                    break order;
                }
                self.merged.extend(earlier.next());
            };
            if order == Some(Ordering::Equal) {
                self.merged.extend(earlier.next());
            } else if self.merged.len() < self.limit {
                self.charge(text)?;
                self.merged.push(text.to_owned());
            }
        }
        self.merged.extend(earlier);
        self.truncate_merged();
        Ok(())
    }

    fn charge(&mut self, text: &str) -> Result<(), SelectError> {
        self.bytes += TEXT_BYTES + text.len();
        if self.bytes > self.hold.bytes() {
            self.hold.set(self.bytes + STEP_BYTES)?;
        }
        Ok(())
    }

    fn truncate_merged(&mut self) {
        for text in self.merged.drain(self.limit.min(self.merged.len())..) {
            self.bytes -= TEXT_BYTES + text.len();
        }
    }

    fn sort_and_truncate(&mut self) {
        // Sort by 16 bytes at a time, which are copied into the list, so that comparisons cause no cache misses.
        let mut tied = vec![(0, &mut self.items[..])];
        while let Some((depth, items)) = tied.pop() {
            if depth >= KEYED_BYTES_MAX {
                items.sort_unstable_by(|one, other| one.1.cmp(&other.1));
                continue;
            }
            for (key, text) in &mut *items {
                *key = sort_key(text.as_bytes().get(depth..).unwrap_or_default());
            }
            items.sort_unstable_by_key(|([high, low], _)| u128::from(*high) << 64 | u128::from(*low));
            let runs = items.chunk_by_mut(|one, other| one.0 == other.0);
            tied.extend(runs.filter(|run| run.len() > 1).map(|run| (depth + 16, run)));
        }
        for (_, text) in self.items.drain(self.limit.min(self.items.len())..) {
            self.bytes -= TEXT_BYTES + text.len();
        }
    }

    /// Returns the collected strings as a sorted list. Their memory stays charged until the read ends.
    pub fn into_list(mut self, warnings: Vec<Warning>) -> LabelList {
        self.sort_and_truncate();
        let are_mixed = !self.merged.is_empty() && !self.items.is_empty();
        self.merged
            .extend(self.items.drain(..).map(|(_, text)| String::from(text)));
        if are_mixed {
            // The stable sort detects the two sorted runs, so this is a merge.
            self.merged.sort();
            self.merged.dedup();
            self.truncate_merged();
        }
        self.hold.shrink(self.hold.bytes().saturating_sub(self.bytes));
        self.hold.keep();
        LabelList {
            items: self.merged,
            warnings,
        }
    }
}

/// Returns the first 16 bytes, padded with zeros, as big-endian words.
fn sort_key(bytes: &[u8]) -> [u64; 2] {
    let (mut words, len) = ([[0; 8]; 2], bytes.len().min(16));
    words.as_flattened_mut()[..len].copy_from_slice(&bytes[..len]);
    words.map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn keeps_the_smallest_distinct_strings_up_to_the_limit(texts in proptest::collection::vec("(x{15}){0,2}[\0abé]{0,3}", 0..60), limit in 0usize..20) {
            let mut first = FirstTexts::new(limit);
            for text in &texts {
                first.add(text).unwrap();
                prop_assert!(limit == 0 || first.items.len() <= limit + limit / 4);
            }
            let all: BTreeSet<&String> = texts.iter().collect();
            let expected = all.into_iter().take(if limit == 0 { usize::MAX } else { limit });
            prop_assert_eq!(first.into_list(Vec::new()).items, expected.cloned().collect::<Vec<_>>());
        }

        #[test]
        fn sorted_lists_and_single_strings_give_their_union(
            lists in proptest::collection::vec((any::<bool>(), proptest::collection::btree_set("[a-e]{0,3}", 0..50)), 0..6),
            limit in prop_oneof![Just(0usize), 1usize..80],
        ) {
            let mut first = FirstTexts::new(limit);
            for (is_merged, list) in &lists {
                match is_merged {
                    true => first.add_sorted(list.iter().map(String::as_str)).unwrap(),
                    false => list.iter().rev().for_each(|text| first.add(text).unwrap()),
                }
                let texts = first.merged.iter().map(String::len).chain(first.items.iter().map(|item| item.1.len()));
                prop_assert_eq!(first.bytes, texts.map(|len| TEXT_BYTES + len).sum::<usize>());
            }
            let all: BTreeSet<&String> = lists.iter().flat_map(|(_, list)| list).collect();
            let expected = all.into_iter().take(if limit == 0 { usize::MAX } else { limit });
            prop_assert_eq!(first.into_list(Vec::new()).items, expected.cloned().collect::<Vec<_>>());
        }
    }
}
