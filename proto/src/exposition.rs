//! The protobuf exposition format, which carries native histograms to a scraper.
//!
//! Written by hand from the published `io.prometheus.client` schema. Fields that Narthex does not write are omitted.

use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram as Sample, ResetHint, Span};
use prost::{Enumeration, Message};

/// The media type that scrapers request.
pub const CONTENT_TYPE: &str =
    "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";

/// The type of a metric family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Kind {
    /// The type is unknown.
    Untyped = 3,
    /// A counter histogram.
    Histogram = 4,
    /// A gauge histogram.
    GaugeHistogram = 5,
}

/// Metrics of one name.
#[derive(Clone, PartialEq, Message)]
pub struct MetricFamily {
    /// The metric name.
    #[prost(string, optional, tag = "1")]
    pub name: Option<String>,
    /// The metric type, a [`Kind`].
    #[prost(enumeration = "Kind", optional, tag = "3")]
    pub kind: Option<i32>,
    /// The family's samples, one per series.
    #[prost(message, repeated, tag = "4")]
    pub metrics: Vec<Metric>,
}

impl MetricFamily {
    /// Appends the family with a length prefix. A body is a sequence of such messages.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.encode_length_delimited_to_vec());
    }
}

/// A sample of one series.
#[derive(Clone, PartialEq, Message)]
pub struct Metric {
    /// All labels but the name.
    #[prost(message, repeated, tag = "1")]
    pub labels: Vec<LabelPair>,
    /// The value of an untyped metric.
    #[prost(message, optional, tag = "5")]
    pub untyped: Option<Untyped>,
    /// Milliseconds since the Unix epoch.
    #[prost(int64, optional, tag = "6")]
    pub timestamp: Option<i64>,
    /// A histogram.
    #[prost(message, optional, tag = "7")]
    pub histogram: Option<Histogram>,
}

/// A label.
#[derive(Clone, PartialEq, Message)]
pub struct LabelPair {
    /// The label name.
    #[prost(string, optional, tag = "1")]
    pub name: Option<String>,
    /// The label value.
    #[prost(string, optional, tag = "2")]
    pub value: Option<String>,
}

/// The value of an untyped metric.
#[derive(Clone, PartialEq, Message)]
pub struct Untyped {
    /// The sample value.
    #[prost(double, optional, tag = "1")]
    pub value: Option<f64>,
}

/// A native or classic histogram with float counts.
#[derive(Clone, PartialEq, Message)]
pub struct Histogram {
    #[prost(double, optional, tag = "2")]
    sum: Option<f64>,
    #[prost(message, repeated, tag = "3")]
    buckets: Vec<Bucket>,
    #[prost(double, optional, tag = "4")]
    count: Option<f64>,
    #[prost(sint32, optional, tag = "5")]
    schema: Option<i32>,
    #[prost(double, optional, tag = "6")]
    zero_threshold: Option<f64>,
    #[prost(double, optional, tag = "8")]
    zero_count: Option<f64>,
    #[prost(message, repeated, tag = "9")]
    negative_spans: Vec<BucketSpan>,
    #[prost(double, repeated, packed = "false", tag = "11")]
    negative_counts: Vec<f64>,
    #[prost(message, repeated, tag = "12")]
    positive_spans: Vec<BucketSpan>,
    #[prost(double, repeated, packed = "false", tag = "14")]
    positive_counts: Vec<f64>,
}

/// A classic bucket: the cumulative count of observations up to its bound.
#[derive(Clone, PartialEq, Message)]
struct Bucket {
    #[prost(double, optional, tag = "2")]
    bound: Option<f64>,
    #[prost(double, optional, tag = "4")]
    count: Option<f64>,
}

#[derive(Clone, PartialEq, Message)]
struct BucketSpan {
    #[prost(sint32, optional, tag = "1")]
    offset: Option<i32>,
    #[prost(uint32, optional, tag = "2")]
    length: Option<u32>,
}

impl Kind {
    /// Returns the metric type of a histogram: gauge histogram or counter histogram.
    pub fn of(histogram: &Sample) -> Self {
        match histogram.reset_hint {
            ResetHint::Gauge => Self::GaugeHistogram,
            _ => Self::Histogram,
        }
    }
}

impl From<&Sample> for Histogram {
    fn from(sample: &Sample) -> Self {
        let mut histogram = Self {
            sum: Some(sample.sum),
            count: Some(sample.count),
            ..Self::default()
        };
        if sample.schema == CUSTOM_BUCKETS_SCHEMA {
            // The exposition format can express custom bounds only as classic buckets.
            histogram.buckets = classic_buckets(sample);
            // The count stands for the `+Inf` bucket. Rounding can leave it below the other buckets, which fails a
            // scrape that converts them back.
            let total: f64 = sample.positive_buckets.iter().sum();
            if total > sample.count {
                histogram.count = Some(total);
            }
            return histogram;
        }
        histogram.schema = Some(sample.schema);
        // Scrapers recognise a float histogram by a positive count. They read one with a count of zero as an integer
        // histogram, which must not have float buckets, so drop its buckets.
        let sample = match sample.count > 0.0 {
            true => sample,
            false => &Sample {
                zero_threshold: sample.zero_threshold,
                ..Sample::default()
            },
        };
        histogram.zero_threshold = Some(sample.zero_threshold);
        histogram.zero_count = Some(sample.zero_count);
        histogram.negative_spans = spans(&sample.negative_spans);
        histogram.negative_counts.clone_from(&sample.negative_buckets);
        histogram.positive_spans = spans(&sample.positive_spans);
        histogram.positive_counts.clone_from(&sample.positive_buckets);
        if histogram.positive_spans.is_empty() && histogram.negative_spans.is_empty() {
            // Readers treat a histogram without spans as classic, so add an empty span.
            histogram.positive_spans = spans(&[Span { offset: 0, length: 0 }]);
        }
        histogram
    }
}

fn spans(spans: &[Span]) -> Vec<BucketSpan> {
    let span = |span: &Span| BucketSpan {
        offset: Some(span.offset),
        length: Some(span.length),
    };
    spans.iter().map(span).collect()
}

/// Converts custom buckets to cumulative classic buckets.
fn classic_buckets(sample: &Sample) -> Vec<Bucket> {
    let mut counts = vec![0.0; sample.custom_values.len()];
    let (mut index, mut filled) = (0i64, sample.positive_buckets.iter());
    for span in &sample.positive_spans {
        index += i64::from(span.offset);
        for _ in 0..span.length {
            let slot = usize::try_from(index).ok().and_then(|index| counts.get_mut(index));
            if let (Some(slot), Some(count)) = (slot, filled.next()) {
                *slot = *count;
            }
            index += 1;
        }
    }
    let mut below = 0.0;
    let bucket = |(bound, count): (&f64, f64)| {
        below += count;
        Bucket {
            bound: Some(*bound),
            count: Some(below),
        }
    };
    sample.custom_values.iter().zip(counts).map(bucket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_of_a_custom_bucket_histogram_is_at_least_the_sum_of_its_buckets() {
        let exposed = |count, buckets: &[f64]| {
            let length = buckets.len() as u32;
            let histogram = Histogram::from(&Sample {
                schema: CUSTOM_BUCKETS_SCHEMA,
                count,
                positive_spans: vec![Span { offset: 0, length }],
                positive_buckets: buckets.to_vec(),
                custom_values: vec![1.0, 2.0],
                ..Sample::default()
            });
            [histogram.buckets[1].count, histogram.count].map(Option::unwrap)
        };
        assert_eq!(exposed(0.3, &[0.1, 0.2]), [0.1 + 0.2; 2]);
        assert_eq!(exposed(0.3, &[0.1, 0.0, 0.2]), [0.1, 0.1 + 0.2]);
        assert_eq!(exposed(5.0, &[1.0, 2.0]), [3.0, 5.0]);
    }
}
