//! The inverted index from labels to series, for one tenant.
//!
//! Most label values belong to very few series, and a few to nearly all. A posting list therefore has three
//! representations: up to three inline ids, a sorted vector, or a compressed bitmap.

mod end;
mod many;

pub(crate) use many::NewSeries;

use end::End;
use hashbrown::HashMap;
use model::matcher::{MatchOp, Matcher};
use roaring::{MultiOps, RoaringBitmap};
use std::sync::Arc;

/// The maximum number of ids in a posting list stored as a sorted vector. A longer list becomes a bitmap.
const SORTED_MAX: usize = 64;

/// The posting list of one label value.
#[derive(Debug)]
#[expect(
    clippy::box_collection,
    reason = "most postings are few; a vector beside them would make each 8 bytes larger"
)]
pub(super) enum Posting {
    Few { len: u8, ids: [u32; 3] },
    Sorted(Box<Vec<u32>>),
    Many(Box<RoaringBitmap>, End),
}

const _: () = assert!(
    size_of::<Posting>() == 16,
    "a value of one series costs no more than this"
);

impl Posting {
    /// Builds a posting list from ascending ids.
    pub(super) fn of(sorted: &[u32]) -> Self {
        match sorted.len() {
            0..=3 => {
                let mut ids = [0; 3];
                ids[..sorted.len()].copy_from_slice(sorted);
                let len = sorted.len() as u8;
                Self::Few { len, ids }
            }
            4..=SORTED_MAX => Self::Sorted(Box::new(sorted.to_vec())),
            _ => {
                let ids = || sorted.iter().copied();
                let bitmap = RoaringBitmap::from_sorted_iter(ids());
                Self::many(bitmap.unwrap_or_else(|_| ids().collect()))
            }
        }
    }

    fn many(bitmap: RoaringBitmap) -> Self {
        let end = End::of(&bitmap);
        Self::Many(Box::new(bitmap), end)
    }

    fn empty() -> Self {
        Self::Few { len: 0, ids: [0; 3] }
    }

    fn insert(&mut self, id: u32) {
        match self {
            Self::Few { len, ids } if usize::from(*len) < ids.len() => {
                ids[usize::from(*len)] = id;
                *len += 1;
                ids[..usize::from(*len)].sort_unstable();
            }
            Self::Few { ids, .. } => {
                let mut sorted = Vec::with_capacity(8);
                sorted.extend_from_slice(ids);
                *self = Self::Sorted(Box::new(sorted));
                self.insert(id);
            }
            Self::Sorted(sorted) if sorted.len() >= SORTED_MAX => {
                let mut bitmap: RoaringBitmap = sorted.iter().copied().collect();
                bitmap.insert(id);
                *self = Self::many(bitmap);
            }
            Self::Sorted(sorted) => {
                if sorted.last() < Some(&id) {
                    sorted.push(id);
                } else if let Err(position) = sorted.binary_search(&id) {
                    sorted.insert(position, id);
                }
            }
            Self::Many(bitmap, end) => end.add(bitmap, id, id),
        }
    }

    fn remove(&mut self, id: u32) {
        match self {
            Self::Few { len, ids } => {
                if let Some(position) = ids[..usize::from(*len)].iter().position(|&other| other == id) {
                    ids.copy_within(position + 1..usize::from(*len), position);
                    *len -= 1;
                }
            }
            Self::Sorted(sorted) => {
                if let Ok(position) = sorted.binary_search(&id) {
                    sorted.remove(position);
                }
            }
            Self::Many(bitmap, _) => {
                bitmap.remove(id);
            }
        }
    }

    fn len(&self) -> u64 {
        match self {
            Self::Few { len, .. } => u64::from(*len),
            Self::Sorted(sorted) => sorted.len() as u64,
            Self::Many(bitmap, _) => bitmap.len(),
        }
    }

    /// Returns whether the list shares a series with `ids`.
    fn intersects(&self, ids: &RoaringBitmap) -> bool {
        match self {
            Self::Few { len, ids: few } => few[..usize::from(*len)].iter().any(|&id| ids.contains(id)),
            Self::Sorted(sorted) => sorted.iter().any(|&id| ids.contains(id)),
            Self::Many(bitmap, _) => !bitmap.is_disjoint(ids),
        }
    }
}

/// The posting lists of one label name, by value symbol.
#[derive(Debug, Default)]
pub(super) struct NameIndex {
    pub(super) values: HashMap<u32, Posting, foldhash::fast::FixedState>,
    /// The series that have this label with any value.
    pub(super) all: RoaringBitmap,
}

/// How many label names and label pairs have a posting list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PostingCounts {
    pub(crate) names: usize,
    pub(crate) values: usize,
}

/// The posting lists of one tenant.
#[derive(Debug, Default)]
pub(crate) struct Postings {
    names: HashMap<u32, NameIndex, foldhash::fast::FixedState>,
    all: RoaringBitmap,
    /// The number of values, summed over all names.
    values: usize,
}

impl Postings {
    pub(super) fn counts(&self) -> PostingCounts {
        PostingCounts {
            names: self.names.len(),
            values: self.values,
        }
    }

    /// Assembles postings from prebuilt per-name indexes and the set of all series.
    pub(super) fn new(names: impl Iterator<Item = (u32, NameIndex)>, all: RoaringBitmap) -> Self {
        let names: HashMap<_, _, _> = names.collect();
        let values = names.values().map(|index: &NameIndex| index.values.len()).sum();
        Self { names, all, values }
    }

    /// Adds a series with its label pairs.
    pub(crate) fn insert(&mut self, id: u32, pairs: impl Iterator<Item = (u32, u32)>) {
        // `try_push` would be slower: it scans the bitmap for its highest id, about 15 times per series.
        self.all.insert(id);
        for (name, value) in pairs {
            let index = self.names.entry(name).or_default();
            index.all.insert(id);
            let new = || {
                self.values += 1;
                Posting::empty()
            };
            index.values.entry(value).or_insert_with(new).insert(id);
        }
    }

    /// Removes a series with its label pairs.
    pub(crate) fn remove(&mut self, id: u32, pairs: impl Iterator<Item = (u32, u32)>) {
        self.all.remove(id);
        for (name, value) in pairs {
            let Some(index) = self.names.get_mut(&name) else {
                continue;
            };
            index.all.remove(id);
            if let Some(posting) = index.values.get_mut(&value) {
                posting.remove(id);
                if posting.len() == 0 {
                    index.values.remove(&value);
                    self.values -= 1;
                }
            }
            if index.values.is_empty() {
                self.names.remove(&name);
            }
        }
    }

    /// Returns the number of series.
    pub(crate) fn len(&self) -> u64 {
        self.all.len()
    }

    /// Returns all series.
    pub(crate) fn all(&self) -> &RoaringBitmap {
        &self.all
    }

    /// Returns each label name with its number of values.
    pub(crate) fn names(&self) -> impl Iterator<Item = (u32, usize)> {
        self.names.iter().map(|(&name, index)| (name, index.values.len()))
    }

    /// Returns each value of a label with its number of series.
    pub(crate) fn values(&self, name: u32) -> impl Iterator<Item = (u32, u64)> {
        let index = self.names.get(&name);
        index
            .into_iter()
            .flat_map(|index| index.values.iter().map(|(&value, posting)| (value, posting.len())))
    }

    /// Returns the label names that occur among `ids`.
    pub(crate) fn names_among(&self, ids: &RoaringBitmap) -> impl Iterator<Item = u32> {
        self.names
            .iter()
            .filter(|(_, index)| !index.all.is_disjoint(ids))
            .map(|(&name, _)| name)
    }

    /// Returns whether one of `ids` has this label pair.
    pub(crate) fn occurs(&self, (name, value): (u32, u32), ids: &RoaringBitmap) -> bool {
        let posting = self.names.get(&name).and_then(|index| index.values.get(&value));
        posting.is_some_and(|posting| posting.intersects(ids))
    }

    /// Returns how many of `ids`, or of all series if `ids` is `None`, have this label pair.
    pub(crate) fn count(&self, (name, value): (u32, u32), ids: Option<&RoaringBitmap>) -> u64 {
        let Some(posting) = self.names.get(&name).and_then(|index| index.values.get(&value)) else {
            return 0;
        };
        let among = |list: &[u32], ids: &RoaringBitmap| list.iter().filter(|id| ids.contains(**id)).count() as u64;
        match (posting, ids) {
            (_, None) => posting.len(),
            (Posting::Few { len, ids: few }, Some(ids)) => among(&few[..usize::from(*len)], ids),
            (Posting::Sorted(sorted), Some(ids)) => among(sorted, ids),
            (Posting::Many(bitmap, _), Some(ids)) => bitmap.intersection_len(ids),
        }
    }

    /// Applies the matchers that need no scan of label values. Returns the matching series and the remaining matchers,
    /// which the caller must apply. `find` returns the symbol of a text.
    pub(crate) fn narrow<'m>(
        &self,
        matchers: &'m [Matcher],
        find: impl Fn(&str) -> Option<u32>,
    ) -> (RoaringBitmap, Vec<&'m Matcher>) {
        let (mut result, mut rest): (Option<RoaringBitmap>, _) = (None, Vec::new());
        let index = |matcher: &Matcher| find(&matcher.name).and_then(|name| self.names.get(&name));
        // Intersect first for matchers that require the label, then subtract for those that accept its absence.
        let (absent, present): (Vec<_>, Vec<_>) = matchers.iter().partition(|matcher| matcher.matches_empty());
        for matcher in present {
            let ids = match index(matcher) {
                None => Some(RoaringBitmap::new()),
                Some(index) => index.matching(matcher, &find),
            };
            let Some(ids) = ids else {
                rest.push(matcher);
                continue;
            };
            let narrowed = match result {
                Some(found) => found & ids,
                None => ids,
            };
            if narrowed.is_empty() {
                return (narrowed, Vec::new());
            }
            result = Some(narrowed);
        }
        let mut result = result.unwrap_or_else(|| self.all.clone());
        for matcher in absent {
            let Some(index) = index(matcher) else { continue };
            match index.not_matching(matcher, &find) {
                Some(ids) => result -= ids,
                None => rest.push(matcher),
            }
        }
        (result, rest)
    }

    /// Returns the number of values of a label.
    pub(crate) fn value_count(&self, name: u32) -> usize {
        self.names.get(&name).map_or(0, |index| index.values.len())
    }

    /// Returns the series that have one of `values` for label `name`.
    pub(crate) fn having(&self, name: u32, values: &[u32]) -> RoaringBitmap {
        let Some(index) = self.names.get(&name) else {
            return RoaringBitmap::new();
        };
        index.union(values.iter().filter_map(|value| index.values.get(value)))
    }
}

impl NameIndex {
    /// Returns the series that satisfy `matcher`, which must reject a missing label, or `None` if all values must be
    /// scanned.
    fn matching(&self, matcher: &Matcher, find: impl Fn(&str) -> Option<u32>) -> Option<RoaringBitmap> {
        if matches!(matcher.op, MatchOp::Equal | MatchOp::Regex)
            && let Some(wanted) = matcher.literals()
        {
            return Some(self.having(wanted, find));
        }
        let any = matches!(
            (matcher.op, &*matcher.value),
            (MatchOp::NotEqual, "") | (MatchOp::Regex, ".+")
        );
        any.then(|| self.all.clone())
    }

    /// Returns the series that fail `matcher`, which must accept a missing label, or `None` if all values must be
    /// scanned.
    fn not_matching(&self, matcher: &Matcher, find: impl Fn(&str) -> Option<u32>) -> Option<RoaringBitmap> {
        match (matcher.op, &*matcher.value) {
            (MatchOp::Equal, _) => Some(self.all.clone()),
            (MatchOp::Regex, ".*") => Some(RoaringBitmap::new()),
            (MatchOp::NotEqual | MatchOp::NotRegex, _) => Some(self.having(matcher.literals()?, find)),
            (MatchOp::Regex, _) => None,
        }
    }

    /// Returns the series that have one of `values`.
    fn having(&self, values: &[Arc<str>], find: impl Fn(&str) -> Option<u32>) -> RoaringBitmap {
        let values = values.iter().filter_map(|value| find(value));
        self.union(values.filter_map(|value| self.values.get(&value)))
    }

    fn union<'p>(&self, postings: impl Iterator<Item = &'p Posting>) -> RoaringBitmap {
        let (mut few, mut many) = (Vec::new(), Vec::new());
        for posting in postings {
            match posting {
                Posting::Few { len, ids } => few.extend_from_slice(&ids[..usize::from(*len)]),
                Posting::Sorted(sorted) => few.extend_from_slice(sorted),
                Posting::Many(bitmap, _) => many.push(&**bitmap),
            }
        }
        few.sort_unstable();
        let few: RoaringBitmap = few.into_iter().collect();
        if many.is_empty() {
            return few;
        }
        many.push(&few);
        many.union()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn posting_lists_of_every_size_support_insert_and_remove() {
        for count in [0u32, 1, 3, 4, 64, 65, 66, 1000] {
            let mut postings = Postings::default();
            // Insert out of order, as happens when slots are reused.
            for id in (0..count).rev() {
                postings.insert(id * 7, [(1, 2), (3, id)].into_iter());
            }
            let ids: Vec<u32> = (0..count).map(|id| id * 7).collect();
            assert_eq!(postings.having(1, &[2]).iter().collect::<Vec<_>>(), ids);
            assert_eq!(
                (postings.len(), postings.value_count(3)),
                (u64::from(count), count as usize)
            );
            for id in (0..count).filter(|id| id.is_multiple_of(2)) {
                postings.remove(id * 7, [(1, 2), (3, id)].into_iter());
            }
            let left: Vec<u32> = ids.into_iter().filter(|id| id % 2 == 1).collect();
            assert_eq!(postings.having(1, &[2]).iter().collect::<Vec<_>>(), left);
            assert_eq!(postings.value_count(3), left.len());
            assert_eq!(postings.names().count(), if left.is_empty() { 0 } else { 2 });
        }
    }
}
