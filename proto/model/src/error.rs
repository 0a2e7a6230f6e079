//! Errors and warnings that carry their cause as a value, so that callers never search their text.
//!
//! Between Narthex processes, the ID of a kind travels beside the text. For a peer that sends only text, [`peer_text`]
//! finds the kind once, where the message arrives.

pub mod peer_text;
mod warning;

pub use warning::{Warning, WarningKind};

use std::{fmt, sync::Arc};

/// The HTTP response header and gRPC metadata key that holds the ID of an error's kind.
pub const KIND_HEADER: &str = "x-narthex-error-kind";

macro_rules! error_kinds {
    ($($(#[$attribute:meta])* $kind:ident = $id:literal,)*) => {
        /// The cause of an error.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ErrorKind {
            $($(#[$attribute])* $kind,)*
        }

        impl ErrorKind {
            const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name of this kind between processes.
            pub const fn id(self) -> &'static str {
                match self {
                    $(Self::$kind => $id,)*
                }
            }
        }
    };
}

error_kinds! {
    /// No caller treats this cause differently from others.
    #[default]
    Other = "other",
    /// Concurrent requests have used up a shared limit, so a retry may succeed.
    Overload = "overload",
    /// An overload in which that limit is the memory of the process.
    MemoryShortage = "memory_shortage",
    /// The process lacks the memory, and waiting for other requests would not help.
    MemoryLimit = "memory_limit",
    /// The result would lack data, and the request allows no partial response.
    Incomplete = "incomplete",
    /// A read that requires raw samples found only downsampled ones.
    OnlyDownsampled = "only_downsampled",
    /// The time range exceeds the tenant's limit.
    RangeLimit = "range_limit",
    /// A block was removed while it was read. The next read syncs first, and finds its replacement.
    BlockVanished = "block_vanished",
    /// The list of ring members was out of date.
    UnknownMembers = "unknown_members",
    /// A draining member no longer has the local data that a read was planned with. The read must be planned again.
    HandedOver = "handed_over",
    /// An expression exceeds the parser's depth limit, but may be valid.
    TooDeep = "too_deep",
    /// An expression calls a function that the server lacks.
    UnknownFunction = "unknown_function",
    /// The route is denied to credentials with a selector.
    RestrictedCredential = "restricted_credential",
    /// A web page of another site sent the request.
    CrossSite = "cross_site",
    /// The request names an invalid tenant, or two different ones.
    InvalidTenant = "invalid_tenant",
    /// A write was stored, except for samples whose series already had another value at that time.
    Conflict = "conflict",
    /// A timestamp is in seconds instead of milliseconds.
    InSeconds = "in_seconds",
    /// The limit of active series for a selector is reached.
    SelectorLimit = "selector_limit",
    /// A write is larger than the server accepts.
    TooLarge = "too_large",
    /// A write is larger than its tenant may send.
    TooLargeForTenant = "too_large_for_tenant",
    /// The limit on the rate of samples is reached.
    SampleRate = "sample_rate",
}

impl ErrorKind {
    /// Returns the kind with this ID. One that a later release has added gives [`Self::Other`].
    pub fn from_id(id: &[u8]) -> Self {
        let mut kinds = Self::ALL.iter().copied();
        kinds.find(|kind| kind.id().as_bytes() == id).unwrap_or_default()
    }

    /// Whether a retry may succeed once other requests have ended.
    pub fn is_overload(self) -> bool {
        matches!(self, Self::Overload | Self::MemoryShortage)
    }

    /// Whether the process lacks memory, for now or for good.
    pub fn is_memory(self) -> bool {
        matches!(self, Self::MemoryShortage | Self::MemoryLimit)
    }

    /// Creates a fault of this kind.
    pub fn because(self, text: impl Into<String>) -> Fault {
        Fault {
            text: text.into(),
            kind: self,
            source: None,
        }
    }
}

/// What went wrong: a message for people, and its cause for code. To add words, use [`Self::context`], because a fault
/// that is made from a string has the kind [`ErrorKind::Other`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fault {
    /// The whole message.
    pub text: String,
    /// The cause.
    pub kind: ErrorKind,
    /// The source of this process's fan-out that failed, if any.
    pub source: Option<Arc<str>>,
}

impl Fault {
    /// Creates the fault that another process has sent, with the ID of its kind if there was one.
    pub fn received(text: String, id: Option<&[u8]>) -> Self {
        let kind = id.map_or_else(|| peer_text::narthex_error(&text), ErrorKind::from_id);
        kind.because(text)
    }

    /// Puts `context` and a colon before the message.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self {
            text: format!("{context}: {}", self.text),
            ..self
        }
    }

    /// Attributes the fault to a source of a fan-out.
    #[must_use]
    pub fn of_source(self, source: &Arc<str>) -> Self {
        Self {
            source: Some(source.clone()),
            ..self.context(format_args!("source {source} failed"))
        }
    }
}

impl Warning {
    /// Creates the warning that a source has sent. `id` names its kind, or is empty if the source sent only text.
    pub fn received(text: String, id: &str) -> Self {
        let kind = match id {
            "" => peer_text::narthex_warning(&text),
            id => WarningKind::from_id(id),
        };
        kind.because(text)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Fault {}

impl From<String> for Fault {
    fn from(text: String) -> Self {
        ErrorKind::Other.because(text)
    }
}

impl From<&str> for Fault {
    fn from(text: &str) -> Self {
        ErrorKind::Other.because(text)
    }
}

#[cfg(test)]
mod tests;
