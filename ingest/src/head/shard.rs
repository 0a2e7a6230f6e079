//! The samples of a range of series, behind one lock.
//!
//! A shard is a range of slots, not a hash of them: series are numbered as they come, so a batch of one sender touches few shards, each
//! for a long run.

mod delete;
mod idle;
mod known;
mod read;
mod splice;
mod starts;
mod window;

pub(crate) use known::{Lookup, is_same_histogram};
pub(crate) use splice::{Sample, decode_samples};

use super::{
    chunk::{Blocks, FLAG_FREE, FLAG_HISTOGRAM, FLAG_OPEN_HISTOGRAMS, FLAG_STARTS, Hashed, Hot, NEVER, Paused},
    late::{LateSamples, LateValue},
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

/// Series of a shard.
pub(crate) const SHARD_SLOTS: usize = 4096;

/// A shard that has so many series makes room for all: growing step by step would copy them again and again.
const GROWN: usize = 256;

/// Where in its shard a slot lies.
#[inline]
pub(crate) fn place(slot: u32) -> usize {
    slot as usize % SHARD_SLOTS
}

/// So many series are fetched before they are read one after the other.
pub(crate) const FETCHED: usize = 32;

/// What appending needs is fetched for the series so many places behind the one at hand.
const AHEAD: usize = 8;

/// Which shard a slot lies in.
#[inline]
pub(crate) fn shard_of(slot: u32) -> usize {
    slot as usize / SHARD_SLOTS
}

/// What a series has besides its hot state.
#[derive(Debug, Default)]
struct Cold {
    /// First block of the open chunk, if there is one.
    first_block: u32,
    /// Complete chunks, ascending by time.
    sealed: Vec<Sealed>,
}

impl Cold {
    /// Adds a complete chunk. Vectors begin with room for four, but a window that is cut early or scraped rarely has one chunk.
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
    /// By place. Empty until a distributed read lists series of this shard.
    hashed: Vec<Hashed>,
    sealed: SealedChunks,
    /// Open chunks of series whose newest samples are histograms.
    histograms: HashMap<usize, HistogramChunk>,
    /// The start timestamps of the open chunks that have any.
    starts: HashMap<usize, StartRuns, foldhash::fast::FixedState>,
    /// Samples older than the newest of their series when they came.
    late: LateSamples,
}

impl Shard {
    /// An empty shard that counts the memory of its late samples in `late_bytes`.
    pub(crate) fn counting(late_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            hot: Vec::new(),
            cold: Vec::new(),
            blocks: Blocks::new(),
            hashed: Vec::new(),
            sealed: SealedChunks::default(),
            histograms: HashMap::new(),
            starts: HashMap::default(),
            late: LateSamples::counted(late_bytes),
        }
    }

    /// Puts a new series into a free place.
    pub(crate) fn insert(&mut self, place: usize, hot: Hot) {
        if place == GROWN && self.hot.capacity() < SHARD_SLOTS {
            // It will mostly become full. What is not written takes no memory.
            self.hot.reserve_exact(SHARD_SLOTS - self.hot.len());
            self.cold.reserve_exact(SHARD_SLOTS - self.cold.len());
        }
        while self.hot.len() <= place {
            self.hot.push(Hot::free());
            self.cold.push(Cold::default());
        }
        self.hot[place] = hot;
        self.cold[place] = Cold::default();
    }

    /// The hot state of the series with this number, unless it is gone.
    pub(crate) fn series(&self, place: usize, number: u64) -> Option<&Hot> {
        self.hot
            .get(place)
            .filter(|hot| hot.number == number && hot.flags & FLAG_FREE == 0)
    }

    /// Has the hot state at a place fetched, if there is one.
    #[inline(always)]
    pub(crate) fn prefetch_hot(&self, place: usize) {
        self.hot.get(place).inspect(|hot| prefetch(*hot));
    }

    /// The same of the memory that the next bits of the series there go to.
    #[inline(always)]
    pub(crate) fn prefetch_end(&self, place: usize) {
        self.hot.get(place).inspect(|hot| hot.prefetch_end(&self.blocks));
    }

    /// For who appends to series in their order: has fetched what those behind a place need. Their hot states tell where their chunks
    /// end, so they come first.
    #[inline(always)]
    pub(crate) fn prefetch_behind(&self, place: usize) {
        self.prefetch_hot(place + 2 * AHEAD);
        self.prefetch_end(place + AHEAD);
    }

    /// Appends a float to a series of this tenant and generation if it simply goes on in its open chunk. Gives the number of the series and
    /// the bits that its value is logged against: those of its value before, if that is in the log since `epoch`. `None`, and nothing has
    /// changed, when there is anything else to be looked at.
    #[inline(always)]
    pub(crate) fn go_on(
        &mut self,
        place: usize,
        (tenant, generation): (u32, u32),
        (at, bits): (Timestamp, u64),
        epoch: u32,
    ) -> Option<(u64, u64)> {
        let hot = self.hot.get_mut(place)?;
        if hot.flags != 0 || hot.tenant != tenant || hot.number as u32 != generation {
            return None;
        }
        let base = if hot.epoch == epoch { hot.last_bits } else { 0 };
        if !hot.go_on(&mut self.blocks, at, bits) {
            return None;
        }
        hot.epoch = epoch;
        Some((hot.number, base))
    }

    /// Appends a float to the series at a place if it simply goes on in its open chunk; else tells so, and nothing has changed.
    #[inline(always)]
    pub(crate) fn go_on_with(&mut self, place: usize, at: Timestamp, bits: u64) -> bool {
        let hot = &mut self.hot[place];
        hot.flags == 0 && hot.go_on(&mut self.blocks, at, bits)
    }

    /// Appends a float that is newer than the newest sample. Tells whether a chunk began with it.
    #[inline(always)]
    pub(crate) fn append_float(&mut self, place: usize, at: Timestamp, bits: u64) -> bool {
        let hot = &mut self.hot[place];
        if hot.flags == 0 && hot.open_count() > 0 && !hot.must_cut(at) {
            return hot.append(&mut self.blocks, at, bits);
        }
        self.append_other_float(place, at, bits)
    }

    /// The same when a chunk must begin, or the open one has start timestamps.
    #[cold]
    fn append_other_float(&mut self, place: usize, at: Timestamp, bits: u64) -> bool {
        if self.hot[place].flags & FLAG_STARTS != 0 {
            return self.append_started_float(place, at, bits, 0);
        }
        self.begin_chunk(place, at, bits);
        true
    }

    /// Begins a chunk with a float.
    #[cold]
    fn begin_chunk(&mut self, place: usize, at: Timestamp, bits: u64) {
        if self.hot[place].flags != 0 {
            self.leave_histograms(place);
        } else {
            self.seal(place);
        }
        let hot = &mut self.hot[place];
        hot.append(&mut self.blocks, at, bits);
        self.cold[place].first_block = hot.first_block(&self.blocks);
    }

    #[cold]
    fn leave_histograms(&mut self, place: usize) {
        self.seal(place);
        self.hot[place].flags &= !FLAG_HISTOGRAM;
    }

    /// Appends a histogram that is newer than the newest sample. Tells whether a chunk began with it.
    pub(crate) fn append_started_histogram(
        &mut self,
        place: usize,
        at: Timestamp,
        histogram: &Histogram,
        start: Timestamp,
    ) -> bool {
        let goes_on = |chunk: &HistogramChunk| !chunk.is_full() && block_start(chunk.first_at()) == block_start(at);
        let open = self.histograms.get_mut(&place).filter(|chunk| goes_on(chunk));
        let appended = open.is_some_and(|chunk| chunk.append(at, histogram));
        if !appended {
            // The chunk before, if it held histograms, tells whether the counter was reset since.
            let previous = self.histograms.get(&place).cloned();
            self.seal(place);
            self.histograms
                .insert(place, HistogramChunk::begin(at, histogram, previous.as_ref()));
        }
        let hot = &mut self.hot[place];
        let previous = std::mem::replace(&mut hot.last_at, at);
        hot.flags |= FLAG_HISTOGRAM | FLAG_OPEN_HISTOGRAMS;
        if start != 0 || hot.flags & FLAG_STARTS != 0 {
            let index = self.histograms.get(&place).map_or(0, |chunk| chunk.count() - 1);
            self.note_start(place, index, (previous, at), start);
        }
        !appended
    }

    /// Goes on with an open chunk of histograms; `false` when it cannot be read.
    pub(crate) fn restore_histograms(&mut self, place: usize, encoding: u8, data: &[u8]) -> bool {
        let Ok(chunk) = HistogramChunk::resume(encoding, data) else {
            return false;
        };
        self.seal(place);
        let hot = &mut self.hot[place];
        hot.last_at = chunk.last_at();
        hot.flags |= FLAG_HISTOGRAM | FLAG_OPEN_HISTOGRAMS;
        self.histograms.insert(place, chunk);
        self.restore_starts(place, encoding, data);
        true
    }

    /// Goes on with an open chunk of floats, in a series that has no samples; `span` and `newest` are as [`Hot::resume`] wants them. `false`
    /// when the bytes are no such chunk.
    pub(crate) fn restore_floats(
        &mut self,
        place: usize,
        data: &[u8],
        paused: Paused,
        span: u32,
        newest: (Timestamp, u64),
    ) -> bool {
        let hot = &mut self.hot[place];
        if hot.flags != 0 || hot.last_at != NEVER || hot.open_count() > 0 {
            return false;
        }
        let Some(first_block) = hot.resume(&mut self.blocks, data, paused, span, newest) else {
            return false;
        };
        self.cold[place].first_block = first_block;
        true
    }

    /// Completes the open chunk, if there is one.
    #[cold]
    pub(crate) fn seal(&mut self, place: usize) {
        let starts = self.take_starts(place);
        let trailer = |out: &mut Vec<u8>| starts.iter().for_each(|starts| starts.write(out));
        let (hot, cold) = (&mut self.hot[place], &mut self.cold[place]);
        if hot.flags & FLAG_OPEN_HISTOGRAMS != 0 {
            hot.flags &= !FLAG_OPEN_HISTOGRAMS;
            if let Some(chunk) = self.histograms.remove(&place) {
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
        if let Some(hashed) = self.hashed.get_mut(place) {
            *hashed = Hashed::default();
        }
    }

    /// What the open chunk of a series is, if there is one.
    pub(crate) fn open_chunk(&self, place: usize) -> Option<ChunkInfo> {
        let hot = &self.hot[place];
        if hot.flags & FLAG_OPEN_HISTOGRAMS != 0 {
            return self.histograms.get(&place).map(histogram_info);
        }
        (hot.open_count() > 0).then(|| ChunkInfo {
            min_time: hot.open_begin(),
            max_time: hot.last_at,
            samples: hot.open_count(),
            encoding: ENCODING_XOR,
        })
    }

    /// Has fetched the open chunk of the series at a place, and the list of its complete ones.
    pub(crate) fn prefetch_chunks(&self, place: usize) {
        if let (Some(hot), Some(cold)) = (self.hot.get(place), self.cold.get(place)) {
            cold.sealed.first().inspect(|sealed| prefetch(*sealed));
            hot.prefetch_open(&self.blocks, cold.first_block);
        }
    }

    /// Appends the bytes of the open chunk.
    pub(crate) fn copy_open(&self, place: usize, out: &mut Vec<u8>) {
        let hot = &self.hot[place];
        if hot.flags & FLAG_OPEN_HISTOGRAMS == 0 {
            hot.copy_open(&self.blocks, self.cold[place].first_block, out);
        } else if let Some(chunk) = self.histograms.get(&place) {
            out.extend_from_slice(chunk.data());
        }
        if hot.flags & FLAG_STARTS != 0 {
            self.starts.get(&place).inspect(|starts| starts.write(out));
        }
    }

    /// Adds a complete chunk that is newer than all there are; the newest sample stays what it is.
    pub(crate) fn add_sealed(&mut self, place: usize, info: ChunkInfo, data: &[u8]) {
        let sealed = self.sealed.add(info, |out| out.extend_from_slice(data));
        self.cold[place].push(sealed);
    }

    /// Adds a sample that is older than the newest of its series, at a time for which [`Self::lookup`] says "absent".
    pub(crate) fn insert_late(&mut self, place: usize, at: Timestamp, value: LateValue) {
        self.late.insert(place, at, value, &mut self.sealed);
    }

    /// See [`LateSamples::decodes_beyond`].
    pub(crate) fn late_decodes_beyond(&self, place: usize, value: &LateValue, bytes: usize) -> bool {
        self.late.decodes_beyond(place, value, bytes)
    }

    /// Adds late samples that were packed before.
    pub(crate) fn add_late(&mut self, place: usize, info: ChunkInfo, data: &[u8]) {
        self.late.add_packed(place, info, data, &mut self.sealed);
    }

    /// The complete chunks of a series, all late samples, and the bytes of both.
    pub(super) fn chunks_of(&mut self, place: usize) -> (&mut Vec<Sealed>, &mut LateSamples, &mut SealedChunks) {
        (&mut self.cold[place].sealed, &mut self.late, &mut self.sealed)
    }

    /// Places of the series that have late samples.
    pub(crate) fn late_places(&self) -> Vec<usize> {
        self.late.places()
    }

    /// Adds the bytes of late samples to those of their tenants.
    pub(crate) fn count_late(&self, by_tenant: &mut BTreeMap<u32, usize>) {
        for (place, bytes) in self.late.sizes() {
            *by_tenant.entry(self.hot[place].tenant).or_default() += bytes;
        }
    }

    /// From the first to the last late sample of a series.
    pub(crate) fn late_span(&self, place: usize) -> Option<TimeRange> {
        self.late.extent(place).map(|(_, span)| span)
    }

    /// The late samples of a series.
    pub(crate) fn read_late(&self, place: usize) -> Result<SampleBuffer, ChunkError> {
        self.late.read(place, &self.sealed)
    }

    /// Puts others in the place of the late samples of a series.
    pub(crate) fn replace_late(&mut self, place: usize, samples: &SampleBuffer) {
        self.late.replace(place, samples, &mut self.sealed);
    }

    /// Appends chunks of the late samples of a series that are in none of `blocks`.
    pub(crate) fn copy_late(&self, place: usize, blocks: &HashSet<u32>, out: &mut Vec<Chunk>) {
        self.late.copy_chunks(place, TimeRange::ALL, blocks, &self.sealed, out);
    }

    /// Frees the place of a series that [`Self::idle`] named.
    pub(crate) fn remove(&mut self, place: usize) {
        self.late.remove(place, &mut self.sealed);
        self.seal(place);
        for sealed in std::mem::take(&mut self.cold[place].sealed) {
            self.sealed.remove(&sealed);
        }
        self.hot[place] = Hot::free();
    }

    /// Gives memory back after series were removed.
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

    /// Complete chunks of a series.
    pub(crate) fn sealed(&self, place: usize) -> &[Sealed] {
        self.cold.get(place).map_or(&[], |cold| &cold.sealed)
    }

    /// The bytes of all complete chunks, for who moves them to files.
    pub(crate) fn pieces(&mut self) -> &mut SealedChunks {
        &mut self.sealed
    }

    /// Bytes of a complete chunk.
    pub(crate) fn sealed_bytes(&self, sealed: &Sealed) -> &[u8] {
        self.sealed.view(sealed)
    }

    /// Number of chunks of a series, and the span of their samples.
    pub(crate) fn extent(&self, place: usize) -> Option<(u64, Option<(Timestamp, Timestamp)>)> {
        self.hot.get(place).filter(|hot| hot.flags & FLAG_FREE == 0)?;
        let (sealed, open) = (&self.cold[place].sealed, self.open_chunk(place));
        let min = sealed
            .first()
            .map(|first| first.min_time)
            .or(open.map(|open| open.min_time));
        let max = open.map(|open| open.max_time).or(sealed.last().map(Sealed::max_time));
        let in_order = min.zip(max);
        let chunks = sealed.len() as u64 + u64::from(open.is_some());
        let Some((late_chunks, late)) = self.late.extent(place) else {
            return Some((chunks, in_order));
        };
        let (min, max) = in_order.unwrap_or((late.min, late.max));
        Some((chunks + late_chunks, Some((min.min(late.min), max.max(late.max)))))
    }

    /// The memory that a cut would free: open float chunks, and the list entries of complete chunks in no block.
    pub(crate) fn uncut_bytes(&self) -> usize {
        let sealed = self.cold.iter().flat_map(|cold| &cold.sealed);
        self.blocks.used_bytes() + sealed.filter(|sealed| sealed.block == 0).count() * size_of::<Sealed>()
    }

    /// The number of series with an open chunk of histograms.
    pub(crate) fn open_histograms(&self) -> usize {
        self.histograms.len()
    }

    /// Bytes of memory.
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
    fn samples_are_found_taken_and_forgotten() {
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
            (marked.places, marked.range),
            (vec![5], TimeRange::new(15_000, BLOCK_RANGE_MS - 15_000))
        );
        let mut chunks = Vec::new();
        shard.marked_chunks(5, 7, &mut chunks);
        let chunks: Vec<Chunk> = chunks.into_iter().map(|summed| summed.chunk).collect();
        assert_eq!(samples(&chunks), expected[..479]);
        assert!(
            shard.mark_window(0, &[5], (0, BLOCK_RANGE_MS), 8).places.is_empty(),
            "a chunk is in one block only"
        );
        assert!(
            shard.mark_window(1, &[5], (0, i64::MAX), 8).places.is_empty(),
            "the series is of another tenant"
        );
        shard.unmark(7);
        assert_eq!(shard.mark_window(0, &[5], (0, BLOCK_RANGE_MS), 8).places, [5]);
        shard.forget(&HashSet::from([8]));
        let rest = shard.all_chunks(5);
        assert_eq!(samples(&rest), expected[479..]);
        assert!(shard.idle(|_| i64::MAX).is_empty());
    }

    #[test]
    fn a_shard_without_series_takes_no_memory() {
        let mut shard = Shard::counting(Arc::default());
        for place in 0..1000 {
            shard.insert(place, Hot::new(place as u64 + 1, 0));
            shard.append_float(place, 1, 0);
        }
        let full = shard.memory();
        (1..1000).for_each(|place| shard.remove(place));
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
