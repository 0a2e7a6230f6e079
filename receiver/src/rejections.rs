//! Collects the rejected samples of a request for its response: a count and the first example per reason.
//!
//! A bad sample must not fail the good ones, so rejections are accumulated rather than returned as errors. The number
//! of stored descriptions is bounded.

use model::error::ErrorKind;
use model::push::{Explosion, Push};
use model::tenant::Tenant;
use model::time::{SECONDS, Timestamp};
use model::verdict::Reason;
use std::collections::BTreeSet;

/// Maximum length, in bytes, of the text that describes the first rejected sample of a reason.
const EXAMPLE_BYTES_MAX: usize = 700;

/// How many unreadable lines or data points a response describes.
const UNREADABLE_SHOWN_MAX: usize = 10;

/// The reason id under which unreadable lines and data points are counted.
pub(crate) const UNREADABLE: &str = "invalid_input";

/// The rejections of one request.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    by_reason: [Option<Rejection>; Reason::ALL.len()],
    /// Number of lines or OTLP data points that yielded no sample. `unreadable_shown` describes the first few.
    unreadable: u64,
    unreadable_shown: Vec<String>,
    /// The OTLP data points of which a sample was rejected.
    pub(crate) data_points: BTreeSet<u32>,
    /// The tenant of the first series that a limit refused.
    pub(crate) limited_tenant: Option<Tenant>,
}

#[derive(Debug)]
struct Rejection {
    count: u64,
    /// The timestamp of the first rejected sample, formatted, or empty if that sample has none.
    at: String,
    first: String,
    kind: ErrorKind,
    explosion: Option<Explosion>,
}

/// One rejected sample or request.
#[derive(Clone, Copy)]
pub(crate) struct Example<'a> {
    /// The message that the sender received.
    pub(crate) text: &'a str,
    pub(crate) kind: ErrorKind,
    pub(crate) explosion: Option<&'a Explosion>,
}

impl<'a> Example<'a> {
    pub(crate) fn new(kind: ErrorKind, text: &'a str) -> Self {
        Self {
            text,
            kind,
            explosion: None,
        }
    }
}

impl Rejections {
    /// Counts `count` samples rejected for `reason`. `at` is the first one's timestamp, if any. `describe` is called
    /// only for the request's first rejection with this reason.
    pub(crate) fn add(&mut self, reason: Reason, count: u64, at: Option<Timestamp>, describe: impl FnOnce() -> String) {
        match &mut self.by_reason[reason as usize] {
            Some(rejection) => rejection.count += count,
            none => {
                let kind = match at {
                    Some(at) if reason == Reason::TooOld && SECONDS.contains(&at) => ErrorKind::InSeconds,
                    _ if reason == Reason::DuplicateTimestamp => ErrorKind::Conflict,
                    _ => ErrorKind::Other,
                };
                let at = at.map_or_else(String::new, |at| format!("at timestamp {at}"));
                let first = shortened(describe());
                *none = Some(Rejection {
                    count,
                    at,
                    first,
                    kind,
                    explosion: None,
                });
            }
        }
    }

    /// Replaces the generic series-limit text in the error description with the ingester's more specific explanation,
    /// if it has one.
    #[inline]
    pub(crate) fn explain(&mut self, push: &dyn Push) {
        if let Some(tenant) = &self.limited_tenant
            && let Some(rejection) = &mut self.by_reason[Reason::SeriesLimit as usize]
            && let Some(note) = push.explain_refusal(tenant)
        {
            (rejection.kind, rejection.explosion) = (note.kind, note.explosion.clone());
            let general = format!("{} for series", Reason::SeriesLimit);
            rejection.first = shortened(rejection.first.replacen(
                &general,
                &format!("{}; refused series", note.text),
                1,
            ));
        }
    }

    /// Counts a line or an OTLP data point that could not be converted to a sample.
    pub(crate) fn add_unreadable(&mut self, describe: impl FnOnce() -> String) {
        self.unreadable += 1;
        if self.unreadable <= UNREADABLE_SHOWN_MAX as u64 {
            let text = shortened(describe());
            if !self.unreadable_shown.contains(&text) {
                self.unreadable_shown.push(text);
            }
        }
    }

    /// Returns the number of OTLP data points that were rejected in whole or in part.
    pub(crate) fn rejected_points(&self) -> u64 {
        self.unreadable + self.data_points.len() as u64
    }

    pub(crate) fn has(&self, reason: Reason) -> bool {
        self.by_reason[reason as usize].is_some()
    }

    /// The cause of the rejections, if all have one reason.
    #[cold]
    pub(crate) fn kind(&self) -> ErrorKind {
        let mut kinds = self.examples().map(|(_, example)| example.kind);
        match (kinds.next(), kinds.next()) {
            (Some(kind), None) => kind,
            _ => ErrorKind::Other,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unreadable == 0 && self.by_reason.iter().all(Option::is_none)
    }

    /// The ids of reasons with their counts, in the order of [`Reason::ALL`].
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Reason::ALL
            .into_iter()
            .zip(&self.by_reason)
            .filter_map(|(reason, rejection)| rejection.as_ref().map(|rejection| (reason.id(), rejection.count)))
            .chain((self.unreadable > 0).then_some((UNREADABLE, self.unreadable)))
    }

    /// Returns the formatted timestamp and the description of the first rejected sample for each reason, in the order
    /// of [`Self::counts`].
    pub(crate) fn examples(&self) -> impl Iterator<Item = (&str, Example<'_>)> {
        let entries = self.by_reason.iter().flatten();
        let entries = entries.map(|rejection| {
            (
                &*rejection.at,
                Example {
                    explosion: rejection.explosion.as_ref(),
                    ..Example::new(rejection.kind, &rejection.first)
                },
            )
        });
        entries.chain(
            self.unreadable_shown
                .first()
                .map(|text| ("", Example::new(ErrorKind::Other, text))),
        )
    }

    /// Formats the response body: the counts first, since some senders keep only 256 bytes, then one line per reason.
    pub(crate) fn text(&self, total: u64) -> String {
        let refused: u64 = self.counts().map(|(_, count)| count).sum();
        let counts: Vec<String> = self
            .counts()
            .map(|(reason, count)| format!("{count} {reason}"))
            .collect();
        let others = if refused < total { ", the others are stored" } else { "" };
        let mut text = format!("rejected {refused} of {total} samples{others}: {}", counts.join(", "));
        for shown in &self.unreadable_shown {
            text.extend(["\n", shown]);
        }
        for rejection in self.by_reason.iter().flatten() {
            // Put the timestamp first, since the description may be long and some senders truncate the text.
            let space = if rejection.at.is_empty() { "" } else { " " };
            text.push_str(&format!("\nfirst{space}{}: {}", rejection.at, rejection.first));
        }
        text
    }
}

fn shortened(mut text: String) -> String {
    if text.len() > EXAMPLE_BYTES_MAX {
        text.truncate(text.floor_char_boundary(EXAMPLE_BYTES_MAX));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rejection_reason_has_its_index_in_the_list_of_all_reasons_as_discriminant() {
        for (index, reason) in Reason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, index);
        }
    }

    #[test]
    fn response_text_has_a_count_and_the_first_example_for_each_rejection_reason() {
        let mut rejections = Rejections::default();
        rejections.add(Reason::DuplicateTimestamp, 1, None, || "b".to_owned());
        rejections.add(Reason::OutOfOrder, 1, Some(7), || "a".to_owned());
        rejections.add(Reason::OutOfOrder, 2, Some(8), || {
            unreachable!("only the first is described")
        });
        assert_eq!(
            rejections.text(10),
            "rejected 4 of 10 samples, the others are stored: 3 out_of_order, 1 duplicate_timestamp\nfirst at timestamp 7: a\nfirst: b"
        );
    }

    #[test]
    fn long_descriptions_are_truncated_at_a_char_boundary() {
        let mut rejections = Rejections::default();
        rejections.add(Reason::InvalidLabel, 1, None, || "ü".repeat(10_000));
        assert!(rejections.text(1).len() < EXAMPLE_BYTES_MAX + 100);
    }
}
