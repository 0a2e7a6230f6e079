//! Label-based access: the selector that limits a request to some of its tenant's series.

use crate::{
    label::{Labels, is_legacy_name},
    matcher::Matcher,
};
use std::{
    fmt::{self, Write as _},
    sync::Arc,
};

/// Lists of matchers, of which every series of a request must satisfy one.
/// Access control adds it to the request's extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector(Arc<[Vec<Matcher>]>);

impl Selector {
    /// Creates a selector from the distinct `matchers`. Returns `None` if there are none.
    pub fn new(matchers: impl IntoIterator<Item = Matcher>) -> Option<Self> {
        let mut distinct = Vec::new();
        for matcher in matchers {
            if !distinct.contains(&matcher) {
                distinct.push(matcher);
            }
        }
        (!distinct.is_empty()).then(|| Self([distinct].into()))
    }

    /// Returns the selector of the series that match any of `selectors`, or `None` if there are none.
    pub fn any_of(selectors: impl IntoIterator<Item = Self>) -> Option<Self> {
        let covers = |wide: &[Matcher], narrow: &[Matcher]| wide.iter().all(|matcher| narrow.contains(matcher));
        let mut kept: Vec<Vec<Matcher>> = Vec::new();
        for matchers in selectors.into_iter().flat_map(|selector| selector.0.to_vec()) {
            if !kept.iter().any(|known| covers(known, &matchers)) {
                kept.retain(|known| !covers(&matchers, known));
                kept.push(matchers);
            }
        }
        (!kept.is_empty()).then(|| Self(kept.into()))
    }

    /// Returns the selector of the series that match all of `selectors`, or `None` if there are none.
    pub fn all_of(selectors: impl IntoIterator<Item = Self>) -> Option<Self> {
        selectors.into_iter().reduce(|one, other| {
            Self::any_of(other.narrow(&one.0).into_iter().filter_map(Self::new)).expect("a selector has a matcher")
        })
    }

    /// The matchers of the first of the [alternatives](Self::alternatives).
    pub fn matchers(&self) -> &[Matcher] {
        &self.0[0]
    }

    /// The lists of matchers. There is at least one.
    pub fn alternatives(&self) -> &[Vec<Matcher>] {
        &self.0
    }

    /// Returns lists of matchers for the series that match both this selector and one of `lists`.
    pub fn narrow(&self, lists: &[Vec<Matcher>]) -> Vec<Vec<Matcher>> {
        lists
            .iter()
            .flat_map(|list| self.0.iter().map(move |own| [&list[..], own].concat()))
            .collect()
    }

    /// The index of the first alternative that a series with these labels satisfies.
    pub fn position(&self, labels: &Labels) -> Option<usize> {
        let holds = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or(""));
        self.0.iter().position(|matchers| matchers.iter().all(holds))
    }

    /// Whether a series with these labels satisfies an alternative.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.position(labels).is_some()
    }
}

/// Writes PromQL without control characters, so that the text is also a valid HTTP header value.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut opening = "{";
        for (index, matcher) in self.0.iter().flat_map(|matchers| matchers.iter().enumerate()) {
            f.write_str(if index == 0 { opening } else { "," })?;
            opening = "} or {";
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
