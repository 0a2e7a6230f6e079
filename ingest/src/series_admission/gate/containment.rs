//! Contains a cardinality explosion at a limit: its new series are refused, and its newest ones make room for others.

use super::{
    Activity, Gate, Unit,
    counts::{Freshness, NEAR, completion},
};
use crate::series_admission::{
    Limit,
    explosion::{Growth, Sample},
    family::group_of,
    offender::Offender,
};
use std::{sync::atomic::Ordering, time::Duration};

/// The maximum number of offenders per tenant.
const OFFENDERS_MAX: usize = 8;

/// A search that found nothing is repeated after this time, or once the head has a hundredth more new series.
const SEARCH_PAUSE: Duration = Duration::from_secs(5);

/// With fewer series than this, no explosion can be told from other series.
const SERIES_MIN: u64 = 50;

impl Gate<'_> {
    /// Returns the position of the tenant's offender that a unit belongs to.
    pub(super) fn offender_of(&self, unit: &Unit<'_>) -> Option<usize> {
        let mut offenders = self.ledger.tenants[self.batch.id as usize].offenders.iter();
        offenders.position(|offender| self.belongs(unit, offender))
    }

    fn belongs(&self, unit: &Unit<'_>, offender: &Offender) -> bool {
        (offender.extent.pattern).covers(&self.head.index.read(), self.batch.id, unit.series[0])
    }

    /// Closes series of an explosion until a unit fits under `limit`, or as many as it takes. Returns whether it did.
    pub(super) fn make_room(&mut self, limit: Limit, unit: &Unit<'_>, rest: &[Unit<'_>]) -> bool {
        if limit == Limit::Selector || unit.activity != Activity::Active {
            return false;
        }
        if !std::mem::replace(&mut self.has_confirmed, true) {
            self.confirm(unit, rest);
        }
        let wanted = match limit {
            Limit::Memory => unit
                .len()
                .max(unit.bytes as u64 * self.all_series / self.all_bytes.max(1) as u64),
            _ => unit.len(),
        };
        let mut closed = 0;
        while self.offender_of(unit).is_none() {
            match self.close_newest(limit) {
                0 if self.search(limit) => self.confirm(unit, rest),
                0 => return false,
                series => closed += series,
            }
            let has_room = self.usage(limit, unit.len(), unit.bytes) <= 1.0;
            if closed >= wanted || (closed > 0 && has_room) {
                return true;
            }
        }
        false
    }

    /// Closes series of an explosion that took the tenant beyond its limit without passing admission: they began with
    /// late samples, or resumed. Series beyond a limit that was lowered continue.
    pub(crate) fn close_excess(&mut self) {
        if self.excess() == 0 || !self.recount(Limit::Tenant, Freshness::Exact) {
            return;
        }
        let has_started = self.own().started.iter().any(|started| !started.is_empty());
        let allowed = self.own().tolerated + u64::from(has_started) * completion(self.limit);
        while self.excess() > allowed && (self.close_newest(Limit::Tenant) > 0 || self.search(Limit::Tenant)) {}
    }

    /// Returns by how many series the tenant exceeds its limit.
    fn excess(&self) -> u64 {
        self.used_and_max(Limit::Tenant).0.saturating_sub(self.limit)
    }

    /// Records by how much the tenant may stay beyond its limit, because that was lowered.
    pub(super) fn follow_limit(&mut self) {
        let (limit, excess, own) = (self.limit, self.excess(), self.own());
        own.tolerated = match std::mem::replace(&mut own.limit, limit) == limit {
            true => own.tolerated.min(excess),
            false => excess,
        };
    }

    /// Ends containment if the tenant is clear of its limits.
    pub(super) fn end_containment_if_clear(&mut self) {
        let usage = [Limit::Tenant, self.process_kind()].map(|limit| self.usage(limit, 0, 0));
        if usage.iter().all(|usage| *usage <= NEAR) && self.ledger.shortage.is_none() {
            self.own().offenders.clear();
        }
    }

    /// Keeps containment from expiring while the tenant sends nothing. Its explosion may return with its senders.
    pub(crate) fn hold_containment_if_silent(&mut self) {
        let now = self.census.monotonic;
        if self.batch.newest < self.active_from() {
            self.own()
                .offenders
                .iter_mut()
                .for_each(|offender| offender.count_refusals(0, now));
        }
    }

    /// Closes the newest series of an offender, and returns their number. At a limit of the process, it may belong to
    /// any tenant.
    fn close_newest(&mut self, limit: Limit) -> u64 {
        let (id, now) = (self.batch.id, self.census.monotonic);
        let tenants = match limit {
            Limit::Tenant => id..id + 1,
            _ => 0..self.ledger.tenants.len() as u32,
        };
        for tenant in tenants {
            let own = &mut self.ledger.tenants[tenant as usize];
            let offenders = own.offenders.iter_mut().rev().filter(|offender| offender.is_confirmed);
            let mut newest = offenders.map(|offender| offender.take_newest(self.head, tenant, own.censuses, now));
            if let Some(slots) = newest.find(|slots| !slots.is_empty()) {
                // A closed histogram has no missing series to complete.
                if let Some(group) = group_of(self.head.index.read().texts(slots[0])) {
                    own.started.iter_mut().for_each(|started| _ = started.remove(&group));
                }
                self.ledger.close(self.head, &slots);
                self.admission.has_closed.store(true, Ordering::Relaxed);
                self.admission.refusals.closed.inc_by(slots.len() as u64);
                self.admission.attention.notify_one();
                return slots.len() as u64;
            }
        }
        0
    }

    /// Confirms the tenant's offenders that one of the batch's remaining units belongs to, since they still grow.
    fn confirm(&mut self, unit: &Unit<'_>, rest: &[Unit<'_>]) {
        for position in 0..self.own().offenders.len() {
            let offender = &self.ledger.tenants[self.batch.id as usize].offenders[position];
            let belongs = |unit: &Unit<'_>| self.belongs(unit, offender);
            if !offender.is_confirmed && (belongs(unit) || rest.iter().any(belongs)) {
                self.own().offenders[position].is_confirmed = true;
                self.announce(self.batch.id, position);
            }
        }
    }

    fn announce(&self, tenant: u32, offender: usize) {
        let own = &self.ledger.tenants[tenant as usize];
        let pattern = &own.offenders[offender].extent.pattern;
        tracing::warn!(tenant = %own.tenant, "containing a series explosion: {pattern}");
        self.admission.attention.notify_one();
    }

    /// Returns whether a search at `limit` is due, and if so records that it runs now.
    fn begin_search(&mut self, limit: Limit) -> bool {
        let (now, number) = (self.census.monotonic, self.head.index.read().number_max());
        let (searched, series) = match limit.is_shared() {
            true => (&mut self.ledger.searched, self.all_series),
            false => (&mut self.ledger.tenants[self.batch.id as usize].searched, self.series),
        };
        let is_recent = |(at, newest): (Duration, u64)| now < at + SEARCH_PAUSE && number <= newest + series / 100;
        let is_due = series >= SERIES_MIN && !searched.is_some_and(is_recent);
        if is_due {
            *searched = Some((now, number));
        }
        is_due
    }

    /// Returns whether a unit belongs to the pattern that causes the tenant's churn, or `None` if there is none.
    pub(super) fn is_churning(&mut self, unit: &Unit<'_>) -> Option<bool> {
        let (id, now) = (self.batch.id, self.census.monotonic);
        if self.own().churner.is_none() && self.begin_search(Limit::Churn) {
            let index = self.head.index.read();
            let growth = Sample::new(self.head, &index, Some(id), true).by_pattern(id, unit.span.1, &[]);
            self.own().churner = growth.map(|growth| Offender::of(growth, now));
        }
        let churner = self.ledger.tenants[id as usize].churner.as_ref();
        churner.map(|churner| self.belongs(unit, churner))
    }

    /// Searches for the growth that filled `limit`, unless that was tried recently. Returns whether there is a new
    /// offender.
    pub(super) fn search(&mut self, limit: Limit) -> bool {
        let Some(growth) = self.begin_search(limit).then(|| self.find_growth(limit)).flatten() else {
            return false;
        };
        let (tenant, is_large) = (growth.tenant, growth.is_large);
        let offenders = &mut self.ledger.tenants[tenant as usize].offenders;
        offenders.retain(|offender| offender.is_confirmed);
        if offenders
            .iter()
            .any(|offender| offender.extent.pattern == growth.pattern)
        {
            return false;
        }
        if offenders.len() == OFFENDERS_MAX {
            offenders.remove(0);
        }
        offenders.push(Offender::of(growth, self.census.monotonic));
        if is_large {
            self.announce(tenant, self.ledger.tenants[tenant as usize].offenders.len() - 1);
        }
        true
    }

    fn find_growth(&self, limit: Limit) -> Option<Growth> {
        let index = self.head.index.read();
        let time = |tenant: u32| self.census.now - self.ledger.tenants[tenant as usize].delay_ms;
        let by_pattern = |tenant: u32| {
            let offenders = self.ledger.tenants[tenant as usize].offenders.iter();
            let confirmed = offenders.filter(|offender| offender.is_confirmed);
            let known: Vec<_> = confirmed.map(|offender| &offender.extent.pattern).collect();
            Sample::new(self.head, &index, Some(tenant), false).by_pattern(tenant, time(tenant), &known)
        };
        if !limit.is_shared() {
            return by_pattern(self.batch.id);
        }
        let whole = Sample::new(self.head, &index, None, false).by_tenant(time)?;
        let narrower = by_pattern(whole.tenant);
        // A tenant is blamed as a whole only for the sake of others.
        narrower.or((self.ledger.tenants.len() > 1).then_some(whole))
    }
}
