//! A downsampled window or a raw sample, in the form from which results are estimated.

use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

/// A downsampled window or a raw sample.
pub(super) struct Point {
    /// The time span that the point covers, which ends at its stored timestamp.
    pub(super) span: TimeRange,
    /// The part of `span` from the first sample to the last. It is estimated where a series begins or ends.
    pub(super) sampled: TimeRange,
    /// The time at which the series had `value`, as far as the selector's function is concerned.
    pub(super) at: Timestamp,
    /// The resolution of the data that the point belongs to; 0 for raw data.
    pub(super) resolution: i64,
    pub(super) value: Value,
    /// The number of raw samples that the point stands for; 0 if it was not read.
    pub(super) count: f64,
    /// The range of evaluation times at which an instant selector returns this point, if no other point follows.
    pub(super) alive: TimeRange,
}

/// Returns the fraction of `span` that lies in `window`.
pub(super) fn share(span: TimeRange, window: TimeRange) -> f64 {
    let length = |span: TimeRange| (span.max.saturating_sub(span.min) as f64 + 1.0).max(0.0);
    length(span.intersect(window)) / length(span)
}

#[derive(Clone)]
pub(super) enum Value {
    Float(f64),
    Histogram(Arc<Histogram>),
}

impl Value {
    pub(super) fn is_stale(&self) -> bool {
        match self {
            Self::Float(value) => is_stale(*value),
            Self::Histogram(histogram) => is_stale(histogram.sum),
        }
    }

    pub(super) fn scaled(&self, factor: f64) -> Self {
        match self {
            _ if factor == 1.0 => self.clone(),
            Self::Float(value) => Self::Float(value * factor),
            Self::Histogram(histogram) => {
                let mut scaled = Histogram::clone(histogram);
                scaled.multiply(factor);
                Self::Histogram(Arc::new(scaled))
            }
        }
    }

    /// Interpolates between this value and `next`, at the fraction `share` of the distance. If a counter was reset in
    /// between, it is assumed to have restarted from zero right after this value.
    pub(super) fn towards(&self, next: &Self, share: f64, is_counter: bool) -> Option<Self> {
        match (self, next) {
            (Self::Float(from), Self::Float(to)) if is_counter && to < from => Some(next.scaled(share)),
            (Self::Float(from), Self::Float(to)) => Some(Self::Float(from + (to - from) * share)),
            (Self::Histogram(from), Self::Histogram(to)) => {
                let mut between = Histogram::clone(to);
                if is_counter && to.is_reset_since(from) {
                    between.multiply(share);
                    between.reset_hint = ResetHint::Unknown;
                } else {
                    between.subtract(from).ok()?;
                    between.multiply(share);
                    between.add(from).ok()?;
                    between.reset_hint = if is_counter { ResetHint::NotReset } else { to.reset_hint };
                }
                Some(Self::Histogram(Arc::new(between)))
            }
            _ => None,
        }
    }

    /// Whether this value follows `previous` without a counter reset or a change of type.
    pub(super) fn continues(&self, previous: &Self, is_counter: bool) -> bool {
        match (previous, self) {
            (Self::Float(from), Self::Float(to)) => !is_counter || to >= from,
            (Self::Histogram(from), Self::Histogram(to)) => !is_counter || !to.is_reset_since(from),
            _ => false,
        }
    }

    pub(super) fn push(self, at: Timestamp, out: &mut SampleBuffer) {
        match self {
            _ if self.is_stale() => {}
            Self::Float(value) => out.push_float(at, value),
            Self::Histogram(histogram) => out.histograms.push(HistogramSample {
                at,
                start: 0,
                histogram,
            }),
        }
    }
}
