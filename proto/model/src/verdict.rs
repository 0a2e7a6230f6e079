//! Per-sample verdicts, so that an invalid sample never causes a valid one to be rejected.

use std::fmt;

/// The result of pushing one sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The sample is stored, as durably as the sync policy guarantees.
    Written,
    /// An identical sample was already stored. This counts as success.
    Duplicate,
    /// The sample is rejected permanently; a retry would not help.
    Rejected(Reason),
}

/// The reason a sample was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reason {
    /// Older than the newest sample of its series, outside the out-of-order window.
    OutOfOrder,
    /// The series already has a different value at this timestamp.
    DuplicateTimestamp,
    /// Older than the oldest timestamp that is still accepted.
    TooOld,
    /// Too far ahead of the local clock.
    TooFarInFuture,
    /// No `__name__`.
    MissingMetricName,
    /// A label is not UTF-8, has an empty name, or exceeds a length limit.
    InvalidLabel,
    /// A label name occurs twice.
    DuplicateLabel,
    /// More labels than allowed.
    TooManyLabels,
    /// The histogram fails validation.
    InvalidHistogram,
    /// The tenant has reached its series limit. Existing series are still accepted.
    SeriesLimit,
    /// A remote write 2.0 series points outside the symbol table.
    InvalidSymbolRef,
    /// A remote write 2.0 series without samples and histograms.
    NoSamples,
    /// An exemplar out of order or otherwise unusable.
    InvalidExemplar,
}

impl Reason {
    /// All reasons, so that their metrics can be registered at startup.
    pub const ALL: [Reason; 13] = [
        Reason::OutOfOrder,
        Reason::DuplicateTimestamp,
        Reason::TooOld,
        Reason::TooFarInFuture,
        Reason::MissingMetricName,
        Reason::InvalidLabel,
        Reason::DuplicateLabel,
        Reason::TooManyLabels,
        Reason::InvalidHistogram,
        Reason::SeriesLimit,
        Reason::InvalidSymbolRef,
        Reason::NoSamples,
        Reason::InvalidExemplar,
    ];

    /// Returns a stable id for metrics and responses.
    pub const fn id(self) -> &'static str {
        match self {
            Reason::OutOfOrder => "out_of_order",
            Reason::DuplicateTimestamp => "duplicate_timestamp",
            Reason::TooOld => "too_old",
            Reason::TooFarInFuture => "too_far_in_future",
            Reason::MissingMetricName => "missing_metric_name",
            Reason::InvalidLabel => "invalid_label",
            Reason::DuplicateLabel => "duplicate_label",
            Reason::TooManyLabels => "too_many_labels",
            Reason::InvalidHistogram => "invalid_histogram",
            Reason::SeriesLimit => "series_limit",
            Reason::InvalidSymbolRef => "invalid_symbol_ref",
            Reason::NoSamples => "no_samples",
            Reason::InvalidExemplar => "invalid_exemplar",
        }
    }
}

/// Clients and Grafana match on these phrases in error responses.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::OutOfOrder => "out of order sample",
            Reason::DuplicateTimestamp => "duplicate sample for timestamp",
            Reason::TooOld => "too old sample",
            Reason::TooFarInFuture => "out of bounds: timestamp is too far in the future",
            Reason::MissingMetricName => "invalid metric name or labels: __name__ is missing",
            Reason::InvalidLabel => "invalid metric name or labels",
            Reason::DuplicateLabel => "invalid labels: duplicate label name",
            Reason::TooManyLabels => "too many labels",
            Reason::InvalidHistogram => "invalid histogram",
            Reason::SeriesLimit => "the tenant's limit of active series is reached",
            Reason::InvalidSymbolRef => "outside of symbols table",
            Reason::NoSamples => "TimeSeries must contain at least one sample or histogram",
            Reason::InvalidExemplar => "invalid exemplar",
        })
    }
}
