//! Collects the rejected samples of a request for its response: a count and the first example per reason.
//!
//! A bad sample must not fail the good ones, so rejections are accumulated rather than returned as errors. The number
//! of stored descriptions is bounded.

use model::push::Push;
use model::tenant::Tenant;
use model::time::Timestamp;
use model::verdict::Reason;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum length, in bytes, of the text that describes the first rejected sample of a reason.
const EXAMPLE_BYTES_MAX: usize = 700;

/// How many unreadable lines or data points a response describes.
const UNREADABLE_SHOWN_MAX: usize = 10;

/// The reason id under which unreadable lines and data points are counted.
const UNREADABLE: &str = "invalid_input";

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
}

impl Rejections {
    /// Counts `count` samples rejected for `reason`. `at` is the first one's timestamp, if any. `describe` is called
    /// only for the request's first rejection with this reason.
    pub(crate) fn add(&mut self, reason: Reason, count: u64, at: Option<Timestamp>, describe: impl FnOnce() -> String) {
        match &mut self.by_reason[reason as usize] {
            Some(rejection) => rejection.count += count,
            none => {
                let at = at.map_or_else(String::new, |at| format!("at timestamp {at}"));
                let first = shortened(describe());
                *none = Some(Rejection { count, at, first });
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
            let general = format!("{} for series", Reason::SeriesLimit);
            rejection.first = shortened(
                rejection
                    .first
                    .replacen(&general, &format!("{note}; refused series"), 1),
            );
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

    /// Returns the description of the first rejected sample for each reason, in the order of [`Self::counts`].
    pub(crate) fn examples(&self) -> impl Iterator<Item = &str> {
        let entries = self.by_reason.iter().flatten().map(|rejection| &*rejection.first);
        entries.chain(self.unreadable_shown.first().map(String::as_str))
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

/// A rate-limited log of rejections. A misbehaving sender repeats its errors in every request.
#[derive(Debug, Default)]
pub(crate) struct RejectionLog {
    /// For each reason, when it was last logged: monotonic seconds plus one, or 0 for never.
    logged: [AtomicU64; Reason::ALL.len() + 1],
}

/// Minimum interval between log lines for one reason.
const LOG_INTERVAL_SECONDS: u64 = 10;

impl RejectionLog {
    /// Logs each reason that was not logged recently. `now` is the monotonic time.
    pub(crate) fn note(&self, rejections: &Rejections, tenant: &Tenant, now: Duration) {
        let now = now.as_secs() + 1;
        for (reason, rejection) in Reason::ALL.into_iter().zip(&rejections.by_reason) {
            let Some(rejection) = rejection else { continue };
            if self.is_due(reason as usize, now) {
                let Rejection { count, at, first } = rejection;
                tracing::warn!(%tenant, reason = reason.id(), count, at, first, "rejected samples of a request");
            }
        }
        if let Some(first) = rejections.unreadable_shown.first()
            && self.is_due(Reason::ALL.len(), now)
        {
            let count = rejections.unreadable;
            tracing::warn!(%tenant, reason = UNREADABLE, count, first, "rejected samples of a request");
        }
    }

    fn is_due(&self, reason: usize, now: u64) -> bool {
        let logged = &self.logged[reason];
        let last = logged.load(Ordering::Relaxed);
        (last == 0 || now >= last + LOG_INTERVAL_SECONDS)
            && logged
                .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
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

    #[test]
    fn logging_is_rate_limited_per_reason() {
        let log = RejectionLog::default();
        let due: Vec<u64> = (1..40)
            .filter(|second| log.is_due(Reason::TooOld as usize, *second))
            .collect();
        assert_eq!(due, [1, 11, 21, 31]);
        assert!(
            log.is_due(Reason::OutOfOrder as usize, 39),
            "reasons do not wait for each other"
        );
    }
}
