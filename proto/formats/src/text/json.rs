//! The JSON lines of VictoriaMetrics: `{"metric":{"__name__":"up"},"values":[1,0],"timestamps":[1000,2000]}`.
//!
//! They are not quite JSON, since `vmctl` writes a bare `NaN` or `+Inf`. A line may hold years of samples, so its two
//! arrays are read side by side and in batches.

use super::{ExtraLabels, float, integer, line_end, line_number, skip_blanks, split_at_first, utf8_body};
use crate::sink::{Key, Locator, Series, Sink, quoted};
use model::sample::{FloatSample, STALE_NAN};
use std::ops::Range;

/// Maximum length of the object `metric`.
const METRIC_BYTES_MAX: usize = 64 << 10;

/// Maximum number of samples that are passed on at once.
const BATCH: usize = 1024;

/// A float holds every integer with this many digits.
const EXACT_DIGITS: usize = 15;

/// A body of JSON lines.
pub struct Lines<'a> {
    pub(crate) body: &'a [u8],
    extra: ExtraLabels,
}

#[derive(Default)]
pub(crate) struct Cursor {
    offset: usize,
    line: Option<Line>,
    batch: Vec<FloatSample>,
}

/// A line, with the unread parts of its arrays as ranges of the body.
struct Line {
    key: Key,
    locator: Locator,
    values: Range<usize>,
    timestamps: Range<usize>,
    unread: usize,
}

impl<'a> Lines<'a> {
    pub(crate) fn new(body: &'a [u8], query: &str) -> Result<Self, String> {
        let mut extra = ExtraLabels::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            if name != "extra_label" {
                let shown = quoted(name.as_bytes());
                return Err(format!("unknown parameter {shown}; supported is extra_label"));
            }
            extra.add(&value)?;
        }
        let body = utf8_body(body)?;
        Ok(Self { body, extra })
    }

    pub(crate) fn fill(&self, cursor: &mut Cursor, sink: &mut impl Sink) -> bool {
        let request_key = self.extra.key("json", sink);
        loop {
            let line = cursor.line.as_mut().filter(|line| line.unread > 0);
            if line.is_none() && cursor.offset >= self.body.len() {
                return false;
            }
            if sink.is_full() {
                return true;
            }
            if let Some(line) = line {
                self.pass_batch(line, &mut cursor.batch, sink);
                continue;
            }
            let (start, end) = (cursor.offset, line_end(self.body, cursor.offset));
            cursor.offset = end + 1;
            if !skip_blanks(&self.body[start..end]).is_empty() {
                match self.line(start..end, |metric| sink.combine(request_key, sink.hash(metric))) {
                    Ok(line) => cursor.line = Some(line),
                    Err(cause) => sink.reject(|| format!("line {}: {cause}", line_number(self.body, start))),
                }
            }
        }
    }

    fn line(&self, range: Range<usize>, key_of: impl FnOnce(&[u8]) -> Key) -> Result<Line, String> {
        let offset = |rest: &[u8]| range.end - rest.len();
        let (mut metric, mut values, mut timestamps) = (None, None, None);
        let rest = members(&self.body[range.clone()], |name, text| {
            let (slot, part, rest) = match &*name {
                "metric" => {
                    let len = labels(text)?.1;
                    (&mut metric, offset(text)..offset(text) + len, &text[len..])
                }
                "values" | "timestamps" => {
                    let items = after(b'[', text)?;
                    let end = &items[memchr::memchr(b']', items).unwrap_or(items.len())..];
                    let slot = if name == "values" { &mut values } else { &mut timestamps };
                    (slot, offset(items)..offset(end), after(b']', end)?)
                }
                _ => return Err(format!("unknown key {}", quoted(name.as_bytes()))),
            };
            match slot.replace(part) {
                None => Ok(rest),
                Some(_) => Err(format!("the key {name} is given twice")),
            }
        })?;
        if !rest.is_empty() {
            return Err("expected one object per line (curl -d removes line breaks: use --data-binary)".to_owned());
        }
        let (Some(metric), Some(values), Some(timestamps)) = (metric, values, timestamps) else {
            return Err("expected the keys metric, values and timestamps".to_owned());
        };
        let count = |items: &Range<usize>| match &self.body[items.clone()] {
            [] => 0,
            items => memchr::memchr_iter(b',', items).count() + 1,
        };
        let (unread, times) = (count(&values), count(&timestamps));
        if unread != times {
            return Err(format!("{unread} values, but {times} timestamps"));
        }
        let locator = Locator {
            offset: metric.start as u32,
            detail: metric.len() as u32,
        };
        Ok(Line {
            key: key_of(&self.body[metric]),
            locator,
            values,
            timestamps,
            unread,
        })
    }

    fn pass_batch(&self, line: &mut Line, batch: &mut Vec<FloatSample>, sink: &mut impl Sink) {
        let next = |items: &mut Range<usize>| {
            let item = split_at_first(&self.body[items.clone()], |byte| byte == b',').0;
            skip_item(items, item.len());
            item.trim_ascii()
        };
        batch.clear();
        for _ in 0..line.unread.min(BATCH) {
            line.unread -= 1;
            if let Some((value, value_len)) = plain_value(&self.body[line.values.clone()])
                && let Some((at, time_len)) = plain_time(&self.body[line.timestamps.clone()])
            {
                skip_item(&mut line.values, value_len);
                skip_item(&mut line.timestamps, time_len);
                batch.push(FloatSample { at, value, start: 0 });
                continue;
            }
            let (text, time) = (next(&mut line.values), next(&mut line.timestamps));
            match value(text).zip(integer(time)) {
                Some((value, at)) => batch.push(FloatSample { at, value, start: 0 }),
                None => sink.reject(|| {
                    let number = line_number(self.body, line.locator.offset as usize);
                    let (text, time) = (quoted(text), quoted(time));
                    format!("line {number}: invalid sample {text} at {time}: expected a number and Unix milliseconds")
                }),
            }
        }
        if !batch.is_empty() {
            sink.floats(line.key, line.locator, batch);
        }
    }

    pub(crate) fn series<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        let (labels, _) = labels(&self.body[locator.offset as usize..][..locator.detail as usize])?;
        let mut pairs = Vec::from_iter(labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        self.extra.apply(&mut pairs);
        Ok(read(Series {
            labels: &pairs,
            metadata: None,
            is_typed: false,
        }))
    }
}

/// Moves past an item of `len` bytes and its comma.
#[inline]
fn skip_item(items: &mut Range<usize>, len: usize) {
    items.start = items.end.min(items.start + len + 1);
}

/// Appends the digits at the start of `text` to `number`, at most `most` of them. Returns the result and their count.
#[inline]
fn digits(text: &[u8], mut number: i64, most: usize) -> (i64, usize) {
    let mut count = 0;
    if most >= 8
        && let Some(eight) = text.first_chunk().and_then(eight_digits)
    {
        (number, count) = (number * 100_000_000 + eight, 8);
    }
    for byte in text
        .iter()
        .take(most)
        .skip(count)
        .take_while(|byte| byte.is_ascii_digit())
    {
        (number, count) = (number * 10 + i64::from(byte - b'0'), count + 1);
    }
    (number, count)
}

/// Converts eight digits at once, by adding neighbouring digits, then pairs, then groups of four.
#[inline]
fn eight_digits(text: &[u8; 8]) -> Option<i64> {
    let ones = u64::from_le_bytes(*text) ^ 0x3030_3030_3030_3030;
    if (ones | ones.wrapping_add(0x7676_7676_7676_7676)) & 0x8080_8080_8080_8080 != 0 {
        return None;
    }
    let twos = (ones * 10 + (ones >> 8)) & 0x00ff_00ff_00ff_00ff;
    let fours = (twos * 100 + (twos >> 16)) & 0x0000_ffff_0000_ffff;
    Some(i64::from((fours * 10_000 + (fours >> 32)) as u32))
}

#[inline]
fn is_item(items: &[u8], len: usize) -> bool {
    len > 0 && matches!(items.get(len), None | Some(b','))
}

/// Reads the first item in one pass, with its length, if it has only digits.
#[inline]
fn plain_time(items: &[u8]) -> Option<(i64, usize)> {
    Some(digits(items, 0, EXACT_DIGITS)).filter(|(_, len)| is_item(items, *len))
}

/// Like [`plain_time`], with an optional decimal point. The division of two exact floats is correctly rounded.
#[inline]
fn plain_value(items: &[u8]) -> Option<(f64, usize)> {
    let (whole, len) = digits(items, 0, EXACT_DIGITS);
    let [b'.', fraction @ ..] = &items[len..] else {
        return is_item(items, len).then_some((whole as f64, len));
    };
    let (number, decimals) = digits(fraction, whole, EXACT_DIGITS - len);
    is_item(fraction, decimals).then(|| (number as f64 / 10_i64.pow(decimals as u32) as f64, len + 1 + decimals))
}

/// Exporters write a staleness marker as `null` or `NaN`. Stored as an ordinary NaN, it would spoil every aggregate
/// for five minutes after a series ends.
fn value(text: &[u8]) -> Option<f64> {
    let value = match text {
        b"null" => f64::NAN,
        [b'"', inner @ .., b'"'] => float(inner)?,
        _ => float(text)?,
    };
    Some(if value.is_nan() { STALE_NAN } else { value })
}

/// Reads the object of labels at the start of `text`, and returns them with its length.
fn labels(text: &[u8]) -> Result<(Vec<(String, String)>, usize), String> {
    let (head, mut labels) = (&text[..text.len().min(METRIC_BYTES_MAX)], Vec::new());
    let rest = members(head, |name, text| {
        let (value, rest) = string(text)?;
        labels.push((name, value));
        Ok(rest)
    });
    let rest =
        rest.map_err(|cause| format!("metric must be an object of strings, up to {METRIC_BYTES_MAX} bytes: {cause}"))?;
    Ok((labels, head.len() - rest.len()))
}

/// Reads an object and returns what follows it. `member` gets each key, and does the same for its value.
fn members<'a>(
    text: &'a [u8],
    mut member: impl FnMut(String, &'a [u8]) -> Result<&'a [u8], String>,
) -> Result<&'a [u8], String> {
    let mut rest = after(b'{', text)?;
    loop {
        let (name, more) = string(rest)?;
        match skip_blanks(member(name, after(b':', more)?)?) {
            [b',', more @ ..] => rest = skip_blanks(more),
            end => return after(b'}', end),
        }
    }
}

fn string(text: &[u8]) -> Result<(String, &[u8]), String> {
    let head = &text[..text.len().min(METRIC_BYTES_MAX)];
    let mut strings = serde_json::Deserializer::from_slice(head).into_iter();
    match strings.next() {
        Some(Ok(string)) => Ok((string, &text[strings.byte_offset()..])),
        _ => match go_string(head) {
            Some((string, len)) => Ok((string, &text[len..])),
            None => Err(format!("expected a JSON string at {}", quoted(text))),
        },
    }
}

/// Reads a string with Go's escapes, as `vmctl` writes control characters, and returns it with its length in `text`.
fn go_string(text: &[u8]) -> Option<(String, usize)> {
    let (mut rest, mut bytes) = (text.strip_prefix(b"\"")?, Vec::new());
    let hex = |rest: &mut &[u8], len: usize| {
        rest.split_off(..len)?
            .iter()
            .try_fold(0, |code, digit| Some(code << 4 | char::from(*digit).to_digit(16)?))
    };
    loop {
        match *rest.split_off_first()? {
            b'"' => return Some((String::from_utf8(bytes).ok()?, text.len() - rest.len())),
            b'\\' => match *rest.split_off_first()? {
                b'x' => bytes.push(hex(&mut rest, 2)? as u8),
                kind @ (b'u' | b'U') => {
                    let code = hex(&mut rest, if kind == b'u' { 4 } else { 8 })?;
                    bytes.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes());
                }
                kind => bytes.push(b"\x07\x08\t\n\x0b\x0c\r\"\\"[memchr::memchr(kind, b"abtnvfr\"\\")?]),
            },
            byte => bytes.push(byte),
        }
    }
}

/// Skips the byte `expected` and the blanks around it.
fn after(expected: u8, text: &[u8]) -> Result<&[u8], String> {
    let rest = skip_blanks(text).strip_prefix(&[expected]).map(skip_blanks);
    rest.ok_or_else(|| format!("expected {:?} at {}", char::from(expected), quoted(text)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn plain_items_are_read_as_by_the_general_parsers(item in "[0-9]{0,17}[.e-]?[0-9]{0,17}", rest in "(,1)?") {
            let items = format!("{item}{rest}");
            if let Some((number, len)) = plain_value(items.as_bytes()) {
                prop_assert_eq!((Some(number), len), (value(item.as_bytes()), item.len()));
            }
            let time = integer(item.as_bytes()).filter(|_| item.len() <= EXACT_DIGITS && !item.starts_with('-'));
            prop_assert_eq!(plain_time(items.as_bytes()), time.map(|at| (at, item.len())));
        }
    }
}
