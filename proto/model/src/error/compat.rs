//! The only module that interprets the text of errors and warnings.
//!
//! Earlier releases send and look for the phrases here, so they must not change. Thanos, Prometheus and some libraries
//! report causes only as text. Labels and other quoted input are never searched, because users control them.

mod writes;

pub use writes::{Explosion, WriteCause, has_only_conflicts};

use super::ErrorKind;

impl ErrorKind {
    /// The phrase that stands for this kind in a message.
    pub const fn marker(self) -> &'static str {
        match self {
            Self::Overload => "try again later",
            Self::MemoryLimit => "memory limit reached",
            Self::TooLargeToHold => "the series are too large to hold",
            Self::OnlyDownsampled => "only downsampled data is left",
            Self::RangeLimit => "query_range_max_ms",
            Self::BlockVanished => "is not in the bucket any more",
            Self::UnknownMembers => {
                "the ring has members that this process has not discovered yet, or ring files differ"
            }
            Self::TooDeep => "expression is nested deeper than",
            Self::UnknownFunction => "unknown function",
            Self::RestrictedCredential => "the credential is limited to the series",
            Self::SourceFailed => " failed: ",
            Self::HandedOver => "this node moved its samples to the bucket during the query",
        }
    }

    /// Whether an error or warning, or one that it wraps, has this kind.
    pub fn is_in(self, message: &str) -> bool {
        says(message, self.marker())
    }
}

/// Whether `text` is the message of a [memory refusal](crate::quota::Refusal) that nothing has wrapped.
pub fn is_refusal(text: &str) -> bool {
    text.starts_with(ErrorKind::MemoryLimit.marker())
}

/// Whether `message` has `phrase` outside double quotes, backticks and label sets.
fn says(message: &str, phrase: &str) -> bool {
    // A user's text follows these words without quotes.
    const BEFORE_INPUT: [&str; 5] = [
        "the query is blocked:",
        "error parsing regexp:",
        "in label_replace():",
        "in label_join():",
        "conflicting label:",
    ];
    let input = BEFORE_INPUT.iter().filter_map(|words| message.find(words)).min();
    let message = &message[..input.unwrap_or(message.len())];
    // Each line starts unquoted, because the one before may have been truncated within a label.
    message.contains(phrase)
        && message
            .lines()
            .any(|line| unquoted(line).any(|part| part.contains(phrase)))
}

fn unquoted(line: &str) -> impl Iterator<Item = &str> {
    let (mut quote, mut is_escaped, mut depth) = (None, false, 0);
    line.split(move |c| {
        match (quote, c) {
            _ if is_escaped => is_escaped = false,
            (Some('"'), '\\') => is_escaped = true,
            (Some(_), _) => quote = quote.filter(|open| *open != c),
            (None, '"' | '`') => quote = Some(c),
            (None, '{') => depth += 1,
            (None, '}') if depth > 0 => depth -= 1,
            (None, _) => return depth > 0,
        }
        true
    })
}

/// The end of the warning about classic histograms that had series refused.
pub(crate) const PARTIAL_HISTOGRAM: &str = "in this time range, so some may lack buckets, quantiles, a sum or a count";

/// Returns whether a source's warning means that stored samples may be missing from its response. Only such a warning
/// fails a read that allows no partial response.
pub fn is_gap(warning: &str) -> bool {
    !warning.ends_with(PARTIAL_HISTOGRAM) && !warning.ends_with(TIED_VALUES) && !is_substitution(warning)
}

/// Ends the notice that an HA replica has stood in for another. Sources report it among their warnings.
pub const SUBSTITUTED: &str = "did not respond, so the result lacks any samples that its HA replica has missed";

/// Whether a source's warning only says that an HA replica has stood in for another.
pub fn is_substitution(warning: &str) -> bool {
    warning.ends_with(SUBSTITUTED)
}

/// Ends the warning about values between which the responding replicas cannot decide.
pub const TIED_VALUES: &str = "the result may contain a rejected value: members hold different values for one timestamp, \
    and one that could decide did not respond; check whether two senders write the same series";

/// Begins every warning and info of the PromQL engine.
pub const ANNOTATION: &str = "PromQL ";

/// Whether a warning of the Prometheus API comes from the PromQL engine rather than from a source.
pub fn is_annotation(warning: &str) -> bool {
    warning.starts_with(ANNOTATION)
}

/// Marks the info about a result that comes from coarser data than the query prefers.
pub const DOWNSAMPLED: &str = "downsampled";

/// Marks the warnings about a counter whose HA replicas could not be joined with certainty.
pub const REPLICAS_DIFFER: &str = "HA replicas of a counter";

/// Whether a rule shows this warning or info: its result may be wrong because of downsampled data or HA replicas.
pub fn is_caveat(text: &str) -> bool {
    is_annotation(text)
        && [DOWNSAMPLED, SUBSTITUTED, REPLICAS_DIFFER]
            .iter()
            .any(|phrase| says(text, phrase))
}

/// Marks the info about corrected histogram buckets.
pub const MONOTONICITY: &str = "monotonicity";

/// Ends the count of an annotation that was raised several times.
pub const OCCURRENCES: &str = "occurrences)";

/// Strips the trailing ` (line:column)` from an annotation.
pub fn without_position(annotation: &str) -> &str {
    match annotation.rsplit_once(" (") {
        Some((text, position)) if position.ends_with(')') && position.contains(':') => text,
        _ => annotation,
    }
}

/// Whether an info of the Prometheus API summarises the whole range of its query.
pub fn is_summary(info: &str) -> bool {
    [MONOTONICITY, OCCURRENCES, DOWNSAMPLED, SUBSTITUTED]
        .iter()
        .any(|phrase| says(info, phrase))
}

/// Whether Thanos or Prometheus reports a failed store. They return 422 both for that and for an invalid expression.
pub fn is_store_failure(message: &str) -> bool {
    const LIMITS: [&str; 3] = ["ResourceExhausted", "limit", "too many samples"];
    const FAILURES: [&str; 8] = [
        "rpc error",
        "receive series from",
        "proxy Series()",
        "No StoreAPIs",
        "remote_read",
        "connection re",
        "deadline exceeded",
        "failed to receive any data",
    ];
    let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| says(message, phrase));
    has_any(&FAILURES) && (says(message, "code = Unavailable") || !has_any(&LIMITS))
}

/// Whether the body of a 400 is VictoriaMetrics's response to an unknown path.
pub fn is_unknown_route(body: &[u8]) -> bool {
    says(&String::from_utf8_lossy(body), "unsupported path")
}

/// A failure that a library or the operating system reports only as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Foreign {
    /// No process runs at an address, in the words of glibc, musl or macOS.
    Absent,
    /// tonic has parsed the first byte of an HTTP page as the compression flag of a gRPC message.
    NotGrpc,
    /// `object_store` was denied a listing.
    Forbidden,
    /// sled's database is still locked.
    Locked,
    /// Access to a file was denied, and a layer in between has dropped the `io::Error`.
    PermissionDenied,
}

impl Foreign {
    /// Whether `message` reports this failure. Such messages hold no labels, and may quote their cause.
    pub fn is_in(self, message: &str) -> bool {
        let phrases: &[&str] = match self {
            Self::Absent => &[
                "connection refused",
                "name or service not known",
                "no address associated",
                "name does not resolve",
                "name has no usable address",
                "nodename nor servname",
            ],
            Self::NotGrpc => &["invalid compression flag"],
            Self::Forbidden => &["403 forbidden"],
            Self::Locked => &["could not acquire lock"],
            Self::PermissionDenied => &["permission denied"],
        };
        let message = message.to_ascii_lowercase();
        phrases.iter().any(|phrase| message.contains(phrase))
    }
}
