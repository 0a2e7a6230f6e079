//! The kinds of annotation and their texts, which match those of Prometheus.

use crate::{
    ast::{AggregateOp, BinaryOp},
    format::quote,
};
use model::histogram::text::Shortest;
use std::{borrow::Cow, fmt};

const QUANTILE_DOCS: &str = "https://prometheus.io/docs/prometheus/latest/querying/functions/#histogram_quantile";

/// An operation that combined histograms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum HistogramOperation {
    Addition,
    Subtraction,
    Aggregation,
}

/// A warning or info about a query result. Metric names may be empty.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum Note<'a> {
    // Warnings.
    #[error("ratio value should be between -1 and 1, got {got}, capping to {capped}")]
    InvalidRatio { got: Bits, capped: i8 },
    #[error("quantile value should be between 0 and 1, got {0}")]
    InvalidQuantile(Bits),
    #[error("strategy should be 0, 1, or 2 (default), using 2, got {0}")]
    InvalidStrategy(Bits),
    #[error("bucket label \"le\" is missing or has a malformed value of {}{}", quote(.value), for_metric(.metric))]
    BadBucketLabel { metric: Cow<'a, str>, value: Cow<'a, str> },
    #[error("encountered a mix of histograms and floats for metric name {}", quote(.0))]
    FloatsAndHistograms(Cow<'a, str>),
    #[error("encountered a mix of histograms and floats for aggregation")]
    FloatsAndHistogramsAggregated,
    #[error("vector contains a mix of classic and native histograms{}", for_metric(.0))]
    ClassicAndNative(Cow<'a, str>),
    #[error("this native histogram metric is not a counter: {}", quote(.0))]
    NotCounterHistogram(Cow<'a, str>),
    #[error("this native histogram metric is not a gauge: {}", quote(.0))]
    NotGaugeHistogram(Cow<'a, str>),
    #[error(
        "vector contains a mix of histograms with exponential and custom buckets schemas for metric name {}",
        quote(.0)
    )]
    ExponentialAndCustom(Cow<'a, str>),
    #[error("incompatible bucket layout encountered for binary operator {0}")]
    IncompatibleLayouts(BinaryOp),
    #[error("conflicting counter resets during histogram {0}")]
    ConflictingResets(HistogramOperation),
    #[error("sample has start time that overlaps with previous sample timestamp for metric {}", quote(.0))]
    StartOverlap(Cow<'a, str>),
    #[error("sort is ineffective for range queries since results are always ordered by labels")]
    SortInRange,
    // Infos.
    #[error("metric might not be a counter, name does not end in _total/_sum/_count/_bucket: {}", quote(.0))]
    PossibleNonCounter(Cow<'a, str>),
    #[error(
        "metric might not be a counter, __type__ label is not set to \"counter\" or \"histogram\", got {}: {}",
        quote(.kind), quote(.metric)
    )]
    PossibleNonCounterType { metric: Cow<'a, str>, kind: Cow<'a, str> },
    #[error("input to histogram_quantile needed to be fixed for monotonicity (see {QUANTILE_DOCS}){}", for_metric(.0))]
    ForcedMonotonicity(Cow<'a, str>),
    #[error("incompatible sample types encountered for binary operator \"{op}\": {left} {op} {right}")]
    IncompatibleTypes { left: Kind, op: BinaryOp, right: Kind },
    #[error("ignored histogram in {0} aggregation")]
    HistogramIgnored(AggregateOp),
    #[error("ignored histograms in a range containing both floats and histograms for metric name {}", quote(.0))]
    HistogramIgnoredInRange(Cow<'a, str>),
    #[error("input to histogram_quantile has NaN observations, result is NaN{}", for_metric(.0))]
    NanQuantile(Cow<'a, str>),
    #[error("input to histogram_quantile has NaN observations, result is skewed higher{}", for_metric(.0))]
    SkewedQuantile(Cow<'a, str>),
    #[error(
        "input to histogram_fraction has NaN observations, which are excluded from all fractions{}",
        for_metric(.0)
    )]
    NanInFraction(Cow<'a, str>),
    #[error("mismatched custom buckets were reconciled during {0}")]
    ReconciledBounds(HistogramOperation),
}

/// The type of a sample, as named in annotations on binary operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Float,
    Histogram,
}

/// A float stored as its bit pattern, so that it can implement `Eq` and `Hash`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Bits(u64);

impl From<f64> for Bits {
    fn from(value: f64) -> Self {
        // Normalise all NaNs to one bit pattern.
        Self(if value.is_nan() {
            f64::NAN.to_bits()
        } else {
            value.to_bits()
        })
    }
}

impl fmt::Display for Bits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Shortest(f64::from_bits(self.0)).fmt(f)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Float => "float",
            Kind::Histogram => "histogram",
        })
    }
}

impl fmt::Display for HistogramOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HistogramOperation::Addition => "addition",
            HistogramOperation::Subtraction => "subtraction",
            HistogramOperation::Aggregation => "aggregation",
        })
    }
}

impl Note<'_> {
    /// Returns the message with its level.
    pub(crate) fn text(&self) -> String {
        let level = if self.is_warning() { "warning" } else { "info" };
        format!("PromQL {level}: {self}")
    }

    pub(super) fn is_warning(&self) -> bool {
        match self {
            Note::InvalidRatio { .. }
            | Note::InvalidQuantile(_)
            | Note::InvalidStrategy(_)
            | Note::BadBucketLabel { .. }
            | Note::FloatsAndHistograms(_)
            | Note::FloatsAndHistogramsAggregated
            | Note::ClassicAndNative(_)
            | Note::NotCounterHistogram(_)
            | Note::NotGaugeHistogram(_)
            | Note::ExponentialAndCustom(_)
            | Note::IncompatibleLayouts(_)
            | Note::ConflictingResets(_)
            | Note::StartOverlap(_)
            | Note::SortInRange => true,
            Note::PossibleNonCounter(_)
            | Note::PossibleNonCounterType { .. }
            | Note::ForcedMonotonicity(_)
            | Note::IncompatibleTypes { .. }
            | Note::HistogramIgnored(_)
            | Note::HistogramIgnoredInRange(_)
            | Note::NanQuantile(_)
            | Note::SkewedQuantile(_)
            | Note::NanInFraction(_)
            | Note::ReconciledBounds(_) => false,
        }
    }

    pub(super) fn into_owned(self) -> Note<'static> {
        let own = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        match self {
            Note::InvalidRatio { got, capped } => Note::InvalidRatio { got, capped },
            Note::InvalidQuantile(got) => Note::InvalidQuantile(got),
            Note::InvalidStrategy(got) => Note::InvalidStrategy(got),
            Note::BadBucketLabel { metric, value } => Note::BadBucketLabel {
                metric: own(metric),
                value: own(value),
            },
            Note::FloatsAndHistograms(metric) => Note::FloatsAndHistograms(own(metric)),
            Note::FloatsAndHistogramsAggregated => Note::FloatsAndHistogramsAggregated,
            Note::ClassicAndNative(metric) => Note::ClassicAndNative(own(metric)),
            Note::NotCounterHistogram(metric) => Note::NotCounterHistogram(own(metric)),
            Note::NotGaugeHistogram(metric) => Note::NotGaugeHistogram(own(metric)),
            Note::ExponentialAndCustom(metric) => Note::ExponentialAndCustom(own(metric)),
            Note::IncompatibleLayouts(op) => Note::IncompatibleLayouts(op),
            Note::ConflictingResets(operation) => Note::ConflictingResets(operation),
            Note::StartOverlap(metric) => Note::StartOverlap(own(metric)),
            Note::SortInRange => Note::SortInRange,
            Note::PossibleNonCounter(metric) => Note::PossibleNonCounter(own(metric)),
            Note::PossibleNonCounterType { metric, kind } => Note::PossibleNonCounterType {
                metric: own(metric),
                kind: own(kind),
            },
            Note::ForcedMonotonicity(metric) => Note::ForcedMonotonicity(own(metric)),
            Note::IncompatibleTypes { left, op, right } => Note::IncompatibleTypes { left, op, right },
            Note::HistogramIgnored(op) => Note::HistogramIgnored(op),
            Note::HistogramIgnoredInRange(metric) => Note::HistogramIgnoredInRange(own(metric)),
            Note::NanQuantile(metric) => Note::NanQuantile(own(metric)),
            Note::SkewedQuantile(metric) => Note::SkewedQuantile(own(metric)),
            Note::NanInFraction(metric) => Note::NanInFraction(own(metric)),
            Note::ReconciledBounds(operation) => Note::ReconciledBounds(operation),
        }
    }
}

/// Returns ` for metric name "up"`, or nothing if the name is empty.
fn for_metric(name: &str) -> String {
    match name {
        "" => String::new(),
        _ => format!(" for metric name {}", quote(name)),
    }
}
