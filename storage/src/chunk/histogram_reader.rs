//! Decodes native histogram chunks: integer and float, with and without start timestamps.
//!
//! A chunk never contains a counter reset, so every counter histogram after the first gets the hint `NotReset`.

use super::{
    ChunkError, ENCODING_FLOAT_HISTOGRAM, ENCODING_FLOAT_HISTOGRAM_START, ENCODING_HISTOGRAM, ENCODING_HISTOGRAM_START,
    bits::{BitReader, XorField},
    layout::Layout,
    start::{COUNT_MASK, StartReader},
};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

/// Header size: the sample count and a flags byte.
const HEADER_BYTES: usize = 3;

/// The counter reset header: whether a reset lies between the previous chunk and this one. Stored in the top two bits
/// of a header byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResetHeader {
    Unknown = 0b00,
    NotReset = 0b01,
    Reset = 0b10,
    Gauge = 0b11,
}

impl ResetHeader {
    /// Decodes the top two bits of `byte`.
    pub(super) fn of(byte: u8) -> Self {
        match byte >> 6 {
            0b00 => Self::Unknown,
            0b01 => Self::NotReset,
            0b10 => Self::Reset,
            _ => Self::Gauge,
        }
    }

    /// Returns the reset hint of sample `index`. The header is not trusted for the first sample: since it was written,
    /// the previous chunk may have been dropped or out-of-order samples inserted.
    pub(super) fn hint(self, index: u16) -> ResetHint {
        match self {
            Self::Gauge => ResetHint::Gauge,
            _ if index > 0 => ResetHint::NotReset,
            Self::Reset | Self::Unknown | Self::NotReset => ResetHint::Unknown,
        }
    }
}

/// Decodes the chunk's histograms in `range`. Fails if timestamps do not increase.
pub(super) fn decode(encoding: u8, chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    let (&[first, second, third], body) = chunk.split_first_chunk::<HEADER_BYTES>().ok_or(ChunkError::Truncated)?;
    let count = u16::from_be_bytes([first, second]);
    let mut bits = BitReader::new(body);
    let (reset, count, starts) = match encoding {
        ENCODING_HISTOGRAM | ENCODING_FLOAT_HISTOGRAM => (ResetHeader::of(third), count, StartReader::absent()),
        ENCODING_HISTOGRAM_START | ENCODING_FLOAT_HISTOGRAM_START => {
            (ResetHeader::of(first), count & COUNT_MASK, StartReader::new(third))
        }
        other => return Err(ChunkError::Encoding(other)),
    };
    if count == 0 {
        return Ok(());
    }
    let layout = Layout::read(&mut bits)?;
    let frame = Frame {
        bits,
        starts,
        reset,
        count,
    };
    if matches!(encoding, ENCODING_HISTOGRAM | ENCODING_HISTOGRAM_START) {
        frame.decode(IntegerState::new(&layout), &layout, range, out)
    } else {
        frame.decode(FloatState::new(&layout), &layout, range, out)
    }
}

/// Reads the counter reset header and the layout of a chunk without start timestamps.
pub(super) fn read_layout(chunk: &[u8]) -> Result<(ResetHeader, Layout), ChunkError> {
    let (&[_, _, flags], body) = chunk.split_first_chunk::<HEADER_BYTES>().ok_or(ChunkError::Truncated)?;
    Ok((ResetHeader::of(flags), Layout::read(&mut BitReader::new(body))?))
}

/// The decoding state shared by integer and float chunks.
struct Frame<'a> {
    bits: BitReader<'a>,
    starts: StartReader,
    reset: ResetHeader,
    count: u16,
}

/// The counts, sum and buckets of the last decoded histogram.
trait State {
    /// Reads the fields that follow the first sample's timestamp.
    fn read_first(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError>;
    /// Reads the fields that follow a later sample's timestamp.
    fn read_next(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError>;
    fn sum(&self) -> f64;
    /// Builds a histogram from the current state.
    fn histogram(&self, layout: &Layout) -> Histogram;
}

impl Frame<'_> {
    fn decode(
        mut self,
        mut state: impl State,
        layout: &Layout,
        range: TimeRange,
        out: &mut SampleBuffer,
    ) -> Result<(), ChunkError> {
        let (mut at, mut delta) = (0 as Timestamp, 0i64);
        for index in 0..self.count {
            let previous = at;
            if index == 0 {
                at = self.bits.read_varbit_int()?;
                state.read_first(&mut self.bits)?;
            } else {
                delta = delta.wrapping_add(self.bits.read_varbit_int()?);
                at = at.wrapping_add(delta);
                state.read_next(&mut self.bits)?;
            }
            let start = self.starts.read(&mut self.bits, index, at, previous)?;
            if index > 0 && at <= previous {
                return Err(ChunkError::Order);
            }
            if at > range.max {
                break;
            }
            if at >= range.min {
                let mut histogram = state.histogram(layout);
                if !is_stale(histogram.sum) {
                    histogram.reset_hint = self.reset.hint(index);
                }
                out.histograms.push(HistogramSample {
                    at,
                    start,
                    histogram: Arc::new(histogram),
                });
            }
        }
        Ok(())
    }
}

/// A delta-of-delta encoded integer with its last delta.
#[derive(Debug, Clone, Copy, Default)]
struct DeltaField {
    value: i64,
    delta: i64,
}

impl DeltaField {
    fn read_next(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        self.delta = self.delta.wrapping_add(bits.read_varbit_int()?);
        self.value = self.value.wrapping_add(self.delta);
        Ok(())
    }
}

struct IntegerState {
    count: DeltaField,
    zero_count: DeltaField,
    sum: XorField,
    /// Positive then negative buckets, each as a delta from the preceding bucket.
    buckets: Vec<DeltaField>,
    positive_len: usize,
}

impl IntegerState {
    fn new(layout: &Layout) -> Self {
        Self {
            count: DeltaField::default(),
            zero_count: DeltaField::default(),
            sum: XorField::default(),
            buckets: vec![DeltaField::default(); layout.positive_len() + layout.negative_len()],
            positive_len: layout.positive_len(),
        }
    }
}

impl State for IntegerState {
    fn read_first(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        self.count.value = bits.read_varbit_uint()? as i64;
        self.zero_count.value = bits.read_varbit_uint()? as i64;
        self.sum.read_first(bits)?;
        if is_stale(self.sum()) {
            return Ok(());
        }
        for bucket in &mut self.buckets {
            bucket.value = bits.read_varbit_int()?;
        }
        Ok(())
    }

    fn read_next(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        self.count.read_next(bits)?;
        self.zero_count.read_next(bits)?;
        self.sum.read_next(bits)?;
        if is_stale(self.sum()) {
            return Ok(());
        }
        self.buckets.iter_mut().try_for_each(|bucket| bucket.read_next(bits))
    }

    fn sum(&self) -> f64 {
        self.sum.float()
    }

    fn histogram(&self, layout: &Layout) -> Histogram {
        if is_stale(self.sum()) {
            return Histogram {
                integer: true,
                sum: self.sum(),
                ..Histogram::default()
            };
        }
        let (positive, negative) = self.buckets.split_at(self.positive_len);
        Histogram {
            integer: true,
            count: self.count.value as u64 as f64,
            zero_count: self.zero_count.value as u64 as f64,
            sum: self.sum(),
            positive_buckets: absolute(positive),
            negative_buckets: absolute(negative),
            ..empty_histogram(layout)
        }
    }
}

/// Converts bucket deltas to absolute counts.
fn absolute(deltas: &[DeltaField]) -> Vec<f64> {
    let mut count = 0i64;
    let mut next = |bucket: &DeltaField| {
        count = count.wrapping_add(bucket.value);
        count as f64
    };
    deltas.iter().map(&mut next).collect()
}

struct FloatState {
    count: XorField,
    zero_count: XorField,
    sum: XorField,
    buckets: Vec<XorField>,
    positive_len: usize,
}

impl FloatState {
    fn new(layout: &Layout) -> Self {
        Self {
            count: XorField::default(),
            zero_count: XorField::default(),
            sum: XorField::default(),
            buckets: vec![XorField::default(); layout.positive_len() + layout.negative_len()],
            positive_len: layout.positive_len(),
        }
    }

    fn read_with(
        &mut self,
        bits: &mut BitReader<'_>,
        read: impl Fn(&mut XorField, &mut BitReader<'_>) -> Result<(), ChunkError>,
    ) -> Result<(), ChunkError> {
        read(&mut self.count, bits)?;
        read(&mut self.zero_count, bits)?;
        read(&mut self.sum, bits)?;
        if is_stale(self.sum()) {
            return Ok(());
        }
        self.buckets.iter_mut().try_for_each(|bucket| read(bucket, bits))
    }
}

impl State for FloatState {
    fn read_first(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        self.read_with(bits, XorField::read_first)
    }

    fn read_next(&mut self, bits: &mut BitReader<'_>) -> Result<(), ChunkError> {
        self.read_with(bits, XorField::read_next)
    }

    fn sum(&self) -> f64 {
        self.sum.float()
    }

    fn histogram(&self, layout: &Layout) -> Histogram {
        if is_stale(self.sum()) {
            return Histogram {
                sum: self.sum(),
                ..Histogram::default()
            };
        }
        let (positive, negative) = self.buckets.split_at(self.positive_len);
        Histogram {
            count: self.count.float(),
            zero_count: self.zero_count.float(),
            sum: self.sum(),
            positive_buckets: positive.iter().map(XorField::float).collect(),
            negative_buckets: negative.iter().map(XorField::float).collect(),
            ..empty_histogram(layout)
        }
    }
}

/// Returns a histogram with the given layout and no counts.
pub(super) fn empty_histogram(layout: &Layout) -> Histogram {
    Histogram {
        schema: layout.schema,
        zero_threshold: layout.zero_threshold,
        positive_spans: layout.positive_spans.clone(),
        negative_spans: layout.negative_spans.clone(),
        custom_values: layout.custom_values.clone(),
        ..Histogram::default()
    }
}
