//! Iterators over the buckets of a native histogram, with their bounds.
//!
//! Quantiles, the HTTP API and text formatting use them. They never panic: if the spans describe more buckets than
//! there are counts, iteration stops after the last count.

use super::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span};
use std::sync::OnceLock;

/// The finest exponential schema.
pub const SCHEMA_MAX: i32 = 8;

/// The coarsest exponential schema.
pub const SCHEMA_MIN: i32 = -4;

/// A bucket with its bounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bucket {
    /// Lower bound.
    pub lower: f64,
    /// Upper bound.
    pub upper: f64,
    /// Whether `lower` is inclusive.
    pub lower_inclusive: bool,
    /// Whether `upper` is inclusive.
    pub upper_inclusive: bool,
    /// Number of observations in the bucket.
    pub count: f64,
    /// The bucket index in the schema; 0 for the zero bucket.
    pub index: i64,
}

/// A double-ended iterator over the indexes and counts of a histogram's positive or negative buckets.
#[derive(Debug, Clone)]
pub struct Indexed<'a> {
    spans: &'a [Span],
    counts: &'a [f64],
    /// Index of the next bucket from the front, and the number of buckets left in its span.
    front: (i64, u32),
    /// Index of the next bucket from the back, and the number of buckets left in its span.
    back: (i64, u32),
}

impl<'a> Indexed<'a> {
    /// Iterates over `counts` as laid out by `spans`.
    pub fn new(spans: &'a [Span], counts: &'a [f64]) -> Self {
        let span_total: u64 = spans.iter().map(|span| u64::from(span.length)).sum();
        let counts = &counts[..counts.len().min(usize::try_from(span_total).unwrap_or(usize::MAX))];
        let mut iter = Self {
            spans,
            counts,
            front: (0, 0),
            back: (0, 0),
        };
        iter.spans = trimmed(spans, counts.len());
        if let Some(first) = iter.spans.first() {
            iter.front = (i64::from(first.offset), first.length);
            let before: usize = iter.spans[..iter.spans.len() - 1]
                .iter()
                .map(|span| span.length as usize)
                .sum();
            let taken = (counts.len() - before) as u32;
            let start: i64 = iter.spans.iter().map(|span| i64::from(span.offset)).sum::<i64>() + before as i64;
            iter.back = (start + i64::from(taken) - 1, taken);
        }
        iter
    }
}

/// Returns the prefix of `spans` that covers `count` buckets, without trailing empty spans.
fn trimmed(spans: &[Span], count: usize) -> &[Span] {
    let mut left = count;
    let mut used = 0;
    for (position, span) in spans.iter().enumerate() {
        if left == 0 {
            break;
        }
        if span.length > 0 {
            used = position + 1;
        }
        left = left.saturating_sub(span.length as usize);
    }
    &spans[..used]
}

impl Iterator for Indexed<'_> {
    type Item = (i64, f64);

    #[inline]
    fn next(&mut self) -> Option<(i64, f64)> {
        let (&count, rest) = self.counts.split_first()?;
        while self.front.1 == 0 {
            self.spans = &self.spans[1..];
            let span = self.spans[0];
            self.front = (self.front.0 + i64::from(span.offset), span.length);
        }
        let index = self.front.0;
        self.front = (index + 1, self.front.1 - 1);
        self.counts = rest;
        Some((index, count))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.counts.len(), Some(self.counts.len()))
    }
}

impl DoubleEndedIterator for Indexed<'_> {
    fn next_back(&mut self) -> Option<(i64, f64)> {
        let (&count, rest) = self.counts.split_last()?;
        while self.back.1 == 0 {
            let gap = self.spans[self.spans.len() - 1].offset;
            self.spans = &self.spans[..self.spans.len() - 1];
            let span = self.spans[self.spans.len() - 1];
            self.back = (self.back.0 - i64::from(gap), span.length);
        }
        let index = self.back.0;
        self.back = (index - 1, self.back.1 - 1);
        self.counts = rest;
        Some((index, count))
    }
}

impl ExactSizeIterator for Indexed<'_> {}

impl Histogram {
    /// Whether the buckets have custom bounds.
    pub fn uses_custom_buckets(&self) -> bool {
        self.schema == CUSTOM_BUCKETS_SCHEMA
    }

    /// The positive buckets, ascending.
    pub fn positive(&self) -> impl ExactSizeIterator<Item = Bucket> + DoubleEndedIterator {
        let custom = self.uses_custom_buckets();
        Indexed::new(&self.positive_spans, &self.positive_buckets).map(move |(index, count)| {
            let (lower, upper) = (self.bound(index - 1), self.bound(index));
            Bucket {
                lower,
                upper,
                lower_inclusive: if custom { index == 0 } else { lower < 0.0 },
                upper_inclusive: custom || upper > 0.0,
                count,
                index,
            }
        })
    }

    /// Returns the negative buckets in index order, moving away from zero.
    pub fn negative(&self) -> impl ExactSizeIterator<Item = Bucket> + DoubleEndedIterator {
        Indexed::new(&self.negative_spans, &self.negative_buckets).map(|(index, count)| {
            let (lower, upper) = (-self.bound(index), -self.bound(index - 1));
            Bucket {
                lower,
                upper,
                lower_inclusive: lower < 0.0,
                upper_inclusive: upper > 0.0,
                count,
                index,
            }
        })
    }

    /// Returns the zero bucket, or `None` if it is empty.
    pub fn zero(&self) -> Option<Bucket> {
        (self.zero_count > 0.0).then(|| self.zero_bucket())
    }

    /// The zero bucket, populated or not.
    pub fn zero_bucket(&self) -> Bucket {
        Bucket {
            lower: -self.zero_threshold,
            upper: self.zero_threshold,
            lower_inclusive: true,
            upper_inclusive: true,
            count: self.zero_count,
            index: 0,
        }
    }

    /// Returns all buckets in ascending order: negative, zero, positive. A bucket that overlaps the zero bucket is
    /// clipped at the zero threshold.
    pub fn buckets(&self) -> impl DoubleEndedIterator<Item = Bucket> {
        let threshold = self.zero_threshold;
        let outside_zero = move |mut bucket: Bucket| {
            if bucket.upper < 0.0 && bucket.upper > -threshold {
                bucket.upper = -threshold;
            } else if bucket.lower > 0.0 && bucket.lower < threshold {
                bucket.lower = threshold;
            }
            bucket
        };
        let (negative, positive) = (self.negative().rev(), self.positive());
        negative
            .map(outside_zero)
            .chain(self.zero())
            .chain(positive.map(outside_zero))
    }

    /// Upper bound of the positive bucket `index`.
    fn bound(&self, index: i64) -> f64 {
        if self.uses_custom_buckets() {
            custom_bound(index, &self.custom_values)
        } else {
            bound(index, self.schema)
        }
    }
}

/// Returns the upper bound of custom bucket `index`, which is infinite outside `bounds`.
fn custom_bound(index: i64, bounds: &[f64]) -> f64 {
    match usize::try_from(index) {
        Err(_) => f64::NEG_INFINITY,
        Ok(index) => bounds.get(index).copied().unwrap_or(f64::INFINITY),
    }
}

/// Returns the upper bound of the positive bucket `index` of an exponential schema: 2^(index / 2^schema).
///
/// The last finite bucket ends at `f64::MAX`, so that the next bucket holds only infinite observations.
pub fn bound(index: i64, schema: i32) -> f64 {
    if schema <= 0 {
        let exponent = index.saturating_mul(1 << (-schema).min(16));
        return if exponent == 1024 {
            f64::MAX
        } else {
            scaled(1.0, exponent)
        };
    }
    let schema = schema.min(SCHEMA_MAX);
    let part = (index & ((1 << schema) - 1)) as usize;
    let fraction = fractions()[part << (SCHEMA_MAX - schema)];
    let exponent = (index >> schema).saturating_add(1);
    if fraction == 0.5 && exponent == 1025 {
        f64::MAX
    } else {
        scaled(fraction, exponent)
    }
}

/// Returns `value * 2^exponent`, for a value in [0.5, 1].
fn scaled(value: f64, exponent: i64) -> f64 {
    // Apply the power of two as two factors, so that it cannot overflow when the result would not. For results below
    // 2^-1022, only the second multiplication rounds, which avoids rounding twice.
    let exponent = exponent.clamp(-1200, 1200) as i32;
    let first = exponent.clamp(-1000, 1000);
    value * 2f64.powi(first) * 2f64.powi(exponent - first)
}

/// Corrections to the computed bucket bounds. Character i is the number of ULPs by which the bound in Prometheus's
/// client libraries lies below the float nearest to 2^(i/256 - 1); `+` means one ULP above. Clients assign observations
/// by those bounds and the API prints them, so ours must match bit for bit.
const FRACTION_ERRORS: &[u8; 256] = b"0000001000100000001200111111111100100010011100110011\
0+11001100110000001111221021001000100001000000010+0010220011011100101022111110101122112110111111112121222122001100101122\
102211221011212211211132112122322232222222333344324311211222213311222132112222432233";

/// Returns the bucket bounds of the finest schema that lie in [0.5, 1). All other bounds are these times a power of
/// two.
fn fractions() -> &'static [f64; 256] {
    static FRACTIONS: OnceLock<[f64; 256]> = OnceLock::new();
    FRACTIONS.get_or_init(|| {
        std::array::from_fn(|index| {
            let nearest = (index as f64 / 256.0 - 1.0).exp2();
            match FRACTION_ERRORS[index] {
                b'+' => nearest.next_up(),
                digit => f64::from_bits(nearest.to_bits() - u64::from(digit - b'0')),
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans(pairs: &[(i32, u32)]) -> Vec<Span> {
        pairs.iter().map(|&(offset, length)| Span { offset, length }).collect()
    }

    #[test]
    fn bucket_indexes_are_the_same_when_spans_are_iterated_from_either_end() {
        let check = |pairs: &[(i32, u32)], counts: &[f64], expected: &[i64]| {
            let spans = spans(pairs);
            let iter = Indexed::new(&spans, counts);
            let forward: Vec<i64> = iter.clone().map(|(index, _)| index).collect();
            let mut back: Vec<i64> = iter.clone().rev().map(|(index, _)| index).collect();
            back.reverse();
            assert_eq!(forward, expected, "{pairs:?}");
            assert_eq!(back, expected, "{pairs:?} from the back");
            let mut both = iter;
            let mut visited = Vec::new();
            while let Some((index, _)) = both.next() {
                visited.push(index);
                visited.extend(both.next_back().map(|(index, _)| index));
            }
            visited.sort_unstable();
            assert_eq!(visited, expected, "{pairs:?} from both ends");
        };
        check(&[], &[], &[]);
        check(&[(0, 3)], &[1.0, 2.0, 3.0], &[0, 1, 2]);
        check(&[(-2, 2), (3, 1)], &[1.0, 2.0, 3.0], &[-2, -1, 3]);
        check(&[(1, 0), (1, 0), (0, 1), (1, 0), (2, 2), (5, 0)], &[1.0; 3], &[2, 6, 7]);
        // First with fewer bucket counts than the spans describe, then with more.
        check(&[(0, 2), (1, 4)], &[1.0; 3], &[0, 1, 3]);
        check(&[(0, 1)], &[1.0; 3], &[0]);
        check(&[(0, u32::MAX), (7, u32::MAX)], &[1.0; 2], &[0, 1]);
    }

    #[test]
    fn bounds_match_the_specification() {
        assert_eq!(bound(0, 0), 1.0);
        assert_eq!(bound(3, 0), 8.0);
        assert_eq!(bound(-1, -2), 0.0625);
        assert_eq!(bound(1, 1), std::f64::consts::SQRT_2.next_down());
        assert_eq!(bound(-1, 1), 0.7071067811865475);
        assert_eq!(bound(7, 3) / 2.0, 0.9170040432046711);
        assert_eq!(bound(3, 2) / 2.0, 0.8408964152537144);
        assert_eq!(bound(1024, 0), f64::MAX);
        assert_eq!(bound(1025, 0), f64::INFINITY);
        assert_eq!(bound(1 << 18, 8), f64::MAX);
        assert_eq!(bound((1 << 18) - 1, 8), fractions()[255] * 2.0 * 2f64.powi(1023));
        assert_eq!(bound(-1074, 0), 5e-324);
        assert_eq!(bound(i64::MIN + 1, 0), 0.0);
        assert_eq!(bound(i64::MAX, -4), f64::INFINITY);
        assert!(fractions().is_sorted());
    }

    #[test]
    fn all_buckets_come_in_ascending_order() {
        let histogram = Histogram {
            zero_threshold: 0.001,
            zero_count: 2.0,
            positive_spans: spans(&[(0, 2)]),
            positive_buckets: vec![1.0, 2.0],
            negative_spans: spans(&[(0, 1), (1, 1)]),
            negative_buckets: vec![3.0, 4.0],
            ..Histogram::default()
        };
        let seen: Vec<_> = histogram
            .buckets()
            .map(|bucket| (bucket.lower, bucket.upper, bucket.count))
            .collect();
        let expected = [
            (-4.0, -2.0, 4.0),
            (-1.0, -0.5, 3.0),
            (-0.001, 0.001, 2.0),
            (0.5, 1.0, 1.0),
            (1.0, 2.0, 2.0),
        ];
        assert_eq!(seen, expected);
        let mut back: Vec<_> = histogram
            .buckets()
            .rev()
            .map(|bucket| (bucket.lower, bucket.upper, bucket.count))
            .collect();
        back.reverse();
        assert_eq!(back, expected);
    }

    #[test]
    fn custom_buckets_end_at_infinity() {
        let histogram = Histogram {
            schema: CUSTOM_BUCKETS_SCHEMA,
            custom_values: vec![5.0, 10.0],
            positive_spans: spans(&[(0, 3)]),
            positive_buckets: vec![1.0, 2.0, 1.0],
            ..Histogram::default()
        };
        let bounds: Vec<_> = histogram
            .buckets()
            .map(|b| (b.lower, b.upper, b.lower_inclusive, b.upper_inclusive))
            .collect();
        let inf = f64::INFINITY;
        assert_eq!(
            bounds,
            [
                (-inf, 5.0, true, true),
                (5.0, 10.0, false, true),
                (10.0, inf, false, true)
            ]
        );
    }
}
