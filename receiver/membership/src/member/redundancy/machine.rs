//! Decides when this member repairs. A state machine without I/O, whose times are monotonic.
//!
//! An *upload* restores redundancy: it puts the head into the bucket. A *comparison* fills the holes in the head from
//! the other owners, which only makes queries cheaper.

use crate::member::records::disks::Uploaded;
use cluster::document::UnderReplication;
use model::backoff::Backoff;
use std::{collections::BTreeSet, time::Duration};

/// An upload starts this long after a disk was lost, or once no copy was missed and no member was down for this long.
const UPLOAD_DELAY: Duration = Duration::from_secs(45);

/// An upload starts at the latest this long after a copy was missed.
const UPLOAD_DELAY_MAX: Duration = Duration::from_secs(30 * 60);

const UPLOAD_RETRY: Duration = Duration::from_secs(10);

/// Time within which every writer is assumed to have learned of a ring change.
pub(super) const PROPAGATION: Duration = Duration::from_secs(2);

/// A comparison starts once this member has missed no write for this long.
const COMPARISON_DELAY: Duration = Duration::from_secs(1);

/// The delays before a comparison is repeated.
const COMPARISON_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

/// The pause after a comparison, as a multiple of its duration.
pub(super) const PAUSE_FACTOR: u32 = 4;

/// What this member knows about its ring.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Ring {
    /// The reports of missed copies and lost disks.
    pub(super) reports: Uploaded,
    /// The operators' open requests for a repair, each with the disk whose record has it.
    pub(super) requests: BTreeSet<(u64, u64)>,
    pub(super) thin: Option<UnderReplication>,
    /// The number of unreachable members that share series with this one.
    pub(super) unreachable: usize,
    /// Whether this member stores samples, and has replayed its WAL.
    pub(super) is_storing: bool,
}

#[derive(Debug)]
pub(super) enum Event {
    /// The current state of the ring, which is polled several times a second.
    Observed(Ring),
    /// This member may have missed a write.
    Missed,
    Uploaded,
    UploadFailed,
    /// A comparison copied this many samples.
    Compared(u64),
    ComparisonFailed,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    /// Upload the head if the ring's reports concern this member, and publish that they are repaired.
    Upload(Ring),
    Compare,
}

/// An action that runs at most once at a time.
#[derive(Debug, Default)]
struct Task {
    due: Option<Duration>,
    not_before: Duration,
    running_since: Option<Duration>,
}

impl Task {
    fn schedule_by(&mut self, time: Duration) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }

    fn start_if_due(&mut self, now: Duration) -> bool {
        let is_due = self.running_since.is_none() && self.due.is_some_and(|due| now >= due.max(self.not_before));
        if is_due {
            (self.due, self.running_since) = (None, Some(now));
        }
        is_due
    }
}

#[derive(Debug, Default)]
pub(super) struct Machine {
    ring: Ring,
    /// When a report last arrived, or a member was last unreachable.
    disturbed_at: Duration,
    upload: Task,
    comparison: Task,
    /// The number of comparisons since the last missed write.
    comparisons: u32,
    /// Whether a member was missing from the last comparison, which must then be repeated when a member returns.
    was_incomplete: bool,
}

impl Machine {
    /// Creates the machine of a member that has just started. It ignores the `requests` that it saved earlier.
    pub(super) fn new(requests: BTreeSet<(u64, u64)>, now: Duration) -> Self {
        let mut machine = Self::default();
        machine.ring.requests = requests;
        machine.comparison.schedule_by(now + COMPARISON_DELAY);
        machine
    }

    pub(super) fn handle(&mut self, event: Event, now: Duration) -> Vec<Action> {
        match event {
            Event::Observed(ring) => self.observe(ring, now),
            Event::Missed => self.expect_holes(now),
            Event::Uploaded => self.upload.running_since = None,
            Event::UploadFailed => {
                (self.upload.running_since, self.upload.not_before) = (None, now + UPLOAD_RETRY);
                self.upload.schedule_by(now);
            }
            // If the first comparison copied samples, repeat it: a Thanos router skips a member for some seconds
            // without notifying the member.
            Event::Compared(samples) => self.end_comparison(samples > 0 && self.comparisons == 1, now),
            Event::ComparisonFailed => self.end_comparison(true, now),
        }
        let mut actions = Vec::new();
        if self.ring.is_storing && self.upload.start_if_due(now) {
            actions.push(Action::Upload(self.ring.clone()));
        }
        if self.ring.is_storing && self.comparison.start_if_due(now) {
            (self.comparisons, self.was_incomplete) = (self.comparisons + 1, self.ring.unreachable > 0);
            actions.push(Action::Compare);
        }
        actions
    }

    fn observe(&mut self, ring: Ring, now: Duration) {
        let has_new_reports = ring.reports != self.ring.reports;
        if has_new_reports || ring.unreachable > 0 {
            self.disturbed_at = now;
        }
        if ring
            .reports
            .lost
            .iter()
            .any(|disk| !self.ring.reports.lost.contains(disk))
        {
            self.upload.schedule_by(now + UPLOAD_DELAY);
        } else if has_new_reports {
            self.upload.schedule_by(now + UPLOAD_DELAY_MAX);
        }
        let is_quiet = self.upload.due.is_some() && now >= self.disturbed_at + UPLOAD_DELAY;
        if is_quiet || !ring.requests.is_subset(&self.ring.requests) {
            self.upload.schedule_by(now);
        }
        // Writers that do not know of the change yet still add samples with too few copies.
        if ring.thin != self.ring.thin {
            self.upload.not_before = now + PROPAGATION;
        }
        if self.was_incomplete && ring.unreachable < self.ring.unreachable {
            self.expect_holes(now);
        }
        self.ring = ring;
    }

    fn expect_holes(&mut self, now: Duration) {
        (self.comparison.due, self.comparisons) = (Some(now + COMPARISON_DELAY), 0);
    }

    fn end_comparison(&mut self, repeats: bool, now: Duration) {
        let began = self.comparison.running_since.take().unwrap_or(now);
        self.comparison.not_before = now + (now - began) * PAUSE_FACTOR;
        if repeats {
            let delay = COMPARISON_BACKOFF.delay(self.comparisons.saturating_sub(1));
            self.comparison.schedule_by(now + delay);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a machine for an hour on the ring that `at` describes for each second. Uploads take five seconds, and
    /// those that begin before `fails_until` fail. Returns the seconds at which they begin.
    fn uploads(fails_until: u64, at: impl Fn(u64, &mut Ring)) -> Vec<u64> {
        let (mut machine, mut begun) = (Machine::default(), Vec::new());
        for second in 0..3600 {
            let mut ring = Ring {
                is_storing: true,
                ..Ring::default()
            };
            at(second, &mut ring);
            let last = begun.last().filter(|last| **last + 5 == second);
            let ended = last.map(|last| {
                if *last < fails_until {
                    Event::UploadFailed
                } else {
                    Event::Uploaded
                }
            });
            for event in [Event::Observed(ring)].into_iter().chain(ended) {
                let actions = machine.handle(event, Duration::from_secs(second));
                begun.extend(
                    actions
                        .iter()
                        .filter(|action| **action != Action::Compare)
                        .map(|_| second),
                );
            }
        }
        begun
    }

    #[test]
    fn ring_without_reports_never_uploads_even_while_a_member_is_down() {
        assert_eq!(
            uploads(0, |second, ring| ring.unreachable = usize::from(second < 100)),
            [0; 0]
        );
    }

    #[test]
    fn each_restart_is_repaired_soon_after_the_member_is_back_however_recent_the_last_repair() {
        let restarts = |second, ring: &mut Ring| {
            ring.reports.damage = u64::from(second >= 10) + u64::from(second >= 100);
            ring.unreachable = usize::from((100..=200).contains(&second));
        };
        assert_eq!(uploads(0, restarts), [55, 245]);
    }

    #[test]
    fn constant_reports_delay_only_the_automatic_repair_of_missed_copies_and_by_a_bounded_time() {
        assert_eq!(uploads(0, |second, ring| ring.reports.damage = second), [1801]);
        let with_request = |second, ring: &mut Ring| {
            ring.reports.damage = second;
            ring.requests.extend((second >= 20).then_some((1, 20)));
        };
        assert_eq!(uploads(0, with_request), [20, 1821]);
        let with_lost_disk = |second, ring: &mut Ring| {
            ring.reports.damage = second;
            ring.reports.lost.extend((second >= 20).then_some((1, 1)));
        };
        assert_eq!(uploads(0, with_lost_disk), [65, 1866]);
    }

    #[test]
    fn upload_waits_for_the_replay_and_is_retried_until_it_succeeds() {
        let starting = |second, ring: &mut Ring| (ring.reports.damage, ring.is_storing) = (1, second >= 100);
        assert_eq!(uploads(120, starting), [100, 115, 130]);
    }

    /// Returns the seconds at which comparisons begin, which take one second and end with `result`. `at` gives, for
    /// each second, whether a write is missed and how many members are unreachable.
    fn comparisons(at: impl Fn(u64) -> (bool, usize), result: fn() -> Event) -> Vec<u64> {
        let (mut machine, mut begun) = (Machine::default(), Vec::new());
        for second in 0..130 {
            let (is_missed, unreachable) = at(second);
            let ring = Ring {
                is_storing: true,
                unreachable,
                ..Ring::default()
            };
            let ended = begun.last().is_some_and(|last| last + 1 == second).then(result);
            for event in is_missed
                .then_some(Event::Missed)
                .into_iter()
                .chain([Event::Observed(ring)])
                .chain(ended)
            {
                begun.extend(
                    machine
                        .handle(event, Duration::from_secs(second))
                        .iter()
                        .map(|_| second),
                );
            }
        }
        begun
    }

    #[test]
    fn comparison_follows_the_last_missed_write_and_backs_off_on_failures() {
        let once = |second| (second == 0, 0);
        assert_eq!(comparisons(once, || Event::Compared(0)), [1]);
        assert_eq!(comparisons(once, || Event::Compared(9)), [1, 7]);
        assert_eq!(comparisons(once, || Event::ComparisonFailed), [1, 7, 18, 39, 80]);
        assert_eq!(comparisons(|second| (second <= 40, 0), || Event::Compared(0)), [41]);
    }

    #[test]
    fn the_return_of_another_member_causes_a_comparison_only_if_the_last_one_lacked_it() {
        let away = |seconds: std::ops::Range<u64>| move |second| (second == 0, usize::from(seconds.contains(&second)));
        assert_eq!(comparisons(away(20..30), || Event::Compared(0)), [1]);
        assert_eq!(comparisons(away(0..30), || Event::Compared(0)), [1, 31]);
    }
}
