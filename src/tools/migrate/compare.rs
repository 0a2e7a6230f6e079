//! Compares the samples of one series on both sides.

use model::{
    histogram::Histogram,
    sample::{SampleBuffer, is_stale},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{cmp::Ordering, fmt, sync::Arc};
use storage::chunk::{ChunkError, decode};

/// VictoriaMetrics keeps at least 12 significant digits of a value, and 17 of the greatest one that it stores with it.
const ROUNDING: f64 = 1e-11;
const SHARED_ROUNDING: f64 = 1e-16;

/// That greatest value may be outside the window. So if a value has at least this many decimals, its last decimal also
/// counts as a place at which it may have been rounded.
const DECIMALS_MIN: usize = 6;

/// What was found at one timestamp of a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    Equal,
    Missing,
    Changed,
    Extra,
    /// The values differ by no more than the source rounds them.
    Rounded,
    /// Narthex has only downsampled data of the time.
    Expired,
    /// The source has only downsampled data of the time.
    ExpiredInSource,
    /// Only Narthex has the sample, which is of a kind that the source does not store.
    Unsupported,
    /// The source has this value besides the one that was compared.
    Surplus,
}

#[derive(Debug, Clone)]
pub(super) enum Value {
    Float(f64),
    Histogram(Arc<Histogram>),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Float(value) if is_stale(*value) => f.write_str("a stale marker"),
            Self::Float(value) => write!(f, "{value:?}"),
            Self::Histogram(value) => write!(f, "a histogram with count {} and sum {}", value.count, value.sum),
        }
    }
}

pub(super) type Point = (Timestamp, Value);

/// Decodes the samples in `range`, in time order. Overlapping chunks may give a timestamp several values.
pub(super) fn points(chunks: &[Chunk], range: TimeRange) -> Result<Vec<Point>, ChunkError> {
    let (mut points, mut samples) = (Vec::new(), SampleBuffer::default());
    for chunk in chunks {
        samples.clear();
        decode(chunk.encoding, &chunk.data, range, &mut samples)?;
        let values = samples.values.iter().map(|value| Value::Float(*value));
        points.extend(samples.timestamps.iter().copied().zip(values));
        // Stores differ in the type that they give the stale marker of a histogram.
        points.extend(samples.histograms.drain(..).map(|sample| match sample.histogram.sum {
            sum if is_stale(sum) => (sample.at, Value::Float(sum)),
            _ => (sample.at, Value::Histogram(sample.histogram)),
        }));
    }
    points.sort_by_key(|(at, _)| *at);
    Ok(points)
}

/// What is known to keep the sides from being equal.
#[derive(Default)]
pub(super) struct Allowances<'a> {
    /// Whether the source rounds floats and stores nothing else, as VictoriaMetrics does.
    pub(super) is_lossy: bool,
    pub(super) expired: &'a [TimeRange],
    pub(super) expired_in_source: &'a [TimeRange],
}

/// Calls `found` for each timestamp of either side, with the sample of the `source` and of the `target`.
pub(super) fn compare(
    (source, target): (&[Point], &[Point]),
    allowances: &Allowances<'_>,
    mut found: impl FnMut(Finding, Option<&Point>, Option<&Point>),
) {
    let finite = source.iter().filter_map(|(_, value)| match value {
        Value::Float(value) if value.is_finite() => Some(value.abs()),
        _ => None,
    });
    let greatest = finite.fold(0.0, f64::max);
    let within = |spans: &[TimeRange], at| spans.iter().any(|span| span.contains(at));
    let [mut source, mut target] = [source, target].map(|points| points.chunk_by(|a, b| a.0 == b.0).peekable());
    loop {
        let order = match (source.peek(), target.peek()) {
            (None, None) => return,
            (Some(one), Some(other)) => one[0].0.cmp(&other[0].0),
            (one, _) => one.map_or(Ordering::Greater, |_| Ordering::Less),
        };
        let wanted = source.next_if(|_| order.is_le()).unwrap_or_default();
        let stored = target.next_if(|_| order.is_ge()).unwrap_or_default();
        let pairs = || (wanted.iter()).flat_map(|(_, one)| stored.iter().map(move |(_, other)| (one, other)));
        let finding = match (wanted, stored) {
            _ if pairs().any(|(one, other)| is_equal(one, other)) => Finding::Equal,
            ([(at, _), ..], []) if within(allowances.expired, *at) => Finding::Expired,
            (_, []) => Finding::Missing,
            ([], [(at, _), ..]) if within(allowances.expired_in_source, *at) => Finding::ExpiredInSource,
            ([], [(_, Value::Float(value)), ..]) if !value.is_nan() => Finding::Extra,
            ([], _) if allowances.is_lossy => Finding::Unsupported,
            ([], _) => Finding::Extra,
            _ if allowances.is_lossy && pairs().any(|pair| is_rounded(pair, greatest)) => Finding::Rounded,
            _ => Finding::Changed,
        };
        found(finding, wanted.first(), stored.first());
    }
}

fn is_equal(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Float(one), Value::Float(other)) => one.to_bits() == other.to_bits(),
        // Ignore empty buckets, because their presence depends on the other samples of a chunk.
        (Value::Histogram(one), Value::Histogram(other)) => {
            let numbers = |of: &Histogram| [of.count, of.sum, of.zero_threshold].map(f64::to_bits);
            let [filled, other_filled] = [one, other].map(|of| {
                let buckets = of.buckets().filter(|bucket| bucket.count != 0.0);
                buckets.map(|bucket| [bucket.lower, bucket.upper, bucket.count].map(f64::to_bits))
            });
            one.schema == other.schema && numbers(one) == numbers(other) && filled.eq(other_filled)
        }
        _ => false,
    }
}

fn is_rounded(pair: (&Value, &Value), greatest: f64) -> bool {
    let (Value::Float(rounded), Value::Float(exact)) = pair else {
        return false;
    };
    // Integers keep all their digits, up to where floats lose them.
    let is_integer = exact.fract() == 0.0 && exact.abs() < 2_f64.powi(f64::MANTISSA_DIGITS as i32);
    let own = if is_integer { 0.0 } else { rounded.abs() * ROUNDING };
    let difference = (rounded - exact).abs();
    let is_cut = || {
        let decimals = rounded
            .to_string()
            .split_once('.')
            .map_or(0, |(_, decimals)| decimals.len());
        decimals >= DECIMALS_MIN && difference < 10_f64.powi(-(decimals as i32))
    };
    (rounded.is_nan() && exact.is_nan())
        || (rounded.is_finite() && (difference <= own + greatest * SHARED_ROUNDING || is_cut()))
}

#[cfg(test)]
mod tests {
    use super::{Finding::*, *};
    use proptest::prelude::*;

    fn findings(source: &[(i64, f64)], target: &[(i64, f64)], allowances: &Allowances<'_>) -> Vec<Finding> {
        let [source, target] =
            [source, target].map(|side| Vec::from_iter(side.iter().map(|(at, value)| (*at, Value::Float(*value)))));
        let mut all = Vec::new();
        compare((&source, &target), allowances, |finding, _, _| all.push(finding));
        all
    }

    #[test]
    fn only_what_a_lossy_source_cannot_store_is_allowed_for() {
        let source = [(1, 0.333333333333), (2, 0.3333), (3, 5e12)];
        let target = [(1, 1.0 / 3.0), (2, 0.4), (3, 5e12 + 1.0), (4, f64::NAN), (5, 1.0)];
        let mut allowances = Allowances::default();
        assert_eq!(
            findings(&source, &target, &allowances),
            [Changed, Changed, Changed, Extra, Extra]
        );
        allowances.is_lossy = true;
        assert_eq!(
            findings(&source, &target, &allowances),
            [Rounded, Changed, Changed, Unsupported, Extra]
        );
    }

    #[test]
    fn digits_that_the_source_has_cut_off_for_a_greater_value_are_no_difference() {
        let allowances = Allowances {
            is_lossy: true,
            ..Allowances::default()
        };
        let (source, target) = (
            [(1, 4.372e-9), (2, 4.372e-9), (3, 0.25)],
            [(1, 4.37218e-9), (2, 4.38e-9), (3, 0.251)],
        );
        assert_eq!(findings(&source, &target, &allowances), [Rounded, Changed, Changed]);
    }

    #[test]
    fn expiry_explains_only_absent_samples_of_its_side_and_time() {
        let allowances = Allowances {
            expired: &[TimeRange::new(1, 3)],
            ..Allowances::default()
        };
        let found = findings(&[(1, 1.0), (2, 1.0), (4, 1.0)], &[(2, 2.0), (3, 1.0)], &allowances);
        assert_eq!(found, [Expired, Changed, Extra, Missing]);
    }

    proptest! {
        #[test]
        fn each_timestamp_gets_the_finding_of_a_lookup(
            source in prop::collection::btree_map(0..30_i64, 0..3_u8, 0..30),
            target in prop::collection::btree_map(0..30_i64, 0..3_u8, 0..30),
        ) {
            let expected = Vec::from_iter((0..30).filter_map(|at| match (source.get(&at), target.get(&at)) {
                (None, None) => None,
                (_, None) => Some(Missing),
                (None, _) => Some(Extra),
                (one, other) => Some(if one == other { Equal } else { Changed }),
            }));
            let [source, target] = [source, target].map(|side| Vec::from_iter(side.into_iter().map(|(at, value)| (at, value.into()))));
            prop_assert_eq!(findings(&source, &target, &Allowances::default()), expected);
        }
    }
}
