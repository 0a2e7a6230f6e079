//! Go's syntax of numbers, characters and strings.

/// A numeric constant. Its type depends on where it is used.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Number {
    Int(i64),
    Float(f64),
    /// An integer that fits `u64` but not `i64`. It parses, but evaluating it is an error.
    TooLarge,
}

pub(super) fn number(text: &str) -> Result<Number, String> {
    if text.ends_with('i') {
        return Err(format!("complex numbers are not supported: {text:?}"));
    }
    match (integer(text), float(text)) {
        (Some(int), _) if i64::try_from(int).is_ok() => Ok(Number::Int(int as i64)),
        (Some(int), _) if u64::try_from(int).is_ok() && !text.starts_with('+') => Ok(Number::TooLarge),
        (_, Ok(float)) if text.contains(['.', 'e', 'E', 'p', 'P']) => Ok(Number::Float(float)),
        (_, Ok(_)) => Err(format!("integer overflow: {text:?}")),
        (_, Err(_)) => Err(format!("illegal number syntax: {text:?}")),
    }
}

fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['+', '-']).unwrap_or(text))
}

/// Returns a number literal in lower case and without underscores, or `None` if an underscore is neither between digits
/// nor after a base prefix.
fn normalized(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let radix = if text.starts_with("0x") { 16 } else { 10 };
    let is_digit = |c: char| c.is_digit(radix);
    let is_well_placed = |(at, _): (usize, &str)| {
        let (before, after) = (&text[..at], &text[at + 1..]);
        (before.ends_with(is_digit) || matches!(before, "0x" | "0o" | "0b")) && after.starts_with(is_digit)
    };
    text.match_indices('_')
        .all(is_well_placed)
        .then(|| text.replace('_', ""))
}

fn integer(text: &str) -> Option<i128> {
    let (is_negative, text) = split_sign(text);
    let text = normalized(text)?;
    let (radix, digits) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, radix)| Some((radix, text.strip_prefix(prefix).filter(|rest| !rest.is_empty())?)))
        .unwrap_or((10, &text));
    let value = i128::from(u64::from_str_radix(digits, radix).ok()?);
    Some(if is_negative { -value } else { value })
}

/// Parses a float like Go's `strconv.ParseFloat`. The error is the reason that Go would give.
pub(super) fn float(text: &str) -> Result<f64, &'static str> {
    const SYNTAX: &str = "invalid syntax";
    let (is_negative, unsigned) = split_sign(text);
    let plain = normalized(unsigned).ok_or(SYNTAX)?;
    if plain.starts_with(['+', '-']) || (plain == "nan" && unsigned.len() < text.len()) {
        return Err(SYNTAX);
    }
    let value = match plain.strip_prefix("0x") {
        Some(digits) => hexadecimal_float(digits).ok_or(SYNTAX)?,
        None => plain.parse().map_err(|_| SYNTAX)?,
    };
    if value.is_infinite() && !plain.starts_with("inf") {
        return Err("value out of range");
    }
    Ok(if is_negative { -value } else { value })
}

fn hexadecimal_float(text: &str) -> Option<f64> {
    let (mantissa, exponent) = text.split_once('p')?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = u128::from_str_radix(&format!("{whole}{fraction}"), 16).ok()?;
    let exponent = exponent.parse::<i32>().ok()?.saturating_sub(4 * fraction.len() as i32);
    let half = exponent.clamp(-2000, 2000) / 2;
    Some(digits as f64 * 2f64.powi(half) * 2f64.powi(exponent.clamp(-2000, 2000) - half))
}

/// What an escape sequence stands for.
enum Escaped {
    Byte(u8),
    Char(char),
}

/// Reads the escape sequence that follows a backslash.
fn escape(rest: &mut &str, quote: char) -> Option<Escaped> {
    let first = rest.chars().next()?;
    let (skipped, digits, radix) = match first {
        'x' => (1, 2, 16),
        'u' => (1, 4, 16),
        'U' => (1, 8, 16),
        '0'..='7' => (0, 3, 8),
        _ => {
            let simple = "abfnrtv\\"
                .find(first)
                .map(|index| b"\x07\x08\x0c\n\r\t\x0b\\"[index] as char);
            *rest = &rest[first.len_utf8()..];
            return simple.or((first == quote).then_some(quote)).map(Escaped::Char);
        }
    };
    let text = rest
        .get(skipped..skipped + digits)
        .filter(|text| !text.starts_with('+'))?;
    let code = u32::from_str_radix(text, radix).ok()?;
    *rest = &rest[skipped + digits..];
    match first {
        'u' | 'U' => char::from_u32(code).map(Escaped::Char),
        _ => u8::try_from(code).ok().map(Escaped::Byte),
    }
}

/// The value of a string constant, given with its quotes.
pub(super) fn string(quoted: &str) -> Option<String> {
    let mut rest = &quoted[1..quoted.len() - 1];
    if quoted.starts_with('`') {
        return Some(rest.replace('\r', ""));
    }
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some((plain, escaped)) = rest.split_once('\\') {
        bytes.extend(plain.bytes());
        rest = escaped;
        match escape(&mut rest, '"')? {
            Escaped::Byte(byte) => bytes.push(byte),
            Escaped::Char(c) => bytes.extend(c.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    bytes.extend(rest.bytes());
    Some(lossy(&bytes))
}

/// The value of a character constant, given with its quotes.
pub(super) fn character(quoted: &str) -> Option<Number> {
    let mut chars = quoted[1..quoted.len() - 1].chars();
    let (first, mut rest) = (chars.next()?, chars.as_str());
    let code = match first {
        '\\' => match escape(&mut rest, '\'')? {
            Escaped::Byte(byte) => byte.into(),
            Escaped::Char(c) => c as i64,
        },
        c => c as i64,
    };
    rest.is_empty().then_some(Number::Int(code))
}

/// Converts bytes to a string, replacing each invalid byte with U+FFFD, as Go does when it encodes a string as JSON.
pub(super) fn lossy(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}
