//! A zero-copy decoder of remote write 2.0 (`io.prometheus.write.v2.Request`).
//!
//! ```text
//! Request    { symbols = 4, timeseries = 5 }                 fields 1 to 3 are reserved for 1.0
//! TimeSeries { labels_refs = 1, samples = 2, histograms = 3, exemplars = 4, metadata = 5 }
//! ```
//!
//! All strings are references into the symbol table. The receiver first reads the [`symbols`], which may occur anywhere
//! in the message, and then iterates over [`Entries`] and the [`Field`]s of each series.

use super::{plain::PlainSamples, v1};
use crate::protobuf::{Fault, Reader, Tag, WireError, leading_field, short_leading_field, wire};
use model::{metadata::MetricType, sample::FloatSample};

const REQUEST: &str = "Request";
const SERIES: &str = "TimeSeries";
const SAMPLE: &str = "Sample";
const EXEMPLAR: &str = "Exemplar";
const METADATA: &str = "Metadata";

/// The one-byte tags of the length-delimited fields 4 (symbol) and 5 (series).
const SYMBOL_TAG: u8 = 0x22;
const SERIES_TAG: u8 = 0x2a;

/// Calls `take` for each symbol in order, stopping at the first error.
pub fn symbols<'a, E: From<WireError>>(
    body: &'a [u8],
    mut take: impl FnMut(&'a [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut reader = Reader::new(body);
    loop {
        // Most requests are a run of symbols followed by a run of series. These loops are several times faster than the
        // general path.
        while let Some((text, rest)) = leading_field(reader.rest(), SYMBOL_TAG) {
            reader = Reader::new(rest);
            take(text)?;
        }
        while let Some((_, rest)) = leading_field(reader.rest(), SERIES_TAG) {
            reader = Reader::new(rest);
        }
        let Some(tag) = reader.tag().map_err(|fault| fault.within(REQUEST))? else {
            return Ok(());
        };
        match tag.field {
            4 => take(message(&mut reader, tag, REQUEST)?)?,
            _ => reader.skip(tag).map_err(|fault| fault.within(REQUEST))?,
        }
    }
}

#[inline]
fn message<'a>(reader: &mut Reader<'a>, tag: Tag, inside: &'static str) -> Result<&'a [u8], WireError> {
    tag.expect(wire::BYTES)
        .and_then(|()| reader.bytes())
        .map_err(|fault| fault.within(inside))
}

/// A top-level field of a request other than a symbol.
#[derive(Debug, Clone, Copy)]
pub enum Entry<'a> {
    /// A series with its samples.
    Series(Series<'a>),
    /// A field of remote write 1.0. It is legal as an unknown field, but suggests a wrong content type.
    Version1,
}

/// The series of a request, in the sender's order.
#[derive(Debug, Clone)]
pub struct Entries<'a> {
    reader: Reader<'a>,
}

/// Returns a reader over the series of a decompressed request.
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
        if let Some((bytes, rest)) = leading_field(self.reader.rest(), SERIES_TAG) {
            self.reader = Reader::new(rest);
            return Ok(Some(Entry::Series(Series { bytes })));
        }
        self.other_entry()
    }

    /// Peeks at the next entry. If it is a [`Plain`] series, returns it and the entries after it.
    #[inline(always)]
    pub fn leading_plain(&self, samples: &mut PlainSamples) -> Option<(Plain<'a>, Self)> {
        let (message, rest) = short_leading_field(self.reader.rest(), SERIES_TAG)?;
        let plain = Series::new(message).plain(samples)?;
        let reader = Reader::new(rest);
        Some((plain, Self { reader }))
    }

    /// The slow path of `next_entry`, for symbols, unknown fields and malformed input.
    fn other_entry(&mut self) -> Result<Option<Entry<'a>>, WireError> {
        while let Some(tag) = self.reader.tag().map_err(|fault| fault.within(REQUEST))? {
            if tag.field == 5 {
                return Ok(Some(Entry::Series(Series {
                    bytes: message(&mut self.reader, tag, REQUEST)?,
                })));
            }
            self.reader.skip(tag).map_err(|fault| fault.within(REQUEST))?;
            if (tag.field == 1 || tag.field == 3) && tag.wire == wire::BYTES {
                return Ok(Some(Entry::Version1));
            }
        }
        Ok(None)
    }
}

/// One `TimeSeries` message.
#[derive(Debug, Clone, Copy)]
pub struct Series<'a> {
    bytes: &'a [u8],
}

impl<'a> Series<'a> {
    /// A series from the bytes of its message.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// The whole message.
    #[inline]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Decodes the series on the fast path, if it has the [`Plain`] form.
    #[inline(always)]
    pub fn plain(&self, samples: &mut PlainSamples) -> Option<Plain<'a>> {
        let (refs, rest) = short_leading_field(self.bytes, 0x0a)?;
        let (sample, metadata) = samples.read(rest)?;
        let is_last = metadata.is_empty() || matches!(short_leading_field(metadata, 0x2a), Some((_, [])));
        is_last.then_some(Plain {
            bytes: self.bytes,
            refs,
            sample,
            metadata,
        })
    }

    /// Returns an iterator over the fields.
    #[inline]
    pub fn fields(&self) -> Fields<'a> {
        Fields {
            reader: Reader::new(self.bytes),
            metadata: MetadataRefs::default(),
        }
    }
}

/// The usual form of a series: one packed list of label references, one float that [`PlainSamples`] can read, and
/// optional metadata, in that order.
#[derive(Debug, Clone, Copy)]
pub struct Plain<'a> {
    /// The whole message.
    pub bytes: &'a [u8],
    /// The packed references to the labels.
    pub refs: &'a [u8],
    /// The sample.
    pub sample: FloatSample,
    /// The metadata field including its tag and length, or empty.
    pub metadata: &'a [u8],
}

/// A field of a series.
#[derive(Debug, Clone, Copy)]
pub enum Field<'a> {
    /// Some or all of the label references.
    LabelRefs(Refs<'a>),
    /// A float sample.
    Sample(FloatSample),
    /// An encoded native histogram. Decode it with [`crate::histogram::decode`].
    Histogram(&'a [u8]),
    /// An encoded exemplar. Decode it with [`exemplar`].
    Exemplar(&'a [u8]),
    /// The series' type, help and unit. If the metadata field occurs more than once, this includes the earlier
    /// occurrences.
    Metadata(MetadataRefs),
}

/// Iterates over the fields of a series.
#[derive(Debug, Clone)]
pub struct Fields<'a> {
    reader: Reader<'a>,
    metadata: MetadataRefs,
}

impl<'a> Fields<'a> {
    /// The next field, `None` at the end of the series.
    #[inline]
    pub fn next_field(&mut self) -> Result<Option<Field<'a>>, WireError> {
        let inside = |fault: Fault| fault.within(SERIES);
        while let Some(tag) = self.reader.tag().map_err(inside)? {
            match tag.field {
                1 => {
                    return Refs::read(&mut self.reader, tag)
                        .map(|refs| Some(Field::LabelRefs(refs)))
                        .map_err(inside);
                }
                2..=5 => {}
                _ => {
                    self.reader.skip(tag).map_err(inside)?;
                    continue;
                }
            }
            let bytes = message(&mut self.reader, tag, SERIES)?;
            return Ok(Some(match tag.field {
                2 => Field::Sample(v1::sample::<true>(bytes).map_err(|fault| fault.within(SAMPLE))?),
                3 => Field::Histogram(bytes),
                4 => Field::Exemplar(bytes),
                _ => {
                    self.metadata = merge_metadata(self.metadata, bytes).map_err(|fault| fault.within(METADATA))?;
                    Field::Metadata(self.metadata)
                }
            }));
        }
        Ok(None)
    }
}

/// References into the symbol table: a packed list, or a single one.
#[derive(Debug, Clone, Copy)]
pub struct Refs<'a> {
    packed: &'a [u8],
    single: Option<u32>,
}

impl<'a> Refs<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>, tag: Tag) -> Result<Self, Fault> {
        match tag.wire {
            wire::BYTES => Ok(Self {
                packed: reader.bytes()?,
                single: None,
            }),
            wire::VARINT => Ok(Self {
                packed: &[],
                single: Some(reference(reader.varint()?)),
            }),
            _ => Err(tag.wrong_wire_type()),
        }
    }

    /// Hands each reference to `take`.
    #[inline]
    pub fn for_each(&self, mut take: impl FnMut(u32)) -> Result<(), WireError> {
        self.single.into_iter().for_each(&mut take);
        let mut reader = Reader::new(self.packed);
        while !reader.rest().is_empty() {
            take(reference(reader.varint().map_err(|fault| fault.within(SERIES))?));
        }
        Ok(())
    }

    /// Appends the references to `out` until it has `max` elements, which bounds memory for hostile input. Returns
    /// whether all of them fit.
    pub fn append_to(&self, out: &mut Vec<u32>, max: usize) -> Result<Complete, WireError> {
        if let Some(single) = self.single {
            if out.len() == max {
                return Ok(Complete::No);
            }
            out.push(single);
        }
        let mut reader = Reader::new(self.packed);
        while !reader.rest().is_empty() {
            if out.len() == max {
                return Ok(Complete::No);
            }
            out.push(reference(reader.varint().map_err(|fault| fault.within(SERIES))?));
        }
        Ok(Complete::Yes)
    }
}

/// Whether a list fit within its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Complete {
    /// All elements fit.
    Yes,
    /// The list exceeded its limit and was truncated.
    No,
}

/// Saturates a reference to 32 bits, so that an oversized one is out of range instead of wrapping to a valid index.
#[inline]
fn reference(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// The metadata of a series, with strings as symbol references.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MetadataRefs {
    /// Type of the metric.
    pub kind: MetricType,
    /// The symbol reference of the help text.
    pub help: u32,
    /// The symbol reference of the unit.
    pub unit: u32,
}

#[inline]
fn merge_metadata(mut metadata: MetadataRefs, bytes: &[u8]) -> Result<MetadataRefs, Fault> {
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 | 3 | 4 => {
                tag.expect(wire::VARINT)?;
                let value = reader.varint()?;
                match tag.field {
                    1 => metadata.kind = MetricType::from_wire(value),
                    3 => metadata.help = reference(value),
                    _ => metadata.unit = reference(value),
                }
            }
            _ => reader.skip(tag)?,
        }
    }
    Ok(metadata)
}

/// An exemplar whose labels are unresolved symbol references.
#[derive(Debug, Clone)]
pub struct Exemplar<'a> {
    bytes: &'a [u8],
    /// The observed value.
    pub value: f64,
    /// The exemplar's timestamp, or 0 if the sender gave none.
    pub at: i64,
}

impl Exemplar<'_> {
    /// Appends the label references to `out` until it has `max` elements.
    pub fn label_refs(&self, out: &mut Vec<u32>, max: usize) -> Result<Complete, WireError> {
        let mut complete = Complete::Yes;
        let mut reader = Reader::new(self.bytes);
        while let Some(tag) = reader.tag().map_err(|fault| fault.within(EXEMPLAR))? {
            if tag.field != 1 {
                reader.skip(tag).map_err(|fault| fault.within(EXEMPLAR))?;
                continue;
            }
            let refs = Refs::read(&mut reader, tag).map_err(|fault| fault.within(EXEMPLAR))?;
            if refs.append_to(out, max)? == Complete::No {
                complete = Complete::No;
            }
        }
        Ok(complete)
    }
}

/// Reads an exemplar.
pub fn exemplar(bytes: &[u8]) -> Result<Exemplar<'_>, WireError> {
    let mut exemplar = Exemplar {
        bytes,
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
