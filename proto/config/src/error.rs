//! Configuration errors, which locate a mistake without quoting values.

use serde::de::{Expected, Unexpected};
use std::fmt;

/// Length limit for a key that an error quotes or compares with known keys.
const KEY_BYTES_MAX: usize = 64;

/// A mistake in a document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    message: String,
    line: Option<usize>,
    /// Path to the faulty value, such as `.bearer_tokens[1].tenant`.
    path: String,
}

impl Error {
    pub(super) fn new(message: impl fmt::Display) -> Self {
        Self {
            message: message.to_string(),
            line: None,
            path: String::new(),
        }
    }

    /// Builds the error for an unknown key. A missing space or quote can turn a secret into a key (`{token:abc}`,
    /// `{token: a,bc}`), so the key is quoted only if it resembles a known key, or has a value and looks like a
    /// setting's name.
    pub(super) fn unknown_key(key: &str, has_value: bool, known: &[&str]) -> Self {
        let closest = nearest(key, known);
        let typo =
            closest.is_some_and(|closest| strsim::osa_distance(&closest.to_lowercase(), &key.to_lowercase()) <= 3);
        let unusual = key.chars().filter(|c| c.is_ascii_digit() || c.is_ascii_uppercase());
        let name = match is_name(key) && (typo || has_value && unusual.count() <= 2) {
            true => format!(" {key:?}"),
            false => String::new(),
        };
        Self::new(match closest {
            Some(closest) => format!("unknown key{name}; did you mean {closest:?}?"),
            None if (1..=30).contains(&known.len()) => format!("unknown key{name}; valid keys: {}", known.join(", ")),
            None => format!("unknown key{name}"),
        })
    }

    pub(super) fn with_hint(mut self, hint: impl fmt::Display) -> Self {
        self.message = format!("{}; {hint}", self.message);
        self
    }

    /// Sets the error's line number, unless the error already has one from a nested value.
    pub(super) fn at(mut self, line: usize) -> Self {
        self.line.get_or_insert(line);
        self
    }

    /// Prepends `key` to the path of the error.
    pub fn under_key(mut self, key: &str) -> Self {
        self.path = format!(".{}{}", if is_name(key) { key } else { "?" }, self.path);
        self
    }

    pub(super) fn under_index(mut self, index: usize) -> Self {
        self.path = format!("[{index}]{}", self.path);
        self
    }
}

fn is_name(key: &str) -> bool {
    key.len() <= KEY_BYTES_MAX && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
}

/// The known name that `name` most resembles, if any is close.
pub fn nearest<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    let name = (name.len() <= KEY_BYTES_MAX).then(|| name.to_lowercase())?;
    let scored = known
        .iter()
        .map(|known| (strsim::jaro_winkler(&known.to_lowercase(), &name), *known));
    let (score, best) = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (score > 0.8).then_some(best)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path.trim_start_matches('.'))?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// Overrides every default message that would quote the input.
impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(format_args!("expected {expected}"))
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(format_args!("value is invalid or out of range; expected {expected}"))
    }

    fn unknown_variant(variant: &str, known: &'static [&'static str]) -> Self {
        let hint = nearest(variant, known).map(|closest| format!("; did you mean {closest:?}?"));
        Self::new(format_args!(
            "expected one of {}{}",
            known.join(", "),
            hint.unwrap_or_default()
        ))
    }

    fn unknown_field(key: &str, known: &'static [&'static str]) -> Self {
        Self::unknown_key(key, false, known)
    }

    fn missing_field(key: &'static str) -> Self {
        Self::new(format_args!("missing key {key:?}"))
    }
}
