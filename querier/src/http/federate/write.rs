//! Encodes federated samples as text and as protobuf.

use super::{Newest, format::Format};
use model::label::{Labels, METRIC_NAME, is_legacy_metric_name, is_legacy_name};
use promql::{
    format::number::{write_general, write_int},
    value::Point,
};
use proto::exposition::{Kind, LabelPair, Metric, MetricFamily, Untyped};
use std::borrow::Cow;

/// Returns all labels except the metric name, escaped. A missing `instance` is written as empty, or the scraper would
/// add its own.
fn labels_of(labels: &Labels, format: Format) -> impl Iterator<Item = (Cow<'_, str>, &str)> {
    let missing = labels.get("instance").is_none().then_some(("instance", ""));
    let others = labels.iter().filter(|(name, _)| *name != METRIC_NAME);
    others
        .chain(missing)
        .map(move |(name, value)| (format.name(name, false), value))
}

/// Encodes samples, ordered by name, as text. Native histograms are omitted and counted in a final comment.
pub(super) fn text(newest: &[Newest], format: Format) -> Vec<u8> {
    let mut out = Vec::new();
    let (mut family, mut left_out) = (Cow::from(""), 0);
    for Newest { labels, at, value } in newest {
        let Point::Float(value) = value else {
            left_out += 1;
            continue;
        };
        let name = format.name(labels.metric_name(), true);
        let is_quoted = !is_legacy_metric_name(&name);
        if name != family {
            out.extend_from_slice(b"# TYPE ");
            write_name(&mut out, &name, is_quoted);
            out.extend_from_slice(b" untyped\n");
        }
        if is_quoted {
            out.push(b'{');
            write_name(&mut out, &name, true);
        } else {
            out.extend_from_slice(name.as_bytes());
            out.push(b'{');
        }
        let mut separator: &[u8] = if is_quoted { b"," } else { b"" };
        for (label, value) in labels_of(labels, format) {
            out.extend_from_slice(separator);
            write_name(&mut out, &label, !is_legacy_name(&label));
            out.push(b'=');
            write_name(&mut out, value, true);
            separator = b",";
        }
        out.extend_from_slice(b"} ");
        write_general(&mut out, *value);
        out.push(b' ');
        write_int(&mut out, *at);
        out.push(b'\n');
        family = name;
    }
    if left_out > 0 {
        let text = format!("# {left_out} native histograms omitted: only the protobuf format supports them\n");
        out.extend_from_slice(text.as_bytes());
    }
    out
}

/// Appends a name or label value, quoted and escaped if `is_quoted`.
fn write_name(out: &mut Vec<u8>, name: &str, is_quoted: bool) {
    if !is_quoted {
        return out.extend_from_slice(name.as_bytes());
    }
    out.push(b'"');
    for byte in name.bytes() {
        match byte {
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'"' => out.extend_from_slice(b"\\\""),
            b'\n' => out.extend_from_slice(b"\\n"),
            byte => out.push(byte),
        }
    }
    out.push(b'"');
}

/// Encodes samples, ordered by name, as length-delimited metric families. As in Prometheus, a new family starts where
/// the sample type changes; its parser accepts a repeated family name.
pub(super) fn protobuf(newest: &[Newest], format: Format) -> Vec<u8> {
    let kind = |newest: &Newest| match &newest.value {
        Point::Float(_) => Kind::Untyped,
        Point::Histogram(histogram) => Kind::of(histogram),
    };
    let mut out = Vec::new();
    let belong = |a: &Newest, b: &Newest| a.labels.metric_name() == b.labels.metric_name() && kind(a) == kind(b);
    for family in newest.chunk_by(belong) {
        let metric = |newest: &Newest| {
            let pair = |(name, value): (Cow<'_, str>, &str)| LabelPair {
                name: Some(name.into_owned()),
                value: Some(value.to_owned()),
            };
            let (untyped, histogram) = match &newest.value {
                Point::Float(value) => (Some(Untyped { value: Some(*value) }), None),
                Point::Histogram(histogram) => (None, Some((&**histogram).into())),
            };
            Metric {
                labels: labels_of(&newest.labels, format).map(pair).collect(),
                untyped,
                timestamp: Some(newest.at),
                histogram,
            }
        };
        let first = &family[0];
        let family = MetricFamily {
            name: Some(format.name(first.labels.metric_name(), true).into_owned()),
            kind: Some(kind(first).into()),
            metrics: family.iter().map(metric).collect(),
        };
        family.append_to(&mut out);
    }
    out
}
