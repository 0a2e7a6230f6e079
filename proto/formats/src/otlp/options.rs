//! Options for translating OTLP metrics to series. The defaults match Prometheus, apart from
//! [`Options::derive_instance`].

use std::{collections::BTreeSet, time::Duration};

/// The counterpart of the `otlp` section of Prometheus's configuration.
#[derive(Debug, Clone)]
pub struct Options {
    /// Replace characters outside the classic name syntax with underscores.
    pub escape_names: bool,
    /// Append the unit, `_total` and `_ratio` to metric names.
    pub add_suffixes: bool,
    /// The resource attributes that become labels of every series.
    pub promoted: Promoted,
    /// Keep `service.name`, `service.namespace` and `service.instance.id` on `target_info`.
    pub keep_identifying_attributes: bool,
    /// Store explicit-bucket histograms as native histograms with custom buckets.
    pub histograms_to_nhcb: bool,
    /// Add the scope's name, version, schema URL and attributes as `otel_scope_*` labels.
    pub promote_scope: bool,
    /// Prepend `key` to a label name that begins with a single underscore.
    pub prefix_underscore_labels: bool,
    /// Keep runs of underscores in label names.
    pub preserve_underscores: bool,
    /// Selects whether metrics with delta temporality are rejected, stored as deltas or summed.
    pub delta: Delta,
    /// Use `host.name` as `instance` where `service.instance.id` is missing.
    pub host_as_instance: bool,
    /// Derive `instance` from the resource's pod, container, host and process where nothing else gives one.
    pub derive_instance: bool,
    /// The lookback delta of queries. `target_info` gets enough samples that every data point has one within this
    /// duration.
    pub lookback: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            escape_names: true,
            add_suffixes: true,
            promoted: Promoted::Only(BTreeSet::new()),
            keep_identifying_attributes: false,
            histograms_to_nhcb: false,
            promote_scope: false,
            prefix_underscore_labels: true,
            preserve_underscores: true,
            delta: Delta::Reject,
            host_as_instance: false,
            derive_instance: true,
            lookback: Duration::from_secs(300),
        }
    }
}

/// A selection of resource attributes.
#[derive(Debug, Clone)]
pub enum Promoted {
    /// Only the named attributes.
    Only(BTreeSet<String>),
    /// All attributes except the named ones.
    AllExcept(BTreeSet<String>),
}

impl Promoted {
    pub(super) fn contains(&self, name: &str) -> bool {
        match self {
            Self::Only(names) => names.contains(name),
            Self::AllExcept(names) => !names.contains(name),
        }
    }
}

/// How metrics with delta temporality are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delta {
    /// Reject the data points.
    Reject,
    /// Store each delta as it is.
    Native,
    /// Store running totals.
    Cumulative,
}
