//! The JSON lines of VictoriaMetrics: `{"metric":{"__name__":"up"},"values":[1,0],"timestamps":[1000,2000]}`.
//!
//! They are not quite JSON, since `vmctl` writes a bare `NaN` or `+Inf`. A line may hold years of samples, so its two
//! arrays are read side by side and in batches.

use super::{ExtraLabels, float, integer, line_end, line_number, skip_blanks, split_at_first};
use crate::sink::{Key, Locator, Series, Sink, quoted};
use model::sample::{FloatSample, STALE_NAN};
use std::ops::Range;

/// Maximum length of the object `metric`.
const METRIC_BYTES_MAX: usize = 64 << 10;

/// Maximum number of samples that are passed on at once.
const BATCH: usize = 1024;

/// A body of JSON lines.
pub(crate) struct Lines<'a> {
    pub(super) body: &'a [u8],
    pub(super) extra: &'a ExtraLabels,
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

impl Lines<'_> {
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
                    let end = split_at_first(items, |byte| byte == b']').1;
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
            items.start = items.end.min(items.start + item.len() + 1);
            item.trim_ascii()
        };
        batch.clear();
        for _ in 0..line.unread.min(BATCH) {
            line.unread -= 1;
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
