//! Floats in the syntax of Go's `strconv.ParseFloat`, which Prometheus applies to `le` labels.

/// Parses a decimal or hexadecimal float, infinity or NaN. Returns `None` for other text and on overflow.
pub(crate) fn parse_float(text: &str) -> Option<f64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        // NaN takes no sign.
        return text
            .parse()
            .ok()
            .filter(|value: &f64| !value.is_nan() || unsigned == text);
    }
    let magnitude = match unsigned.split_at_checked(2) {
        // An underscore may follow the `0x` prefix. Prepend a zero, so that such an underscore is between two digits.
        Some(("0x" | "0X", rest)) => hexadecimal(&without_underscores(&format!("0{rest}"), 16)?[1..])?,
        _ if unsigned.contains('_') => without_underscores(unsigned, 10)?.parse().ok()?,
        _ => unsigned.parse().ok()?,
    };
    let value = if text.starts_with('-') { -magnitude } else { magnitude };
    value.is_finite().then_some(value)
}

/// Removes underscores. Returns `None` unless each is between two digits.
fn without_underscores(text: &str, radix: u32) -> Option<String> {
    let is_digit = |c: char| c.is_digit(radix);
    let separates = |(at, _): (usize, &str)| text[..at].ends_with(is_digit) && text[at + 1..].starts_with(is_digit);
    text.match_indices('_').all(separates).then(|| text.replace('_', ""))
}

/// Parses a hexadecimal mantissa with a mandatory binary exponent, such as `1.8p3`.
fn hexadecimal(text: &str) -> Option<f64> {
    let (digits, exponent) = text.split_once(['p', 'P'])?;
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let mut exponent = i64::from(exponent.parse::<i32>().ok()?) - 4 * fraction.len() as i64;
    let mut mantissa = 0u64;
    for digit in whole.chars().chain(fraction.chars()) {
        let digit = u64::from(digit.to_digit(16)?);
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | digit;
        } else {
            // The mantissa is full. Record only whether the remaining digits are nonzero, which breaks rounding ties.
            mantissa |= u64::from(digit != 0);
            exponent += 4;
        }
    }
    // Apply the power of two in two halves, because the full power may overflow or underflow even if the result does
    // not.
    let exponent = exponent.clamp(-2000, 2000) as i32;
    Some(mantissa as f64 * 2f64.powi(exponent / 2) * 2f64.powi(exponent - exponent / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_are_parsed_as_in_go() {
        for (text, value) in [
            ("+Inf", f64::INFINITY),
            (".2", 0.2),
            ("1e0", 1.0),
            ("1_000", 1000.0),
            ("0x1p2", 4.0),
            ("-0X_1.8P-1", -0.75),
            ("0x1p-1074", 5e-324),
            ("0x1.fffffffffffff0001p1023", f64::MAX),
        ] {
            assert_eq!(parse_float(text), Some(value), "{text}");
        }
        for text in [
            "",
            "Hello World",
            "1e999",
            "+NaN",
            "--1",
            "0x10",
            "0xp1",
            "0x1p1024",
            "1_",
            "1_.0",
            "0é",
        ] {
            assert_eq!(parse_float(text), None, "{text}");
        }
    }

    #[test]
    fn hexadecimal_floats_parse_exactly_for_every_exponent() {
        for exponent in 1..2047u64 {
            let fraction = exponent.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 12;
            let text = format!("0x1.{fraction:013x}p{}", exponent as i64 - 1023);
            assert_eq!(
                parse_float(&text).map(f64::to_bits),
                Some(exponent << 52 | fraction),
                "{text}"
            );
        }
    }
}
