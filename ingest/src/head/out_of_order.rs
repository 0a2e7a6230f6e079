//! Out-of-order ("OOO") samples and backfill.
//!
//! They are stored apart from their series' hot state, so in-order appends pay nothing for them. Each affected series
//! has a small sorted buffer. A full buffer is encoded into chunks, which may overlap each other and the in-order
//! chunks; reads and cuts merge them. An out-of-order sample is never newer than its series' newest sample and never
//! repeats one of its timestamps.

use super::{
    delete::delete_from,
    sealed::{ChunkInfo, Sealed, SealedChunks},
};
use model::{
    histogram::Histogram,
    sample::{HistogramSample, SampleBuffer},
    select::Chunk,
    time::{TimeRange, Timestamp, block_start},
};
use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use storage::{
    block::SummedChunk,
    chunk::{self, ChunkError},
};

/// Number of out-of-order samples that a series buffers before they are encoded into a chunk. As in Prometheus, it is
/// small enough for sorted insertion and large enough to compress well.
pub(crate) const OPEN_SAMPLES_MAX: usize = 32;

/// Overhead of a series with out-of-order samples: its hash table entry and the minimum buffer capacity.
const SERIES_BYTES: usize = 192;

/// The value of an out-of-order sample.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum OooValue {
    /// The bit pattern of a float.
    Float(u64),
    Histogram(Arc<Histogram>),
    /// A float or histogram with its start timestamp. Boxed to keep the enum small.
    Started(Box<(Timestamp, OooValue)>),
}

/// A [`OooValue`] without its start timestamp.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Plain<'a> {
    Float(u64),
    Histogram(&'a Arc<Histogram>),
}

/// A buffered out-of-order sample.
#[derive(Debug, Clone)]
struct OooSample {
    at: Timestamp,
    value: OooValue,
}

impl OooSample {
    fn bytes(&self) -> usize {
        self.value.bytes()
    }
}

impl OooValue {
    /// Attaches a start timestamp to the value, unless `start` is 0.
    pub(crate) fn starting(self, start: Timestamp) -> Self {
        match start {
            0 => self,
            _ => Self::Started(Box::new((start, self))),
        }
    }

    /// Returns the start timestamp, or 0.
    pub(crate) fn start(&self) -> Timestamp {
        match self {
            Self::Started(started) => started.0,
            _ => 0,
        }
    }

    pub(crate) fn plain(&self) -> Plain<'_> {
        match self {
            Self::Float(bits) => Plain::Float(*bits),
            Self::Histogram(histogram) => Plain::Histogram(histogram),
            Self::Started(started) => started.1.plain(),
        }
    }

    /// Returns the timestamp and value of every sample in `samples`: first the floats, then the histograms.
    pub(crate) fn all_of(samples: &SampleBuffer) -> impl Iterator<Item = (Timestamp, Self)> {
        let starts = samples.starts.iter().copied().chain(std::iter::repeat(0));
        let floats = samples.values.iter().zip(starts);
        let floats = floats.map(|(value, start)| Self::Float(value.to_bits()).starting(start));
        let histogram = |sample: &HistogramSample| {
            let value = Self::Histogram(Arc::clone(&sample.histogram));
            (sample.at, value.starting(sample.start))
        };
        let floats = samples.timestamps.iter().copied().zip(floats);
        floats.chain(samples.histograms.iter().map(histogram))
    }

    /// Estimates the memory of a sample with this value.
    fn bytes(&self) -> usize {
        let heap_bytes = match self {
            Self::Float(_) => 0,
            Self::Started(started) => started.1.bytes(),
            Self::Histogram(histogram) => {
                let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
                let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
                size_of::<Histogram>() + 8 * (buckets + spans + histogram.custom_values.len())
            }
        };
        size_of::<OooSample>() + heap_bytes
    }
}

/// The out-of-order samples of one series.
#[derive(Debug, Default)]
struct OooSeries {
    /// Samples not yet encoded, in strictly ascending time order.
    open: Vec<OooSample>,
    /// Encoded chunks in order of creation, each within one two-hour window.
    sealed: Vec<Sealed>,
    /// A cached time interval (bounds excluded) that no sealed chunk overlaps. With it, a long backfill need not scan
    /// all chunks for every sample.
    gap: Cell<(Timestamp, Timestamp)>,
}

impl OooSeries {
    fn add_sealed(&mut self, sealed: Sealed) {
        let (after, before) = self.gap.get();
        if sealed.min_time < before {
            self.gap.set((after.max(sealed.max_time()), before));
        }
        self.sealed.push(sealed);
    }

    /// Whether `at` is within the time range of a sealed chunk.
    fn is_packed(&self, at: Timestamp) -> bool {
        let (after, before) = self.gap.get();
        if after < at && at < before {
            return false;
        }
        let (mut after, mut before) = (Timestamp::MIN, Timestamp::MAX);
        for sealed in &self.sealed {
            match (sealed.max_time() < at, at < sealed.min_time) {
                (true, _) => after = after.max(sealed.max_time()),
                (_, true) => before = before.min(sealed.min_time),
                _ => return true,
            }
        }
        self.gap.set((after, before));
        false
    }

    /// Estimates the series' memory in bytes.
    fn bytes(&self) -> usize {
        let open: usize = self.open.iter().map(OooSample::bytes).sum();
        SERIES_BYTES + open + self.sealed.iter().map(packed_bytes).sum::<usize>()
    }
}

/// The out-of-order samples of a shard, by row.
#[derive(Debug, Default)]
pub(crate) struct OooSamples {
    series: HashMap<usize, OooSeries, foldhash::fast::FixedState>,
    /// Bytes of out-of-order samples in all shards.
    total: Arc<AtomicUsize>,
}

impl OooSamples {
    /// Returns an empty store that accounts its memory in `total`.
    pub(crate) fn counted(total: Arc<AtomicUsize>) -> Self {
        Self {
            series: HashMap::default(),
            total,
        }
    }

    /// Returns the row and out-of-order bytes of each series that has such samples.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.series.iter().map(|(row, series)| (*row, series.bytes()))
    }

    /// Returns whether the out-of-order samples of a series would exceed `bytes` when decoded, assuming that each is
    /// the size of `value`.
    pub(crate) fn decodes_beyond(&self, row: usize, value: &OooValue, bytes: usize) -> bool {
        let samples_max = bytes / value.bytes();
        self.series.get(&row).is_some_and(|series| {
            let packed = series.sealed.iter().map(|sealed| usize::from(sealed.samples));
            // The first condition is a cheap bound that avoids the sum for most series.
            (series.sealed.len() + 1) * OPEN_SAMPLES_MAX > samples_max
                && packed.sum::<usize>() + series.open.len() > samples_max
        })
    }

    /// Adds a sample. The series must have none at `at`.
    pub(crate) fn insert(&mut self, row: usize, at: Timestamp, value: OooValue, chunks: &mut SealedChunks) {
        let series = self.series.entry(row).or_insert_with(|| new_series(&self.total));
        let sample = OooSample { at, value };
        self.total.fetch_add(sample.bytes(), Ordering::Relaxed);
        let position = series.open.partition_point(|held| held.at < at);
        series.open.insert(position, sample);
        if series.open.len() >= OPEN_SAMPLES_MAX {
            let full = std::mem::take(&mut series.open);
            pack(series, &full, chunks, &self.total);
        }
    }

    /// Adds an already encoded chunk.
    pub(crate) fn add_packed(&mut self, row: usize, info: ChunkInfo, data: &[u8], chunks: &mut SealedChunks) {
        let sealed = chunks.add(info, |out| out.extend_from_slice(data));
        self.total.fetch_add(packed_bytes(&sealed), Ordering::Relaxed);
        let series = self.series.entry(row).or_insert_with(|| new_series(&self.total));
        series.add_sealed(sealed);
    }

    /// Returns the series' out-of-order value at `at`.
    pub(crate) fn lookup(&self, row: usize, at: Timestamp, chunks: &SealedChunks) -> Option<OooValue> {
        let series = self.series.get(&row)?;
        if let Ok(position) = series.open.binary_search_by_key(&at, |sample| sample.at) {
            return Some(series.open[position].value.clone());
        }
        if !series.is_packed(at) {
            return None;
        }
        let overlaps = |sealed: &&Sealed| sealed.min_time <= at && at <= sealed.max_time();
        series
            .sealed
            .iter()
            .filter(overlaps)
            .find_map(|sealed| value_in(sealed.encoding, chunks.view(sealed), at))
    }

    /// Returns whether the series has buffered samples or chunks that overlap `range`.
    pub(crate) fn has_samples(&self, row: usize, range: TimeRange) -> bool {
        self.series.get(&row).is_some_and(|series| {
            let packed = |sealed: &Sealed| sealed.overlaps(range);
            series.open.iter().any(|sample| range.contains(sample.at)) || series.sealed.iter().any(packed)
        })
    }

    /// Returns whether the series has any out-of-order samples.
    pub(crate) fn has_any(&self, row: usize) -> bool {
        self.series.contains_key(&row)
    }

    /// Returns the rows of the series with out-of-order samples, ascending.
    pub(crate) fn rows(&self) -> Vec<usize> {
        let mut rows: Vec<usize> = self.series.keys().copied().collect();
        rows.sort_unstable();
        rows
    }

    /// Returns the chunk count and time range of a series' out-of-order samples.
    pub(crate) fn extent(&self, row: usize) -> Option<(u64, TimeRange)> {
        let series = self.series.get(&row)?;
        let open = series.open.iter().map(|sample| TimeRange::new(sample.at, sample.at));
        let sealed = series
            .sealed
            .iter()
            .map(|sealed| TimeRange::new(sealed.min_time, sealed.max_time()));
        let span = open
            .chain(sealed)
            .reduce(|a, b| TimeRange::new(a.min.min(b.min), a.max.max(b.max)))?;
        Some((series.sealed.len() as u64 + u64::from(!series.open.is_empty()), span))
    }

    /// Appends the series' chunks that overlap `range`, unordered and possibly overlapping each other. Chunks written
    /// to a block in `skip` are omitted.
    pub(crate) fn copy_chunks(
        &self,
        row: usize,
        range: TimeRange,
        skip: &HashSet<u32>,
        chunks: &SealedChunks,
        out: &mut impl Extend<Chunk>,
    ) {
        let Some(series) = self.series.get(&row) else { return };
        let overlaps =
            |sealed: &&Sealed| sealed.overlaps(range) && (sealed.block == 0 || !skip.contains(&sealed.block));
        out.extend(series.sealed.iter().filter(overlaps).map(|sealed| sealed.chunk(chunks)));
        let begin = series.open.partition_point(|sample| sample.at < range.min);
        let end = series.open.partition_point(|sample| sample.at <= range.max);
        out.extend(windows(&series.open[begin..end.max(begin)]).flat_map(encode));
    }

    /// Marks the series' out-of-order samples in `[begin, end)` as belonging to `block`, unless they already belong to
    /// one. Buffered samples are encoded first. Returns the time range of the marked samples.
    pub(crate) fn mark_window(
        &mut self,
        row: usize,
        (begin, end): (Timestamp, Timestamp),
        block: u32,
        chunks: &mut SealedChunks,
    ) -> Option<TimeRange> {
        let series = self.series.get_mut(&row)?;
        let from = series.open.partition_point(|sample| sample.at < begin);
        let to = series.open.partition_point(|sample| sample.at < end);
        let inside: Vec<OooSample> = series.open.drain(from..to).collect();
        pack(series, &inside, chunks, &self.total);
        let mut span: Option<TimeRange> = None;
        let is_inside = |sealed: &&mut Sealed| sealed.block == 0 && sealed.min_time >= begin && sealed.min_time < end;
        for sealed in series.sealed.iter_mut().filter(is_inside) {
            sealed.block = block;
            let (min, max) = (sealed.min_time, sealed.max_time());
            let wide = span.unwrap_or(TimeRange::new(min, max));
            span = Some(TimeRange::new(wide.min.min(min), wide.max.max(max)));
        }
        span
    }

    /// Appends the series' chunks that are assigned to `block`.
    pub(crate) fn marked_chunks(&self, row: usize, block: u32, chunks: &SealedChunks, out: &mut Vec<SummedChunk>) {
        let Some(series) = self.series.get(&row) else { return };
        let marked = series.sealed.iter().filter(|sealed| sealed.block == block);
        out.extend(marked.map(|sealed| sealed.summed(chunks)));
    }

    /// Reassigns the series' chunks from the block mark `from` to `to`. Mark 0 means that a chunk is in no block.
    pub(crate) fn remark(&mut self, row: usize, from: u32, to: u32) {
        let sealed = self
            .series
            .get_mut(&row)
            .into_iter()
            .flat_map(|series| &mut series.sealed);
        sealed
            .filter(|sealed| sealed.block == from)
            .for_each(|sealed| sealed.block = to);
    }

    /// Unassigns all chunks from `block`.
    pub(crate) fn unmark(&mut self, block: u32) {
        let series = self.series.iter_mut();
        series
            .flat_map(|(_, series)| &mut series.sealed)
            .filter(|sealed| sealed.block == block)
            .for_each(|sealed| sealed.block = 0);
    }

    /// Drops the chunks that are tagged as written to one of `blocks`.
    pub(crate) fn forget(&mut self, blocks: &HashSet<u32>, chunks: &mut SealedChunks) {
        let total = &self.total;
        self.series.retain(|_, series| {
            series.sealed.retain(|sealed| {
                let is_dropped = blocks.contains(&sealed.block);
                if is_dropped {
                    chunks.remove(sealed);
                    total.fetch_sub(packed_bytes(sealed), Ordering::Relaxed);
                }
                !is_dropped
            });
            series.sealed.shrink_to(2 * series.sealed.len());
            series.open.shrink_to(2 * series.open.len());
            let is_empty = series.sealed.is_empty() && series.open.is_empty();
            if is_empty {
                total.fetch_sub(SERIES_BYTES, Ordering::Relaxed);
            }
            !is_empty
        });
        self.series.shrink_to_fit();
    }

    /// Drops all out-of-order samples of a series.
    pub(crate) fn remove(&mut self, row: usize, chunks: &mut SealedChunks) {
        let Some(series) = self.series.remove(&row) else {
            return;
        };
        series.sealed.iter().for_each(|sealed| chunks.remove(sealed));
        self.total.fetch_sub(series.bytes(), Ordering::Relaxed);
    }

    /// Removes the series' samples in `range` and returns whether there were any.
    pub(super) fn delete(&mut self, row: usize, range: TimeRange, chunks: &mut SealedChunks) -> bool {
        let Some(series) = self.series.get_mut(&row) else {
            return false;
        };
        let count = series.open.len();
        let before = series.bytes();
        series.open.retain(|sample| !range.contains(sample.at));
        let any = series.open.len() < count;
        let any = delete_from(&mut series.sealed, range, chunks) || any;
        self.total.fetch_sub(before, Ordering::Relaxed);
        self.total.fetch_add(series.bytes(), Ordering::Relaxed);
        if series.open.is_empty() && series.sealed.is_empty() {
            self.remove(row, chunks);
        }
        any
    }

    /// Decodes all out-of-order samples of a series, including those already written to a block, for use with
    /// `replace`.
    pub(crate) fn read(&self, row: usize, chunks: &SealedChunks) -> Result<SampleBuffer, ChunkError> {
        let mut all = Vec::new();
        self.copy_chunks(row, TimeRange::ALL, &HashSet::new(), chunks, &mut all);
        merged(&mut all)
    }

    /// Replaces all out-of-order samples of a series with `samples`.
    pub(crate) fn replace(&mut self, row: usize, samples: &SampleBuffer, chunks: &mut SealedChunks) {
        self.remove(row, chunks);
        OooValue::all_of(samples).for_each(|(at, value)| self.insert(row, at, value, chunks));
    }
}

fn new_series(total: &AtomicUsize) -> OooSeries {
    total.fetch_add(SERIES_BYTES, Ordering::Relaxed);
    OooSeries::default()
}

/// Decodes and merges possibly overlapping chunks of one series. An unreadable chunk is an error, because callers
/// replace the chunks with the result.
pub(crate) fn merged(chunks: &mut [Chunk]) -> Result<SampleBuffer, ChunkError> {
    chunks.sort_by_key(|chunk| chunk.min_time);
    let (mut result, mut part) = (SampleBuffer::default(), SampleBuffer::default());
    for chunk in chunks {
        part.clear();
        chunk::decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut part)?;
        chunk::merge_samples(&part, &mut result);
    }
    Ok(result)
}

/// Encodes time-ordered samples into chunks, each within one two-hour window.
fn pack(series: &mut OooSeries, samples: &[OooSample], chunks: &mut SealedChunks, total: &AtomicUsize) {
    for window in windows(samples) {
        for packed in encode(window) {
            let info = ChunkInfo {
                min_time: packed.min_time,
                max_time: packed.max_time,
                samples: chunk::sample_count(packed.encoding, &packed.data).unwrap_or_default(),
                encoding: packed.encoding,
            };
            let sealed = chunks.add(info, |out| out.extend_from_slice(&packed.data));
            total.fetch_add(packed_bytes(&sealed), Ordering::Relaxed);
            series.add_sealed(sealed);
        }
    }
    total.fetch_sub(samples.iter().map(OooSample::bytes).sum(), Ordering::Relaxed);
}

/// Splits samples at two-hour window boundaries, which no chunk may cross.
fn windows(samples: &[OooSample]) -> impl Iterator<Item = &[OooSample]> {
    samples.chunk_by(|a, b| block_start(a.at) == block_start(b.at))
}

fn encode(samples: &[OooSample]) -> Vec<Chunk> {
    let mut buffer = SampleBuffer::default();
    for OooSample { at, value } in samples {
        match value.plain() {
            Plain::Float(bits) => buffer.push_float_started(*at, f64::from_bits(bits), value.start()),
            Plain::Histogram(histogram) => buffer.histograms.push(HistogramSample {
                at: *at,
                start: value.start(),
                histogram: Arc::clone(histogram),
            }),
        }
    }
    chunk::encode_samples(&buffer)
}

fn value_in(encoding: u8, data: &[u8], at: Timestamp) -> Option<OooValue> {
    let mut buffer = SampleBuffer::default();
    // An unreadable chunk is treated as empty.
    let _ = chunk::decode(encoding, data, TimeRange::new(at, at), &mut buffer);
    let float = buffer.values.first().map(|value| OooValue::Float(value.to_bits()));
    float.or(buffer
        .histograms
        .pop()
        .map(|sample| OooValue::Histogram(sample.histogram)))
}

fn packed_bytes(sealed: &Sealed) -> usize {
    size_of::<Sealed>() + sealed.bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::time::BLOCK_RANGE_MS;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn floats(ooo: &OooSamples, chunks: &SealedChunks, range: TimeRange) -> BTreeMap<i64, u64> {
        let mut all = Vec::new();
        ooo.copy_chunks(3, range, &HashSet::new(), chunks, &mut all);
        let read = merged(&mut all).unwrap();
        let pairs = read
            .timestamps
            .iter()
            .zip(&read.values)
            .map(|(&at, value)| (at, value.to_bits()));
        pairs.filter(|(at, _)| range.contains(*at)).collect()
    }

    proptest! {
        #[test]
        fn ooo_samples_are_readable_until_cut_and_their_memory_is_then_freed(times in proptest::collection::hash_set(-20i64..400, 1..200)) {
            let total = Arc::new(AtomicUsize::new(0));
            let (mut ooo, mut chunks) = (OooSamples::counted(total.clone()), SealedChunks::default());
            let mut expected = BTreeMap::new();
            for at in times {
                let at = at * 60_000;
                prop_assert_eq!(ooo.lookup(3, at, &chunks), None);
                ooo.insert(3, at, OooValue::Float(at as u64), &mut chunks);
                expected.insert(at, at as u64);
            }
            for &at in expected.keys() {
                prop_assert_eq!(ooo.lookup(3, at, &chunks), Some(OooValue::Float(at as u64)));
            }
            prop_assert_eq!(&floats(&ooo, &chunks, TimeRange::ALL), &expected);
            let part = TimeRange::new(BLOCK_RANGE_MS / 2, 2 * BLOCK_RANGE_MS);
            let inside: BTreeMap<_, _> = expected.range(part.min..=part.max).map(|(&a, &b)| (a, b)).collect();
            prop_assert_eq!(floats(&ooo, &chunks, part), inside);

            ooo.mark_window(3, (0, BLOCK_RANGE_MS), 7, &mut chunks);
            let mut marked = Vec::new();
            ooo.marked_chunks(3, 7, &chunks, &mut marked);
            let cut: Vec<i64> = expected.range(0..BLOCK_RANGE_MS).map(|(&at, _)| at).collect();
            let mut marked: Vec<Chunk> = marked.into_iter().map(|summed| summed.chunk).collect();
            prop_assert_eq!(merged(&mut marked).unwrap().timestamps, cut);
            prop_assert_eq!(&floats(&ooo, &chunks, TimeRange::ALL), &expected, "a cut takes nothing away");
            ooo.forget(&HashSet::from([7]), &mut chunks);
            expected.retain(|at, _| !(0..BLOCK_RANGE_MS).contains(at));
            prop_assert_eq!(&floats(&ooo, &chunks, TimeRange::ALL), &expected);
            ooo.remove(3, &mut chunks);
            prop_assert_eq!(total.load(Ordering::Relaxed), 0, "every byte is accounted for");
        }
    }
}
