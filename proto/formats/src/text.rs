//! The line-oriented formats, and what they share: lines, numbers and query parameters.

pub(crate) mod json;
pub mod prometheus;
pub mod influx;

use crate::sink::{Key, Pair, Sink, quoted};
use model::label::METRIC_NAME;

/// Labels that the URL adds to every series of a request.
#[derive(Debug, Default)]
struct ExtraLabels(Vec<(String, String)>);

impl ExtraLabels {
    const MAX: usize = 64;

    /// Parses the `NAME=VALUE` of one `extra_label` query parameter and adds that label.
    fn add(&mut self, parameter: &str) -> Result<(), String> {
        let shown = quoted(parameter.as_bytes());
        let (name, value) = parameter
            .split_once('=')
            .filter(|(name, _)| !name.is_empty() && *name != METRIC_NAME)
            .ok_or_else(|| {
                format!("invalid extra_label {shown}: expected NAME=VALUE, such as extra_label=job=backup")
            })?;
        if self.has(name.as_bytes()) {
            return Err(format!("invalid extra_label {shown}: the label is given twice"));
        }
        if self.0.len() == Self::MAX {
            return Err(format!("more than {} extra_label parameters", Self::MAX));
        }
        self.0.push((name.to_owned(), value.to_owned()));
        Ok(())
    }

    fn has(&self, name: &[u8]) -> bool {
        self.0.iter().any(|(own, _)| own.as_bytes() == name)
    }

    /// Hashes the format name and the extra labels into the base key, from which the keys of all series in the request
    /// are derived.
    fn key(&self, format: &str, sink: &impl Sink) -> Key {
        let texts = self.0.iter().flat_map(|(name, value)| [name, value]);
        let first = sink.combine(sink.hash(format.as_bytes()), self.0.len() as Key);
        texts.fold(first, |key, text| sink.combine(key, sink.hash(text.as_bytes())))
    }

    /// Adds these labels to `pairs`, replacing those of the same name.
    fn apply<'a>(&'a self, pairs: &mut Vec<Pair<'a>>) {
        pairs.retain(|(name, _)| !self.has(name));
        pairs.extend(self.0.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
    }
}

/// Returns the body without a UTF-8 byte-order mark. Rejects UTF-16, other protocols, and bodies whose line feeds are
/// missing.
fn utf8_body(body: &[u8]) -> Result<&[u8], String> {
    if body.starts_with(b"\xff\xfe") || body.starts_with(b"\xfe\xff") {
        return Err("the body is UTF-16 text; convert it to UTF-8".to_owned());
    }
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    if let Some(cause) = other_protocol(body) {
        return Err(cause.to_owned());
    }
    let cause = match body.trim_ascii() {
        text if memchr::memchr(b'\n', text).is_some() || text == b"# EOF" => return Ok(body),
        text if memchr::memchr(b'\r', text).is_some() => "lines end with a lone CR; use LF or CRLF",
        // Reject a body that is a single comment without a line break. It may be a whole exposition whose line breaks
        // were stripped, and accepting it would acknowledge samples without storing them.
        [b'#', ..] if !body.ends_with(b"\n") => {
            "the body is a single comment (curl -d removes line breaks: use --data-binary)"
        }
        _ => return Ok(body),
    };
    Err(format!("line 1: {cause}"))
}

/// Returns an error message if the body is binary or OTLP JSON. Only its start is inspected, so damage in later lines
/// rejects only those lines.
fn other_protocol(body: &[u8]) -> Option<&'static str> {
    let head = &body[..body.len().min(64)];
    let is_control = |byte: &u8| *byte < b' ' && !b"\t\r\n".contains(byte);
    let controls = head.iter().filter(|byte| is_control(byte)).count();
    // Detect a binary body. Protobuf and snappy begin with tags and lengths, which look like control characters; the
    // protobuf tag of field 1 is the same byte as a line feed.
    let first_line = split_at_first(head, |byte| byte == b'\n').0.trim_ascii();
    let begins_with_text = first_line.contains(&b' ') && !first_line.iter().any(is_control);
    if !begins_with_text
        && controls >= 2
        && head.iter().take(8).any(is_control)
        && head.iter().take(12).any(|byte| *byte == b'\n')
    {
        return Some("the body is binary, not text; send remote write to /api/v1/write and OTLP to /v1/metrics");
    }
    let key = body.trim_ascii_start().strip_prefix(b"{")?.trim_ascii_start();
    (key.starts_with(b"\"resourceMetrics\":") || key.starts_with(b"\"resource_metrics\":"))
        .then_some("the body is OTLP JSON; send it to /v1/metrics")
}

/// The first line that is neither blank nor a comment.
fn first_entry(body: &[u8]) -> &[u8] {
    let mut lines = body.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.find(|line| !matches!(line, [] | [b'#', ..])).unwrap_or_default()
}

pub(crate) fn line_number(body: &[u8], offset: usize) -> usize {
    memchr::memchr_iter(b'\n', &body[..offset.min(body.len())]).count() + 1
}

/// The offset of the line feed at or after `from`, or the length of the body.
#[inline]
fn line_end(body: &[u8], from: usize) -> usize {
    memchr::memchr(b'\n', &body[from..]).map_or(body.len(), |len| from + len)
}

#[inline]
fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r')
}

#[inline]
fn skip_blanks(mut text: &[u8]) -> &[u8] {
    while let [first, rest @ ..] = text
        && is_blank(*first)
    {
        text = rest;
    }
    text
}

/// Splits `text` before the first byte for which `ends` holds.
#[inline]
fn split_at_first(text: &[u8], ends: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(|byte| ends(*byte)).unwrap_or(text.len()))
}

/// The next blank-separated word, and what follows it.
#[inline]
fn word(text: &[u8]) -> (&[u8], &[u8]) {
    split_at_first(skip_blanks(text), is_blank)
}

/// A decimal float, `Inf` or `NaN`. A finite number beyond the range of a float is an error.
#[inline]
fn float(text: &[u8]) -> Option<f64> {
    // Fast path for the common case, an unsigned integer. Up to 15 digits convert to a float exactly.
    if (1..=15).contains(&text.len()) {
        let digit = |sum: i64, byte: &u8| byte.is_ascii_digit().then(|| sum * 10 + i64::from(byte - b'0'));
        if let Some(count) = text.iter().try_fold(0, digit) {
            return Some(count as f64);
        }
    }
    let value: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (value.is_finite() || !text.iter().any(u8::is_ascii_digit)).then_some(value)
}

fn integer<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Formats a bucket bound or quantile as Prometheus 3 writes it in the `le` or `quantile` label.
pub(crate) fn bound_text(value: f64) -> String {
    let scientific = format!("{value:e}");
    let parts = scientific
        .split_once('e')
        .and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?)));
    match parts {
        None if value == f64::INFINITY => "+Inf".to_owned(),
        None if value == f64::NEG_INFINITY => "-Inf".to_owned(),
        Some((digits, power)) if !(-4..6).contains(&power) => format!("{digits}e{power:+03}"),
        // Adding zero removes the sign of a negative zero.
        _ => format!("{:?}", value + 0.0),
    }
}
