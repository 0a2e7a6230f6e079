//! Describes which series belong to a cardinality explosion.

use super::family::family_of;
use crate::head::index::Index;
use model::{
    error::compat::Explosion,
    label::{Labels, METRIC_NAME},
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A metric with more series than this is not one of many whose names contain an id.
const SERIES_PER_NAME_MAX: u64 = 8;

/// The maximum length of a name in messages and metrics.
const SHOWN_BYTES_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pattern {
    /// The series of the family of `metric` that have `label`.
    Metric { metric: String, label: String },
    /// All series that have `label`, in any metric. `metric` is the metric with the most such series.
    Label { metric: String, label: String },
    /// The series of small metrics whose names share a prefix.
    Names { prefix: String },
    /// All series of the tenant.
    Tenant,
}

impl Pattern {
    /// Returns whether a new series of `tenant` matches.
    pub(super) fn covers(&self, index: &Index, tenant: u32, labels: &Labels) -> bool {
        self.matches(index, tenant, |name| labels.get(name))
    }

    /// Returns whether the series of `tenant` in `slot` matches.
    pub(super) fn covers_slot(&self, index: &Index, tenant: u32, slot: u32) -> bool {
        self.matches(index, tenant, |name| index.value(slot, name))
    }

    fn matches<'a>(&self, index: &Index, tenant: u32, value: impl Fn(&str) -> Option<&'a str>) -> bool {
        let name = || value(METRIC_NAME).unwrap_or_default();
        match self {
            Self::Metric { metric, label } => family_of(name()) == family_of(metric) && value(label).is_some(),
            Self::Label { label, .. } => value(label).is_some(),
            Self::Names { prefix } => name().starts_with(prefix.as_str()) && is_small(index, tenant, name()),
            Self::Tenant => true,
        }
    }

    /// Returns the metric and label names for messages, truncated.
    pub(super) fn shown(&self) -> (String, String) {
        let short = |text: &str| text[..text.floor_char_boundary(SHOWN_BYTES_MAX)].to_owned();
        match self {
            Self::Metric { metric, label } | Self::Label { metric, label } => (short(metric), short(label)),
            Self::Names { prefix } => (short(prefix) + "*", METRIC_NAME.to_owned()),
            Self::Tenant => ("*".to_owned(), String::new()),
        }
    }
}

/// Returns whether a tenant's metric has at most [`SERIES_PER_NAME_MAX`] series.
pub(super) fn is_small(index: &Index, tenant: u32, metric: &str) -> bool {
    let pair = index.symbol(METRIC_NAME).zip(index.symbol(metric));
    pair.is_none_or(|pair| index.tenants()[tenant as usize].postings.count(pair, None) <= SERIES_PER_NAME_MAX)
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (metric, label) = self.shown();
        match self {
            Self::Metric { .. } => f.write_str(&Explosion::Metric.describe(&metric, &label)),
            Self::Label { .. } => f.write_str(&Explosion::Label.describe(&metric, &label)),
            Self::Names { .. } => f.write_str(&Explosion::Names.describe(&metric, &label)),
            Self::Tenant => f.write_str("this tenant grows fastest"),
        }
    }
}
