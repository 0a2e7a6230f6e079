//! Native histograms: the data model shared by the wire formats, chunks and PromQL.
//!
//! As in the Prometheus specification, schemas -4 to 8 are exponential with base 2^(2^-schema), and schema -53 has
//! custom upper bounds.

pub mod validate;
pub mod buckets;
mod layout;
pub mod arithmetic;
pub mod compensated;
pub mod reset;
pub mod quantile;
pub mod trim;
pub mod text;

/// Schema of histograms with custom bucket bounds.
pub const CUSTOM_BUCKETS_SCHEMA: i32 = -53;

/// A run of consecutive buckets. The offset is relative to the end of the previous span, or to bucket 0 for the first
/// span.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Span {
    /// Gap to the previous span in buckets; only the first span's may be negative.
    pub offset: i32,
    /// Number of buckets in the span.
    pub length: u32,
}

/// Whether a counter reset occurred between the previous histogram of the series and this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ResetHint {
    /// It is unknown whether a reset occurred, so the buckets must be compared with those of the previous histogram.
    #[default]
    Unknown,
    /// There was a reset.
    Reset,
    /// There was no reset.
    NotReset,
    /// The histogram is a gauge; resets have no meaning.
    Gauge,
}

/// A native histogram. Counts are stored as floats, and are whole numbers in an integer histogram.
///
/// Buckets hold absolute counts. The wire and chunk codecs convert to and from deltas.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Histogram {
    /// Whether the counts arrived as integers and use the integer chunk encoding.
    pub integer: bool,
    /// Whether a counter reset precedes this sample.
    pub reset_hint: ResetHint,
    /// Resolution: -4..=8, or [`CUSTOM_BUCKETS_SCHEMA`].
    pub schema: i32,
    /// The zero bucket holds the observations in `[-zero_threshold, zero_threshold]`.
    pub zero_threshold: f64,
    /// Observations in the zero bucket.
    pub zero_count: f64,
    /// Total number of observations.
    pub count: f64,
    /// Sum of all observations; the stale NaN marks a stale histogram.
    pub sum: f64,
    /// The layout of the positive buckets.
    pub positive_spans: Vec<Span>,
    /// The layout of the negative buckets.
    pub negative_spans: Vec<Span>,
    /// Counts of the positive buckets, one for each bucket of the spans.
    pub positive_buckets: Vec<f64>,
    /// Counts of the negative buckets.
    pub negative_buckets: Vec<f64>,
    /// Upper bounds when the schema is [`CUSTOM_BUCKETS_SCHEMA`], strictly increasing, without the infinite one.
    pub custom_values: Vec<f64>,
}
