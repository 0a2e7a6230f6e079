//! Finds series by matchers while holding the index lock only briefly: a commit that creates series waits for that
//! lock, and all other commits wait behind it.
//!
//! Matchers with literal values are looked up directly. Regular expressions run outside the lock on copies of the
//! values: all values of the label, or those of the remaining series if there are fewer of these.

mod sorted;

pub(super) use sorted::SortedValues;

use super::{Head, chunk::MARK_INACTIVE, index::Index, projection::Projection, shard::PREFETCH_SERIES};
use model::{
    cpu::prefetch::prefetch,
    identity::Identity,
    label::Labels,
    matcher::{Matcher, Pace, TooCostly},
    tenant::Tenant,
};
use roaring::RoaringBitmap;
use tracing_mutex::parkinglot::RwLockReadGuard;

/// Values or series examined per acquisition of the index lock.
const STEP: usize = 1024;

/// Slots of series that satisfy matchers.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    slots: RoaringBitmap,
    tenant: u32,
    /// The index's count of dropped series at selection time. If it has changed, slots may hold other series.
    dropped: u64,
    /// The highest series number at selection time. Series created later are excluded, because one that was dropped and
    /// recreated may already have been returned.
    number_max: u64,
}

/// A series that matched.
#[derive(Debug, Clone)]
pub(crate) struct Found {
    pub(crate) slot: u32,
    /// The series number, which detects reuse of the slot.
    pub(crate) number: u64,
    pub(crate) labels: Labels,
    /// The series' identity, if it was requested.
    pub(crate) identity: Identity,
}

impl Selection {
    /// Returns the slots that may satisfy the matchers, ascending.
    pub(crate) fn candidates(&self) -> Vec<u32> {
        let mut slots = Vec::with_capacity(self.slots.len() as usize);
        // `for_each` is faster than `collect`, which repositions in the bitmap for every item.
        self.slots.iter().for_each(|slot| slots.push(slot));
        slots
    }

    /// Returns an empty selection that can still [resolve](Self::resolve) the candidates of this one.
    pub(crate) fn without_slots(&self) -> Self {
        Self {
            slots: RoaringBitmap::new(),
            ..*self
        }
    }

    /// Keeps only the series that count against limits, as of the last census.
    pub(crate) fn keep_active(&mut self, head: &Head) {
        self.slots = head.filter(&self.slots, |shard, row| shard.hot[row].marks & MARK_INACTIVE == 0);
    }

    /// Removes the series that a deletion left without samples.
    pub(crate) fn remove_emptied(&mut self, head: &Head, tenant: &Tenant) {
        head.remove_emptied(tenant, &mut self.slots);
    }

    /// How many candidates there are.
    pub(crate) fn len(&self) -> usize {
        self.slots.len() as usize
    }

    /// Returns whether `slot` still holds the series that was selected. A series that has reused the slot has a higher
    /// number.
    fn holds(&self, index: &Index, slot: u32) -> bool {
        index.dropped() == self.dropped || (1..=self.number_max).contains(&index.number(slot))
    }

    /// Returns the `candidates` that still hold the selected series, with their projected labels.
    pub(crate) fn resolve(&self, head: &Head, candidates: &[u32], projection: &mut Projection) -> Vec<Found> {
        let mut found = Vec::with_capacity(candidates.len());
        for step in candidates.chunks(STEP) {
            let index = head.index.read();
            projection.begin(&index);
            for group in step.chunks(PREFETCH_SERIES) {
                if projection.reads_labels() {
                    index.prefetch(group.iter().copied());
                }
                for &slot in group.iter().filter(|slot| self.holds(&index, **slot)) {
                    if let Some((labels, identity)) = projection.project(&index, slot) {
                        found.push(Found {
                            slot,
                            number: index.number(slot),
                            labels,
                            identity,
                        });
                    }
                }
            }
        }
        found
    }

    /// Returns exactly the matching slots, and an index guard under which they stay valid.
    pub(crate) fn exact<'h>(&self, head: &'h Head) -> (RoaringBitmap, RwLockReadGuard<'h, Index>) {
        let (mut slots, index) = (self.slots.clone(), head.index.read());
        if index.dropped() != self.dropped {
            slots = slots.iter().filter(|slot| self.holds(&index, *slot)).collect();
        }
        (slots, index)
    }

    /// Calls `add` with each value of the label `name` among the selected series. Values may repeat.
    pub(crate) async fn values<E>(
        &self,
        head: &Head,
        name: &str,
        mut add: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut slots, mut dropped) = (self.slots.clone(), self.dropped);
        if slots.is_empty() {
            return Ok(());
        }
        let (mut texts, mut pace) = (Texts::default(), Pace::default());
        let (by_series, keys) = self.keys(head, name, &slots);
        for step in keys.chunks(STEP) {
            {
                let index = head.index.read();
                let Some(name) = index.symbol(name) else { break };
                if !by_series && std::mem::replace(&mut dropped, index.dropped()) != index.dropped() {
                    slots = slots.iter().filter(|slot| self.holds(&index, *slot)).collect();
                }
                // Check that the value still occurs: since the keys were listed, its symbol may have been reused for
                // another text, even by another tenant.
                let postings = &index.tenants()[self.tenant as usize].postings;
                let value = |key: &u32| match by_series {
                    true => self.value_of(&index, *key, name),
                    false => postings.occurs((name, *key), &slots).then_some(*key),
                };
                // Use separate passes, so that the cache misses within each pass overlap.
                let values = Vec::from_iter(step.iter().filter_map(value));
                values.iter().for_each(|value| prefetch(index.text(*value)));
                texts.set(values.iter().map(|value| index.text(*value)));
            }
            texts.iter().try_for_each(&mut add)?;
            if pace.visit(step.len()) {
                pace.pause().await;
            }
        }
        Ok(())
    }

    /// Picks the cheaper way to enumerate a label's values. Returns `(true, slots)` to read the value from each
    /// selected series, or `(false, symbols)` to go through all values of the label.
    fn keys(&self, head: &Head, name: &str, slots: &RoaringBitmap) -> (bool, Vec<u32>) {
        let index = head.index.read();
        let postings = &index.tenants()[self.tenant as usize].postings;
        match index.symbol(name) {
            Some(name) if slots.len() > postings.value_count(name) as u64 / 2 => {
                (false, postings.values(name).map(|(value, _)| value).collect())
            }
            Some(_) => (true, slots.iter().collect()),
            None => (false, Vec::new()),
        }
    }

    /// Returns how many values the label `name` has in all series of the tenant.
    fn value_count(&self, index: &Index, name: &str) -> usize {
        let postings = &index.tenants()[self.tenant as usize].postings;
        index.symbol(name).map_or(0, |name| postings.value_count(name))
    }

    fn value_of(&self, index: &Index, slot: u32, name: u32) -> Option<u32> {
        let pair = self
            .holds(index, slot)
            .then(|| index.pairs(slot).find(|pair| pair.0 == name));
        pair.flatten().map(|(_, value)| value)
    }

    /// Narrows the selection by a matcher that has to be tested against each label value, such as a regular expression.
    async fn try_values(&mut self, head: &Head, matcher: &Matcher, pace: &mut Pace) {
        let (by_series, keys) = self.keys(head, &matcher.name, &self.slots);
        // A matcher that accepts a missing label removes the non-matching series; any other keeps the matching ones.
        let keeps = !matcher.matches_empty();
        let (mut texts, mut hits) = (Texts::default(), Vec::new());
        for step in keys.chunks(STEP) {
            {
                let index = head.index.read();
                let Some(name) = index.symbol(&matcher.name) else { break };
                texts.set(step.iter().map(|key| match by_series {
                    true => self.value_of(&index, *key, name).map_or("", |value| index.text(value)),
                    false => index.text(*key),
                }));
            }
            for (key, text) in step.iter().zip(texts.iter()) {
                if pace.matches(matcher, text) == keeps {
                    hits.push(*key);
                }
                if pace.spend(matcher, text) {
                    pace.pause().await;
                }
            }
        }
        let ids = if by_series {
            hits.into_iter().collect()
        } else {
            let index = head.index.read();
            let postings = &index.tenants()[self.tenant as usize].postings;
            let name = index.symbol(&matcher.name);
            name.map(|name| postings.having(name, &hits)).unwrap_or_default()
        };
        if keeps {
            self.slots &= ids;
        } else {
            self.slots -= ids;
        }
    }
}

/// Label values copied out of the index into one buffer.
#[derive(Default)]
struct Texts {
    bytes: String,
    ends: Vec<usize>,
}

impl Texts {
    fn set<'t>(&mut self, texts: impl Iterator<Item = &'t str>) {
        self.bytes.clear();
        self.ends.clear();
        texts.for_each(|text| self.push(text));
    }

    fn push(&mut self, text: &str) {
        self.bytes.push_str(text);
        self.ends.push(self.bytes.len());
    }

    fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        let mut start = 0;
        (self.ends.iter()).map(move |end| &self.bytes[std::mem::replace(&mut start, *end)..*end])
    }
}

impl Head {
    /// Returns the series of a tenant that satisfy all matchers.
    pub(crate) fn find(&self, tenant: &Tenant, matchers: &[Matcher]) -> Selection {
        Pace::at_once(async |pace| self.search(tenant, matchers, pace).await)
    }

    /// Runs [`Self::search`] for a query, and fails if matching a regular expression is too costly.
    pub(crate) async fn search_bounded(&self, tenant: &Tenant, matchers: &[Matcher]) -> Result<Selection, TooCostly> {
        let mut pace = Pace::bounded();
        let selection = self.search(tenant, matchers, &mut pace).await;
        pace.check().map(|()| selection)
    }

    /// Like [`Self::find`], but yields to the executor now and then, so that dropping the future cancels the search.
    async fn search(&self, tenant: &Tenant, matchers: &[Matcher], pace: &mut Pace) -> Selection {
        let (mut selection, rest) = {
            let index = self.index.read();
            let Some(id) = index.tenant_id(tenant) else {
                return Selection::default();
            };
            let postings = &index.tenants()[id as usize].postings;
            let (slots, rest) = postings.narrow(matchers, |text| index.symbol(text));
            let selection = Selection {
                slots,
                tenant: id,
                dropped: index.dropped(),
                number_max: index.number_max(),
            };
            (selection, rest)
        };
        for matcher in rest {
            selection.try_values(self, matcher, pace).await;
        }
        selection
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::matcher::MatchOp;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn matcher() -> impl Strategy<Value = Matcher> {
        let op = prop_oneof![
            Just(MatchOp::Equal),
            Just(MatchOp::NotEqual),
            Just(MatchOp::Regex),
            Just(MatchOp::NotRegex)
        ];
        let name = prop_oneof![Just("a"), Just("b"), Just("c"), Just("missing")];
        let values = [
            "", "v0", "v1", "v1|v2", "v.*", ".+", ".*", "|v1", "v[01]?", "nothing", "v[0-3].*", "(v7)",
        ];
        (op, name, prop::sample::select(values.to_vec()))
            .prop_map(|(op, name, value)| Matcher::new(op, name, value).unwrap())
    }

    proptest! {
        #[test]
        fn selection_equals_direct_evaluation_of_the_matchers(
            values in proptest::collection::vec((0..4u8, 0..3u8, 0..90u8), 0..150),
            matchers in proptest::collection::vec(matcher(), 0..4),
            dropped in proptest::collection::vec(any::<bool>(), 150),
            dropped_later in proptest::collection::vec(any::<bool>(), 150),
        ) {
            let (head, tenant) = (Head::new(3), Tenant::default());
            let mut series: Vec<(u32, Labels)> = Vec::new();
            for (number, (a, b, c)) in (1..).zip(values) {
                let value = |number: u8| if number == 0 { String::new() } else { format!("v{}", number - 1) };
                let labels = Labels::new([("a", value(a)), ("b", value(b)), ("c", value(c))]).unwrap();
                let mut index = head.index.write();
                let id = index.ensure_tenant(&tenant);
                let hash = index.hash(id, &labels);
                if let (slot, true) = index.find_or_create(hash, id, number, &labels) {
                    series.push((slot, labels));
                }
            }
            let drop_some = |series: &mut Vec<(u32, Labels)>, dropped: &[bool]| {
                let mut dropped = dropped.iter();
                series.retain(|(slot, _)| {
                    let stays = !dropped.next().unwrap();
                    if !stays {
                        head.index.write().drop_series(*slot);
                    }
                    stays
                });
            };
            drop_some(&mut series, &dropped);
            let selection = head.find(&tenant, &matchers);
            // During the query, series are dropped and their slots are reused by another tenant.
            drop_some(&mut series, &dropped_later);
            let mut index = head.index.write();
            let other = index.ensure_tenant(&Tenant::new("other").unwrap());
            (0..20u64).for_each(|number| {
                let labels = Labels::new([("a", "v1"), ("b", "v1"), ("n", &number.to_string())]).unwrap();
                index.create(other, 1000 + number, &labels);
            });
            drop(index);

            let fits = |labels: &Labels| matchers.iter().all(|m| m.matches(labels.get(&m.name).unwrap_or("")));
            let expected: BTreeSet<_> = series.iter().filter(|(_, labels)| fits(labels)).cloned().collect();
            let found = selection.resolve(&head, &selection.candidates(), &mut Projection::default());
            let found: BTreeSet<_> = found.into_iter().map(|found| (found.slot, found.labels)).collect();
            prop_assert_eq!(&found, &expected);
            let (slots, index) = selection.exact(&head);
            let expected_slots: BTreeSet<u32> = expected.iter().map(|(slot, _)| *slot).collect();
            prop_assert!(slots.iter().eq(expected_slots));
            drop(index);
            for name in ["a", "b", "c"] {
                let mut values = BTreeSet::new();
                let add = |value: &str| Ok::<_, ()>(_ = values.insert(value.to_owned()));
                futures::executor::block_on(selection.values(&head, name, add)).unwrap();
                let expected = expected.iter().filter_map(|(_, labels)| labels.get(name)).map(str::to_owned);
                prop_assert_eq!(values, expected.collect::<BTreeSet<_>>());
            }
        }
    }

    #[test]
    fn series_recreated_in_a_later_slot_is_not_returned_twice() {
        let (head, tenant) = (Head::new(1), Tenant::default());
        let labels = |value| Labels::new([("a", value)]).unwrap();
        let id = head.index.write().ensure_tenant(&tenant);
        let slots = [(1, "x"), (2, "y")].map(|(number, value)| head.index.write().create(id, number, &labels(value)));
        let selection = head.find(&tenant, &[]);
        let returned = |slot| selection.resolve(&head, &[slot], &mut Projection::default()).len();
        assert_eq!(returned(slots[0]), 1);
        slots.iter().for_each(|slot| head.index.write().drop_series(*slot));
        assert_eq!(head.index.write().create(id, 3, &labels("x")), slots[1]);
        assert_eq!(returned(slots[1]), 0);
    }

    #[test]
    fn bounded_search_fails_on_a_regex_that_is_too_costly() {
        let (head, tenant) = (Head::new(1), Tenant::default());
        let id = head.index.write().ensure_tenant(&tenant);
        let labels = Labels::new([("a", "x".repeat(60_000))]).unwrap();
        head.index.write().create(id, 1, &labels);
        let found = |op, pattern| {
            let matchers = [Matcher::new(op, "a", pattern).unwrap()];
            let selection = futures::executor::block_on(head.search_bounded(&tenant, &matchers));
            selection.ok().map(|selection| selection.len())
        };
        assert_eq!(found(MatchOp::Regex, ".*x.x"), Some(1));
        assert_eq!(found(MatchOp::Regex, ".*x.{1000}"), None);
        assert_eq!(found(MatchOp::NotRegex, ".*x.{1000}"), None);
    }

    #[test]
    fn expensive_search_yields_and_does_not_hold_the_index_lock_meanwhile() {
        use futures::FutureExt as _;
        let (head, tenant) = (Head::new(1), Tenant::default());
        let id = head.index.write().ensure_tenant(&tenant);
        for number in 1..=200 {
            let labels = Labels::new([("a", format!("{number:040}"))]).unwrap();
            head.index.write().create(id, number, &labels);
        }
        let (matchers, mut pace) = (
            [Matcher::new(MatchOp::Regex, "a", ".*7|.{1000}").unwrap()],
            Pace::default(),
        );
        let (mut search, mut yields) = (Box::pin(head.search(&tenant, &matchers, &mut pace)), 0);
        let selection = loop {
            match search.as_mut().now_or_never() {
                Some(selection) => break selection,
                None => yields += 1,
            }
            // Taking the write lock would hang if the suspended search still held a read lock.
            drop(head.index.write());
        };
        assert_eq!((selection.len(), yields >= 10), (20, true));
    }
}
