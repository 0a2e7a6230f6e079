//! Tells young series from established ones.
//!
//! A series is as old as its first sample, unless admission assigned it an age. After a restart the head may no longer
//! have that sample, so the ledger also keeps the times at which series numbers were reached.

use crate::head::shard::Shard;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The age at which a series is established, and can no longer be closed.
pub(super) const ESTABLISHED_MS: i64 = 60 * 60_000;

/// The least time between two milestones.
const MILESTONE_MS: i64 = 10 * 60_000;

/// What the head does not tell about the ages of its series.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ages {
    /// Times, each with the highest series number at that time, both ascending.
    milestones: Vec<(Timestamp, u64)>,
    /// Ascending ranges of series numbers, each with the time that replaces that of their first samples.
    assigned: Vec<(RangeInclusive<u64>, Timestamp)>,
}

impl Ages {
    /// Records that the series up to `number` exist at `now`.
    pub(crate) fn note(&mut self, now: Timestamp, number: u64) {
        let (at, reached) = self.milestones.last().copied().unwrap_or((Timestamp::MIN, 0));
        if number > reached && now >= at + MILESTONE_MS {
            self.milestones.push((now, number));
        }
        let established = self.milestones.partition_point(|(at, _)| *at < now - ESTABLISHED_MS);
        if let Some(last) = established.checked_sub(1) {
            self.milestones.drain(..last);
            self.assigned.retain(|(range, _)| *range.end() > self.milestones[0].1);
        }
    }

    /// Makes a series that was just created count as having begun `at` that time.
    pub(super) fn assign(&mut self, number: u64, at: Timestamp) {
        match self.assigned.last_mut() {
            Some((range, _)) if number <= *range.end() => {}
            Some((range, began)) if number == range.end() + 1 && *began == at => *range = *range.start()..=number,
            _ => self.assigned.push((number..=number, at)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.milestones.is_empty() && self.assigned.is_empty()
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(self.assigned.as_slice())
    }

    /// Returns when the series in `row` began.
    pub(super) fn began(&self, shard: &Shard, row: usize) -> Timestamp {
        let number = shard.hot[row].number;
        let reached = self.milestones.iter().find(|(_, reached)| number <= *reached);
        let after = self.assigned.partition_point(|(range, _)| *range.end() < number);
        let assigned = self.assigned.get(after).filter(|(range, _)| range.contains(&number));
        let began = assigned.map_or_else(|| shard.began(row), |(_, at)| *at);
        reached.map_or(began, |(at, _)| began.min(*at))
    }
}
