//! Lists the metrics of a request with their resource and scope, without reading the data points.
//!
//! Protobuf fields come in any order, so the temporality may follow the points, and the resource its metrics.

use super::{
    point::{Kind, bytes, varint},
    source::resource_hash,
};
use proto::protobuf::{Fault, Reader, WireError};

/// Maximum number of metrics with data points in one request.
pub(super) const METRICS_MAX: usize = 1 << 19;

pub(super) const DELTA: u8 = 1;
pub(super) const CUMULATIVE: u8 = 2;

/// A byte range within the request body.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) start: u32,
    len: u32,
}

impl Span {
    #[inline]
    pub(super) fn of(part: &[u8], body: &[u8]) -> Self {
        Self {
            start: (part.as_ptr().addr() - body.as_ptr().addr()) as u32,
            len: part.len() as u32,
        }
    }

    #[inline]
    pub(super) fn get(self, body: &[u8]) -> &[u8] {
        &body[self.start as usize..][..self.len as usize]
    }
}

/// A metric with at least one data point.
#[derive(Debug, Clone, Copy)]
pub(super) struct Metric {
    pub(super) resource: Span,
    pub(super) resource_hash: u32,
    pub(super) scope: Span,
    pub(super) schema_url: Span,
    pub(super) name: Span,
    pub(super) description: Span,
    pub(super) unit: Span,
    /// The message that holds the data points.
    pub(super) data: Span,
    pub(super) kind: Kind,
    pub(super) temporality: u8,
    pub(super) is_monotonic: bool,
}

/// The metrics of an `ExportMetricsServiceRequest`, in the order of the body.
pub(super) fn metrics(body: &[u8]) -> Result<Vec<Metric>, WireError> {
    let mut metrics = Vec::new();
    let mut reader = Reader::new(body);
    let within = |fault: Fault| fault.within("ExportMetricsServiceRequest");
    while let Some(tag) = reader.tag().map_err(within)? {
        match tag.field {
            1 => resource_metrics(bytes(tag, &mut reader).map_err(within)?, body, &mut metrics).map_err(within)?,
            _ => reader.skip(tag).map_err(within)?,
        }
    }
    Ok(metrics)
}

/// Whether `body` is an `ExportMetricsServiceRequest` with data points.
pub fn is_export(body: &[u8]) -> bool {
    metrics(body).is_ok_and(|metrics| !metrics.is_empty())
}

/// Whether `body` is a non-empty protobuf message without any field of an `ExportMetricsServiceRequest`, and so is
/// probably of another type.
pub(super) fn is_other_message(body: &[u8]) -> bool {
    let mut has_own = false;
    let read = super::attributes::for_each_field(body, 1, |_| {
        has_own = true;
        Ok(())
    });
    read.is_ok() && !body.is_empty() && !has_own
}

/// Sets a singular message field, and fails if it occurs twice. Protobuf would merge the occurrences, but no encoder
/// writes several, and keeping only one would lose data.
fn set_once(span: &mut Option<Span>, field: u32, value: Span) -> Result<(), Fault> {
    match span.replace(value) {
        None => Ok(()),
        Some(_) => Err(Fault::TooMany { field, max: 1 }),
    }
}

fn resource_metrics(message: &[u8], body: &[u8], metrics: &mut Vec<Metric>) -> Result<(), Fault> {
    let (mut reader, first, mut resource) = (Reader::new(message), metrics.len(), None);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => set_once(&mut resource, 1, Span::of(bytes(tag, &mut reader)?, body))?,
            // Protocol versions before 1.0 also have `instrumentation_library_metrics`, with the same fields.
            2 | 1000 => scope_metrics(bytes(tag, &mut reader)?, body, metrics)?,
            _ => reader.skip(tag)?,
        }
    }
    let resource = resource.unwrap_or_default();
    let hash = resource_hash(resource.get(body));
    for metric in &mut metrics[first..] {
        (metric.resource, metric.resource_hash) = (resource, hash);
    }
    Ok(())
}

fn scope_metrics(message: &[u8], body: &[u8], metrics: &mut Vec<Metric>) -> Result<(), Fault> {
    let (mut reader, first) = (Reader::new(message), metrics.len());
    let (mut scope, mut schema_url) = (None, Span::default());
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => set_once(&mut scope, 1, Span::of(bytes(tag, &mut reader)?, body))?,
            2 if metrics.len() == METRICS_MAX => {
                let max = METRICS_MAX;
                return Err(Fault::TooMany { field: 2, max });
            }
            2 => metrics.extend(metric(bytes(tag, &mut reader)?, body)?),
            3 => schema_url = Span::of(bytes(tag, &mut reader)?, body),
            _ => reader.skip(tag)?,
        }
    }
    for metric in &mut metrics[first..] {
        (metric.scope, metric.schema_url) = (scope.unwrap_or_default(), schema_url);
    }
    Ok(())
}

fn metric(message: &[u8], body: &[u8]) -> Result<Option<Metric>, Fault> {
    let none = Span::default();
    let (mut texts, mut data, mut kind) = ([none; 3], None, Kind::Gauge);
    let mut reader = Reader::new(message);
    while let Some(tag) = reader.tag()? {
        if let field @ 1..=3 = tag.field {
            texts[field as usize - 1] = Span::of(bytes(tag, &mut reader)?, body);
        } else if let Some(found) = Kind::of_field(tag.field) {
            set_once(&mut data, tag.field, Span::of(bytes(tag, &mut reader)?, body))?;
            kind = found;
        } else {
            reader.skip(tag)?;
        }
    }
    let Some(data) = data else { return Ok(None) };
    let has_temporality = !matches!(kind, Kind::Gauge | Kind::Summary);
    let [name, description, unit] = texts;
    let mut metric = Metric {
        resource: none,
        resource_hash: 0,
        scope: none,
        schema_url: none,
        name,
        description,
        unit,
        data,
        kind,
        temporality: if has_temporality { 0 } else { CUMULATIVE },
        is_monotonic: false,
    };
    let (mut reader, mut has_points) = (Reader::new(data.get(body)), false);
    while let Some(tag) = reader.tag()? {
        match tag.field {
            1 => has_points = bytes(tag, &mut reader).map(|_| true)?,
            2 if has_temporality => metric.temporality = u8::try_from(varint(tag, &mut reader)?).unwrap_or(0),
            3 if kind == Kind::Sum => metric.is_monotonic = varint(tag, &mut reader)? != 0,
            _ => reader.skip(tag)?,
        }
    }
    Ok(has_points.then_some(metric))
}
