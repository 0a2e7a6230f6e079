//! Influx line protocol: `measurement,tag=value field=1,other=2 timestamp`.
//!
//! Each numeric or boolean field is a sample of the metric `measurement_field`, with the tags as labels.

use super::{ExtraLabels, float, integer, line_end, line_number, skip_blanks, split_at_first, utf8_body, word};
use crate::sink::{Locator, Pair, Series, Sink, quoted};
use model::{label::METRIC_NAME, sample::FloatSample, time::Timestamp};
use std::{
    borrow::Cow,
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};
use tracing_mutex::parkinglot::Mutex;

/// Name of the label that stores the value of the `db` or `bucket` query parameter.
const DATABASE_LABEL: &[u8] = b"db";

/// Name of the label that stores the value of the `rp` query parameter.
const POLICY_LABEL: &[u8] = b"rp";

/// The name of the default retention policy, which gets no label.
pub const DEFAULT_POLICY: &str = "autogen";

/// Maximum length of a measurement with its tags, as in InfluxDB.
const SERIES_BYTES_MAX: usize = 65_535;

/// Maximum number of fields in one line.
const FIELDS_MAX: usize = 10_000;

/// Limit on the bytes that are parsed again after errors, as a multiple of the body's length.
const REREADS_MAX: usize = 2;

/// The lowest timestamp accepted when the request has no `precision` parameter: March 1973 in nanoseconds. A lower one
/// is rejected, because it is probably in another unit.
const NANOSECONDS_MIN: i64 = 100_000_000_000_000_000;

/// A body of line protocol.
pub struct Document<'a> {
    pub(crate) body: &'a [u8],
    /// Nanoseconds per unit of the timestamps, if the request states it.
    precision: Option<i64>,
    now: Timestamp,
    database: String,
    /// The retention policy; empty for the default one.
    policy: String,
    extra: ExtraLabels,
    /// The offset and error of the last line with invalid tags, cached because every field of that line reports the
    /// same error.
    invalid: Mutex<Option<(u32, String)>>,
    has_doubtful_tag: AtomicBool,
}

#[derive(Default)]
pub(crate) struct Cursor {
    offset: usize,
    /// The fields of the current line: the byte range of the name, and the value unless it is a string.
    fields: Vec<(Range<usize>, Option<f64>)>,
    /// Number of bytes that were parsed a second time after an error in an entry that spans several lines.
    reread: usize,
    /// Whether a sample or an invalid line was reported.
    has_result: bool,
}

impl<'a> Document<'a> {
    /// Creates a decoder for `body`. `query` is the URL's query string, and `now` is the timestamp for lines that have
    /// none.
    pub fn new(body: &'a [u8], query: &str, now: Timestamp) -> Result<Self, String> {
        let mut document = Self {
            body: utf8_body(body)?,
            precision: None,
            now,
            database: String::new(),
            policy: String::new(),
            extra: ExtraLabels::default(),
            invalid: Mutex::default(),
            has_doubtful_tag: AtomicBool::new(false),
        };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                _ if value.is_empty() => {}
                "extra_label" => document.extra.add(&value)?,
                "precision" => document.precision = Some(precision(&value)?),
                "db" | "bucket" => document.database = value.into_owned(),
                "rp" if value == DEFAULT_POLICY => {}
                "rp" => document.policy = value.into_owned(),
                // Ignored: clients send these automatically, for InfluxDB features that have no counterpart here.
                "org" | "orgID" | "consistency" | "u" | "p" => {}
                _ => {
                    let shown = quoted(name.as_bytes());
                    return Err(format!(
                        "unknown parameter {shown}; supported are precision, db, rp, bucket and extra_label"
                    ));
                }
            }
        }
        Ok(document)
    }

    /// Whether a tag value of a series that was decoded may have been meant as two tags.
    pub fn has_doubtful_tag(&self) -> bool {
        self.has_doubtful_tag.load(Relaxed)
    }

    pub(crate) fn fill(&self, cursor: &mut Cursor, sink: &mut impl Sink) -> bool {
        let body = self.body;
        let add = |key, text: &String| sink.combine(key, sink.hash(text.as_bytes()));
        let request_key = add(add(self.extra.key("influx", sink), &self.database), &self.policy);
        // Cache the last timestamp as text and parsed value, because most lines repeat the previous line's.
        let mut last_time = (&b""[..], self.now);
        while cursor.offset < body.len() {
            if sink.is_full() {
                return true;
            }
            let start = self.after_blanks(cursor.offset);
            if matches!(body.get(start), None | Some(b'\n' | b'#')) {
                cursor.offset = line_end(body, start) + 1;
                continue;
            }
            match self.line(start, cursor, &mut last_time) {
                Ok(series) => {
                    let series_key = sink.combine(request_key, sink.hash(series));
                    for (name, value) in &cursor.fields {
                        let Some(value) = *value else {
                            sink.skip_string();
                            continue;
                        };
                        cursor.has_result = true;
                        let key = sink.combine(series_key, sink.hash(&body[name.clone()]));
                        let (offset, detail, at) = (start as u32, name.start as u32, last_time.1);
                        sink.float(key, Locator { offset, detail }, FloatSample { at, value, start: 0 });
                    }
                }
                Err(cause) => {
                    let is_first = !std::mem::replace(&mut cursor.has_result, true);
                    let hint = match is_first && is_exposition(&body[start..line_end(body, start)]) {
                        true => "; if this is Prometheus text, send it to /api/v1/import/prometheus",
                        false => "",
                    };
                    sink.reject(|| format!("line {}: {cause}{hint}", line_number(body, start)));
                    // Skip only to the next line feed, even inside quotes, so that a stray quote does not also discard
                    // the following lines.
                    cursor.offset = line_end(body, start) + 1;
                    // Resuming at the next line parses the rest of a multi-line entry again. To avoid quadratic time,
                    // skip the whole entry once the bytes parsed twice exceed their limit.
                    let reached = cursor.fields.last().map_or(0, |(name, _)| name.end);
                    cursor.reread += reached.saturating_sub(cursor.offset);
                    if cursor.reread > REREADS_MAX * body.len() && reached > cursor.offset {
                        cursor.offset = line_end(body, reached) + 1;
                    }
                }
            }
        }
        false
    }

    /// Reads the line at `start` into `cursor.fields` and `last_time`, and returns its measurement and tags unparsed.
    #[inline]
    fn line(
        &self,
        start: usize,
        cursor: &mut Cursor,
        last_time: &mut (&'a [u8], Timestamp),
    ) -> Result<&'a [u8], String> {
        let body = self.body;
        let series = series_text(&body[start..]);
        if series.len() > SERIES_BYTES_MAX {
            return Err(format!("the measurement and tags exceed {SERIES_BYTES_MAX} bytes"));
        }
        let mut offset = self.after_blanks(start + series.len());
        if matches!(body.get(offset), None | Some(b'\n')) {
            return Err("the fields are missing: expected `measurement,tag=value field=1`".to_owned());
        }
        cursor.fields.clear();
        loop {
            if cursor.fields.len() == FIELDS_MAX {
                return Err(format!("more than {FIELDS_MAX} fields"));
            }
            let (name, rest) = token(&body[offset..], ends_field_name);
            let Some(rest) = rest.strip_prefix(b"=").filter(|_| !name.is_empty()) else {
                return Err(format!("invalid field {}: expected name=value", quoted(name)));
            };
            let (value, rest) = field_value(rest).map_err(|cause| format!("field {}: {cause}", quoted(name)))?;
            cursor.fields.push((offset..offset + name.len(), value));
            offset = body.len() - rest.len();
            if !rest.starts_with(b",") {
                break;
            }
            offset += 1;
        }
        let offset = self.after_blanks(offset);
        let end = offset + last_time.0.len();
        if body.get(end) == Some(&b'\n') && body[offset..end] == *last_time.0 {
            cursor.offset = end + 1;
            return Ok(series);
        }
        let end = line_end(body, offset);
        let time = body[offset..end].trim_ascii_end();
        if time != last_time.0 {
            *last_time = (time, self.timestamp(time)?);
        }
        cursor.offset = end + 1;
        Ok(series)
    }

    #[inline]
    fn after_blanks(&self, offset: usize) -> usize {
        self.body.len() - skip_blanks(&self.body[offset..]).len()
    }

    fn timestamp(&self, text: &[u8]) -> Result<Timestamp, String> {
        if text.is_empty() {
            return Ok(self.now);
        }
        let count: i64 =
            integer(text).ok_or_else(|| format!("invalid timestamp {}: expected an integer", quoted(text)))?;
        if self.precision.is_none() && count < NANOSECONDS_MIN {
            return Err(format!(
                "timestamp {count} is not in nanoseconds; add precision=s, ms or us to the URL"
            ));
        }
        let nanoseconds = count.checked_mul(self.precision.unwrap_or(1));
        let nanoseconds = nanoseconds.ok_or_else(|| format!("timestamp {count} is out of range for the precision"))?;
        Ok(nanoseconds.div_euclid(1_000_000))
    }

    pub(crate) fn series<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        let mut invalid = self.invalid.lock();
        match &*invalid {
            Some((offset, error)) if *offset == locator.offset => Err(error.clone()),
            _ => self
                .decode(locator, read)
                .inspect_err(|error| *invalid = Some((locator.offset, error.clone()))),
        }
    }

    fn decode<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        let (measurement, mut rest) = token(series_text(&self.body[locator.offset as usize..]), |byte| byte == b',');
        if measurement.is_empty() {
            return Err("the measurement is missing".to_owned());
        }
        let (field, _) = token(&self.body[locator.detail as usize..], ends_field_name);
        let name = [&*unescape(measurement, b" ,=\""), b"_", &*unescape(field, b" ,=\"")].concat();
        let mut tags = Vec::with_capacity(16);
        while let [_comma, more @ ..] = rest {
            let tag;
            (tag, rest) = token(more, |byte| byte == b',');
            let (name @ [_, ..], [_equals, value @ ..]) = token(tag, |byte| byte == b'=') else {
                return Err(format!("invalid tag {}: expected name=value", quoted(tag)));
            };
            if may_hide_a_tag(value) {
                // After a doubled backslash or a drive root such as `C:\`, the sender certainly meant two tags.
                let (before, _) = token(value, |byte| byte == b'=');
                if before.windows(3).any(|end| matches!(end, [b'\\' | b':', b'\\', b','])) {
                    return Err(format!(
                        "invalid tag {}: escape \"=\" in a value, and do not end a value with a backslash",
                        quoted(tag)
                    ));
                }
                self.has_doubtful_tag.store(true, Relaxed);
            }
            tags.push((unescape(name, b" ,="), unescape(value, b" ,=")));
        }
        // A tag keeps its name. If one has the name of a parameter's label and another value, prefix that label until
        // its name is free.
        let label = |name: &'static [u8], wanted: &[u8]| {
            let mut label = Cow::Borrowed(name);
            while tags.iter().any(|(name, value)| *name == label && **value != *wanted) {
                label = [b"influx_", &*label].concat().into();
            }
            tags.iter().all(|(name, _)| *name != label).then_some(label)
        };
        let parameters = [(DATABASE_LABEL, &self.database), (POLICY_LABEL, &self.policy)].map(|(name, value)| {
            let value = Some(value.as_bytes()).filter(|value| !value.is_empty())?;
            Some((label(name, value)?, value))
        });
        let mut pairs: Vec<Pair<'_>> = Vec::with_capacity(tags.len() + 3);
        pairs.push((METRIC_NAME.as_bytes(), &name));
        pairs.extend(tags.iter().map(|(name, value)| (&**name, &**value)));
        pairs.extend(parameters.iter().flatten().map(|(name, value)| (&**name, *value)));
        self.extra.apply(&mut pairs);
        Ok(read(Series {
            labels: &pairs,
            metadata: None,
            is_typed: false,
        }))
    }
}

/// Whether a tag value has an unescaped `=` after an escaped comma. The sender may have meant two tags, of which the
/// first ends in a backslash that escaped the separating comma. A value with an earlier unescaped `=`, such as
/// `cn=a\,ou=b`, is from a sender that does not escape `=` at all.
fn may_hide_a_tag(value: &[u8]) -> bool {
    let (before, rest) = token(value, |byte| byte == b'=');
    !rest.is_empty() && before.contains(&b',')
}

/// Whether a line looks like a sample in the Prometheus text format.
fn is_exposition(line: &[u8]) -> bool {
    let series_len = memchr::memrchr(b'}', line).map_or_else(|| word(line).0.len(), |brace| brace + 1);
    (line.contains(&b'}') || !line.contains(&b',')) && float(word(&line[series_len..]).0).is_some()
}

fn precision(unit: &str) -> Result<i64, String> {
    match unit {
        "n" | "ns" => Ok(1),
        "u" | "us" | "µ" => Ok(1_000),
        "ms" => Ok(1_000_000),
        "s" => Ok(1_000_000_000),
        "m" => Ok(60_000_000_000),
        "h" => Ok(3_600_000_000_000),
        _ => Err(format!(
            "invalid precision {}: use ns, us, ms, s, m or h",
            quoted(unit.as_bytes())
        )),
    }
}

#[inline]
fn ends_field_name(byte: u8) -> bool {
    matches!(byte, b'=' | b',' | b' ' | b'\n')
}

/// Whether a backslash before `byte` escapes it. Any other backslash is text, as in InfluxDB 1 and 2.
#[inline]
fn is_escapable(byte: u8) -> bool {
    matches!(byte, b' ' | b',' | b'=')
}

/// The measurement and tags that `text` begins with: everything before the first unescaped space.
#[inline]
fn series_text(text: &[u8]) -> &[u8] {
    let mut from = 0;
    while let Some(len) = memchr::memchr2(b' ', b'\n', &text[from..]) {
        let end = from + len;
        if text[end] == b'\n' || !text[..end].ends_with(b"\\") {
            return &text[..end];
        }
        from = end + 1;
    }
    text
}

/// Splits `text` before the first unescaped byte for which `ends` holds.
#[inline]
fn token(text: &[u8], ends: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    let is_end = |index: &usize| ends(text[*index]) && !(is_escapable(text[*index]) && text[..*index].ends_with(b"\\"));
    text.split_at((0..text.len()).find(is_end).unwrap_or(text.len()))
}

/// Removes the backslash before each of the `escaped` bytes.
fn unescape<'a>(text: &'a [u8], escaped: &[u8]) -> Cow<'a, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let is_escape =
        |index: &usize| text[*index] == b'\\' && text.get(index + 1).is_some_and(|next| escaped.contains(next));
    let kept = (0..text.len()).filter(|index| !is_escape(index));
    Cow::Owned(kept.map(|index| text[index]).collect())
}

/// The value that `text` begins with, `None` for a string, and the rest of the text.
#[inline]
fn field_value(text: &[u8]) -> Result<(Option<f64>, &[u8]), String> {
    let ends = |byte| matches!(byte, b',' | b' ' | b'\t' | b'\r' | b'\n');
    if let Some(string) = text.strip_prefix(b"\"") {
        let rest = after_string(string).filter(|rest| rest.first().copied().is_none_or(ends));
        return rest
            .map(|rest| (None, rest))
            .ok_or_else(|| "the closing quote is missing".to_owned());
    }
    let (literal, rest) = split_at_first(text, ends);
    let value = match literal {
        [.., b'0'..=b'9' | b'.'] => float(literal),
        [digits @ .., b'i'] => integer::<i64>(digits).map(|value| value as f64),
        [digits @ .., b'u'] => integer::<u64>(digits).map(|value| value as f64),
        b"t" | b"T" | b"true" | b"True" | b"TRUE" => Some(1.0),
        b"f" | b"F" | b"false" | b"False" | b"FALSE" => Some(0.0),
        _ => float(literal),
    };
    match value {
        Some(_) => Ok((value, rest)),
        None => Err(format!(
            "invalid value {}: expected a number, a boolean or a quoted string",
            quoted(literal)
        )),
    }
}

/// Returns the text after the closing quote of a string field, or `None` if the quote is missing. The string may span
/// lines.
fn after_string(mut text: &[u8]) -> Option<&[u8]> {
    loop {
        let index = memchr::memchr2(b'"', b'\\', text)?;
        if text[index] == b'"' {
            return Some(&text[index + 1..]);
        }
        text = text.get(index + 2..)?;
    }
}
