//! Streams a query's series with their chunks, in batches that are read as the client consumes them.
//!
//! A batch holds whole series in label order, as many as fit in the query's share of the memory pool. Its chunks are
//! read from all blocks concurrently. While the pool has room, further batches are read ahead.

use super::{
    Shared,
    ahead::Ahead,
    fetch::{REQUEST_BYTES, STREAM_BYTES_MIN, STREAMS, streams_for},
    header::Header,
    memory::Held,
    merge::{CursorMerge, JoinedSeries, Next, limit},
    pages::RemoteShard,
    remote::{Caching, ChunkWant, RemoteBlock},
    view::View,
};
use crate::{
    bucket::remove_intervals,
    chunk::stored_samples,
    warnings::{A_CHUNK, Gaps},
};
use futures::{FutureExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use model::{
    error::Warning,
    identity::Identity,
    label::Labels,
    matcher::Pace,
    quota::Hold,
    select::{Chunk, IdentifiedBatch, IdentifiedSet, SelectError, Series, SeriesSet},
    time::TimeRange,
};
use std::{collections::VecDeque, sync::Arc};

/// Maximum number of series per batch.
const BATCH_SERIES: usize = 8192;

/// Chunk bytes per batch for a remote bucket if the memory pool is small, and the maximum for a local directory: about
/// five hundred series over a day. A single series may exceed it.
const BATCH_BYTES: u64 = 12 << 20;

/// The batch size for a large query ([`CursorMerge::is_large`]), which already holds much other memory, and for a few
/// blocks in a local directory.
const SMALL_BATCH_BYTES: u64 = 4 << 20;

/// Base chunk bytes per batch for a remote bucket. [`STREAM_BYTES_MIN`] is added for each block, and the total is
/// capped at a quarter of the query memory pool.
const DISTANT_BATCH_BYTES: u64 = 24 << 20;

/// Maximum batches in flight from a local directory. It has no latency to hide, but copying and verifying chunks is a
/// fifth of a query's work, and would otherwise run on one thread.
const LOCAL_BATCHES: usize = 3;

/// Memory per chunk besides its data: its `ChunkWant`, its part of the read plan, and its slot in the series.
const CHUNK_OVERHEAD_BYTES: u64 = 192;

/// A series and the chunks to read for it, each with its block index.
type Wanted = (JoinedSeries, Vec<(usize, ChunkWant)>);

/// The result stream of a query over the bucket. Reads the chunks of its series batch by batch.
pub(super) struct RemoteSet {
    cursors: CursorMerge,
    view: View,
    context: Arc<ReadContext>,
    /// Batches whose chunks are being read, in order.
    requested: VecDeque<Requested>,
    /// A batch that has been collected but whose chunks are not requested yet, because memory was short or it is still
    /// being filled.
    gathered: Option<Batch>,
    /// A series that did not fit into the previous batch.
    pending: Option<Wanted>,
    labels_only: bool,
    /// Number of series that the limit still allows.
    left: usize,
    /// Chunk bytes that the query may still read.
    bytes_left: u64,
    /// The memory charge of the last returned batch, released when the next one is requested.
    held: Option<(Held, Hold)>,
    /// Whether the query's chunks are cached, which is decided from the first batch.
    caching: Option<Caching>,
    is_done: bool,
}

/// A batch whose chunks are being read.
struct Requested {
    read: Ahead<IdentifiedBatch>,
    series: usize,
    bytes: u64,
    /// The memory reservations for the batch's chunks and labels.
    held: (Held, Hold),
}

/// The context shared by a query's chunk reads.
struct ReadContext {
    shared: Arc<Shared>,
    /// The block of each cursor. A columnar block appears once for each shard.
    blocks: Vec<Arc<RemoteBlock>>,
    headers: Vec<Arc<Header>>,
    range: TimeRange,
    /// Each block's name for error messages.
    origins: Vec<Arc<str>>,
    /// Collects the warnings about data that is missing from the result.
    gaps: Arc<Gaps>,
}

/// The series whose chunks are read together.
struct Batch {
    series: Vec<BatchSeries>,
    /// The chunks to read from each block.
    wants: Vec<Vec<ChunkWant>>,
    /// The number of series, each counted once for every block that has it.
    parts: u64,
    bytes: u64,
}

/// A series in a batch, with its output labels.
struct BatchSeries {
    /// The series' identity hash, if the caller requested identities.
    identity: Identity,
    labels: Labels,
    /// Index of the first block that contains the series.
    block: usize,
    /// The time intervals to remove from the series' chunks, for each block that has any.
    deleted: Vec<(usize, Vec<TimeRange>)>,
}

impl Batch {
    fn new(blocks: usize) -> Self {
        Self {
            series: Vec::new(),
            wants: (0..blocks).map(|_| Vec::new()).collect(),
            parts: 0,
            bytes: 0,
        }
    }

    fn add(&mut self, (series, wants): Wanted, bytes: u64, view: &mut View) {
        for (block, want) in wants {
            self.wants[block].push(ChunkWant {
                series: self.series.len(),
                ..want
            });
        }
        self.parts += series.parts.len() as u64;
        let (identity, labels) = view.of(series.labels);
        self.series.push(BatchSeries {
            identity,
            labels,
            block: series.parts.first().map_or(0, |part| part.block),
            deleted: (series.parts.into_iter())
                .filter(|part| !part.deleted.is_empty())
                .map(|part| (part.block, part.deleted))
                .collect(),
        });
        self.bytes += bytes;
    }
}

/// Returns the estimated memory of a series' chunks, in bytes.
fn cost((_, wants): &Wanted) -> u64 {
    wants.iter().map(|(_, want)| want.bytes() + CHUNK_OVERHEAD_BYTES).sum()
}

impl RemoteSet {
    /// Creates the set from `cursors`, whose first index entries must already have been read.
    pub(super) fn new(
        cursors: CursorMerge,
        view: View,
        (blocks, headers): (Vec<Arc<RemoteBlock>>, Vec<Arc<Header>>),
        gaps: Arc<Gaps>,
        (labels_only, limit, range): (bool, usize, TimeRange),
    ) -> Self {
        let shared = cursors.shared();
        let origin = |block: &Arc<RemoteBlock>| format!("block {}", block.ulid()).into();
        Self {
            cursors,
            view,
            pending: None,
            labels_only,
            left: if limit == 0 { usize::MAX } else { limit },
            bytes_left: shared.settings.query_bytes_max,
            context: Arc::new(ReadContext {
                shared,
                origins: blocks.iter().map(origin).collect(),
                blocks,
                headers,
                range,
                gaps,
            }),
            requested: VecDeque::new(),
            gathered: None,
            held: None,
            caching: None,
            is_done: false,
        }
    }

    async fn next_batch(&mut self) -> Result<IdentifiedBatch, SelectError> {
        self.held = None;
        let mut is_behind = false;
        while self.requested.is_empty() || self.may_read_ahead() {
            if is_behind {
                self.cursors.read().await?;
            }
            let batch;
            (batch, is_behind) = self.gather()?;
            if is_behind && self.is_underfilled(&batch) {
                // Fill the batch before reading it, because each batch costs a request per block.
                self.gathered = Some(batch);
            } else if batch.series.is_empty() && is_behind {
                continue;
            } else if batch.series.is_empty() || !self.request(batch)? {
                break;
            }
            if self.has_more() {
                Pace::bounded().pause().await;
            }
        }
        let Some(first) = self.requested.pop_front() else {
            return Ok(Vec::new());
        };
        let more = async {
            match is_behind {
                true => self.cursors.read().await,
                false => Ok(()),
            }
        };
        let (series, ()) = futures::try_join!(first.read.finish(), more)?;
        self.held = Some(first.held);
        Ok(series)
    }

    fn has_more(&self) -> bool {
        self.gathered.is_some() || self.pending.is_some() || self.cursors.series_max().min(self.left) > 0
    }

    /// Whether to request another batch before the client needs it: series remain, and the pool has room for a batch
    /// as large as the last.
    fn may_read_ahead(&self) -> bool {
        let shared = &self.context.shared;
        let fits = |last: &Requested| last.bytes <= shared.memory.read_ahead_room();
        let most = if shared.reads.is_local() {
            LOCAL_BATCHES
        } else {
            STREAMS
        };
        !self.labels_only && self.requested.len() < most && self.requested.back().is_some_and(fits) && self.has_more()
    }

    /// Whether a batch is less than half full, so that more index entries should be read to fill it before its chunks
    /// are requested.
    fn is_underfilled(&self, batch: &Batch) -> bool {
        !self.labels_only && batch.series.len() < BATCH_SERIES / 2 && batch.bytes < self.batch_bytes_max() / 2
    }

    fn batch_bytes_max(&self) -> u64 {
        let (shared, blocks) = (&self.context.shared, self.context.blocks.len() as u64);
        let base = if self.cursors.is_large() {
            SMALL_BATCH_BYTES
        } else {
            BATCH_BYTES
        };
        // Each batch costs a request per block, so it grows with their number.
        if shared.reads.is_local() {
            return (REQUEST_BYTES * blocks).clamp(SMALL_BATCH_BYTES, base);
        }
        let wanted = DISTANT_BATCH_BYTES + STREAM_BYTES_MIN * blocks;
        wanted.min(shared.memory.max() / 4).max(base)
    }

    /// Queues the read of a batch. Returns `false` if the batch must wait until earlier batches release their memory.
    fn request(&mut self, batch: Batch) -> Result<bool, SelectError> {
        let context = self.context.clone();
        let labels = batch.series.iter().map(|series| series.labels.text_len());
        let labels = labels.sum::<usize>() + size_of_val(&*batch.series);
        let held = match Hold::of(labels).and_then(|labels| Ok((context.shared.memory.hold(batch.bytes)?, labels))) {
            Ok(held) => held,
            Err(refusal) if self.requested.is_empty() => return Err(refusal.into()),
            Err(_) => {
                self.gathered = Some(batch);
                return Ok(false);
            }
        };
        let caching = self.caching.unwrap_or_else(|| self.caching_for(&batch));
        self.caching = Some(caching);
        let (series, bytes) = (batch.series.len(), batch.bytes);
        let streams = streams_for(batch.parts as usize / context.blocks.len(), self.cursors.candidates());
        let mut read = Ahead::new(async move { context.read(batch, streams, caching).await });
        let shared = &self.context.shared;
        if !self.labels_only && (self.has_more() || !self.requested.is_empty()) {
            read = read.started(&*shared.env.spawn);
        }
        self.requested.push_back(Requested {
            read,
            series,
            bytes,
            held,
        });
        Ok(true)
    }

    /// Decides whether to cache the query's chunks, by estimating from `batch` whether they all fit.
    fn caching_for(&self, batch: &Batch) -> Caching {
        let chunks: u64 = batch.wants.iter().map(|wants| wants.len() as u64).sum();
        let parts = batch.parts + self.cursors.series_max() as u64;
        let expected = chunks.saturating_mul(parts) / batch.parts.max(1);
        let chunk_bytes = (batch.bytes / chunks.max(1)).saturating_sub(CHUNK_OVERHEAD_BYTES);
        match expected > self.context.shared.cache.capacity(chunk_bytes) {
            true => Caching::Bypass,
            false => Caching::On,
        }
    }

    /// Collects the series of the next batch. Also returns `true` if more index entries must be fetched before the
    /// batch can be completed.
    fn gather(&mut self) -> Result<(Batch, bool), SelectError> {
        let room = self.context.shared.memory.room(self.batch_bytes_max());
        let mut batch = self
            .gathered
            .take()
            .unwrap_or_else(|| Batch::new(self.context.blocks.len()));
        while batch.series.len() < BATCH_SERIES {
            let wanted = match self.pending.take() {
                Some(wanted) => wanted,
                None if self.left == 0 => break,
                None => match self.cursors.next()? {
                    Next::Series(series) => self.wanted(series)?,
                    Next::Later => return Ok((batch, true)),
                    Next::End => break,
                },
            };
            let bytes = cost(&wanted);
            if !batch.series.is_empty() && batch.bytes + bytes > room {
                self.pending = Some(wanted);
                break;
            }
            batch.add(wanted, bytes, &mut self.view);
        }
        Ok((batch, false))
    }

    /// Lists the chunks to read for a series and charges them against the query's byte limit.
    fn wanted(&mut self, series: JoinedSeries) -> Result<Wanted, SelectError> {
        self.left -= 1;
        let mut wants = Vec::new();
        if self.labels_only {
            return Ok((series, wants));
        }
        for part in &series.parts {
            let block = &self.context.blocks[part.block];
            let own = match self.context.shard(part.block) {
                Some(shard) => part.chunks.iter().map(|chunk| shard.want(chunk)).collect(),
                None => block.wants(&part.chunks, part.behind.as_ref(), &self.context.gaps),
            };
            wants.extend(own.into_iter().map(|want| (part.block, want)));
        }
        let bytes: u64 = wants.iter().map(|(_, want)| want.bytes()).sum();
        let most = self.context.shared.settings.query_bytes_max;
        let left = self.bytes_left.checked_sub(bytes);
        self.bytes_left =
            left.ok_or_else(|| limit(&format!("reads more than {most} bytes"), "--store.query-bytes-max"))?;
        Ok((series, wants))
    }
}

impl ReadContext {
    fn shard(&self, cursor: usize) -> Option<RemoteShard<'_>> {
        let header = &self.headers[cursor];
        Some(RemoteShard {
            block: &self.blocks[cursor],
            number: header.shard,
            directory: header.pages.as_ref()?,
        })
    }

    /// Adds chunks of one block to their series, without the deleted samples.
    fn distribute(&self, block: usize, found: Vec<(usize, Chunk)>, series: &[BatchSeries], chunks: &mut [Vec<Chunk>]) {
        for (number, chunk) in found {
            let Some((_, intervals)) = series[number].deleted.iter().find(|(of, _)| *of == block) else {
                chunks[number].push(chunk);
                continue;
            };
            if let Err(error) = remove_intervals(chunk, intervals, &mut chunks[number]) {
                self.gaps.note(A_CHUNK, &self.blocks[block].corrupt(error));
            }
        }
    }

    /// Reads the chunks of a batch.
    async fn read(&self, batch: Batch, streams: usize, caching: Caching) -> Result<IdentifiedBatch, SelectError> {
        let Batch { series, wants, .. } = batch;
        let mut counts = vec![0; series.len()];
        wants.iter().flatten().for_each(|want| counts[want.series] += 1);
        let mut chunks: Vec<Vec<Chunk>> = counts.into_iter().map(Vec::with_capacity).collect();
        let in_flight = self.shared.reads.concurrency();
        // A block's read plan and the future of a read each take kilobytes of memory, so create them only when the
        // concurrency limit lets a read start.
        let (mut blocks, mut reads) = (wants.iter().enumerate(), FuturesUnordered::new());
        let mut planned: VecDeque<(usize, _)> = VecDeque::new();
        loop {
            while reads.len() < in_flight {
                if let Some((block, fetch)) = planned.pop_front() {
                    let read = RemoteBlock::read(
                        &self.blocks[block],
                        &self.shared,
                        &wants[block],
                        fetch,
                        caching,
                        &self.gaps,
                    );
                    reads.push(read.map_ok(move |found| (block, found)).left_future());
                    continue;
                }
                let Some((block, wants)) = blocks.next() else { break };
                if let Some(shard) = self.shard(block) {
                    let read = async move { shard.read(&self.shared, wants, streams, caching, &self.gaps).await };
                    reads.push(read.map_ok(move |found| (block, found)).boxed().right_future());
                    continue;
                }
                let (found, fetches) = self.blocks[block].cached_and_plan(&self.shared, wants, streams, caching);
                self.distribute(block, found, &series, &mut chunks);
                planned.extend(fetches.into_iter().map(|fetch| (block, fetch)));
            }
            let Some((block, found)) = reads.try_next().await? else {
                break;
            };
            self.distribute(block, found, &series, &mut chunks);
        }
        let series = series.into_iter().zip(chunks).map(|(shown, chunks)| {
            let origin = Arc::clone(&self.origins[shown.block]);
            let samples = stored_samples(chunks, self.range, origin);
            let labels = shown.labels;
            (shown.identity, Series { labels, samples })
        });
        Ok(series.collect())
    }
}

impl RemoteSet {
    async fn next_or_end(&mut self) -> Option<Result<IdentifiedBatch, SelectError>> {
        if self.is_done {
            return None;
        }
        self.cursors.mark_working();
        let batch = self.next_batch().await;
        self.cursors.mark_idle();
        // An error or an empty batch ends the stream.
        self.is_done = !matches!(&batch, Ok(series) if !series.is_empty());
        if self.is_done {
            (self.held, self.gathered) = (None, None);
            self.requested.clear();
        }
        batch
            .map(|series| Some(series).filter(|series| !series.is_empty()))
            .transpose()
    }

    fn ulids(&self) -> Vec<String> {
        let ulid = |block: &Arc<RemoteBlock>| block.ulid().to_string();
        let mut ulids = Vec::from_iter(self.context.blocks.iter().map(ulid));
        ulids.dedup();
        ulids
    }
}

impl SeriesSet for RemoteSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let batch = self.next_or_end().await?;
            Some(batch.map(|batch| batch.into_iter().map(|(_, series)| series).collect()))
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        self.context.gaps.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.ulids()
    }
}

impl IdentifiedSet for RemoteSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(self.next_or_end())
    }

    fn series_max(&self) -> usize {
        if self.is_done {
            return 0;
        }
        let coming = self.cursors.series_max().min(self.left);
        let requested: usize = self.requested.iter().map(|batch| batch.series).sum();
        let gathered = self.gathered.as_ref().map_or(0, |batch| batch.series.len());
        requested + gathered + coming + usize::from(self.pending.is_some())
    }

    fn warnings(&self) -> Vec<Warning> {
        self.context.gaps.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.ulids()
    }
}
