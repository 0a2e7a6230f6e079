//! Go-style formatting of strings, floats and durations. Prometheus uses these forms in printed queries, errors and
//! annotations, so the printer, parser and engine share them.

pub mod number;

use std::fmt::Write;

/// Returns `text` in double quotes with Go's escapes.
pub fn quote(text: &str) -> String {
    quote_bytes(text.as_bytes())
}

/// Like [`quote`], but for bytes. Invalid UTF-8 is escaped as `\xNN`.
pub fn quote_bytes(bytes: &[u8]) -> String {
    let mut quoted = String::with_capacity(bytes.len() + 2);
    quoted.push('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            push_escaped(&mut quoted, c, '"');
        }
        for byte in chunk.invalid() {
            quoted.push_str(&format!("\\x{byte:02x}"));
        }
    }
    quoted.push('"');
    quoted
}

/// Returns `c` in single quotes with Go's escapes.
pub fn quote_char(c: char) -> String {
    let mut quoted = String::from('\'');
    push_escaped(&mut quoted, c, '\'');
    quoted.push('\'');
    quoted
}

fn push_escaped(quoted: &mut String, c: char, delimiter: char) {
    match c {
        '\\' => quoted.push_str("\\\\"),
        _ if c == delimiter => {
            quoted.push('\\');
            quoted.push(c);
        }
        '\x07' => quoted.push_str("\\a"),
        '\x08' => quoted.push_str("\\b"),
        '\x0c' => quoted.push_str("\\f"),
        '\n' => quoted.push_str("\\n"),
        '\r' => quoted.push_str("\\r"),
        '\t' => quoted.push_str("\\t"),
        '\x0b' => quoted.push_str("\\v"),
        _ if is_printable(c) => quoted.push(c),
        _ if (c as u32) < 0x80 => quoted.push_str(&format!("\\x{:02x}", c as u32)),
        _ if (c as u32) < 0x10000 => quoted.push_str(&format!("\\u{:04x}", c as u32)),
        _ => quoted.push_str(&format!("\\U{:08x}", c as u32)),
    }
}

/// Approximates Go's `unicode.IsPrint`: letters, marks, numbers, punctuation, symbols and the ASCII space.
pub(crate) fn is_printable(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_ascii_control();
    }
    // `escape_debug` escapes unprintable characters. The leading letter stops it from escaping combining marks.
    !c.is_whitespace() && String::from_iter(['a', c]).escape_debug().count() == 2
}

/// Formats a quantile or a bucket's bound as a label value in OpenMetrics style, always with a decimal point or an
/// exponent.
pub fn float_label(value: f64) -> String {
    let text = float_g(if value == 0.0 { 0.0 } else { value });
    if value.is_finite() && !text.contains(['.', 'e']) {
        format!("{text}.0")
    } else {
        text
    }
}

/// Formats a float like Go's `%v` and `%g`: the shortest digits that round-trip, with an exponent below 1e-4 and from
/// 1e6 up.
pub fn float_g(value: f64) -> String {
    format_with(value, number::write_general)
}

/// Formats a float in fixed notation with the shortest digits that round-trip, like Go's `FormatFloat(value, 'f', -1,
/// 64)`.
pub fn float_f(value: f64) -> String {
    format_with(value, number::write_fixed)
}

fn format_with(value: f64, write: fn(&mut Vec<u8>, f64)) -> String {
    let mut out = Vec::new();
    write(&mut out, value);
    String::from_utf8_lossy(&out).into_owned()
}

/// Formats a duration like Prometheus: `1h30m`, `90d`, `-5m`. Years and weeks are used only if they leave no remainder.
pub fn duration(milliseconds: i64) -> String {
    if milliseconds == 0 {
        return "0s".to_owned();
    }
    let mut text = if milliseconds < 0 {
        "-".to_owned()
    } else {
        String::new()
    };
    let mut rest = milliseconds.unsigned_abs();
    for (unit, length) in model::time::DURATION_UNITS {
        let (length, exact) = (length.unsigned_abs(), matches!(unit, "y" | "w"));
        if rest < length || (exact && !rest.is_multiple_of(length)) {
            continue;
        }
        let _ = write!(text, "{}{unit}", rest / length);
        rest %= length;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_as_in_go() {
        assert_eq!(quote("a\"b\\c\nd\x00\x7f"), "\"a\\\"b\\\\c\\nd\\x00\\x7f\"");
        assert_eq!(quote("\u{200b}é\u{1F600}"), "\"\\u200bé\u{1F600}\"");
        assert_eq!(quote("e\u{301}"), "\"e\u{301}\"");
        assert_eq!(quote_bytes(b"a\xc5z"), "\"a\\xc5z\"");
        assert_eq!(quote_char('\''), "'\\''");
        assert_eq!(quote_char('"'), "'\"'");
    }

    #[test]
    fn floats_are_written_as_in_go() {
        for (value, general, fixed) in [
            (0.0, "0", "0"),
            (-0.0, "-0", "-0"),
            (1.5, "1.5", "1.5"),
            (100_000.0, "100000", "100000"),
            (1e6, "1e+06", "1000000"),
            (-123_456_789.0, "-1.23456789e+08", "-123456789"),
            (1e21, "1e+21", "1000000000000000000000"),
            (1.25e-5, "1.25e-05", "0.0000125"),
            (0.0001, "0.0001", "0.0001"),
            (f64::NEG_INFINITY, "-Inf", "-Inf"),
            (f64::NAN, "NaN", "NaN"),
        ] {
            assert_eq!(float_g(value), general);
            assert_eq!(float_f(value), fixed);
        }
    }

    #[test]
    fn durations_are_written_in_descending_units() {
        for (milliseconds, text) in [
            (0, "0s"),
            (1, "1ms"),
            (90_000, "1m30s"),
            (-300_000, "-5m"),
            (7 * 86_400_000, "1w"),
            (8 * 86_400_000, "8d"),
            (365 * 86_400_000, "1y"),
            (90 * 86_400_000 + 3_600_000, "90d1h"),
        ] {
            assert_eq!(duration(milliseconds), text);
        }
    }
}
