//! Tracks the evaluations that a recording rule has missed, so that they can be repeated. It does no I/O.
//!
//! A *gap* is a run of missed times, identified by the last successful evaluation before it. A *round* is one pass over
//! all missed times.

use super::{Inputs, milliseconds};
use model::{backoff::Backoff, quota::Lease, time::Timestamp};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Estimated memory of one missed evaluation in the backlog.
const ENTRY_BYTES: usize = 40;

/// The longest pause between two passes over missed evaluations that keep failing.
const BACKOFF_MAX: Duration = Duration::from_secs(5 * 60);

#[derive(Default)]
pub(super) struct Backlog {
    /// Maps the time of each missed evaluation to the time of the last successful evaluation before it.
    missed: BTreeMap<Timestamp, Timestamp>,
    /// The times of the last scheduled evaluation and of the last one that succeeded.
    present: Option<(Timestamp, Timestamp)>,
    /// Whether the last scheduled evaluation failed. Missed evaluations are not retried while it is set.
    pub(super) is_failing: bool,
    /// Set if the last scheduled evaluation was refused; see [`Lag::Refused`](crate::outage::Lag::Refused).
    pub(super) refusal: Option<u8>,
    /// The time from which the next attempt continues, if the pass over the missed evaluations was interrupted.
    cursor: Option<Timestamp>,
    failed_rounds: u32,
    retry_at: Option<Timestamp>,
    /// The gaps whose input series are still arriving, keyed by the last successful evaluation before the gap. The
    /// value is the number of series still incomplete, and when that number last fell.
    waiting: BTreeMap<Timestamp, (u64, Timestamp)>,
    lease: Option<Arc<Lease>>,
}

impl Backlog {
    /// Records the scheduled evaluation at `at`, and adds it (if it failed) and any skipped ones to the backlog.
    /// Returns how many missed evaluations were given up.
    pub(super) fn note(&mut self, at: Timestamp, has_failed: bool, inputs: &Inputs) -> u64 {
        let before = at - inputs.interval_ms();
        let (last, success) = self.present.unwrap_or((before, before));
        self.present = Some((at, if has_failed { success } else { at }));
        self.is_failing = has_failed;
        let newest = if has_failed { at } else { before };
        self.expire(at, inputs) + self.add((last, newest), success, at, inputs)
    }

    /// Adds the scheduled times in `(after, newest]` as missed evaluations; `success` is the last successful evaluation
    /// before them. Returns how many were dropped for age or lack of memory.
    pub(super) fn add(
        &mut self,
        (after, newest): (Timestamp, Timestamp),
        success: Timestamp,
        now: Timestamp,
        inputs: &Inputs,
    ) -> u64 {
        let (interval, oldest) = (inputs.interval_ms(), oldest(now, inputs));
        let count = ((newest - after) / interval).max(0);
        if count > 0 && self.lease.is_none() {
            self.lease = inputs.lease();
        }
        let times = (0..count).map(|steps| newest - steps * interval);
        let mut added = 0;
        for time in times.take_while(|time| *time >= oldest) {
            if self
                .lease
                .as_ref()
                .is_some_and(|lease| lease.hold(ENTRY_BYTES).is_err())
            {
                break;
            }
            self.remove(time);
            self.missed.insert(time, success);
            added += 1;
        }
        count as u64 - added
    }

    /// Removes the missed evaluations that are too old at `now`, and returns their number.
    pub(super) fn expire(&mut self, now: Timestamp, inputs: &Inputs) -> u64 {
        let expired: Vec<_> = self
            .missed
            .range(..oldest(now, inputs))
            .map(|(time, _)| *time)
            .collect();
        expired.iter().for_each(|time| self.remove(*time));
        let first_gap = self.missed.values().next().copied().unwrap_or(Timestamp::MAX);
        self.waiting.retain(|gap, _| *gap >= first_gap);
        expired.len() as u64
    }

    pub(super) fn remove(&mut self, time: Timestamp) {
        if let (Some(_), Some(lease)) = (self.missed.remove(&time), &self.lease) {
            lease.release(ENTRY_BYTES);
        }
    }

    pub(super) fn contains(&self, time: Timestamp) -> bool {
        self.missed.contains_key(&time)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.missed.is_empty()
    }

    /// Returns the missed evaluation times to retry at `now`, each paired with the time of the last successful
    /// evaluation before it.
    pub(super) fn due(&self, now: Timestamp) -> Vec<(Timestamp, Timestamp)> {
        if self.is_failing || self.retry_at > Some(now) {
            return Vec::new();
        }
        let rest = self.missed.range(self.cursor.unwrap_or(Timestamp::MIN)..);
        rest.map(|(time, success)| (*time, *success)).collect()
    }

    /// Makes the next attempt start with the missed evaluation after `time`, so that evaluations that always fail do
    /// not block later ones.
    pub(super) fn interrupt(&mut self, time: Timestamp) {
        self.cursor = Some(time + 1).filter(|next| self.missed.range(next..).next().is_some());
    }

    /// Records the end of a catch-up attempt. After a failure, the next pass over the missed evaluations starts only
    /// after a pause, which grows with each failed pass.
    pub(super) fn end_attempt(&mut self, has_failed: bool, is_round_over: bool, now: Timestamp, inputs: &Inputs) {
        if is_round_over {
            self.cursor = None;
        }
        if !has_failed {
            self.failed_rounds = 0;
        } else if self.cursor.is_none() {
            let interval = Duration::from_millis(inputs.interval_ms().unsigned_abs());
            let delay = Backoff::new(interval, BACKOFF_MAX).delay(self.failed_rounds);
            (self.retry_at, self.failed_rounds) = (Some(now + delay.as_millis() as i64), self.failed_rounds + 1);
        }
    }

    /// Records that the evaluations missed after the one at `success` are still waiting for samples of `series` input
    /// series. Returns the milliseconds since that number last decreased.
    pub(super) fn stalled_ms(&mut self, success: Timestamp, series: u64, now: Timestamp) -> i64 {
        let waiting = self.waiting.entry(success).or_insert((series, now));
        if series < waiting.0 {
            *waiting = (series, now);
        }
        now - waiting.1
    }
}

/// Returns the time of the oldest missed evaluation that may still be repeated at `now`.
fn oldest(now: Timestamp, inputs: &Inputs) -> Timestamp {
    match milliseconds(inputs.context.options.catch_up) {
        0 => Timestamp::MAX,
        bound => now.saturating_sub(bound),
    }
}
