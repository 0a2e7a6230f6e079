//! Parses the times and durations in request parameters.

use jiff::{SignedDuration, civil::DateTime};
use model::time::{self, Timestamp};
use promql::format::quote;
use regex::Regex;
use std::sync::LazyLock;

/// Prometheus's minimum time, which clients send to mean "from the beginning". It leaves room for arithmetic.
pub(crate) const TIME_MIN: Timestamp = -9_223_309_901_257_974_000;

/// Prometheus's maximum time.
pub(crate) const TIME_MAX: Timestamp = 9_223_309_901_257_974_999;

/// `TIME_MIN` and `TIME_MAX` as Go prints them; their years are not valid RFC 3339.
const TIME_MIN_TEXT: &str = "-292273086-05-16T16:47:06Z";
const TIME_MAX_TEXT: &str = "292277025-08-18T07:12:54.999999999Z";

/// Parses a time: RFC 3339, or decimal seconds rounded to milliseconds.
pub(crate) fn parse_time(text: &str) -> Result<Timestamp, String> {
    let parsed = match text.parse::<f64>() {
        // Clamp out-of-range times, which mean "before everything" or "after everything".
        Ok(seconds) if seconds.is_finite() => {
            let extreme = if seconds < 0.0 { TIME_MIN } else { TIME_MAX };
            Some(millis_of(seconds).unwrap_or(extreme).clamp(TIME_MIN, TIME_MAX))
        }
        Ok(_) => None,
        Err(_) => match text {
            TIME_MIN_TEXT => Some(TIME_MIN),
            TIME_MAX_TEXT => Some(TIME_MAX),
            _ => parse_rfc3339(text),
        },
    };
    parsed.ok_or_else(|| format!("cannot parse {} to a valid timestamp", quote(text)))
}

/// Parses a duration in milliseconds, truncated as in Go; see [`parse_nanoseconds`].
pub(crate) fn parse_duration(text: &str) -> Result<i64, String> {
    parse_nanoseconds(text).map(|nanoseconds| nanoseconds / NANOSECONDS)
}

/// Nanoseconds in a millisecond.
pub(crate) const NANOSECONDS: i64 = 1_000_000;

/// Parses a duration in nanoseconds: decimal seconds, or a Prometheus duration such as `1h30m`.
pub(crate) fn parse_nanoseconds(text: &str) -> Result<i64, String> {
    if let Ok(seconds) = text.parse::<f64>() {
        // Go's durations are nanoseconds in an int64, so Prometheus rejects anything larger.
        if seconds.abs() * 1e9 >= i64::MAX as f64 {
            return Err(format!(
                "cannot parse {} to a valid duration. It overflows int64",
                quote(text)
            ));
        }
        if seconds.is_nan() {
            return Err(no_duration(text));
        }
        return Ok((seconds * 1e9) as i64);
    }
    let milliseconds = time::parse_duration(text).map_err(|_| no_duration(text))?;
    Ok(milliseconds.saturating_mul(NANOSECONDS))
}

fn no_duration(text: &str) -> String {
    format!("cannot parse {} to a valid duration", quote(text))
}

/// Rounds seconds to milliseconds; `None` if they are not finite or overflow.
fn millis_of(seconds: f64) -> Option<i64> {
    if !seconds.is_finite() || seconds.abs() > (i64::MAX / 1000) as f64 {
        return None;
    }
    let whole = seconds.trunc();
    let fraction = ((seconds - whole) * 1000.0).round() as i64;
    (whole as i64).checked_mul(1000)?.checked_add(fraction)
}

/// The Unix epoch as a civil time. Conversions use civil times because `jiff::Timestamp` excludes the last day of the
/// year 9999.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Parses a time such as `2015-07-01T20:10:51.781+02:00`, truncated to milliseconds.
fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    // jiff also accepts the ISO 8601 forms that Prometheus rejects, so the syntax is checked first.
    static SYNTAX: LazyLock<Regex> = LazyLock::new(|| {
        let local = r"\d{4}-\d\d-\d\dT\d\d:\d\d:[0-5]\d";
        let offset = r"Z|([+-])([01]\d|2[0-3]):([0-5]\d)";
        Regex::new(&format!(r"(?-u)^({local})(?:(\.\d{{1,3}})\d*)?(?:{offset})$")).expect("a valid pattern")
    });
    let parts = SYNTAX.captures(text)?;
    let part = |index: usize| parts.get(index).map_or("", |part| part.as_str());
    let local: DateTime = [part(1), part(2)].concat().parse().ok()?;
    let number = |index: usize| part(index).parse::<i64>().unwrap_or(0);
    let offset_ms = (number(4) * 60 + number(5)) * if part(3) == "-" { -60_000 } else { 60_000 };
    Some(local.duration_since(EPOCH).as_millis() as i64 - offset_ms)
}

/// Formats a time as RFC 3339 in UTC, with milliseconds unless they are zero. Clamps it to the years 0 to 9999.
pub(crate) fn format_rfc3339(at: Timestamp) -> String {
    let at = at.clamp(-62_167_219_200_000, 253_402_300_799_999);
    let digits = if at % 1000 == 0 { 0 } else { 3 };
    format!("{:.digits$}Z", EPOCH + SignedDuration::from_millis(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_from_seconds_or_rfc3339_and_other_formats_are_rejected() {
        let cases = [
            ("0", 0),
            ("1", 1000),
            ("1435781451.781", 1_435_781_451_781),
            ("1435781451.7816", 1_435_781_451_782),
            ("-1.5", -1500),
            ("1e3", 1_000_000),
            (".5", 500),
            ("0.57", 570),
            ("1970-01-01T00:00:00Z", 0),
            ("2015-07-01T20:10:51.781Z", 1_435_781_451_781),
            ("2015-07-01T20:10:51.781999999Z", 1_435_781_451_781),
            ("2015-07-01T22:10:51.781+02:00", 1_435_781_451_781),
            ("2015-07-01T18:40:51.7-01:30", 1_435_781_451_700),
            ("2024-02-29T00:00:00Z", 1_709_164_800_000),
            ("0001-01-01T00:00:00Z", -62_135_596_800_000),
            ("1969-12-31T23:59:59.999Z", -1),
            ("2015-07-01T20:10:51.7819999999999Z", 1_435_781_451_781),
            ("9999-12-31T23:59:59Z", 253_402_300_799_000),
            (TIME_MIN_TEXT, TIME_MIN),
            (TIME_MAX_TEXT, TIME_MAX),
            // promtool sends these when no start or end is given.
            ("-9223309901257974", TIME_MIN),
            ("9223309901257974", TIME_MAX - 999),
            ("-9223372036854775", TIME_MIN),
            ("1e30", TIME_MAX),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_time(text), Ok(expected), "{text}");
        }
        let bad = [
            "",
            "abc",
            "NaN",
            "Inf",
            "2015-07-01",
            "2015-07-01 20:10:51Z",
            "2015-13-01T00:00:00Z",
            "2023-02-29T00:00:00Z",
            "2015-07-01T24:00:00Z",
            "2015-07-01T20:10:51",
            "2015-07-01T20:10:51.Z",
            "2015-07-01T20:10:51+0200",
            "2015-06-30T23:59:60Z",
            "2015-07-01T20:10:51+24:00",
            "30s",
            "2015-07-01T20:10:51Zx",
            "日本",
        ];
        for text in bad {
            assert_eq!(
                parse_time(text),
                Err(format!("cannot parse \"{text}\" to a valid timestamp"))
            );
        }
    }

    #[test]
    fn durations_are_parsed_from_seconds_or_prometheus_units_and_other_formats_are_rejected() {
        let cases = [
            ("1", 1000),
            ("0.5", 500),
            ("0.7009", 700),
            ("0.0005", 0),
            ("15s", 15_000),
            ("1h30m", 5_400_000),
            (
                "1y2w3d4h5m6s7ms",
                31_536_000_000 + 1_209_600_000 + 259_200_000 + 14_400_000 + 300_000 + 6000 + 7,
            ),
            ("0", 0),
            ("-1", -1000),
            ("0s", 0),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
        for text in [
            "",
            "abc",
            "1s1h",
            "1h1h",
            "h",
            "5 m",
            "-5m",
            "1.5h",
            "300y",
            "99999999999999999999s",
            "NaN",
        ] {
            let expected = format!("cannot parse \"{text}\" to a valid duration");
            assert_eq!(parse_duration(text), Err(expected), "{text}");
        }
        let overflow = parse_duration("148966367200.372").unwrap_err();
        assert_eq!(
            overflow,
            "cannot parse \"148966367200.372\" to a valid duration. It overflows int64"
        );
    }

    #[test]
    fn formatted_times_parse_back_to_the_same_timestamp() {
        assert_eq!(format_rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_rfc3339(1_435_781_451_781), "2015-07-01T20:10:51.781Z");
        for day in -800_000..800_000_i64 {
            let at = day * 86_400_000 + 3_723_004 * (day & 7);
            assert_eq!(parse_time(&format_rfc3339(at)), Ok(at.max(-62_167_219_200_000)));
        }
    }
}
