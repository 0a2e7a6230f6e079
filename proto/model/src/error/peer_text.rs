//! The only module that interprets the text of errors and warnings, for peers that send no kind with it.
//!
//! Release 0.5 looks for the phrases here in what this release sends, and Thanos relays only text. Labels and other
//! quoted input are never searched, because users control them.

use super::{ErrorKind, Warning, WarningKind};

/// Returns the kind of an error in the words of release 0.5, which Thanos may have relayed. Prometheus has the same
/// words for an unknown function.
pub(super) fn narthex_error(message: &str) -> ErrorKind {
    use ErrorKind::*;
    const PHRASES: [(ErrorKind, &str); 11] = [
        (Overload, "try again later"),
        (MemoryLimit, "memory limit reached"),
        (OnlyDownsampled, "only downsampled data is left"),
        (RangeLimit, "query_range_max_ms"),
        (BlockVanished, "is not in the bucket any more"),
        (
            UnknownMembers,
            "the ring has members that this process has not discovered",
        ),
        (TooDeep, "expression is nested deeper than"),
        (UnknownFunction, "unknown function"),
        (HandedOver, "moved its samples to the bucket during the query"),
        (RestrictedCredential, "the credential is limited to the series"),
        (TooLargeForTenant, "exceeds the tenant's limit"),
    ];
    // The first line of a partly rejected write ends with the count for each reason.
    let counts = (message.lines().next()).and_then(|line| line.rsplit(": ").next()?.split_once(' '));
    let mut kinds = PHRASES.iter().filter(|(_, phrase)| says(message, phrase));
    match (kinds.next(), kinds.next()) {
        _ if counts.is_some_and(|(_, reasons)| reasons == "duplicate_timestamp") => Conflict,
        (Some((Overload, _)), Some((MemoryLimit, _))) => MemoryShortage,
        (first, _) => first.map_or(Other, |(kind, _)| *kind),
    }
}

/// Returns the kind of a source's warning in the words of release 0.5. Any warning of a Thanos store is a gap.
pub(super) fn narthex_warning(text: &str) -> WarningKind {
    if text.ends_with("so some may lack buckets, quantiles, a sum or a count") {
        WarningKind::PartialHistogram
    } else if text.ends_with("one that could decide did not respond; check whether two senders write the same series") {
        WarningKind::TiedValues
    } else if text.ends_with("so the result lacks any samples that its HA replica has missed") {
        WarningKind::Substituted
    } else {
        WarningKind::gap(narthex_error(text))
    }
}

/// Reads a warning or info of the Prometheus HTTP API, whose responses have only texts.
pub fn prometheus_annotation(text: String) -> Warning {
    let has = |phrase| says(&text, phrase);
    let is_promql = text.starts_with("PromQL ");
    let kind = match narthex_warning(&text) {
        // A Thanos querier passes on this notice of a Narthex endpoint as a plain warning.
        kind @ WarningKind::Substituted if !is_promql => return kind.because(text).context("PromQL info"),
        WarningKind::Gap { .. } if is_promql && has("downsampled") => WarningKind::Downsampled,
        WarningKind::Gap { .. } if is_promql && (has("monotonicity") || has("occurrences)")) => WarningKind::Summary,
        WarningKind::Gap { .. } if is_promql => WarningKind::Remark,
        WarningKind::Gap { .. } if text.starts_with("part of this result is estimated") => WarningKind::Estimated,
        kind => kind,
    };
    kind.because(text)
}

/// Strips the trailing ` (line:column)` that Prometheus's format gives an annotation.
pub fn without_position(annotation: &str) -> &str {
    match annotation.rsplit_once(" (") {
        Some((text, position)) if position.ends_with(')') && position.contains(':') => text,
        _ => annotation,
    }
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
