//! Label-based access: the selector that limits a request to some of its tenant's series.

use crate::{
    label::{Labels, is_legacy_name},
    matcher::Matcher,
};
use std::{
    fmt::{self, Write as _},
    sync::Arc,
};

/// The matchers that every series of a request must satisfy. Access control adds it to the request's extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector(Arc<[Matcher]>);

impl Selector {
    /// Creates a selector from the distinct `matchers`. Returns `None` if there are none.
    pub fn new(matchers: impl IntoIterator<Item = Matcher>) -> Option<Self> {
        let mut distinct = Vec::new();
        for matcher in matchers {
            if !distinct.contains(&matcher) {
                distinct.push(matcher);
            }
        }
        (!distinct.is_empty()).then(|| Self(distinct.into()))
    }

    /// The matchers.
    pub fn matchers(&self) -> &[Matcher] {
        &self.0
    }

    /// Whether a series with these labels satisfies all matchers.
    pub fn matches(&self, labels: &Labels) -> bool {
        let value = |matcher: &Matcher| labels.get(&matcher.name).unwrap_or("");
        self.0.iter().all(|matcher| matcher.matches(value(matcher)))
    }
}

/// Writes PromQL without control characters, so that the text is also a valid HTTP header value.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, matcher) in self.0.iter().enumerate() {
            f.write_char(if index == 0 { '{' } else { ',' })?;
            match is_legacy_name(&matcher.name) && !matcher.name.contains(':') {
                true => f.write_str(&matcher.name)?,
                false => write_quoted(f, &matcher.name)?,
            }
            f.write_str(matcher.op.as_str())?;
            write_quoted(f, &matcher.value)?;
        }
        f.write_char('}')
    }
}

fn write_quoted(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_char('"')?;
    for c in text.chars() {
        match c {
            '"' | '\\' => write!(f, "\\{c}")?,
            _ if c.is_control() || c == char::REPLACEMENT_CHARACTER => write!(f, "\\u{:04x}", u32::from(c))?,
            _ => f.write_char(c)?,
        }
    }
    f.write_char('"')
}
