//! A cursor over the matching series of one block, in the order of the labels that queries see.
//!
//! The block's index header determines which series match. Their index entries are fetched in batches, called windows.
//! A query holds one window per block, or two if it reads ahead.

use super::{
    Shared,
    ahead::Ahead,
    fetch::streams_for,
    header::Header,
    order::Order,
    remote::{Caching, Entries, RemoteBlock},
};
use crate::{
    block::{add_interval, is_covered},
    index::{ChunkRef, FoundSeries, Matching, Scan, SeriesBytes as _, are_in_order},
    merge::external_labels::with_external,
    warnings::Gaps,
};
use model::{
    label::Labels,
    matcher::{Matcher, Pace},
    quota::Hold,
    select::{SelectError, SelectRequest},
    time::TimeRange,
};
use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
};

/// Minimum number of series whose index entries are fetched from a block at once, so that each request is worthwhile.
const WINDOW_SERIES_MIN: u64 = 16;
const WINDOW_SERIES_MAX: u64 = 65_536;

/// Memory per fetched index entry besides its bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// The part of a series that is in one block.
pub(super) struct Part {
    /// The visible labels, including external ones.
    pub(super) labels: Labels,
    /// Index of the block in the query.
    pub(super) block: usize,
    pub(super) chunks: Vec<ChunkRef>,
    /// The chunk that follows the last of `chunks`; its offset shows where that one ends.
    pub(super) behind: Option<ChunkRef>,
    /// Intervals to remove from the chunks.
    pub(super) deleted: Vec<TimeRange>,
}

/// The numbers of series and chunks found.
pub(super) type Found = (usize, usize);

/// Settings for reading index entries, shared by all blocks of a query.
#[derive(Clone, Copy)]
pub(super) struct Windows {
    /// Target size in bytes of one window, the batch of index entries that is fetched from a block at once.
    pub(super) bytes: u64,
    /// Whether to request the next batch of index entries as soon as the current one arrives.
    pub(super) reads_ahead: bool,
    /// Number of series decoded at a time from a batch of fetched index entries.
    pub(super) step: usize,
    /// The number of candidate series in all blocks.
    pub(super) candidates: usize,
    pub(super) caching: Caching,
}

/// Iterates over the matching series of one block.
pub(super) struct BlockCursor {
    pub(super) block: Arc<RemoteBlock>,
    /// Index of the block in the query.
    number: usize,
    pub(super) index: Arc<Header>,
    /// Candidate series IDs, ascending. The entries before `next` have been fetched.
    ids: Vec<u32>,
    next: usize,
    /// Matchers that must still be checked against each series' labels.
    rest: Vec<Matcher>,
    /// The time ranges to skip in this block, because they are read from blocks of another resolution.
    pub(super) skipped: Vec<TimeRange>,
    /// The time range that is read.
    range: TimeRange,
    /// The scan position in the current batch of fetched index entries, and those entries.
    window: Option<(Scan, Entries)>,
    /// The background read of the next batch of index entries, which starts at `next`.
    ahead: Option<Ahead<Entries>>,
    order: Order<Part>,
    /// Collects the warnings about data that is missing from the result.
    gaps: Arc<Gaps>,
    /// The series that wait to be sorted at the end. All must, if a series label has the name of an external label, or
    /// if the block's series are out of order.
    unsorted: Option<VecDeque<Part>>,
    /// The labels of the last series that became ready.
    last: Option<Labels>,
    /// Decoded series, in output order.
    pub(super) ready: VecDeque<Part>,
    /// The memory reservation for `ids`, and for the buffered series if all must be sorted.
    hold: Hold,
}

impl BlockCursor {
    /// Finds the candidate series for `own`, the matchers that apply to the block's series labels.
    pub(super) async fn open(
        block: Arc<RemoteBlock>,
        number: usize,
        index: Arc<Header>,
        own: &[Matcher],
        gaps: Arc<Gaps>,
        pace: &mut Pace,
    ) -> Result<Self, SelectError> {
        let matching = index.evaluate(own, true, pace).await;
        let Matching { ids, rest } = matching.map_err(|error| block.suspect_index(error))?;
        let is_taken = |name: &str| index.label_values(name).next().is_some();
        let sorts_all =
            block.visible.iter().any(|(name, _)| is_taken(name)) || block.status.unsorted.load(Ordering::Relaxed);
        Ok(Self {
            hold: Hold::of(size_of::<Self>() + size_of_val(&*ids))?,
            order: Order::new(&block.visible),
            unsorted: sorts_all.then(VecDeque::new),
            last: None,
            block,
            number,
            index,
            ids,
            next: 0,
            rest,
            skipped: Vec::new(),
            range: TimeRange::ALL,
            window: None,
            ahead: None,
            gaps,
            ready: VecDeque::new(),
        })
    }

    /// Returns the number of candidate series.
    pub(super) fn candidates(&self) -> usize {
        self.ids.len()
    }

    /// Estimates the memory that the candidates' index entries take.
    pub(super) fn entry_bytes(&self) -> u64 {
        // Count two entries per series: the following entry is also read, to find where the last chunk ends.
        let entries = self.ids.len().saturating_mul(2).min(self.index.series_count());
        entries as u64 * self.bytes_per_entry()
    }

    /// Estimates the memory that one fetched index entry takes.
    pub(super) fn bytes_per_entry(&self) -> u64 {
        self.index.entry_bytes_mean() + ENTRY_OVERHEAD_BYTES
    }

    /// Returns an upper bound on the number of remaining series.
    pub(super) fn series_max(&self) -> usize {
        let in_window = self.window.as_ref().map_or(0, |(scan, _)| scan.series_max());
        (self.ids.len() - self.next)
            + in_window
            + self.order.held_back()
            + self.unsorted.as_ref().map_or(0, VecDeque::len)
            + self.ready.len()
    }

    /// Returns whether more entries must be fetched before further series can be decoded.
    pub(super) fn is_behind(&self) -> bool {
        self.window.is_none() && self.next < self.ids.len()
    }

    /// Returns the IDs of the series whose index entries are fetched next.
    fn next_ids(&self, windows: Windows) -> &[u32] {
        let cost = self.entry_bytes() / self.ids.len().max(1) as u64;
        let count = (windows.bytes / cost.max(1)).clamp(WINDOW_SERIES_MIN, WINDOW_SERIES_MAX) as usize;
        &self.ids[self.next..self.ids.len().min(self.next + count)]
    }

    fn next_window(&self, shared: &Arc<Shared>, windows: Windows) -> Ahead<Entries> {
        let (shared, block, index) = (shared.clone(), self.block.clone(), self.index.clone());
        let ids = self.next_ids(windows).to_vec();
        let streams = streams_for(ids.len(), windows.candidates);
        Ahead::new(async move { block.entries(&shared, &index, &ids, streams, windows.caching).await })
    }

    /// Fetches batches of index entries until a series is ready or none is left. Returns the numbers of series and
    /// chunks found.
    pub(super) async fn read(
        &mut self,
        shared: &Arc<Shared>,
        request: &SelectRequest,
        windows: Windows,
    ) -> Result<Found, SelectError> {
        let mut found = (0, 0);
        while self.is_behind() {
            let window = self.ahead.take().unwrap_or_else(|| self.next_window(shared, windows));
            let entries = window.finish().await;
            let ids = self.next_ids(windows);
            let (entries, ids) = match self.gaps.tolerate("a part of a block", entries)? {
                Some(entries) => (entries, ids.to_vec()),
                // The fetch found the block damaged, and its remaining entries would fail too, so skip them.
                None => {
                    self.next = self.ids.len();
                    (Entries::default(), Vec::new())
                }
            };
            self.next += ids.len();
            let stored = ids.iter().filter_map(|id| entries.entry(*id));
            if self.unsorted.is_none()
                && self.index.pages.is_none()
                && !are_in_order(stored, self.index.symbol_number(""))
            {
                self.block.status.unsorted.store(true, Ordering::Relaxed);
                self.order.finish(self.unsorted.insert(VecDeque::new()));
            }
            if windows.reads_ahead && self.next < self.ids.len() && !shared.reads.is_local() {
                self.ahead = Some(self.next_window(shared, windows).started(&*shared.env.spawn));
            }
            let rest = self.rest.clone();
            let matching = Matching { ids, rest };
            self.range = match request.labels_only {
                true => request.range,
                false => self.block.reach(request.range),
            };
            // Chunk references are needed to determine whether a deletion leaves a series any samples.
            let without_chunks = request.labels_only && self.block.deletions.is_empty();
            self.window = Some((Scan::over(matching, self.range, without_chunks), entries));
            let (series, chunks) = self.decode(windows.step)?;
            found = (found.0 + series, found.1 + chunks);
        }
        Ok(found)
    }

    /// Decodes fetched index entries until a series is ready or none of those entries is left. Returns the numbers of
    /// series and chunks found.
    pub(super) fn decode(&mut self, step: usize) -> Result<Found, SelectError> {
        let mut found = (0, 0);
        while (self.unsorted.is_some() || self.ready.is_empty())
            && let Some((scan, entries)) = &mut self.window
        {
            let mut left_out = |error| {
                self.gaps.note("a series", &self.block.suspect_entry(error));
                Ok(())
            };
            let batch = scan.next_batch_of(&self.index, entries, step, &mut left_out);
            let batch = batch.map_err(|error| self.block.suspect_entry(error))?;
            if batch.len() < step {
                self.window = None;
            }
            if self.unsorted.is_some() {
                let bytes =
                    |series: &FoundSeries| size_of::<Part>() + series.labels.text_len() + size_of_val(&*series.chunks);
                self.hold.grow(batch.iter().map(bytes).sum())?;
            }
            for mut series in batch {
                let mut deleted = self.block.deletions.intervals(&series.labels);
                self.skipped.iter().for_each(|span| add_interval(&mut deleted, *span));
                if !deleted.is_empty() {
                    series
                        .chunks
                        .retain(|chunk| !is_covered(chunk.range().intersect(self.range), &deleted));
                    if series.chunks.is_empty() {
                        continue;
                    }
                }
                found = (found.0 + 1, found.1 + series.chunks.len());
                let part = Part {
                    labels: with_external(&series.labels, &self.block.visible),
                    block: self.number,
                    chunks: series.chunks,
                    behind: series.behind,
                    deleted,
                };
                match &mut self.unsorted {
                    Some(unsorted) => unsorted.push_back(part),
                    None => self.order.push(series.labels, part, &mut self.ready),
                }
            }
            if self.window.is_none() && self.next == self.ids.len() {
                self.order.finish(&mut self.ready);
                self.release_sorted()?;
            }
            if let Some(part) = self.ready.back() {
                self.last = Some(part.labels.clone());
            }
        }
        Ok(found)
    }

    /// Makes the series that waited ready. Fails if the disorder showed only after later series had been returned;
    /// the next query sorts the block from the start.
    fn release_sorted(&mut self) -> Result<(), SelectError> {
        let Some(mut parts) = self.unsorted.take() else {
            return Ok(());
        };
        parts.make_contiguous().sort_by(|a, b| a.labels.cmp(&b.labels));
        if (parts.front().zip(self.last.as_ref())).is_some_and(|(first, last)| first.labels <= *last) {
            let ulid = self.block.ulid();
            let text = format!("block {ulid} has unsorted series; repeat the query");
            return Err(SelectError::unavailable(text));
        }
        self.ready.append(&mut parts);
        Ok(())
    }
}
