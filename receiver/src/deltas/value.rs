//! The arithmetic of totals, for floats and native histograms.

use model::{
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, ResetHint},
    push::WriteBatch,
    sample::{FloatSample, HistogramSample, is_stale},
    time::Timestamp,
};
use std::sync::Arc;

/// Maximum number of buckets in the running total of an exponential histogram. A larger total is reduced in resolution.
const BUCKETS_MAX: usize = 16_384;

#[derive(Debug, Clone)]
pub(super) enum Value {
    Float(f64),
    Histogram(Arc<Histogram>),
}

/// A delta or a total.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) at: Timestamp,
    pub(super) start: Timestamp,
    pub(super) value: Value,
}

impl Value {
    /// This total plus `delta`; `None` if their types or custom bounds differ.
    #[inline]
    pub(super) fn plus(&self, delta: &Self) -> Option<Self> {
        match (self, delta) {
            (Self::Float(total), Self::Float(delta)) => Some(Self::Float(total + delta)),
            (Self::Histogram(total), Self::Histogram(delta)) => add(total, delta).map(Self::Histogram),
            _ => None,
        }
    }

    /// An empty total of the same type.
    pub(super) fn zero(&self) -> Self {
        match self {
            Self::Float(_) => Self::Float(0.0),
            Self::Histogram(histogram) => Self::Histogram(Arc::new(empty(histogram))),
        }
    }

    /// Returns whether two values are equal. Histograms are compared by count and sum only, because storage may change
    /// their bucket layout.
    pub(super) fn matches(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Float(one), Self::Float(other)) => one == other,
            (Self::Histogram(one), Self::Histogram(other)) => (one.count, one.sum) == (other.count, other.sum),
            _ => false,
        }
    }

    #[inline]
    pub(super) fn is_stale(&self) -> bool {
        match self {
            Self::Float(value) => is_stale(*value),
            Self::Histogram(histogram) => is_stale(histogram.sum),
        }
    }

    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Float(_) => 0,
            Self::Histogram(total) => size_of::<Histogram>() + 16 * buckets(total) + 8 * total.custom_values.len(),
        }
    }
}

fn buckets(histogram: &Histogram) -> usize {
    histogram.positive_buckets.len() + histogram.negative_buckets.len()
}

fn empty(like: &Histogram) -> Histogram {
    Histogram {
        integer: like.integer,
        schema: like.schema,
        zero_threshold: like.zero_threshold,
        custom_values: like.custom_values.clone(),
        ..Histogram::default()
    }
}

fn add(total: &Histogram, delta: &Histogram) -> Option<Arc<Histogram>> {
    if total.custom_values != delta.custom_values {
        return None;
    }
    let mut sum = total.clone();
    sum.add(delta).ok()?;
    sum.compact();
    while buckets(&sum) > BUCKETS_MAX && sum.schema != CUSTOM_BUCKETS_SCHEMA {
        let mut coarser = empty(&sum);
        coarser.schema -= 1;
        sum.add(&coarser).ok()?;
        sum.compact();
    }
    (sum.integer, sum.reset_hint) = (total.integer && delta.integer, ResetHint::Unknown);
    Some(Arc::new(sum))
}

impl Sample {
    /// The samples of series `index`: floats, then histograms.
    #[inline]
    pub(super) fn all_of(batch: &WriteBatch, index: usize) -> impl Iterator<Item = Self> {
        let [floats, histograms, _] = crate::decode::columns(batch, index);
        let floats = batch.floats[floats].iter().map(Self::from);
        floats.chain(batch.histograms[histograms].iter().map(Self::from))
    }

    #[inline]
    pub(super) fn append_to(&self, batch: &mut WriteBatch) {
        let (at, start) = (self.at, self.start);
        match &self.value {
            &Value::Float(value) => batch.floats.push(FloatSample { at, value, start }),
            Value::Histogram(histogram) => {
                let histogram = Arc::clone(histogram);
                batch.histograms.push(HistogramSample { at, start, histogram });
            }
        }
    }
}

impl From<&FloatSample> for Sample {
    #[inline]
    fn from(&FloatSample { at, value, start }: &FloatSample) -> Self {
        let value = Value::Float(value);
        Self { at, start, value }
    }
}

impl From<&HistogramSample> for Sample {
    fn from(sample: &HistogramSample) -> Self {
        let mut sample = sample.clone();
        sample.forget_reset();
        let (at, start, value) = (sample.at, sample.start, Value::Histogram(sample.histogram));
        Self { at, start, value }
    }
}
