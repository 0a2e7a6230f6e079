//! A k-way merge of block cursors that yields each series with its parts from all blocks.
//!
//! Index entries are read ahead concurrently, within one byte limit for the whole query.

use super::{
    GatewaySettings, Shared,
    admission::Lease,
    block_cursor::{BlockCursor, Part, Windows},
    memory::Held,
    remote::Caching,
};
use crate::merge::SeriesMerge;
use futures::{TryStreamExt as _, stream::FuturesUnordered};
use model::{
    label::Labels,
    select::{SelectError, SelectRequest},
};
use std::sync::Arc;

/// Memory limit for a query's prefetched index entries. It is raised for a remote bucket if the pool has room.
const WINDOWS_BYTES: u64 = 4 << 20;

/// Maximum number of blocks whose entries one query reads concurrently.
const READS_IN_FLIGHT: usize = 64;

/// Bytes of index entries, over all blocks, that are decoded ahead of the merge. Decoding makes them about four times
/// larger.
const READY_BYTES: u64 = 512 << 10;

/// Thresholds for admission control, which applies to a query over at least `LARGE_BLOCKS` blocks with more than
/// `LARGE_SERIES` candidate series (counted once per block). A query over fewer blocks can instead shrink its buffers
/// to fit the free memory.
const LARGE_BLOCKS: usize = 100;
const LARGE_SERIES: usize = 16_384;

/// A query may scan this many times as many candidate series as its series limit allows it to return.
const SCAN_FACTOR: usize = 2;

/// A series with its parts in all blocks.
pub(super) struct JoinedSeries {
    pub(super) labels: Labels,
    pub(super) parts: Vec<Part>,
}

/// The result of advancing the merge.
pub(super) enum Next {
    Series(JoinedSeries),
    /// [`CursorMerge::read`] must be called before the next series is known.
    Later,
    End,
}

/// Merges the block cursors of one query.
pub(super) struct CursorMerge {
    shared: Arc<Shared>,
    request: SelectRequest,
    cursors: Vec<BlockCursor>,
    /// The first series of each cursor that has one ready.
    heads: SeriesMerge<()>,
    /// Indexes of the cursors that have no series ready and must fetch more entries.
    behind: Vec<usize>,
    limits: Limits,
    windows: Windows,
    _held: Held,
    /// The admission lease of a large query.
    lease: Option<Lease>,
}

/// Returns the labels of a cursor's next decoded series. If the cursor must first fetch more index entries, adds its
/// `number` to `behind`.
fn head(cursor: &BlockCursor, number: usize, behind: &mut Vec<usize>) -> Option<Labels> {
    if cursor.ready.is_empty() && cursor.is_behind() {
        behind.push(number);
    }
    cursor.ready.front().map(|first| first.labels.clone())
}

/// Returns the number of candidate series, counted once per block.
fn candidates(cursors: &[BlockCursor]) -> usize {
    cursors.iter().map(BlockCursor::candidates).sum()
}

/// Returns whether a query needs admission control. Fails if it would scan too many series.
pub(super) fn is_large(cursors: &[BlockCursor], settings: &GatewaySettings) -> Result<bool, SelectError> {
    let candidates = candidates(cursors);
    let most = settings.query_series_max.saturating_mul(SCAN_FACTOR);
    if candidates > most {
        let what = format!("scans more than {most} series");
        return Err(limit(&what, "--store.series-max"));
    }
    Ok(cursors.len() >= LARGE_BLOCKS && candidates > LARGE_SERIES)
}

impl CursorMerge {
    /// Creates the merge over `cursors` without reading yet. `lease` is the admission permit, which only large queries
    /// need.
    pub(super) fn new(
        shared: Arc<Shared>,
        request: SelectRequest,
        cursors: Vec<BlockCursor>,
        lease: Option<Lease>,
    ) -> Result<Self, SelectError> {
        let candidates = candidates(&cursors);
        let count = cursors.len().max(1);
        let entry_bytes: u64 = cursors.iter().map(BlockCursor::entry_bytes).sum();
        let hold = |bytes: u64| shared.memory.hold(bytes.min(entry_bytes) + candidates as u64 * 4);
        // If the pool has room, reserve memory for two windows (batches) of index entries, so that one can be read
        // ahead. Skip this for a query with a limit, which may need only the start of the first window.
        let both = (shared.memory.max() / 4).min(shared.memory.read_ahead_room());
        let is_wide = both >= 2 * WINDOWS_BYTES && request.limit == 0 && !shared.reads.is_local();
        let (held, bytes, reads_ahead) = match is_wide.then(|| hold(both)) {
            Some(Ok(held)) => (held, both / 2, true),
            _ => {
                let bytes = shared.memory.room(WINDOWS_BYTES);
                (hold(bytes)?, bytes, false)
            }
        };
        let capacity = shared.cache.capacity(entry_bytes / candidates.max(1) as u64);
        // A large query leaves half of the cache to the others.
        let capacity = if lease.is_some() { capacity / 2 } else { capacity };
        let series_bytes: u64 = cursors.iter().map(BlockCursor::bytes_per_entry).sum();
        let windows = Windows {
            bytes: bytes / count as u64,
            reads_ahead,
            step: (READY_BYTES / series_bytes.max(1)).clamp(4, 256) as usize,
            candidates,
            caching: match candidates as u64 > capacity && request.limit == 0 {
                true => Caching::Bypass,
                false => Caching::On,
            },
        };
        Ok(Self {
            behind: (0..cursors.len())
                .filter(|cursor| cursors[*cursor].is_behind())
                .collect(),
            heads: SeriesMerge::default(),
            limits: Limits::default(),
            windows,
            _held: held,
            lease,
            shared,
            request,
            cursors,
        })
    }

    /// Tells admission control that the query is producing a batch. Does nothing if the query is not subject to
    /// admission control.
    pub(super) fn mark_working(&self) {
        self.lease.iter().for_each(Lease::mark_working);
    }

    /// Tells admission control that the query is waiting for the client. Does nothing if the query is not subject to
    /// admission control.
    pub(super) fn mark_idle(&self) {
        self.lease.iter().for_each(Lease::mark_idle);
    }

    /// Returns whether the query is subject to admission control.
    pub(super) fn is_large(&self) -> bool {
        self.lease.is_some()
    }

    /// Returns the gateway's shared state.
    pub(super) fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    /// Returns the number of candidate series, counted once per block.
    pub(super) fn candidates(&self) -> usize {
        self.windows.candidates
    }

    /// Returns an upper bound on the remaining series, counted once per block.
    pub(super) fn series_max(&self) -> usize {
        self.cursors.iter().map(BlockCursor::series_max).sum()
    }

    /// Returns the next series in label order.
    pub(super) fn next(&mut self) -> Result<Next, SelectError> {
        if !self.behind.is_empty() {
            return Ok(Next::Later);
        }
        let mut parts = Vec::new();
        let merged = self.heads.next(|number, _| {
            let cursor = &mut self.cursors[number];
            parts.extend(cursor.ready.pop_front());
            if cursor.ready.is_empty() {
                self.limits
                    .spend(cursor.decode(self.windows.step)?, &self.shared.settings)?;
            }
            Ok::<_, SelectError>(head(cursor, number, &mut self.behind).map(|labels| (labels, ())))
        })?;
        Ok(merged.map_or(Next::End, |(labels, _)| Next::Series(JoinedSeries { labels, parts })))
    }

    /// Fetches index entries until every unfinished cursor has a series ready. Cursors that will soon run out of
    /// entries fetch more in the same round.
    pub(super) async fn read(&mut self) -> Result<(), SelectError> {
        while !self.behind.is_empty() {
            let (shared, request) = (&self.shared, &self.request);
            // The future of a read takes kilobytes of memory, so create each one only when the concurrency limit lets
            // it start.
            let mut left = self.cursors.iter_mut().filter(|cursor| cursor.is_behind());
            let mut reads = FuturesUnordered::new();
            let in_flight = shared.reads.concurrency().min(READS_IN_FLIGHT);
            loop {
                while reads.len() < in_flight
                    && let Some(cursor) = left.next()
                {
                    reads.push(cursor.read(shared, request, self.windows));
                }
                let Some(found) = reads.try_next().await? else { break };
                self.limits.spend(found, &shared.settings)?;
            }
            drop(reads);
            for number in std::mem::take(&mut self.behind) {
                if let Some(labels) = head(&self.cursors[number], number, &mut self.behind) {
                    self.heads.push(number, labels, ());
                }
            }
        }
        Ok(())
    }
}

/// The series and chunks a query has found so far in all blocks, checked against its limits.
#[derive(Default)]
struct Limits {
    series: usize,
    chunks: usize,
}

impl Limits {
    fn spend(&mut self, (series, chunks): (usize, usize), settings: &GatewaySettings) -> Result<(), SelectError> {
        (self.series, self.chunks) = (self.series + series, self.chunks + chunks);
        for (what, found, max, flag) in [
            ("series", self.series, settings.query_series_max, "--store.series-max"),
            ("chunks", self.chunks, settings.query_chunks_max, "--store.chunks-max"),
        ] {
            if found > max {
                return Err(limit(&format!("finds more than {max} {what}"), flag));
            }
        }
        Ok(())
    }
}

/// Builds the error for a query that exceeds the limit set by `flag`.
pub(super) fn limit(what: &str, flag: &str) -> SelectError {
    SelectError::limit(format!(
        "the query {what} in the blocks of the bucket ({flag}); narrow it down"
    ))
}
