//! Conversions of matchers, errors, label sets, exemplars and metadata between `model` and wire types.

use super::message::{self as wire, MatcherType};
use crate::grpc::describe_status;
use model::{
    error::{Fault, KIND_HEADER, Warning},
    label::{Labels, escape_invalid_utf8, is_legacy_name},
    matcher::{MatchOp, Matcher},
    metadata::{Metadata, MetricType},
    sample::Exemplar,
    select::{ExemplarSeries, LabelList, SelectError},
    time::{TimeRange, Timestamp},
};
use std::fmt::Write as _;
use tonic::{Code, Status, metadata::MetadataValue};

/// The start of year 1, which is before any sample. Some implementations do arithmetic on range bounds, which overflows
/// for `i64::MIN`.
const TIME_MIN: Timestamp = -62_135_596_800_000;

pub(super) fn matcher_to_wire(matcher: &Matcher) -> wire::LabelMatcher {
    let kind = match matcher.op {
        MatchOp::Equal => MatcherType::Equal,
        MatchOp::NotEqual => MatcherType::NotEqual,
        MatchOp::Regex => MatcherType::Regex,
        MatchOp::NotRegex => MatcherType::NotRegex,
    };
    wire::LabelMatcher {
        kind: kind as i32,
        name: matcher.name.to_string(),
        value: matcher.value.to_string(),
    }
}

/// Converts matchers. An unknown type or an invalid expression gives `InvalidArgument`.
pub(super) fn matchers_from_wire(matchers: &[wire::LabelMatcher]) -> Result<Vec<Matcher>, Status> {
    let read = |matcher: &wire::LabelMatcher| {
        let op = match MatcherType::try_from(matcher.kind) {
            Ok(MatcherType::Equal) => MatchOp::Equal,
            Ok(MatcherType::NotEqual) => MatchOp::NotEqual,
            Ok(MatcherType::Regex) => MatchOp::Regex,
            Ok(MatcherType::NotRegex) => MatchOp::NotRegex,
            Err(_) => {
                let text = format!("unknown matcher type {}", matcher.kind);
                return Err(Status::invalid_argument(text));
            }
        };
        Matcher::new(op, &matcher.name, &matcher.value).map_err(|error| match error.kind().is_memory() {
            true => status_of(&error.into()),
            false => Status::invalid_argument(error.to_string()),
        })
    };
    matchers.iter().map(read).collect()
}

/// Returns the bounds to send, with the start clamped to [`TIME_MIN`].
pub(super) fn range_to_wire(range: TimeRange) -> (i64, i64) {
    (range.min.max(TIME_MIN), range.max)
}

/// Converts a read error to a gRPC status, with its kind in the metadata.
pub(super) fn status_of(error: &SelectError) -> Status {
    let code = match error {
        SelectError::Limit(_) => Code::ResourceExhausted,
        SelectError::Unavailable(_) => Code::Unavailable,
        SelectError::Corrupt(_) => Code::DataLoss,
        SelectError::Canceled(_) => Code::Cancelled,
    };
    status_with_kind(code, error.fault())
}

/// Creates a status with the kind of `fault` in its metadata.
pub(super) fn status_with_kind(code: Code, fault: &Fault) -> Status {
    let mut status = Status::new(code, &fault.text);
    let kind = MetadataValue::from_static(fault.kind.id());
    status.metadata_mut().insert(KIND_HEADER, kind);
    status
}

/// The ID of the kind in the metadata of `status`.
pub(super) fn kind_of(status: &Status) -> Option<&[u8]> {
    status.metadata().get(KIND_HEADER).map(MetadataValue::as_bytes)
}

/// Converts an endpoint's gRPC status to a read error.
pub(super) fn error_of(status: &Status) -> SelectError {
    error_with_kind(status, kind_of(status))
}

/// Like [`error_of`], for a status whose kind has arrived apart from it.
pub(super) fn error_with_kind(status: &Status, kind: Option<&[u8]>) -> SelectError {
    let fault = Fault::received(describe_status(status), kind);
    match status.code() {
        Code::ResourceExhausted => SelectError::Limit(fault),
        Code::DataLoss => SelectError::Corrupt(fault),
        // This includes `Cancelled`: the endpoint cancelled the call, since the local caller is still waiting.
        _ => SelectError::Unavailable(fault),
    }
}

/// Returns the text of a warning and the ID of its kind.
pub(super) fn warning_to_wire(warning: Warning) -> (String, String) {
    (warning.text, warning.kind.id().to_owned())
}

/// Returns the texts of warnings and the IDs of their kinds.
pub(super) fn warnings_to_wire(warnings: Vec<Warning>) -> (Vec<String>, Vec<String>) {
    warnings.into_iter().map(warning_to_wire).unzip()
}

/// Joins texts with the IDs of their kinds. Thanos and release 0.5 send no IDs.
pub(super) fn warnings_from_wire(texts: Vec<String>, kinds: &[String]) -> Vec<Warning> {
    let kinds = kinds.iter().map(String::as_str).chain(std::iter::repeat(""));
    (texts
        .into_iter()
        .zip(kinds)
        .map(|(text, kind)| Warning::received(text, kind)))
    .collect()
}

pub(super) fn labels_to_wire(labels: &Labels) -> wire::LabelSet {
    let labels = labels.iter().map(|(name, value)| wire::Label {
        name: name.to_owned(),
        value: value.to_owned(),
    });
    wire::LabelSet {
        labels: labels.collect(),
    }
}

pub(super) fn labels_from_wire(set: &wire::LabelSet) -> Result<Labels, Status> {
    Labels::new(set.labels.iter().map(|label| (&label.name, &label.value)))
        .map_err(|error| Status::internal(format!("labels: {error}")))
}

/// Converts a label response, escaping entries that are not valid UTF-8.
pub(super) fn label_list_from_wire(list: wire::RawLabelList) -> LabelList {
    let escaped = |error: std::string::FromUtf8Error| escape_invalid_utf8(error.as_bytes()).into_owned();
    let items = (list.items.into_iter()).map(|item| String::from_utf8(item).unwrap_or_else(escaped));
    LabelList {
        items: items.collect(),
        warnings: warnings_from_wire(list.warnings, &list.warning_kinds),
    }
}

/// Formats selectors as one expression, `{a="b"} or {c=~"d"}`, as the Exemplars API requires.
pub fn selectors_to_query(selectors: &[Vec<Matcher>]) -> String {
    let mut query = String::new();
    for (index, matchers) in selectors.iter().enumerate() {
        query.push_str(if index == 0 { "{" } else { " or {" });
        for (index, matcher) in matchers.iter().enumerate() {
            let (name, op) = (&*matcher.name, matcher.op.as_str());
            let comma = if index == 0 { "" } else { "," };
            let _ = match is_legacy_name(name) {
                true => write!(query, "{comma}{name}{op}"),
                false => write!(query, "{comma}{}{op}", quoted(name)),
            };
            query.push_str(&quoted(&matcher.value));
        }
        query.push('}');
    }
    query
}

/// Quotes `text` as a PromQL string literal, which uses Go's escapes.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            c if c.is_control() => {
                let _ = write!(out, "\\U{:08x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

pub(super) fn exemplars_to_wire(series: &ExemplarSeries) -> wire::ExemplarData {
    let exemplars = series.exemplars.iter().map(|exemplar| wire::Exemplar {
        labels: Some(labels_to_wire(&exemplar.labels)),
        value: exemplar.value,
        at: exemplar.at,
    });
    wire::ExemplarData {
        series_labels: Some(labels_to_wire(&series.labels)),
        exemplars: exemplars.collect(),
    }
}

pub(super) fn exemplars_from_wire(data: &wire::ExemplarData) -> Result<ExemplarSeries, Status> {
    let labels = |set: &Option<wire::LabelSet>| set.as_ref().map_or_else(|| Ok(Labels::empty()), labels_from_wire);
    let mut exemplars = Vec::with_capacity(data.exemplars.len());
    for exemplar in &data.exemplars {
        exemplars.push(Exemplar {
            labels: labels(&exemplar.labels)?,
            value: exemplar.value,
            at: exemplar.at,
        });
    }
    Ok(ExemplarSeries {
        labels: labels(&data.series_labels)?,
        exemplars,
    })
}

/// Converts the metadata of at most `limit` families; 0 for no limit.
pub(super) fn metadata_to_wire(list: Vec<Metadata>, limit: usize) -> wire::MetaMap {
    let mut map = wire::MetaMap::default();
    for metadata in list {
        if limit > 0 && map.metadata.len() == limit && !map.metadata.contains_key(&metadata.family) {
            continue;
        }
        let entry = map.metadata.entry(metadata.family).or_default();
        entry.metas.push(wire::Meta {
            kind: metadata.kind.as_str().to_owned(),
            help: metadata.help,
            unit: metadata.unit,
        });
    }
    map
}

pub(super) fn metadata_from_wire(map: wire::MetaMap) -> Vec<Metadata> {
    const KINDS: std::ops::Range<u64> = 0..8;
    let kind = |name: &str| {
        KINDS
            .map(MetricType::from_wire)
            .find(|kind| kind.as_str() == name)
            .unwrap_or_default()
    };
    let entries = map.metadata.into_iter().flat_map(|(family, entry)| {
        entry.metas.into_iter().map(move |meta| Metadata {
            family: family.clone(),
            kind: kind(&meta.kind),
            help: meta.help,
            unit: meta.unit,
        })
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kind_crosses_grpc_whatever_the_message() {
        let sent = status_of(&SelectError::limit(model::error::ErrorKind::Overload.because("busy")));
        let mut trailers = Default::default();
        sent.add_header(&mut trailers).unwrap();
        assert!(error_of(&Status::from_header_map(&trailers).unwrap()).is_overload());
        assert!(!error_of(&status_of(&SelectError::limit("try again later"))).is_overload());
        assert!(!error_of(&Status::resource_exhausted("busy")).is_overload());
        // Thanos relays only the text.
        assert!(error_of(&Status::resource_exhausted("busy; try again later")).is_overload());
    }

    #[test]
    fn selectors_are_formatted_as_a_promql_expression() {
        let selectors = vec![
            vec![
                Matcher::equal("__name__", "up"),
                Matcher::new(MatchOp::NotRegex, "job", "a\"b\\d+").unwrap(),
            ],
            vec![Matcher::not_equal("http.method", "get\n")],
        ];
        assert_eq!(
            selectors_to_query(&selectors),
            r#"{__name__="up",job!~"a\"b\\d+"} or {"http.method"!="get\n"}"#
        );
    }

    #[test]
    fn label_list_entry_that_is_not_utf8_is_escaped() {
        let list = label_list_from_wire(prost::Message::decode(&b"\x0a\x01\xff\x0a\x01a"[..]).unwrap());
        assert_eq!(list.items, [&*escape_invalid_utf8(b"\xff"), "a"]);
        assert!(list.warnings.is_empty());
    }

    #[test]
    fn invalid_matchers_are_rejected() {
        let matcher = |kind, value: &str| wire::LabelMatcher {
            kind,
            name: "a".to_owned(),
            value: value.to_owned(),
        };
        for matcher in [matcher(4, "x"), matcher(-1, "x"), matcher(2, "(")] {
            let status = matchers_from_wire(&[matcher]).unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
        }
    }

    #[test]
    fn errors_round_trip_through_grpc_status() {
        for error in [
            SelectError::limit("too many"),
            SelectError::unavailable("down"),
            SelectError::corrupt("broken"),
        ] {
            assert_eq!(error_of(&status_of(&error)), error);
        }
    }
}
