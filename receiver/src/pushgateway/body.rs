//! Turns a pushed body into families, and checks that they are consistent.

use super::{
    bad_request,
    group::{FAILURE_TIME, Family, GROUP_BYTES_MAX, Group, Id, PUSH_TIME, Version},
};
use crate::{
    limits::RequestLimits,
    series::validate::{Refusal, admit, show},
    write::response::WriteResponse,
};
use bytes::Bytes;
use formats::exposition::{self, Sample, Value};
use http::StatusCode;
use model::{
    error::ErrorKind,
    label::{Labels, METRIC_NAME},
    metadata::{Metadata, MetricType},
};
use proto::{
    protobuf::{put_bytes, put_double},
    remote_write::{encode::V1Encoder, v1},
};
use std::collections::{BTreeMap, HashSet};

/// Why a body is not stored.
pub(super) enum Invalid {
    /// The body cannot be parsed or exceeds a limit. The group does not change.
    Unreadable(Box<WriteResponse>),
    /// The body breaks a consistency rule of the Pushgateway. The push is recorded in the group's failure time.
    Inconsistent(String),
}

impl From<String> for Invalid {
    fn from(text: String) -> Self {
        bad_request(text).into()
    }
}

impl From<WriteResponse> for Invalid {
    fn from(reply: WriteResponse) -> Self {
        Self::Unreadable(Box::new(reply))
    }
}

fn encode_series(labels: &Labels, value: Value<'_>) -> Vec<u8> {
    let (mut series, mut message) = (Vec::new(), Vec::new());
    for (name, value) in labels.iter() {
        put_bytes(&mut message, 1, name.as_bytes());
        put_bytes(&mut message, 2, value.as_bytes());
        put_bytes(&mut series, 1, &message);
        message.clear();
    }
    match value {
        Value::Float(value) => {
            put_double(&mut message, 1, value);
            put_bytes(&mut series, 2, &message);
        }
        Value::Histogram(histogram) => put_bytes(&mut series, 4, histogram),
    }
    series
}

fn encode_metadata(metadata: &Metadata) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    encoder.metadata(metadata);
    encoder.finish()
}

impl Group {
    /// Returns the group's push time and failure time gauges, or nothing for a tombstone.
    pub(super) fn gauges(&self) -> Vec<Family> {
        let gauges = [
            (
                PUSH_TIME,
                self.pushed,
                "Unix time of the last successful push to this group.",
            ),
            (
                FAILURE_TIME,
                self.failed,
                "Unix time of the last rejected push to this group.",
            ),
        ];
        let gauge = |(name, version, help): (&str, Version, &str)| {
            gauge(&self.gauge_labels(name), version.at as f64 / 1000.0, help)
        };
        gauges.into_iter().filter(|_| self.is_live()).map(gauge).collect()
    }
}

fn gauge(labels: &Labels, value: f64, help: &str) -> Family {
    let mut data = encode_metadata(&Metadata {
        family: labels.metric_name().to_owned(),
        kind: MetricType::Gauge,
        help: help.to_owned(),
        unit: String::new(),
    });
    put_bytes(&mut data, 1, &encode_series(labels, Value::Float(value)));
    Family {
        data: data.into(),
        ..Family::default()
    }
}

/// Tracks the `+Inf` bucket of each classic histogram. The value is `Some(count)` if the body omits that bucket, so
/// that it must be added from `_count`.
#[derive(Default)]
struct LastBuckets(BTreeMap<Labels, Option<f64>>);

impl LastBuckets {
    fn note(&mut self, family: &str, labels: &Labels, value: f64) {
        let is_last = labels.get("le").is_some_and(|bound| bound.parse() == Ok(f64::INFINITY));
        match labels.metric_name().strip_prefix(family) {
            Some("_bucket") if is_last => {
                self.0.insert(labels.with("le", "+Inf"), None);
            }
            Some("_count") => {
                let bucket = labels.with(METRIC_NAME, &format!("{family}_bucket"));
                self.0.entry(bucket.with("le", "+Inf")).or_insert(Some(value));
            }
            _ => {}
        }
    }
}

/// Parses a pushed body into metric families. The grouping labels in `key` override the labels of the series. `reserve`
/// is called with the bytes parsed so far, to reserve memory for them.
pub(super) fn parse(
    body: &[u8],
    media_type: &str,
    key: &[(String, String)],
    allowance: &RequestLimits,
    mut reserve: impl FnMut(usize) -> Result<(), Box<WriteResponse>>,
) -> Result<BTreeMap<String, Family>, Invalid> {
    let mut families = BTreeMap::<String, (MetricType, Vec<u8>)>::new();
    let (mut bytes, mut count, mut last_buckets) = (0, 0, LastBuckets::default());
    let count_max = allowance.samples_max.into_iter().chain(allowance.series_max).min();
    let too_large = |kind: ErrorKind, text| {
        Invalid::from(WriteResponse::refused(
            StatusCode::PAYLOAD_TOO_LARGE,
            kind.because(text),
        ))
    };
    let take = |sample: Sample<'_>| {
        if sample.has_timestamp {
            return Err(Invalid::Inconsistent(
                "pushed metrics must not have timestamps".to_owned(),
            ));
        }
        let own = sample.labels.iter().copied();
        let own = own.filter(|(name, _)| key.iter().all(|(other, _)| other.as_bytes() != *name));
        let pairs = own.chain(key.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        let labels = admit(pairs.map(Ok::<_, Refusal>), &allowance.labels).map_err(|refusal| match refusal {
            Refusal::Invalid { text, .. } => Invalid::Inconsistent(text),
            Refusal::Wire(error) => error.to_string().into(),
        })?;
        if labels
            .iter()
            .any(|(name, _)| name.starts_with("__") && name != METRIC_NAME)
        {
            return Err(Invalid::Inconsistent(format!(
                "{} has a reserved label name",
                show(&labels)
            )));
        }
        let series = encode_series(&labels, sample.value);
        let (name, kind) = sample
            .metadata
            .map_or((labels.metric_name(), MetricType::Unknown), |metadata| {
                (&*metadata.family, metadata.kind)
            });
        let is_new = !families.contains_key(name);
        let metadata = sample
            .metadata
            .filter(|_| is_new)
            .map(encode_metadata)
            .unwrap_or_default();
        bytes += series.len() + 4 + metadata.len() + if is_new { 160 + name.len() } else { 0 };
        count += 1;
        if bytes > GROUP_BYTES_MAX {
            return Err(too_large(
                ErrorKind::TooLarge,
                format!("the group exceeds {GROUP_BYTES_MAX} bytes; split it by a grouping label"),
            ));
        }
        if let Some(max) = count_max.filter(|max| count > *max) {
            return Err(too_large(
                ErrorKind::TooLargeForTenant,
                format!("the request exceeds the tenant's limit of {max} samples or series"),
            ));
        }
        reserve(bytes).map_err(Invalid::Unreadable)?;
        if name == PUSH_TIME || name == FAILURE_TIME {
            return Ok(());
        }
        if let (MetricType::Histogram, Value::Float(value)) = (kind, sample.value) {
            last_buckets.note(name, &labels, value);
        }
        let (known, data) = families.entry(name.to_owned()).or_insert((kind, metadata));
        if *known != kind {
            return Err(format!("metric {name:?} has two types").into());
        }
        put_bytes(data, 1, &series);
        Ok(())
    };
    match media_type {
        "application/vnd.google.protobuf" => exposition::read_protobuf(body, take)?,
        _ => exposition::read_text(body, media_type, take)?,
    }
    for (labels, count) in last_buckets.0 {
        let name = labels.metric_name().strip_suffix("_bucket").unwrap_or_default();
        if let (Some(count), Some((_, data))) = (count, families.get_mut(name)) {
            put_bytes(data, 1, &encode_series(&labels, Value::Float(count)));
        }
    }
    let family = |(kind, data): (MetricType, Vec<u8>)| Family {
        kind: (0..8)
            .find(|number| MetricType::from_wire(*number) == kind)
            .unwrap_or(0),
        data: Bytes::copy_from_slice(&data),
        ..Family::default()
    };
    Ok(families
        .into_iter()
        .map(|(name, parts)| (name, family(parts)))
        .collect())
}

pub(super) fn labels_of(series: &[u8]) -> Option<Labels> {
    Labels::from_pairs(&Vec::from_iter(v1::labels(series).map_while(Result::ok)))
}

/// Why a push is inconsistent.
pub(super) struct Conflict {
    pub(super) cause: String,
    /// The id of the other group with which the push conflicts, if any.
    pub(super) with: Option<Id>,
}

/// Fails if a series occurs twice in `group` or also occurs in one of the `others`, or if a `pushed` family has a
/// different metric type in one of the `others`.
pub(super) fn check<'a>(
    group: &Group,
    pushed: &Group,
    others: impl Iterator<Item = &'a Group>,
) -> Result<(), Conflict> {
    let twice = |series| {
        format!(
            "series {} was collected before with the same name and label values",
            labels_of(series).as_ref().map(show).unwrap_or_default()
        )
    };
    let mut own = HashSet::new();
    if let Some(series) = group
        .families
        .values()
        .flat_map(Family::series)
        .find(|series| !own.insert(*series))
    {
        return Err(Conflict {
            cause: twice(series),
            with: None,
        });
    }
    for other in others {
        let conflict = |cause| Conflict {
            cause,
            with: Some(other.id()),
        };
        for (name, theirs) in &other.families {
            if let Some(ours) = pushed.families.get(name).filter(|ours| ours.kind != theirs.kind) {
                let [ours, theirs] = [ours, theirs].map(|family| MetricType::from_wire(family.kind).as_str());
                return Err(conflict(format!(
                    "metric {name:?} has type {ours}, but {theirs} in group {}",
                    show(&other.key)
                )));
            }
        }
        let series = other.families.values().flat_map(Family::series);
        if let Some(series) = group
            .may_overlap(other)
            .then(|| series.into_iter().find(|series| own.contains(series)))
            .flatten()
        {
            return Err(conflict(format!("{}, in group {}", twice(series), show(&other.key))));
        }
    }
    Ok(())
}
