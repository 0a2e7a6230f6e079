//! Adds many new series to the posting lists at once.
//!
//! Series that arrive together usually come from one target: they share most labels and get consecutive slots. A label
//! that repeats from series to series is therefore looked up once and receives all of them as one range. Adding series
//! one by one takes two lookups and two insertions per label, half the cost of creating a series.

use super::{Posting, Postings, SORTED_MAX, end::add_range};
use roaring::RoaringBitmap;
use std::ops::Range;

/// Newly created series with the symbols of their labels.
#[derive(Debug, Default)]
pub(crate) struct NewSeries {
    slots: Vec<u32>,
    numbers: Vec<u64>,
    /// The end offset in `pairs` of each series.
    ends: Vec<usize>,
    pairs: Vec<(u32, u32)>,
}

impl NewSeries {
    /// Removes all series and keeps the allocations.
    pub(crate) fn clear(&mut self) {
        self.slots.clear();
        self.numbers.clear();
        self.ends.clear();
        self.pairs.clear();
    }

    /// Adds a series.
    pub(crate) fn push(&mut self, slot: u32, number: u64, pairs: &[(u32, u32)]) {
        self.slots.push(slot);
        self.numbers.push(number);
        self.pairs.extend_from_slice(pairs);
        self.ends.push(self.pairs.len());
    }

    /// Returns the number of series.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the total number of labels of the added series.
    pub(crate) fn label_count(&self) -> usize {
        self.pairs.len()
    }

    /// Returns the slot and number of each series.
    pub(crate) fn slots_and_numbers(&self) -> impl Iterator<Item = (u32, u64)> {
        self.slots.iter().copied().zip(self.numbers.iter().copied())
    }

    /// Iterates over the series as (series number, label pairs).
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &[(u32, u32)])> {
        (0..self.len()).map(|index| (self.numbers[index], self.pairs(index)))
    }

    fn pairs(&self, index: usize) -> &[(u32, u32)] {
        let begin = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.pairs[begin..self.ends[index]]
    }

    /// Calls `take` with a label name, a value and a range of series indices, for each run of series that share that
    /// value. Also calls it with no value for each run of series that have the label at all.
    fn runs(&self, mut take: impl FnMut(u32, Option<u32>, Range<usize>)) {
        // For each label of the previous series, in label order, the run of series that has not ended yet.
        let mut open: Vec<Run> = Vec::new();
        let mut next = Vec::new();
        for index in 0..=self.len() {
            let pairs = if index < self.len() { self.pairs(index) } else { &[] };
            if index > 0 && has_same_names(pairs, self.pairs(index - 1)) {
                // Common case: the names are the same, so the pairs line up with the open runs.
                for (run, (_, value)) in open.iter_mut().zip(pairs) {
                    run.advance(*value, index, &mut take);
                }
                continue;
            }
            let mut rest = open.as_slice();
            for &(name, value) in pairs {
                // Names are sorted in every series, so shared names appear in the same order.
                let Some(skipped) = rest.iter().position(|run| run.name == name) else {
                    next.push(Run {
                        name,
                        value,
                        begin: index,
                        value_begin: index,
                    });
                    continue;
                };
                rest[..skipped].iter().for_each(|run| run.end(index, &mut take));
                let mut run = rest[skipped];
                run.advance(value, index, &mut take);
                next.push(run);
                rest = &rest[skipped + 1..];
            }
            rest.iter().for_each(|run| run.end(index, &mut take));
            open.clear();
            std::mem::swap(&mut open, &mut next);
        }
    }

    /// Calls `take` with the first and last slot of each range of consecutive slots.
    fn ranges(&self, indices: Range<usize>, mut take: impl FnMut(u32, u32)) {
        let mut slots = self.slots[indices].iter().copied();
        let Some(first) = slots.next() else { return };
        let (mut first, mut last) = (first, first);
        for slot in slots {
            // Reused slots may come in descending order.
            match slot {
                _ if slot.checked_sub(1) == Some(last) => last = slot,
                _ if slot.checked_add(1) == Some(first) => first = slot,
                _ => {
                    take(first, last);
                    (first, last) = (slot, slot);
                }
            }
        }
        take(first, last);
    }
}

/// A run of consecutive series that have a label.
#[derive(Clone, Copy)]
struct Run {
    name: u32,
    value: u32,
    /// The index of the first series with the label.
    begin: usize,
    /// The index of the first series with the current value.
    value_begin: usize,
}

impl Run {
    #[inline]
    fn advance(&mut self, value: u32, index: usize, take: &mut impl FnMut(u32, Option<u32>, Range<usize>)) {
        if self.value != value {
            take(self.name, Some(self.value), self.value_begin..index);
            (self.value, self.value_begin) = (value, index);
        }
    }

    fn end(&self, index: usize, take: &mut impl FnMut(u32, Option<u32>, Range<usize>)) {
        take(self.name, Some(self.value), self.value_begin..index);
        take(self.name, None, self.begin..index);
    }
}

/// Returns whether two series have the same label names.
fn has_same_names(pairs: &[(u32, u32)], others: &[(u32, u32)]) -> bool {
    pairs.len() == others.len() && pairs.iter().zip(others).all(|((name, _), (other, _))| name == other)
}

impl Postings {
    /// Adds all of `series` to the posting lists.
    pub(crate) fn insert_many(&mut self, series: &NewSeries) {
        series.ranges(0..series.len(), |first, last| add_range(&mut self.all, first, last));
        series.runs(|name, value, run| {
            let index = self.names.entry(name).or_default();
            let Some(value) = value else {
                return series.ranges(run, |first, last| add_range(&mut index.all, first, last));
            };
            let posting = index.values.entry(value).or_insert_with(|| {
                self.values += 1;
                Posting::empty()
            });
            series.ranges(run, |first, last| posting.insert_range(first, last));
        });
    }
}

impl Posting {
    fn insert_range(&mut self, first: u32, last: u32) {
        let count = (last - first) as usize + 1;
        if let Self::Many(bitmap, end) = self {
            return end.add(bitmap, first, last);
        }
        if self.len() as usize + count <= SORTED_MAX {
            return (first..=last).for_each(|id| self.insert(id));
        }
        let mut bitmap: RoaringBitmap = match self {
            Self::Few { len, ids } => ids[..usize::from(*len)].iter().copied().collect(),
            Self::Sorted(sorted) => sorted.iter().copied().collect(),
            Self::Many(..) => RoaringBitmap::new(),
        };
        add_range(&mut bitmap, first, last);
        *self = Self::many(bitmap);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// Generates runs of series with equal labels, in mostly ascending slots.
    fn series() -> impl Strategy<Value = Vec<(u32, Vec<(u32, u32)>)>> {
        let labels = proptest::collection::btree_map(0..4u32, 0..3u32, 0..4);
        let run = (labels, 1..90usize, 0..3u8, any::<bool>());
        proptest::collection::vec(run, 0..6).prop_map(|runs| {
            let (mut slots, mut next, mut series) = (BTreeSet::new(), 65_500u32, Vec::new());
            for (labels, count, gap, backwards) in runs {
                let mut run: Vec<u32> = (0..count as u32)
                    .map(|index| next + index * (1 + u32::from(gap == 2)))
                    .collect();
                next = run.iter().max().copied().unwrap_or(next) + 1 + u32::from(gap);
                if backwards {
                    run.reverse();
                }
                let labels: Vec<(u32, u32)> = labels.into_iter().collect();
                series.extend(
                    run.into_iter()
                        .filter(|slot| slots.insert(*slot))
                        .map(|slot| (slot, labels.clone())),
                );
            }
            series
        })
    }

    proptest! {
        #[test]
        fn insert_many_equals_inserting_one_by_one(series in series(), step in 1..100usize) {
            let (mut one_by_one, mut at_once, mut new) = (Postings::default(), Postings::default(), NewSeries::default());
            for part in series.chunks(step) {
                new.clear();
                for (slot, pairs) in part {
                    one_by_one.insert(*slot, pairs.iter().copied());
                    new.push(*slot, u64::from(*slot) + 7, pairs);
                }
                prop_assert!(new.slots_and_numbers().map(|(slot, _)| slot).eq(part.iter().map(|(slot, _)| *slot)));
                let expected = part.iter().map(|(slot, pairs)| (u64::from(*slot) + 7, &pairs[..]));
                prop_assert!(new.iter().eq(expected));
                at_once.insert_many(&new);
            }
            prop_assert_eq!(at_once.all(), one_by_one.all());
            let sorted = |postings: &Postings| {
                let mut names: Vec<_> = postings.names().collect();
                names.sort_unstable();
                names
            };
            prop_assert_eq!(sorted(&at_once), sorted(&one_by_one));
            for name in 0..4 {
                prop_assert_eq!(at_once.names.get(&name).map(|index| &index.all), one_by_one.names.get(&name).map(|index| &index.all));
                for value in 0..3 {
                    prop_assert_eq!(at_once.having(name, &[value]), one_by_one.having(name, &[value]));
                }
            }
        }
    }
}
