//! Mathematical functions on floats, matching Go's `math` package where results could differ.

use crate::ast::Function;
use model::{cpu::with_cpu_features, time::Date};

/// Returns the implementation of `function` if it maps one float to another.
pub(crate) fn unary_function(function: Function) -> Option<fn(f64) -> f64> {
    Some(match function {
        Function::Abs => f64::abs,
        Function::Acos => f64::acos,
        Function::Acosh => acosh,
        Function::Asin => f64::asin,
        Function::Asinh => asinh,
        Function::Atan => f64::atan,
        Function::Atanh => f64::atanh,
        Function::Ceil => f64::ceil,
        Function::Cos => f64::cos,
        Function::Cosh => cosh,
        Function::Deg => |value| value * (180.0 / std::f64::consts::PI),
        Function::Exp => f64::exp,
        Function::Floor => f64::floor,
        Function::Ln => f64::ln,
        Function::Log10 => f64::log10,
        Function::Log2 => f64::log2,
        Function::Rad => |value| value * (std::f64::consts::PI / 180.0),
        Function::Sgn => sign,
        Function::Sin => f64::sin,
        Function::Sinh => sinh,
        Function::Sqrt => f64::sqrt,
        Function::Tan => f64::tan,
        Function::Tanh => f64::tanh,
        Function::DayOfMonth => |value| f64::from(date(value).day),
        Function::DayOfWeek => |value| f64::from(date(value).weekday),
        Function::DayOfYear => |value| f64::from(date(value).day_of_year),
        Function::DaysInMonth => |value| f64::from(date(value).days_in_month()),
        Function::Hour => |value| f64::from(date(value).hour),
        Function::Minute => |value| f64::from(date(value).minute),
        Function::Month => |value| f64::from(date(value).month),
        Function::Year => |value| date(value).year as f64,
        _ => return None,
    })
}

/// Above this magnitude Go omits the negligible `exp(-x)` term of `sinh` and `cosh`. Its formula overflows slightly
/// earlier than the exact function.
const HYPERBOLIC_CUTOFF: f64 = 21.0;

/// From this magnitude up, `x * x ± 1` rounds to `x * x`, so `asinh` and `acosh` reduce to `ln(2x)`.
const INVERSE_HYPERBOLIC_CUTOFF: f64 = (1 << 28) as f64;

/// Computes `asinh` without overflowing for values near `f64::MAX`.
fn asinh(value: f64) -> f64 {
    match value.abs() >= INVERSE_HYPERBOLIC_CUTOFF {
        true => (value.abs().ln() + std::f64::consts::LN_2).copysign(value),
        false => value.asinh(),
    }
}

fn acosh(value: f64) -> f64 {
    match value >= INVERSE_HYPERBOLIC_CUTOFF {
        true => value.ln() + std::f64::consts::LN_2,
        false => value.acosh(),
    }
}

fn sinh(value: f64) -> f64 {
    match value.abs() > HYPERBOLIC_CUTOFF {
        true => (value.abs().exp() * 0.5).copysign(value),
        false => value.sinh(),
    }
}

fn cosh(value: f64) -> f64 {
    match value.abs() > HYPERBOLIC_CUTOFF {
        true => value.abs().exp() * 0.5,
        false => value.cosh(),
    }
}

/// Returns -1 or 1 according to the sign; zeros and NaN are returned unchanged.
fn sign(value: f64) -> f64 {
    if value < 0.0 {
        -1.0
    } else if value > 0.0 {
        1.0
    } else {
        value
    }
}

/// Converts Unix seconds to a date. NaN and out-of-range values map to the latest date, as in Prometheus on most
/// platforms.
fn date(seconds: f64) -> Date {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    let is_time = (-LIMIT..LIMIT).contains(&seconds);
    Date::of(if is_time { seconds.floor() as i64 } else { i64::MAX })
}

/// Like Go's `math.Min`: -Inf if either value is -Inf, otherwise NaN if either is NaN. -0 is less than 0.
pub(crate) fn least(left: f64, right: f64) -> f64 {
    if left == f64::NEG_INFINITY || right == f64::NEG_INFINITY {
        f64::NEG_INFINITY
    } else if left.is_nan() || right.is_nan() {
        f64::NAN
    } else {
        std::cmp::min_by(left, right, f64::total_cmp)
    }
}

/// Like Go's `math.Max`: +Inf if either value is +Inf, otherwise NaN if either is NaN.
pub(crate) fn greatest(left: f64, right: f64) -> f64 {
    if left == f64::INFINITY || right == f64::INFINITY {
        f64::INFINITY
    } else if left.is_nan() || right.is_nan() {
        f64::NAN
    } else {
        std::cmp::max_by(left, right, f64::total_cmp)
    }
}

/// Rounds `value` to the nearest multiple of `to`; ties round up.
pub(crate) fn round(value: f64, to: f64) -> f64 {
    // Multiply by the inverse of `to` instead of dividing by `to`, which reduces rounding errors.
    let inverse = 1.0 / to;
    (value * inverse + 0.5).floor() / inverse
}

/// The φ-quantile of `values`. NaN ranks lowest.
pub(crate) fn quantile(phi: f64, values: &[f64]) -> f64 {
    if values.is_empty() || phi.is_nan() {
        return f64::NAN;
    }
    if phi < 0.0 {
        return f64::NEG_INFINITY;
    }
    if phi > 1.0 {
        return f64::INFINITY;
    }
    let rank = phi * (values.len() as f64 - 1.0);
    let lower = rank.floor().max(0.0) as usize;
    let upper = (lower + 1).min(values.len() - 1);
    let weight = rank - rank.floor();
    let [below, above] = keys_at(values, [lower, upper]).map(|key| f64::from_bits(flipped(key) as u64));
    // Interpolation would turn an infinity into NaN, and the smallest numbers into 0.
    if weight == 0.0 || below.to_bits() == above.to_bits() {
        return below;
    }
    below * (1.0 - weight) + above * weight
}

/// Converts between the bits of a float and an integer that sorts in the same order as the float. Applying the function
/// twice returns the input.
#[inline(always)]
fn flipped(bits: i64) -> i64 {
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

/// Returns the sort keys that would be at indexes `lower` and `upper` if `values` were sorted. The indexes must be
/// equal or adjacent.
fn keys_at(values: &[f64], [lower, upper]: [usize; 2]) -> [i64; 2] {
    with_cpu_features(
        #[inline(always)]
        || match values.len() {
            ..=8 => keys_by_rank::<8>(values, [lower, upper]),
            9..=20 => keys_by_rank::<20>(values, [lower, upper]),
            21..=32 => keys_by_rank::<32>(values, [lower, upper]),
            _ => {
                let mut keys: Vec<i64> = values.iter().map(sort_key).collect();
                let (_, &mut below, rest) = keys.select_nth_unstable(lower);
                [
                    below,
                    rest.iter().copied().min().filter(|_| upper > lower).unwrap_or(below),
                ]
            }
        },
    )
}

#[inline(always)]
fn sort_key(value: &f64) -> i64 {
    match value.is_nan() {
        true => i64::MIN,
        false => flipped(value.to_bits() as i64),
    }
}

/// Like [`keys_at`], for at most `N` values. With so few values, ranking them by comparing all pairs without branches
/// is faster than `select_nth_unstable`.
#[inline(always)]
fn keys_by_rank<const N: usize>(values: &[f64], positions: [usize; 2]) -> [i64; 2] {
    let (mut keys, mut ranks) = ([i64::MAX; N], [0_i64; N]);
    (keys.iter_mut().zip(values)).for_each(|(slot, value)| *slot = sort_key(value));
    for other in &keys[..values.len()] {
        (ranks.iter_mut().zip(&keys)).for_each(|(rank, key)| *rank += i64::from(other < key));
    }
    let mut found = [i64::MIN; 2];
    for (&key, &rank) in keys.iter().zip(&ranks) {
        for (found, position) in found.iter_mut().zip(positions) {
            *found = (*found).max(if rank <= position as i64 { key } else { i64::MIN });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_with_negative_infinity_and_max_with_positive_infinity_ignore_nan() {
        assert_eq!(greatest(f64::NAN, f64::INFINITY), f64::INFINITY);
        assert_eq!(least(f64::NEG_INFINITY, f64::NAN), f64::NEG_INFINITY);
        assert!(greatest(f64::NAN, f64::NEG_INFINITY).is_nan() && least(1.0, f64::NAN).is_nan());
        assert_eq!((greatest(1.0, 2.0), least(1.0, 2.0)), (2.0, 1.0));
    }

    #[test]
    fn hyperbolic_functions_overflow_where_prometheus_does() {
        assert_eq!((sinh(710.0), sinh(-710.0)), (f64::INFINITY, f64::NEG_INFINITY));
        assert_eq!((cosh(710.0), cosh(-710.0)), (f64::INFINITY, f64::INFINITY));
        for value in [-709.0, -21.0, -0.3, 0.0, 20.9, 21.1, 700.0] {
            for (ours, exact) in [(sinh(value), f64::sinh(value)), (cosh(value), f64::cosh(value))] {
                assert!((ours - exact).abs() <= exact.abs() * 1e-14, "{value}: {ours} {exact}");
            }
        }
        assert!(sinh(f64::NAN).is_nan() && cosh(f64::NAN).is_nan());
    }

    #[test]
    fn round_breaks_ties_upwards() {
        for (value, to, expected) in [
            (2.5, 1.0, 3.0),
            (-2.5, 1.0, -2.0),
            (5.15, 0.1, 5.2),
            (1.9, 0.5, 2.0),
            (-1.26, 0.5, -1.5),
        ] {
            assert!((round(value, to) - expected).abs() < 1e-12, "{value} to {to}");
        }
        assert!(round(f64::NAN, 1.0).is_nan());
    }

    #[test]
    fn quantile_interpolates_between_ranks() {
        let check = |phi: f64, values: &[f64], expected: f64| {
            let found = quantile(phi, values);
            assert!(
                found == expected || (found - expected).abs() < 1e-12 || (found.is_nan() && expected.is_nan()),
                "{phi} of {values:?}: {found}"
            );
        };
        check(0.8, &[0.0, 1.0], 0.8);
        check(0.8, &[4.0, 0.0, 1.0], 2.8);
        check(0.5, &[f64::NAN, 1.0, 0.0], 0.0);
        check(0.2, &[1.0, 0.0, f64::NAN], f64::NAN);
        check(1.0, &[1.0, 3.0], 3.0);
        check(-0.1, &[1.0], f64::NEG_INFINITY);
        check(1.1, &[1.0], f64::INFINITY);
        check(0.5, &[], f64::NAN);
    }

    proptest::proptest! {
        #[test]
        fn quantiles_equal_those_of_the_sorted_values(picks in proptest::collection::vec(0..9_usize, 1..70), percent in 0..=100) {
            let pool = [f64::NAN, f64::NEG_INFINITY, -2.5, -0.0, 0.0, 1e-300, 1.0, 7.0, f64::INFINITY];
            let (phi, mut sorted) = (f64::from(percent) / 100.0, picks.clone());
            sorted.sort_unstable();
            let rank = phi * (picks.len() - 1) as f64;
            let [below, above] = [0, 1].map(|next| pool[sorted[(rank as usize + next).min(picks.len() - 1)]]);
            let expected = match rank.fract() == 0.0 || below.total_cmp(&above).is_eq() {
                true => below,
                false => below * (1.0 - rank.fract()) + above * rank.fract(),
            };
            let found = quantile(phi, &Vec::from_iter(picks.iter().map(|pick| pool[*pick])));
            proptest::prop_assert_eq!(found.to_string(), expected.to_string());
        }
    }

    #[test]
    fn sgn_and_date_functions_accept_nan_infinite_and_negative_inputs() {
        let sgn = unary_function(Function::Sgn).unwrap();
        assert_eq!((sgn(-3.0), sgn(0.0), sgn(f64::INFINITY)), (-1.0, 0.0, 1.0));
        assert!(sgn(f64::NAN).is_nan());
        assert_eq!(unary_function(Function::Year).unwrap()(1136239445.0), 2006.0);
        assert_eq!(unary_function(Function::Minute).unwrap()(-1.0), 59.0);
        assert_eq!(unary_function(Function::Year).unwrap()(f64::NAN), 292277026596.0);
        assert_eq!(unary_function(Function::DayOfYear).unwrap()(f64::NEG_INFINITY), 339.0);
        assert!(unary_function(Function::Year).unwrap()(-9.2e18) < -1e11);
        assert!(unary_function(Function::Rate).is_none());
    }
}
