//! Reads one data point of any kind into reusable memory.

use crate::sink::BUCKETS_MAX;
use model::time::Timestamp;
use proto::protobuf::{Fault, Reader, Tag, unzigzag, wire};

/// The kind of a metric, numbered by its field in `Metric`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Gauge = 5,
    Sum = 7,
    Histogram = 9,
    Exponential = 10,
    Summary = 11,
}

impl Kind {
    pub(super) fn of_field(field: u32) -> Option<Self> {
        let all = [
            Self::Gauge,
            Self::Sum,
            Self::Histogram,
            Self::Exponential,
            Self::Summary,
        ];
        all.into_iter().find(|kind| *kind as u32 == field)
    }

    /// The number of the field `attributes` in a data point of this kind.
    #[inline]
    pub(super) fn attributes_field(self) -> u32 {
        match self {
            Self::Gauge | Self::Sum | Self::Summary => 7,
            Self::Histogram => 9,
            Self::Exponential => 1,
        }
    }

    /// Returns the field number of `exemplars` in a data point of this kind, if they are stored. Prometheus stores none
    /// for gauges.
    #[inline]
    pub(super) fn exemplars_field(self) -> Option<u32> {
        match self {
            Self::Sum => Some(5),
            Self::Histogram => Some(8),
            Self::Exponential => Some(11),
            Self::Gauge | Self::Summary => None,
        }
    }
}

/// The positive or negative buckets of an exponential histogram.
#[derive(Debug, Clone, Default)]
pub(super) struct Buckets {
    pub(super) offset: i32,
    pub(super) counts: Vec<u64>,
}

/// The fields of a data point, except attributes and exemplars.
#[derive(Debug, Clone, Default)]
pub(super) struct Point {
    pub(super) start_nanos: u64,
    pub(super) time_nanos: u64,
    /// Whether the point has the `NO_RECORDED_VALUE` flag, which becomes a staleness marker.
    pub(super) is_stale: bool,
    pub(super) has_exemplars: bool,
    /// The value of a gauge or sum point, or the sum of the observations of a histogram or summary.
    pub(super) value: Option<f64>,
    pub(super) count: u64,
    /// Explicit bounds, or the quantiles of a summary.
    pub(super) bounds: Vec<f64>,
    pub(super) bucket_counts: Vec<u64>,
    pub(super) quantile_values: Vec<f64>,
    pub(super) scale: i32,
    pub(super) zero_count: u64,
    pub(super) zero_threshold: f64,
    pub(super) positive: Buckets,
    pub(super) negative: Buckets,
    /// Whether a list of buckets, bounds or quantiles was truncated to [`BUCKETS_MAX`] entries.
    pub(super) is_truncated: bool,
}

#[inline]
pub(super) fn milliseconds(nanoseconds: u64) -> Timestamp {
    (nanoseconds / 1_000_000) as Timestamp
}

impl Point {
    /// Overwrites this point with the data point decoded from `message`. Calls `attributes` with each run of adjacent
    /// encoded attributes; encoders write a single run.
    #[inline]
    pub(super) fn read(&mut self, kind: Kind, message: &[u8], mut attributes: impl FnMut(&[u8])) -> Result<(), Fault> {
        self.clear(kind);
        let attribute_tag = (kind.attributes_field() as u8) << 3 | wire::BYTES;
        let mut reader = Reader::new(message);
        loop {
            let before = reader.rest();
            while let [first, rest @ ..] = reader.rest()
                && *first == attribute_tag
            {
                reader = Reader::new(rest);
                reader.bytes()?;
            }
            if reader.rest().len() < before.len() {
                attributes(&before[..before.len() - reader.rest().len()]);
            }
            let before = reader.rest();
            let Some(tag) = reader.tag()? else { return Ok(()) };
            match (kind, tag.field) {
                (_, 2) => self.start_nanos = fixed64(tag, &mut reader)?,
                (_, 3) => self.time_nanos = fixed64(tag, &mut reader)?,
                (Kind::Gauge | Kind::Sum, 4) => self.value = Some(double(tag, &mut reader)?),
                (Kind::Gauge | Kind::Sum, 6) => self.value = Some(fixed64(tag, &mut reader)? as i64 as f64),
                // An attribute reaches this general path only if its protobuf tag is not in the shortest encoding.
                (_, field) if field == kind.attributes_field() => {
                    bytes(tag, &mut reader)?;
                    attributes(&before[..before.len() - reader.rest().len()]);
                }
                _ => self.other_field(kind, tag, &mut reader)?,
            }
        }
    }

    #[inline]
    fn clear(&mut self, kind: Kind) {
        (self.start_nanos, self.time_nanos, self.value) = (0, 0, None);
        (self.is_stale, self.has_exemplars, self.is_truncated) = (false, false, false);
        if !matches!(kind, Kind::Gauge | Kind::Sum) {
            (self.count, self.scale, self.zero_count, self.zero_threshold) = (0, 0, 0, 0.0);
            self.bounds.clear();
            self.bucket_counts.clear();
            self.quantile_values.clear();
            for side in [&mut self.positive, &mut self.negative] {
                side.offset = 0;
                side.counts.clear();
            }
        }
    }

    fn other_field(&mut self, kind: Kind, tag: Tag, reader: &mut Reader<'_>) -> Result<(), Fault> {
        use Kind::{Exponential, Gauge, Histogram, Sum, Summary};
        let truncated = &mut self.is_truncated;
        match (kind, tag.field) {
            (Gauge | Sum | Summary, 8) | (Histogram | Exponential, 10) => self.is_stale = varint(tag, reader)? & 1 == 1,
            (Histogram | Exponential | Summary, 4) => self.count = fixed64(tag, reader)?,
            (Histogram | Exponential | Summary, 5) => self.value = Some(double(tag, reader)?),
            (Histogram, 6) => repeated(tag, reader, wire::FIXED64, |reader| {
                push(&mut self.bucket_counts, reader.double()?.to_bits(), truncated);
                Ok(())
            })?,
            (Histogram, 7) => repeated(tag, reader, wire::FIXED64, |reader| {
                push(&mut self.bounds, reader.double()?, truncated);
                Ok(())
            })?,
            (Exponential, 6) => self.scale = sint32(tag, reader)?,
            (Exponential, 7) => self.zero_count = fixed64(tag, reader)?,
            (Exponential, 14) => self.zero_threshold = double(tag, reader)?,
            (Exponential, 8) => self.positive.read(bytes(tag, reader)?, truncated)?,
            (Exponential, 9) => self.negative.read(bytes(tag, reader)?, truncated)?,
            (Summary, 6) => {
                let (quantile, value) = quantile(bytes(tag, reader)?)?;
                push(&mut self.bounds, quantile, truncated);
                push(&mut self.quantile_values, value, truncated);
            }
            (_, field) => {
                self.has_exemplars |= Some(field) == kind.exemplars_field();
                reader.skip(tag)?;
            }
        }
        Ok(())
    }
}

impl Buckets {
    fn read(&mut self, message: &[u8], truncated: &mut bool) -> Result<(), Fault> {
        let mut reader = Reader::new(message);
        while let Some(tag) = reader.tag()? {
            match tag.field {
                1 => self.offset = sint32(tag, &mut reader)?,
                2 => repeated(tag, &mut reader, wire::VARINT, |reader| {
                    push(&mut self.counts, reader.varint()?, truncated);
                    Ok(())
                })?,
                _ => reader.skip(tag)?,
            }
        }
        Ok(())
    }
}

fn quantile(message: &[u8]) -> Result<(f64, f64), Fault> {
    let (mut reader, mut quantile, mut value) = (Reader::new(message), 0.0, 0.0);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => quantile = double(tag, &mut reader)?,
            2 => value = double(tag, &mut reader)?,
            _ => reader.skip(tag)?,
        }
    }
    Ok((quantile, value))
}

#[inline]
fn push<T>(list: &mut Vec<T>, item: T, truncated: &mut bool) {
    match list.len() < BUCKETS_MAX {
        true => list.push(item),
        false => *truncated = true,
    }
}

/// Reads the elements of a repeated scalar field, packed or not.
#[inline]
fn repeated(
    tag: Tag,
    reader: &mut Reader<'_>,
    wire_type: u8,
    mut element: impl FnMut(&mut Reader<'_>) -> Result<(), Fault>,
) -> Result<(), Fault> {
    if tag.wire == wire_type {
        return element(reader);
    }
    let mut packed = Reader::new(bytes(tag, reader)?);
    while !packed.rest().is_empty() {
        element(&mut packed)?;
    }
    Ok(())
}

#[inline]
pub(super) fn bytes<'a>(tag: Tag, reader: &mut Reader<'a>) -> Result<&'a [u8], Fault> {
    tag.expect(wire::BYTES)?;
    reader.bytes()
}

#[inline]
pub(super) fn varint(tag: Tag, reader: &mut Reader<'_>) -> Result<u64, Fault> {
    tag.expect(wire::VARINT)?;
    reader.varint()
}

fn sint32(tag: Tag, reader: &mut Reader<'_>) -> Result<i32, Fault> {
    Ok(unzigzag(u64::from(varint(tag, reader)? as u32)) as i32)
}

#[inline]
fn double(tag: Tag, reader: &mut Reader<'_>) -> Result<f64, Fault> {
    tag.expect(wire::FIXED64)?;
    reader.double()
}

#[inline]
fn fixed64(tag: Tag, reader: &mut Reader<'_>) -> Result<u64, Fault> {
    double(tag, reader).map(f64::to_bits)
}
