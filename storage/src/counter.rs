//! Arithmetic on the values of float and histogram counters, for joining those of HA replicas.

use model::{
    histogram::{Histogram, ResetHint},
    time::Timestamp,
};
use std::sync::Arc;

/// How many times steeper than any step within an HA replica a step between two replicas may be, and still count as an
/// increase. Used where no replica has samples on both sides of the step.
pub(crate) const BURST_FACTOR: f64 = 10.0;

/// Returns whether a step of this `slope` between the counters of two HA replicas is a difference in counter base, not
/// an increase. `steepest` is the highest slope within a replica. Flat counters give nothing to compare with, so their
/// step is an increase.
pub fn is_change_of_base(slope: f64, steepest: f64) -> bool {
    steepest > 0.0 && slope > BURST_FACTOR * steepest
}

/// Returns whether a step of this `slope` between the counters of two HA replicas is at most twice as steep as the
/// `steepest` within a replica. Any other step may be an increase, a reset or a difference in base.
pub fn is_usual_step(slope: f64, steepest: f64) -> bool {
    (0.0..=2.0 * steepest).contains(&slope)
}

/// A counter's value.
pub(crate) trait Value: Clone {
    fn size(&self) -> f64;
    fn is_reset_since(&self, earlier: &Self) -> bool;
    /// `self + plus - minus`; `None` if they cannot be combined.
    fn shifted(&self, plus: &Self, minus: Option<&Self>) -> Option<Self>;
    /// Interpolates linearly from `self` to `other` by the fraction `share`. The counts of an integer histogram stay
    /// integers.
    fn towards(&self, other: &Self, share: f64) -> Self;
}

impl Value for f64 {
    fn size(&self) -> f64 {
        *self
    }

    fn is_reset_since(&self, earlier: &Self) -> bool {
        self < earlier
    }

    fn shifted(&self, plus: &Self, minus: Option<&Self>) -> Option<Self> {
        Some(self + (plus - minus.unwrap_or(&0.0)))
    }

    fn towards(&self, other: &Self, share: f64) -> Self {
        self + (other - self) * share
    }
}

impl Value for Arc<Histogram> {
    fn size(&self) -> f64 {
        self.count
    }

    fn is_reset_since(&self, earlier: &Self) -> bool {
        // Ignore the reset hint, which refers to the previous sample of the same replica.
        let mut plain = Histogram::clone(self);
        plain.reset_hint = ResetHint::Unknown;
        Histogram::is_reset_since(&plain, earlier)
    }

    fn shifted(&self, plus: &Self, minus: Option<&Self>) -> Option<Self> {
        let mut sum = Histogram::clone(self);
        sum.add(plus).ok()?;
        minus.map(|minus| sum.subtract(minus)).transpose().ok()?;
        sum.compact();
        (sum.integer, sum.reset_hint) = (self.integer && plus.integer, ResetHint::Unknown);
        let is_negative = sum
            .positive_buckets
            .iter()
            .chain(&sum.negative_buckets)
            .any(|count| *count < 0.0);
        (!is_negative && sum.zero_count >= 0.0).then(|| Arc::new(sum))
    }

    fn towards(&self, other: &Self, share: f64) -> Self {
        let (mut between, mut step) = (Histogram::clone(self), Histogram::clone(other));
        if step.subtract(self).is_err() {
            return Arc::clone(self);
        }
        step.multiply(share);
        if self.integer {
            let counts = step.positive_buckets.iter_mut().chain(&mut step.negative_buckets);
            let truncate = |count: &mut f64| {
                *count = count.trunc();
                *count
            };
            step.count = counts.chain([&mut step.zero_count]).map(truncate).sum();
        }
        if between.add(&step).is_err() {
            return Arc::clone(self);
        }
        (between.integer, between.reset_hint) = (self.integer, ResetHint::Unknown);
        Arc::new(between)
    }
}

pub(crate) type Point<V> = (Timestamp, V);
