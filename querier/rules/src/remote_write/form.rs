//! Gives rule output the form that a destination asks for: its version of remote write, its mode, and its kind of
//! histograms.

use super::history::{Outgoing, is_marker};
use crate::{
    backend::{CONTENT_TYPE_V2, Failure, float},
    metadata::fits,
};
use anyhow::{bail, ensure};
use config::Node;
use model::{
    histogram::Histogram,
    label::{Labels, METRIC_NAME},
    metadata::{Metadata, MetricType, TYPE_LABEL, UNIT_LABEL},
    sample::STALE_NAN,
    time::Timestamp,
};
use promql::{
    format::float_label,
    value::{Point, VectorSample},
};
use std::{collections::HashSet, sync::Arc};

/// A sample, and the metadata to send with it.
pub(super) type Described = (VectorSample, Option<Arc<Metadata>>);

/// What a sender of remote write 2.0 promises about its requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    None,
    /// Every series has a type, and no histogram is classic.
    Stateless,
    /// Cumulative series also have start timestamps.
    StatelessWithStarts,
}

pub(super) struct Form {
    pub(super) is_v2: bool,
    mode: Mode,
    sends_histograms: bool,
    /// Whether histograms with custom buckets are sent as classic ones.
    is_classic: bool,
}

impl Form {
    /// Reads its keys from an entry of `remote_write`.
    pub(super) fn parse(entry: &Node) -> anyhow::Result<Self> {
        let (message, mode) = (entry.get("protobuf_message"), entry.get("mode"));
        let is_v2 = match message.text()? {
            "" | "prometheus.WriteRequest" => false,
            "io.prometheus.write.v2.Request" => true,
            _ => bail!(
                message.error("protobuf_message must be prometheus.WriteRequest or io.prometheus.write.v2.Request")
            ),
        };
        let sends_histograms = entry.get("send_native_histograms").decode::<Option<bool>>()? != Some(false);
        let form = Self {
            is_v2,
            mode: match mode.text()? {
                "" | "none" => Mode::None,
                "stateless" => Mode::Stateless,
                "stateless-st" => Mode::StatelessWithStarts,
                _ => bail!(mode.error("mode must be none, stateless or stateless-st")),
            },
            sends_histograms: sends_histograms || is_v2,
            is_classic: entry.get("convert_nhcb_to_classic").decode()?,
        };
        if form.mode != Mode::None {
            ensure!(
                is_v2,
                mode.error("this mode needs protobuf_message: io.prometheus.write.v2.Request")
            );
            ensure!(
                sends_histograms && !form.is_classic,
                mode.error(
                    "this mode sends native histograms; remove send_native_histograms and convert_nhcb_to_classic"
                )
            );
        }
        Ok(form)
    }

    /// Whether the stale marker of a native histogram depends on the sample before it.
    pub(super) fn needs_history(&self) -> bool {
        self.is_classic || self.mode != Mode::None
    }

    /// The `Content-Type` of a request of remote write 2.0.
    pub(super) fn content_type_v2(&self) -> String {
        let parameter = match self.mode {
            Mode::None => "",
            Mode::Stateless => ";mode=stateless",
            Mode::StatelessWithStarts => ";mode=stateless-st",
        };
        format!("{CONTENT_TYPE_V2}{parameter}")
    }

    /// Adds to `out` the samples that stand for `outgoing`, whose series is sent with `labels`. Fails, and adds
    /// nothing, if the mode forbids the sample.
    pub(super) fn apply(&self, outgoing: &Outgoing, labels: Labels, out: &mut Vec<Described>) -> Result<(), Failure> {
        let VectorSample { at, value, .. } = outgoing.sample;
        let metadata = self.metadata(outgoing, &labels);
        self.check_mode(
            &labels,
            value,
            metadata.as_ref().map_or(MetricType::Unknown, |it| it.kind),
        )?;
        let (earlier, first) = (outgoing.earlier_bounds.as_ref().filter(|_| self.is_classic), out.len());
        let mut add = |sample| out.push((sample, metadata.clone()));
        match value {
            Point::Histogram(histogram) if self.is_classic && histogram.uses_custom_buckets() => {
                classic(&labels, *at, histogram).for_each(add);
                if earlier == Some(&histogram.custom_values) {
                    return Ok(());
                }
            }
            Point::Histogram(_) if !self.sends_histograms => {}
            _ if earlier.is_some() && is_marker(value) => {}
            _ => add(VectorSample {
                labels: labels.clone(),
                ..outgoing.sample.clone()
            }),
        }
        // End the classic series of the previous sample that this one does not continue.
        if let Some(bounds) = earlier {
            let continued: HashSet<_> = out[first..].iter().map(|it| it.0.labels.clone()).collect();
            let ended = classic_series(&labels, bounds).filter(|series| !continued.contains(series));
            out.extend(ended.map(|series| (float(series, *at, STALE_NAN), metadata.clone())));
        }
        Ok(())
    }

    /// The labels `__type__` and `__unit__` override the rule's metadata, so that relabelling can set it.
    fn metadata(
        &self,
        Outgoing {
            metadata, plain_type, ..
        }: &Outgoing,
        labels: &Labels,
    ) -> Option<Arc<Metadata>> {
        let (kind, unit) = (labels.get(TYPE_LABEL), labels.get(UNIT_LABEL));
        if !self.is_v2 || (kind.or(unit).is_none() && self.mode == Mode::None) {
            return metadata.clone().filter(|_| self.is_v2);
        }
        let mut metadata = metadata.as_deref().cloned().unwrap_or_default();
        metadata.kind = kind.and_then(MetricType::from_name).unwrap_or(metadata.kind);
        metadata.unit = unit.map_or(metadata.unit, str::to_owned);
        if self.mode != Mode::None && !fits(metadata.kind, *plain_type) {
            metadata.kind = *plain_type;
        }
        Some(Arc::new(metadata))
    }

    fn check_mode(&self, labels: &Labels, value: &Point, kind: MetricType) -> Result<(), Failure> {
        let name = labels.metric_name();
        let is_cumulative = match kind {
            MetricType::Summary => name.ends_with("_sum") || name.ends_with("_count"),
            kind => matches!(kind, MetricType::Counter | MetricType::Histogram),
        };
        let reason = match (kind, value) {
            _ if self.mode == Mode::None || is_marker(value) => return Ok(()),
            (MetricType::Histogram | MetricType::GaugeHistogram, Point::Float(_)) => "forbids classic histograms",
            _ if is_cumulative && self.mode == Mode::StatelessWithStarts => "needs a start timestamp, which rules lack",
            _ => return Ok(()),
        };
        Err(Failure::permanent(format!(
            "the {} {name} is not sent: the mode of remote write {reason}",
            kind.as_str()
        )))
    }
}

/// The series of a classic histogram with these finite bounds: its buckets, then its count and its sum.
fn classic_series<'a>(labels: &'a Labels, bounds: &'a [f64]) -> impl Iterator<Item = Labels> + 'a {
    let named = |suffix| labels.with(METRIC_NAME, &format!("{}{suffix}", labels.metric_name()));
    let (bucket, bounds) = (named("_bucket"), bounds.iter().chain(&[f64::INFINITY]));
    (bounds.map(move |bound| bucket.with("le", &float_label(*bound)))).chain(["_count", "_sum"].map(named))
}

fn classic<'a>(labels: &'a Labels, at: Timestamp, histogram: &'a Histogram) -> impl Iterator<Item = VectorSample> + 'a {
    let (mut buckets, mut total) = (histogram.positive().peekable(), 0.0);
    let counts = (0..=histogram.custom_values.len() as i64).map(move |index| {
        total += buckets
            .next_if(|bucket| bucket.index == index)
            .map_or(0.0, |bucket| bucket.count);
        total
    });
    let values = counts.chain([histogram.count, histogram.sum]);
    (classic_series(labels, &histogram.custom_values).zip(values)).map(move |(labels, value)| float(labels, at, value))
}
