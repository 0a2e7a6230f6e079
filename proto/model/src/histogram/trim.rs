//! Removes the observations above or below a value from a native histogram: the `</` and `>/` operators.
//!
//! The bucket that contains the value is split by the same interpolation as for quantiles. If anything is removed, the
//! count and sum are re-estimated from the remaining buckets.

use super::{Histogram, buckets::Bucket};

/// Which observations trimming keeps: those below or those above the cut value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Keep the observations below the cut value.
    Below,
    /// Keep the observations above the cut value.
    Above,
}

/// How observations are assumed to be distributed within a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Distribution {
    Linear,
    Positive,
    Negative,
}

/// The part of a bucket that remains after trimming: its count, and a representative value for estimating the sum.
type Remainder = (f64, f64);

impl Histogram {
    /// Returns a copy with only the observations on the `keep` side of `cut`.
    pub fn trimmed(&self, cut: f64, keep: Keep) -> Histogram {
        let mut result = self.clone();
        let positive = if self.uses_custom_buckets() {
            Distribution::Linear
        } else {
            Distribution::Positive
        };
        let (mut count, mut sum) = (0.0, 0.0);
        let mut changed = false;
        let mut accumulate = |kept: &mut f64, (rest, middle): Remainder| {
            count += rest;
            sum += middle * rest;
            changed |= *kept != rest;
            *kept = rest;
        };
        for (kept, bucket) in result.positive_buckets.iter_mut().zip(self.positive()) {
            if bucket.count != 0.0 {
                accumulate(kept, trim_bucket(&bucket, cut, keep, positive));
            }
        }
        for (kept, bucket) in result.negative_buckets.iter_mut().zip(self.negative()) {
            if bucket.count != 0.0 {
                accumulate(kept, trim_bucket(&bucket, cut, keep, Distribution::Negative));
            }
        }
        if let Some(mut bucket) = self.zero() {
            match (self.negative_buckets.is_empty(), self.positive_buckets.is_empty()) {
                (true, false) => bucket.lower = 0.0,
                (false, true) => bucket.upper = 0.0,
                (true, true) | (false, false) => {}
            }
            accumulate(
                &mut result.zero_count,
                trim_bucket(&bucket, cut, keep, Distribution::Linear),
            );
        }
        if !changed {
            return result;
        }
        (result.count, result.sum, result.integer) = (count, sum, false);
        result.compact();
        result
    }
}

fn trim_bucket(bucket: &Bucket, cut: f64, keep: Keep, distribution: Distribution) -> Remainder {
    let (whole, none) = match keep {
        Keep::Below => (bucket.upper <= cut, bucket.lower >= cut || cut.is_nan()),
        Keep::Above => (bucket.lower >= cut, bucket.upper <= cut || cut.is_nan()),
    };
    if whole {
        return (bucket.count, middle(bucket.lower, bucket.upper, distribution));
    }
    if none {
        return (0.0, 0.0);
    }
    if bucket.lower == f64::NEG_INFINITY {
        return trim_lowest_bucket(bucket, cut, keep);
    }
    if bucket.upper == f64::INFINITY {
        // The bucket has no upper bound, so all its observations are treated as lying above the cut.
        return match keep {
            Keep::Below => (0.0, 0.0),
            Keep::Above => (bucket.count, cut),
        };
    }
    let below = bucket.count * share_below(bucket, cut, distribution);
    match keep {
        Keep::Below => (below, middle(bucket.lower, cut, distribution)),
        Keep::Above => (bucket.count - below, middle(cut, bucket.upper, distribution)),
    }
}

/// Trims the lowest custom bucket. It has no lower bound, so it is assumed to start at zero if its upper bound is
/// positive.
fn trim_lowest_bucket(bucket: &Bucket, cut: f64, keep: Keep) -> Remainder {
    let begins_at_zero = bucket.upper > 0.0 && bucket.upper.is_finite();
    match keep {
        Keep::Below if begins_at_zero && cut > 0.0 => (bucket.count * cut / bucket.upper, cut / 2.0),
        Keep::Below if bucket.upper <= 0.0 => (bucket.count, cut),
        Keep::Above if begins_at_zero && cut >= 0.0 => {
            (bucket.count * (1.0 - cut / bucket.upper), (cut + bucket.upper) / 2.0)
        }
        Keep::Below | Keep::Above => (0.0, 0.0),
    }
}

/// Returns the fraction of observations below `cut`, which lies inside the finite bucket.
fn share_below(bucket: &Bucket, cut: f64, distribution: Distribution) -> f64 {
    let logs = || (bucket.lower.abs().log2(), bucket.upper.abs().log2(), cut.abs().log2());
    match distribution {
        Distribution::Linear => (cut - bucket.lower) / (bucket.upper - bucket.lower),
        Distribution::Positive => {
            let (lower, upper, cut) = logs();
            (cut - lower) / (upper - lower)
        }
        Distribution::Negative => {
            let (lower, upper, cut) = logs();
            1.0 - (cut - upper) / (lower - upper)
        }
    }
}

/// Returns the representative value of the observations between two bounds.
fn middle(lower: f64, upper: f64, distribution: Distribution) -> f64 {
    match (lower.is_infinite(), upper.is_infinite()) {
        (true, true) => 0.0,
        (true, false) if upper > 0.0 => upper / 2.0,
        (true, false) => upper,
        (false, true) => lower,
        (false, false) => match distribution {
            Distribution::Linear => (lower + upper) / 2.0,
            Distribution::Positive => (lower * upper).abs().sqrt(),
            Distribution::Negative => -(lower * upper).abs().sqrt(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::histogram::{CUSTOM_BUCKETS_SCHEMA, Span};

    const INF: f64 = f64::INFINITY;

    fn custom(bounds: &[f64], counts: &[f64], sum: f64) -> Histogram {
        Histogram {
            schema: CUSTOM_BUCKETS_SCHEMA,
            count: counts.iter().sum(),
            sum,
            custom_values: bounds.to_vec(),
            positive_spans: vec![Span {
                offset: 0,
                length: counts.len() as u32,
            }],
            positive_buckets: counts.to_vec(),
            ..Histogram::default()
        }
    }

    fn check(histogram: &Histogram, keep: Keep, cut: f64, count: f64, sum: f64) {
        let rest = histogram.trimmed(cut, keep);
        let close = |a: f64, b: f64| (a - b).abs() < 1e-9;
        assert!(
            close(rest.count, count) && close(rest.sum, sum),
            "{keep:?} {cut}: count {} sum {}",
            rest.count,
            rest.sum
        );
    }

    #[test]
    fn trimming_interpolates_linearly_within_custom_buckets() {
        use Keep::{Above, Below};
        let histogram = custom(&[5.0, 10.0, 15.0, 20.0], &[1.0, 6.0, 4.0, 3.0, 1.0], 172.5);
        check(&histogram, Below, 15.0, 11.0, 97.5);
        check(&histogram, Above, 15.0, 4.0, 72.5);
        check(&histogram, Below, 13.0, 9.4, 75.1);
        check(&histogram, Above, 13.0, 5.6, 94.9);
        check(&histogram, Below, 50.0, 14.0, 150.0);
        check(&histogram, Below, INF, 15.0, 172.5);
        check(&histogram, Above, -INF, 15.0, 172.5);
        check(&histogram, Above, 0.0, 15.0, 172.5);
        check(&histogram, Below, 0.0, 0.0, 0.0);
        check(&histogram, Above, INF, 0.0, 0.0);
        check(&histogram, Below, f64::NAN, 0.0, 0.0);
    }

    #[test]
    fn trimming_splits_an_unbounded_bucket_only_if_it_is_assumed_to_start_at_zero() {
        use Keep::{Above, Below};
        let at_zero = custom(&[0.0], &[1.0, 100.0], 33.0);
        check(&at_zero, Below, 10.0, 1.0, 0.0);
        check(&at_zero, Below, -10.0, 1.0, -10.0);
        check(&at_zero, Above, -10.0, 100.0, 0.0);
        check(&at_zero, Above, 10.0, 100.0, 1000.0);
        let above_zero = custom(&[5.0], &[1.0, 100.0], 33.0);
        check(&above_zero, Below, 2.0, 0.4, 0.4);
        check(&above_zero, Above, 2.0, 100.6, 502.1);
        check(&above_zero, Above, -10.0, 100.0, 500.0);
        check(&above_zero, Above, 0.0, 101.0, 33.0);
        let one = custom(&[], &[100.0], 100.0);
        check(&one, Below, 10.0, 0.0, 0.0);
        check(&one, Above, 10.0, 0.0, 0.0);
        check(&one, Below, INF, 100.0, 100.0);
    }

    #[test]
    fn trimming_interpolates_logarithmically_within_exponential_buckets() {
        use Keep::{Above, Below};
        let histogram = Histogram {
            sum: -6.75,
            count: 16.0,
            zero_threshold: 0.01,
            zero_count: 5.0,
            positive_spans: vec![Span { offset: 0, length: 2 }],
            positive_buckets: vec![2.0, 3.0],
            negative_spans: vec![Span { offset: 0, length: 3 }],
            negative_buckets: vec![1.0, 2.0, 3.0],
            ..Histogram::default()
        };
        check(&histogram, Below, -0.005, 7.25, -12.03019028017131);
        check(&histogram, Above, 0.0, 7.5, 5.669354249492381);
        check(&histogram, Above, 2f64.sqrt(), 1.5, 1.5 * (2.0 * 2f64.sqrt()).sqrt());
        let zero = Histogram {
            count: 5.0,
            zero_count: 5.0,
            zero_threshold: 0.1,
            ..Histogram::default()
        };
        check(&zero, Above, 0.05, 1.25, 0.09375);
        check(&zero, Below, 0.05, 3.75, -0.09375);
        check(&zero, Above, 0.1, 0.0, 0.0);
    }
}
