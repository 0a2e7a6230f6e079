//! The Prometheus text format 0.0.4 and OpenMetrics 1.0 and 2.0, with quoted UTF-8 names.
//!
//! They differ in the unit of timestamps and in `# EOF`. What OpenMetrics adds to a line is accepted in all of them.

pub(crate) mod composite;
mod created;
pub(crate) mod declared;
mod exemplars;
mod expansion;

pub use created::Created;

use super::{
    ExtraLabels, first_entry, float, integer, is_blank, line_end, line_number, skip_blanks, split_at_first, utf8_body,
    word,
};
use crate::sink::{Key, Locator, Pair, Series, Sink, quoted};
use expansion::Expansion;
use model::{
    label::METRIC_NAME,
    metadata::{Metadata, MetricType},
    sample::FloatSample,
    time::Timestamp,
};
use std::{borrow::Cow, ops::Range};
use tracing_mutex::parkinglot::Mutex;

/// The value of [`Locator::detail`] for a sample without metadata. Otherwise that field is the offset of the metadata
/// comments.
const NO_FAMILY: u32 = u32::MAX;

/// Maximum labels in one line, which bounds parsing memory. The receiver's label limit is far lower.
const LABELS_MAX: usize = 65_536;

const EOF: &[u8] = b"# EOF";

type Label<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// The position of a line with a composite value, and its series.
type Expanded = (Range<usize>, Result<Box<Expansion>, String>);

/// A request body in the Prometheus or OpenMetrics text format.
pub struct Document<'a> {
    pub(crate) body: &'a [u8],
    is_open_metrics: bool,
    /// Whether `_created` lines hold start timestamps, as in OpenMetrics 1.0.
    has_created: bool,
    lacks_eof: bool,
    /// Whether an unfinished last line was removed from `body`.
    is_cut: bool,
    created: Created,
    default_time: Timestamp,
    extra: ExtraLabels,
    /// Caches the most recently decoded family metadata, with the offset of its comments in the body.
    family: Mutex<Option<(u32, Metadata)>>,
    /// Caches the most recently decoded composite value, so that its line is not parsed once for each series.
    expanded: Mutex<Option<Expanded>>,
}

#[derive(Default)]
pub(crate) struct Cursor {
    offset: usize,
    /// The offset and hash of the most recent family's `# HELP`, `# TYPE` and `# UNIT` comments.
    family: Option<(u32, Key)>,
    lookahead: created::Lookahead,
}

/// The parts of a sample line.
struct Line<'a> {
    series: &'a [u8],
    /// The unparsed text of the value and the optional timestamps.
    numbers: &'a [u8],
    exemplars: Option<&'a [u8]>,
}

/// What follows the labels of a sample or an exemplar.
struct Numbers<'a> {
    value: Written<'a>,
    /// The unparsed timestamp, which is empty if there is none.
    time: &'a [u8],
    start: Option<Timestamp>,
}

/// A value as a line has it.
enum Written<'a> {
    Float(f64),
    /// The unparsed text between the braces.
    Composite(&'a [u8]),
}

impl<'a> Document<'a> {
    /// Creates a decoder for `body`. The body is read as OpenMetrics if it ends with `# EOF`, or if
    /// `content_type`, in lower case, is OpenMetrics. `query` is the URL's query string, and `now` is the timestamp for samples that
    /// have none.
    pub fn new(body: &'a [u8], content_type: &str, query: &str, now: Timestamp) -> Result<Self, String> {
        let body = utf8_body(body)?;
        let text = body.trim_ascii_end();
        let has_eof = skip_blanks(&text[memchr::memrchr(b'\n', text).map_or(0, |at| at + 1)..]) == EOF;
        let lacks_eof = !has_eof && content_type.starts_with("application/openmetrics-text");
        // Treat a missing final line feed as truncation only if the body begins with a comment, as an exporter's page
        // does. Scripts often omit the line feed.
        let (lines, rest) = body.split_at(memchr::memrchr(b'\n', body).map_or(0, |at| at + 1));
        let is_cut = lacks_eof && body.starts_with(b"#") && !first_entry(rest).is_empty() && !has_timestamp(rest);
        let is_version_2 = content_type.replace('"', "").contains("version=2.");
        let mut document = Self {
            body: if is_cut { lines } else { body },
            is_open_metrics: has_eof || lacks_eof,
            has_created: (has_eof || lacks_eof) && !is_version_2,
            lacks_eof,
            is_cut,
            default_time: now,
            created: Created::Sample,
            extra: ExtraLabels::default(),
            family: Mutex::default(),
            expanded: Mutex::default(),
        };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "extra_label" => document.extra.add(&value)?,
                "timestamp" => {
                    document.default_time = integer(value.as_bytes()).ok_or_else(|| {
                        let shown = quoted(value.as_bytes());
                        format!("invalid timestamp parameter {shown}: expected Unix milliseconds")
                    })?;
                }
                _ => {
                    let shown = quoted(name.as_bytes());
                    return Err(format!(
                        "unknown parameter {shown}; supported are extra_label and timestamp"
                    ));
                }
            }
        }
        Ok(document)
    }

    /// Whether the body is declared as OpenMetrics but does not end with `# EOF`.
    pub fn lacks_eof(&self) -> bool {
        self.lacks_eof
    }

    pub(crate) fn fill(&self, cursor: &mut Cursor, sink: &mut impl Sink) -> bool {
        let body = self.body;
        let request_key = self.extra.key("prometheus", sink);
        // The name of the family whose metadata comments are being read, until its first sample line.
        let mut commented: Option<Cow<'_, [u8]>> = None;
        // Cache the last timestamp as text and parsed value, because most lines repeat the previous line's.
        let mut last_time = (&b""[..], self.default_time);
        while cursor.offset < body.len() {
            if commented.is_none() && sink.is_full() {
                return true;
            }
            let start = cursor.offset;
            let stop = memchr::memchr2(b'\n', b'#', &body[start..]).map_or(body.len(), |len| start + len);
            let has_hash = body.get(stop) == Some(&b'#');
            let end = if has_hash { line_end(body, stop) } else { stop };
            cursor.offset = end + 1;
            let line = skip_blanks(&body[start..end]);
            let created = match line.first().filter(|_| self.created != Created::Sample) {
                None => 0,
                Some(b'#') => {
                    cursor.lookahead.comment(line);
                    0
                }
                Some(_) => match cursor.lookahead.start(self, start, line) {
                    Some(created) => created,
                    None => continue,
                },
            };
            let result = match line.first() {
                None => Ok(()),
                Some(b'#') => comment(line).map(|comment| {
                    let Some(Comment { family, .. }) = comment else { return };
                    let (offset, key) = match cursor.family {
                        Some(continued) if commented.as_ref() == Some(&family) => continued,
                        _ => (start as u32, request_key),
                    };
                    cursor.family = Some((offset, sink.combine(key, sink.hash(line))));
                    commented = Some(family);
                }),
                Some(_) => {
                    commented = None;
                    let (detail, key) = cursor.family.unwrap_or((NO_FAMILY, request_key));
                    let offset = start as u32;
                    self.sample(
                        (line, created),
                        has_hash,
                        key,
                        Locator { offset, detail },
                        &mut last_time,
                        sink,
                    )
                }
            };
            if let Err(cause) = result {
                sink.reject(|| line_error(body, start, line, cause));
            }
        }
        if self.is_cut {
            let line = line_number(body, body.len());
            sink.reject(|| format!("line {line}: it may be truncated, since neither a line feed nor # EOF follows"));
        }
        false
    }

    #[inline]
    fn sample(
        &self,
        (line, created): (&'a [u8], Timestamp),
        has_hash: bool,
        family: Key,
        locator: Locator,
        last_time: &mut (&'a [u8], Timestamp),
        sink: &mut impl Sink,
    ) -> Result<(), String> {
        let line = split(line, has_hash)?;
        let Numbers { value, time, start } = numbers(line.numbers)?;
        if time != last_time.0 {
            *last_time = (time, self.timestamp(time)?);
        }
        let (at, start) = (last_time.1, start.unwrap_or(created));
        let key = sink.combine(family, sink.hash(line.series));
        let value = match value {
            Written::Float(value) => value,
            Written::Composite(text) => {
                return expansion::fill((text, line.exemplars), (key, locator), (at, start), sink);
            }
        };
        if let Some(text) = line.exemplars {
            exemplars::add(&mut exemplars::read(text)?, sink);
        }
        sink.float(key, locator, FloatSample { at, value, start });
        Ok(())
    }

    pub(crate) fn read_created_as(&mut self, created: Created) {
        if self.has_created {
            self.created = created;
        }
    }

    fn timestamp(&self, text: &[u8]) -> Result<Timestamp, String> {
        match text {
            [] => Ok(self.default_time),
            _ if self.is_open_metrics => seconds(text),
            _ => integer(text).ok_or_else(|| {
                let shown = quoted(text);
                format!("invalid timestamp {shown}: expected whole Unix milliseconds (for seconds, end with # EOF)")
            }),
        }
    }

    pub(crate) fn series<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        let mut family = self.family.lock();
        if family.as_ref().map(|(offset, _)| *offset) != Some(locator.detail) {
            *family = (locator.detail != NO_FAMILY).then(|| (locator.detail, self.metadata(locator.detail as usize)));
        }
        let metadata = family.as_ref().map(|(_, metadata)| metadata);
        let offset = locator.offset as usize;
        if offset > 0 && self.body[offset - 1] != b'\n' {
            return self.part(offset, metadata, read);
        }
        let line = skip_blanks(&self.body[offset..line_end(self.body, offset)]);
        // Parse exactly the bytes from which the series key was computed.
        let labels = series_labels(split(line, line.contains(&b'#'))?.series)?;
        let pairs = pairs(&labels);
        let name = pairs.iter().find(|(name, _)| *name == METRIC_NAME.as_bytes());
        let metadata = metadata.filter(|metadata| name.is_some_and(|(_, name)| is_member(name, metadata)));
        Ok(self.complete(pairs, metadata, read))
    }

    /// Like [`Self::series`], for a series of a composite value. [`expansion::fill`] defines `offset`.
    fn part<R>(
        &self,
        offset: usize,
        metadata: Option<&Metadata>,
        read: impl FnOnce(Series<'_>) -> R,
    ) -> Result<R, String> {
        let mut expanded = self.expanded.lock();
        expanded.take_if(|(line, _)| !line.contains(&offset));
        let (line, expansion) = expanded.get_or_insert_with(|| {
            let start = memchr::memrchr(b'\n', &self.body[..offset]).map_or(0, |at| at + 1);
            let line = start..line_end(self.body, offset);
            let expansion = Expansion::new(skip_blanks(&self.body[line.clone()]));
            (line, expansion.map(Box::new))
        });
        let expansion = expansion.as_ref().map_err(String::clone)?;
        let (metadata, role) = (
            expansion.own(metadata)?,
            expansion.composite.parts[offset - line.start - 1].0,
        );
        Ok(expansion.with_labels(role, |pairs| self.complete(pairs, metadata, read)))
    }

    /// Passes a series to `read`, with the request's extra labels.
    fn complete<'p, R>(
        &'p self,
        mut pairs: Vec<Pair<'p>>,
        metadata: Option<&Metadata>,
        read: impl FnOnce(Series<'_>) -> R,
    ) -> R {
        self.extra.apply(&mut pairs);
        read(Series {
            labels: &pairs,
            metadata,
            is_typed: true,
        })
    }

    /// Parses one family's metadata from the comment lines that begin at `offset`.
    fn metadata(&self, offset: usize) -> Metadata {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let lines = self.body[offset..].split(|byte| *byte == b'\n').map(skip_blanks);
        let comments = lines.filter(|line| !line.is_empty()).take_while(|line| line[0] == b'#');
        let (mut metadata, mut name) = (Metadata::default(), None);
        for Comment { family, content } in comments.filter_map(|line| comment(line).ok().flatten()) {
            if *name.get_or_insert_with(|| family.clone()) != family {
                break;
            }
            match content {
                Content::Help(help) => metadata.help = text(&unescape(help)),
                Content::Unit(unit) => metadata.unit = text(unit),
                Content::Type(kind) => metadata.kind = kind,
            }
        }
        metadata.family = text(&name.unwrap_or_default());
        metadata
    }
}

/// Describes why `line`, at the offset `start`, is invalid.
fn line_error(body: &[u8], start: usize, line: &[u8], cause: String) -> String {
    let is_sample = line.first().is_some_and(|first| *first != b'#');
    // If the labels are invalid, report that error instead of `cause`, because invalid labels also make the value
    // unparsable.
    let cause = is_sample.then(|| labels(line).err()).flatten().unwrap_or(cause);
    let hint = match is_sample && !line.contains(&b'{') && word(word(line).1).0.contains(&b'=') {
        true => "; if this is Influx line protocol, send it to /write",
        false => "",
    };
    format!("line {}: {cause}{hint}", line_number(body, start))
}

fn is_member(name: &[u8], metadata: &Metadata) -> bool {
    let suffixes: &[&str] = match metadata.kind {
        MetricType::Counter => &["_total", "_created"],
        MetricType::Histogram => &["_bucket", "_count", "_sum", "_created"],
        MetricType::GaugeHistogram => &["_bucket", "_gcount", "_gsum"],
        MetricType::Summary => &["_count", "_sum", "_created"],
        MetricType::Info => &["_info"],
        MetricType::Unknown | MetricType::Gauge | MetricType::StateSet => &[],
    };
    name.strip_prefix(metadata.family.as_bytes())
        .is_some_and(|suffix| suffix.is_empty() || suffixes.iter().any(|known| known.as_bytes() == suffix))
}

/// Splits a sample line. Without an exemplar or a composite value, the last brace ends the series and the labels need
/// not be read; they are checked when the series is decoded.
#[inline]
fn split(line: &[u8], has_hash: bool) -> Result<Line<'_>, String> {
    let series_len = match has_hash {
        true => line.len() - labels(line)?.1.len(),
        false => match memchr::memrchr(b'}', line) {
            None => word(line).0.len(),
            Some(brace) if matches!(line[..brace], [.., b'"' | b',' | b'{' | b' ']) => brace + 1,
            Some(brace) => before_composite(line).unwrap_or(brace + 1),
        },
    };
    let (series, rest) = line.split_at(series_len);
    let (numbers, exemplars) = match has_hash {
        true => split_at_first(rest, |byte| byte == b'#'),
        false => (rest, &[][..]),
    };
    Ok(Line {
        series,
        numbers,
        exemplars: exemplars.get(1..),
    })
}

/// The length of a line's series, if a composite value follows it.
#[inline(never)]
fn before_composite(line: &[u8]) -> Option<usize> {
    let (_, rest) = labels(line).ok()?;
    skip_blanks(rest).starts_with(b"{").then_some(line.len() - rest.len())
}

/// Parses `VALUE [TIMESTAMP] [st@START]`.
#[inline(always)]
fn numbers(text: &[u8]) -> Result<Numbers<'_>, String> {
    let (text, rest) = word(text);
    let value = match float(text) {
        Some(value) => Written::Float(value),
        None => Written::Composite(within_braces(text)?),
    };
    let (time, start) = match word(rest) {
        (time, rest) if time.first() != Some(&b's') && skip_blanks(rest).is_empty() => (time, None),
        _ => time_and_start(rest)?,
    };
    Ok(Numbers { value, time, start })
}

/// Returns the inside of a value that is not a number.
#[inline(never)]
fn within_braces(value: &[u8]) -> Result<&[u8], String> {
    match value {
        [b'{', inside @ .., b'}'] => Ok(inside),
        [b'{', ..] => Err("a value in braces must end with \"}\" and have no spaces".to_owned()),
        [] => Err("the value is missing".to_owned()),
        _ => Err(format!("invalid value {}: expected a number", quoted(value))),
    }
}

/// Parses `[TIMESTAMP] [st@START]`.
#[inline(never)]
fn time_and_start(text: &[u8]) -> Result<(&[u8], Option<Timestamp>), String> {
    let (time, rest) = match word(text) {
        (first, _) if first.starts_with(b"st@") => (&[][..], text),
        words => words,
    };
    let (start, rest) = match word(rest) {
        ([b's', b't', b'@', start @ ..], rest) => (Some(seconds(start)?), rest),
        _ => (None, rest),
    };
    match rest.trim_ascii() {
        [] => Ok((time, start)),
        rest => Err(format!("unexpected {} after the timestamp", quoted(rest))),
    }
}

/// Whether a sample line has all ten digits of a timestamp in seconds, and of its start timestamp if there is one. That
/// proves that its value was not truncated.
fn has_timestamp(line: &[u8]) -> bool {
    let line = skip_blanks(line);
    let is_whole = |at: Timestamp| at >= 1_000_000_000_000;
    let numbers = split(line, line.contains(&b'#')).and_then(|line| numbers(line.numbers));
    numbers.is_ok_and(|numbers| seconds(numbers.time).is_ok_and(is_whole) && numbers.start.is_none_or(is_whole))
}

fn seconds(text: &[u8]) -> Result<Timestamp, String> {
    // Round instead of truncating, because the float nearest to a whole millisecond may lie just below it.
    let milliseconds = float(text).map(|seconds| (seconds * 1000.0).round());
    match milliseconds.filter(|milliseconds| milliseconds.abs() < i64::MAX as f64) {
        Some(milliseconds) => Ok(milliseconds as Timestamp),
        None => Err(format!("invalid timestamp {}: expected Unix seconds", quoted(text))),
    }
}

/// Parses the series of a [`Line`].
fn series_labels(series: &[u8]) -> Result<Vec<Label<'_>>, String> {
    match labels(series)? {
        (labels, []) => Ok(labels),
        (_, rest) => Err(format!("unexpected {} after the labels", quoted(rest))),
    }
}

fn pairs<'a>(labels: &'a [Label<'_>]) -> Vec<Pair<'a>> {
    labels.iter().map(|(name, value)| (&**name, &**value)).collect()
}

/// Parses `name{label="value",…}`. Returns the labels, including `__name__`, and the remaining text.
fn labels(text: &[u8]) -> Result<(Vec<Label<'_>>, &[u8]), String> {
    let named = |name| (Cow::Borrowed(METRIC_NAME.as_bytes()), name);
    let mut labels = Vec::with_capacity(16);
    let (name, after_name) = split_at_first(text, |byte| is_blank(byte) || byte == b'{');
    if !name.is_empty() {
        if !is_plain_name(name, b":_") {
            let shown = quoted(name);
            return Err(format!(
                "invalid metric name {shown}: use letters, digits, _ and :, or quote it in braces: {{\"my.name\"}}"
            ));
        }
        labels.push(named(Cow::Borrowed(name)));
    }
    let mut rest = match (after_name, skip_blanks(after_name)) {
        ([b'{', rest @ ..], _) => rest,
        (_, next @ [b'{', rest @ ..]) if !composite::begins(next) => rest,
        _ => return Ok((labels, after_name)),
    };
    while labels.len() < LABELS_MAX {
        rest = skip_blanks(rest);
        let (name, is_quoted) = match rest.first() {
            None => return Err("the closing \"}\" is missing".to_owned()),
            Some(b'}') => return Ok((labels, &rest[1..])),
            Some(b'"') => (string(&mut rest)?, true),
            Some(_) => {
                let name;
                (name, rest) = split_at_first(rest, |byte| is_blank(byte) || b"=,}".contains(&byte));
                if !is_plain_name(name, b"_") {
                    let shown = quoted(name);
                    return Err(format!(
                        "invalid label name {shown}: use letters, digits and _, or quote it"
                    ));
                }
                (Cow::Borrowed(name), false)
            }
        };
        match skip_blanks(rest).strip_prefix(b"=").map(skip_blanks) {
            Some(value @ [b'"', ..]) => {
                rest = value;
                labels.push((name, string(&mut rest)?));
            }
            Some(_) => return Err(format!("the value of label {} needs double quotes", quoted(&name))),
            None if is_quoted => labels.push(named(name)),
            None => return Err(format!("expected \"=\" after label {}", quoted(&name))),
        }
        rest = skip_blanks(rest);
        match rest.first() {
            Some(b',') => rest = &rest[1..],
            Some(b'}') | None => {}
            Some(_) => return Err(format!("expected \",\" or \"}}\" before {}", quoted(rest))),
        }
    }
    Err(format!("more than {LABELS_MAX} labels"))
}

fn is_plain_name(name: &[u8], punctuation: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || punctuation.contains(byte);
    name.first().is_some_and(|first| !first.is_ascii_digit()) && name.iter().all(is_allowed)
}

/// Parses and unescapes the quoted string at the start of `rest`, and advances `rest` past it.
fn string<'a>(rest: &mut &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
    let text = &rest[1..];
    let mut index = 0;
    while let Some(byte) = text.get(index) {
        if *byte == b'"' {
            *rest = &text[index + 1..];
            return Ok(unescape(&text[..index]));
        }
        index += if *byte == b'\\' { 2 } else { 1 };
    }
    Err(format!("the closing quote of {} is missing", quoted(text)))
}

/// Replaces `\\`, `\"` and `\n`. Other backslashes stay, as in Prometheus.
fn unescape(mut text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let mut plain = Vec::with_capacity(text.len());
    loop {
        let byte;
        (byte, text) = match text {
            [] => return Cow::Owned(plain),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', byte @ (b'\\' | b'"'), rest @ ..] | [byte, rest @ ..] => (*byte, rest),
        };
        plain.push(byte);
    }
}

/// A `# HELP`, `# TYPE` or `# UNIT` line.
struct Comment<'a> {
    family: Cow<'a, [u8]>,
    content: Content<'a>,
}

enum Content<'a> {
    Help(&'a [u8]),
    Type(MetricType),
    Unit(&'a [u8]),
}

/// Parses a line that begins with `#`; `None` for a plain comment.
fn comment(line: &[u8]) -> Result<Option<Comment<'_>>, String> {
    comment_with(line, |known, given| known == given)
}

/// Like `comment`, but uses `is_same` to compare the type in a `# TYPE` line with the known type names.
fn comment_with(line: &[u8], is_same: fn(&[u8], &[u8]) -> bool) -> Result<Option<Comment<'_>>, String> {
    let (keyword, rest) = word(&line[1..]);
    let mut rest = skip_blanks(rest);
    if !matches!(keyword, b"HELP" | b"TYPE" | b"UNIT") || rest.is_empty() {
        return Ok(None);
    }
    let family = if rest[0] == b'"' {
        string(&mut rest)?
    } else {
        let name;
        (name, rest) = word(rest);
        Cow::Borrowed(name)
    };
    let text = rest.trim_ascii();
    let content = match keyword {
        b"HELP" => Content::Help(text),
        b"UNIT" => Content::Unit(text),
        _ if is_same(b"untyped", text) => Content::Type(MetricType::Unknown),
        _ => {
            let mut kinds = (0..=7).map(MetricType::from_wire);
            let kind = kinds.find(|kind| is_same(kind.as_str().as_bytes(), text));
            Content::Type(kind.ok_or_else(|| format!("unknown metric type {}", quoted(text)))?)
        }
    };
    Ok(Some(Comment { family, content }))
}
