//! A block in the bucket, whose series entries and chunks are read on demand.

use super::{
    Shared,
    cache::Part,
    fetch::{Fetch, Want, likely_end, plan, streams_for},
    header::{Header, shards_of},
};
use crate::{
    block::{
        BlockInfo, FrameError, INDEX_FILE, is_covered, read_frame,
        replacement::{Ancestry, Sources},
        revision::{is_revision, own_sources},
        select_error,
    },
    bucket::{BlockDeletions, ManifestBlock, block_object, chunks_object},
    chunk::windows::with_neighbours,
    columnar::Shard,
    downsample::Backfill,
    index::{ChunkRef, EntryRange, IndexError, Matching, Scan, SeriesBytes, is_entry_intact},
    warnings::{A_CHUNK, Gaps},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    error::ErrorKind::BlockVanished,
    label::Labels,
    matcher::Matcher,
    select::{CatalogBlock, Lineage},
    select::{Chunk, SelectError},
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};
use ulid::Ulid;

/// Assumed chunk size if `meta.json` has no maximum; the same as in Thanos.
const CHUNK_BYTES_GUESS: u64 = 16_000;

/// Size of the CRC32C after a chunk's data.
const CHECKSUM_BYTES: usize = 4;

/// Segments are divided into stripes of this size. If one series fills a stripe, the chunks that start in it are cached
/// as one part, because a cache lookup costs as much as decoding a chunk. With the rest of its last chunk, a stripe
/// usually fits an allocation of 5 KiB.
const STRIPE_BYTES: u32 = 4608;

/// Maximum rereads of a chunk that is longer than estimated: one for its length and one for its data.
const REREADS_MAX: usize = 2;

/// Number of series whose index entries are read at once when checking whether deletions left them any samples.
const DELETION_BATCH_SERIES: usize = 4096;

/// A block that is served.
pub(super) struct RemoteBlock {
    /// The block's metadata and file list, shared with the state that syncs keep.
    pub(super) known: Arc<ManifestBlock>,
    pub(super) tenant: Tenant,
    /// The external labels that are added to the block's series and that matchers see.
    pub(super) visible: Labels,
    /// Sizes of the block's chunk segments in bytes.
    pub(super) segments: Vec<u64>,
    /// The shards of a columnar block.
    shards: Vec<Shard>,
    /// [`Self::sources`], if the metadata does not have them in that form.
    sorted_sources: Option<Vec<Ulid>>,
    lineage: OnceLock<Lineage>,
    /// The losses that queries warn of.
    pub(super) losses: Vec<crate::block::Loss>,
    /// The pending deletions, whose samples are still in the block but must be hidden from queries.
    pub(super) deletions: BlockDeletions,
    /// Mutable state, shared with the views of this block that [`Self::with_labels`] creates.
    pub(super) status: Arc<BlockStatus>,
    /// The last result of [`Self::with_labels`].
    relabelled: tracing_mutex::parkinglot::Mutex<Option<Arc<RemoteBlock>>>,
}

/// Mutable per-block state, updated by queries and syncs.
#[derive(Default)]
pub(super) struct BlockStatus {
    /// For each header, the IDs of the series whose samples are all removed by `deletions`, ascending.
    deleted_series: Vec<tokio::sync::OnceCell<Vec<u32>>>,
    /// Set when a query could not get one of the block's files.
    pub(super) missing: AtomicBool,
    /// Set once a query has triggered a sync because one of the block's files was missing.
    pub(super) resynced: AtomicBool,
    /// Set once a sync has tried to load the block's index header.
    pub(super) prepared: AtomicBool,
    /// Set while a query loads the block's index header. If the query fails or is canceled, the flag stays set and the
    /// next sync loads the header.
    pub(super) wanted: AtomicBool,
    /// Set when the header appears corrupt, so that the next sync downloads it again.
    pub(super) suspect: AtomicBool,
    /// Set once the header has been downloaded again.
    pub(super) renewed: AtomicBool,
    /// Set once a query has met series that are out of order.
    pub(super) unsorted: AtomicBool,
    /// Set once corruption has been logged.
    logged: AtomicBool,
}

/// Whether a query uses the cache. This is decided separately for its series entries and for its chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    On,
    /// Skips the cache, for a query that reads more than the cache can hold. Each item would be evicted before a repeat
    /// of the query could use it.
    Bypass,
}

/// A chunk to read.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChunkWant {
    pub(super) chunk: ChunkRef,
    /// The estimated end offset in the segment.
    pub(super) end: u64,
    /// Index of the chunk's series in the batch.
    pub(super) series: usize,
}

impl ChunkWant {
    pub(super) fn bytes(&self) -> u64 {
        self.end - u64::from(self.chunk.offset())
    }
}

/// Series entries fetched for a query. Kept compact, since a broad query holds one of these for every block.
#[derive(Default)]
pub(super) struct Entries {
    /// The concatenated entries.
    bytes: Vec<u8>,
    /// The series ID and the start and end in `bytes` of each entry. IDs are unique, and sorted by `finish`.
    offsets: Vec<(u32, u32, u32)>,
}

impl SeriesBytes for Entries {
    fn entry(&self, id: u32) -> Option<&[u8]> {
        let found = self.offsets.binary_search_by_key(&id, |(id, ..)| *id).ok()?;
        let (_, begin, end) = self.offsets[found];
        self.bytes.get(begin as usize..end as usize)
    }
}

impl Entries {
    /// Adds `bytes`: the entry `wanted`, followed by any fetched part of the next entry.
    fn add(&mut self, wanted: &EntryRange, bytes: &[u8]) {
        let length = (wanted.range.end - wanted.range.start) as usize;
        let begin = self.bytes.len();
        let offsets = [begin, begin + length, begin + bytes.len()].map(u32::try_from);
        // Entries beyond 4 GiB are dropped, and lookups report them as missing.
        let [Ok(begin), Ok(behind), Ok(end)] = offsets else {
            return;
        };
        self.bytes.extend_from_slice(bytes);
        // Also record the fetched start of the following entry. `wanted.behind` is `None` if that entry is itself
        // wanted, so no ID is added twice.
        if let Some((next, _)) = wanted.behind.filter(|_| end > behind) {
            self.offsets.push((next, behind, end));
        }
        self.offsets.push((wanted.id, begin, end));
    }

    /// Sorts the entries by ID. Call it after the last `add`.
    fn finish(mut self) -> Self {
        self.offsets.sort_unstable_by_key(|(id, ..)| *id);
        self.offsets.shrink_to_fit();
        self.bytes.shrink_to_fit();
        self
    }
}

impl RemoteBlock {
    pub(super) fn new(
        known: Arc<ManifestBlock>,
        (tenant, visible): (Tenant, Labels),
        segments: Vec<u64>,
        deletions: BlockDeletions,
    ) -> Self {
        let sources = &known.meta.compaction.sources;
        let sorted_sources = (sources.is_empty() || !sources.is_sorted_by(|one, next| one < next))
            .then(|| Vec::from_iter(BTreeSet::from_iter(own_sources(&known.meta))));
        let mut losses = known.meta.losses();
        losses.retain(|loss| !loss.accepted);
        let deleted_series = shards_of(&known.meta).map(|_| Default::default()).collect();
        Self {
            shards: known.meta.shards(),
            sorted_sources,
            lineage: OnceLock::new(),
            losses,
            deletions,
            known,
            tenant,
            visible,
            segments,
            status: Arc::new(BlockStatus {
                deleted_series,
                ..BlockStatus::default()
            }),
            relabelled: tracing_mutex::parkinglot::Mutex::default(),
        }
    }

    /// Returns a view of this block whose series show these external labels.
    pub(super) fn with_labels(self: &Arc<Self>, visible: Labels) -> Arc<Self> {
        if visible == self.visible {
            return Arc::clone(self);
        }
        let mut relabelled = self.relabelled.lock();
        relabelled.take_if(|block| block.visible != visible);
        let create = || {
            let (known, owner) = (Arc::clone(&self.known), (self.tenant.clone(), visible));
            Arc::new(Self {
                status: Arc::clone(&self.status),
                ..Self::new(known, owner, self.segments.clone(), self.deletions.clone())
            })
        };
        Arc::clone(relabelled.get_or_insert_with(create))
    }

    pub(super) fn meta(&self) -> &BlockInfo {
        &self.known.meta
    }

    pub(super) fn ulid(&self) -> Ulid {
        self.known.meta.ulid
    }

    /// The numbers of the headers that may have series for `own`, the matchers on series labels.
    pub(super) fn shards_for(&self, own: &[Matcher]) -> Vec<usize> {
        let numbers = Vec::from_iter((0..self.shards.len()).filter(|number| self.shards[*number].may_match(own)));
        // A block counts as queried only if one of its headers was read.
        if numbers.is_empty() { vec![0] } else { numbers }
    }

    /// The level-1 blocks whose samples this block holds, ascending; never empty.
    pub(super) fn sources(&self) -> &[Ulid] {
        self.sorted_sources.as_ref().unwrap_or(&self.meta().compaction.sources)
    }

    pub(super) fn ancestry(&self) -> Ancestry<'_> {
        Ancestry::with_sources(self.meta(), Sources::Sorted(self.sources()))
    }

    pub(super) fn has_source(&self, source: &Ulid) -> bool {
        self.sources().binary_search(source).is_ok()
    }

    /// The memory of [`Self::lineage`], which is computed when a query first needs it.
    pub(super) fn lineage_bytes(&self) -> usize {
        self.lineage
            .get()
            .map_or(0, |lineage| size_of_val(&lineage.sources[..]))
    }

    /// The block's resolution, time range and sources, as needed to choose between it and blocks of other resolutions.
    pub(super) fn lineage(&self) -> &Lineage {
        self.lineage.get_or_init(|| {
            let (meta, hash) = (self.meta(), super::resolutions::hash_of);
            let block = CatalogBlock {
                id: meta.ulid.to_string(),
                stream: self.visible.stable_hash(),
                range: meta.range(),
            };
            // The downsampled blocks of a salvaged block are not rebuilt, so they lack its revisions. Ignore the
            // revisions, or those blocks would look outdated.
            let keeps_windows = !meta.losses().is_empty() && self.known.listing().is_marked_no_downsample();
            let compared = (self.sources().iter()).filter(|source| !(keeps_windows && is_revision(source)));
            let mut lineage = Lineage::new(block, meta.resolution(), compared.map(hash).collect());
            let backfill = |late: &Backfill| (late.span(), late.sources.iter().map(hash).collect());
            lineage.backfill = Backfill::of(meta).iter().map(backfill).collect();
            lineage.partition = crate::block::Partition::of(meta).prefix();
            let gaps = crate::downsample::gaps_of(meta);
            lineage.backfill.extend(gaps.into_iter().map(|gap| (gap, Vec::new())));
            lineage
        })
    }

    /// Returns `range` widened by two downsampling windows on each side, which is what a query reads from this block.
    /// Unchanged for a raw block.
    pub(super) fn reach(&self, range: TimeRange) -> TimeRange {
        with_neighbours(range, self.meta().resolution())
    }

    /// The series that have no sample left after the pending deletions, ascending.
    pub(super) async fn deleted_series(&self, shared: &Shared, index: &Header) -> Result<&[u32], SelectError> {
        let find = async || {
            let (mut deleted, mut partly) = (Vec::new(), Vec::new());
            for (matchers, range) in self.deletions.selectors() {
                let ids = index.matching_exactly(matchers);
                let list = if is_covered(self.meta().range(), &[*range]) {
                    &mut deleted
                } else {
                    &mut partly
                };
                list.extend(ids.map_err(|error| self.suspect_index(error))?);
            }
            partly.sort_unstable();
            partly.dedup();
            for ids in partly.chunks(DELETION_BATCH_SERIES) {
                let streams = streams_for(ids.len(), partly.len());
                let entries = self.entries(shared, index, ids, streams, Caching::On).await?;
                let (ids, rest) = (ids.to_vec(), Vec::new());
                let mut scan = Scan::over(Matching { ids, rest }, TimeRange::ALL, false);
                let found = scan.next_batch_of(index, &entries, DELETION_BATCH_SERIES, &mut Err);
                for series in found.map_err(|error| self.suspect_entry(error))? {
                    let intervals = self.deletions.intervals(&series.labels);
                    let is_gone = series.chunks.iter().all(|chunk| is_covered(chunk.range(), &intervals));
                    deleted.extend(is_gone.then_some(series.id));
                }
            }
            deleted.sort_unstable();
            deleted.dedup();
            Ok(deleted)
        };
        self.status.deleted_series[index.shard]
            .get_or_try_init(find)
            .await
            .map(Vec::as_slice)
    }

    /// Returns whether `known` has the same files and metadata as this block.
    pub(super) fn is(&self, known: &Arc<ManifestBlock>) -> bool {
        Arc::ptr_eq(&self.known, known) || (self.known.files == known.files && self.known.meta == known.meta)
    }

    /// Builds the query error for a corrupt header, and schedules a new download.
    pub(super) fn suspect_index(&self, error: IndexError) -> SelectError {
        self.status.suspect.store(true, Ordering::Relaxed);
        self.corrupt(error)
    }

    /// Builds the query error for a corrupt series entry. The header may belong to a different index, so it is
    /// downloaded again once.
    pub(super) fn suspect_entry(&self, error: IndexError) -> SelectError {
        match self.status.renewed.load(Ordering::Relaxed) {
            true => self.corrupt(error),
            false => self.suspect_index(error),
        }
    }

    /// Builds the query error for corrupt data. Logs only the first one per block.
    pub(super) fn corrupt(&self, error: impl std::fmt::Display) -> SelectError {
        if !self.status.logged.swap(true, Ordering::Relaxed) {
            tracing::error!(block = %self.ulid(), %error, "a block is damaged: queries that need the damaged data fail");
        }
        select_error(&self.ulid().to_string(), error)
    }

    /// Builds the query error for a failed read. A missing file is reported as corruption, so that the query can
    /// continue with other blocks.
    pub(super) fn read_error(&self, file: &str, error: object_store::Error) -> SelectError {
        if matches!(error, object_store::Error::NotFound { .. }) {
            self.status.missing.store(true, Ordering::Relaxed);
        }
        match error {
            object_store::Error::NotFound { .. } => SelectError::Corrupt(
                BlockVanished.because(format!("block {}: {file} is not in the bucket any more", self.ulid())),
            ),
            error => SelectError::unavailable(format!("block {}: read {file}: {error}", self.ulid())),
        }
    }

    /// Returns the entries of the ascending `ids`, from the header, the cache or else the bucket.
    pub(super) async fn entries(
        &self,
        shared: &Shared,
        index: &Header,
        ids: &[u32],
        streams: usize,
        caching: Caching,
    ) -> Result<Entries, SelectError> {
        let ranges = index.entry_ranges(ids).map_err(|error| self.suspect_index(error))?;
        let (mut entries, mut wants) = (Entries::default(), Vec::new());
        for (number, wanted) in ranges.iter().enumerate() {
            let length = (wanted.range.end - wanted.range.start) as usize;
            if let Some(bytes) = index.entry(wanted.id).and_then(|rest| rest.get(..length)) {
                entries.add(wanted, bytes);
                continue;
            }
            let is_intact = |bytes: &Bytes| is_entry_intact(bytes).then_some(());
            let cached = match caching {
                Caching::On => shared.cache.get_intact(&self.entry_part(wanted), is_intact),
                Caching::Bypass => None,
            };
            match cached {
                Some((bytes, ())) => {
                    shared.metrics.cache_hits.inc();
                    entries.add(wanted, &bytes);
                }
                None => wants.push(Want {
                    file: 0,
                    begin: wanted.range.start,
                    end: wanted.behind.map_or(wanted.range.end, |(_, end)| end),
                    number,
                }),
            }
        }
        let object = block_object(self.ulid(), INDEX_FILE);
        let reads = plan(wants, &shared.settings.plan_bounds(streams))
            .into_iter()
            .map(|fetch| async {
                let read = shared.reads.runs(&object, &fetch.runs).await;
                read.map(|bytes| (bytes, fetch))
            });
        let mut reads = futures::stream::iter(reads).buffer_unordered(shared.reads.concurrency());
        while let Some((bytes, fetch)) = reads
            .try_next()
            .await
            .map_err(|error| self.read_error(INDEX_FILE, error))?
        {
            shared.metrics.needed_bytes.inc_by(bytes.len() as u64);
            entries.bytes.reserve(bytes.len());
            for (start, position, wants) in fetch.layout() {
                let run = &bytes[position];
                for want in wants {
                    let entry = &run[(want.begin - start) as usize..(want.end - start) as usize];
                    if caching == Caching::On {
                        let part = self.entry_part(&ranges[want.number]);
                        shared.cache.put(part, Bytes::copy_from_slice(entry));
                    }
                    entries.add(&ranges[want.number], entry);
                }
            }
        }
        Ok(entries.finish())
    }

    fn entry_part(&self, wanted: &EntryRange) -> Part {
        Part::entry(self.ulid(), wanted.id)
    }

    fn chunk_part(&self, chunk: &ChunkRef) -> Part {
        Part::chunk(self.ulid(), chunk.segment(), chunk.offset())
    }

    /// Returns the byte ranges to read for a series' chunks. `behind` is the chunk that follows the last of `chunks`,
    /// and is used to estimate where that one ends. Chunks that lie outside their segment are skipped and recorded in
    /// `gaps`.
    pub(super) fn wants(&self, chunks: &[ChunkRef], behind: Option<&ChunkRef>, gaps: &Gaps) -> Vec<ChunkWant> {
        let stats = self
            .meta()
            .thanos
            .as_ref()
            .map(|thanos| thanos.index_stats.chunk_max_size);
        let guess = stats.filter(|size| *size > 0).unwrap_or(CHUNK_BYTES_GUESS);
        let mut wants = Vec::with_capacity(chunks.len());
        for (index, chunk) in chunks.iter().enumerate() {
            let size = self.segment_size(chunk);
            let position = |chunk: &ChunkRef| (chunk.segment(), chunk.offset());
            if u64::from(chunk.offset()) >= size {
                gaps.note(A_CHUNK, &self.damaged(chunk, "it lies outside of its segment"));
                continue;
            }
            let next = chunks.get(index + 1).or(behind).map(position);
            wants.push(ChunkWant {
                chunk: *chunk,
                end: likely_end(position(chunk), next, guess, size),
                series: 0,
            });
        }
        wants
    }

    fn segment_size(&self, chunk: &ChunkRef) -> u64 {
        self.segments.get(chunk.segment() as usize).copied().unwrap_or(0)
    }

    /// Returns the cached chunks among `wants`, each with its series index, and a read plan for the rest.
    pub(super) fn cached_and_plan(
        &self,
        shared: &Shared,
        wants: &[ChunkWant],
        streams: usize,
        caching: Caching,
    ) -> (Vec<(usize, Chunk)>, Vec<Fetch>) {
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        let mut first = 0;
        for group in wants.chunk_by(|a, b| stripe_of(a) == stripe_of(b)) {
            let numbers = first..;
            first += group.len();
            if caching == Caching::On
                && let Some(chunks) = self.cached_stripe(shared, group)
            {
                found.extend(chunks);
                continue;
            }
            for (number, want) in numbers.zip(group) {
                let part = self.chunk_part(&want.chunk);
                let cached = match caching {
                    Caching::On => shared.cache.get_intact(&part, |bytes| read_frame(bytes, 0).ok()),
                    Caching::Bypass => None,
                };
                match cached {
                    Some((_, frame)) => found.push((want.series, chunk_of(&want.chunk, frame.encoding, frame.data))),
                    None => missing.push(Want {
                        file: want.chunk.segment(),
                        begin: u64::from(want.chunk.offset()),
                        end: want.end,
                        number,
                    }),
                }
            }
        }
        shared.metrics.cache_hits.inc_by(found.len() as u64);
        (found, plan(missing, &shared.settings.plan_bounds(streams)))
    }

    /// Returns the chunks of `group`, which all start in one stripe, if that stripe is cached.
    fn cached_stripe(&self, shared: &Shared, group: &[ChunkWant]) -> Option<Vec<(usize, Chunk)>> {
        let part = Part::stripe(self.ulid(), stripe_of(group.first()?));
        let (stripe, (mut chunks, needed)) = shared
            .cache
            .get_intact(&part, |stripe| read_stripe(stripe, group.iter()))?;
        if needed < stripe.len() / 4 * 3 {
            // The query is charged only for its chunks, so they must not keep the stripe allocated.
            for (_, chunk) in &mut chunks {
                chunk.data = Bytes::copy_from_slice(&chunk.data);
            }
        }
        Some(chunks)
    }

    /// Caches the stripe in which the chunks of `group` start, if they are intact, of one series, and fill it. `run`
    /// holds the segment from the offset `start` on. Returns the result of [`read_stripe`].
    fn cache_stripe(
        &self,
        shared: &Shared,
        wants: &[ChunkWant],
        group: &[Want],
        (start, run): (u64, &Bytes),
    ) -> Option<(Vec<(usize, Chunk)>, usize)> {
        let [first, .., last] = group else { return None };
        if wants[first.number].series != wants[last.number].series {
            return None;
        }
        let (position, last) = (stripe_of(&wants[first.number]), (last.begin - start) as usize);
        let begin = u64::from(position.1).checked_sub(start)? as usize;
        let stripe = run.get(begin..last + read_frame(run, last).ok()?.len)?;
        let stripe = (stripe.len() >= STRIPE_BYTES as usize).then(|| Bytes::copy_from_slice(stripe))?;
        let read = read_stripe(&stripe, group.iter().map(|want| &wants[want.number]))?;
        shared.cache.put(Part::stripe(self.ulid(), position), stripe);
        Some(read)
    }

    /// Executes one fetch and returns its chunks, each with its series index. Corrupt chunks are skipped and recorded
    /// in `gaps`.
    pub(super) async fn read(
        &self,
        shared: &Shared,
        wants: &[ChunkWant],
        fetch: Fetch,
        caching: Caching,
        gaps: &Gaps,
    ) -> Result<Vec<(usize, Chunk)>, SelectError> {
        let path = chunks_object(self.ulid(), fetch.file);
        let bytes = shared.reads.runs(&path, &fetch.runs).await;
        let bytes = bytes.map_err(|error| self.read_error(path.as_ref(), error));
        let Some(bytes) = gaps.tolerate("a part of a block", bytes)? else {
            return Ok(Vec::new());
        };
        let (mut chunks, mut longer) = (Vec::with_capacity(fetch.wants.len()), Vec::new());
        let mut needed = 0;
        for (start, position, inside) in fetch.layout() {
            // Slice out this run, so that a chunk that is longer than estimated is reported as truncated instead of
            // continuing into the next run's bytes.
            let run = bytes.slice(position);
            for group in inside.chunk_by(|a, b| stripe_of(&wants[a.number]) == stripe_of(&wants[b.number])) {
                if caching == Caching::On
                    && let Some((found, length)) = self.cache_stripe(shared, wants, group, (start, &run))
                {
                    needed += length;
                    chunks.extend(found);
                    continue;
                }
                for want in group {
                    let ChunkWant { chunk, series, .. } = wants[want.number];
                    let offset = (want.begin - start) as usize;
                    match read_frame(&run, offset) {
                        // Nothing is cached and the buffer holds only wanted bytes, so the chunks can share it without
                        // copying.
                        Ok(frame) if caching == Caching::Bypass => {
                            needed += frame.len;
                            chunks.push((series, chunk_of(&chunk, frame.encoding, frame.data)));
                        }
                        Ok(frame) => {
                            needed += frame.len;
                            // Copy the chunk, because caching a slice would keep the whole buffer alive.
                            let whole = Bytes::copy_from_slice(&run[offset..offset + frame.len]);
                            // The checksum follows the data.
                            let end = whole.len() - CHECKSUM_BYTES;
                            let data = whole.slice(end - frame.data.len()..end);
                            shared.cache.put(self.chunk_part(&chunk), whole);
                            chunks.push((series, chunk_of(&chunk, frame.encoding, data)));
                        }
                        Err(FrameError::Truncated { needed }) => longer.push((series, chunk, needed)),
                        Err(error) => gaps.note(A_CHUNK, &self.damaged(&chunk, &error)),
                    }
                }
            }
        }
        shared.metrics.needed_bytes.inc_by(needed as u64);
        if caching == Caching::Bypass && needed < bytes.len() / 8 * 7 {
            // The lengths were overestimated, so copy the chunks to free the oversized buffer.
            for (_, chunk) in &mut chunks {
                chunk.data = Bytes::copy_from_slice(&chunk.data);
            }
        }
        drop(bytes);
        for (series, chunk, needed) in longer {
            let read = self.read_longer(shared, &chunk, needed).await;
            if let Some((encoding, data)) = gaps.tolerate(A_CHUNK, read)? {
                chunks.push((series, chunk_of(&chunk, encoding, data)));
            }
        }
        Ok(chunks)
    }

    /// Rereads a chunk that is longer than estimated.
    async fn read_longer(&self, shared: &Shared, chunk: &ChunkRef, needed: usize) -> Result<(u8, Bytes), SelectError> {
        let path = chunks_object(self.ulid(), chunk.segment());
        let start = u64::from(chunk.offset());
        let mut needed = needed as u64;
        for _ in 0..REREADS_MAX {
            if start + needed > self.segment_size(chunk) {
                break;
            }
            let bytes = shared.reads.range(&path, start..start + needed).await;
            let bytes = bytes.map_err(|error| self.read_error(path.as_ref(), error))?;
            match read_frame(&bytes, 0) {
                Ok(frame) => return Ok((frame.encoding, frame.data)),
                Err(FrameError::Truncated { needed: more }) => needed = more as u64,
                Err(error) => return Err(self.damaged(chunk, &error)),
            }
        }
        Err(self.damaged(chunk, "it does not end inside its segment"))
    }

    fn damaged(&self, chunk: &ChunkRef, error: impl std::fmt::Display) -> SelectError {
        let (segment, offset) = (chunk.segment() + 1, chunk.offset());
        self.corrupt(format_args!("chunk at {offset} of segment {segment}: {error}"))
    }
}

/// Returns the segment and offset of the stripe in which a chunk starts.
fn stripe_of(want: &ChunkWant) -> (u32, u32) {
    (want.chunk.segment(), want.chunk.offset() / STRIPE_BYTES * STRIPE_BYTES)
}

/// Returns chunks of a stripe, each with its series index, and their stored bytes. Returns `None` if one is corrupt.
fn read_stripe<'a>(
    stripe: &Bytes,
    wants: impl ExactSizeIterator<Item = &'a ChunkWant>,
) -> Option<(Vec<(usize, Chunk)>, usize)> {
    let (mut chunks, mut bytes) = (Vec::with_capacity(wants.len()), 0);
    for want in wants {
        let frame = read_frame(stripe, (want.chunk.offset() % STRIPE_BYTES) as usize).ok()?;
        bytes += frame.len;
        chunks.push((want.series, chunk_of(&want.chunk, frame.encoding, frame.data)));
    }
    Some((chunks, bytes))
}

fn chunk_of(chunk: &ChunkRef, encoding: u8, data: Bytes) -> Chunk {
    Chunk {
        min_time: chunk.min_time,
        max_time: chunk.max_time,
        encoding,
        data,
    }
}
