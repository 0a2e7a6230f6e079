//! The request to a source, and its result.

use indicatif::ProgressBar;
use model::{
    matcher::Matcher,
    select::SeriesSet,
    tenant::Tenant,
    time::{Moment, TimeRange, Timestamp},
};
use std::collections::BTreeSet;

pub(super) struct Selection {
    /// A series is exported once if it matches any of these.
    pub(super) selectors: Vec<Vec<Matcher>>,
    pub(super) range: TimeRange,
    pub(super) tenant: Option<Tenant>,
    /// The latest time that the user has named. A bucket must reach it.
    pub(super) required_until: Option<Timestamp>,
    /// Whether samples that exist only in downsampled form are an error.
    pub(super) requires_raw: bool,
}

/// Names the time from the first to the last of the `omitted` spans, for which only downsampled data is left.
pub(super) fn report_omitted(omitted: &[TimeRange]) {
    let (from, to) = (omitted.iter().map(|span| span.min), omitted.iter().map(|span| span.max));
    if let Some((from, to)) = from.min().map(Moment).zip(to.max().map(Moment)) {
        tracing::warn!("the export omits samples from {from} to {to}, of which only downsampled data is left");
    }
}

pub(super) struct Selected {
    /// The series, sorted by labels.
    pub(super) series: Box<dyn SeriesSet>,
    /// All label names of the series.
    pub(super) names: BTreeSet<String>,
    pub(super) progress: Progress,
}

pub(super) struct Progress {
    pub(super) bar: ProgressBar,
    /// Whether the consumer advances the bar for each series. Otherwise the source advances it.
    pub(super) counts_series: bool,
}
