//! Finding series by matchers, without holding the lock of the index for long: a commit with new series waits for it, and all
//! other commits behind that one.
//!
//! Matchers that name values are looked up at once. Regular expressions are tried on copies of the values, outside the lock:
//! on all values of the label, or on those of the remaining series if these are fewer.

use super::{Head, index::Index, projection::Projection, shard::FETCHED};
use model::{
    identity::Identity,
    label::Labels,
    matcher::{Matcher, Pace, TooCostly},
    tenant::Tenant,
};
use parking_lot::RwLockReadGuard;
use roaring::RoaringBitmap;

/// Values or series tried under one lock.
const STEP: usize = 1024;

/// Slots of series that satisfy matchers.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    slots: RoaringBitmap,
    tenant: u32,
    /// State of the index at the beginning: when it has changed, slots may hold other series.
    dropped: u64,
    /// Series with higher numbers came since. They are left out: one that left and came back may have been given already.
    number_max: u64,
}

/// A series that matched.
#[derive(Debug, Clone)]
pub(crate) struct Found {
    pub(crate) slot: u32,
    /// Tells the series from a later one in the same slot.
    pub(crate) number: u64,
    pub(crate) labels: Labels,
    /// What tells it apart, if that was asked for.
    pub(crate) identity: Identity,
}

impl Selection {
    /// Slots that may satisfy the matchers, ascending.
    pub(crate) fn candidates(&self) -> Vec<u32> {
        let mut slots = Vec::with_capacity(self.slots.len() as usize);
        // Not `collect`, which finds its place in the bitmap anew for each.
        self.slots.iter().for_each(|slot| slots.push(slot));
        slots
    }

    /// How many candidates there are.
    pub(crate) fn len(&self) -> usize {
        self.slots.len() as usize
    }

    /// Whether a candidate is still the series that was selected. A later one in its slot has a higher number.
    fn holds(&self, index: &Index, slot: u32) -> bool {
        index.dropped() == self.dropped || (1..=self.number_max).contains(&index.number(slot))
    }

    /// Those of some candidates that satisfy the matchers, with the labels that are wanted of them.
    pub(crate) fn resolve(&self, head: &Head, candidates: &[u32], projection: &mut Projection) -> Vec<Found> {
        let mut found = Vec::with_capacity(candidates.len());
        for step in candidates.chunks(STEP) {
            let index = head.index.read();
            projection.begin(&index);
            for near in step.chunks(FETCHED) {
                if projection.looks_at_labels() {
                    index.prefetch(near.iter().copied());
                }
                for &slot in near.iter().filter(|slot| self.holds(&index, **slot)) {
                    if let Some((labels, identity)) = projection.show(&index, slot) {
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

    /// Exactly the slots that satisfy the matchers, under a lock of the index during which they stay so.
    pub(crate) fn exact<'h>(&self, head: &'h Head) -> (RoaringBitmap, RwLockReadGuard<'h, Index>) {
        let (mut slots, index) = (self.slots.clone(), head.index.read());
        if index.dropped() != self.dropped {
            slots = slots.iter().filter(|slot| self.holds(&index, *slot)).collect();
        }
        (slots, index)
    }

    /// Passes each value that the label `name` has among the selected series, but for `except`, to `add`, some of them
    /// repeatedly. `is_all` says that all series of the tenant are selected.
    pub(crate) async fn values<E>(
        &self,
        head: &Head,
        name: &str,
        (is_all, except): (bool, &RoaringBitmap),
        mut add: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut slots, mut dropped) = (&self.slots - except, self.dropped);
        if slots.is_empty() {
            return Ok(());
        }
        let (is_all, tenant) = (is_all && except.is_empty(), self.tenant as usize);
        let (mut texts, mut pace) = (Texts::default(), Pace::default());
        let (by_series, keys) = self.keys(head, name, &slots);
        for step in keys.chunks(STEP) {
            {
                let index = head.index.read();
                let Some(name) = index.symbol(name) else { break };
                if !by_series && !is_all && std::mem::replace(&mut dropped, index.dropped()) != index.dropped() {
                    slots = slots.iter().filter(|slot| self.holds(&index, *slot)).collect();
                }
                // A symbol may have got another text, even of another tenant, since the keys were listed.
                let (postings, among) = (&index.tenants()[tenant].postings, (!is_all).then_some(&slots));
                let value = |key: &u32| match by_series {
                    true => self.value_of(&index, *key, name),
                    false => postings.occurs((name, *key), among).then_some(*key),
                };
                texts.set(step.iter().filter_map(value).map(|value| index.text(value)));
            }
            texts.iter().try_for_each(&mut add)?;
            if pace.visit(step.len()) {
                pace.pause().await;
            }
        }
        Ok(())
    }

    /// The shorter way to the values of a label: with `true` the `slots`, else the symbols of all its values.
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

    fn value_of(&self, index: &Index, slot: u32, name: u32) -> Option<u32> {
        let pair = self
            .holds(index, slot)
            .then(|| index.pairs(slot).find(|pair| pair.0 == name));
        pair.flatten().map(|(_, value)| value)
    }

    /// Narrows the selection by a matcher that must be tried on values.
    async fn try_values(&mut self, head: &Head, matcher: &Matcher, pace: &mut Pace) {
        let (by_series, keys) = self.keys(head, &matcher.name, &self.slots);
        // A matcher that a missing label satisfies takes away what does not match; others keep what does.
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

/// Copies of some values, in one buffer.
#[derive(Default)]
struct Texts {
    bytes: String,
    ends: Vec<usize>,
}

impl Texts {
    fn set<'t>(&mut self, texts: impl Iterator<Item = &'t str>) {
        self.bytes.clear();
        self.ends.clear();
        for text in texts {
            self.bytes.push_str(text);
            self.ends.push(self.bytes.len());
        }
    }

    fn iter(&self) -> impl Iterator<Item = &str> {
        let mut start = 0;
        (self.ends.iter()).map(move |end| &self.bytes[std::mem::replace(&mut start, *end)..*end])
    }
}

impl Head {
    /// The series of a tenant that satisfy all matchers.
    pub(crate) fn find(&self, tenant: &Tenant, matchers: &[Matcher]) -> Selection {
        Pace::at_once(async |pace| self.search(tenant, matchers, pace).await)
    }

    /// [`Self::search`] for a read, which fails if a match is too costly.
    pub(crate) async fn search_bounded(&self, tenant: &Tenant, matchers: &[Matcher]) -> Result<Selection, TooCostly> {
        let mut pace = Pace::bounded();
        let selection = self.search(tenant, matchers, &mut pace).await;
        pace.check().map(|()| selection)
    }

    /// Like [`Self::find`], but it yields, and so stops when its future is dropped.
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
        fn selection_is_what_the_matchers_say(
            values in proptest::collection::vec((0..4u8, 0..3u8, 0..90u8), 0..150),
            matchers in proptest::collection::vec(matcher(), 0..4),
            gone in proptest::collection::vec(any::<bool>(), 150),
            gone_later in proptest::collection::vec(any::<bool>(), 150),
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
            let drop_some = |series: &mut Vec<(u32, Labels)>, gone: &[bool]| {
                let mut gone = gone.iter();
                series.retain(|(slot, _)| {
                    let stays = !gone.next().unwrap();
                    if !stays {
                        head.index.write().drop_series(*slot);
                    }
                    stays
                });
            };
            drop_some(&mut series, &gone);
            let selection = head.find(&tenant, &matchers);
            // Series leave, and their slots go to series of another tenant, while a query is under way.
            drop_some(&mut series, &gone_later);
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
                let (mut values, none) = (BTreeSet::new(), RoaringBitmap::new());
                let add = |value: &str| Ok::<_, ()>(_ = values.insert(value.to_owned()));
                futures::executor::block_on(selection.values(&head, name, (matchers.is_empty(), &none), add)).unwrap();
                let expected = expected.iter().filter_map(|(_, labels)| labels.get(name)).map(str::to_owned);
                prop_assert_eq!(values, expected.collect::<BTreeSet<_>>());
            }
        }
    }

    #[test]
    fn a_series_that_comes_back_into_a_later_slot_is_not_given_again() {
        let (head, tenant) = (Head::new(1), Tenant::default());
        let labels = |value| Labels::new([("a", value)]).unwrap();
        let id = head.index.write().ensure_tenant(&tenant);
        let slots = [(1, "x"), (2, "y")].map(|(number, value)| head.index.write().create(id, number, &labels(value)));
        let selection = head.find(&tenant, &[]);
        let given = |slot| selection.resolve(&head, &[slot], &mut Projection::default()).len();
        assert_eq!(given(slots[0]), 1);
        slots.iter().for_each(|slot| head.index.write().drop_series(*slot));
        assert_eq!(head.index.write().create(id, 3, &labels("x")), slots[1]);
        assert_eq!(given(slots[1]), 0);
    }

    #[test]
    fn a_read_fails_where_a_match_is_too_costly() {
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
    fn an_expensive_search_yields_without_the_lock() {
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
            // This would hang under a read lock.
            drop(head.index.write());
        };
        assert_eq!((selection.len(), yields >= 10), (20, true));
    }
}
