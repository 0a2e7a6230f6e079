//! Durations in Prometheus's notation, such as `1h30m`.

/// Units with their milliseconds, largest first.
pub const DURATION_UNITS: [(&str, i64); 7] = [
    ("y", 365 * 86_400_000),
    ("w", 7 * 86_400_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];

/// Why a text is not a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurationError<'a> {
    /// A number or a unit is missing, or the units are out of order.
    Syntax,
    /// The given unit is not one of [`DURATION_UNITS`].
    UnknownUnit(&'a str),
    /// The duration is too long.
    Range,
}

/// Parses a duration to milliseconds as Prometheus does: each unit at most once, largest first, and at most 2^63 ns.
pub fn parse_duration(text: &str) -> Result<i64, DurationError<'_>> {
    parse(text, true, i64::MAX / 1_000_000)
}

/// Parses the duration of a setting to milliseconds. As in Go, units may repeat and come in any order.
pub fn parse_duration_setting(text: &str) -> Result<i64, DurationError<'_>> {
    parse(text, false, i64::MAX)
}

fn parse(mut rest: &str, descending: bool, max: i64) -> Result<i64, DurationError<'_>> {
    let (mut total, mut previous) = (0_i64, None);
    while !rest.is_empty() || previous.is_none() {
        let (number, tail) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let (unit, tail) = tail.split_at(tail.bytes().take_while(|byte| !byte.is_ascii_digit()).count());
        if number.is_empty() || unit.is_empty() {
            return Err(DurationError::Syntax);
        }
        let known = DURATION_UNITS.iter().find(|(name, _)| *name == unit);
        let (_, unit_ms) = *known.ok_or(DurationError::UnknownUnit(unit))?;
        if descending && previous.is_some_and(|previous| previous <= unit_ms) {
            return Err(DurationError::Syntax);
        }
        let part = number.parse::<i64>().ok().and_then(|count| count.checked_mul(unit_ms));
        let sum = part.and_then(|part| total.checked_add(part)).filter(|sum| *sum <= max);
        (total, previous, rest) = (sum.ok_or(DurationError::Range)?, Some(unit_ms), tail);
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

        #[test]
        fn a_duration_is_the_sum_of_its_terms(terms in prop::collection::vec((0..200_i64, 0..7_usize), 1..4)) {
            let text: String = terms.iter().map(|(count, unit)| format!("{count}{}", DURATION_UNITS[*unit].0)).collect();
            let sum = terms.iter().map(|(count, unit)| count * DURATION_UNITS[*unit].1).sum();
            prop_assert_eq!(parse_duration_setting(&text), Ok(sum));
            let descends = terms.is_sorted_by(|a, b| a.1 < b.1);
            prop_assert_eq!(parse_duration(&text), if descends { Ok(sum) } else { Err(DurationError::Syntax) });
        }

        #[test]
        fn every_valid_query_duration_parses_to_the_same_value_as_a_setting(text in "[0-9a-zµ .-]{0,6}") {
            let setting = parse_duration_setting(&text);
            prop_assert!(parse_duration(&text).is_err() || parse_duration(&text) == setting);
        }
    }
}
