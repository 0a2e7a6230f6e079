//! The warnings and infos of a result.

use super::{ErrorKind, Fault};
use std::{fmt, sync::Arc};

/// What a [`Warning`] says about its result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningKind {
    /// Stored samples may be missing. It fails a read that allows no partial response.
    Gap {
        /// Why they are missing.
        cause: ErrorKind,
        /// The source of this process's fan-out that failed, if any.
        source: Option<Arc<str>>,
    },
    /// A series limit refused series of a classic histogram or summary. It fails such a read of buckets for a quantile.
    PartialHistogram,
    /// The responding replicas cannot decide between two values.
    TiedValues,
    /// An HA replica has stood in for another.
    Substituted,
    /// Part of the result is a close estimate from downsampled data.
    Estimated,
    /// The result may be wrong because of downsampled data.
    Downsampled,
    /// A PromQL annotation that summarises the whole range of its query.
    Summary,
    /// Any other remark on the request or its result, such as a PromQL annotation.
    Remark,
}

/// The kinds other than a gap that a source can report, with their names between processes.
const IDS: [(WarningKind, &str); 3] = [
    (WarningKind::PartialHistogram, "partial_histogram"),
    (WarningKind::TiedValues, "tied_values"),
    (WarningKind::Substituted, "substituted"),
];

impl WarningKind {
    pub(super) const fn gap(cause: ErrorKind) -> Self {
        Self::Gap { cause, source: None }
    }

    /// The name of this kind when a source reports it. A gap is named by its cause.
    pub fn id(&self) -> &'static str {
        match (self, IDS.iter().find(|(kind, _)| kind == self)) {
            (Self::Gap { cause, .. }, _) => cause.id(),
            (_, Some((_, id))) => id,
            (_, None) => ErrorKind::Other.id(),
        }
    }

    /// Returns the kind with this ID. One that a later release has added is a gap.
    pub(super) fn from_id(id: &str) -> Self {
        let known = IDS.into_iter().find(|(_, known)| *known == id);
        known.map_or_else(|| Self::gap(ErrorKind::from_id(id.as_bytes())), |(kind, _)| kind)
    }

    /// Creates a warning of this kind.
    pub fn because(self, text: impl Into<String>) -> Warning {
        Warning {
            text: text.into(),
            kind: self,
        }
    }
}

/// A warning or an info. One that is made from a string or a [`Fault`] is a gap. Warnings sort by their text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The whole message.
    pub text: String,
    /// What it says about the result.
    pub kind: WarningKind,
}

impl Warning {
    /// The warning for a read of classic histograms or summaries, of the given family, that had series refused.
    pub fn partial_histogram(family: Option<&str>) -> Self {
        let named = family.map(|family| format!(" of {family:?}")).unwrap_or_default();
        WarningKind::PartialHistogram.because(format!(
            "a series limit refused series of histograms or summaries{named} in this time range, so some may lack \
             buckets, quantiles, a sum or a count"
        ))
    }

    /// The warning about values between which the responding replicas cannot decide.
    pub fn tied_values() -> Self {
        WarningKind::TiedValues.because(
            "the result may contain a rejected value: members hold different values for one timestamp, and one that \
             could decide did not respond; check whether two senders write the same series",
        )
    }

    /// The notice that an HA replica has stood in for `source`.
    pub fn substituted(source: &str) -> Self {
        WarningKind::Substituted.because(format!(
            "source {source} did not respond, so the result lacks any samples that its HA replica has missed"
        ))
    }

    /// Puts `context` and a colon before the message.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self {
            text: format!("{context}: {}", self.text),
            ..self
        }
    }

    /// Returns the fault of a read that fails because of this warning.
    pub fn into_fault(self) -> Fault {
        let Self { text, kind } = self;
        match kind {
            WarningKind::Gap { cause: kind, source } => Fault { text, kind, source },
            _ => text.into(),
        }
    }

    /// Whether stored samples may be missing.
    pub fn is_gap(&self) -> bool {
        matches!(self.kind, WarningKind::Gap { .. })
    }

    /// Whether this only says that an HA replica has stood in for another.
    pub fn is_substitution(&self) -> bool {
        self.kind == WarningKind::Substituted
    }

    /// Whether a rule shows this: its result may be wrong because of downsampled data or HA replicas.
    pub fn is_caveat(&self) -> bool {
        matches!(self.kind, WarningKind::Downsampled | WarningKind::Substituted)
    }

    /// Whether this describes the whole range of its query, and so holds for no part of it.
    pub fn is_summary(&self) -> bool {
        use WarningKind::{Downsampled, Estimated, Substituted, Summary};
        matches!(self.kind, Downsampled | Estimated | Substituted | Summary)
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq<&str> for Warning {
    fn eq(&self, text: &&str) -> bool {
        self.text == *text
    }
}

impl<T: Into<Fault>> From<T> for Warning {
    fn from(fault: T) -> Self {
        let Fault { text, kind, source } = fault.into();
        WarningKind::Gap { cause: kind, source }.because(text)
    }
}
