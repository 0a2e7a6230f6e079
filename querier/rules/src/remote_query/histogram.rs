//! Rebuilds native histograms from the JSON of the query API.

use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, ResetHint, Span};
use promql::value::{Point, VectorSample};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Deserialize)]
pub(super) struct Buckets {
    count: String,
    sum: String,
    /// The non-empty buckets in ascending order, each as `(boundary rule, lower bound, upper bound, count)`. The
    /// boundary rule says which bounds are inclusive.
    #[serde(default)]
    buckets: Vec<(u8, String, String, String)>,
}

/// The bucket layout that a Narthex querier adds to each histogram if the request has `histogram_layout=true`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Layout {
    schema: i32,
    zero_threshold: String,
    gauge: bool,
    custom_values: Vec<String>,
}

/// How well the layout of a histogram is known.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Certainty {
    /// The server reported the layout, or the sample is a float.
    Reported,
    /// The server did not report the histogram's layout, but the buckets fit only one.
    Evident,
    /// The buckets fit an exponential schema, but could also be custom buckets. The payload is the histogram read as
    /// custom buckets.
    OrCustom(Box<Histogram>),
    /// The histogram has custom buckets, and may have further bounds that the response omits because their buckets are
    /// empty.
    MissingBounds,
    /// The histogram has no buckets other than the zero bucket, so nothing reveals its layout.
    NoBuckets,
}

#[derive(Debug, Clone)]
pub(super) struct Decoded {
    pub(super) sample: VectorSample,
    pub(super) certainty: Certainty,
}

impl Decoded {
    pub(super) fn histogram(&self) -> Option<&Histogram> {
        match &self.sample.value {
            Point::Histogram(histogram) => Some(histogram),
            Point::Float(_) => None,
        }
    }
}

/// A bucket as `[lower bound, upper bound, count]`.
type Bucket = [f64; 3];

pub(super) fn rebuild(json: &Buckets, layout: Option<&Layout>) -> Option<(Histogram, Certainty)> {
    let parse = |(_, lower, upper, count): &(u8, String, String, String)| {
        Some([lower.parse().ok()?, upper.parse().ok()?, count.parse().ok()?])
    };
    let all: Vec<Bucket> = json.buckets.iter().map(parse).collect::<Option<_>>()?;
    let totals = Histogram {
        count: json.count.parse().ok()?,
        sum: json.sum.parse().ok()?,
        ..Histogram::default()
    };
    // Find the zero bucket. Boundary rule 3 (both bounds inclusive) applies only to it and to the first custom bucket,
    // which starts at -Inf.
    let is_zero = |index: &usize| json.buckets[*index].0 == 3 && all[*index][0].is_finite();
    let (mut buckets, mut zeroed) = (all.clone(), totals.clone());
    if let Some(index) = (0..all.len()).find(is_zero) {
        [_, zeroed.zero_threshold, zeroed.zero_count] = buckets.remove(index);
    }
    if let Some(layout) = layout {
        zeroed.zero_threshold = layout.zero_threshold.parse().ok()?;
        zeroed.reset_hint = if layout.gauge {
            ResetHint::Gauge
        } else {
            ResetHint::Unknown
        };
        let bounds = layout.custom_values.iter().map(|bound| bound.parse().ok());
        let histogram = match layout.schema {
            CUSTOM_BUCKETS_SCHEMA => custom(&all, bounds.collect::<Option<_>>()?, zeroed),
            schema @ -4..=8 => exponential(&buckets, schema, &zeroed)?,
            _ => return None,
        };
        return Some((histogram, Certainty::Reported));
    }
    if buckets.is_empty() {
        return Some((zeroed, Certainty::NoBuckets));
    }
    let mut bounds: Vec<f64> = all.iter().flat_map(|[lower, upper, _]| [*lower, *upper]).collect();
    bounds.dedup();
    let is_whole =
        bounds.len() == all.len() + 1 && bounds[0] == f64::NEG_INFINITY && bounds[all.len()] == f64::INFINITY;
    bounds.retain(|bound| bound.is_finite());
    let (custom, has_zero) = (custom(&all, bounds, totals), buckets.len() < all.len());
    let whole = (-4..=8).find_map(|schema| exponential(&buckets, schema, &zeroed));
    Some(match whole.or_else(|| cut_by_zero_bucket(&buckets, &zeroed)) {
        Some(histogram) if histogram.schema <= 0 && !has_zero => (histogram, Certainty::OrCustom(Box::new(custom))),
        Some(histogram) => (histogram, Certainty::Evident),
        None if is_whole => (custom, Certainty::Evident),
        None => (custom, Certainty::MissingBounds),
    })
}

/// Rebuilds a histogram whose empty zero bucket was omitted, but whose zero threshold truncates the innermost buckets.
/// The schema must be evident from the other buckets.
fn cut_by_zero_bucket(buckets: &[Bucket], histogram: &Histogram) -> Option<Histogram> {
    let inner = |[lower, upper, _]: &Bucket| lower.abs().min(upper.abs());
    let zero_threshold = buckets.iter().map(inner).min_by(f64::total_cmp)?;
    let has_whole_bucket = buckets.iter().any(|bucket| inner(bucket) > zero_threshold);
    let cut = Histogram {
        zero_threshold,
        ..histogram.clone()
    };
    let found = (-4..=8).find_map(|schema| exponential(buckets, schema, &cut));
    found.filter(|_| has_whole_bucket && histogram.zero_count == 0.0)
}

/// Builds an exponential histogram. Returns `None` unless all buckets fit `schema`.
fn exponential(buckets: &[Bucket], schema: i32, totals: &Histogram) -> Option<Histogram> {
    // Maps a bound to its bucket index in `schema`. An infinite bound belongs to an extra last bucket, which holds only
    // infinite observations.
    let position = |bound: f64| bound.log2().min(1024.0) * 2f64.powi(schema) + f64::from(bound.is_infinite());
    let index = |bound: f64| {
        Some(position(bound))
            .filter(|at| (at - at.round()).abs() < 1e-8)
            .map(|at| at.round() as i32)
    };
    let (mut positive, mut negative) = (BTreeMap::new(), BTreeMap::new());
    for &[lower, upper, count] in buckets {
        let (side, inner, outer) = match upper > 0.0 {
            true => (&mut positive, lower, index(upper)?),
            false => (&mut negative, -upper, index(-lower)?),
        };
        let is_cut = inner > 0.0 && inner == totals.zero_threshold && position(inner) > f64::from(outer - 1);
        if !is_cut && index(inner)? + 1 != outer {
            return None;
        }
        side.insert(outer, count);
    }
    let mut histogram = Histogram {
        schema,
        ..totals.clone()
    };
    (histogram.positive_spans, histogram.positive_buckets) = spans(positive);
    (histogram.negative_spans, histogram.negative_buckets) = spans(negative);
    Some(histogram)
}

fn custom(buckets: &[Bucket], bounds: Vec<f64>, mut histogram: Histogram) -> Histogram {
    let counts =
        (buckets.iter()).map(|[_, upper, count]| (bounds.partition_point(|bound| bound < upper) as i32, *count));
    (histogram.positive_spans, histogram.positive_buckets) = spans(counts.collect());
    (histogram.schema, histogram.custom_values) = (CUSTOM_BUCKETS_SCHEMA, bounds);
    histogram
}

fn spans(counts: BTreeMap<i32, f64>) -> (Vec<Span>, Vec<f64>) {
    let (mut spans, mut next) = (Vec::<Span>::new(), 0);
    for &index in counts.keys() {
        match spans.last_mut() {
            Some(span) if index == next => span.length += 1,
            _ => spans.push(Span {
                offset: index - next,
                length: 1,
            }),
        }
        next = index + 1;
    }
    (spans, counts.into_values().collect())
}
