//! A YAML document as a tree whose scalars keep their original text.

use super::{error::Error, quoted};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
use std::{
    collections::{HashMap, HashSet},
    fmt,
    sync::Arc,
};

/// Size limit of a document.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// Size limit after aliases are expanded, counting [`NODE_BYTES`] for each key and value in addition to its text.
const EXPANDED_BYTES_MAX: usize = 64 << 20;
const NODE_BYTES: usize = 32;

/// Maximum nesting depth of a document after aliases are expanded.
const DEPTH_MAX: usize = 64;

const PASTED_SPACE: &str = "a non-breaking space where YAML needs a plain one";

/// Whether `line` has a non-breaking space where YAML needs a plain one, as text copied from a web page often does.
fn has_pasted_space(line: &str) -> bool {
    line.contains(":\u{a0}") || line.trim_start_matches([' ', '-']).starts_with('\u{a0}')
}

/// A value in a document. Cloning is cheap, and `Debug` shows no content.
#[derive(Clone)]
pub struct Node {
    pub(super) value: Value,
    pub(super) line: usize,
}

#[derive(Clone)]
pub(super) enum Value {
    /// A single value. `plain` is set if it is neither quoted nor tagged as a string.
    Scalar {
        text: Arc<str>,
        plain: bool,
    },
    List(Arc<[Node]>),
    /// Key-value pairs, whose keys are distinct scalars.
    Map(Arc<[(Node, Node)]>),
}

impl Node {
    /// Parses one YAML or JSON document.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::parse_as(text, false).map(|(root, _)| root)
    }

    /// Like [`Self::parse`], but ignores what Prometheus ignores in rule files: unknown tags, and all documents after
    /// the first. Also returns a warning for the first of each.
    pub fn parse_lenient(text: &str) -> Result<(Self, Vec<Error>), Error> {
        Self::parse_as(text, true)
    }

    fn parse_as(text: &str, is_lenient: bool) -> Result<(Self, Vec<Error>), Error> {
        if text.len() > DOCUMENT_BYTES_MAX {
            return Err(Error::new(format_args!(
                "document exceeds the limit of {DOCUMENT_BYTES_MAX} bytes"
            )));
        }
        // The YAML scanner would treat NUL as the end of the input.
        if text.contains('\0') {
            return Err(Error::new("invalid YAML: the document contains NUL bytes"));
        }
        let text = text.trim_start_matches('\u{feff}');
        let explain = |error: Error| match text.lines().position(has_pasted_space) {
            Some(index) => error.with_hint(format_args!("line {} has {PASTED_SPACE}", index + 1)),
            None => error,
        };
        let parsed = Builder::root(text, is_lenient).or_else(|error| {
            let indented = quoted::indented(text, 2 * DOCUMENT_BYTES_MAX).ok_or(error)?;
            Builder::root(&indented, is_lenient)
        });
        parsed.map_err(explain)
    }

    pub(super) fn scalar(text: &str, plain: bool, line: usize) -> Self {
        let text = text.into();
        Self {
            value: Value::Scalar { text, plain },
            line,
        }
    }

    /// Whether the value is missing, `~` or `null`.
    pub fn is_blank(&self) -> bool {
        matches!(&self.value, Value::Scalar { text, plain: true } if matches!(&**text, "" | "~" | "null" | "Null" | "NULL"))
    }

    /// A scalar's text; empty for a blank value.
    pub fn text(&self) -> Result<&str, Error> {
        match &self.value {
            _ if self.is_blank() => Ok(""),
            Value::Scalar { text, .. } => Ok(text),
            _ => Err(self.error("expected a single value, not a list or map")),
        }
    }

    /// A list's items; none for a blank value.
    pub fn items(&self) -> Result<&[Node], Error> {
        match &self.value {
            Value::List(items) => Ok(items),
            _ if self.is_blank() => Ok(&[]),
            _ => Err(self.error("expected a list")),
        }
    }

    /// A map's keys and values; none for a blank value.
    pub fn entries(&self) -> Result<&[(Node, Node)], Error> {
        match &self.value {
            Value::Map(entries) => Ok(entries),
            _ if self.is_blank() => Ok(&[]),
            Value::Scalar { text, .. } if has_pasted_space(text) => {
                Err(self.error(format_args!("found {PASTED_SPACE}")))
            }
            _ => Err(self.error("expected a map of `key: value` pairs")),
        }
    }

    /// The value of `key`; blank if there is none.
    pub fn get(&self, key: &str) -> Node {
        let found = self
            .entries()
            .unwrap_or_default()
            .iter()
            .find(|(name, _)| name.text() == Ok(key));
        found.map_or_else(|| Self::scalar("", true, self.line), |(_, value)| value.clone())
    }

    /// Fails unless this is a map with only `known` keys.
    pub fn check_keys(&self, known: &[&str]) -> Result<(), Error> {
        for (key, value) in self.entries()? {
            if !known.contains(&key.text()?) {
                return Err(key.unknown_key(key.text()?, value, known));
            }
        }
        Ok(())
    }

    /// Builds the unknown-key error at this key's line. `name` is the full name of the key.
    pub fn unknown_key(&self, name: &str, value: &Node, known: &[&str]) -> Error {
        Error::unknown_key(name, !value.is_blank(), known).at(self.line)
    }

    /// An error at this value's line.
    pub fn error(&self, message: impl fmt::Display) -> Error {
        Error::new(message).at(self.line)
    }

    /// Formats this value as a one-line YAML document, which may contain secrets.
    pub fn to_yaml(&self) -> String {
        let entry = |(key, value): &(Node, Node)| format!("{}: {}", key.to_yaml(), value.to_yaml());
        let is_literal = |text: &str| text.parse::<bool>().is_ok() || text.parse::<serde_json::Number>().is_ok();
        match &self.value {
            _ if self.is_blank() => "null".to_owned(),
            Value::Scalar { text, plain: true } if is_literal(text) => text.to_string(),
            Value::Scalar { text, .. } => serde_json::Value::from(&**text).to_string(),
            Value::List(items) => format!("[{}]", items.iter().map(Self::to_yaml).collect::<Vec<_>>().join(", ")),
            Value::Map(entries) => format!("{{{}}}", entries.iter().map(entry).collect::<Vec<_>>().join(", ")),
        }
    }

    fn height(&self) -> usize {
        let below = match &self.value {
            Value::Scalar { .. } => None,
            Value::List(items) => items.iter().map(Self::height).max(),
            Value::Map(entries) => entries.iter().map(|(_, value)| value.height()).max(),
        };
        below.map_or(0, |height| height + 1)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<value at line {}>", self.line)
    }
}

struct Builder<'t> {
    events: Parser<'t, StrInput<'t>>,
    /// Anchored values and their expanded sizes.
    anchors: HashMap<usize, (Node, usize)>,
    /// Size of the document read so far, with aliases expanded.
    bytes: usize,
    /// Warnings about ignored input. `None` in strict mode, where such input is an error.
    warnings: Option<Vec<Error>>,
}

impl Builder<'_> {
    fn root(text: &str, is_lenient: bool) -> Result<(Node, Vec<Error>), Error> {
        let mut builder = Builder {
            events: Parser::new_from_str(text),
            anchors: HashMap::new(),
            bytes: 0,
            warnings: is_lenient.then(Vec::new),
        };
        let mut root = Node::scalar("", true, 1);
        while let Some(document) = builder.next(0)? {
            match &mut builder.warnings {
                _ if root.is_blank() => root = document,
                _ if document.is_blank() => {}
                None => return Err(document.error("expected one YAML document, found a second")),
                Some(warnings) => {
                    warnings
                        .push(document.error("ignoring the rest of the file: only the first YAML document is read"));
                    break;
                }
            }
        }
        Ok((root, builder.warnings.unwrap_or_default()))
    }

    /// The next value; `None` at the end of the enclosing collection or the input.
    fn next(&mut self, depth: usize) -> Result<Option<Node>, Error> {
        while let Some(event) = self.events.next() {
            let (event, span) = event.map_err(|error| {
                let (line, column) = (error.marker().line(), error.marker().col() + 1);
                Error::new(format_args!("invalid YAML at column {column}: {}", error.info())).at(line)
            })?;
            let (line, before) = (span.start.line(), self.bytes);
            self.check_limits(depth, line)?;
            let (value, anchor) = match event {
                Event::Scalar(text, style, anchor, tag) => {
                    self.bytes += text.len();
                    let value = match (scalar(&text, style, tag.as_deref()), &mut self.warnings) {
                        (Err(_), Some(warnings)) if tag.is_some_and(|tag| !tag.is_yaml_core_schema()) => {
                            let warning = Error::new("ignoring a YAML tag; quote a value that starts with `!`");
                            warnings.extend(warnings.is_empty().then(|| warning.at(line)));
                            scalar(&text, style, None)
                        }
                        (value, _) => value,
                    };
                    (value.map_err(|error| error.at(line))?, anchor)
                }
                Event::SequenceStart(_, anchor, _) => {
                    let items = std::iter::from_fn(|| self.next(depth + 1).transpose());
                    (Value::List(items.collect::<Result<_, _>>()?), anchor)
                }
                Event::MappingStart(_, anchor, _) => (self.map(depth + 1)?, anchor),
                Event::Alias(anchor) => {
                    let recursive = || Error::new("an alias refers to the value that contains it").at(line);
                    let (node, bytes) = self.anchors.get(&anchor).ok_or_else(recursive)?;
                    self.bytes += bytes;
                    self.check_limits(depth + node.height(), line)?;
                    return Ok(Some(node.clone()));
                }
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => break,
                _ => continue,
            };
            self.bytes += NODE_BYTES;
            let node = Node { value, line };
            if anchor != 0 {
                self.anchors.insert(anchor, (node.clone(), self.bytes - before));
            }
            return Ok(Some(node));
        }
        Ok(None)
    }

    fn check_limits(&self, depth: usize, line: usize) -> Result<(), Error> {
        let message = if depth > DEPTH_MAX {
            format!("nesting exceeds the limit of {DEPTH_MAX} levels")
        } else if self.bytes > EXPANDED_BYTES_MAX {
            format!("the expanded document exceeds the limit of {EXPANDED_BYTES_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(Error::new(message).at(line))
    }

    /// Reads a map and resolves its merge keys (`<<`). The map's own keys override merged ones, and earlier merged maps
    /// override later ones.
    fn map(&mut self, depth: usize) -> Result<Value, Error> {
        let (mut entries, mut merged, mut seen) = (Vec::new(), Vec::new(), HashSet::new());
        while let Some(key) = self.next(depth)? {
            let value = self.next(depth)?.ok_or_else(|| key.error("key without a value"))?;
            let Value::Scalar { text, plain } = &key.value else {
                return Err(key.error("a key cannot be a list or map"));
            };
            if *plain && &**text == "<<" {
                merged.extend_from_slice(value.items().unwrap_or(std::slice::from_ref(&value)));
            } else if seen.insert(text.to_string()) {
                entries.push((Node::scalar(text, false, key.line), value));
            } else {
                return Err(key
                    .error("duplicate key")
                    .under_key(if value.is_blank() { "?" } else { text }));
            }
        }
        for map in merged {
            for (key, value) in map.entries()? {
                if seen.insert(key.text()?.to_owned()) {
                    entries.push((key.clone(), value.clone()));
                }
            }
        }
        Ok(Value::Map(entries.into()))
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, Error> {
    let tag = tag.map(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:").unwrap_or_default());
    let (text, plain) = match tag.as_deref() {
        None => (text.into(), style == ScalarStyle::Plain),
        Some("str") => (text.into(), false),
        Some("int" | "float" | "bool" | "null" | "merge" | "timestamp") => (text.into(), true),
        Some("binary") => {
            let bytes = STANDARD.decode(text.split_whitespace().collect::<String>()).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            (
                text.ok_or_else(|| Error::new("expected base64-encoded text"))?.into(),
                false,
            )
        }
        Some(_) => return Err(Error::new("unsupported YAML tag; quote a value that starts with `!`")),
    };
    Ok(Value::Scalar { text, plain })
}
