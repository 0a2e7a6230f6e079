//! Decides what a split vote on a series limit means while an owner is missing.
//!
//! The owner that refuses may have missed stale markers, and cannot fetch them without the missing one, so the sender
//! retries at first. Those series stop counting after five minutes. From then on the refusal stands, because replicas
//! reach a limit at different moments, and retrying would hold back the sender's other series for the whole outage.
//!
//! If two owners cannot reach each other, both miss markers, and this node learns of the outage only from their reports.

use model::tenant::Tenant;
use parking_lot::Mutex;
use std::time::Duration;

/// How long a series counts against a limit after its last sample, and a margin.
const DISTRUSTED_FOR: Duration = Duration::from_secs(5 * 60 + 15);

/// A pause after which refusals belong to another outage.
const PAUSE: Duration = Duration::from_secs(2 * 60);

/// How long after the last report of missed writes the owners are assumed to have fetched them.
const FILLED_AFTER: Duration = Duration::from_secs(15);

type IsAffected = Box<dyn Fn(&Tenant) -> bool + Send>;

#[derive(Default)]
pub(super) struct LoneRefusals {
    /// The first and the latest time at which an owner refused series while another was missing.
    times: Mutex<Option<(Duration, Duration)>>,
    /// When a node last reported missed writes, and of which tenants.
    reported: Mutex<Option<(Duration, IsAffected)>>,
}

impl LoneRefusals {
    pub(super) fn note_report(&self, now: Duration, is_affected: IsAffected) {
        *self.reported.lock() = Some((now, is_affected));
    }

    pub(super) fn is_reported(&self, tenant: &Tenant, now: Duration) -> bool {
        (self.reported.lock().as_ref()).is_some_and(|(at, is_affected)| now < *at + FILLED_AFTER && is_affected(tenant))
    }

    /// Records a refusal while an owner is missing.
    pub(super) fn note(&self, now: Duration) {
        let mut times = self.times.lock();
        let first = times
            .filter(|(_, latest)| now < *latest + PAUSE)
            .map_or(now, |(first, _)| first);
        *times = Some((first, now));
    }

    pub(super) fn are_trusted(&self, now: Duration) -> bool {
        (self.times.lock()).is_some_and(|(first, latest)| now < latest + PAUSE && now >= first + DISTRUSTED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_trusted_after_five_minutes_of_one_outage() {
        let refusals = LoneRefusals::default();
        let trusted = [0, 1, 2, 3, 4, 5, 6, 7, 10].map(|minute| {
            let now = Duration::from_secs(60 * minute);
            let is_trusted = refusals.are_trusted(now);
            refusals.note(now);
            is_trusted
        });
        assert_eq!(trusted, [false, false, false, false, false, false, true, true, false]);
    }
}
