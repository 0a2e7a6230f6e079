//! Contains a cardinality explosion: at a limit, the *pair* of job and metric with the most young series has its
//! youngest series closed to make room for other pairs.

use super::{
    Activity, Gate, Unit,
    counts::{ALWAYS_COUNTED, Freshness, RECENT_MICROS},
};
use crate::{
    head::{
        chunk::{MARK_INACTIVE, MARK_STAND_IN},
        shard::Shard,
    },
    series_admission::{
        Limit,
        ledger::{Ledger, Listed},
        ranking::{Pair, Ranking, Standing, list},
    },
};
use model::{push::ESTABLISHED_MS, time::Timestamp};
use roaring::RoaringBitmap;
use std::{mem, sync::atomic::Ordering, time::Duration};

/// The fraction by which a tenant may exceed its limit before the excess alone causes series to be closed. Without this
/// margin, series that other owners have admitted would alternate between being closed and admitted.
const EXCESS_MAX: f64 = 0.05;

/// How long the batches of a large head share a ranking. A refused tenant's requests arrive in many small batches.
const RANKED_FOR: Duration = Duration::from_secs(1);

/// Returns how the series in `row` counts under `limit` at `now`.
fn standing(ledger: &Ledger, limit: Limit, now: Timestamp) -> impl Fn(&Shard, usize) -> Standing {
    move |shard, row| {
        let (hot, ages) = (&shard.hot[row], &ledger.ages);
        let own = &ledger.tenants[hot.tenant as usize];
        let began = || match own.has_overflowed && ages.unchecked.contains(hot.number) {
            true => ages.arrived(hot.number),
            false => ages.began(shard, row),
        };
        let counted = if limit == Limit::StandIn { MARK_STAND_IN } else { 0 };
        match limit {
            Limit::Churn => Standing::Young(now),
            _ if hot.marks & MARK_INACTIVE != counted => Standing::Uncounted,
            _ => match began() {
                began if began > now - own.delay_ms - ESTABLISHED_MS => Standing::Young(began),
                _ => Standing::Established,
            },
        }
    }
}

impl Gate<'_> {
    /// Discards the rankings of earlier batches, unless the head is large and they are recent. `dropped` is the index's
    /// count of dropped series, whose slots may have been reused.
    pub(super) fn expire_rankings(&mut self, dropped: u64) {
        let (now, is_large, own) = (self.census.monotonic, self.all_series > ALWAYS_COUNTED, self.own());
        if !is_large || now >= own.ranked.0 + RANKED_FOR || dropped != own.ranked.1 {
            own.rankings.clear();
            own.ranked = (now, dropped);
        }
    }

    pub(super) fn ranking(&mut self, limit: Limit) -> &mut Ranking {
        let ranking = self.own().rankings.remove(&limit).unwrap_or_else(|| {
            let slots = (!limit.is_shared()).then(|| self.own_slots(limit));
            Ranking::new(
                self.head,
                slots.as_ref(),
                standing(&self.ledger, limit, self.census.now),
            )
        });
        self.own().rankings.entry(limit).or_insert(ranking)
    }

    /// Returns the tenant's series that `limit` applies to.
    fn own_slots(&self, limit: Limit) -> RoaringBitmap {
        if let Limit::Selector(position) = limit {
            return self.ledger.tenants[self.batch.id as usize].selectors[position]
                .slots
                .clone();
        }
        let index = self.head.index.read();
        (index.postings(self.batch.tenant)).map_or_else(RoaringBitmap::new, |of| of.all().clone())
    }

    pub(super) fn pair_of(&self, unit: &Unit<'_>) -> Pair {
        Pair::of(self.batch.id, unit.series[0])
    }

    /// Returns whether a unit belongs to the largest pair under `limit`.
    pub(super) fn is_leading(&mut self, limit: Limit, unit: &Unit<'_>) -> bool {
        let pair = self.pair_of(unit);
        self.ranking(limit).leading(pair).is_some()
    }

    /// Closes series of larger pairs until `unit` fits under `limit`, or as many series are closed as it adds. Returns
    /// whether that succeeded.
    pub(super) fn make_room(&mut self, limit: Limit, unit: &Unit<'_>) -> bool {
        let by_size = unit.bytes as u64 * self.all_series / self.all_bytes.max(1) as u64;
        let wanted = unit.len().max(if limit == Limit::Memory { by_size } else { 0 });
        let (pair, mut closed) = (self.pair_of(unit), 0);
        while unit.activity == Activity::Active
            && let Some(leader) = self.leader_over(limit, Some(pair))
        {
            closed += self.close(limit, Some(leader));
            if closed >= wanted || (closed > 0 && !self.is_full(limit, unit)) {
                self.ranking(limit).count_admitted(pair, unit.len());
                return true;
            }
        }
        false
    }

    /// Closes the series by which the tenant exceeds its own limit.
    pub(crate) fn close_tenant_excess(&mut self) {
        self.close_excess(Limit::Tenant);
    }

    /// Closes the series by which the tenant exceeds any of its limits. For the largest tenant, that includes the limit
    /// of the process.
    pub(crate) fn close_every_excess(&mut self) {
        self.follow_selectors(0);
        let mut limits = Vec::from_iter((0..self.selectors.len()).map(Limit::Selector));
        limits.push(Limit::Tenant);
        limits.extend((self.process_limit.is_some() && self.series == self.largest_tenant()).then_some(Limit::Process));
        for limit in limits {
            self.close_excess(limit);
        }
    }

    /// Closes the series that exceed a limit. An excess arises if series began with late samples or resumed, were
    /// admitted by other owners, or were admitted under a higher limit.
    fn close_excess(&mut self, limit: Limit) {
        let is_beyond = |gate: &Self, part: f64| gate.usage(limit, 0, 0) > 1.0 + part;
        if !is_beyond(self, EXCESS_MAX) || !self.recount(limit, Freshness::Exact) || !is_beyond(self, EXCESS_MAX) {
            return;
        }
        if !self.ledger.ages.unchecked.is_empty() && !mem::replace(&mut self.own().has_overflowed, true) {
            self.own().rankings.clear();
        }
        let (has_young, mut pair) = (self.ranking(limit).has_young(), None);
        while has_young && is_beyond(self, 0.0) {
            // Close series of the label pair that dominates the excess, until another pair dominates or it has none
            // left. Otherwise close the tenant's youngest series.
            pair = self.leader_over(limit, None).or(pair);
            if self.close(limit, pair) == 0 && pair.take().is_none() {
                return;
            }
        }
    }

    fn leader_over(&mut self, limit: Limit, rival: Option<Pair>) -> Option<Pair> {
        self.ranking(limit).leader_over(rival).map(|leader| leader.pair)
    }

    /// Closes the youngest unit of a leading pair, or of the tenant. Returns the number of series.
    fn close(&mut self, limit: Limit, pair: Option<Pair>) -> u64 {
        let id = self.batch.id;
        let tenant = self.ranking(limit).leader(pair).map_or(id, |leader| leader.tenant);
        let slots = self.take_youngest(limit, pair, tenant);
        pair.into_iter()
            .for_each(|pair| self.ranking(limit).count_closed(pair, slots.len()));
        if tenant == self.batch.id && limit != Limit::StandIn {
            self.uncount_selected(&slots);
        }
        self.ledger.close(self.head, &slots);
        if !slots.is_empty() {
            self.closed_under = Some(limit);
        }
        self.admission.has_closed.fetch_or(!slots.is_empty(), Ordering::Relaxed);
        self.admission.refusals.closed.inc_by(slots.len() as u64);
        slots.len() as u64
    }

    /// Returns the slots of the youngest unit. The list of candidates is rebuilt once it is empty or has expired.
    fn take_youngest(&mut self, limit: Limit, pair: Option<Pair>, tenant: u32) -> Vec<u32> {
        let (own, now) = (&mut self.ledger.tenants[tenant as usize], self.census.monotonic);
        let listed = own.listed.remove(&(limit, pair)).filter(|listed| now <= listed.until);
        let Listed { mut series, mut until } = listed.unwrap_or_default();
        let (standing, mut slots) = (standing(&self.ledger, limit, self.census.now), Vec::new());
        let is_young = |slot, number| {
            let is_young = |shard: &mut Shard, row| {
                shard.series(row, number).is_some() && matches!(standing(shard, row), Standing::Young(_))
            };
            self.head.with(slot, is_young) == Some(true)
        };
        while series.pop_if(|last| !is_young(last.slot, last.number)).is_some() {}
        if series.is_empty() {
            let among = match (
                self.ledger.tenants[self.batch.id as usize].rankings[&limit].leader(pair),
                limit,
            ) {
                (Some(leader), Limit::Selector(_)) => leader.find(self.head) & self.own_slots(limit),
                (Some(leader), _) => leader.find(self.head),
                (None, _) => self.own_slots(limit),
            };
            series = list(self.head, &among, &standing);
            until = now + Duration::from_micros(RECENT_MICROS * among.len());
        }
        let unit = series.last().map(|last| last.unit);
        while let Some(last) = series.pop_if(|last| Some(last.unit) == unit) {
            slots.extend(is_young(last.slot, last.number).then_some(last.slot));
        }
        drop(standing);
        let own = &mut self.ledger.tenants[tenant as usize];
        own.listed.insert((limit, pair), Listed { until, series });
        slots
    }
}
