//! The state that series admission keeps between batches. Its size is bounded per tenant.
//!
//! A series counts as active until it is marked inactive, so creating and replaying series needs no bookkeeping, and
//! the counts are upper bounds until the next [census](super::census).

use super::{
    Limit,
    ages::Ages,
    footprint::{Footprint, SERIES_BYTES},
    ranking::{Closable, Name, Pair, Ranking},
};
use crate::head::{
    Head,
    chunk::{FLAG_CLOSED, Hot, MARK_ENDED, MARK_STAND_IN},
    index::Index,
    shard::SHARD_SLOTS,
};
use model::{tenant::Tenant, time::Timestamp};
use roaring::RoaringBitmap;
use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

/// The bytes that an active series is assumed to take in the reference caches, on a single node and in a ring. The
/// actual size of the caches depends on routing and on earlier series, so it is not charged against a sender's limit.
const REFERENCE_BYTES: usize = 64;
const RING_REFERENCE_BYTES: usize = 288;

/// How long the metrics name a pair after one of its series was refused.
const NAMED_FOR: Duration = Duration::from_secs(4 * 60);

/// The number of two-hour windows whose churn is remembered per tenant.
const CHURN_WINDOWS_MAX: usize = 16;

/// The approximate number of series that are sampled to estimate the size of ended series.
const WEIGHED_MAX: usize = 1024;

/// The series in the head that do not count against limits.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Inactive {
    pub(crate) ended: u64,
    /// Series that have not ended, and that other nodes own.
    pub(crate) stand_ins: u64,
}

impl Inactive {
    fn of(&mut self, marks: u8) -> Option<&mut u64> {
        match marks {
            _ if marks & MARK_ENDED != 0 => Some(&mut self.ended),
            _ if marks & MARK_STAND_IN != 0 => Some(&mut self.stand_ins),
            _ => None,
        }
    }

    pub(super) fn total(self) -> u64 {
        self.ended + self.stand_ins
    }
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) footprint: Footprint,
    /// Per-tenant state, by the tenant's id in the index.
    pub(super) tenants: Vec<TenantLedger>,
    pub(crate) inactive: Inactive,
    /// The ended series that the last cut could not remove, because they have exemplars.
    pub(crate) pinned: u64,
    /// The index's count of dropped series when the caches of references were last told to expire their entries.
    pub(crate) dropped_at_expiry: u64,
    pub(super) reference_bytes: usize,
    /// By what fraction ended series are larger than the average, as of the last census of all tenants.
    ended_surplus: f64,
    /// The first and the latest time of the current shortage of memory for new series.
    pub(super) shortage: Option<(Duration, Duration)>,
    pub(crate) ages: Ages,
    /// The census of all tenants that was last begun.
    pub(super) counted: Option<Counted>,
}

/// When series were counted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Counted {
    pub(super) at: Duration,
    /// The time from which the series had to have a sample, and the version of the placement.
    pub(super) active_from: Timestamp,
    pub(super) placement: Option<u64>,
    /// Whether the count is still exact. Bulk admission clears this, because it counts series as active without
    /// checking their samples or owners.
    pub(super) is_exact: bool,
}

impl Counted {
    pub(super) fn exact(self, is_exact: bool) -> Self {
        Self { is_exact, ..self }
    }
}

/// The series to close next, cached so that a large pair's series are not listed again for each batch.
#[derive(Debug, Default)]
pub(super) struct Listed {
    /// When the list must be made again, to include newer series.
    pub(super) until: Duration,
    pub(super) series: Vec<Closable>,
}

/// The leading pair whose series were most recently refused, for the metrics.
#[derive(Debug)]
pub(super) struct Named {
    pub(super) name: Name,
    pub(super) refusals: u64,
    /// When the count began, and when it last grew.
    since: Duration,
    latest: Duration,
}

#[derive(Debug, Default)]
pub(super) struct TenantLedger {
    pub(super) tenant: Tenant,
    pub(super) inactive: Inactive,
    /// How far the tenant's newest samples are behind the clock.
    pub(super) delay_ms: i64,
    pub(super) counted: Option<Counted>,
    /// The number of censuses so far.
    pub(super) censuses: u64,
    /// The version of the placement that the marks of the tenant's series refer to.
    pub(super) placement: Option<u64>,
    pub(super) rankings: BTreeMap<Limit, Ranking>,
    /// When the rankings were last discarded, and the index's count of dropped series at that time.
    pub(super) ranked: (Duration, u64),
    /// The series to close next, by limit and pair.
    pub(super) listed: BTreeMap<(Limit, Option<Pair>), Listed>,
    pub(super) named: Option<Named>,
    /// Whether [unchecked](Ages::unchecked) series count as young, because the tenant has exceeded a limit since they
    /// arrived.
    pub(super) has_overflowed: bool,
    pub(super) selectors: Vec<SelectorCount>,
    /// The number of series created, by the two-hour window of their samples.
    churn: BTreeMap<Timestamp, u64>,
}

/// The series that match a selector.
#[derive(Debug)]
pub(super) struct SelectorCount {
    pub(super) text: Arc<str>,
    /// The matching series in the head, and the index's count of dropped series when they were looked up.
    pub(super) slots: RoaringBitmap,
    pub(super) dropped: u64,
    /// The active series at the tenant's census number `census`, and those admitted since.
    pub(super) active: u64,
    pub(super) census: Option<u64>,
}

impl Ledger {
    pub(super) fn new(is_replica: bool) -> Self {
        let reference_bytes = match is_replica {
            true => RING_REFERENCE_BYTES,
            false => REFERENCE_BYTES,
        };
        Self {
            reference_bytes,
            ..Self::default()
        }
    }

    /// Adds the tenants that are new in the index.
    pub(crate) fn follow_tenants(&mut self, index: &Index) {
        let new = index.tenants().iter().skip(self.tenants.len());
        self.tenants.extend(new.map(|new| TenantLedger {
            tenant: new.tenant.clone(),
            ..TenantLedger::default()
        }));
    }

    /// Records how far a tenant's newest samples are behind the clock.
    pub(crate) fn set_delay(&mut self, tenant: u32, delay_ms: i64) {
        self.tenants[tenant as usize].delay_ms = delay_ms;
    }

    /// Replaces the marks of a series and updates the counts. Marks that make a series inactive must only change here.
    #[inline]
    pub(crate) fn mark(&mut self, hot: &mut Hot, marks: u8) {
        let before = mem::replace(&mut hot.marks, marks);
        if before == marks {
            return;
        }
        let of_tenant = self.tenants.get_mut(hot.tenant as usize).map(|own| &mut own.inactive);
        for inactive in of_tenant.into_iter().chain([&mut self.inactive]) {
            inactive.of(before).into_iter().for_each(|count| *count -= 1);
            inactive.of(marks).into_iter().for_each(|count| *count += 1);
        }
    }

    /// Closes series: they keep their samples, count as ended, and need admission again for further samples.
    pub(super) fn close(&mut self, head: &Head, slots: &[u32]) {
        for slot in slots {
            head.with(*slot, |shard, row| {
                let hot = &mut shard.hot[row];
                hot.flags |= FLAG_CLOSED;
                self.mark(hot, hot.marks | MARK_ENDED);
            });
        }
    }

    /// Invalidates a tenant's count of series, so that the next decision recounts them.
    pub(crate) fn outdate(&mut self, tenant: u32) {
        self.counted = None;
        if let Some(own) = self.tenants.get_mut(tenant as usize) {
            own.counted = None;
        }
    }

    /// Returns a tenant's number of active series.
    pub(crate) fn active(&self, index: &Index, tenant: u32) -> u64 {
        let inactive = self.tenants.get(tenant as usize).map(|own| own.inactive);
        index.tenant_series(tenant) - inactive.unwrap_or_default().total()
    }

    /// Estimates the memory of the active series, if the head has `series` that take `bytes`.
    pub(super) fn active_bytes(&self, series: u64, bytes: usize) -> usize {
        let active = series - self.inactive.total();
        let weight = (active as f64 - self.inactive.ended as f64 * self.ended_surplus).max(0.0);
        (bytes as f64 * weight / series.max(1) as f64) as usize + active as usize * self.reference_bytes
    }

    /// Returns whether enough of the head's `series` have ended for an early cut.
    pub(crate) fn is_reclaimable(&self, series: u64) -> bool {
        self.is_worth_a_cut(self.inactive.ended.saturating_sub(self.pinned), series)
    }

    /// Returns whether `ended` of the head's `series` take an eighth of its memory.
    pub(crate) fn is_worth_a_cut(&self, ended: u64, series: u64) -> bool {
        ended as f64 * (1.0 + self.ended_surplus) > (series / 8) as f64
    }

    /// Estimates from a sample how large the ended series are. Those of an explosion can have much longer labels.
    pub(crate) fn weigh_ended(&mut self, head: &Head) {
        let (index, mut sums) = (head.index.read(), [(0, 0); 2]);
        let step = (index.len() / WEIGHED_MAX) | 1;
        for slot in (0..(head.shards().len() * SHARD_SLOTS) as u32).step_by(step) {
            let marks = head.with(slot, |shard, row| {
                shard.series(row, index.number(slot)).map(|hot| hot.marks)
            });
            let Some(marks) = marks.flatten() else { continue };
            let text: usize = index.texts(slot).map(|(name, value)| name.len() + value.len()).sum();
            let (series, bytes) = &mut sums[usize::from(marks & MARK_ENDED != 0)];
            (*series, *bytes) = (*series + 1, *bytes + SERIES_BYTES + text);
        }
        let [(others, other_bytes), (ended, ended_bytes)] = sums;
        let average = (other_bytes + ended_bytes) as f64 / f64::from(others + ended);
        // Without ended series the quotient is not a number, and the surplus is 0.
        self.ended_surplus = (ended_bytes as f64 / f64::from(ended) / average - 1.0).max(0.0);
    }

    /// Removes expired state, and returns the size of the remaining state that grows with the number of series.
    pub(crate) fn expire(&mut self, now: Duration) -> usize {
        let bytes = |own: &mut TenantLedger| {
            own.has_overflowed &= !self.ages.unchecked.is_empty();
            own.rankings.clear();
            own.named.take_if(|named| now >= named.latest + NAMED_FOR);
            own.listed.retain(|_, listed| now < listed.until);
            let capacities = own.listed.values().map(|listed| listed.series.capacity());
            let selected = own.selectors.iter().map(|count| count.slots.serialized_size());
            capacities.sum::<usize>() * size_of::<Closable>() + selected.sum::<usize>()
        };
        self.tenants.iter_mut().map(bytes).sum::<usize>() + self.ages.memory()
    }
}

impl TenantLedger {
    /// Counts refused series of the largest pair.
    pub(super) fn name(&mut self, name: &Name, refusals: u64, now: Duration) {
        let known = self
            .named
            .take()
            .filter(|named| named.name.job == name.job && named.name.metric == name.metric);
        let recent = known
            .filter(|named| now < named.since + NAMED_FOR)
            .map(|named| (named.refusals, named.since));
        let (earlier, since) = recent.unwrap_or((0, now));
        self.named = Some(Named {
            name: name.clone(),
            refusals: earlier + refusals,
            since,
            latest: now,
        });
    }

    /// Returns the number of series that were created with samples in the two-hour window that starts at `window`.
    pub(super) fn churn(&self, window: Timestamp) -> u64 {
        self.churn.get(&window).copied().unwrap_or(0)
    }

    pub(super) fn add_churn(&mut self, window: Timestamp, series: u64) {
        if self.churn.len() == CHURN_WINDOWS_MAX && !self.churn.contains_key(&window) {
            self.churn.pop_first();
        }
        *self.churn.entry(window).or_default() += series;
    }
}
