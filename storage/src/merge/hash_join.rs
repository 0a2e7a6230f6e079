//! Joins the series of several sources by identity hash, even if they return only some of their labels.
//!
//! All sources but one are loaded into a table, and the last is streamed and looked up in it. Unmatched entries follow
//! at the end. The order is deterministic.

use super::{MergedSamples, OnFailure};
use futures::future::BoxFuture;
use hashbrown::HashTable;
use model::{
    error::Warning,
    identity::Identity,
    label::Labels,
    select::{
        Account, IdentifiedBatch, IdentifiedSet, Listing, Samples, SelectError, SelectRequest, Series, SeriesListing,
        SeriesSet,
    },
};
use std::sync::Arc;
use tokio::task::yield_now;

/// Above this many series in the table, callers should use the sorted merge if they can, since it needs less memory.
const JOINED_SERIES_MAX: usize = 1 << 19;

/// The batch size for the series that are left in the table after the last source has ended.
const BATCH_SERIES: usize = 256;

/// The joined series of several sources, each returned once. It yields before each batch, because it may share a
/// thread with writes.
pub struct HashJoin<F> {
    /// The sources in order of preference, each with the number by which `on_failure` knows it.
    inputs: Vec<(usize, Box<dyn IdentifiedSet>)>,
    /// The number of inputs that have ended.
    ended: usize,
    table: JoinTable,
    on_failure: F,
    /// The number of further series that the request's limit allows.
    left: usize,
    is_limited: bool,
}

impl<F: OnFailure> HashJoin<F> {
    /// Joins `inputs`, which must have been selected without the limit of `request`. An input that fails contributes
    /// the series that it has returned.
    pub fn new(inputs: Vec<(usize, Box<dyn IdentifiedSet>)>, request: &SelectRequest, on_failure: F) -> Self {
        Self {
            inputs,
            ended: 0,
            table: JoinTable::counted(request.account.clone()),
            on_failure,
            left: if request.limit == 0 { usize::MAX } else { request.limit },
            is_limited: request.limit > 0,
        }
    }

    /// Returns whether the table will have at most half a million series.
    pub fn fits(&self) -> bool {
        let held = self.inputs.iter().rev().skip(1).map(|(_, set)| set.series_max());
        held.fold(0, usize::saturating_add) <= JOINED_SERIES_MAX
    }

    async fn join_next(&mut self) -> Result<IdentifiedBatch, SelectError> {
        loop {
            yield_now().await;
            let is_last = self.ended + 1 == self.inputs.len();
            let Some((input, set)) = self.inputs.get_mut(self.ended) else {
                let left = std::iter::from_fn(|| self.table.take_left()).take(BATCH_SERIES);
                return Ok(left.map(|(identity, parts)| (identity, parts.into_series())).collect());
            };
            match set.next().await {
                Some(Ok(batch)) if is_last && self.table.is_empty() => return Ok(batch),
                Some(Ok(batch)) if is_last => {
                    let complete = |(identity, series)| (identity, self.table.complete(identity, series));
                    return Ok(batch.into_iter().map(complete).collect());
                }
                Some(Ok(batch)) => {
                    hold(self.table.account.as_ref(), &batch)?;
                    (batch.into_iter()).for_each(|(identity, series)| self.table.add(identity, series));
                }
                Some(Err(error)) => {
                    self.ended += 1;
                    self.on_failure.failed(*input, error)?;
                }
                None => self.ended += 1,
            }
        }
    }

    async fn next_batch(&mut self) -> Option<Result<IdentifiedBatch, SelectError>> {
        if self.left == 0 {
            return None;
        }
        // An error ends the stream.
        let left = std::mem::take(&mut self.left);
        let batch = self.join_next().await.map(|mut batch| {
            batch.truncate(left);
            self.left = left - batch.len();
            (!batch.is_empty()).then_some(batch)
        });
        batch.transpose()
    }
}

fn sorted_once<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort();
    items.dedup();
    items
}

impl<F: OnFailure> IdentifiedSet for HashJoin<F> {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(self.next_batch())
    }

    fn series_max(&self) -> usize {
        let coming = self.inputs[self.ended..].iter().map(|(_, set)| set.series_max());
        coming.fold(self.table.len(), usize::saturating_add).min(self.left)
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        let inputs = self.inputs.iter_mut().filter(|_| !self.is_limited);
        inputs.flat_map(|(_, set)| set.inventories(listing)).collect()
    }

    fn warnings(&self) -> Vec<Warning> {
        let of_inputs = self.inputs.iter().flat_map(|(_, set)| set.warnings());
        sorted_once(of_inputs.chain(self.on_failure.warnings()))
    }

    fn blocks(&self) -> Vec<String> {
        sorted_once(self.inputs.iter().flat_map(|(_, set)| set.blocks()))
    }
}

impl<F: OnFailure> SeriesSet for HashJoin<F> {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async {
            let batch = self.next_batch().await?;
            Some(batch.map(|batch| batch.into_iter().map(|(_, series)| series).collect()))
        })
    }

    fn series_max(&self) -> usize {
        IdentifiedSet::series_max(self)
    }

    fn warnings(&self) -> Vec<Warning> {
        IdentifiedSet::warnings(self)
    }

    fn blocks(&self) -> Vec<String> {
        IdentifiedSet::blocks(self)
    }
}

/// The hash table of the join: the parts of each series, keyed by identity.
#[derive(Default)]
struct JoinTable {
    slots: HashTable<u32>,
    /// Entries in insertion order. An entry's series is `None` once taken.
    entries: Vec<Entry>,
    /// All entries before this index have been taken.
    taken: usize,
    account: Option<Arc<dyn Account>>,
    /// Bytes charged for the parts still in the table.
    held: usize,
}

/// Memory used by one source's part of a series, excluding its labels and chunks: its table entry, its hash slot and
/// its boxed samples.
const PART_BYTES: usize = size_of::<Entry>() + 8 + 64;

fn part_bytes(series: &Series) -> usize {
    PART_BYTES + series.labels.text_len() + series.samples.held_bytes()
}

/// Charges `account` for a batch of series before they are added to a table. Batching avoids a charge per series.
fn hold(account: Option<&Arc<dyn Account>>, series: &[(Identity, Series)]) -> Result<(), SelectError> {
    match account {
        Some(account) => account.hold(series.iter().map(|(_, series)| part_bytes(series)).sum()),
        None => Ok(()),
    }
}

struct Entry {
    identity: Identity,
    series: Option<SeriesParts>,
}

/// A series with all of its parts, in the order in which they were added.
struct SeriesParts {
    /// The labels of the first part.
    labels: Labels,
    first: Box<dyn Samples>,
    /// The series' samples from sources after the first. Most series have only one source, and an empty vector does not
    /// allocate.
    more: Vec<Box<dyn Samples>>,
    /// Bytes charged for all parts.
    bytes: usize,
}

impl SeriesParts {
    fn into_series(self) -> Series {
        let Self {
            labels, first, more, ..
        } = self;
        let samples = if more.is_empty() {
            first
        } else {
            MergedSamples::join(std::iter::once(first).chain(more).collect())
        };
        Series { labels, samples }
    }

    /// Returns the parts in insertion order.
    fn into_parts(self) -> Vec<Box<dyn Samples>> {
        std::iter::once(self.first).chain(self.more).collect()
    }
}

impl JoinTable {
    /// Creates an empty table for series that [`hold`] charged to `account`. Each charge is released when its series
    /// leaves the table.
    fn counted(account: Option<Arc<dyn Account>>) -> Self {
        let mut table = Self::default();
        table.account = account;
        table
    }

    fn release(&mut self, bytes: usize) {
        self.held -= bytes;
        if let Some(account) = &self.account {
            account.release(bytes);
        }
    }

    /// Whether nothing was added.
    fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// How many series were added.
    fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds a part of a series.
    fn add(&mut self, identity: Identity, series: Series) {
        let bytes = part_bytes(&series);
        self.held += bytes;
        let entries = &mut self.entries;
        let same = |&index: &u32| entries[index as usize].identity == identity;
        if let Some(&index) = self.slots.find(identity.low, same)
            && let Some(known) = &mut entries[index as usize].series
        {
            known.more.push(series.samples);
            known.bytes += bytes;
            return;
        }
        let index = entries.len() as u32;
        entries.push(Entry {
            identity,
            series: Some(SeriesParts {
                labels: series.labels,
                first: series.samples,
                more: Vec::new(),
                bytes,
            }),
        });
        let hash = |&index: &u32| entries[index as usize].identity.low;
        self.slots.insert_unique(identity.low, index, hash);
    }

    /// Takes the parts of a series, if there are any.
    fn take(&mut self, identity: Identity) -> Option<SeriesParts> {
        let entries = &mut self.entries;
        let same = |&index: &u32| entries[index as usize].identity == identity;
        let index = *self.slots.find(identity.low, same)?;
        let found = entries[index as usize].series.take()?;
        self.release(found.bytes);
        Some(found)
    }

    /// Removes the table's parts of `identity` and merges them with `series`, the table's parts first.
    fn complete(&mut self, identity: Identity, series: Series) -> Series {
        let Some(found) = self.take(identity) else {
            return series;
        };
        let mut parts = found.into_parts();
        parts.push(series.samples);
        Series {
            labels: series.labels,
            samples: MergedSamples::join(parts),
        }
    }

    /// Removes and returns the next remaining series, in insertion order.
    fn take_left(&mut self) -> Option<(Identity, SeriesParts)> {
        loop {
            let entry = self.entries.get_mut(self.taken)?;
            self.taken += 1;
            if let Some(series) = entry.series.take() {
                let identity = entry.identity;
                self.release(series.bytes);
                return Some((identity, series));
            }
        }
    }
}

impl Drop for JoinTable {
    fn drop(&mut self) {
        self.release(self.held);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::{ChunkSamples, encode_floats};
    use model::{sample::SampleBuffer, time::TimeRange};
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn part(pod: &str, at: i64) -> (Identity, Series) {
        let labels = Labels::new([("pod", pod)]).unwrap();
        let samples = Box::new(ChunkSamples::new(vec![encode_floats(&[at], &[1.0])], "test".into()));
        let series = Series {
            // All series have the same labels, so only the identity distinguishes them.
            labels: Labels::empty(),
            samples,
        };
        (Identity::of(&labels, 3), series)
    }

    fn times(parts: Vec<Box<dyn Samples>>) -> Vec<i64> {
        let mut buffer = SampleBuffer::default();
        for part in parts {
            part.read(TimeRange::ALL, &mut buffer).unwrap();
        }
        buffer.timestamps
    }

    #[test]
    fn join_table_groups_parts_by_identity_and_drains_leftovers_in_insertion_order() {
        let mut table = JoinTable::default();
        assert!(table.is_empty());
        for (pod, at) in [("b", 1), ("a", 1), ("c", 1), ("a", 2), ("b", 2), ("d", 2)] {
            let (identity, series) = part(pod, at);
            table.add(identity, series);
        }
        let identity = |pod| part(pod, 0).0;
        assert_eq!(
            table.take(identity("a")).map(|found| times(found.into_parts())),
            Some(vec![1, 2])
        );
        assert!(table.take(identity("a")).is_none() && table.take(identity("e")).is_none());
        let left = std::iter::from_fn(|| table.take_left());
        let left: Vec<_> = left
            .map(|(identity, found)| (identity, times(found.into_parts())))
            .collect();
        assert_eq!(
            left,
            [
                (identity("b"), vec![1, 2]),
                (identity("c"), vec![1]),
                (identity("d"), vec![2])
            ]
        );
    }

    #[derive(Debug, Default)]
    struct Counted(AtomicUsize);

    impl Account for Counted {
        fn hold(&self, bytes: usize) -> Result<(), SelectError> {
            match self.0.fetch_add(bytes, Ordering::Relaxed) + bytes {
                0..=2_000 => Ok(()),
                held => Err(SelectError::limit(format!("{held} bytes"))),
            }
        }

        fn release(&self, bytes: usize) {
            self.0.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    #[test]
    fn memory_is_charged_until_a_series_leaves_the_table() {
        let counted = Arc::new(Counted::default());
        let account: Option<Arc<dyn Account>> = Some(counted.clone());
        let held = || counted.0.load(Ordering::Relaxed);
        let mut table = JoinTable::counted(account.clone());
        for batch in [vec![part("a", 1), part("b", 1)], vec![part("a", 2)], vec![part("c", 1)]] {
            hold(account.as_ref(), &batch).unwrap();
            batch
                .into_iter()
                .for_each(|(identity, series)| table.add(identity, series));
        }
        let all = held();
        assert!(all > 4 * PART_BYTES, "{all}");
        assert!(table.take(part("a", 0).0).is_some());
        assert_eq!(held(), all / 2, "both parts of it");
        assert!(table.take_left().is_some());
        assert_eq!(held(), all / 4);
        drop(table);
        assert_eq!(held(), 0, "what was not taken");
        let many: Vec<_> = (0..100).map(|at| part("a", at)).collect();
        assert!(matches!(hold(account.as_ref(), &many), Err(SelectError::Limit(_))));
    }
}
