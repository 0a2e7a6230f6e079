//! Floats in the formats of Go's `strconv.FormatFloat`.

/// The precision beyond which all decimal digits of any float are zero.
const EXACT_PRECISION: usize = 1100;

/// Formats a finite, non-negative `value` according to a `printf` verb. Without a precision, uses the fewest digits
/// that round-trip.
pub(super) fn format(value: f64, verb: char, precision: Option<usize>) -> String {
    let text = match verb {
        'b' => {
            let (mantissa, exponent) = decompose(value);
            format!("{mantissa}p{:+}", exponent - 52)
        }
        'x' | 'X' => hexadecimal(value, precision),
        'e' | 'E' => {
            let (mantissa, exponent) = scientific(value, precision);
            format!("{mantissa}e{exponent:+03}")
        }
        'f' | 'F' => match precision {
            Some(precision) => {
                let exact = precision.min(EXACT_PRECISION);
                format!("{value:.exact$}{}", "0".repeat(precision - exact))
            }
            None => value.to_string(),
        },
        _ => general(value, precision),
    };
    match verb.is_ascii_uppercase() {
        true => text.to_ascii_uppercase(),
        false => text,
    }
}

/// Formats `value` like Go's `%.4g`.
pub(super) fn four_digits(value: f64) -> String {
    match value {
        _ if !value.is_finite() => promql::format::float_g(value),
        _ if value.is_sign_negative() => format!("-{}", general(-value, Some(4))),
        _ => general(value, Some(4)),
    }
}

fn scientific(value: f64, precision: Option<usize>) -> (String, i32) {
    let text = match precision {
        Some(precision) => format!("{value:.*e}", precision.min(EXACT_PRECISION)),
        None => format!("{value:e}"),
    };
    let (mantissa, exponent) = text.split_once('e').unwrap_or_default();
    let zeros = "0".repeat(precision.unwrap_or(0).saturating_sub(EXACT_PRECISION));
    (format!("{mantissa}{zeros}"), exponent.parse().unwrap_or(0))
}

fn general(value: f64, precision: Option<usize>) -> String {
    let Some(precision) = precision.map(|precision| precision.clamp(1, EXACT_PRECISION)) else {
        return promql::format::float_g(value);
    };
    let trimmed = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    match scientific(value, Some(precision - 1)) {
        (mantissa, exponent) if exponent < -4 || exponent >= precision as i32 => {
            format!("{}e{exponent:+03}", trimmed(&mantissa))
        }
        (_, exponent) => trimmed(&format!("{value:.*}", (precision as i32 - 1 - exponent) as usize)),
    }
}

/// Splits a float into its 53-bit mantissa and the binary exponent of the mantissa's highest bit.
fn decompose(value: f64) -> (u64, i32) {
    let (fraction, exponent) = (value.to_bits() & ((1 << 52) - 1), (value.to_bits() >> 52) as i32);
    match exponent {
        0 => (fraction, -1022),
        _ => (fraction | 1 << 52, exponent - 1023),
    }
}

fn hexadecimal(value: f64, precision: Option<usize>) -> String {
    let (mut mantissa, mut exponent) = decompose(value);
    let shift = mantissa.leading_zeros() - 11;
    (mantissa, exponent) = (
        mantissa << shift,
        if mantissa == 0 { 0 } else { exponent - shift as i32 },
    );
    if let Some(precision @ ..13) = precision {
        let unit = 1 << (52 - 4 * precision);
        let (excess, is_odd) = (mantissa % unit, mantissa / unit % 2 == 1);
        mantissa -= excess;
        if excess > unit / 2 || (excess == unit / 2 && is_odd) {
            mantissa += unit;
        }
        if mantissa >> 53 > 0 {
            (mantissa, exponent) = (mantissa >> 1, exponent + 1);
        }
    }
    let mut digits = format!("{:013x}", mantissa & ((1 << 52) - 1))
        .trim_end_matches('0')
        .to_owned();
    digits += &"0".repeat(precision.unwrap_or(0).saturating_sub(digits.len()));
    let point = if digits.is_empty() { "" } else { "." };
    format!("0x{}{point}{digits}p{exponent:+03}", mantissa >> 52)
}
