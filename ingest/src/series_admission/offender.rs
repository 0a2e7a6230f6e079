//! An offender: a growth that has reached a limit. Its new series are refused there, and its newest series are closed
//! to make room for others.

use super::{explosion::Growth, family::group_of, pattern::Pattern};
use crate::head::{Head, chunk::MARK_INACTIVE, index::Index};
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The length of the periods in which refusals are counted.
const PERIOD: Duration = Duration::from_secs(120);

/// How long an offender is remembered after the last of its series was refused.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// The maximum length of the list of series to close next, and how long that list is used.
const LISTED_MAX: usize = 16_384;
const LISTED_FOR: Duration = Duration::from_secs(60);

/// The part of an offender that survives a restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) pattern: Pattern,
    /// The number of the oldest series that may be closed.
    from: u64,
    /// The number of the oldest series that was closed.
    closed_from: Option<u64>,
}

/// A series that may be closed. The order is that of closing, from the end.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Closable {
    /// The number of the oldest series of its histogram or summary, or its own.
    group: u64,
    number: u64,
    slot: u32,
}

#[derive(Debug)]
pub(super) struct Offender {
    pub(super) extent: Extent,
    /// Whether the growth is large, or one of its series has met the limit. Only then are its series closed.
    pub(super) is_confirmed: bool,
    seen: Duration,
    period: u64,
    /// The refusals of the previous period and the current one.
    refusals: [u64; 2],
    closable: Vec<Closable>,
    listed: Duration,
    /// The census after which no series was left to close.
    exhausted_at: Option<u64>,
}

impl Offender {
    pub(super) fn of(growth: Growth, now: Duration) -> Self {
        let extent = Extent {
            pattern: growth.pattern,
            from: growth.from,
            closed_from: None,
        };
        Self::new(extent, growth.is_large, now)
    }

    pub(super) fn new(extent: Extent, is_confirmed: bool, now: Duration) -> Self {
        Self {
            extent,
            is_confirmed,
            seen: now,
            period: 0,
            refusals: [0; 2],
            closable: Vec::new(),
            listed: now,
            exhausted_at: None,
        }
    }

    pub(super) fn count_refusals(&mut self, series: u64, now: Duration) {
        self.refusals = self.refusals_at(now);
        self.refusals[1] += series;
        (self.period, self.seen) = (now.as_secs() / PERIOD.as_secs(), now);
    }

    /// Returns the number of refusals in the previous period and the current one.
    pub(super) fn refusals_at(&self, now: Duration) -> [u64; 2] {
        match (now.as_secs() / PERIOD.as_secs()).saturating_sub(self.period) {
            0 => self.refusals,
            1 => [self.refusals[1], 0],
            _ => [0; 2],
        }
    }

    /// Drops the list of series to close once it is old. Returns whether the offender is still remembered.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        if now >= self.listed + LISTED_FOR {
            self.closable = Vec::new();
        }
        now.saturating_sub(self.seen) < FORGOTTEN_AFTER
    }

    pub(super) fn memory(&self) -> usize {
        self.closable.capacity() * size_of::<Closable>()
    }

    /// Returns the slots of the newest active series of the growth: one series, or all of a histogram or summary.
    /// Returns none if no series is left. `census` is the number of the tenant's latest census.
    pub(super) fn take_newest(&mut self, head: &Head, tenant: u32, census: u64, now: Duration) -> Vec<u32> {
        let mut slots = Vec::new();
        while slots.is_empty() && self.exhausted_at != Some(census) {
            let Some(group) = self.closable.last().map(|last| last.group) else {
                (self.closable, self.listed) = (self.list(head, tenant, self.extent.from, LISTED_MAX), now);
                self.exhausted_at = self.closable.is_empty().then_some(census);
                continue;
            };
            while let Some(Closable { number, slot, .. }) = self.closable.pop_if(|last| last.group == group) {
                if is_active(head, slot, number) {
                    let oldest = self.extent.closed_from.map_or(number, |from| from.min(number));
                    self.extent.closed_from = Some(oldest);
                    slots.push(slot);
                }
            }
        }
        slots
    }

    /// Returns the slots of the series that were closed before a restart, and of newer series of the growth.
    pub(super) fn closed_earlier(&self, head: &Head, tenant: u32) -> Vec<u32> {
        let listed = (self.extent.closed_from).map(|from| self.list(head, tenant, from, usize::MAX));
        listed.into_iter().flatten().map(|series| series.slot).collect()
    }

    /// Lists the newest `max` active series that match and have a number of at least `from`.
    fn list(&self, head: &Head, tenant: u32, from: u64, max: usize) -> Vec<Closable> {
        let index: &Index = &head.index.read();
        let slots = index.tenants()[tenant as usize].postings.all().iter();
        let numbered = slots.map(|slot| (index.number(slot), slot));
        let mut numbered: Vec<_> = numbered.filter(|(number, _)| *number >= from).collect();
        numbered.sort_unstable();
        let is_member = |(number, slot): &(u64, u32)| {
            is_active(head, *slot, *number) && self.extent.pattern.covers_slot(index, tenant, *slot)
        };
        let newest: Vec<_> = numbered.into_iter().rev().filter(is_member).take(max).collect();
        let mut groups = HashMap::new();
        let closable = |(number, slot)| {
            let group = group_of(index.texts(slot)).map_or(number, |group| *groups.entry(group).or_insert(number));
            Closable { group, number, slot }
        };
        let mut listed: Vec<_> = newest.into_iter().rev().map(closable).collect();
        listed.sort_unstable();
        listed
    }
}

fn is_active(head: &Head, slot: u32, number: u64) -> bool {
    let marks = head.with(slot, |shard, row| shard.series(row, number).map(|hot| hot.marks));
    marks.flatten().is_some_and(|marks| marks & MARK_INACTIVE == 0)
}
