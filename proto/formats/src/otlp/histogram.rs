//! Converts histogram data points to native histograms.

use super::point::{Buckets, Point};
use model::{
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span},
    sample::STALE_NAN,
};

const SCALE_MIN: i32 = -4;
const SCALE_MAX: i32 = 8;

/// Converts an exponential histogram to a native one. A scale above 8 is reduced by merging buckets.
pub(super) fn exponential(point: &Point) -> Result<Histogram, String> {
    if point.scale < SCALE_MIN {
        return Err(format!("scale {} is below the minimum of {SCALE_MIN}", point.scale));
    }
    if !(0.0..f64::INFINITY).contains(&point.zero_threshold) {
        return Err(format!(
            "the zero threshold {} is negative or not finite",
            point.zero_threshold
        ));
    }
    let schema = point.scale.min(SCALE_MAX);
    let shift = (point.scale - schema).min(63);
    let (positive_spans, positive_buckets) = side(&point.positive, shift)?;
    let (negative_spans, negative_buckets) = side(&point.negative, shift)?;
    let histogram = Histogram {
        schema,
        zero_threshold: point.zero_threshold,
        zero_count: point.zero_count as f64,
        positive_spans,
        positive_buckets,
        negative_spans,
        negative_buckets,
        ..Histogram::default()
    };
    finish(histogram, point)
}

fn side(buckets: &Buckets, shift: i32) -> Result<(Vec<Span>, Vec<f64>), String> {
    let Some(last) = buckets.counts.len().checked_sub(1) else {
        return Ok(Default::default());
    };
    // OTLP numbers a bucket by its lower bound, Prometheus by its upper bound.
    let index = |position: usize| ((i64::from(buckets.offset) + position as i64) >> shift) + 1;
    let mut counts = vec![0.0; (index(last) - index(0)) as usize + 1];
    for (position, count) in buckets.counts.iter().enumerate() {
        counts[(index(position) - index(0)) as usize] += *count as f64;
    }
    let offset = i32::try_from(index(0)).map_err(|_| "the bucket offset is out of range")?;
    let length = counts.len() as u32;
    Ok((vec![Span { offset, length }], counts))
}

/// An explicit-bucket histogram as a native one with custom buckets.
pub(super) fn custom(point: &Point) -> Result<Histogram, String> {
    let length = point.bucket_counts.len() as u32;
    let mut histogram = Histogram {
        schema: CUSTOM_BUCKETS_SCHEMA,
        positive_spans: vec![Span { offset: 0, length }],
        positive_buckets: point.bucket_counts.iter().map(|count| *count as f64).collect(),
        custom_values: point.bounds.clone(),
        ..Histogram::default()
    };
    if length == 0 {
        // The data point has no buckets, only a count and a sum, so put all its observations into one unbounded bucket.
        histogram.custom_values.clear();
        histogram.positive_spans[0].length = 1;
        histogram.positive_buckets.push(point.count as f64);
    }
    finish(histogram, point)
}

fn finish(mut histogram: Histogram, point: &Point) -> Result<Histogram, String> {
    if point.is_stale {
        return Ok(Histogram {
            integer: true,
            sum: STALE_NAN,
            ..Histogram::default()
        });
    }
    histogram.integer = true;
    histogram.count = point.count as f64;
    histogram.sum = point.value.unwrap_or(0.0);
    histogram.validate().map_err(|fault| fault.to_string())?;
    histogram.compact();
    Ok(histogram)
}
