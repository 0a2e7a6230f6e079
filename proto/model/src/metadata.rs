//! Metric metadata: type, unit and help text.

use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// The label that holds the type of a series.
pub const TYPE_LABEL: &str = "__type__";
/// The label that holds the unit of a series.
pub const UNIT_LABEL: &str = "__unit__";

/// The type of a metric family, with the numbers that remote write 2.0 uses.
///
/// The discriminants are those of remote write. The WAL and blocks store them too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum MetricType {
    /// The type is unspecified.
    #[default]
    Unknown = 0,
    /// A value that only increases or resets.
    Counter = 1,
    /// A value that can increase and decrease.
    Gauge = 2,
    /// Classic or native histogram.
    Histogram = 3,
    /// Histogram whose buckets may shrink.
    GaugeHistogram = 4,
    /// Precomputed quantiles.
    Summary = 5,
    /// A series with the constant value 1, whose labels carry the information.
    Info = 6,
    /// A set of boolean states, with one series for each state.
    StateSet = 7,
}

impl MetricType {
    /// The name in OpenMetrics and in the HTTP API.
    pub const fn as_str(self) -> &'static str {
        match self {
            MetricType::Unknown => "unknown",
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
            MetricType::GaugeHistogram => "gaugehistogram",
            MetricType::Summary => "summary",
            MetricType::Info => "info",
            MetricType::StateSet => "stateset",
        }
    }

    /// The type with this name. An empty name means [`MetricType::Unknown`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::all().find(|kind| name.is_empty() || kind.as_str() == name)
    }

    /// The names of all types, for error messages.
    pub fn names() -> String {
        Vec::from_iter(Self::all().map(Self::as_str)).join(", ")
    }

    fn all() -> impl Iterator<Item = Self> {
        (Self::Unknown as u64..=Self::StateSet as u64).map(Self::from_wire)
    }

    /// What the metric names of a family of this type may add to the family's name.
    pub const fn suffixes(self) -> &'static [&'static str] {
        match self {
            MetricType::Counter => &["", "_total"],
            MetricType::Histogram => &["", "_bucket", "_sum", "_count"],
            MetricType::GaugeHistogram => &["", "_bucket", "_gsum", "_gcount"],
            MetricType::Summary => &["", "_sum", "_count"],
            MetricType::Info => &["", "_info"],
            MetricType::Unknown | MetricType::Gauge | MetricType::StateSet => &[""],
        }
    }

    /// Converts the enum number of remote write 1.0 or 2.0. Unknown numbers become [`MetricType::Unknown`].
    pub const fn from_wire(number: u64) -> Self {
        match number {
            1 => MetricType::Counter,
            2 => MetricType::Gauge,
            3 => MetricType::Histogram,
            4 => MetricType::GaugeHistogram,
            5 => MetricType::Summary,
            6 => MetricType::Info,
            7 => MetricType::StateSet,
            _ => MetricType::Unknown,
        }
    }
}

/// Metadata of a metric family.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Metadata {
    /// Name of the metric family.
    pub family: String,
    /// The metric type.
    pub kind: MetricType,
    /// The unit, or empty.
    pub unit: String,
    /// The help text, or empty.
    pub help: String,
}

/// A set of metric families. It holds hashes of their names, so that a purge does not store a name that it erases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Families(pub BTreeSet<u64>);

impl Families {
    /// Creates the set of the families with these names.
    pub fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self(names.into_iter().map(|name| xxh3_64(name.as_bytes())).collect())
    }

    /// Whether the set has no family.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has the family with this name.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains(&xxh3_64(name.as_bytes()))
    }
}
