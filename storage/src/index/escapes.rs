//! Escaped forms of the strings in an index table that are not valid UTF-8. Most tables have none.

use model::label::escape_invalid_utf8;
use std::{borrow::Cow, collections::BTreeMap};

/// Maps stored bytes to their escaped form, so that readers can borrow every string of the table.
#[derive(Debug, Default)]
pub(super) struct Escapes(BTreeMap<Box<[u8]>, Box<str>>);

impl Escapes {
    /// Returns the text of `stored`, and remembers it if it had to be escaped.
    pub(super) fn add<'a>(&mut self, stored: &'a [u8]) -> Cow<'a, str> {
        let text = escape_invalid_utf8(stored);
        if let Cow::Owned(escaped) = &text {
            self.0.insert(stored.into(), escaped.as_str().into());
        }
        text
    }

    /// Returns `stored` as text: unchanged if it is valid UTF-8, and otherwise the escaped form that `add` recorded.
    #[inline]
    pub(super) fn text<'a>(&'a self, stored: &'a [u8]) -> Option<&'a str> {
        let escaped = || self.0.get(stored).map(|text| &**text);
        std::str::from_utf8(stored).ok().or_else(escaped)
    }

    /// Like [`Self::text`], but returns bytes and skips UTF-8 validation.
    #[inline]
    pub(super) fn bytes<'a>(&'a self, stored: &'a [u8]) -> &'a [u8] {
        self.0.get(stored).map_or(stored, |text| text.as_bytes())
    }
}
