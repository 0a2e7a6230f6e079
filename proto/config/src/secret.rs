//! A string that cannot be printed by accident.

use serde::Deserialize;
use std::fmt;

/// A password, token or key, or a document that may contain one. It has neither `Display` nor `Serialize`, and `Debug`
/// prints a placeholder. `==` is not constant-time; compare hashes to authenticate.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// The plain text. Pass it only to the code that consumes the credential.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether the value is unset.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}
