//! Bulk construction of posting lists at startup, in parallel and several times cheaper than adding series one by one.

use super::postings::{NameIndex, Posting, Postings};
use hashbrown::HashMap;
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use roaring::RoaringBitmap;

/// Posting lists for fewer series than this are built on a single thread.
const PARALLEL_MIN: usize = 10_000;

impl Postings {
    /// Builds the posting lists of the ascending `ids`. `pairs` appends the labels of one series.
    pub(crate) fn of(ids: &[u32], pairs: impl Fn(u32, &mut Vec<(u32, u32)>) + Sync) -> Self {
        let partitions = match ids.len() {
            0..PARALLEL_MIN => 1,
            _ => rayon::current_num_threads().clamp(1, 8) as u32,
        };
        let list = |partition: u32| -> Vec<(u32, NameIndex)> {
            let mut names = HashMap::<u32, NameIndexBuilder, foldhash::fast::FixedState>::default();
            let mut labels = Vec::new();
            for &id in ids {
                labels.clear();
                pairs(id, &mut labels);
                for &(name, value) in labels.iter().filter(|(name, _)| name % partitions == partition) {
                    names.entry(name).or_default().push(id, value);
                }
            }
            names
                .into_iter()
                .map(|(name, builder)| (name, builder.finish()))
                .collect()
        };
        let names: Vec<_> = (0..partitions).into_par_iter().map(list).collect();
        Self::new(names.into_iter().flatten(), bitmap(&ranges(ids)))
    }
}

/// Builds the posting lists of one label name.
#[derive(Default)]
struct NameIndexBuilder {
    values: HashMap<u32, Vec<u32>, foldhash::fast::FixedState>,
    /// Inclusive ranges of the ids that have this label.
    all: Vec<(u32, u32)>,
    /// The label value of the latest series, and the ids with that value that are not yet in `values`. Adjacent series
    /// usually share a value.
    value: u32,
    ids: Vec<u32>,
}

impl NameIndexBuilder {
    fn push(&mut self, id: u32, value: u32) {
        extend(&mut self.all, id);
        if self.value != value && !self.ids.is_empty() {
            self.flush();
        }
        self.value = value;
        self.ids.push(id);
    }

    fn flush(&mut self) {
        // Allocates only what is needed, since most values have few series.
        self.values.entry(self.value).or_default().extend_from_slice(&self.ids);
        self.ids.clear();
    }

    fn finish(mut self) -> NameIndex {
        self.flush();
        let lists = self.values.into_iter();
        NameIndex {
            values: lists.map(|(value, ids)| (value, Posting::of(&ids))).collect(),
            all: bitmap(&self.all),
        }
    }
}

/// Appends an id to a list of inclusive ranges.
fn extend(ranges: &mut Vec<(u32, u32)>, id: u32) {
    match ranges.last_mut().filter(|(_, last)| last.wrapping_add(1) == id) {
        Some((_, last)) => *last = id,
        None => ranges.push((id, id)),
    }
}

fn ranges(ids: &[u32]) -> Vec<(u32, u32)> {
    let mut ranges = Vec::new();
    ids.iter().for_each(|&id| extend(&mut ranges, id));
    ranges
}

fn bitmap(ranges: &[(u32, u32)]) -> RoaringBitmap {
    let mut bitmap = RoaringBitmap::new();
    for &(first, last) in ranges {
        bitmap.insert_range(first..=last);
    }
    bitmap
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_built_postings_equal_incrementally_built_ones() {
        for count in [0u32, 5, 3000, 25_000] {
            let labels = |id: u32| -> Vec<(u32, u32)> {
                let all = [
                    (1, 7),
                    (2, id / 500),
                    (3, id % 5),
                    (4, id),
                    (5, id / 64 % 2),
                    (6, id / 3),
                ];
                let has =
                    |(name, _): &(u32, u32)| !(id + name).is_multiple_of(11) && (*name != 5 || id.is_multiple_of(2));
                all.into_iter().filter(has).collect()
            };
            // Leave gaps, as dropped series do.
            let ids: Vec<u32> = (0..count).filter(|id| id % 97 != 3).collect();
            let mut expected = Postings::default();
            ids.iter().for_each(|&id| expected.insert(id, labels(id).into_iter()));
            let mut built = Postings::of(&ids, |id, out| out.extend(labels(id)));
            assert_eq!(built.all(), expected.all());
            let sorted = |postings: &Postings| {
                let mut names: Vec<_> = postings.names().collect();
                names.sort_unstable();
                names
            };
            assert_eq!(sorted(&built), sorted(&expected));
            for (name, _) in expected.names() {
                for (value, series) in expected.values(name) {
                    let found = built.having(name, &[value]);
                    assert_eq!((&found, found.len()), (&expected.having(name, &[value]), series));
                }
                let everything = |postings: &Postings| postings.names_among(postings.all()).count();
                assert_eq!(everything(&built), everything(&expected));
            }
            // Bulk-built lists support later insertion and removal.
            built.insert(count + 1, labels(1).into_iter());
            ids.iter().for_each(|&id| built.remove(id, labels(id).into_iter()));
            assert_eq!(built.len(), 1);
        }
    }
}
