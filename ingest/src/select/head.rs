//! Reads the head's series and their samples, batch by batch.
//!
//! The index is locked for one batch of series at a time, and each shard for a few series at a time. A query that needs
//! only the newest samples is served from the hot state, without touching any chunk.

mod inventory;

pub(super) use inventory::HeadInventory;

use super::BATCH_SERIES;
use crate::{
    head::{
        lookup::{Found, Selection},
        projection::Projection,
        shard::{PREFETCH_SERIES, Shard, row_of, shard_of},
    },
    lock::Mutex,
    state::{Core, local_blocks::Pin},
};
use bytes::Bytes;
use model::{
    cpu::yield_if_due,
    identity::Identity,
    label::sort_by_labels,
    quota::Hold,
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError, SelectRequest, Series},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{collections::VecDeque, sync::Arc};
use storage::chunk::{ChunkSamples, Chunks, encode_floats};
use tokio::task::yield_now;

/// The name of this source in error messages.
const ORIGIN: &str = "head";

/// Estimated bytes per series that waits to be sorted, excluding the text of its labels. Its entry counts twice because
/// the queue may be half empty.
const FOUND_BYTES: usize = 2 * size_of::<Found>() + 48;

fn bytes_of<'f>(found: impl IntoIterator<Item = &'f Found>) -> usize {
    let bytes = |found: &Found| FOUND_BYTES + found.labels.text_len() + 4 * found.labels.len();
    found.into_iter().map(bytes).sum()
}

/// Removes the series that ended before `start`, which is much cheaper than resolving their labels first.
fn drop_ended(core: &Core, slots: &mut Vec<u32>, start: Timestamp) {
    /// How many series are checked while their shard is locked.
    const STEP: usize = 1024;
    let (mut kept, mut next) = (0, 0);
    while let Some(&first) = slots.get(next) {
        let step = &slots[next..slots.len().min(next + STEP)];
        let end = next + step.partition_point(|slot| shard_of(*slot) == shard_of(first));
        yield_if_due();
        if let Some(shard) = core.head.shard(first) {
            let shard = shard.lock_fair();
            for index in next..end {
                slots[kept] = slots[index];
                kept += usize::from(!shard.ends_before(row_of(slots[index]), start));
            }
        }
        next = end;
    }
    slots.truncate(kept);
}

/// The matching series of the head, resolved incrementally so that the index is never locked for long.
struct HeadScan {
    core: Arc<Core>,
    selection: Selection,
    candidates: std::vec::IntoIter<u32>,
    projection: Projection,
    /// The memory reservation for `candidates`.
    hold: Hold,
}

impl HeadScan {
    /// Returns up to `most` further series; none at the end.
    fn next(&mut self, most: usize) -> Vec<Found> {
        loop {
            let rest = self.candidates.as_slice();
            if rest.is_empty() {
                return Vec::new();
            }
            let count = rest.len().min(most);
            yield_if_due();
            let found = self
                .selection
                .resolve(&self.core.head, &rest[..count], &mut self.projection);
            self.candidates.nth(count - 1);
            if !found.is_empty() {
                return found;
            }
        }
    }
}

/// The time range and the kind of data that the request needs from each series.
#[derive(Clone)]
struct Wanted {
    range: TimeRange,
    labels_only: bool,
    newest_only: bool,
    /// Whether series without samples in the range are returned too.
    has_empty: bool,
    origin: Arc<str>,
}

/// A stream of the head's series with their samples.
pub(super) struct HeadSeries {
    core: Arc<Core>,
    scan: HeadScan,
    wanted: Wanted,
    /// All series in label order for a sorted read; otherwise the scan's latest batch.
    found: VecDeque<Found>,
    /// The memory reservation for `found` in a sorted read.
    sorting: Hold,
    /// The next series to return.
    pub(super) ready: VecDeque<Series>,
    /// The identities of the series in `ready`, if requested.
    identities: Vec<Identity>,
    /// Keeps the head from dropping newly cut samples until this query has copied its samples.
    pin: Arc<Pin>,
}

impl HeadSeries {
    /// Selects a tenant's matching series, in label order if `sorted`.
    pub(super) async fn new(
        core: &Arc<Core>,
        tenant: &Tenant,
        request: &SelectRequest,
        pin: &Arc<Pin>,
        sorted: bool,
    ) -> Result<Self, SelectError> {
        let names = request.hints.labels.clone().filter(|_| !sorted);
        let mut series = Self::with_projection(core, tenant, request, pin, Projection::new(names)).await?;
        if sorted {
            loop {
                let more = series.scan.next(series.wanted.batch_size());
                if more.is_empty() {
                    break;
                }
                series.sorting.grow(bytes_of(&more))?;
                series.found.extend(more);
                series.keep_first(request.limit);
                yield_now().await;
            }
            series.sort();
        }
        Ok(series)
    }

    fn sort(&mut self) {
        sort_by_labels(self.found.make_contiguous(), |found| &found.labels);
    }

    /// Periodically drops the series beyond the query's `limit`, so that at most about twice that many are held.
    fn keep_first(&mut self, limit: usize) {
        if limit == 0 || self.found.len() < limit.saturating_mul(2).saturating_add(BATCH_SERIES) {
            return;
        }
        // Series without samples in the range will not be returned, so they must not count towards the limit.
        let (core, range) = (&self.core, self.wanted.range);
        let has_samples = |found: &Found| {
            let (row, shard) = (row_of(found.slot), core.head.shard(found.slot));
            shard.is_some_and(|shard| {
                let shard = shard.lock_fair();
                shard.series(row, found.number).is_some() && shard.has_samples(row, range)
            })
        };
        self.found.retain(has_samples);
        self.sort();
        self.found.truncate(limit);
        self.sorting.shrink(self.sorting.bytes() - bytes_of(&self.found));
    }

    /// Selects a tenant's matching series, unordered, with identities computed with `key`.
    pub(super) async fn identified(
        core: &Arc<Core>,
        tenant: &Tenant,
        request: &SelectRequest,
        pin: &Arc<Pin>,
        key: u64,
    ) -> Result<Self, SelectError> {
        let projection = Projection::new(request.hints.labels.clone()).identifying(Some(key));
        Self::with_projection(core, tenant, request, pin, projection).await
    }

    async fn with_projection(
        core: &Arc<Core>,
        tenant: &Tenant,
        request: &SelectRequest,
        pin: &Arc<Pin>,
        projection: Projection,
    ) -> Result<Self, SelectError> {
        // The empty block id stands for the head.
        let mut selection = match request.includes_block("") {
            true => core.head.search_bounded(tenant, &request.matchers).await?,
            false => Selection::default(),
        };
        if request.is_active_only() {
            selection.keep_active(&core.head);
        }
        let hold = Hold::of(selection.len() * size_of::<u32>())?;
        let mut candidates = selection.candidates();
        let has_label = |name: &String| {
            let index = core.head.index.read();
            (index.postings(tenant).zip(index.symbol(name))).is_some_and(|(all, name)| all.value_count(name) > 0)
        };
        let (range, newest_only) = match &request.margin {
            Some(margin) if !margin.labels.is_empty() && !margin.labels.iter().any(has_label) => {
                (request.needed(), margin.newest_only)
            }
            _ => (request.range, request.hints.newest_only),
        };
        if !request.is_active_only() {
            drop_ended(core, &mut candidates, range.min);
        }
        Ok(Self {
            core: Arc::clone(core),
            scan: HeadScan {
                core: Arc::clone(core),
                candidates: candidates.into_iter(),
                selection,
                projection,
                hold,
            },
            wanted: Wanted {
                range,
                labels_only: request.labels_only,
                newest_only,
                has_empty: request.is_active_only(),
                origin: ORIGIN.into(),
            },
            found: VecDeque::new(),
            sorting: Hold::current(),
            ready: VecDeque::new(),
            identities: Vec::new(),
            pin: Arc::clone(pin),
        })
    }

    /// Moves the next `count` candidates to a stream of their own, without identities. Returns `None` if there are
    /// none, or if resolved series must come first.
    pub(super) fn split_off(&mut self, count: usize) -> Option<Self> {
        if self.scan.candidates.len() == 0 || !self.found.is_empty() || !self.ready.is_empty() {
            return None;
        }
        let candidates = Vec::from_iter(self.scan.candidates.by_ref().take(count));
        Some(self.with_scan(HeadScan {
            core: self.core.clone(),
            selection: self.scan.selection.without_slots(),
            candidates: candidates.into_iter(),
            projection: self.scan.projection.without_identities(),
            hold: Hold::default(),
        }))
    }

    /// Returns a stream for the same request that reads the series of `scan`.
    fn with_scan(&self, scan: HeadScan) -> Self {
        Self {
            core: self.core.clone(),
            scan,
            wanted: self.wanted.clone(),
            found: VecDeque::new(),
            sorting: Hold::default(),
            ready: VecDeque::new(),
            identities: Vec::new(),
            pin: self.pin.clone(),
        }
    }

    /// Returns an upper bound on the number of remaining series.
    pub(super) fn series_max(&self) -> usize {
        self.scan.candidates.len() + self.found.len()
    }

    /// Takes the next batch of series with their identities; empty at the end.
    pub(super) fn take_identified(&mut self) -> impl Iterator<Item = (Identity, Series)> + use<> {
        self.fill();
        let ready = std::mem::take(&mut self.ready);
        std::mem::take(&mut self.identities).into_iter().zip(ready)
    }

    /// Takes the next batch of series; empty at the end.
    pub(super) fn take(&mut self) -> VecDeque<Series> {
        self.fill();
        std::mem::take(&mut self.ready)
    }

    /// Refills `ready` if it is empty and series remain.
    pub(super) fn fill(&mut self) {
        while self.ready.is_empty() {
            if self.found.is_empty() {
                self.found = self.scan.next(self.wanted.batch_size()).into();
            }
            if self.found.is_empty() {
                return;
            }
            let count = self.found.len().min(self.wanted.batch_size());
            if self.sorting.bytes() > 0 {
                // Release the memory of the labels only, because the queue keeps its capacity.
                self.sorting
                    .shrink(bytes_of(self.found.range(..count)) - count * size_of::<Found>());
            }
            let mut ready = VecDeque::with_capacity(count);
            self.identities.clear();
            let mut batch = self.found.drain(..count).peekable();
            while let Some(first) = batch.peek() {
                let (number, shard) = (shard_of(first.slot), self.core.head.shard(first.slot));
                let run = std::iter::from_fn(|| batch.next_if(|found| shard_of(found.slot) == number));
                let Some(shard) = shard else {
                    run.for_each(drop);
                    continue;
                };
                self.wanted.visit(&shard, run, |identity, series| {
                    ready.push_back(series);
                    self.identities.push(identity);
                });
            }
            drop(batch);
            self.ready = ready;
        }
    }
}

impl Wanted {
    /// Returns the batch size. It is larger when no chunks are copied, so that batches take about the same time.
    fn batch_size(&self) -> usize {
        match self.labels_only || self.newest_only {
            true => 4 * BATCH_SERIES,
            false => BATCH_SERIES,
        }
    }

    /// Passes the series of one shard that have samples to `take`. Releases the lock every few series to let commits
    /// in.
    fn visit(
        &self,
        shard: &Mutex<Shard>,
        mut found: impl Iterator<Item = Found>,
        mut take: impl FnMut(Identity, Series),
    ) {
        let (mut group, mut scratch) = (Vec::with_capacity(PREFETCH_SERIES), Vec::new());
        loop {
            group.extend(found.by_ref().take(PREFETCH_SERIES));
            if group.is_empty() {
                return;
            }
            yield_if_due();
            let shard = shard.lock_fair();
            group.retain(|found: &Found| shard.series(row_of(found.slot), found.number).is_some());
            let ranges = self.prefetch_ranges(&shard, &group);
            let open = copy_open(&shard, &group, &ranges, &mut scratch);
            for ((found, range), open) in group.drain(..).zip(&ranges).zip(open) {
                if let Some(samples) = self.samples(&shard, row_of(found.slot), *range, open) {
                    take(
                        found.identity,
                        Series {
                            labels: found.labels,
                            samples,
                        },
                    );
                }
            }
        }
    }

    /// Returns the time range of the chunks needed from each series, if any, and prefetches them: first all chunk
    /// lists, then the chunks, so that the cache misses overlap.
    fn prefetch_ranges(&self, shard: &Shard, group: &[Found]) -> [Option<TimeRange>; PREFETCH_SERIES] {
        let mut ranges = [None; PREFETCH_SERIES];
        let rows = group.iter().map(|found| row_of(found.slot));
        for (row, range) in rows.clone().zip(&mut ranges) {
            if !self.labels_only && self.newest(shard, row).is_none() {
                shard.prefetch_in(row, self.range);
                *range = Some(self.range);
            }
        }
        let has_spilled = shard.has_spilled();
        for (row, range) in rows.zip(&mut ranges) {
            let Some(range) = range else { continue };
            if self.newest_only {
                *range = shard.newest_part(row, *range);
            }
            if has_spilled {
                shard.prefetch_spilled(row, *range);
            }
        }
        ranges
    }

    /// Returns the series' newest float, if the request needs only that.
    fn newest(&self, shard: &Shard, row: usize) -> Option<(Timestamp, f64)> {
        shard.newest_float(row, self.range).filter(|_| self.newest_only)
    }

    /// Returns a series' samples: its chunks in `needed`, where `open` holds the bytes of the open one. Returns `None`
    /// if it has no samples in the range.
    fn samples(&self, shard: &Shard, row: usize, needed: Option<TimeRange>, open: Bytes) -> Option<Box<dyn Samples>> {
        if let Some((at, value)) = self.newest(shard, row) {
            return Some(Box::new(Newest { at, value }));
        }
        let mut chunks = Chunks::new();
        if let Some(needed) = needed {
            shard.copy_chunks(row, needed, open, &mut chunks);
        }
        if chunks.is_empty() {
            return (self.has_empty || shard.has_samples(row, self.range)).then(ChunkSamples::none);
        }
        Some(Box::new(ChunkSamples::new(chunks, Arc::clone(&self.origin))))
    }
}

/// Copies the open chunks that overlap each series' range into one shared allocation, by way of `scratch`.
fn copy_open(
    shard: &Shard,
    group: &[Found],
    ranges: &[Option<TimeRange>],
    scratch: &mut Vec<u8>,
) -> impl Iterator<Item = Bytes> + use<> {
    scratch.clear();
    let mut ends = [0; PREFETCH_SERIES];
    for ((found, range), end) in group.iter().zip(ranges).zip(&mut ends) {
        if let Some(range) = range {
            shard.copy_open_in(row_of(found.slot), *range, scratch);
        }
        *end = scratch.len();
    }
    let (all, mut begin) = (Bytes::copy_from_slice(scratch), 0);
    let slice = move |end| all.slice(std::mem::replace(&mut begin, end)..end);
    ends.into_iter().take(group.len()).map(slice)
}

/// The newest sample of a series, as its only sample.
struct Newest {
    at: Timestamp,
    value: f64,
}

impl Samples for Newest {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        if range.contains(self.at) {
            buffer.push_float(self.at, self.value);
        }
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Ok(vec![encode_floats(&[self.at], &[self.value])])
    }

    fn lone_float(&self) -> Option<(Timestamp, f64)> {
        Some((self.at, self.value))
    }
}
