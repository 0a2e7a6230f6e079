//! A zero-copy decoder of remote write 1.0 (`prometheus.WriteRequest`).
//!
//! ```text
//! WriteRequest { timeseries = 1, metadata = 3 }
//! TimeSeries   { labels = 1 { name = 1, value = 2 }, samples = 2, exemplars = 3, histograms = 4 }
//! ```
//!
//! The receiver iterates over [`Entries`], and then over the [`Points`] of each series. Labels are returned as raw
//! bytes, because clients repeat them and known bytes need not be parsed again. Fields may come in any order, messages
//! may be concatenated, and unknown fields are skipped.

use super::plain::PlainSamples;
use crate::protobuf::{Fault, Reader, Tag, WireError, last_varint, leading_field, short_leading_field, wire};
use model::{
    metadata::{Metadata, MetricType},
    sample::FloatSample,
};

const REQUEST: &str = "WriteRequest";
const SERIES: &str = "TimeSeries";
const LABEL: &str = "Label";
const SAMPLE: &str = "Sample";
const EXEMPLAR: &str = "Exemplar";
const METADATA: &str = "MetricMetadata";

/// A top-level field of a request. `S` is the caller's representation of a series.
#[derive(Debug, Clone, Copy)]
pub enum Entry<'a, S = Series<'a>> {
    /// A series with its samples.
    Series(S),
    /// An encoded metadata message of a metric family. Decode it with [`metadata`].
    Metadata(&'a [u8]),
    /// A field of remote write 2.0. It is legal as an unknown field, but suggests a wrong content type.
    Version2,
}

/// The entries of a request, in the sender's order.
#[derive(Debug, Clone)]
pub struct Entries<'a> {
    reader: Reader<'a>,
}

/// Returns a reader over the series and metadata of a decompressed request.
#[inline]
pub fn entries(body: &[u8]) -> Entries<'_> {
    Entries {
        reader: Reader::new(body),
    }
}

impl<'a> Entries<'a> {
    /// Returns the next entry, or `None` at the end. Do not continue after an error.
    #[inline]
    pub fn next_entry(&mut self) -> Result<Option<Entry<'a>>, WireError> {
        self.next_with(Series::new)
    }

    /// Peeks at the next entry. If it is a series below 16 KiB, returns its message and the entries after it.
    #[inline(always)]
    pub fn leading_series(&self) -> Option<(&'a [u8], Self)> {
        let (message, rest) = short_leading_field(self.reader.rest(), 0x0a)?;
        let reader = Reader::new(rest);
        Some((message, Self { reader }))
    }

    /// Returns the next entry, using `series` to convert the raw message of a series.
    #[inline(always)]
    pub fn next_with<S>(
        &mut self,
        series: impl FnOnce(&'a [u8]) -> Result<S, WireError>,
    ) -> Result<Option<Entry<'a, S>>, WireError> {
        while let Some(tag) = self.reader.tag().map_err(|fault| fault.within(REQUEST))? {
            match tag.field {
                1 => return Ok(Some(Entry::Series(series(self.message(tag)?)?))),
                3 => return Ok(Some(Entry::Metadata(self.message(tag)?))),
                _ => self.reader.skip(tag).map_err(|fault| fault.within(REQUEST))?,
            }
            if (tag.field == 4 || tag.field == 5) && tag.wire == wire::BYTES {
                return Ok(Some(Entry::Version2));
            }
        }
        Ok(None)
    }

    #[inline]
    fn message(&mut self, tag: Tag) -> Result<&'a [u8], WireError> {
        tag.expect(wire::BYTES)
            .and_then(|()| self.reader.bytes())
            .map_err(|fault| fault.within(REQUEST))
    }
}

/// One `TimeSeries` message.
#[derive(Debug, Clone, Copy)]
pub struct Series<'a> {
    bytes: &'a [u8],
    /// Where the label fields at the beginning of the message end.
    labels_end: usize,
}

impl<'a> Series<'a> {
    /// Finds the end of the leading label fields, without parsing anything else.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Result<Self, WireError> {
        let mut rest = bytes;
        while let Some((_, remaining)) = leading_field(rest, 0x0a) {
            rest = remaining;
        }
        if let [0x0a, tail @ ..] = rest {
            // A label field is malformed; let the reader produce the error.
            Reader::new(tail).bytes().map_err(|fault| fault.within(SERIES))?;
        }
        Ok(Self {
            bytes,
            labels_end: bytes.len() - rest.len(),
        })
    }

    /// Creates a series whose leading labels are the first `labels_end` bytes, without scanning them. The caller
    /// guarantees that these bytes equal the leading labels of a series from [`Series::new`]. Returns `None` if
    /// `labels_end` is out of range or another label follows.
    #[inline]
    pub fn divided(bytes: &'a [u8], labels_end: usize) -> Option<Self> {
        let rest = bytes.get(labels_end..)?;
        // If another label field follows, `labels_end` is not the end of the leading labels.
        (rest.first() != Some(&0x0a)).then_some(Self { bytes, labels_end })
    }

    /// The whole message.
    #[inline]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the label fields at the start of the message. These are all labels unless [`Points`] yields a
    /// [`Point::Label`].
    #[inline]
    pub fn leading_labels(&self) -> &'a [u8] {
        &self.bytes[..self.labels_end]
    }

    /// Returns the sample if the leading labels are followed only by one float that [`PlainSamples`] can read.
    #[inline]
    pub fn lone_sample(&self, samples: &mut PlainSamples) -> Option<FloatSample> {
        let (sample, remaining) = samples.read(&self.bytes[self.labels_end..])?;
        remaining.is_empty().then_some(sample)
    }

    /// Returns the fields after the leading labels.
    #[inline]
    pub fn points(&self) -> Points<'a> {
        Points {
            reader: Reader::new(&self.bytes[self.labels_end..]),
        }
    }

    /// Returns every label, wherever it occurs in the message.
    pub fn labels(&self) -> LabelPairs<'a> {
        labels(self.bytes)
    }

    /// Appends all label fields to `out`, as [`Series::leading_labels`] would return them if they all came first.
    pub fn gather_labels(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        out.extend_from_slice(self.leading_labels());
        let mut points = self.points();
        while let Some(point) = points.next_point()? {
            if let Point::Label(label) = point {
                crate::protobuf::put_bytes(out, 1, label);
            }
        }
        Ok(())
    }
}

/// A field after the leading labels of a series.
#[derive(Debug, Clone, Copy)]
pub enum Point<'a> {
    /// A float sample.
    Sample(FloatSample),
    /// An encoded native histogram. Decode it with [`crate::histogram::decode`].
    Histogram(&'a [u8]),
    /// An encoded exemplar. Decode it with [`exemplar`].
    Exemplar(&'a [u8]),
    /// A label that comes after a field of another kind, such as a sample. This is rare.
    Label(&'a [u8]),
}

/// Iterates over the fields of a series after its leading labels.
#[derive(Debug, Clone)]
pub struct Points<'a> {
    reader: Reader<'a>,
}

impl<'a> Points<'a> {
    /// The next point, `None` at the end of the series.
    #[inline]
    pub fn next_point(&mut self) -> Result<Option<Point<'a>>, WireError> {
        while let Some(tag) = self.reader.tag().map_err(|fault| fault.within(SERIES))? {
            if !(1..=4).contains(&tag.field) {
                self.reader.skip(tag).map_err(|fault| fault.within(SERIES))?;
                continue;
            }
            let bytes = tag
                .expect(wire::BYTES)
                .and_then(|()| self.reader.bytes())
                .map_err(|fault| fault.within(SERIES))?;
            return Ok(Some(match tag.field {
                2 => Point::Sample(sample::<false>(bytes).map_err(|fault| fault.within(SAMPLE))?),
                3 => Point::Exemplar(bytes),
                4 => Point::Histogram(bytes),
                _ => Point::Label(bytes),
            }));
        }
        Ok(None)
    }
}

/// Decodes a `Sample` message. `HAS_START` enables the start timestamp of remote write 2.0.
#[inline]
pub(crate) fn sample<const HAS_START: bool>(bytes: &[u8]) -> Result<FloatSample, Fault> {
    // Fast path for the encoding of all known clients: the value followed by the timestamp.
    if let [0x09, tail @ ..] = bytes
        && let Some((value, [0x10, tail @ ..])) = tail.split_first_chunk::<8>()
        && let Some(at) = last_varint(bytes, tail.len())
    {
        return Ok(FloatSample {
            at: at as i64,
            value: f64::from_le_bytes(*value),
            start: 0,
        });
    }
    any_sample::<HAS_START>(bytes)
}

#[inline(never)]
fn any_sample<const HAS_START: bool>(bytes: &[u8]) -> Result<FloatSample, Fault> {
    let mut sample = FloatSample {
        at: 0,
        value: 0.0,
        start: 0,
    };
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => {
                tag.expect(wire::FIXED64)?;
                sample.value = reader.double()?;
            }
            2 => {
                tag.expect(wire::VARINT)?;
                sample.at = reader.varint()? as i64;
            }
            3 if HAS_START => {
                tag.expect(wire::VARINT)?;
                sample.start = reader.varint()? as i64;
            }
            _ => reader.skip(tag)?,
        }
    }
    Ok(sample)
}

/// Name and value of a label as sent: not checked for UTF-8, order, emptiness or repetition.
pub type RawPair<'a> = (&'a [u8], &'a [u8]);

/// The labels in a message whose field 1 is `Label`: a series or an exemplar.
#[derive(Debug, Clone)]
pub struct LabelPairs<'a> {
    reader: Reader<'a>,
    message: &'static str,
}

/// Name and value of every label of a series, from the bytes of its message.
pub fn labels(series: &[u8]) -> LabelPairs<'_> {
    label_pairs(series, SERIES)
}

fn label_pairs<'a>(bytes: &'a [u8], message: &'static str) -> LabelPairs<'a> {
    LabelPairs {
        reader: Reader::new(bytes),
        message,
    }
}

impl<'a> LabelPairs<'a> {
    /// Fast path: reads the next label if it is short and in the usual encoding.
    #[inline]
    fn plain_pair(&mut self) -> Option<RawPair<'a>> {
        let [0x0a, len @ 0..0x80, tail @ ..] = self.reader.rest() else {
            return None;
        };
        let (label, rest) = tail.split_at_checked(usize::from(*len))?;
        let pair = plain_pair(label)?;
        self.reader = Reader::new(rest);
        Some(pair)
    }

    fn other_pair(&mut self) -> Result<Option<RawPair<'a>>, WireError> {
        let outer = self.message;
        while let Some(tag) = self.reader.tag().map_err(|fault| fault.within(outer))? {
            if tag.field != 1 {
                self.reader.skip(tag).map_err(|fault| fault.within(outer))?;
                continue;
            }
            let label = tag
                .expect(wire::BYTES)
                .and_then(|()| self.reader.bytes())
                .map_err(|fault| fault.within(outer))?;
            return any_pair(label).map(Some).map_err(|fault| fault.within(LABEL));
        }
        Ok(None)
    }
}

impl<'a> Iterator for LabelPairs<'a> {
    type Item = Result<RawPair<'a>, WireError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self.plain_pair() {
            Some(pair) => Some(Ok(pair)),
            None => self.other_pair().transpose(),
        }
    }
}

/// Fast path for the usual encoding of a label: the name followed by the value, each with a one-byte length.
#[inline]
fn plain_pair(bytes: &[u8]) -> Option<RawPair<'_>> {
    let [0x0a, name_len @ 0..0x80, tail @ ..] = bytes else {
        return None;
    };
    let (name, rest) = tail.split_at_checked(usize::from(*name_len))?;
    let [0x12, value_len @ 0..0x80, value @ ..] = rest else {
        return None;
    };
    (value.len() == usize::from(*value_len)).then_some((name, value))
}

fn any_pair(bytes: &[u8]) -> Result<RawPair<'_>, Fault> {
    let (mut name, mut value) = (&b""[..], &b""[..]);
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 | 2 => {
                tag.expect(wire::BYTES)?;
                let text = reader.bytes()?;
                if tag.field == 1 { name = text } else { value = text }
            }
            _ => reader.skip(tag)?,
        }
    }
    Ok((name, value))
}

/// An exemplar whose labels are not decoded yet.
#[derive(Debug, Clone)]
pub struct Exemplar<'a> {
    /// The exemplar's labels, such as a trace id.
    pub labels: LabelPairs<'a>,
    /// The observed value.
    pub value: f64,
    /// The exemplar's timestamp, or 0 if the sender gave none.
    pub at: i64,
}

/// Reads an exemplar.
pub fn exemplar(bytes: &[u8]) -> Result<Exemplar<'_>, WireError> {
    let mut exemplar = Exemplar {
        labels: label_pairs(bytes, EXEMPLAR),
        value: 0.0,
        at: 0,
    };
    let mut reader = Reader::new(bytes);
    let mut read = || -> Result<(), Fault> {
        while let Some(tag) = reader.tag()? {
            match tag.field {
                2 => {
                    tag.expect(wire::FIXED64)?;
                    exemplar.value = reader.double()?;
                }
                3 => {
                    tag.expect(wire::VARINT)?;
                    exemplar.at = reader.varint()? as i64;
                }
                _ => reader.skip(tag)?,
            }
        }
        Ok(())
    };
    read().map_err(|fault| fault.within(EXEMPLAR))?;
    Ok(exemplar)
}

/// Reads metadata of a metric family. Text that is not UTF-8 is repaired, since metadata never fails a request.
pub fn metadata(bytes: &[u8]) -> Result<Metadata, WireError> {
    let mut metadata = Metadata::default();
    let mut reader = Reader::new(bytes);
    let mut read = || -> Result<(), Fault> {
        while let Some(tag) = reader.tag()? {
            match tag.field {
                1 => {
                    tag.expect(wire::VARINT)?;
                    metadata.kind = MetricType::from_wire(reader.varint()?);
                }
                2 | 4 | 5 => {
                    tag.expect(wire::BYTES)?;
                    let text = String::from_utf8_lossy(reader.bytes()?).into_owned();
                    match tag.field {
                        2 => metadata.family = text,
                        4 => metadata.help = text,
                        _ => metadata.unit = text,
                    }
                }
                _ => reader.skip(tag)?,
            }
        }
        Ok(())
    };
    read().map_err(|fault| fault.within(METADATA))?;
    Ok(metadata)
}
