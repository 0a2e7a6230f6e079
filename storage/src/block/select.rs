//! Queries over one block. External labels are not added here.

mod inventory;

use super::{Block, Tombstones, open::Inner};
use crate::{
    chunk::{decode_run, encode_samples},
    index::{ChunkRef, FoundSeries, IndexError, Matching, Scan, overlapping},
    warnings::{A_CHUNK, Gaps},
};
use futures::{executor::block_on, future::BoxFuture};
use inventory::BlockInventory;
use model::{
    error::Warning,
    identity::Identity,
    matcher::{Matcher, Pace},
    quota::Hold,
    sample::SampleBuffer,
    select::{
        Chunk, IdentifiedBatch, IdentifiedSet, LabelList, Listing, Samples, Select, SelectError, SelectRequest, Series,
        SeriesListing, SeriesSet,
    },
    time::TimeRange,
};
use std::{collections::BTreeSet, future::ready, sync::Arc};

/// Estimated memory of a series in a batch.
const SERIES_BYTES: usize = 256;

/// Maximum number of series per batch.
const BATCH_SERIES: usize = 1024;

impl Select for Block {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(async move { Ok(Box::new(BlockSet::new(self, &request, None).await?) as Box<dyn SeriesSet>) })
    }

    fn select_identified(
        &self,
        request: &SelectRequest,
        key: u64,
    ) -> Option<BoxFuture<'_, Result<Box<dyn IdentifiedSet>, SelectError>>> {
        let request = request.clone();
        Some(Box::pin(async move {
            Ok(Box::new(BlockSet::new(self, &request, Some(key)).await?) as Box<dyn IdentifiedSet>)
        }))
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async move { self.labels(None, &matchers, range, limit).await })
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async move { self.labels(Some(&name), &matchers, range, limit).await })
    }
}

impl Block {
    /// Visits the series that are not wholly deleted, in order, on the calling thread.
    pub fn each_series<E: From<SelectError>>(
        &self,
        labels_only: bool,
        mut visit: impl FnMut(&Series) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut request = SelectRequest::new(Vec::new(), TimeRange::ALL);
        request.labels_only = labels_only;
        let mut set = block_on(self.select(request))?;
        while let Some(batch) = block_on(set.next()) {
            batch?.iter().try_for_each(&mut visit)?;
        }
        Ok(())
    }

    /// Returns the label names and values of the series that are not wholly deleted.
    pub fn symbols_in_use(&self) -> Result<BTreeSet<String>, SelectError> {
        let mut symbols = BTreeSet::new();
        self.each_series::<SelectError>(true, |series| {
            for text in series.labels.iter().flat_map(|(name, value)| [name, value]) {
                if !symbols.contains(text) {
                    symbols.insert(text.to_owned());
                }
            }
            Ok(())
        })?;
        Ok(symbols)
    }

    /// The series with tombstones that have no sample left in `range`, ascending.
    fn deleted_series(&self, range: TimeRange) -> Result<Vec<u32>, IndexError> {
        let tombstones = self.inner.tombstones();
        let mut deleted: Vec<u32> = tombstones.series().collect();
        let (ids, rest) = (deleted.clone(), Vec::new());
        let mut scan = Scan::over(Matching { ids, rest }, range, false);
        let mut alive = Vec::new();
        while scan.series_max() > 0 {
            for found in scan.next_batch(&self.inner.index, BATCH_SERIES)? {
                let is_gone = |chunk: &ChunkRef| tombstones.cover(found.id, chunk.range().intersect(range));
                alive.extend((!found.chunks.iter().all(is_gone)).then_some(found.id));
            }
        }
        deleted.retain(|id| alive.binary_search(id).is_err());
        Ok(deleted)
    }

    /// Lists the values of the label `name`, or without one the label names.
    async fn labels(
        &self,
        name: Option<&str>,
        matchers: &[Matcher],
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
        if !self.inner.meta.range().overlaps(range) {
            return Ok(LabelList::default());
        }
        let corrupt = |error| self.inner.corrupt(error);
        let deleted = self.deleted_series(range).map_err(corrupt)?;
        let mut pace = Pace::bounded();
        let index = &self.inner.index;
        let items = match name {
            None => index.names_except(matchers, &deleted, &mut pace).await,
            Some(name) => index.values_except(name, matchers, &deleted, &mut pace).await,
        };
        pace.check()?;
        label_list(items.map_err(corrupt)?, limit)
    }
}

/// Copies up to `limit` items (0 for all) into a list. Fails if the copies would exceed the current query's memory
/// quota. They are charged only during this call, so the caller must charge what it keeps.
fn label_list(mut items: Vec<&str>, limit: usize) -> Result<LabelList, SelectError> {
    if limit > 0 {
        items.truncate(limit);
    }
    let _copies = Hold::of(items.iter().map(|item| item.len() + 3 * size_of::<String>()).sum())?;
    Ok(Vec::from_iter(items.into_iter().map(str::to_owned)).into())
}

impl Inner {
    fn corrupt(&self, error: impl std::fmt::Display) -> SelectError {
        self.mark_damaged(&error);
        select_error(&self.meta.ulid.to_string(), error)
    }

    fn load(&self, reference: &ChunkRef) -> Result<Chunk, SelectError> {
        let frame = self.chunk(reference).map_err(|error| {
            let (segment, offset) = (reference.segment() + 1, reference.offset());
            self.corrupt(format_args!("chunk at {offset} of segment {segment}: {error}"))
        })?;
        Ok(Chunk {
            min_time: reference.min_time,
            max_time: reference.max_time,
            encoding: frame.encoding,
            data: frame.data,
        })
    }
}

/// Builds the query error for a corrupt block.
pub(crate) fn select_error(block: &str, error: impl std::fmt::Display) -> SelectError {
    SelectError::corrupt(format!("block {block}: {error}"))
}

/// The matching series of a block, found batch by batch.
struct BlockSet {
    block: Arc<Inner>,
    /// The index scan; `None` once it has finished or failed.
    scan: Option<Scan>,
    /// Number of series that the limit still allows.
    left: usize,
    range: TimeRange,
    labels_only: bool,
    tombstones: Arc<Tombstones>,
    /// Records skipped corrupt data. `None` if corruption fails the query.
    gaps: Option<Gaps>,
    _hold: Hold,
}

impl BlockSet {
    async fn new(handle: &Block, request: &SelectRequest, key: Option<u64>) -> Result<Self, SelectError> {
        let block = Arc::clone(&handle.inner);
        let &SelectRequest { range, labels_only, .. } = request;
        let left = if request.limit == 0 { usize::MAX } else { request.limit };
        let tombstones = block.tombstones();
        let scan = if block.meta.range().overlaps(range) {
            // If the block has tombstones, even a labels-only query needs the chunks' time ranges, to tell whether a
            // series has samples left.
            let without_chunks = labels_only && tombstones.is_empty();
            let mut pace = Pace::bounded();
            let matching = block.index.evaluate(&request.matchers, true, &mut pace).await;
            pace.check()?;
            let scan = Scan::over(matching.map_err(|error| block.corrupt(error))?, range, without_chunks);
            let shown = request
                .hints
                .labels
                .as_deref()
                .filter(|_| key.is_some() || !request.sorted);
            Some(scan.showing(&block.index, shown).identifying(key).without_next_chunks())
        } else {
            None
        };
        let candidates = scan.as_ref().map_or(0, Scan::series_max);
        // Reserve memory for one batch if the result is sorted, because a merge in label order holds one batch of every
        // block.
        let batch = if request.sorted && key.is_none() {
            BATCH_SERIES
        } else {
            0
        };
        Ok(Self {
            _hold: Hold::of(candidates * size_of::<u32>() + candidates.min(batch) * SERIES_BYTES)?,
            block,
            scan,
            left,
            range,
            labels_only,
            tombstones,
            gaps: handle.tolerates_damage.then(|| Gaps::new(Vec::new())),
        })
    }

    /// Returns whether the series has a chunk whose part within the query range is not fully deleted.
    fn has_any_left(&self, found: &FoundSeries) -> bool {
        let is_gone = |chunk: &ChunkRef| self.tombstones.cover(found.id, chunk.range().intersect(self.range));
        self.tombstones.of(found.id).is_empty() || !found.chunks.iter().all(is_gone)
    }

    fn next_batch(&mut self) -> Option<Result<IdentifiedBatch, SelectError>> {
        loop {
            let (index, block, gaps) = (&self.block.index, &self.block, &self.gaps);
            let mut damaged = |error| match gaps {
                Some(gaps) => {
                    gaps.note("a series", &block.corrupt(error));
                    Ok(())
                }
                None => Err(error),
            };
            let scan = self.scan.as_mut()?;
            let mut found = match scan.next_batch_of(index, index, BATCH_SERIES.min(self.left), &mut damaged) {
                Ok(found) => found,
                Err(error) => {
                    self.scan = None;
                    return Some(Err(self.block.corrupt(error)));
                }
            };
            if found.is_empty() {
                self.scan = None;
                return None;
            }
            found.retain(|found| self.has_any_left(found));
            self.left -= found.len();
            if !found.is_empty() {
                return Some(Ok(found.into_iter().map(|found| self.series(found)).collect()));
            }
        }
    }

    fn gap_warnings(&self) -> Vec<Warning> {
        self.gaps.as_ref().map(Gaps::warnings).unwrap_or_default()
    }

    fn series(&self, mut found: FoundSeries) -> (Identity, Series) {
        if let Some(gaps) = self.gaps.as_ref().filter(|_| !self.labels_only) {
            let is_intact = |chunk: &ChunkRef| matches!(gaps.tolerate(A_CHUNK, self.block.load(chunk)), Ok(Some(_)));
            // Skip deleted chunks first, so that corruption in them causes no warning.
            let is_deleted = |chunk: &ChunkRef| self.tombstones.cover(found.id, chunk.range());
            found.chunks.retain(|chunk| !is_deleted(chunk) && is_intact(chunk));
        }
        let samples = BlockSamples {
            block: Arc::clone(&self.block),
            tombstones: Arc::clone(&self.tombstones),
            id: found.id,
            chunks: if self.labels_only { Vec::new() } else { found.chunks },
        };
        let (labels, samples) = (found.labels, Box::new(samples));
        (found.identity, Series { labels, samples })
    }
}

impl SeriesSet for BlockSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let without_identities = |batch: IdentifiedBatch| batch.into_iter().map(|(_, series)| series).collect();
        Box::pin(ready(self.next_batch().map(|batch| batch.map(without_identities))))
    }

    fn warnings(&self) -> Vec<Warning> {
        self.gap_warnings()
    }
}

impl IdentifiedSet for BlockSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(ready(self.next_batch()))
    }

    fn series_max(&self) -> usize {
        self.scan.as_ref().map_or(0, Scan::series_max)
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        let scan = self.scan.take_if(|_| self.left == usize::MAX);
        Vec::from_iter(scan.map(|scan| Box::new(BlockInventory::new(self, scan, listing)) as _))
    }

    fn warnings(&self) -> Vec<Warning> {
        self.gap_warnings()
    }
}

/// The samples of one series in a block, read lazily from the segments.
struct BlockSamples {
    block: Arc<Inner>,
    tombstones: Arc<Tombstones>,
    id: u32,
    chunks: Vec<ChunkRef>,
}

impl BlockSamples {
    fn load(&self, chunks: &[ChunkRef]) -> Result<Vec<Chunk>, SelectError> {
        chunks.iter().map(|reference| self.block.load(reference)).collect()
    }

    fn decode(&self, chunks: &[Chunk], range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let data = chunks.iter().map(|chunk| (chunk.encoding, &chunk.data[..]));
        let decoded = decode_run(data, range, buffer).map(drop);
        decoded.map_err(|error| self.block.corrupt(format_args!("series {}: {error}", self.id)))
    }
}

impl Samples for BlockSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let chunks = self.load(&self.chunks[overlapping(&self.chunks, range)])?;
        let deleted = self.tombstones.of(self.id);
        if deleted.is_empty() {
            return self.decode(&chunks, range, buffer);
        }
        for kept in outside(range, deleted) {
            self.decode(&chunks, kept, buffer)?;
        }
        Ok(())
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        // A damaged chunk is left out here, and fails the read.
        for chunk in self
            .chunks
            .iter()
            .filter_map(|reference| self.block.load(reference).ok())
        {
            let span = TimeRange::new(chunk.min_time, chunk.max_time);
            visit(span, crate::chunk::decoded_bytes(chunk.encoding, &chunk.data));
        }
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        if !self.chunks.is_sorted_by(|a, b| a.max_time < b.min_time) {
            let mut samples = SampleBuffer::default();
            self.read(TimeRange::ALL, &mut samples)?;
            return Ok(encode_samples(&samples));
        }
        let deleted = self.tombstones.of(self.id);
        let mut chunks = Vec::new();
        for chunk in self.load(&self.chunks)? {
            let span = TimeRange::new(chunk.min_time, chunk.max_time);
            if !deleted.iter().any(|interval| interval.overlaps(span)) {
                chunks.push(chunk);
                continue;
            }
            // Re-encode a chunk that overlaps a tombstone.
            let mut samples = SampleBuffer::default();
            for kept in outside(span, deleted) {
                self.decode(std::slice::from_ref(&chunk), kept, &mut samples)?;
            }
            chunks.extend(encode_samples(&samples));
        }
        Ok(chunks)
    }
}

/// Returns the parts of `range` not covered by `deleted`, which must be sorted.
pub(crate) fn outside(range: TimeRange, deleted: &[TimeRange]) -> Vec<TimeRange> {
    let (mut parts, mut from) = (Vec::new(), range.min);
    for interval in deleted.iter().filter(|interval| interval.overlaps(range)) {
        if interval.min > from {
            parts.push(TimeRange::new(from, interval.min - 1));
        }
        match interval.max.checked_add(1) {
            Some(next) => from = next,
            None => return parts,
        }
    }
    parts.push(TimeRange::new(from, range.max));
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_intervals_are_subtracted_from_a_range() {
        let range = |min, max| TimeRange::new(min, max);
        let deleted = [range(10, 20), range(30, i64::MAX)];
        assert_eq!(outside(range(0, 100), &deleted), [range(0, 9), range(21, 29)]);
        assert_eq!(outside(range(12, 18), &deleted), []);
        assert_eq!(outside(range(15, 25), &deleted), [range(21, 25)]);
        assert_eq!(outside(range(21, 29), &deleted), [range(21, 29)]);
        assert_eq!(outside(TimeRange::ALL, &[]), [TimeRange::ALL]);
    }
}
