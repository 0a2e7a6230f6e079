//! Booleans, integers and sizes, written the same way in files and flags.

use serde::{Deserialize, Deserializer, de::Error as _};

/// Parses a YAML 1.1 boolean, in any case.
pub fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Ok(true),
        "false" | "no" | "n" | "off" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Parses `1000`, `1_000`, `1e3` or `0x3e8`. A leading zero does not mean octal.
pub fn parse_integer(text: &str) -> Result<i128, &'static str> {
    const EXPECTED: &str = "expected an integer";
    let text = text.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return u64::from_str_radix(digits, radix).map(i128::from).map_err(|_| EXPECTED);
        }
    }
    // `10.000` means ten thousand in many locales, so it must not be read as ten.
    let exact = |number: &f64| number.fract() == 0.0 && number.abs() < 9e15 && !text.ends_with(".000");
    let float = || text.parse().ok().filter(exact).map(|number| number as i128);
    text.parse().ok().or_else(float).ok_or(EXPECTED)
}

/// Parses a size such as `1048576`, `250MB` or `1.5GiB`. As in Prometheus and Thanos, `KB` and `KiB` both mean 1024.
pub fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    const EXPECTED: &str = "expected a size such as 1048576, 250MB or 1.5GiB";
    if let Ok(bytes) = parse_integer(text) {
        return bytes.try_into().map_err(|_| EXPECTED);
    }
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let power = match text[number.len()..].to_ascii_lowercase().as_str() {
        "b" => 0,
        "kb" | "kib" | "ki" => 1,
        "mb" | "mib" | "mi" => 2,
        "gb" | "gib" | "gi" => 3,
        "tb" | "tib" | "ti" => 4,
        "pb" | "pib" | "pi" => 5,
        _ => return Err(EXPECTED),
    };
    let bytes = number.trim_end().parse::<f64>().map_err(|_| EXPECTED)? * 1024f64.powi(power);
    // Round up, so that a small size does not become zero, which often means "unlimited".
    (0.0..u64::MAX as f64)
        .contains(&bytes)
        .then(|| bytes.ceil() as u64)
        .ok_or(EXPECTED)
}

/// A number of bytes, written as [`parse_bytes`] accepts it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ByteSize(pub u64);

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "" => Ok(Self(0)),
            text => parse_bytes(text).map(Self).map_err(D::Error::custom),
        }
    }
}
