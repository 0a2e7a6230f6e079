//! A shard: the samples of a range of series, behind one lock.
//!
//! Shards are ranges of slots rather than hash partitions. Slots are assigned in arrival order, so a sender's batch
//! touches few shards, each for a long run. A series' position within its shard is called its row.

mod activity;
mod delete;
mod idle;
mod known;
mod read;
mod splice;
mod starts;
mod window;

pub(crate) use known::{Lookup, is_same_histogram};
pub(crate) use splice::{Sample, decode_samples, is_same_value};

use super::{
    chunk::{Blocks, FLAG_FREE, FLAG_HISTOGRAM, FLAG_OPEN_HISTOGRAMS, FLAG_STARTS, Hashed, Hot, NEVER, Paused},
    out_of_order::{OooSamples, OooValue},
    sealed::{ChunkInfo, Sealed, SealedChunks},
};
use model::{
    cpu::prefetch::prefetch,
    histogram::Histogram,
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp, block_start},
};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, atomic::AtomicUsize},
};
use storage::chunk::{ChunkError, ENCODING_XOR, HistogramChunk, StartRuns};

/// Number of series per shard.
pub(crate) const SHARD_SLOTS: usize = 4096;

/// The number of series at which a shard reserves its full capacity, to avoid repeated copying as it grows.
const RESERVE_FULL_AT: usize = 256;

/// Returns the row of `slot`: its position within its shard.
#[inline]
pub(crate) fn row_of(slot: u32) -> usize {
    slot as usize % SHARD_SLOTS
}

/// Number of series that readers prefetch at once.
pub(crate) const PREFETCH_SERIES: usize = 32;

/// While samples are appended in row order, the state of the series this many rows ahead is prefetched.
const PREFETCH_DISTANCE: usize = 8;

/// Returns the index of the shard that contains `slot`.
#[inline]
pub(crate) fn shard_of(slot: u32) -> usize {
    slot as usize / SHARD_SLOTS
}

/// The per-series state that is not needed for every sample.
#[derive(Debug, Default)]
struct Cold {
    /// The first 64-byte memory block of the series' open chunk, if it has one.
    first_block: u32,
    /// The Unix minute of the series' first sample, set when that sample leaves the head; 0 until then.
    began_minute: u32,
    /// Sealed chunks, ascending by time.
    sealed: Vec<Sealed>,
}

impl Cold {
    /// Adds a sealed chunk. The list starts with a capacity of one instead of `Vec`'s four, because a series that is
    /// rarely scraped, or cut early, has only one chunk per two-hour window.
    fn push(&mut self, sealed: Sealed) {
        if self.sealed.len() == self.sealed.capacity() {
            self.sealed.reserve_exact(1 + self.sealed.len());
        }
        self.sealed.push(sealed);
    }
}

/// The samples of up to [`SHARD_SLOTS`] series.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) hot: Vec<Hot>,
    cold: Vec<Cold>,
    blocks: Blocks,
    /// Cached hashes of the open chunks, by row. Empty until a distributed read asks for digests of this shard's
    /// series.
    hashed: Vec<Hashed>,
    sealed: SealedChunks,
    /// Open chunks of series whose newest samples are histograms.
    histograms: HashMap<usize, HistogramChunk>,
    /// The start timestamps of the open chunks that have any.
    starts: HashMap<usize, StartRuns, foldhash::fast::FixedState>,
    /// Out-of-order samples and backfill.
    ooo: OooSamples,
}

impl Shard {
    /// Returns an empty shard that accounts its out-of-order memory in `ooo_bytes`.
    pub(crate) fn counting(ooo_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            hot: Vec::new(),
            cold: Vec::new(),
            blocks: Blocks::new(),
            hashed: Vec::new(),
            sealed: SealedChunks::default(),
            histograms: HashMap::new(),
            starts: HashMap::default(),
            ooo: OooSamples::counted(ooo_bytes),
        }
    }

    /// Puts a new series into a free row.
    pub(crate) fn insert(&mut self, row: usize, hot: Hot) {
        if row == RESERVE_FULL_AT && self.hot.capacity() < SHARD_SLOTS {
            // A shard that has grown this far usually fills up, and untouched capacity takes no physical memory.
            self.hot.reserve_exact(SHARD_SLOTS - self.hot.len());
            self.cold.reserve_exact(SHARD_SLOTS - self.cold.len());
        }
        while self.hot.len() <= row {
            self.hot.push(Hot::free());
            self.cold.push(Cold::default());
        }
        self.hot[row] = hot;
        self.cold[row] = Cold::default();
    }

    /// Returns the hot state at `row`, if the row still holds series `number`.
    pub(crate) fn series(&self, row: usize, number: u64) -> Option<&Hot> {
        self.hot
            .get(row)
            .filter(|hot| hot.number == number && hot.flags & FLAG_FREE == 0)
    }

    /// Prefetches the hot state at `row`, if the row exists.
    #[inline(always)]
    pub(crate) fn prefetch_hot(&self, row: usize) {
        self.hot.get(row).inspect(|hot| prefetch(*hot));
    }

    /// Prefetches the block that receives the series' next bits.
    #[inline(always)]
    pub(crate) fn prefetch_end(&self, row: usize) {
        self.hot.get(row).inspect(|hot| hot.prefetch_end(&self.blocks));
    }

    /// Prefetches the rows after `row`, for callers that append in row order. A row's `Hot` state is fetched earlier
    /// than the end of its open chunk, because it holds the address of that end.
    #[inline(always)]
    pub(crate) fn prefetch_ahead(&self, row: usize) {
        self.prefetch_hot(row + 2 * PREFETCH_DISTANCE);
        self.prefetch_end(row + PREFETCH_DISTANCE);
    }

    /// Fast path: appends a float that simply continues the open chunk, if `row` holds a series of `tenant` whose
    /// number has `generation` as its low 32 bits. Returns the series number and the base for the WAL's XOR encoding:
    /// the previous value if it was logged in `epoch`, else 0. Returns `None`, changing nothing, if the slow path is
    /// needed.
    #[inline(always)]
    pub(crate) fn try_append_fast(
        &mut self,
        row: usize,
        (tenant, generation): (u32, u32),
        (at, bits): (Timestamp, u64),
        epoch: u32,
    ) -> Option<(u64, u64)> {
        let hot = self.hot.get_mut(row)?;
        if hot.flags != 0 || hot.tenant != tenant || hot.number as u32 != generation {
            return None;
        }
        let base = if hot.epoch == epoch { hot.last_bits } else { 0 };
        if !hot.try_append_fast(&mut self.blocks, at, bits) {
            return None;
        }
        hot.epoch = epoch;
        Some((hot.number, base))
    }

    /// Fast path for replay: appends a float that simply continues the open chunk. Otherwise returns false and changes
    /// nothing.
    #[inline(always)]
    pub(crate) fn try_replay_fast(&mut self, row: usize, at: Timestamp, bits: u64) -> bool {
        let hot = &mut self.hot[row];
        hot.flags == 0 && hot.try_append_fast(&mut self.blocks, at, bits)
    }

    /// Appends a float that is newer than the series' newest sample. Returns whether it started a chunk.
    #[inline(always)]
    pub(crate) fn append_float(&mut self, row: usize, at: Timestamp, bits: u64) -> bool {
        let hot = &mut self.hot[row];
        if hot.flags == 0 && hot.open_count() > 0 && !hot.must_cut(at) {
            return hot.append(&mut self.blocks, at, bits);
        }
        self.append_other_float(row, at, bits)
    }

    /// The slow path of [`Self::append_float`]: a chunk must be started, or the open one has start timestamps.
    #[cold]
    fn append_other_float(&mut self, row: usize, at: Timestamp, bits: u64) -> bool {
        if self.hot[row].flags & FLAG_STARTS != 0 {
            return self.append_started_float(row, at, bits, 0);
        }
        self.begin_chunk(row, at, bits);
        true
    }

    /// Begins a chunk with a float.
    #[cold]
    fn begin_chunk(&mut self, row: usize, at: Timestamp, bits: u64) {
        if self.hot[row].flags != 0 {
            self.leave_histograms(row);
        } else {
            self.seal(row);
        }
        let hot = &mut self.hot[row];
        hot.append(&mut self.blocks, at, bits);
        self.cold[row].first_block = hot.first_block(&self.blocks);
    }

    #[cold]
    fn leave_histograms(&mut self, row: usize) {
        self.seal(row);
        self.hot[row].flags &= !FLAG_HISTOGRAM;
    }

    /// Appends a histogram that is newer than the series' newest sample. Returns whether it started a chunk.
    pub(crate) fn append_started_histogram(
        &mut self,
        row: usize,
        at: Timestamp,
        histogram: &Histogram,
        start: Timestamp,
    ) -> bool {
        let continues = |chunk: &HistogramChunk| !chunk.is_full() && block_start(chunk.first_at()) == block_start(at);
        let open = self.histograms.get_mut(&row).filter(|chunk| continues(chunk));
        let appended = open.is_some_and(|chunk| chunk.append(at, histogram));
        if !appended {
            // The previous histogram chunk, if any, is needed to detect a counter reset.
            let previous = self.histograms.get(&row).cloned();
            self.seal(row);
            self.histograms
                .insert(row, HistogramChunk::begin(at, histogram, previous.as_ref()));
        }
        let hot = &mut self.hot[row];
        let previous = std::mem::replace(&mut hot.last_at, at);
        hot.leave_floats(histogram.is_stale());
        hot.flags |= FLAG_OPEN_HISTOGRAMS;
        if start != 0 || hot.flags & FLAG_STARTS != 0 {
            let index = self.histograms.get(&row).map_or(0, |chunk| chunk.count() - 1);
            self.note_start(row, index, (previous, at), start);
        }
        !appended
    }

    /// Reopens a histogram chunk for appending. Returns false if it cannot be decoded.
    pub(crate) fn restore_histograms(&mut self, row: usize, encoding: u8, data: &[u8]) -> bool {
        let Ok(chunk) = HistogramChunk::resume(encoding, data) else {
            return false;
        };
        self.seal(row);
        let hot = &mut self.hot[row];
        hot.last_at = chunk.last_at();
        hot.flags |= FLAG_HISTOGRAM | FLAG_OPEN_HISTOGRAMS;
        self.histograms.insert(row, chunk);
        self.restore_starts(row, encoding, data);
        true
    }

    /// Reopens a float chunk in a series without samples; see [`Hot::resume`] for `span` and `newest`. Returns false if
    /// the series has samples or the chunk is invalid.
    pub(crate) fn restore_floats(
        &mut self,
        row: usize,
        data: &[u8],
        paused: Paused,
        span: u32,
        newest: (Timestamp, u64),
    ) -> bool {
        let hot = &mut self.hot[row];
        if hot.flags != 0 || hot.last_at != NEVER || hot.open_count() > 0 {
            return false;
        }
        let Some(first_block) = hot.resume(&mut self.blocks, data, paused, span, newest) else {
            return false;
        };
        self.cold[row].first_block = first_block;
        true
    }

    /// Seals the open chunk, if there is one.
    #[cold]
    pub(crate) fn seal(&mut self, row: usize) {
        let starts = self.take_starts(row);
        let trailer = |out: &mut Vec<u8>| starts.iter().for_each(|starts| starts.write(out));
        let (hot, cold) = (&mut self.hot[row], &mut self.cold[row]);
        if hot.flags & FLAG_OPEN_HISTOGRAMS != 0 {
            hot.flags &= !FLAG_OPEN_HISTOGRAMS;
            if let Some(chunk) = self.histograms.remove(&row) {
                let info = histogram_info(&chunk);
                cold.push(self.sealed.add(info, |out| {
                    out.extend_from_slice(chunk.data());
                    trailer(out);
                }));
            }
            return;
        }
        if hot.open_count() == 0 {
            return;
        }
        let info = ChunkInfo {
            min_time: hot.open_begin(),
            max_time: hot.last_at,
            samples: hot.open_count(),
            encoding: ENCODING_XOR,
        };
        let sealed = self.sealed.add(info, |out| {
            hot.copy_open(&self.blocks, cold.first_block, out);
            trailer(out);
        });
        hot.close(&mut self.blocks, cold.first_block);
        cold.push(sealed);
        if let Some(hashed) = self.hashed.get_mut(row) {
            *hashed = Hashed::default();
        }
    }

    /// Returns the metadata of the series' open chunk, if there is one.
    pub(crate) fn open_chunk(&self, row: usize) -> Option<ChunkInfo> {
        let hot = &self.hot[row];
        if hot.flags & FLAG_OPEN_HISTOGRAMS != 0 {
            return self.histograms.get(&row).map(histogram_info);
        }
        (hot.open_count() > 0).then(|| ChunkInfo {
            min_time: hot.open_begin(),
            max_time: hot.last_at,
            samples: hot.open_count(),
            encoding: ENCODING_XOR,
        })
    }

    /// Prefetches a series' open chunk and its list of sealed chunks.
    pub(crate) fn prefetch_chunks(&self, row: usize) {
        if let (Some(hot), Some(cold)) = (self.hot.get(row), self.cold.get(row)) {
            cold.sealed.first().inspect(|sealed| prefetch(*sealed));
            hot.prefetch_open(&self.blocks, cold.first_block);
        }
    }

    /// Appends the bytes of the open chunk to `out`.
    pub(crate) fn copy_open(&self, row: usize, out: &mut Vec<u8>) {
        let hot = &self.hot[row];
        if hot.flags & FLAG_OPEN_HISTOGRAMS == 0 {
            hot.copy_open(&self.blocks, self.cold[row].first_block, out);
        } else if let Some(chunk) = self.histograms.get(&row) {
            out.extend_from_slice(chunk.data());
        }
        if hot.flags & FLAG_STARTS != 0 {
            self.starts.get(&row).inspect(|starts| starts.write(out));
        }
    }

    /// Adds a sealed chunk that is newer than all others. Does not update the series' newest sample.
    pub(crate) fn add_sealed(&mut self, row: usize, info: ChunkInfo, data: &[u8]) {
        let sealed = self.sealed.add(info, |out| out.extend_from_slice(data));
        self.cold[row].push(sealed);
    }

    /// Adds an out-of-order sample. [`Self::lookup`] must have found no sample at `at`.
    pub(crate) fn insert_ooo(&mut self, row: usize, at: Timestamp, value: OooValue) {
        self.ooo.insert(row, at, value, &mut self.sealed);
    }

    /// Returns whether the series' out-of-order samples would exceed `bytes` when decoded. See
    /// [`OooSamples::decodes_beyond`].
    pub(crate) fn ooo_decodes_beyond(&self, row: usize, value: &OooValue, bytes: usize) -> bool {
        self.ooo.decodes_beyond(row, value, bytes)
    }

    /// Adds an already encoded chunk of out-of-order samples.
    pub(crate) fn add_ooo(&mut self, row: usize, info: ChunkInfo, data: &[u8]) {
        self.ooo.add_packed(row, info, data, &mut self.sealed);
    }

    /// Returns a series' sealed chunks, the shard's out-of-order samples, and the chunk storage of both.
    pub(super) fn chunks_of(&mut self, row: usize) -> (&mut Vec<Sealed>, &mut OooSamples, &mut SealedChunks) {
        (&mut self.cold[row].sealed, &mut self.ooo, &mut self.sealed)
    }

    /// Returns the rows of the series with out-of-order samples.
    pub(crate) fn ooo_rows(&self) -> Vec<usize> {
        self.ooo.rows()
    }

    /// Adds each series' out-of-order bytes to its tenant's entry in `by_tenant`.
    pub(crate) fn count_ooo(&self, by_tenant: &mut BTreeMap<u32, usize>) {
        for (row, bytes) in self.ooo.sizes() {
            *by_tenant.entry(self.hot[row].tenant).or_default() += bytes;
        }
    }

    /// Returns the time range of a series' out-of-order samples.
    pub(crate) fn ooo_span(&self, row: usize) -> Option<TimeRange> {
        self.ooo.extent(row).map(|(_, span)| span)
    }

    /// Decodes the out-of-order samples of a series.
    pub(crate) fn read_ooo(&self, row: usize) -> Result<SampleBuffer, ChunkError> {
        self.ooo.read(row, &self.sealed)
    }

    /// Replaces the out-of-order samples of a series.
    pub(crate) fn replace_ooo(&mut self, row: usize, samples: &SampleBuffer) {
        self.ooo.replace(row, samples, &mut self.sealed);
    }

    /// Appends the series' out-of-order chunks that are in none of `blocks`.
    pub(crate) fn copy_ooo(&self, row: usize, blocks: &HashSet<u32>, out: &mut Vec<Chunk>) {
        self.ooo.copy_chunks(row, TimeRange::ALL, blocks, &self.sealed, out);
    }

    /// Frees the row of a series returned by [`Self::idle`].
    pub(crate) fn remove(&mut self, row: usize) {
        self.ooo.remove(row, &mut self.sealed);
        self.seal(row);
        for sealed in std::mem::take(&mut self.cold[row].sealed) {
            self.sealed.remove(&sealed);
        }
        self.hot[row] = Hot::free();
    }

    /// Releases memory after series were removed.
    pub(crate) fn shrink(&mut self) {
        let is_free = |hot: &Hot| hot.flags & FLAG_FREE != 0;
        let len = self
            .hot
            .iter()
            .rposition(|hot| !is_free(hot))
            .map_or(0, |last| last + 1);
        self.hot.truncate(len);
        self.cold.truncate(len);
        self.hashed = Vec::new();
        self.starts.shrink_to_fit();
        if self.hot.capacity() > 2 * len {
            self.hot.shrink_to_fit();
            self.cold.shrink_to_fit();
        }
        self.blocks.shrink();
    }

    /// Returns the sealed chunks of a series.
    pub(crate) fn sealed(&self, row: usize) -> &[Sealed] {
        self.cold.get(row).map_or(&[], |cold| &cold.sealed)
    }

    /// Returns the storage of the shard's sealed chunks, so that the caller can move its full buffers ("pieces") to
    /// files.
    pub(crate) fn pieces(&mut self) -> &mut SealedChunks {
        &mut self.sealed
    }

    /// Returns the bytes of a sealed chunk.
    pub(crate) fn sealed_bytes(&self, sealed: &Sealed) -> &[u8] {
        self.sealed.view(sealed)
    }

    /// Returns a series' chunk count and the time range of its samples, or `None` for a free row.
    pub(crate) fn extent(&self, row: usize) -> Option<(u64, Option<(Timestamp, Timestamp)>)> {
        self.hot.get(row).filter(|hot| hot.flags & FLAG_FREE == 0)?;
        let (sealed, open) = (&self.cold[row].sealed, self.open_chunk(row));
        let min = sealed
            .first()
            .map(|first| first.min_time)
            .or(open.map(|open| open.min_time));
        let max = open.map(|open| open.max_time).or(sealed.last().map(Sealed::max_time));
        let in_order = min.zip(max);
        let chunks = sealed.len() as u64 + u64::from(open.is_some());
        let Some((ooo_chunks, ooo)) = self.ooo.extent(row) else {
            return Some((chunks, in_order));
        };
        let (min, max) = in_order.unwrap_or((ooo.min, ooo.max));
        Some((chunks + ooo_chunks, Some((min.min(ooo.min), max.max(ooo.max)))))
    }

    /// Returns the bytes that a cut would free: open float chunks, and the list entries of sealed chunks not yet
    /// written to a block.
    pub(crate) fn uncut_bytes(&self) -> usize {
        let sealed = self.cold.iter().flat_map(|cold| &cold.sealed);
        self.blocks.used_bytes() + sealed.filter(|sealed| sealed.block == 0).count() * size_of::<Sealed>()
    }

    /// The number of series with an open chunk of histograms.
    pub(crate) fn open_histograms(&self) -> usize {
        self.histograms.len()
    }

    /// Returns the heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        let lists: usize = self
            .cold
            .iter()
            .map(|cold| cold.sealed.capacity() * size_of::<Sealed>())
            .sum();
        let open = |chunk: &HistogramChunk| size_of_val(chunk) + chunk.data().len();
        self.hot.capacity() * size_of::<Hot>()
            + self.histograms.values().map(open).sum::<usize>()
            + self.cold.capacity() * size_of::<Cold>()
            + self.hashed.capacity() * size_of::<Hashed>()
            + lists
            + self.starts_memory()
            + self.blocks.memory()
            + self.sealed.memory()
    }
}

fn histogram_info(chunk: &HistogramChunk) -> ChunkInfo {
    ChunkInfo {
        min_time: chunk.first_at(),
        max_time: chunk.last_at(),
        samples: chunk.count(),
        encoding: chunk.encoding(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::time::BLOCK_RANGE_MS;
    use storage::chunk;

    fn samples(chunks: &[Chunk]) -> Vec<(i64, f64)> {
        let mut buffer = SampleBuffer::default();
        for chunk in chunks {
            chunk::decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut buffer).unwrap();
        }
        buffer.timestamps.into_iter().zip(buffer.values).collect()
    }

    #[test]
    fn samples_are_readable_until_their_window_is_cut_and_dropped() {
        let mut shard = Shard::counting(Arc::default());
        shard.insert(5, Hot::new(1, 0));
        let expected: Vec<_> = (1..1000).map(|index| (index * 15_000, index as f64 / 3.0)).collect();
        for &(at, value) in &expected {
            shard.append_float(5, at, value.to_bits());
        }
        for &(at, value) in &expected {
            assert_eq!(shard.lookup(5, at), Lookup::Float(value.to_bits()));
            assert_eq!(shard.lookup(5, at + 1), Lookup::Absent);
        }
        assert_eq!(shard.lookup(5, 0), Lookup::Absent);
        let chunks = shard.all_chunks(5);
        assert_eq!(samples(&chunks), expected);

        let marked = shard.mark_window(0, &[4, 5, 6], (0, BLOCK_RANGE_MS), 7);
        assert_eq!(
            (marked.rows, marked.range),
            (vec![5], TimeRange::new(15_000, BLOCK_RANGE_MS - 15_000))
        );
        let mut chunks = Vec::new();
        shard.marked_chunks(5, 7, &mut chunks);
        let chunks: Vec<Chunk> = chunks.into_iter().map(|summed| summed.chunk).collect();
        assert_eq!(samples(&chunks), expected[..479]);
        assert!(
            shard.mark_window(0, &[5], (0, BLOCK_RANGE_MS), 8).rows.is_empty(),
            "a chunk is in one block only"
        );
        assert!(
            shard.mark_window(1, &[5], (0, i64::MAX), 8).rows.is_empty(),
            "the series is of another tenant"
        );
        shard.unmark(7);
        assert_eq!(shard.mark_window(0, &[5], (0, BLOCK_RANGE_MS), 8).rows, [5]);
        shard.forget(&HashSet::from([8]));
        let rest = shard.all_chunks(5);
        assert_eq!(samples(&rest), expected[479..]);
        assert!(shard.idle(|_| true).is_empty());
    }

    #[test]
    fn a_shard_without_series_takes_no_memory() {
        let mut shard = Shard::counting(Arc::default());
        for row in 0..1000 {
            shard.insert(row, Hot::new(row as u64 + 1, 0));
            shard.append_float(row, 1, 0);
        }
        let full = shard.memory();
        (1..1000).for_each(|row| shard.remove(row));
        shard.shrink();
        assert!(shard.memory() < full / 2, "{} of {full}", shard.memory());
        assert!(shard.series(0, 1).is_some() && shard.series(999, 1000).is_none());
        shard.remove(0);
        shard.shrink();
        assert_eq!(shard.memory(), 0);
        shard.insert(7, Hot::new(2000, 0));
        shard.append_float(7, 1, 0);
        assert!(shard.series(7, 2000).is_some() && shard.series(6, 7).is_none());
    }
}
