//! Tracks an offender: a cardinality explosion whose series are being refused.
//!
//! Senders repeat refused series at every scrape. If the refused series are the same from one period to the next and
//! fit the limit, the explosion has ended or was a false alarm, and they are admitted.

use super::explosion::Pattern;
use std::{collections::BTreeSet, mem, time::Duration};

/// The length of the periods whose refused series are compared. It exceeds common scrape intervals, so each period sees
/// every series that a sender repeats.
const PERIOD: Duration = Duration::from_secs(120);

/// How long a cardinality explosion is remembered after the last of its series was refused.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

const SKETCH_HASHES: usize = 64;

/// The smallest hashes of a set of series, which estimate its size and its overlap with another set.
#[derive(Debug, Default)]
struct Sketch(BTreeSet<u64>);

impl Sketch {
    fn add(&mut self, hash: u64) {
        if self.0.len() < SKETCH_HASHES {
            self.0.insert(hash);
        } else if self.0.last().is_some_and(|last| hash < *last) && self.0.insert(hash) {
            self.0.pop_last();
        }
    }

    fn size(&self) -> u64 {
        match self.0.last() {
            Some(last) if self.0.len() == SKETCH_HASHES => {
                (u64::MAX / last.max(&1)).saturating_mul(SKETCH_HASHES as u64 - 1)
            }
            _ => self.0.len() as u64,
        }
    }

    /// Returns whether at least 90% of this set is also in `other`. A sketch keeps only its smallest hashes, so if
    /// `other` is full, hashes above its largest are ignored.
    fn is_within(&self, other: &Self) -> bool {
        let reach = other.0.last().filter(|_| other.0.len() == SKETCH_HASHES);
        let comparable = self.0.range(..=reach.copied().unwrap_or(u64::MAX)).count();
        self.0.intersection(&other.0).count() * 10 >= comparable * 9
    }
}

#[derive(Debug)]
pub(super) struct Offender {
    pub(super) pattern: Pattern,
    period_start: Duration,
    last_refusal: Duration,
    /// The refused series, and the number of refusals, of the previous period and the current one.
    refused: [Sketch; 2],
    refusals: [u64; 2],
    /// The number of series of this cardinality explosion that may still be created.
    credit: u64,
}

impl Offender {
    pub(super) fn new(pattern: Pattern, now: Duration) -> Self {
        Self {
            pattern,
            period_start: now,
            last_refusal: now,
            refused: Default::default(),
            refusals: [0; 2],
            credit: 0,
        }
    }

    /// Whether the series with this hash may be created. `room` is how many more fit under the limit.
    pub(super) fn admit(&mut self, hash: u64, room: u64, now: Duration) -> bool {
        let elapsed = now.saturating_sub(self.period_start);
        if elapsed >= PERIOD {
            let [previous, current] = mem::take(&mut self.refused);
            let is_silent = current.0.is_empty() || now.saturating_sub(self.last_refusal) >= 2 * PERIOD;
            // The margins below allow for the error in the sketch's size estimate. The series limit itself still
            // applies.
            let size = current.size();
            self.credit = match is_silent {
                true => room / 8,
                false if current.is_within(&previous) && size - size / 4 <= room => size + size / 2,
                false => 0,
            };
            self.refused[0] = current;
            self.refusals = [if elapsed < 2 * PERIOD { self.refusals[1] } else { 0 }, 0];
            self.period_start = now;
        }
        if self.credit > 0 && room > 0 {
            self.credit -= 1;
            return true;
        }
        self.refused[1].add(hash);
        self.refusals[1] += 1;
        self.last_refusal = now;
        false
    }

    pub(super) fn is_forgotten(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_refusal) >= FORGOTTEN_AFTER
    }

    /// Returns the number of refusals in the current and the previous period, or 0 if the last refusal is older than
    /// that.
    pub(super) fn recent_refusals(&self, now: Duration) -> u64 {
        match now.saturating_sub(self.last_refusal) < 2 * PERIOD {
            true => self.refusals.iter().sum(),
            false => 0,
        }
    }
}
