//! Columns of native histograms: each bucket of consecutive chunks is stored as a list of floats.

use super::{
    Column, ENCODING_HISTOGRAM_AGGREGATES, ENCODING_HISTOGRAM_COLUMN, MALFORMED, begin_column, continues, floats,
    integers, is_ascending,
};
use crate::{
    chunk::{
        ChunkError, ENCODING_FLOAT_HISTOGRAM, ENCODING_HISTOGRAM, HistogramChunk,
        aggregate::{self, Aggregate, ENCODING_AGGREGATE},
        bits::{BitReader, BitWriter},
        has_trailer,
        histogram_reader::{self, ResetHeader, empty_histogram, read_layout},
        layout::Layout,
    },
    cursor::put_uvarint,
};
use model::{
    histogram::Histogram,
    sample::{HistogramSample, SampleBuffer},
    select::Chunk,
    time::TimeRange,
};
use std::sync::Arc;

/// Maximum number of samples in a column, unless a single chunk has more. Any read decodes all of them.
const SAMPLES_MAX: usize = 256;

/// Maximum number of values in a column, over all its buckets.
const VALUES_MAX: usize = 1 << 21;

/// The sum and the zero count, which precede the buckets.
const FIELDS: usize = 2;

/// Consecutive chunks with one encoding and layout.
struct Run {
    encoding: u8,
    layout: Layout,
    resets: Vec<u8>,
    lengths: Vec<i64>,
    samples: Vec<HistogramSample>,
}

/// Replaces histogram chunks by columns, wherever those are smaller and restore them byte for byte.
pub(super) fn pack(chunks: &[Chunk]) -> Vec<Chunk> {
    let (mut out, mut rest) = (Vec::with_capacity(chunks.len()), chunks);
    while let [first, others @ ..] = rest {
        let (packed, count) = match Run::of(first) {
            Some(mut run) => {
                let count = 1 + others.iter().take_while(|chunk| run.append(chunk)).count();
                (run.pack(&rest[..count]), count)
            }
            None => (pack_aggregates(first), 1),
        };
        match packed {
            Some(column) => out.push(column),
            None => out.extend_from_slice(&rest[..count]),
        }
        rest = &rest[count..];
    }
    out
}

fn pack_aggregates(chunk: &Chunk) -> Option<Chunk> {
    if chunk.encoding != ENCODING_AGGREGATE || aggregate::has_note(&chunk.data) {
        return None;
    }
    let pack_part = |part: Chunk| {
        Some(
            Run::of(&part)
                .and_then(|run| run.pack(std::slice::from_ref(&part)))
                .unwrap_or(part),
        )
    };
    let packed = map_parts(chunk, pack_part).filter(|packed| packed.data.len() < chunk.data.len())?;
    let packed = Chunk {
        encoding: ENCODING_HISTOGRAM_AGGREGATES,
        ..packed
    };
    // The parts are verified, so only bytes after the last one could be lost.
    (map_parts(chunk, Some)? == *chunk).then_some(packed)
}

/// Turns the columns in a chunk of [`ENCODING_HISTOGRAM_AGGREGATES`] into chunks again.
pub(super) fn expand_aggregates(chunk: &Chunk) -> Option<Chunk> {
    map_parts(chunk, |part| match part.encoding {
        ENCODING_HISTOGRAM_COLUMN => Some(<[Chunk; 1]>::try_from(expand(&part.data)?).ok()?[0].clone()),
        _ => Some(part),
    })
}

/// Builds an aggregate chunk from what `change` makes of each part of `chunk`.
fn map_parts(chunk: &Chunk, change: impl Fn(Chunk) -> Option<Chunk>) -> Option<Chunk> {
    let mut parts = [const { None }; 5];
    for (changed, kind) in parts.iter_mut().zip(Aggregate::ALL) {
        if let Some((encoding, data)) = aggregate::find(&chunk.data, kind).ok()? {
            let data = chunk.data.slice_ref(data);
            *changed = Some(change(Chunk {
                encoding,
                data,
                ..*chunk
            })?);
        }
    }
    let parts = parts
        .each_ref()
        .map(|part| part.as_ref().map(|part| (part.encoding, &part.data[..])));
    Some(aggregate::encode(TimeRange::new(chunk.min_time, chunk.max_time), parts))
}

impl Run {
    /// Returns `None` unless the chunk has histograms without stale markers and start timestamps.
    fn of(chunk: &Chunk) -> Option<Self> {
        if !matches!(chunk.encoding, ENCODING_HISTOGRAM | ENCODING_FLOAT_HISTOGRAM) || has_trailer(&chunk.data) {
            return None;
        }
        let ((reset, layout), mut decoded) = (read_layout(&chunk.data).ok()?, SampleBuffer::default());
        histogram_reader::decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut decoded).ok()?;
        let samples = decoded.histograms;
        (!samples.is_empty() && samples.iter().all(|sample| !sample.histogram.is_stale())).then(|| Self {
            encoding: chunk.encoding,
            layout,
            resets: vec![reset as u8],
            lengths: vec![samples.len() as i64],
            samples,
        })
    }

    /// Adds the next chunk, if it fits.
    fn append(&mut self, chunk: &Chunk) -> bool {
        let (count, ends) = (
            self.samples.len(),
            [0, self.samples.len() - 1].map(|index| self.samples[index].at),
        );
        let added = crate::chunk::sample_count(chunk.encoding, &chunk.data).map_or(0, usize::from);
        if chunk.encoding != self.encoding || count + added > SAMPLES_MAX || !continues(ends, count, chunk) {
            return false;
        }
        let Some(next) = Self::of(chunk).filter(|next| next.layout == self.layout) else {
            return false;
        };
        self.resets.extend(next.resets);
        self.lengths.extend(next.lengths);
        self.samples.extend(next.samples);
        true
    }

    /// Returns the column of the run, if it is smaller than the run's `chunks` and restores them.
    fn pack(mut self, chunks: &[Chunk]) -> Option<Chunk> {
        let (count, mut layout) = (self.samples.len(), BitWriter::new(Vec::new()));
        let mut times = Vec::from_iter(self.samples.iter().map(|sample| sample.at));
        let mut data = begin_column(count, &mut times, &mut self.lengths);
        data.push(self.encoding);
        data.extend(&self.resets);
        self.layout.write(&mut layout);
        put_uvarint(&mut data, layout.bytes().len() as u64);
        data.extend(layout.bytes());
        let (positive, mut totals) = (self.layout.positive_len(), vec![0.0; count]);
        let field = |histogram: &Histogram, index: usize| match index.checked_sub(FIELDS) {
            None => [histogram.sum, histogram.zero_count][index],
            Some(bucket) if bucket < positive => histogram.positive_buckets[bucket],
            Some(bucket) => histogram.negative_buckets[bucket - positive],
        };
        for index in 0..FIELDS + positive + self.layout.negative_len() {
            let values = Vec::from_iter(self.samples.iter().map(|sample| field(&sample.histogram, index)));
            floats::encode(&values, &mut data);
            add_counts(index, &values, &mut totals);
        }
        let counts = Vec::from_iter(self.samples.iter().map(|sample| sample.histogram.count));
        floats::encode_near(&counts, &totals, &mut data);
        let is_smaller = data.len() < chunks.iter().map(|chunk| chunk.data.len()).sum();
        (is_smaller && expand(&data)? == chunks).then(|| Chunk {
            min_time: chunks[0].min_time,
            max_time: chunks[chunks.len() - 1].max_time,
            encoding: ENCODING_HISTOGRAM_COLUMN,
            data: data.into(),
        })
    }

    /// Reads a column, and keeps only its samples in `range`.
    fn read(data: &[u8], range: TimeRange) -> Option<Self> {
        let (mut column, mut times, mut lengths) = (Column::parse(data)?, Vec::new(), Vec::new());
        integers::decode(&mut column.times, column.count, &mut times)?;
        integers::decode(&mut column.times, column.chunks, &mut lengths)?;
        let [encoding] = column.values.array()?;
        let resets = column.values.take(column.chunks)?.to_vec();
        let layout_bytes = column.values.count(data.len())?;
        let layout = layout(data)?;
        column.values.take(layout_bytes)?;
        let (positive, fields) = (
            layout.positive_len(),
            FIELDS + layout.positive_len() + layout.negative_len(),
        );
        (is_ascending(&times) && fields.checked_mul(column.count)? <= VALUES_MAX).then_some(())?;
        let (mut values, mut totals) = (Vec::with_capacity(fields * column.count), vec![0.0; column.count]);
        for index in 0..fields {
            floats::decode(&mut column.values, column.count, &mut values)?;
            add_counts(index, &values[index * column.count..], &mut totals);
        }
        let counts = floats::decode_near(&mut column.values, &totals)?;
        let (mut samples, mut start) = (Vec::new(), 0usize);
        for (length, reset) in lengths.iter().zip(&resets) {
            let end = start
                .checked_add(usize::try_from(*length).ok()?)
                .filter(|end| (start + 1..=column.count).contains(end))?;
            for row in (start..end).filter(|row| range.contains(times[*row])) {
                let mut fields = values[row..].iter().step_by(column.count).copied();
                let histogram = Histogram {
                    integer: encoding == ENCODING_HISTOGRAM,
                    reset_hint: ResetHeader::of(reset << 6).hint((row - start) as u16),
                    count: counts[row],
                    sum: fields.next()?,
                    zero_count: fields.next()?,
                    positive_buckets: fields.by_ref().take(positive).collect(),
                    negative_buckets: fields.collect(),
                    ..empty_histogram(&layout)
                };
                samples.push(HistogramSample {
                    at: times[row],
                    start: 0,
                    histogram: Arc::new(histogram),
                });
            }
            start = end;
        }
        (start == column.count).then_some(Self {
            encoding,
            layout,
            resets,
            lengths,
            samples,
        })
    }
}

/// Returns the layout of the histograms in a column.
pub(in crate::chunk) fn layout(data: &[u8]) -> Option<Layout> {
    let mut column = Column::parse(data)?;
    column.values.take(1 + column.chunks)?;
    column.values.count(data.len())?;
    // A layout is checked against the length of what follows it.
    Layout::read(&mut BitReader::new(&data[data.len() - column.values.remaining()..])).ok()
}

/// Adds field `index` to the estimate of each histogram's count, unless the field is the sum.
fn add_counts(index: usize, values: &[f64], totals: &mut [f64]) {
    if index > 0 {
        totals.iter_mut().zip(values).for_each(|(total, value)| *total += value);
    }
}

/// Appends the histograms in `range` of a column to `out`.
#[inline(never)]
pub(in crate::chunk) fn decode(data: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    out.histograms.extend(Run::read(data, range).ok_or(MALFORMED)?.samples);
    Ok(())
}

/// Returns the chunks that a column was made from.
pub(super) fn expand(data: &[u8]) -> Option<Vec<Chunk>> {
    let run = Run::read(data, TimeRange::ALL)?;
    let mut rest = &run.samples[..];
    let chunk = |(length, reset): (&i64, &u8)| {
        let (integer, samples) = (run.encoding == ENCODING_HISTOGRAM, rest.split_off(..*length as usize)?);
        Some(HistogramChunk::of(integer, ResetHeader::of(reset << 6), run.layout.clone(), samples).finish())
    };
    run.lengths.iter().zip(&run.resets).map(chunk).collect()
}
