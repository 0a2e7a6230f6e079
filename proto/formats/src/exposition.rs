//! Reads a scrape body, in text or delimited protobuf format, and yields each sample with its labels.

use crate::{
    sink::Pair,
    text::{
        bound_text,
        prometheus::{Document, composite, declared::FAMILIES_MAX},
    },
};
use model::{
    metadata::{Metadata, MetricType},
    sample::HistogramSample,
};
use proto::protobuf::{Fault, Reader, put_double, put_integer, put_tag, wire};

/// Maximum labels of one metric, which bounds memory. The receiver's own label limit is lower.
const LABELS_MAX: usize = 4096;

/// The value of a [`Sample`].
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    /// A float.
    Float(f64),
    /// A valid native histogram, encoded as a remote-write `Histogram` message without a timestamp.
    Histogram(&'a [u8]),
}

/// One sample of a body.
#[derive(Debug, Clone, Copy)]
pub struct Sample<'a> {
    /// The metadata of the sample's metric family, if the body declares any.
    pub metadata: Option<&'a Metadata>,
    /// The sample's labels, including the metric name. They are not validated.
    pub labels: &'a [Pair<'a>],
    /// The sample value.
    pub value: Value<'a>,
    /// Whether the sample has an explicit timestamp in the body.
    pub has_timestamp: bool,
}

/// Passes each sample of a text body to `take`. The first invalid line is an error.
pub fn read_text<E: From<String>>(
    body: &[u8],
    content_type: &str,
    mut take: impl FnMut(Sample<'_>) -> Result<(), E>,
) -> Result<(), E> {
    Document::new(body, content_type, "", 0)?.read_declared(|metadata, labels, value, has_timestamp| {
        let mut message = Vec::new();
        let value = match value {
            composite::Value::Float(value) => Value::Float(*value),
            composite::Value::Histogram(histogram) => {
                let (at, start, histogram) = (0, 0, histogram.clone());
                proto::histogram::encode(&mut message, &HistogramSample { at, start, histogram });
                Value::Histogram(&message)
            }
        };
        take(Sample {
            metadata,
            labels,
            value,
            has_timestamp,
        })
    })
}

/// Estimates the bytes that [`read_text`] allocates for the metadata of `body`, excluding copies of the metadata
/// strings.
pub fn metadata_bytes(body: &[u8]) -> usize {
    256 * memchr::memchr_iter(b'#', body).take(FAMILIES_MAX).count()
}

#[derive(Clone, Copy)]
enum Field<'a> {
    Integer(u64),
    Double(f64),
    Bytes(&'a [u8]),
    Other,
}

fn invalid(fault: Fault) -> String {
    format!(
        "the body is not delimited io.prometheus.client.MetricFamily protobuf: {}",
        fault.within("MetricFamily")
    )
}

/// The number and the value of each field of a message.
fn fields(message: &[u8]) -> impl Iterator<Item = Result<(u32, Field<'_>), String>> {
    let mut reader = Reader::new(message);
    let mut next = move || {
        let Some(tag) = reader.tag()? else { return Ok(None) };
        let field = match tag.wire {
            wire::VARINT => Field::Integer(reader.varint()?),
            wire::FIXED64 => Field::Double(reader.double()?),
            wire::BYTES => Field::Bytes(reader.bytes()?),
            _ => reader.skip(tag).map(|()| Field::Other)?,
        };
        Ok(Some((tag.field, field)))
    };
    std::iter::from_fn(move || next().map_err(invalid).transpose())
}

/// The numeric fields 0 to 8 of a message; absent ones are 0.
fn numbers(message: &[u8]) -> Result<[f64; 9], String> {
    let mut numbers = [0.0; 9];
    for field in fields(message) {
        match field? {
            (number @ ..=8, Field::Integer(value)) => numbers[number as usize] = value as f64,
            (number @ ..=8, Field::Double(value)) => numbers[number as usize] = value,
            _ => {}
        }
    }
    Ok(numbers)
}

/// Passes each sample of a sequence of length-prefixed `MetricFamily` messages to `take`.
pub fn read_protobuf<E: From<String>>(body: &[u8], mut take: impl FnMut(Sample<'_>) -> Result<(), E>) -> Result<(), E> {
    let mut reader = Reader::new(body);
    while !reader.rest().is_empty() {
        let family = reader.bytes().map_err(invalid)?;
        let text = |bytes| {
            str::from_utf8(bytes)
                .map(str::to_owned)
                .map_err(|_| "metadata is not UTF-8".to_owned())
        };
        let (mut metadata, mut kind) = (Metadata::default(), 0);
        for field in fields(family) {
            match field? {
                (1, Field::Bytes(name)) => metadata.family = text(name)?,
                (2, Field::Bytes(help)) => metadata.help = text(help)?,
                (3, Field::Integer(number)) => kind = number,
                (5, Field::Bytes(unit)) => metadata.unit = text(unit)?,
                _ => {}
            }
        }
        let value_field;
        (metadata.kind, value_field) = match kind {
            0 => (MetricType::Counter, 3),
            1 => (MetricType::Gauge, 2),
            2 => (MetricType::Summary, 4),
            3 => (MetricType::Unknown, 5),
            4 => (MetricType::Histogram, 7),
            5 => (MetricType::GaugeHistogram, 7),
            _ => return Err(format!("unknown metric type {kind}").into()),
        };
        for field in fields(family) {
            if let (4, Field::Bytes(metric)) = field? {
                read_metric(metric, &metadata, value_field, &mut take)?;
            }
        }
    }
    Ok(())
}

fn read_metric<E: From<String>>(
    metric: &[u8],
    metadata: &Metadata,
    value_field: u32,
    take: &mut impl FnMut(Sample<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let (mut labels, mut message, mut has_timestamp) = (Vec::<Pair<'_>>::new(), None, false);
    for field in fields(metric) {
        match field? {
            (1, _) if labels.len() == LABELS_MAX => return Err(format!("more than {LABELS_MAX} labels").into()),
            (1, Field::Bytes(label)) => {
                let mut pair: Pair<'_> = (b"", b"");
                for field in fields(label) {
                    match field? {
                        (1, Field::Bytes(name)) => pair.0 = name,
                        (2, Field::Bytes(value)) => pair.1 = value,
                        _ => {}
                    }
                }
                labels.push(pair);
            }
            (6, _) => has_timestamp = true,
            (number, Field::Bytes(value)) if number == value_field => message = Some(value),
            _ => {}
        }
    }
    let shown = || crate::sink::quoted(metadata.family.as_bytes());
    let message = message.ok_or_else(|| format!("a metric of {} is not a {}", shown(), metadata.kind.as_str()))?;
    let mut emit = |suffix: &str, bound: Option<(&str, f64)>, value: Value<'_>| {
        let name = format!("{}{suffix}", metadata.family);
        let bound = bound.map(|(name, value)| (name, bound_text(value)));
        let mut all = labels.clone();
        all.push((b"__name__", name.as_bytes()));
        all.extend(bound.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        take(Sample {
            metadata: Some(metadata),
            labels: &all,
            value,
            has_timestamp,
        })
    };
    let own = numbers(message)?;
    let mut entries = fields(message).filter_map(|field| match field {
        Ok((3, Field::Bytes(entry))) => Some(numbers(entry)),
        _ => None,
    });
    let count_of = |numbers: &[f64; 9]| if numbers[4] > 0.0 { numbers[4] } else { numbers[1] };
    match metadata.kind {
        MetricType::Summary => entries.try_for_each(|entry| {
            let entry = entry?;
            emit("", Some(("quantile", entry[1])), Value::Float(entry[2]))
        })?,
        MetricType::Histogram | MetricType::GaugeHistogram => {
            let native = native(message, &own, metadata.kind).map_err(|cause| format!("{}: {cause}", shown()))?;
            let mut last = None;
            for entry in entries {
                let entry = entry?;
                emit(
                    "_bucket",
                    Some(("le", *last.insert(entry[2]))),
                    Value::Float(count_of(&entry)),
                )?;
            }
            if let Some(native) = &native {
                emit("", None, Value::Histogram(native))?;
                if last.is_none() {
                    return Ok(());
                }
            }
            if last != Some(f64::INFINITY) {
                emit("_bucket", Some(("le", f64::INFINITY)), Value::Float(count_of(&own)))?;
            }
        }
        _ => return emit("", None, Value::Float(own[1])),
    }
    emit("_sum", None, Value::Float(own[2]))?;
    emit("_count", None, Value::Float(count_of(&own)))
}

/// Re-encodes the native part of a histogram with remote write's field numbers. Returns `None` for a purely classic
/// histogram.
fn native(message: &[u8], own: &[f64; 9], kind: MetricType) -> Result<Option<Vec<u8>>, String> {
    let has_float_buckets = fields(message)
        .map_while(Result::ok)
        .any(|(field, _)| matches!(field, 11 | 14));
    let is_float = own[4] > 0.0 || own[8] > 0.0 || has_float_buckets;
    let mut is_native = own[6..].iter().any(|value| *value > 0.0);
    let (mut reader, mut out) = (Reader::new(message), Vec::new());
    if is_float {
        // The count marks a float histogram, so write it even if it is absent.
        put_double(&mut out, 2, own[4]);
    }
    while let Some(tag) = reader.tag().map_err(invalid)? {
        let before = reader.rest();
        reader.skip(tag).map_err(invalid)?;
        is_native |= matches!(tag.field, 9 | 12);
        let field = match (tag.field, is_float) {
            (1, false) => 1,
            (2, _) => 3,
            (5 | 6 | 9..=14, _) | (7, false) | (8, true) => tag.field - 1,
            _ => continue,
        };
        put_tag(&mut out, field, tag.wire);
        out.extend_from_slice(&before[..before.len() - reader.rest().len()]);
    }
    if !is_native {
        return Ok(None);
    }
    if kind == MetricType::GaugeHistogram {
        put_integer(&mut out, 14, 3);
    }
    proto::histogram::decode(&out).map_err(|error| error.to_string())?;
    Ok(Some(out))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::protobuf::put_bytes;

    #[test]
    fn empty_histogram_with_float_buckets_is_a_float_histogram() {
        let mut message = Vec::new();
        put_bytes(&mut message, 12, &[0x10, 1]);
        put_double(&mut message, 14, 0.0);
        let encoded = native(&message, &numbers(&message).unwrap(), MetricType::Histogram).unwrap();
        let histogram = proto::histogram::decode(&encoded.unwrap()).unwrap().histogram;
        assert!(!histogram.integer && histogram.positive_buckets == [0.0]);
    }
}
