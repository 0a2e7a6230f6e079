//! Caches the sorted values of labels that have many, for lookups without matchers.
//!
//! Commits do not update the cached lists. Each list records the series that it covers, and a lookup adds the values of
//! newer series.

use super::{Head, Selection, Texts};
use crate::lock::Mutex;
use model::{
    memory::{Budget, Cache, Charge, Consumer, Demand},
    select::{FirstTexts, SelectError},
};
use roaring::RoaringBitmap;
use std::{
    collections::VecDeque,
    sync::{Arc, Once},
};

/// A label with fewer values is sorted for each lookup.
const VALUES_MIN: usize = 1024;

/// The maximum number of cached lists across all tenants.
const LISTS_MAX: usize = 64;

/// A list is rebuilt once the number of series that it does not cover exceeds 1/`LACKING_FRACTION_MAX` of its values.
const LACKING_FRACTION_MAX: usize = 16;

/// The values of one label in the series `slots`.
struct List {
    tenant: u32,
    name: String,
    /// The index's count of dropped series. If it has changed, `slots` may hold other series.
    dropped: u64,
    slots: RoaringBitmap,
    values: Texts,
    charge: Charge,
}

/// The cached lists of a head.
pub(in crate::head) struct SortedValues {
    /// The least recently used list comes first.
    lists: Mutex<VecDeque<Arc<List>>>,
    registration: Once,
}

impl Default for SortedValues {
    fn default() -> Self {
        Self {
            lists: Mutex::default(),
            registration: Once::new(),
        }
    }
}

impl std::fmt::Debug for SortedValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SortedValues").finish_non_exhaustive()
    }
}

impl Cache for SortedValues {
    fn evict(&self, mut bytes: usize) {
        let mut lists = self.lists.lock();
        while bytes > 0
            && let Some(list) = lists.pop_front()
        {
            bytes = bytes.saturating_sub(list.charge.bytes());
        }
    }
}

impl SortedValues {
    /// Returns the list for the label `name` if it covers most of the selected series, and no others.
    fn get(&self, selection: &Selection, name: &str) -> Option<Arc<List>> {
        let mut lists = self.lists.lock();
        lists.retain(|list| list.dropped >= selection.dropped);
        let position = (lists.iter()).position(|list| list.tenant == selection.tenant && list.name == name)?;
        let list = lists.remove(position)?;
        let is_current = list.dropped == selection.dropped
            && list.slots.is_subset(&selection.slots)
            && selection.len() - list.slots.len() as usize <= list.values.iter().len() / LACKING_FRACTION_MAX;
        lists.extend(is_current.then(|| list.clone()));
        is_current.then_some(list)
    }

    fn insert(self: &Arc<Self>, list: Arc<List>) {
        let budget = list.charge.budget().clone();
        (self.registration).call_once(|| budget.register_cache(Arc::downgrade(self) as _));
        let mut lists = self.lists.lock();
        lists.retain(|other| other.tenant != list.tenant || other.name != list.name);
        lists.push_back(list);
        while lists.len() > LISTS_MAX || lists.iter().map(|list| list.charge.bytes()).sum::<usize>() > room(&budget) {
            lists.pop_front();
        }
    }
}

/// The memory limit for all lists together, and for building one list.
fn room(budget: &Budget) -> usize {
    budget.share(Consumer::Caches) / 2
}

impl Selection {
    /// Adds the values of the label `name` to `found`, which keeps `limit` of them. The selection must have no
    /// matchers, because lookups of a label share one list.
    pub(crate) async fn all_values(
        mut self,
        (head, budget): (&Head, &Arc<Budget>),
        name: &str,
        limit: usize,
        found: &mut FirstTexts,
    ) -> Result<(), SelectError> {
        if self.slots.is_empty() {
            return Ok(());
        }
        let mut list = head.sorted_values.get(&self, name);
        let count = self.value_count(&head.index.read(), name);
        // A lookup of the first few values must not pay for sorting all.
        if list.is_none() && count >= VALUES_MIN && (limit == 0 || count <= limit) {
            list = self.list(head, name, budget.charge(Consumer::Caches)).await;
            list.iter().for_each(|list| head.sorted_values.insert(list.clone()));
        }
        if let Some(list) = list {
            found.add_sorted(list.values.iter())?;
            self.slots -= &list.slots;
        }
        self.values(head, name, |value| found.add(value)).await
    }

    /// Lists the values of the label `name`. Returns `None` if the budget has no room for that.
    async fn list(&self, head: &Head, name: &str, charge: Charge) -> Option<Arc<List>> {
        let (mut unsorted, mut bytes) = (Texts::default(), 0);
        let add = |value: &str| {
            // Each value is charged for a growing buffer, for its sort key, and for the final list.
            bytes += 3 * (value.len() + size_of::<usize>()) + size_of::<(u64, &str)>();
            if bytes > charge.bytes() {
                let step = value.len() * 3 + (8 << 10);
                if bytes > room(charge.budget()) || charge.try_grow(Demand::Cache, step).is_err() {
                    return Err(());
                }
            }
            unsorted.push(value);
            Ok(())
        };
        self.values(head, name, add).await.ok()?;
        let (values, slots) = (sorted(&unsorted), self.slots.clone());
        charge.set(values.bytes.capacity() + size_of_val(&*values.ends) + slots.serialized_size() + name.len());
        Some(Arc::new(List {
            tenant: self.tenant,
            name: name.to_owned(),
            dropped: self.dropped,
            slots,
            values,
            charge,
        }))
    }
}

/// Returns the distinct texts in order.
fn sorted(texts: &Texts) -> Texts {
    // The 8 bytes after the common prefix decide most comparisons.
    let first = texts.iter().next().unwrap_or_default().as_bytes();
    let common = texts.iter().fold(first.len(), |common, text| {
        let pairs = first[..common].iter().zip(text.as_bytes());
        pairs.take_while(|(one, other)| one == other).count()
    });
    let key = |text: &str| {
        let (mut word, rest) = ([0; 8], &text.as_bytes()[common..]);
        word.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
        u64::from_be_bytes(word)
    };
    let mut order = Vec::from_iter(texts.iter().map(|text| (key(text), text)));
    order.sort_unstable();
    order.dedup();
    let mut sorted = Texts {
        bytes: String::with_capacity(texts.bytes.len()),
        ends: Vec::with_capacity(order.len()),
    };
    sorted.set(order.into_iter().map(|(_, text)| text));
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{label::Labels, tenant::Tenant};
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    /// A head, and the value of the label `id` in each slot of the default tenant.
    struct Fixture(Head, Arc<Budget>, BTreeMap<u32, String>);

    impl Fixture {
        fn new(budget_bytes: usize) -> Self {
            let mut fixture = Self(Head::new(1), Budget::new(budget_bytes), BTreeMap::new());
            (0..2000).for_each(|number| fixture.create(&Tenant::default(), &format!("v{}", number * 7)));
            fixture
        }

        fn create(&mut self, tenant: &Tenant, value: &str) {
            let mut index = self.0.index.write();
            let (id, number) = (index.ensure_tenant(tenant), index.number_max() + 1);
            let labels = Labels::new([("id", value), ("n", &number.to_string())]).unwrap();
            let slot = index.create(id, number, &labels);
            self.2.extend((id == 0).then(|| (slot, value.to_owned())));
        }

        fn values(&self, tenant: &Tenant, except: &[u32], limit: usize) -> Vec<String> {
            let (mut selection, mut found) = (self.0.find(tenant, &[]), FirstTexts::new(limit));
            selection.slots -= except.iter().collect::<RoaringBitmap>();
            futures::executor::block_on(selection.all_values((&self.0, &self.1), "id", limit, &mut found)).unwrap();
            found.into_list(Vec::new()).items
        }

        /// Checks a lookup, and returns how many series the cached list covers.
        fn check(&self, except: &[u32], limit: usize) -> Option<u64> {
            let kept = self.2.iter().filter(|(slot, _)| !except.contains(slot));
            let expected = BTreeSet::from_iter(kept.map(|(_, value)| value.clone())).into_iter();
            let expected = Vec::from_iter(expected.take(if limit == 0 { usize::MAX } else { limit }));
            assert_eq!(self.values(&Tenant::default(), except, limit), expected);
            self.0.sorted_values.lists.lock().back().map(|list| list.slots.len())
        }
    }

    #[test]
    fn cached_values_follow_new_deleted_and_dropped_series() {
        let (mut fixture, own) = (Fixture::new(1 << 30), Tenant::default());
        assert_eq!(fixture.check(&[], 10), None);
        assert_eq!(fixture.check(&[], 0), Some(2000));
        ["a", "v7", "v8", "z"].iter().for_each(|new| fixture.create(&own, new));
        assert_eq!([0, 10].map(|limit| fixture.check(&[], limit)), [Some(2000); 2]);
        (0..200).for_each(|number| fixture.create(&own, &format!("w{number}")));
        assert_eq!(fixture.check(&[], 0), Some(2204));
        assert_eq!(fixture.check(&[5], 0), Some(2203));
        assert_eq!(fixture.check(&[], 0), Some(2203));
        // Another series takes over the slot.
        fixture.0.index.write().drop_series(9);
        fixture.create(&own, "reused");
        assert_eq!((fixture.check(&[], 0), &*fixture.2[&9]), (Some(2204), "reused"));
        let other = Tenant::new("other").unwrap();
        fixture.create(&other, "secret");
        assert_eq!(fixture.values(&other, &[], 0), ["secret"]);
        assert_eq!(fixture.check(&[], 0), Some(2204));
    }

    #[test]
    fn lists_are_charged_and_give_way_when_memory_is_short() {
        let fixture = Fixture::new(16 << 20);
        let cached = || fixture.1.charged(Consumer::Caches);
        assert_eq!(fixture.check(&[], 0), Some(2000));
        assert!((2000 * 12..2000 * 20).contains(&cached()), "{}", cached());
        let reads = fixture.1.charge(Consumer::Reads);
        reads.grow(15 << 20);
        fixture.1.shrink_caches();
        assert_eq!((cached(), fixture.check(&[], 0), cached()), (0, None, 0));
    }

    proptest! {
        #[test]
        fn texts_are_sorted_and_distinct(all in proptest::collection::vec("x{0,2}(y{7})?[\0aéè]{0,3}", 0..20)) {
            let mut texts = Texts::default();
            texts.set(all.iter().map(String::as_str));
            prop_assert!(sorted(&texts).iter().eq(BTreeSet::from_iter(all.iter().map(String::as_str))));
        }
    }
}
