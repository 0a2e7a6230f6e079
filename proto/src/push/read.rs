//! Reads the messages of a push stream.

use super::{
    ClientMessage, DUPLICATE, MESSAGE_ITEMS_MAX, MessageError, PushRequest, REASONS, REASONS_FROM, SAME_FIRST,
    ServerMessage, WITH_COUNTS, WITH_LABELS, field, kind,
};
use crate::{
    histogram,
    protobuf::{Fault, Reader, WireError, unzigzag, wire},
};
use model::{
    label::Labels,
    metadata::{Metadata, MetricType},
    push::{Exception, PushError, SampleKind, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    sample::{Exemplar, FloatSample},
    tenant::Tenant,
    time::Timestamp,
    verdict::Verdict,
};
use std::time::Duration;

/// Longer error messages from the server are truncated to this many bytes.
const REASON_BYTES_MAX: usize = 1 << 10;

const NOT_UTF8: &str = "text that is not UTF-8";

fn inside(fault: Fault) -> WireError {
    fault.within("push message")
}

/// The encoded columns of a push.
#[derive(Default)]
struct Columns<'a> {
    series: &'a [u8],
    labels: &'a [u8],
    times: &'a [u8],
    lengths: &'a [u8],
    values: &'a [u8],
    starts: Option<&'a [u8]>,
}

/// Decodes a client message. `batch` is cleared, and its allocations are reused for the samples.
pub fn read_client_message(bytes: &[u8], mut batch: WriteBatch) -> Result<ClientMessage, MessageError> {
    batch.clear();
    let (mut id, mut message_kind, mut received) = (0, kind::PUSH, 0);
    let (mut tenant, mut compressed) = (None, None);
    let mut columns = Columns::default();
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag().map_err(inside)? {
        if matches!(tag.field, field::ID | field::KIND | field::RECEIVED) {
            tag.expect(wire::VARINT).map_err(inside)?;
            let value = reader.varint().map_err(inside)?;
            match tag.field {
                field::ID => id = value,
                field::KIND => message_kind = value,
                _ => received = unzigzag(value),
            }
            continue;
        }
        if !(field::TENANT..=field::COMPRESSED_LABELS).contains(&tag.field) {
            reader.skip(tag).map_err(inside)?;
            continue;
        }
        tag.expect(wire::BYTES).map_err(inside)?;
        let value = reader.bytes().map_err(inside)?;
        match tag.field {
            field::TENANT => tenant = Some(text(value)?),
            field::SERIES => columns.series = value,
            field::LABELS => columns.labels = value,
            field::COMPRESSED_LABELS => compressed = Some(value),
            field::TIMES => columns.times = value,
            field::LENGTHS => columns.lengths = value,
            field::VALUES => columns.values = value,
            field::STARTS => columns.starts = Some(value),
            field::HISTOGRAM => batch.histograms.push(histogram::decode(value)?),
            field::EXEMPLAR => batch.exemplars.push(exemplar(value)?),
            _ => batch.metadata.push(metadata(value)?),
        }
        if batch.histograms.len() + batch.exemplars.len() + batch.metadata.len() > MESSAGE_ITEMS_MAX {
            return Err(MessageError::Column("too many histograms, exemplars and metadata"));
        }
    }
    match message_kind {
        kind::PING => return Ok(ClientMessage::Ping { id }),
        kind::PUSH => {}
        _ => return Err(MessageError::Column("unknown message kind")),
    }
    batch.tenant = Tenant::new(tenant.ok_or(MessageError::Column("no tenant"))?)?;
    let labels = compressed.map(decompress_labels).transpose()?;
    columns.labels = labels.as_deref().unwrap_or(columns.labels);
    columns.fill(received, &mut batch)?;
    Ok(ClientMessage::Push(PushRequest { id, received, batch }))
}

/// Returns the size that a Snappy block declares, if a block of its length can have it and it fits in a message.
fn decompressed_len(block: &[u8]) -> Option<usize> {
    const EXPANSION_MAX: usize = 22;
    let max = super::MESSAGE_BYTES_MAX.min(EXPANSION_MAX * block.len());
    snap::raw::decompress_len(block).ok().filter(|len| *len <= max)
}

fn decompress_labels(block: &[u8]) -> Result<Vec<u8>, MessageError> {
    let labels = decompressed_len(block).and_then(|_| snap::raw::Decoder::new().decompress_vec(block).ok());
    labels.ok_or(MessageError::Column("the labels cannot be decompressed"))
}

impl Columns<'_> {
    fn fill(&self, received: Timestamp, batch: &mut WriteBatch) -> Result<(), MessageError> {
        let (floats, histograms, exemplars) = self.series(batch)?;
        if histograms != batch.histograms.len() || exemplars != batch.exemplars.len() {
            return Err(MessageError::Column("the histogram or exemplar count does not match"));
        }
        if self.lengths.len() != floats.div_ceil(2) {
            return Err(MessageError::Column("the float count does not match"));
        }
        batch.floats.reserve_exact(floats);
        let (mut times, mut values) = (Reader::new(self.times), self.values);
        let mut starts = self.starts.map(Reader::new);
        let mut at = received;
        let mut first = 0;
        for index in 0..floats {
            if !times.rest().is_empty() {
                at = at.wrapping_add(unzigzag(times.varint().map_err(inside)?));
            }
            let length = usize::from(self.lengths[index / 2] >> (index % 2 * 4) & 0xf);
            let value;
            (value, values) = float(values, length, &mut first)?;
            let start = match &mut starts {
                None => 0,
                Some(starts) => match starts.varint().map_err(inside)? {
                    0 => 0,
                    difference => at.wrapping_sub(unzigzag(difference.wrapping_sub(1))),
                },
            };
            batch.floats.push(FloatSample { at, value, start });
        }
        let starts_left = starts.is_some_and(|starts| !starts.rest().is_empty());
        if !times.rest().is_empty() || !values.is_empty() || starts_left {
            return Err(MessageError::Column("a column continues after the last sample"));
        }
        Ok(())
    }

    /// Decodes the series column. Returns the declared numbers of floats, histograms and exemplars.
    fn series(&self, batch: &mut WriteBatch) -> Result<(usize, usize, usize), MessageError> {
        let mut series = Reader::new(self.series);
        let mut labels = Reader::new(self.labels);
        // Bound the number of series by counting the varints, each of which ends in a byte below 0x80. Most series are
        // a single varint.
        let most = self.series.iter().filter(|byte| **byte < 0x80).count();
        batch.series.reserve_exact(most.min(MESSAGE_ITEMS_MAX));
        let mut number: i64 = 0;
        let mut ends = [0u64; 3];
        let mut pairs = Vec::new();
        while !series.rest().is_empty() {
            let head = series.varint().map_err(inside)?;
            let id = if head & WITH_LABELS != 0 {
                SeriesId::New(read_labels(&mut labels, &mut pairs)?)
            } else {
                number = number.wrapping_add(unzigzag(head >> 2));
                let number = u32::try_from(number).map_err(|_| MessageError::Column("a number out of range"))?;
                SeriesId::Known(SeriesRef(u64::from(number)))
            };
            if head & WITH_COUNTS == 0 {
                ends[0] += 1;
            } else {
                for end in &mut ends {
                    *end = end.saturating_add(series.varint().map_err(inside)?);
                }
            }
            if ends.iter().any(|end| *end > MESSAGE_ITEMS_MAX as u64) || batch.series.len() >= MESSAGE_ITEMS_MAX {
                return Err(MessageError::Column("more samples than a message may hold"));
            }
            batch.series.push(model::push::BatchSeries {
                id,
                floats_end: ends[0] as u32,
                histograms_end: ends[1] as u32,
                exemplars_end: ends[2] as u32,
            });
        }
        if !labels.rest().is_empty() {
            return Err(MessageError::Column("labels without a series"));
        }
        Ok((ends[0] as usize, ends[1] as usize, ends[2] as usize))
    }
}

/// Decodes one float from `bytes`, given its four-bit code `length` from the `lengths` column, and returns it with the
/// remaining bytes. `first` holds the first byte of the last non-zero value, which the encoding omits when it repeats.
#[inline]
fn float<'a>(bytes: &'a [u8], length: usize, first: &mut u8) -> Result<(f64, &'a [u8]), MessageError> {
    let (same, significant) = match length.checked_sub(usize::from(SAME_FIRST)) {
        Some(significant) if length > 8 => (1, significant),
        Some(_) | None => (0, length),
    };
    let taken = significant - same;
    let missing = || MessageError::Column("a missing value");
    // Load eight bytes at once if they are available, even for a shorter value.
    let (word, rest) = match bytes.split_first_chunk() {
        Some((word, _)) => (u64::from_be_bytes(*word), &bytes[taken..]),
        None => {
            let (value, rest) = bytes.split_at_checked(taken).ok_or_else(missing)?;
            let mut word = [0; 8];
            word[..taken].copy_from_slice(value);
            (u64::from_be_bytes(word), rest)
        }
    };
    let own = word & u64::MAX.checked_shl(64 - 8 * taken as u32).unwrap_or(0);
    let bits = match same {
        0 => own,
        _ => own >> 8 | u64::from(*first) << 56,
    };
    if significant > 0 {
        *first = (bits >> 56) as u8;
    }
    Ok((f64::from_bits(bits), rest))
}

fn text(bytes: &[u8]) -> Result<&str, MessageError> {
    std::str::from_utf8(bytes).map_err(|_| MessageError::Column(NOT_UTF8))
}

/// Reads a label set. `pairs` is a buffer.
fn read_labels<'a>(reader: &mut Reader<'a>, pairs: &mut Vec<(&'a [u8], &'a [u8])>) -> Result<Labels, MessageError> {
    pairs.clear();
    for _ in 0..reader.varint().map_err(inside)? {
        let (name, value) = (reader.bytes().map_err(inside)?, reader.bytes().map_err(inside)?);
        if !value.is_empty() {
            pairs.push((name, value));
        }
    }
    let labels = Labels::from_pairs(pairs).ok_or(MessageError::Column(NOT_UTF8))?;
    // Names mostly differ in their first byte, which a loop compares faster than a call does.
    let is_sorted = pairs.is_sorted_by(|one, other| one.0.iter().lt(other.0));
    match is_sorted && pairs.first().is_none_or(|(name, _)| !name.is_empty()) {
        true => Ok(labels),
        false => Ok(Labels::new(labels.iter())?),
    }
}

fn exemplar(bytes: &[u8]) -> Result<Exemplar, MessageError> {
    let mut reader = Reader::new(bytes);
    let at = unzigzag(reader.varint().map_err(inside)?);
    let (value, rest) = float(reader.rest(), 8, &mut 0)?;
    let labels = read_labels(&mut Reader::new(rest), &mut Vec::new())?;
    Ok(Exemplar { labels, value, at })
}

fn metadata(bytes: &[u8]) -> Result<Metadata, MessageError> {
    let mut reader = Reader::new(bytes);
    let kind = MetricType::from_wire(reader.varint().map_err(inside)?);
    let mut next = || -> Result<String, MessageError> { Ok(text(reader.bytes().map_err(inside)?)?.to_owned()) };
    Ok(Metadata {
        kind,
        family: next()?,
        unit: next()?,
        help: next()?,
    })
}

/// Decodes a server message.
pub fn read_server_message(bytes: &[u8]) -> Result<ServerMessage, MessageError> {
    let (mut id, mut message_kind, mut version, mut process, mut retry_after_ms) = (0, kind::OUTCOME, 0, 0, 0);
    let mut unavailable = None;
    let mut outcome = WriteOutcome::default();
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag().map_err(inside)? {
        match tag.field {
            field::ID | field::KIND | field::VERSION | field::PROCESS | field::RETRY_AFTER_MS => {
                tag.expect(wire::VARINT).map_err(inside)?;
                let value = reader.varint().map_err(inside)?;
                match tag.field {
                    field::ID => id = value,
                    field::KIND => message_kind = value,
                    field::VERSION => version = value,
                    field::PROCESS => process = value,
                    _ => retry_after_ms = value,
                }
            }
            field::UNAVAILABLE | field::EXCEPTIONS | field::REFS | field::UNKNOWN => {
                tag.expect(wire::BYTES).map_err(inside)?;
                let value = reader.bytes().map_err(inside)?;
                match tag.field {
                    field::UNAVAILABLE => {
                        let shown = &value[..value.len().min(REASON_BYTES_MAX)];
                        unavailable = Some(String::from_utf8_lossy(shown).into_owned());
                    }
                    field::EXCEPTIONS => outcome.exceptions = exceptions(value)?,
                    field::REFS => outcome.refs = refs(value)?,
                    _ => outcome.unknown = unknown(value)?,
                }
            }
            _ => reader.skip(tag).map_err(inside)?,
        }
    }
    Ok(match message_kind {
        kind::HELLO => ServerMessage::Hello { version, process },
        kind::PONG => ServerMessage::Pong { id },
        kind::OUTCOME => ServerMessage::Outcome {
            id,
            result: match unavailable {
                None => Ok(outcome),
                Some(reason) => Err(PushError::Unavailable {
                    reason,
                    retry_after: Duration::from_millis(retry_after_ms.min(3_600_000)),
                }),
            },
        },
        _ => return Err(MessageError::Column("unknown message kind")),
    })
}

/// Returns the explanation of why new series were refused, if the encoded push response has one.
#[cfg(feature = "grpc")]
pub(crate) fn read_note(bytes: &[u8]) -> Option<std::sync::Arc<model::push::RefusalNote>> {
    use model::{
        error::ErrorKind,
        push::{Explosion, RefusalNote},
    };
    let text = |field| {
        let mut reader = Reader::new(bytes);
        loop {
            let tag = reader.tag().ok()??;
            if tag.field == field && tag.expect(wire::BYTES).is_ok() {
                return str::from_utf8(reader.bytes().ok()?).ok();
            }
            reader.skip(tag).ok()?;
        }
    };
    let kind = ErrorKind::from_id(text(field::NOTE_KIND).unwrap_or_default().as_bytes());
    let explosion = text(field::NOTE_METRIC)
        .zip(text(field::NOTE_LABEL))
        .map(|(metric, label)| Explosion {
            metric: metric.to_owned(),
            label: label.to_owned(),
        });
    Some(RefusalNote::new(kind, text(field::NOTE)?, explosion))
}

/// Reads the ID, tenant, fencing token and origin of a push, and estimates its memory once decoded. Returns `None` if
/// the message is invalid or not a push.
#[cfg(feature = "grpc")]
pub(crate) fn read_push_header(bytes: &[u8]) -> Option<(u64, Tenant, usize, (u64, model::push::Origin))> {
    let (mut reader, mut id, mut tenant, mut memory) = (Reader::new(bytes), 0, None, bytes.len());
    let (mut token, mut origin) = (0, None);
    while let Some(tag) = reader.tag().ok()? {
        if tag.field == field::ID && tag.expect(wire::VARINT).is_ok() {
            id = reader.varint().ok()?;
        } else if tag.field == field::TOKEN && tag.expect(wire::VARINT).is_ok() {
            token = reader.varint().ok()?;
        } else if tag.field == field::ORIGIN && tag.expect(wire::VARINT).is_ok() {
            origin = super::ORIGINS.get(reader.varint().ok()? as usize).copied();
        } else if tag.expect(wire::BYTES).is_ok() {
            let value = reader.bytes().ok()?;
            memory += match tag.field {
                field::TENANT => {
                    tenant = Tenant::new(text(value).ok()?).ok();
                    0
                }
                // Estimate the decoded size from the encoded size. A series takes at least one byte of the `SERIES`
                // column, and a float half a byte of the `LENGTHS` column. Each series and float may also get an entry
                // in the response.
                field::SERIES => 48 * value.len(),
                field::LENGTHS => 64 * value.len(),
                field::LABELS => 2 * value.len(),
                field::COMPRESSED_LABELS => 3 * decompressed_len(value).unwrap_or(0),
                field::HISTOGRAM => 256 + 8 * value.len(),
                field::EXEMPLAR | field::METADATA => 96 + value.len(),
                _ => 0,
            };
        } else {
            reader.skip(tag).ok()?;
        }
    }
    Some((id, tenant?, memory, (token, origin.unwrap_or_default())))
}

fn small(value: u64) -> Result<u32, MessageError> {
    u32::try_from(value).map_err(|_| MessageError::Column("an index out of range"))
}

fn exceptions(bytes: &[u8]) -> Result<Vec<Exception>, MessageError> {
    let mut reader = Reader::new(bytes);
    let mut exceptions = Vec::new();
    while !reader.rest().is_empty() {
        let series = small(reader.varint().map_err(inside)?)?;
        let sample = small(reader.varint().map_err(inside)?)?;
        let code = reader.varint().map_err(inside)?;
        let kind = match code & 3 {
            0 => SampleKind::Float,
            1 => SampleKind::Histogram,
            2 => SampleKind::Exemplar,
            _ => return Err(MessageError::Column("unknown sample type")),
        };
        let verdict = match code >> 2 {
            DUPLICATE => Verdict::Duplicate,
            reason => {
                let position = usize::try_from(reason - REASONS_FROM).unwrap_or(usize::MAX);
                let reason = REASONS.get(position);
                Verdict::Rejected(*reason.ok_or(MessageError::Column("unknown rejection reason"))?)
            }
        };
        exceptions.push(Exception {
            series,
            sample,
            kind,
            verdict,
        });
    }
    Ok(exceptions)
}

fn refs(bytes: &[u8]) -> Result<Vec<(u32, SeriesRef)>, MessageError> {
    let mut reader = Reader::new(bytes);
    let (mut series, mut number) = (0i64, 0i64);
    let mut refs = Vec::new();
    while !reader.rest().is_empty() {
        series = series.wrapping_add(unzigzag(reader.varint().map_err(inside)?));
        number = number.wrapping_add(unzigzag(reader.varint().map_err(inside)?));
        refs.push((small(series as u64)?, SeriesRef(number as u64)));
    }
    Ok(refs)
}

fn unknown(bytes: &[u8]) -> Result<Vec<u32>, MessageError> {
    let mut reader = Reader::new(bytes);
    let mut series = 0i64;
    let mut unknown = Vec::new();
    while !reader.rest().is_empty() {
        series = series.wrapping_add(unzigzag(reader.varint().map_err(inside)?));
        unknown.push(small(series as u64)?);
    }
    Ok(unknown)
}
