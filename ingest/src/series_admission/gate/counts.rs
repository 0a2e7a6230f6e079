//! Computes the usage of each limit, and decides when active series are recounted.

use super::{Gate, Unit};
use crate::{
    head::chunk::{MARK_ENDED, MARK_INACTIVE},
    series_admission::{
        Limit,
        ledger::{Counted, Ledger, SelectorCount},
    },
};
use model::memory::Consumer;
use smallvec::{SmallVec, smallvec};
use std::{mem, sync::atomic::Ordering, time::Duration};

/// The fraction of a limit from which series are counted, and admitted one by one.
pub(super) const NEAR: f64 = 0.9;

/// The most series whose owners a census looks up while a commit waits for it.
const UNPLACED_MAX: usize = 16_384;

/// Up to this many series are recounted before every refusal, which takes about as long as a small commit.
pub(super) const ALWAYS_COUNTED: u64 = 25_000;

/// A count or a listing of series stays recent for this many microseconds per series visited.
pub(super) const RECENT_MICROS: u64 = 15;

/// How recent a count must be. The allowed age grows with the number of series, which bounds the time spent counting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    /// Recent enough to admit series: at most 15 s old per million series.
    Recent,
    /// Recent enough to refuse series: at most 1 s old per million series.
    Exact,
}

impl Gate<'_> {
    /// Returns the kind of limit that applies to all tenants together.
    pub(super) fn process_kind(&self) -> Limit {
        self.process_limit.map_or(Limit::Memory, |_| Limit::Process)
    }

    /// Returns how much of a limit active series use, and its size, in series or bytes.
    pub(super) fn used_and_max(&self, limit: Limit) -> (u64, u64) {
        let own = &self.ledger.tenants[self.batch.id as usize];
        match (limit, self.process_limit) {
            (Limit::Selector(position), _) => (own.selectors[position].active, self.selectors[position].max()),
            (Limit::StandIn, _) => (own.inactive.stand_ins, self.stand_ins_max),
            (Limit::Tenant, _) => (self.series - own.inactive.total(), self.limit),
            (Limit::Process, Some(max)) => (self.all_series - self.ledger.inactive.total(), max),
            _ => (
                self.ledger.active_bytes(self.all_series, self.all_bytes) as u64,
                self.budget().share(Consumer::Series) as u64,
            ),
        }
    }

    /// Returns the fraction of a limit that would be in use with `series` more, which take `bytes`.
    pub(super) fn usage(&self, limit: Limit, series: u64, bytes: usize) -> f64 {
        let (used, max) = self.used_and_max(limit);
        let more = match limit {
            Limit::Memory => (self.pending.1 + bytes) as u64,
            Limit::Selector(position) => self.matched[position],
            Limit::StandIn => self.pending_stand_ins + series,
            _ => self.pending.0 + series,
        };
        (used + more) as f64 / max as f64
    }

    /// Returns the limits under which the latest unit needs room.
    pub(super) fn limits_of(&self, unit: &Unit<'_>) -> SmallVec<[Limit; 4]> {
        let matching = (0..self.selectors.len()).filter(|position| self.matched[*position] > 0);
        match (unit.needs_room(), unit.is_owned) {
            (false, _) => SmallVec::new(),
            (true, false) => smallvec![Limit::StandIn],
            (true, true) => matching
                .map(Limit::Selector)
                .chain([Limit::Tenant, self.process_kind()])
                .collect(),
        }
    }

    pub(super) fn is_full(&self, limit: Limit, unit: &Unit<'_>) -> bool {
        self.usage(limit, unit.len(), unit.bytes) > 1.0
    }

    /// Returns whether a unit fits in the reserve for small tenants: an extra eighth of the memory share, for tenants
    /// with at most an eighth of the largest tenant's series. Such tenants did not cause the shortage, and established
    /// series cannot be closed to make room for them.
    pub(super) fn fits_reserve(&mut self, limit: Limit, unit: &Unit<'_>) -> bool {
        limit == Limit::Memory
            && self.usage(limit, unit.len(), unit.bytes) <= 1.125
            && self.series + self.pending.0 + unit.len() <= self.largest_tenant() / 8
    }

    /// Returns the number of series of the largest tenant.
    pub(super) fn largest_tenant(&mut self) -> u64 {
        let (head, tenants) = (self.head, 0..self.ledger.tenants.len() as u32);
        *self.largest_tenant.get_or_insert_with(|| {
            let index = head.index.read();
            tenants.map(|id| index.tenant_series(id)).max().unwrap_or(0)
        })
    }

    /// Stops counting the tenant's series in `slots` under the limits of selectors.
    pub(super) fn uncount_selected(&mut self, slots: &[u32]) {
        for count in &mut self.own().selectors {
            let selected = slots.iter().filter(|slot| count.slots.contains(**slot));
            count.active = count.active.saturating_sub(selected.count() as u64);
        }
    }

    /// Refreshes outdated counts if the head's series, active or not, would be near a limit with `series` more.
    pub(super) fn count_if_near(&mut self, series: u64, bytes: usize) {
        if (self.series + series) as f64 > NEAR * self.limit as f64 {
            self.recount(Limit::Tenant, Freshness::Recent);
        }
        let (budget, all_series) = (self.budget(), (self.all_series + series) as f64);
        let is_near = match self.process_limit {
            Some(limit) => all_series > NEAR * limit as f64,
            None => budget.charged(Consumer::Series) + bytes > budget.share(Consumer::Series) / 2,
        };
        if is_near {
            self.recount(self.process_kind(), Freshness::Recent);
        }
    }

    /// Counts the series of a limit unless their count is fresh enough. Returns false if that takes too long for a
    /// commit, and leaves it to the background.
    pub(super) fn recount(&mut self, limit: Limit, freshness: Freshness) -> bool {
        let (id, is_exact) = (self.batch.id, freshness == Freshness::Exact);
        if let Some(is_complete) = self.exact[usize::from(limit.is_shared())] {
            return is_complete;
        }
        let (census, ledger) = (self.census, &mut *self.ledger);
        let is_fresh = |counted: Option<Counted>, delay_ms: i64, series: u64| {
            let micros = if is_exact {
                series.saturating_sub(ALWAYS_COUNTED)
            } else {
                RECENT_MICROS * series
            };
            let counted = counted.filter(|counted| counted.is_exact || !is_exact);
            census.is_recent(counted, delay_ms, Duration::from_micros(micros))
        };
        let counts_all = limit.is_shared() && !is_fresh(ledger.counted, 0, self.all_series);
        let tenants = match counts_all {
            true => 0..ledger.tenants.len() as u32,
            false if is_fresh(ledger.tenants[id as usize].counted, self.batch.delay_ms, self.series) => 0..0,
            false => id..id + 1,
        };
        let mut is_complete = true;
        for tenant in tenants {
            let mut exclusive = |step: &mut dyn FnMut(&mut Ledger)| step(ledger);
            let unplaced_max = if is_exact && is_complete { UNPLACED_MAX } else { 0 };
            is_complete &= census.count(tenant, unplaced_max, &mut exclusive);
            let own = &mut ledger.tenants[tenant as usize];
            own.counted = Some(census.begin(own.delay_ms).exact(is_complete));
        }
        if counts_all {
            ledger.weigh_ended(self.head);
            ledger.counted = Some(census.begin(0).exact(is_complete));
        }
        self.end_series();
        if is_exact {
            self.exact[usize::from(limit.is_shared())] = Some(is_complete);
            self.count_selectors(|count, max| count.slots.len() >= max / 2);
            if !is_complete {
                self.admission.wants_census.store(true, Ordering::Relaxed);
                self.admission.attention.notify_one();
            }
        }
        is_complete
    }

    /// Stops counting the series that this batch ends, although their stale markers are not appended yet.
    pub(super) fn end_series(&mut self) {
        for slot in &self.ending {
            self.head.with(*slot, |shard, row| {
                let hot = &mut shard.hot[row];
                self.ledger.mark(hot, hot.marks | MARK_ENDED);
            });
        }
    }

    /// Ensures that the tenant's ledger has one count per selector limit, recent enough to admit `series` more.
    pub(super) fn follow_selectors(&mut self, series: u64) {
        let (mut before, dropped) = (mem::take(&mut self.own().selectors), self.head.index.read().dropped());
        let counts = self.selectors.iter().map(|selector| {
            let is_current = |count: &SelectorCount| count.text == selector.text && count.dropped == dropped;
            let known = before.iter().position(is_current);
            known.map(|position| before.remove(position)).unwrap_or_else(|| {
                let slots = self.head.find(self.batch.tenant, &selector.matchers).exact(self.head).0;
                SelectorCount {
                    text: selector.text.clone(),
                    active: slots.len(),
                    census: None,
                    slots,
                    dropped,
                }
            })
        });
        self.own().selectors = counts.collect();
        let is_near = |count: &SelectorCount, max: u64| count.slots.len() + series > max;
        let mut counts = self.ledger.tenants[self.batch.id as usize]
            .selectors
            .iter()
            .zip(&self.selectors);
        if counts.any(|(count, selector)| is_near(count, selector.max())) {
            self.recount(Limit::Tenant, Freshness::Recent);
            self.count_selectors(is_near);
        }
    }

    /// Counts the series of the selectors that are `wanted`, given their count and limit, as of the latest census.
    fn count_selectors(&mut self, wanted: impl Fn(&SelectorCount, u64) -> bool) {
        let own = &mut self.ledger.tenants[self.batch.id as usize];
        for (count, selector) in own.selectors.iter_mut().zip(&self.selectors) {
            if count.census != Some(own.censuses) && wanted(count, selector.max()) {
                let active = (self.head).filter(&count.slots, |shard, row| shard.hot[row].marks & MARK_INACTIVE == 0);
                (count.active, count.census) = (active.len(), Some(own.censuses));
            }
        }
    }
}
