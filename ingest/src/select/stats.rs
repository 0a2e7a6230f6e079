//! Cardinality statistics of a tenant's head, for `/api/v1/status/tsdb`.

use crate::{
    head::{
        Head,
        chunk::MARK_INACTIVE,
        shard::{Shard, row_of, shard_of},
    },
    state::Core,
};
use model::{label::METRIC_NAME, tenant::Tenant, time::Timestamp};
use roaring::RoaringBitmap;
use std::{cmp::Reverse, collections::BinaryHeap};

/// Number of label values counted per acquisition of the index lock.
const STEP: usize = 4096;

/// An entry of a top-N list in [`HeadStats`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cardinality {
    /// The number of series, values or bytes.
    pub count: u64,
    /// A metric name, a label name, or `name=value`.
    pub name: String,
}

/// Statistics of one tenant's data in the head.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeadStats {
    /// The number of series.
    pub series: u64,
    /// The number of chunks, including open ones.
    pub chunks: u64,
    /// The number of distinct label name-value pairs.
    pub label_pairs: u64,
    /// The oldest and newest timestamp of the samples in memory.
    pub time: Option<(Timestamp, Timestamp)>,
    /// The metric names with the most series.
    pub series_by_metric: Vec<Cardinality>,
    /// The label names with the most values.
    pub values_by_label: Vec<Cardinality>,
    /// The label names that take the most bytes, summed over all series and including their values.
    pub bytes_by_label: Vec<Cardinality>,
    /// The label pairs with the most series.
    pub series_by_pair: Vec<Cardinality>,
}

/// Keeps the `limit` entries with the largest counts.
struct Top {
    limit: usize,
    heap: BinaryHeap<Reverse<(u64, Reverse<String>)>>,
}

impl Top {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            heap: BinaryHeap::new(),
        }
    }

    fn offer(&mut self, count: u64, name: impl FnOnce() -> String) {
        let smallest = self.heap.peek().map(|Reverse((count, _))| *count);
        // Build the name only for entries that may enter the list.
        if self.limit == 0 || (self.heap.len() >= self.limit && smallest.is_some_and(|smallest| count < smallest)) {
            return;
        }
        self.heap.push(Reverse((count, Reverse(name()))));
        if self.heap.len() > self.limit {
            self.heap.pop();
        }
    }

    fn finish(self) -> Vec<Cardinality> {
        let sorted = self.heap.into_sorted_vec().into_iter();
        sorted
            .map(|Reverse((count, Reverse(name)))| Cardinality { count, name })
            .collect()
    }
}

/// Returns a tenant's statistics, with at most `limit` entries per list. With `is_active_only`, series and labels
/// are counted only for active series.
pub(crate) fn stats(core: &Core, tenant: &Tenant, limit: usize, is_active_only: bool) -> HeadStats {
    let mut stats = HeadStats::default();
    let Some(id) = core.head.index.read().tenant_id(tenant) else {
        return stats;
    };
    let slots = core.head.index.read().tenants()[id as usize].postings.all().clone();
    let is_active = |shard: &Shard, row: usize| shard.hot[row].marks & MARK_INACTIVE == 0;
    let active = is_active_only.then(|| core.head.filter(&slots, is_active));
    stats.series = active.as_ref().unwrap_or(&slots).len();
    let among = active.filter(|active| active.len() < slots.len());
    count_labels(&core.head, (id as usize, among.as_ref()), limit, &mut stats);
    let shards = core.head.shards();
    let mut slots = slots.iter().peekable();
    while let Some(&first) = slots.peek() {
        let number = shard_of(first);
        let Some(shard) = shards.get(number) else { break };
        let shard = shard.lock();
        while let Some(slot) = slots.next_if(|&slot| shard_of(slot) == number) {
            let Some((chunks, time)) = shard.extent(row_of(slot)) else {
                continue;
            };
            stats.chunks += chunks;
            if let Some((min, max)) = time {
                let (low, high) = stats.time.unwrap_or((min, max));
                stats.time = Some((low.min(min), high.max(max)));
            }
        }
    }
    stats
}

/// Counts the labels of a tenant's series, or only of those `among` the given slots.
fn count_labels(head: &Head, (tenant, among): (usize, Option<&RoaringBitmap>), limit: usize, stats: &mut HeadStats) {
    let names = Vec::from_iter(head.index.read().tenants()[tenant].postings.names());
    let (mut metrics, mut values) = (Top::new(limit), Top::new(limit));
    let (mut bytes, mut pairs) = (Top::new(limit), Top::new(limit));
    for (name, _) in names {
        let (text, all) = {
            let index = head.index.read();
            let all = Vec::from_iter(index.tenants()[tenant].postings.values(name));
            (index.text(name).to_owned(), all)
        };
        let (mut size, mut count) = (0, 0);
        for step in all.chunks(STEP) {
            let index = head.index.read();
            let postings = &index.tenants()[tenant].postings;
            let counted = step
                .iter()
                .map(|(value, _)| (*value, postings.count((name, *value), among)));
            for (value, series) in counted.filter(|(_, series)| *series > 0) {
                count += 1;
                let value = index.text(value);
                // Counted as Prometheus does: name, value and two bytes per series.
                size += series * (text.len() + value.len() + 2) as u64;
                pairs.offer(series, || format!("{text}={value}"));
                if text == METRIC_NAME {
                    metrics.offer(series, || value.to_owned());
                }
            }
        }
        if count > 0 {
            values.offer(count, || text.clone());
            bytes.offer(size, || text.clone());
            stats.label_pairs += count;
        }
    }
    stats.series_by_metric = metrics.finish();
    stats.values_by_label = values.finish();
    stats.bytes_by_label = bytes.finish();
    stats.series_by_pair = pairs.finish();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_list_sorts_by_count_then_by_name() {
        let mut top = Top::new(3);
        for (count, name) in [(1, "a"), (5, "c"), (5, "b"), (2, "d"), (5, "e"), (0, "f")] {
            top.offer(count, || name.to_owned());
        }
        let names: Vec<_> = top
            .finish()
            .into_iter()
            .map(|found| (found.count, found.name))
            .collect();
        assert_eq!(names, [(5, "b".into()), (5, "c".into()), (5, "e".into())]);
        let mut none = Top::new(0);
        none.offer(1, || "x".into());
        assert!(none.finish().is_empty());
    }
}
