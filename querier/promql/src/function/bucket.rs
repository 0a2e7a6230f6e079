//! Quantiles and fractions of classic histograms, whose cumulative buckets are separate series with the upper bound in
//! the `le` label.

/// A cumulative bucket.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Bucket {
    /// Upper bound.
    pub(crate) upper: f64,
    /// Number of observations up to the bound.
    pub(crate) count: f64,
}

/// Counts of adjacent buckets whose relative difference is below this tolerance are treated as equal. Such a difference
/// is a rounding error, not a decrease.
const TOLERANCE: f64 = 1e-12;

/// A summary of the corrections that made bucket counts monotonic.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Correction {
    /// The lowest upper bound among the buckets whose count was raised to make the histogram monotonic.
    pub(crate) lowest: f64,
    /// The highest upper bound among the buckets whose count was raised to make the histogram monotonic.
    pub(crate) highest: f64,
    /// The largest amount by which a bucket's count was raised.
    pub(crate) difference: f64,
}

/// Returns the φ-quantile and any correction needed to make the counts monotonic. Sorts and merges `buckets` in place.
pub(crate) fn quantile(phi: f64, buckets: &mut Vec<Bucket>) -> (f64, Option<Correction>) {
    if phi.is_nan() {
        return (f64::NAN, None);
    }
    if phi < 0.0 {
        return (f64::NEG_INFINITY, None);
    }
    if phi > 1.0 {
        return (f64::INFINITY, None);
    }
    if !sort_and_merge(buckets) {
        return (f64::NAN, None);
    }
    let correction = make_monotonic(buckets);
    let last = buckets.len() - 1;
    let observations = buckets[last].count;
    if buckets.len() < 2 || observations == 0.0 {
        return (f64::NAN, None);
    }
    let rank = phi * observations;
    // A comparison with NaN is false, so a NaN count or rank is treated as not reaching the rank.
    let reaches = |bucket: &Bucket| bucket.count >= rank;
    let index = buckets[..last].partition_point(|bucket| !reaches(bucket));
    if index == last {
        return (buckets[last - 1].upper, correction);
    }
    let Bucket { upper, count } = buckets[index];
    if index == 0 && upper <= 0.0 {
        return (upper, correction);
    }
    let below = if index > 0 {
        buckets[index - 1]
    } else {
        Bucket { upper: 0.0, count: 0.0 }
    };
    let share = (rank - below.count) / (count - below.count);
    (below.upper + (upper - below.upper) * share, correction)
}

/// Returns the fraction of observations between `lower` and `upper`.
pub(crate) fn fraction(lower: f64, upper: f64, buckets: &mut Vec<Bucket>) -> f64 {
    if !sort_and_merge(buckets) {
        return f64::NAN;
    }
    let observations = buckets[buckets.len() - 1].count;
    if observations == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    if lower >= upper {
        return 0.0;
    }
    let mut rank = 0.0;
    // If the first bucket's upper bound is positive, its lower bound is assumed to be zero.
    let mut bucket_start = if buckets[0].upper > 0.0 { 0.0 } else { f64::NEG_INFINITY };
    let (mut lower_rank, mut upper_rank) = (None, None);
    for bucket in buckets.iter() {
        for (bound, found) in [(lower, &mut lower_rank), (upper, &mut upper_rank)] {
            if found.is_none() && bucket_start >= bound {
                *found = Some(rank);
            } else if found.is_none() && bucket.upper > bound {
                // An unbounded bucket cannot be interpolated. None of the observations of the `+Inf` bucket count as
                // below the bound, and all of those of a bucket starting at `-Inf` do.
                let share = if bucket_start.is_infinite() {
                    1.0
                } else {
                    (bound - bucket_start) / (bucket.upper - bucket_start)
                };
                *found = Some(rank + (bucket.count - rank) * share);
            }
        }
        if lower_rank.is_some() && upper_rank.is_some() {
            break;
        }
        (rank, bucket_start) = (bucket.count, bucket.upper);
    }
    // Clamp the rank to the total. Unlike `f64::min`, this preserves NaN.
    let clamp = |rank: Option<f64>| {
        rank.map_or(
            observations,
            |rank| if rank > observations { observations } else { rank },
        )
    };
    (clamp(upper_rank) - clamp(lower_rank)) / observations
}

/// Sorts buckets and merges those with equal bounds. Returns `false` if there is no `+Inf` bucket, which makes the
/// histogram invalid.
fn sort_and_merge(buckets: &mut Vec<Bucket>) -> bool {
    if !buckets.is_sorted_by(|a, b| a.upper < b.upper) {
        buckets.sort_by(|a, b| a.upper.total_cmp(&b.upper));
        buckets.dedup_by(|bucket, kept| {
            let same = bucket.upper == kept.upper;
            if same {
                kept.count += bucket.count;
            }
            same
        });
    }
    buckets.last().is_some_and(|bucket| bucket.upper == f64::INFINITY)
}

/// Raises each count that is below the previous bucket's. Corrections within the tolerance are not reported.
fn make_monotonic(buckets: &mut [Bucket]) -> Option<Correction> {
    let mut correction: Option<Correction> = None;
    let mut before = buckets[0].count;
    for bucket in &mut buckets[1..] {
        let count = bucket.count;
        // Fast path for a clear increase, which avoids a division.
        if count - before > 2.0 * TOLERANCE * (count.abs() + before.abs()).max(f64::MIN_POSITIVE) {
            before = count;
            continue;
        }
        if count == before {
            continue;
        }
        if nearly_equal(before, count) {
            bucket.count = before;
            continue;
        }
        if count < before {
            let known = correction.get_or_insert(Correction {
                lowest: bucket.upper,
                highest: bucket.upper,
                difference: 0.0,
            });
            known.lowest = known.lowest.min(bucket.upper);
            known.highest = known.highest.max(bucket.upper);
            known.difference = known.difference.max(before - count);
            bucket.count = before;
            continue;
        }
        before = count;
    }
    correction
}

fn nearly_equal(a: f64, b: f64) -> bool {
    let sum = a.abs() + b.abs();
    let difference = (a - b).abs();
    if a == 0.0 || b == 0.0 || sum < f64::MIN_POSITIVE {
        return difference < TOLERANCE * f64::MIN_POSITIVE;
    }
    difference / sum.min(f64::MAX) < TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets(pairs: &[(f64, f64)]) -> Vec<Bucket> {
        pairs.iter().map(|&(upper, count)| Bucket { upper, count }).collect()
    }

    const INF: f64 = f64::INFINITY;

    #[test]
    fn quantile_interpolates_and_corrects_non_monotonic_buckets() {
        let check = |phi: f64, pairs: &[(f64, f64)], expected: f64, is_corrected: bool| {
            let (value, correction) = quantile(phi, &mut buckets(pairs));
            let close = (value - expected).abs() < 1e-9 || value == expected || (value.is_nan() && expected.is_nan());
            assert!(close, "{phi} of {pairs:?}: {value}");
            assert_eq!(correction.is_some(), is_corrected);
        };
        let positive = [(0.1, 50.0), (0.2, 70.0), (1.0, 110.0), (INF, 120.0)];
        for (phi, expected) in [
            (0.0, 0.0),
            (0.2, 0.048),
            (0.5, 0.15),
            (1.0, 1.0),
            (1.1, INF),
            (-1.0, -INF),
        ] {
            check(phi, &positive, expected, false);
        }
        let negative = [(-0.2, 10.0), (-0.1, 20.0), (0.3, 20.0), (INF, 30.0)];
        for (phi, expected) in [(0.0, -0.2), (0.2, -0.2), (0.5, -0.15), (1.0, 0.3)] {
            check(phi, &negative, expected, false);
        }
        check(f64::NAN, &positive, f64::NAN, false);
        check(0.5, &positive[..3], f64::NAN, false);
        check(0.5, &[(INF, 3.0)], f64::NAN, false);
        check(0.5, &[(1.0, 0.0), (INF, 0.0)], f64::NAN, false);
        // Duplicate and unsorted bounds.
        check(0.375, &[(INF, 4.0), (0.2, 1.0), (0.1, 1.0), (0.2, 1.0)], 0.15, false);
        let falling = [
            (0.1, 2.0),
            (1.0, 1.0),
            (10.0, 5.0),
            (100.0, 4.0),
            (1000.0, 9.0),
            (INF, 8.0),
        ];
        for (phi, expected) in [(0.01, 0.0045), (0.5, 8.5), (0.99, 979.75)] {
            check(phi, &falling, expected, true);
        }
        let correction = quantile(0.5, &mut buckets(&falling)).1;
        assert_eq!(
            correction,
            Some(Correction {
                lowest: 1.0,
                highest: INF,
                difference: 1.0
            })
        );
        let rounded = [(0.1, 1.0), (1.0, 1.0 - 1e-15), (INF, 2.0)];
        check(0.5, &rounded, 0.1, false);
    }

    #[test]
    fn fraction_interpolates_within_buckets() {
        let check = |lower: f64, upper: f64, pairs: &[(f64, f64)], expected: f64| {
            let value = fraction(lower, upper, &mut buckets(pairs));
            let close = (value - expected).abs() < 1e-12 || (value.is_nan() && expected.is_nan());
            assert!(close, "{lower} to {upper} of {pairs:?}: {value}");
        };
        let positive = [(1.0, 1.0), (2.0, 3.0), (3.0, 6.0), (INF, 100.0)];
        check(0.0, 1.5, &positive, 0.02);
        check(0.5, 2.0, &positive, 0.025);
        check(4.0, 5.0, &positive, 0.0);
        check(2.0, 5.0, &positive, 0.03);
        check(400.0, INF, &positive, 0.94);
        check(-INF, INF, &positive, 1.0);
        check(3.0, 2.0, &positive, 0.0);
        check(f64::NAN, 2.0, &positive, f64::NAN);
        let negative = [(-3.0, 10.0), (-2.0, 12.0), (-1.0, 15.0), (INF, 100.0)];
        check(-4.0, -2.0, &negative, 0.02);
        check(-INF, -1.5, &negative, 0.135);
        check(-10.0, -5.0, &negative, 0.0);
        check(0.0, 1.0, &[(INF, 100.0)], 0.0);
    }
}
