//! The log of rejected writes. A misbehaving sender repeats its errors in every request, so the lines are limited.

use super::{remedy::remedy, statistics::Sender};
use crate::rejections::Example;
use model::time::Timestamp;

/// The minimum interval between two lines for one sender and reason, and the period of [`LINES_MAX`].
const INTERVAL_MS: u64 = 60_000;

/// Maximum number of lines per interval for one table of senders. Repeated lines may use only half, so that they cannot
/// keep a new sender or reason out of the log.
const LINES_MAX: usize = 60;

/// Counts the lines of the current interval.
#[derive(Default)]
pub(super) struct Allowance {
    since: Timestamp,
    lines: usize,
}

impl Allowance {
    /// Returns whether a line may be written now, for a sender and reason that were last logged at `logged_at`.
    pub(super) fn take(&mut self, logged_at: Option<Timestamp>, now: Timestamp) -> bool {
        if now.abs_diff(self.since) >= INTERVAL_MS {
            (self.since, self.lines) = (now, 0);
        }
        let is_allowed = match logged_at {
            Some(at) => now.abs_diff(at) >= INTERVAL_MS && self.lines < LINES_MAX / 2,
            None => self.lines < LINES_MAX,
        };
        self.lines += usize::from(is_allowed);
        is_allowed
    }
}

/// One reason for which a request was rejected.
#[derive(Clone, Copy)]
pub(super) struct Line<'a> {
    pub(super) reason: &'static str,
    /// The number of rejected samples and the time of the first; `None` if the request failed as a whole.
    pub(super) samples: Option<(u64, &'a str)>,
    pub(super) example: Example<'a>,
    /// Whether the request was accepted all the same.
    pub(super) is_warning: bool,
}

impl Line<'_> {
    pub(super) fn write(self, sender: &Sender) {
        // String fields are quoted and escaped, so a sender's text cannot forge a field or a line.
        let (tenant, address, agent) = (&*sender.tenant, &*sender.address, &*sender.agent);
        let (protocol, reason, fix) = (&*sender.protocol, self.reason, remedy(self.reason, self.example));
        let (first, error) = (self.example.text, self.example.text);
        match self.samples {
            Some((count, at)) => tracing::warn!(
                %tenant, address, agent, protocol, reason, count, at, first, fix,
                "rejected samples of a request"
            ),
            None if self.is_warning => tracing::warn!(
                %tenant, address, agent, protocol, reason, warning = error, fix,
                "accepted a write request with a warning"
            ),
            None => tracing::warn!(%tenant, address, agent, protocol, reason, error, fix, "refused a write request"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_is_logged_once_a_minute_for_each_reason() {
        let (mut allowance, mut logged) = (Allowance::default(), Vec::new());
        for now in (0..150_000).step_by(1000) {
            if allowance.take(logged.last().copied(), now) {
                logged.push(now);
            }
        }
        assert_eq!(logged, [0, 60_000, 120_000]);
    }

    #[test]
    fn lines_are_limited_and_repeated_ones_leave_room_for_new_senders() {
        let mut allowance = Allowance::default();
        let mut taken = |logged_at, now| (0..1000).filter(|_| allowance.take(logged_at, now)).count();
        assert_eq!(taken(None, 0), LINES_MAX);
        assert_eq!(taken(Some(0), 60_000), LINES_MAX / 2);
        assert_eq!(taken(None, 60_000), LINES_MAX / 2);
    }
}
