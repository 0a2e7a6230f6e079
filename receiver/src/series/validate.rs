//! Validates and normalises the labels of a series, once for each new encoding of them.
//!
//! Labels are sorted and empty values dropped, since many senders need that. The rest must be UTF-8, unique and within
//! limits, and must include a metric name.

use crate::settings::LabelLimits;
use model::label::{Labels, METRIC_NAME};
use model::verdict::Reason;
use proto::protobuf::WireError;
use proto::remote_write::v1::RawPair;
use smallvec::SmallVec;
use std::fmt::Write;

/// Maximum total characters in an exemplar's label names and values, as in OpenMetrics.
const EXEMPLAR_RUNES_MAX: usize = 128;

/// Maximum number of labels, and bytes per name or value, shown in an error message.
const SHOWN_LABELS_MAX: usize = 20;
const SHOWN_BYTES_MAX: usize = 100;

/// The reason why a series failed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The whole request is malformed.
    Wire(WireError),
    /// This series is rejected permanently.
    Invalid {
        reason: Reason,
        /// The error message, which includes the labels.
        text: String,
    },
}

impl From<WireError> for Refusal {
    fn from(error: WireError) -> Self {
        Refusal::Wire(error)
    }
}

fn invalid(reason: Reason, text: String) -> Refusal {
    Refusal::Invalid { reason, text }
}

/// Validates and normalises a series' raw labels.
pub(crate) fn admit<'a, E>(
    pairs: impl Iterator<Item = Result<RawPair<'a>, E>>,
    limits: &LabelLimits,
) -> Result<Labels, Refusal>
where
    Refusal: From<E>,
{
    let labels = checked(pairs, limits)?;
    if labels.get(METRIC_NAME).is_none() {
        let text = format!(
            "invalid metric name or labels, got {}: {METRIC_NAME} is missing",
            show(&labels)
        );
        return Err(invalid(Reason::MissingMetricName, text));
    }
    Ok(labels)
}

/// Validates and normalises an exemplar's raw labels, which need no metric name but must be short.
pub(crate) fn admit_exemplar<'a, E>(
    pairs: impl Iterator<Item = Result<RawPair<'a>, E>>,
    limits: &LabelLimits,
) -> Result<Labels, Refusal>
where
    Refusal: From<E>,
{
    let labels = checked(pairs, limits).map_err(|refusal| match refusal {
        Refusal::Invalid { text, .. } => invalid(Reason::InvalidExemplar, format!("invalid exemplar: {text}")),
        wire => wire,
    })?;
    let runes: usize = labels
        .iter()
        .map(|(name, value)| name.chars().count() + value.chars().count())
        .sum();
    if runes > EXEMPLAR_RUNES_MAX {
        let text = format!(
            "invalid exemplar: its labels have {runes} characters, at most {EXEMPLAR_RUNES_MAX} are allowed: {}",
            show(&labels)
        );
        return Err(invalid(Reason::InvalidExemplar, text));
    }
    Ok(labels)
}

type Pairs<'a> = SmallVec<[RawPair<'a>; 32]>;

fn checked<'a, E>(pairs: impl Iterator<Item = Result<RawPair<'a>, E>>, limits: &LabelLimits) -> Result<Labels, Refusal>
where
    Refusal: From<E>,
{
    let mut checked = Pairs::new();
    let mut bytes = 0;
    for pair in pairs {
        let (name, value) = pair?;
        if value.is_empty() {
            continue;
        }
        if name.is_empty() || name.len() > limits.name_bytes_max || value.len() > limits.value_bytes_max {
            return Err(length_error((name, value), limits, &checked));
        }
        bytes += name.len() + value.len();
        if checked.len() == limits.labels_max {
            let text = format!(
                "a series has more than {} labels: {}",
                limits.labels_max,
                show_pairs(&checked)
            );
            return Err(invalid(Reason::TooManyLabels, text));
        }
        if bytes > limits.total_bytes_max {
            let text = format!(
                "invalid metric name or labels, got {}: the labels have more than {} bytes together",
                show_pairs(&checked),
                limits.total_bytes_max
            );
            return Err(invalid(Reason::InvalidLabel, text));
        }
        checked.push((name, value));
    }
    // Nearly all senders sort their labels. Then one strict comparison per name checks both order and uniqueness.
    if !checked.is_sorted_by(|(one, _), (other, _)| one[0] < other[0] || one < other) {
        checked.sort_unstable();
        if let Some(twice) = checked.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            let text = format!(
                "invalid labels for series, labels {}, duplicated label {}",
                show_pairs(&checked),
                lossy(twice[0].0)
            );
            return Err(invalid(Reason::DuplicateLabel, text));
        }
    }
    Labels::from_pairs(&checked).ok_or_else(|| not_utf8(&checked))
}

/// Returns the error for a label whose name is empty or whose name or value is too long.
#[cold]
fn length_error((name, value): RawPair<'_>, limits: &LabelLimits, before: &[RawPair<'_>]) -> Refusal {
    let why = if name.is_empty() {
        "a label name is empty".to_owned()
    } else if name.len() > limits.name_bytes_max {
        let (bytes, most) = (name.len(), limits.name_bytes_max);
        format!("the name has {bytes} bytes, at most {most} are allowed")
    } else {
        let (bytes, most) = (value.len(), limits.value_bytes_max);
        format!("the value has {bytes} bytes, at most {most} are allowed")
    };
    invalid_label((name, value), before, &why)
}

/// Returns the error for the first label that is not UTF-8.
#[cold]
fn not_utf8(pairs: &[RawPair<'_>]) -> Refusal {
    let is_text = |bytes: &[u8]| std::str::from_utf8(bytes).is_ok();
    let whole = |(name, value): &RawPair<'_>| is_text(name) && is_text(value);
    let index = pairs.iter().position(|pair| !whole(pair)).unwrap_or(0);
    let what = if is_text(pairs[index].0) { "value" } else { "name" };
    invalid_label(pairs[index], &pairs[..index], &format!("the {what} is not UTF-8"))
}

fn invalid_label((name, value): RawPair<'_>, before: &[RawPair<'_>], why: &str) -> Refusal {
    let pair = format!("{}={:?}", lossy(name), lossy(value));
    let text = format!(
        "invalid metric name or labels, got {}, then {pair}: {why}",
        show_pairs(before)
    );
    invalid(Reason::InvalidLabel, text)
}

fn lossy(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_BYTES_MAX)]);
    text.escape_debug().collect()
}

/// Formats labels in Prometheus's notation, truncating long values and long lists.
pub(crate) fn show(labels: &Labels) -> String {
    let pairs = labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
    show_pairs(&pairs.take(SHOWN_LABELS_MAX + 1).collect::<Pairs<'_>>())
}

fn show_pairs(pairs: &[RawPair<'_>]) -> String {
    let mut text = String::from("{");
    for (index, (name, value)) in pairs.iter().take(SHOWN_LABELS_MAX).enumerate() {
        let separator = if index == 0 { "" } else { ", " };
        // Writing to a string cannot fail.
        let _ = write!(text, "{separator}{}=\"{}\"", lossy(name), lossy(value));
    }
    if pairs.len() > SHOWN_LABELS_MAX {
        text.push_str(", …");
    }
    text.push('}');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pairs: &[(&str, &str)], expected: Result<&str, (Reason, &str)>) {
        let raw = pairs
            .iter()
            .map(|(name, value)| Ok::<_, WireError>((name.as_bytes(), value.as_bytes())));
        let limits = LabelLimits {
            labels_max: 4,
            name_bytes_max: 10,
            value_bytes_max: 10,
            total_bytes_max: 40,
        };
        match (admit(raw, &limits), expected) {
            (Ok(labels), Ok(expected)) => assert_eq!(labels.to_string(), expected),
            (Err(Refusal::Invalid { reason, text }), Err((expected, phrase))) => {
                assert_eq!(reason, expected, "{text}");
                assert!(text.contains(phrase), "{text}");
            }
            (found, expected) => panic!("{found:?} instead of {expected:?}"),
        }
    }

    #[test]
    fn labels_are_sorted_and_empty_values_dropped() {
        check(
            &[("job", "x"), ("__name__", "up"), ("b", ""), ("", "")],
            Ok(r#"{__name__="up", job="x"}"#),
        );
        check(
            &[("__name__", "with space.and dots"), ("ü", "é")],
            Err((Reason::InvalidLabel, "19 bytes")),
        );
        check(
            &[("__name__", "a b.c"), ("ü", "é")],
            Ok(r#"{__name__="a b.c", "ü"="é"}"#),
        );
    }

    #[test]
    fn label_validation_errors_name_the_problem_and_the_series() {
        check(
            &[("job", "x")],
            Err((Reason::MissingMetricName, r#"got {job="x"}: __name__ is missing"#)),
        );
        check(&[("__name__", "")], Err((Reason::MissingMetricName, "got {}")));
        check(
            &[("a", "1"), ("__name__", "up"), ("a", "2")],
            Err((
                Reason::DuplicateLabel,
                r#"labels {__name__="up", a="1", a="2"}, duplicated label a"#,
            )),
        );
        check(
            &[("__name__", "up"), ("", "x")],
            Err((Reason::InvalidLabel, "name is empty")),
        );
        check(
            &[("__name__", "up"), ("abcdefghijk", "x")],
            Err((Reason::InvalidLabel, "the name has 11 bytes")),
        );
        check(
            &[("__name__", "up"), ("a", "abcdefghijk")],
            Err((Reason::InvalidLabel, "the value has 11 bytes")),
        );
        let five = [("__name__", "up"), ("a", "1"), ("b", "1"), ("c", "1"), ("d", "1")];
        check(&five, Err((Reason::TooManyLabels, "more than 4 labels")));
        let long = [
            ("__name__", "up"),
            ("aaaaaaaaaa", "1111111111"),
            ("bbbbbbbbbb", "1111111111"),
        ];
        check(&long, Err((Reason::InvalidLabel, "more than 40 bytes together")));
    }

    #[test]
    fn invalid_utf8_is_rejected_and_escaped_in_the_error() {
        let raw = [(&b"__name__"[..], &b"up"[..]), (b"a", b"\xff\x1b[31m<b>")];
        let refusal = admit(raw.into_iter().map(Ok::<_, WireError>), &LabelLimits::default()).unwrap_err();
        let Refusal::Invalid {
            reason: Reason::InvalidLabel,
            text,
        } = refusal
        else {
            panic!("{refusal:?}")
        };
        assert!(
            text.contains("the value is not UTF-8") && !text.contains('\x1b'),
            "{text}"
        );
    }

    #[test]
    fn exemplar_labels_are_limited_to_128_chars_and_need_no_name() {
        let exemplar = |value: &str| {
            let pairs = [Ok::<_, WireError>((&b"trace_id"[..], value.as_bytes()))];
            admit_exemplar(pairs.into_iter(), &LabelLimits::default())
        };
        assert_eq!(exemplar("abc").unwrap().to_string(), r#"{trace_id="abc"}"#);
        assert!(exemplar(&"ü".repeat(120)).is_ok());
        assert!(exemplar(&"ü".repeat(121)).is_err());
    }
}
