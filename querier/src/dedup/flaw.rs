//! The reasons why downsampled data may have made a query's result wrong.

use crate::downsampled::needs_spread;
use model::error::{ErrorKind, Fault, Warning, WarningKind};
use std::collections::BTreeSet;
use tracing_mutex::parkinglot::Mutex;

/// The flaws that one query has encountered so far.
pub(crate) type Flaws = Mutex<BTreeSet<Flaw>>;

/// A reason why a result may be wrong.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    /// A value depends on a count or sum that may be wrong, because downsampled data overlaps.
    Overlap,
    /// A function that uses start timestamps has read downsampled windows, which have none.
    NoStarts,
    /// The named function needs individual samples, which downsampled windows do not keep.
    NoSamples(String),
    /// A selector in a subquery is narrower than the windows that it has read.
    Subquery,
    /// An instant selector has read the averages of windows, whose bits are not those of the samples.
    Bits,
}

impl Flaw {
    /// Returns the name by which another process reports the flaw. Only the name of [`Self::NoSamples`], a function
    /// name, contains no space.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Overlap => "overlapping data",
            Self::NoStarts => "no start timestamps",
            Self::NoSamples(function) => function,
            Self::Subquery => "narrow subquery",
            Self::Bits => "averaged bits",
        }
    }

    /// Returns `None` for a flaw of another release that this one does not have.
    pub(super) fn named(name: String) -> Option<Self> {
        let fixed = [Self::Overlap, Self::NoStarts, Self::Subquery];
        let known = fixed.into_iter().find(|flaw| flaw.name() == name);
        known.or_else(|| (!name.contains(' ')).then_some(Self::NoSamples(name)))
    }

    /// Returns the error of a query that accepts no guesses, if downsampled data cannot answer it.
    pub(super) fn refusal(&self) -> Option<Fault> {
        let reason = match self {
            Self::NoSamples(function) if needs_spread(function) => &format!("{function} needs single samples"),
            Self::Subquery => "its averages would hide the peaks and changes that the subquery is to show",
            Self::Bits => "bitwise operators need single samples",
            _ => return None,
        };
        Some(ErrorKind::OnlyDownsampled.because(format!(
            "only downsampled data is left of part of this time range, and {reason}; choose a range within the \
             retention of raw samples, or pass partial_response=true for an estimate"
        )))
    }

    /// Returns the warning, in the form of a PromQL annotation.
    pub(super) fn warning(&self) -> Warning {
        let text = match self {
            Self::Overlap => {
                "counts, sums and averages in this result may be inexact: downsampled windows overlap other data, \
                 such as backfill, that may repeat some of their samples"
            }
            Self::NoStarts => {
                "part of this result comes from downsampled data, which has no start timestamps: \
                 rates and increases may be too low, most of all those of stored histogram deltas"
            }
            Self::NoSamples(function) => &format!(
                "the result of {function} may be wrong: it needs single samples, and part of its range was read \
                 from downsampled data"
            ),
            Self::Subquery => {
                "the result of a subquery may be wrong: part of its range was read from downsampled data, \
                 whose averages hide peaks"
            }
            Self::Bits => "the result of a bitwise operator may be wrong: it has read averages from downsampled data",
        };
        WarningKind::Downsampled.because(text).context("PromQL warning")
    }
}
