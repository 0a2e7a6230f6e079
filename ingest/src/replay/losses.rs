//! Works out which tenants and times damage to the WAL may have cost.
//!
//! A missing record says nothing, so its samples are placed by their neighbours: after the newest samples of the
//! tenant's active series, and not much later than those that follow. A record that is intact but depends on a missing
//! one shows its series and times. Late samples are placed by the notes that follow them.

use super::series_table::Slots;
use crate::{
    head::{
        chunk::{FLAG_FREE, NEVER},
        shard::{row_of, shard_of},
    },
    state::{
        Committer, Core, TenantState,
        local_blocks::{Break, Extent, Span},
        new_ulid,
    },
};
use model::{
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp, block_start},
};
use std::collections::{BTreeMap, BTreeSet};

/// How far the times of neighbouring records may differ, because senders write over several connections.
const SKEW_MS: i64 = 60_000;

/// A series counts as active if its newest sample is at most this much older than another.
const ACTIVE_MS: i64 = 5 * 60_000;

/// How far the samples in a head normally reach back.
const HEAD_MS: i64 = 2 * BLOCK_RANGE_MS;

/// How many records of samples after damage count as its neighbours.
const NEIGHBOURS: u64 = 16;

/// The most places of damage that are kept apart, since each costs a scan of the head. The rest join the last.
const HITS_MAX: usize = 64;

/// The approximate memory of an entry in [`Hit::unnamed`].
const UNNAMED_BYTES: usize = 48;

/// Consecutive series, as the first number and their count, and the times of their samples.
type Run = (u64, u32, TimeRange);

/// What replay knows about a series number.
#[derive(Clone, Copy)]
pub(super) enum Owner {
    /// The series is in the head, with the time of its newest sample.
    Tenant(u32, Timestamp),
    /// The series was written to blocks by another pass.
    Skipped,
    /// The record of its labels is missing.
    Unknown,
}

impl Owner {
    pub(super) fn of(number: u64, slots: &Slots, committer: &Committer) -> Self {
        match slots.find(&mut 0, number) {
            Some(slot) => {
                let shard = committer.shards[shard_of(slot)].lock();
                let hot = &shard.hot[row_of(slot)];
                Self::Tenant(hot.tenant, hot.last_at)
            }
            None if slots.is_lost(number) => Self::Unknown,
            None => Self::Skipped,
        }
    }

    fn tenant(self) -> Option<u32> {
        match self {
            Self::Tenant(id, _) => Some(id),
            Self::Skipped | Self::Unknown => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    InOrder,
    /// Out-of-order samples and backfill.
    Late,
}

/// Time ranges by tenant; `None` stands for any tenant.
#[derive(Default)]
struct Times(BTreeMap<Option<u32>, TimeRange>);

impl Times {
    fn add(&mut self, tenant: Option<u32>, times: TimeRange) {
        let known = self.0.entry(tenant).or_insert(times);
        *known = hull(*known, times);
    }

    /// Returns the ranges that apply to a tenant, or with `None` to one that replay has not seen.
    fn of(&self, tenant: Option<u32>) -> impl Iterator<Item = TimeRange> {
        let own = tenant.and_then(|_| self.0.get(&tenant));
        own.into_iter().chain(self.0.get(&None)).copied()
    }
}

fn hull(one: TimeRange, other: TimeRange) -> TimeRange {
    TimeRange::new(one.min.min(other.min), one.max.max(other.max))
}

/// Whether the missing records created series, which may belong to any tenant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewSeries {
    /// They did unless the next new series has this number.
    Unless(u64),
    Possible,
    None,
}

/// A place of damage, and what is known about the records around it.
struct Hit {
    breaks: Vec<Break>,
    /// The number of tenants, and the time of the newest sample, before the damage.
    tenants: usize,
    newest: Option<Timestamp>,
    /// For each tenant, the oldest time that one of its active series could have written next.
    before: BTreeMap<u32, Timestamp>,
    new_series: NewSeries,
    /// The count of records at the damage.
    position: u64,
    /// The times of the neighbours that follow, and of each tenant's first record that follows.
    following: Option<TimeRange>,
    after: BTreeMap<u32, TimeRange>,
    /// The times of late samples that may be missing, or were dropped.
    late: Times,
    /// The times of the intact late samples that follow.
    intact_late: Times,
    /// The tenants of which a note of late samples has followed.
    noted: BTreeSet<Tenant>,
    /// The times of in-order samples that were dropped.
    dropped: Times,
    /// The same for series whose labels are missing so far.
    unnamed: BTreeMap<u64, TimeRange>,
}

impl Hit {
    fn lacks_records(&self) -> bool {
        !self.breaks.iter().all(|place| matches!(place, Break::Header(_)))
    }

    fn drop_run(&mut self, (first, count, times): Run, owner: impl Fn(u64) -> Owner) {
        for number in (0..count).map(|index| first.wrapping_add(index.into())) {
            match owner(number) {
                // The checkpoint has these samples.
                Owner::Tenant(_, newest) if newest >= times.max => {}
                Owner::Tenant(id, newest) => {
                    let is_active = newest >= times.min.saturating_sub(ACTIVE_MS);
                    let min = if is_active { newest + 1 } else { times.min };
                    self.dropped.add(Some(id), TimeRange::new(min, times.max));
                }
                Owner::Skipped => self.dropped.add(None, times),
                Owner::Unknown => {
                    let known = self.unnamed.entry(number).or_insert(times);
                    *known = hull(*known, times);
                }
            }
        }
    }

    /// Returns the times that the missing records may have had for a tenant, or with `None` for an unknown one.
    fn missing(&self, tenant: Option<(u32, &TenantState)>, now: Timestamp) -> Option<TimeRange> {
        let is_checkpoint = self.breaks.iter().any(|place| matches!(place, Break::Checkpoint(_)));
        let had_series = tenant.is_some_and(|(id, _)| (id as usize) < self.tenants);
        if !self.lacks_records() || !(is_checkpoint || had_series || self.new_series != NewSeries::None) {
            return None;
        }
        let after = tenant.and_then(|(id, _)| self.after.get(&id));
        // The time at which the records were written, as far as samples show it.
        let written = (self.following).map_or(now, |next| next.max.max(self.newest.unwrap_or(next.max)));
        let last = match after.filter(|_| !is_checkpoint) {
            Some(after) => after.max.min(written),
            None => written,
        };
        let next = after.or(self.following.as_ref()).map_or(written, |next| next.min);
        let floor = block_start(
            next.min(self.newest.unwrap_or(next))
                .saturating_sub(HEAD_MS)
                .max(i64::MIN / 2),
        );
        let before = tenant.and_then(|(id, _)| self.before.get(&id).copied());
        let min = match self.newest.filter(|_| !is_checkpoint) {
            Some(newest) => {
                let before = before.unwrap_or(newest.saturating_sub(SKEW_MS)).max(floor);
                if next < before {
                    next.saturating_sub(SKEW_MS)
                } else {
                    before
                }
            }
            // Anything that was not cut may be missing.
            None => {
                let cut = tenant
                    .and_then(|(_, state)| state.cut_until)
                    .map_or(floor, |cut| cut.max(floor));
                let oldest = tenant.and_then(|(_, state)| state.oldest_window());
                oldest.map_or(cut, |oldest| oldest.min(cut))
            }
        };
        let max = last.saturating_add(SKEW_MS).min(now.max(last));
        Some(TimeRange::new(min, max)).filter(|times| !times.is_empty())
    }
}

/// Follows a replay, step by step.
#[derive(Default)]
pub(super) struct Losses {
    hits: Vec<Hit>,
    /// The number of records with samples so far, and the time of their newest sample.
    records: u64,
    newest: Option<Timestamp>,
}

impl Losses {
    pub(super) fn memory(&self) -> usize {
        self.hits.iter().map(|hit| hit.unnamed.len() * UNNAMED_BYTES).sum()
    }

    /// Notes damage. The head must have all earlier samples.
    pub(super) fn begin(&mut self, place: Break, committer: &Committer) {
        if let Some(last) = self.hits.get_mut(HITS_MAX - 1) {
            last.breaks.push(place);
            (last.position, last.following, last.new_series) = (self.records, None, NewSeries::Possible);
            last.noted.clear();
            return last.after.clear();
        }
        let mut before = BTreeMap::new();
        for shard in &committer.shards {
            let shard = shard.lock();
            for hot in (shard.hot.iter()).filter(|hot| hot.flags & FLAG_FREE == 0 && hot.last_at != NEVER) {
                if hot.last_at >= committer.tenants[hot.tenant as usize].newest.saturating_sub(ACTIVE_MS) {
                    let next = hot.last_at.saturating_add(1);
                    let oldest = before.entry(hot.tenant).or_insert(next);
                    *oldest = next.min(*oldest);
                }
            }
        }
        let in_head = committer.tenants.iter().map(|tenant| tenant.newest);
        self.hits.push(Hit {
            breaks: vec![place],
            tenants: committer.tenants.len(),
            newest: in_head.filter(|at| *at > Timestamp::MIN).max().max(self.newest),
            before,
            new_series: NewSeries::Unless(committer.next_number),
            position: self.records,
            following: None,
            after: BTreeMap::new(),
            late: Times::default(),
            intact_late: Times::default(),
            noted: BTreeSet::new(),
            dropped: Times::default(),
            unnamed: BTreeMap::new(),
        });
    }

    /// Takes in a note that `tenant` has had late samples in `range`. The first one after damage includes any that it hit.
    pub(super) fn noted(&mut self, tenant: &Tenant, range: TimeRange, committer: &Committer) {
        for hit in &mut self.hits {
            if hit.noted.insert(tenant.clone()) {
                let known = (0..).zip(&committer.tenants).find(|(_, state)| state.tenant == *tenant);
                let id = known.map(|(id, _)| id);
                if hit.intact_late.0.get(&id) != Some(&range) {
                    hit.late.add(id, range);
                }
            }
        }
    }

    /// Notes the numbers of a record that created series.
    pub(super) fn created(&mut self, numbers: impl Iterator<Item = u64> + Clone) {
        for hit in &mut self.hits {
            if let NewSeries::Unless(expected) = hit.new_series
                && let Some(number) = numbers.clone().find(|number| *number >= expected)
            {
                hit.new_series = if number == expected {
                    NewSeries::None
                } else {
                    NewSeries::Possible
                };
            }
        }
    }

    /// Notes an intact record of samples.
    pub(super) fn samples(
        &mut self,
        order: Order,
        runs: impl Iterator<Item = Run> + Clone,
        owner: impl Fn(u64) -> Owner,
    ) {
        self.note_record(order, runs.clone(), &owner);
        let Some(hit) = self.hits.last_mut() else { return };
        for (first, count, times) in runs {
            let numbers = (0..count).map(|index| first.wrapping_add(index.into()));
            for number in numbers.filter(|number| matches!(owner(*number), Owner::Unknown)) {
                match order {
                    Order::InOrder => hit.drop_run((number, 1, times), &owner),
                    Order::Late => hit.late.add(None, times),
                }
            }
        }
    }

    /// Notes a record whose values cannot be decoded.
    pub(super) fn dropped(&mut self, runs: impl Iterator<Item = Run> + Clone, owner: impl Fn(u64) -> Owner) {
        self.note_record(Order::InOrder, runs.clone(), &owner);
        if let Some(hit) = self.hits.last_mut() {
            runs.for_each(|run| hit.drop_run(run, &owner));
        }
    }

    fn note_record(&mut self, order: Order, runs: impl Iterator<Item = Run> + Clone, owner: impl Fn(u64) -> Owner) {
        let Some(times) = runs.clone().map(|(.., times)| times).reduce(hull) else {
            return;
        };
        // A record belongs to one tenant.
        let tenant = || runs.clone().find_map(|(first, ..)| owner(first).tenant());
        self.records += 1;
        if order == Order::InOrder {
            self.newest = self.newest.max(Some(times.max));
        }
        if self.hits.is_empty() {
            return;
        }
        let tenant = tenant();
        for hit in &mut self.hits {
            if order == Order::Late {
                hit.intact_late.add(tenant, times);
                continue;
            }
            let is_neighbour = self.records - hit.position <= NEIGHBOURS;
            if is_neighbour || hit.following.is_none() {
                hit.following = Some(hit.following.map_or(times, |known| hull(known, times)));
            }
            if let Some(tenant) = tenant {
                hit.after.entry(tenant).or_insert(times);
            }
        }
    }

    /// Records the damage that no earlier start has found. Records after sequence number `durable` were in a torn
    /// write. `cut` returns the times for which intact blocks have a tenant's in-order samples.
    pub(super) fn record(
        mut self,
        core: &Core,
        committer: &Committer,
        durable: u64,
        owner: impl Fn(u64) -> Owner,
        cut: impl Fn(&Tenant) -> Vec<TimeRange>,
    ) {
        let (known, now) = (core.blocks.quarantine.known_breaks(), core.env.clock.now());
        let is_new = |hit: &Hit| hit.breaks.iter().any(|place| !known.contains(place));
        // Samples that are dropped after old damage may depend on new damage before it.
        let Some(first) = self.hits.iter().position(is_new) else {
            return;
        };
        let breaks = BTreeSet::from_iter(self.hits.iter().flat_map(|hit| hit.breaks.iter().copied()));
        let mut hits = self.hits.split_off(first);
        let is_torn = |place: &Break| matches!(place, Break::Records { first, .. } if *first > durable);
        hits.retain(|hit| !hit.breaks.iter().all(is_torn));
        for hit in &mut hits {
            for (number, times) in std::mem::take(&mut hit.unnamed) {
                hit.dropped.add(owner(number).tenant(), times);
            }
        }
        let lost = |tenant: Option<(u32, &TenantState)>| {
            let id = tenant.map(|(id, _)| id);
            let in_order = hits
                .iter()
                .flat_map(|hit| hit.dropped.of(id).chain(hit.missing(tenant, now)));
            let mut lost = Vec::from_iter(in_order);
            for block in tenant.map(|(_, state)| cut(&state.tenant)).unwrap_or_default() {
                lost = lost.into_iter().flat_map(|times| outside(times, block)).collect();
            }
            let with_records = hits.iter().filter(|hit| hit.lacks_records());
            lost.extend(with_records.flat_map(|hit| hit.late.of(id)));
            merged(lost)
        };
        let others = lost(None);
        let tenants = (0..).zip(&committer.tenants);
        let tenants = tenants.map(|(id, state)| (state.tenant.as_str().to_owned(), lost(Some((id, state)))));
        let tenants = tenants
            .filter(|(_, spans)| !spans.is_empty() || !others.is_empty())
            .collect();
        (core.blocks.quarantine).mark_log_damaged(new_ulid(core), breaks, Extent { tenants, others });
    }
}

/// Returns the parts of `times` that are not in `block`.
fn outside(times: TimeRange, block: TimeRange) -> impl Iterator<Item = TimeRange> {
    let before = TimeRange::new(times.min, times.max.min(block.min.saturating_sub(1)));
    let after = TimeRange::new(times.min.max(block.max.saturating_add(1)), times.max);
    [before, after].into_iter().filter(|part| !part.is_empty())
}

/// Sorts `all` and joins the ranges that touch.
fn merged(mut all: Vec<TimeRange>) -> Vec<Span> {
    all.sort_unstable_by_key(|times| times.min);
    let mut spans: Vec<Span> = Vec::new();
    for times in all {
        match spans.last_mut().filter(|last| times.min <= last.1.saturating_add(1)) {
            Some(last) => last.1 = last.1.max(times.max),
            None => spans.push((times.min, times.max)),
        }
    }
    spans
}
