//! Compensated summation of floats and histograms.
//!
//! `sum`, `avg` and their `_over_time` forms use Kahan-Neumaier summation to preserve small terms next to large ones.
//! [`kahan_add`] adds floats, and [`HistogramSum`] applies it to every field of a histogram.

use super::{
    Histogram, Span,
    arithmetic::{Combined, IncompatibleSchemas},
    buckets::{Indexed, bound},
    layout::{Sparse, between, coarser, merged, packed, regrouped, shared_bounds, shared_zero},
};

/// Adds `value` to `sum` and accumulates the rounding error in `error`. The compensated result is `sum + error`.
#[inline(always)]
pub fn kahan_add(value: f64, sum: &mut f64, error: &mut f64) {
    let total = *sum + value;
    // Knuth's TwoSum gives the same rounding error as Neumaier's comparison of magnitudes, in fewer steps.
    let taken = total - *sum;
    let lost = *error + ((*sum - (total - taken)) + (value - taken));
    *error = if total.is_infinite() { 0.0 } else { lost };
    *sum = total;
}

/// A running sum of histograms with a compensation term for each field.
#[derive(Debug, Clone)]
pub struct HistogramSum {
    /// The uncompensated sum.
    value: Histogram,
    /// The rounding error of each field of `value`, in the same layout; `None` before the first addition.
    errors: Option<Box<Errors>>,
}

#[derive(Debug, Clone, Default)]
struct Errors {
    zero_count: f64,
    count: f64,
    sum: f64,
    positive: Vec<f64>,
    negative: Vec<f64>,
}

/// A bucket count and its accumulated rounding error.
type Pair = (f64, f64);

impl HistogramSum {
    /// Starts a sum with `first`.
    pub fn new(first: Histogram) -> Self {
        Self {
            value: Histogram {
                integer: false,
                ..first
            },
            errors: None,
        }
    }

    /// Adds a histogram to the sum.
    pub fn add(&mut self, other: &Histogram) -> Result<Combined, IncompatibleSchemas> {
        let value = &mut self.value;
        if value.uses_custom_buckets() != other.uses_custom_buckets() {
            return Err(IncompatibleSchemas);
        }
        let errors = self.errors.get_or_insert_with(|| {
            let (positive, negative) = (value.positive_buckets.len(), value.negative_buckets.len());
            Box::new(Errors {
                positive: vec![0.0; positive],
                negative: vec![0.0; negative],
                ..Errors::default()
            })
        });
        let reset_collision = value.merge_hint(other.reset_hint);
        kahan_add(other.count, &mut value.count, &mut errors.count);
        kahan_add(other.sum, &mut value.sum, &mut errors.sum);
        let mut bounds_reconciled = false;
        if value.same_layout(other) {
            kahan_add(other.zero_count, &mut value.zero_count, &mut errors.zero_count);
            kahan_add_all(
                &other.positive_buckets,
                &mut value.positive_buckets,
                &mut errors.positive,
            );
            kahan_add_all(
                &other.negative_buckets,
                &mut value.negative_buckets,
                &mut errors.negative,
            );
        } else if value.uses_custom_buckets() {
            bounds_reconciled = value.custom_values != other.custom_values;
            add_custom(value, errors, other);
        } else {
            add_exponential(value, errors, other);
        }
        Ok(Combined {
            reset_collision,
            bounds_reconciled,
        })
    }

    /// Multiplies the sum.
    pub fn multiply(&mut self, factor: f64) {
        self.value.multiply(factor);
        self.for_each_error(|error| *error *= factor);
    }

    /// Divides the sum by a non-zero `divisor`.
    pub fn divide(&mut self, divisor: f64) {
        self.value.divide(divisor);
        self.for_each_error(|error| *error /= divisor);
    }

    /// Returns true if adding `other` cannot overflow. After `false`, the caller must try the addition to find out.
    pub fn has_room_for(&self, other: &Histogram) -> bool {
        self.value.is_small() && other.is_small()
    }

    /// Returns whether any field has overflowed to infinity.
    pub fn has_overflow(&self) -> bool {
        self.value.has_overflow()
    }

    /// Applies the compensation and returns the compacted sum.
    pub fn finish(mut self) -> Histogram {
        if let Some(errors) = &self.errors {
            self.value.zero_count += errors.zero_count;
            self.value.count += errors.count;
            self.value.sum += errors.sum;
            for (count, error) in self.value.positive_buckets.iter_mut().zip(&errors.positive) {
                *count += error;
            }
            for (count, error) in self.value.negative_buckets.iter_mut().zip(&errors.negative) {
                *count += error;
            }
        }
        self.value.compact();
        self.value
    }

    fn for_each_error(&mut self, mut change: impl FnMut(&mut f64)) {
        if let Some(errors) = &mut self.errors {
            change(&mut errors.zero_count);
            change(&mut errors.count);
            change(&mut errors.sum);
            errors.positive.iter_mut().for_each(&mut change);
            errors.negative.iter_mut().for_each(&mut change);
        }
    }
}

fn kahan_add_all(values: &[f64], sums: &mut [f64], errors: &mut [f64]) {
    for ((&value, sum), error) in values.iter().zip(sums).zip(errors) {
        kahan_add(value, sum, error);
    }
}

fn add_custom(value: &mut Histogram, errors: &mut Errors, other: &Histogram) {
    let bounds = shared_bounds(&value.custom_values, &other.custom_values);
    let mine = with_errors(&value.positive_spans, &value.positive_buckets, &errors.positive);
    let mine = regrouped(mine, between(&value.custom_values, &bounds), join);
    let theirs = Indexed::new(&other.positive_spans, &other.positive_buckets);
    let theirs = regrouped(theirs, between(&other.custom_values, &bounds), |a, b| a + b);
    (value.positive_spans, value.positive_buckets, errors.positive) = added(&mine, &theirs);
    value.custom_values = bounds;
}

fn add_exponential(value: &mut Histogram, errors: &mut Errors, other: &Histogram) {
    let zero = shared_zero(value, other);
    let (from, schema) = (value.schema, value.schema.min(other.schema));
    let mut zero_error = errors.zero_count;
    let mut mine = |spans: &[Span], counts: &[f64], errors: &[f64]| {
        let entries = with_errors(spans, counts, errors).filter(|&(index, (_, error))| {
            let outside = bound(index, from) > zero.threshold;
            if !outside {
                zero_error += error;
            }
            outside
        });
        regrouped(entries, coarser(from, schema), join)
    };
    let theirs = |spans: &[Span], counts: &[f64]| {
        let entries = Indexed::new(spans, counts).filter(|&(index, _)| bound(index, other.schema) > zero.threshold);
        regrouped(entries, coarser(other.schema, schema), |a, b| a + b)
    };
    let positive = mine(&value.positive_spans, &value.positive_buckets, &errors.positive);
    let negative = mine(&value.negative_spans, &value.negative_buckets, &errors.negative);
    (value.positive_spans, value.positive_buckets, errors.positive) =
        added(&positive, &theirs(&other.positive_spans, &other.positive_buckets));
    (value.negative_spans, value.negative_buckets, errors.negative) =
        added(&negative, &theirs(&other.negative_spans, &other.negative_buckets));
    (value.schema, value.zero_threshold, value.zero_count) = (schema, zero.threshold, zero.left);
    errors.zero_count = zero_error;
    kahan_add(zero.right, &mut value.zero_count, &mut errors.zero_count);
}

fn with_errors<'a>(
    spans: &'a [Span],
    counts: &'a [f64],
    errors: &'a [f64],
) -> impl Iterator<Item = (i64, Pair)> + use<'a> {
    Indexed::new(spans, counts)
        .zip(errors)
        .map(|((index, count), &error)| (index, (count, error)))
}

/// Merges two adjacent buckets and their rounding errors.
fn join(left: Pair, right: Pair) -> Pair {
    let (mut sum, mut error) = left;
    kahan_add(right.0, &mut sum, &mut error);
    (sum, error + right.1)
}

fn added(mine: &[(i64, Pair)], theirs: &[(i64, f64)]) -> (Vec<Span>, Vec<f64>, Vec<f64>) {
    let sums: Sparse<Pair> = merged(mine, theirs, |mine, theirs| {
        let (mut sum, mut error) = mine.unwrap_or_default();
        kahan_add(theirs.unwrap_or(0.0), &mut sum, &mut error);
        (sum, error)
    });
    let errors = sums.iter().map(|&(_, (_, error))| error).collect();
    let (spans, counts) = packed(sums.into_iter().map(|(index, (sum, _))| (index, sum)));
    (spans, counts, errors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::histogram::CUSTOM_BUCKETS_SCHEMA;

    fn sample(schema: i32, sum: f64, counts: &[f64]) -> Histogram {
        Histogram {
            schema,
            sum,
            count: 1.0,
            positive_spans: vec![Span {
                offset: 0,
                length: counts.len() as u32,
            }],
            positive_buckets: counts.to_vec(),
            ..Histogram::default()
        }
    }

    #[test]
    fn kahan_add_preserves_small_terms() {
        let check = |values: &[f64], expected: f64| {
            let (mut sum, mut error) = (0.0, 0.0);
            values.iter().for_each(|&value| kahan_add(value, &mut sum, &mut error));
            assert!(
                sum + error == expected || (sum + error).is_nan() && expected.is_nan(),
                "{values:?}: {sum} {error}"
            );
        };
        check(&[1.0, 1e100, 1.0, -1e100], 2.0);
        check(&[1e100, 1.0, -1e100, 1.0], 2.0);
        check(&[f64::MAX, f64::MAX], f64::INFINITY);
        check(&[f64::INFINITY, 1.0, f64::NEG_INFINITY], f64::NAN);
        check(&[0.1; 10], 1.0);
    }

    proptest::proptest! {
        #[test]
        fn rounding_error_matches_neumaier_formula(sum: f64, value: f64) {
            let (mut total, mut error) = (sum, 0.0);
            kahan_add(value, &mut total, &mut error);
            let [less, greater] = if sum.abs() < value.abs() { [sum, value] } else { [value, sum] };
            let lost = if total.is_infinite() { 0.0 } else { (greater - total) + less };
            proptest::prop_assert!(error == lost || error.is_nan() && lost.is_nan(), "{error} {lost}");
        }
    }

    #[test]
    fn compensated_sum_preserves_small_terms_in_every_histogram_field() {
        let mut sum = HistogramSum::new(sample(0, 1.0, &[1.0, 1e100]));
        sum.add(&sample(0, 1e100, &[1e100, 3.0])).unwrap();
        sum.add(&sample(1, 1.0, &[1.0, 0.0, -1e100])).unwrap();
        sum.add(&sample(0, -1e100, &[-1e100])).unwrap();
        let total = sum.finish();
        assert_eq!((total.sum, total.count), (2.0, 4.0));
        assert_eq!(total.positive_buckets, [2.0, 3.0]);
    }

    #[test]
    fn compensated_sum_reconciles_differing_zero_thresholds_and_custom_bounds() {
        let zero = Histogram {
            zero_threshold: 1.5,
            zero_count: 1e100,
            ..Histogram::default()
        };
        let mut sum = HistogramSum::new(sample(0, 0.0, &[1.0, 2.0, 4.0]));
        sum.add(&zero).unwrap();
        sum.add(&Histogram {
            zero_count: -1e100,
            ..zero.clone()
        })
        .unwrap();
        let total = sum.finish();
        assert_eq!((total.zero_threshold, total.zero_count), (2.0, 3.0));
        assert_eq!(total.positive_buckets, [4.0]);

        let custom = |bounds: &[f64]| Histogram {
            custom_values: bounds.to_vec(),
            ..sample(CUSTOM_BUCKETS_SCHEMA, 1.0, &[1.0, 2.0, 4.0])
        };
        let mut sum = HistogramSum::new(custom(&[5.0, 10.0]));
        assert!(sum.add(&custom(&[1.0, 5.0])).unwrap().bounds_reconciled);
        assert_eq!(sum.add(&zero), Err(IncompatibleSchemas));
        let total = sum.finish();
        assert_eq!(
            (total.custom_values, total.positive_buckets),
            (vec![5.0], vec![4.0, 10.0])
        );
    }
}
