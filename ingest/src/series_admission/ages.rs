//! Distinguishes young series from established ones, which began more than [`ESTABLISHED_MS`] ago.
//!
//! A series is as old as its first sample. After a restart the head may no longer have that sample. So the ledger also
//! keeps *milestones*, which record the highest series number at a time, and the series that are established although
//! their milestone is recent.

use crate::head::{Head, chunk::FLAG_FREE, shard::Shard};
use model::{push::ESTABLISHED_MS, time::Timestamp};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

/// The least time between two milestones.
const MILESTONE_MS: i64 = 10 * 60_000;

/// A set of series numbers: the first and the last of each of its ranges, ascending.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Numbers(Vec<(u64, u64)>);

impl Numbers {
    /// Adds the number of a series that was just created.
    pub(super) fn push(&mut self, number: u64) {
        match self.0.last_mut() {
            Some((_, last)) if number <= last.saturating_add(1) => *last = number.max(*last),
            _ => self.0.push((number, number)),
        }
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        let after = self.0.partition_point(|(_, last)| *last < number);
        self.0.get(after).is_some_and(|(first, _)| *first <= number)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the numbers of `other` that are above `floor`. This set must have no number above `floor`.
    fn extend_above(&mut self, other: &Self, floor: u64) {
        let later = other.0.iter().filter(|(_, last)| *last > floor);
        (self.0).extend(later.map(|(first, last)| (*first.max(&(floor + 1)), *last)));
    }
}

/// Information about the ages of series that cannot be derived from the head.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ages {
    /// Times, each with the highest series number at that time, both ascending.
    milestones: Vec<(Timestamp, u64)>,
    /// Series that arrived within the last hour but count as established, because they moved here or had older samples.
    pub(super) established: Numbers,
    /// Series that arrived within the last hour with only late samples, and so entered a full head without a limit
    /// check.
    pub(super) unchecked: Numbers,
    /// The highest series number when this was saved.
    pub(super) saved_through: Option<u64>,
}

impl Ages {
    /// Records that the series up to `number` exist at `now`.
    pub(crate) fn note(&mut self, now: Timestamp, number: u64) {
        let (at, reached) = self.milestones.last().copied().unwrap_or((Timestamp::MIN, 0));
        if number > reached && now >= at.saturating_add(MILESTONE_MS) {
            self.milestones.push((now, number));
        }
        let established = self.milestones.partition_point(|(at, _)| *at < now - ESTABLISHED_MS);
        if let Some(last) = established.checked_sub(1) {
            self.milestones.drain(..last);
            for numbers in [&mut self.established, &mut self.unchecked] {
                numbers.0.retain(|(_, last)| *last > self.milestones[0].1);
            }
        }
    }

    /// Returns the series that are established at `now` although their milestone is recent. The set may include numbers
    /// of dropped series, which keeps it short.
    pub(crate) fn find_established(&self, head: &Head, now: Timestamp) -> (Numbers, u64) {
        let oldest = self.milestones.first().filter(|(at, _)| *at < now - ESTABLISHED_MS);
        let (known, mut sets) = (
            oldest.map(|(_, number)| *number),
            [(); 2].map(|()| RoaringTreemap::new()),
        );
        let newest = head.index.read().number_max();
        for shard in head.shards().iter() {
            let shard = shard.lock_fair();
            for (row, hot) in shard.hot.iter().enumerate() {
                if hot.flags & FLAG_FREE == 0 && Some(hot.number) > known && hot.number <= newest {
                    sets[usize::from(self.began(&shard, row) < now - ESTABLISHED_MS)].insert(hot.number);
                }
            }
        }
        let (mut young, mut ranges) = (sets[0].iter().peekable(), Vec::<(u64, u64)>::new());
        for number in &sets[1] {
            let skipped = std::iter::from_fn(|| young.next_if(|young| *young < number)).count();
            match ranges.last_mut() {
                Some((_, last)) if skipped == 0 => *last = number,
                _ => ranges.push((number, number)),
            }
        }
        (Numbers(ranges), newest)
    }

    /// Stores a result of [`Self::find_established`], which covers the series up to the number `newest`.
    pub(crate) fn keep_established(&mut self, (mut found, newest): (Numbers, u64)) {
        found.extend_above(&self.established, newest);
        self.established = found;
    }

    /// Records as unchecked the series with late samples that arrived between the last save and a crash.
    pub(super) fn recover(&mut self, head: &Head, now: Timestamp) {
        let newest = head.index.read().number_max();
        if let Some(saved) = self.saved_through.filter(|saved| *saved < newest) {
            let (late, _) = self.find_established(head, now);
            self.unchecked.extend_above(&late, saved);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(self.established.0.as_slice()) + size_of_val(self.unchecked.0.as_slice())
    }

    /// Returns the time by which the series with this number had arrived.
    pub(super) fn arrived(&self, number: u64) -> Timestamp {
        let reached = self.milestones.iter().find(|(_, reached)| number <= *reached);
        reached.map_or(Timestamp::MAX, |(at, _)| *at)
    }

    /// Returns when the series in `row` began.
    pub(super) fn began(&self, shard: &Shard, row: usize) -> Timestamp {
        match shard.hot[row].number {
            number if self.established.contains(number) => Timestamp::MIN,
            number => self.arrived(number).min(shard.began(row)),
        }
    }
}
