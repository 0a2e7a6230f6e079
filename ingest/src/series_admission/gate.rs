//! Applies the limits to the new series of one batch.

mod counts;
mod containment;
mod refusal;

use super::{
    Limit, SeriesAdmission,
    census::{ACTIVE_MS, Census},
    ledger::{Ledger, TenantLedger},
    ranking::{Name, Pair},
};
use crate::{
    head::{
        Head,
        chunk::{FLAG_CLOSED, MARK_ENDED, MARK_INACTIVE, MARK_PLACED, MARK_STAND_IN},
        index::Index,
    },
    lock::MutexGuard,
    settings::{HEADROOM, IngestSettings, Ownership, SelectorLimit},
};
use counts::Freshness;
use model::{
    env::Clock,
    label::Labels,
    memory::{Budget, Consumer, Demand},
    push::Origin,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, Timestamp, block_start},
};
use smallvec::SmallVec;
use std::time::Duration;

/// The reasons for which a sender must retry.
pub(super) const MAKING_ROOM: &str = "new series do not fit into --memory.limit yet; memory is being freed";
const COUNTING: &str = "the node is counting its active series after a restart or a change of the ring";
const NO_STAND_IN: &str = "the node has no room for the series of other members";

/// A tenant may create this multiple of its limit per two-hour window: enough to replace every series as fast as
/// series end without a stale marker.
const CHURN_MULTIPLE: u64 = (BLOCK_RANGE_MS / ACTIVE_MS) as u64;

/// Whatever its limit, a tenant may create at most one series per window for every `CHURN_BYTES` of the memory share
/// for series.
const CHURN_BYTES: usize = 64;

/// How long memory must be short, with nothing left to free, before new series are refused permanently.
const SHORTAGE_MIN: Duration = Duration::from_secs(10);

/// A batch with new series.
pub(crate) struct NewBatch<'a> {
    pub(crate) tenant: &'a Tenant,
    /// The tenant's number in the index.
    pub(crate) id: u32,
    /// The time of the batch's newest sample, and how far the tenant's samples are behind the clock.
    pub(crate) newest: Timestamp,
    pub(crate) delay_ms: i64,
    /// Series that other members have admitted get [headroom](crate::Ownership::headroom) beyond the tenant's limits.
    pub(crate) origin: Origin,
}

/// How new series count against limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    Active,
    /// Their samples are old, or end with a stale marker.
    Ended,
    /// They have only stale markers. They do not count against limits, but are refused wherever an active series would
    /// be.
    OnlyStale,
}

/// New or closed series that are admitted or refused together: one series, or those of a histogram or summary.
pub(crate) struct Unit<'a> {
    pub(crate) series: SmallVec<[&'a Labels; 1]>,
    /// How many of them are new. Reopening a closed series is not churn.
    pub(crate) created: u64,
    /// Whether this node owns them. Otherwise it stands in for their owners.
    pub(crate) is_owned: bool,
    pub(crate) activity: Activity,
    /// Upper bound of the memory that the series need.
    pub(crate) bytes: usize,
    /// The times of their oldest and newest sample.
    pub(crate) span: (Timestamp, Timestamp),
    /// For a histogram or summary, a hash of the series and timestamp of each sample, which identifies a retry.
    pub(crate) retry_key: Option<u64>,
}

/// Returns the two-hour window in whose churn a sample at `at` counts. `at` is `Timestamp::MIN` for a series with only
/// exemplars.
fn window_of(at: Timestamp) -> Timestamp {
    block_start(at.max(Timestamp::MIN / 2))
}

impl Unit<'_> {
    fn len(&self) -> u64 {
        self.series.len() as u64
    }

    fn needs_room(&self) -> bool {
        matches!(self.activity, Activity::Active | Activity::OnlyStale)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Admit,
    Refuse,
    /// The sender must retry, for this reason.
    Retry(&'static str),
}

/// Admits or refuses the new series of one batch. Holds the ledger's lock while it exists.
pub(crate) struct Gate<'a> {
    admission: &'a SeriesAdmission,
    head: &'a Head,
    ledger: MutexGuard<'a, Ledger>,
    pub(crate) census: Census<'a>,
    batch: NewBatch<'a>,
    limit: u64,
    /// The configured limit on the series of all tenants. If set, it applies instead of the memory budget's share for
    /// series.
    process_limit: Option<u64>,
    stand_ins_max: u64,
    selectors: Vec<SelectorLimit>,
    /// For each selector, how many series of the latest unit match it.
    matched: Vec<u64>,
    /// As of the last call to `record`: the series of the tenant and of all tenants in the head, and their bytes.
    series: u64,
    all_series: u64,
    all_bytes: usize,
    /// The active series, and their bytes, that were admitted since then.
    pending: (u64, usize),
    pending_stand_ins: u64,
    /// The slots of the series that this batch ends with a stale marker.
    ending: Vec<u32>,
    /// Whether the exact count for this batch succeeded, for the tenant and for all tenants; `None` until it is
    /// attempted.
    exact: [Option<bool>; 2],
    /// The number of series of the largest tenant, computed on first use.
    largest_tenant: Option<u64>,
    /// Set at the batch's first refusal, to the pair that the explanation names, if any.
    explained: Option<Option<(Pair, Name)>>,
    /// The limit under which this batch last closed series.
    closed_under: Option<Limit>,
    /// Whether the batch may repeat histograms that were refused.
    pub(crate) may_be_retry: bool,
}

impl<'a> Gate<'a> {
    /// Starts the admission of a batch. The caller must not hold the index lock here or in any method.
    pub(crate) fn open(
        admission: &'a SeriesAdmission,
        (head, settings, clock): (&'a Head, &'a IngestSettings, &dyn Clock),
        batch: NewBatch<'a>,
    ) -> Self {
        let headroom = match batch.origin {
            Origin::New | Origin::Merged => 1.0,
            _ => settings.ownership().map_or(HEADROOM, Ownership::headroom),
        };
        let scaled = |max: u64| max.max((max as f64 * headroom) as u64);
        let (limit, process_limit) = (scaled(settings.tenant_series_max(batch.tenant)), settings.series_max());
        let mut selectors = settings.selector_limits(batch.tenant);
        selectors
            .iter_mut()
            .for_each(|selector| *selector = selector.with_max(scaled(selector.max())));
        let census = Census::new(head, settings, clock);
        let ownership = census.ownership.map(|(ownership, _)| ownership);
        let stand_ins_max = ownership.and_then(|ownership| ownership.stand_ins_max(batch.tenant));
        let stand_ins_max = stand_ins_max.map(|max| match batch.origin {
            // The owners may already store a full limit of series, so allow the full headroom, whatever this node's own
            // is.
            Origin::Moved => (max as f64 * HEADROOM) as u64,
            _ => scaled(max),
        });
        let mut gate = Self {
            ledger: admission.ledger.lock(),
            stand_ins_max: stand_ins_max.unwrap_or(u64::MAX),
            matched: vec![0; selectors.len()],
            series: 0,
            all_series: 0,
            all_bytes: 0,
            pending: (0, 0),
            pending_stand_ins: 0,
            ending: Vec::new(),
            exact: [None; 2],
            largest_tenant: None,
            explained: None,
            closed_under: None,
            may_be_retry: admission.partial.awaits_retry(batch.tenant, batch.newest),
            admission,
            head,
            census,
            batch,
            limit,
            process_limit,
            selectors,
        };
        let index = head.index.read();
        gate.ledger.follow_tenants(&index);
        gate.ledger.set_delay(gate.batch.id, gate.batch.delay_ms);
        gate.record(&index);
        gate.expire_rankings(index.dropped());
        gate
    }

    fn budget(&self) -> &'a Budget {
        self.admission.budget()
    }

    fn own(&mut self) -> &mut TenantLedger {
        &mut self.ledger.tenants[self.batch.id as usize]
    }

    /// Returns the time from which a series must have a sample to be active.
    pub(crate) fn active_from(&self) -> Timestamp {
        self.census.begin(self.batch.delay_ms).active_from
    }

    /// Returns the most series that the tenant may create with samples in one two-hour window.
    fn churn_max(&self) -> u64 {
        let limit = self.limit.min(self.process_limit.unwrap_or(u64::MAX));
        let by_memory = self.budget().share(Consumer::Series) / CHURN_BYTES;
        limit.saturating_mul(CHURN_MULTIPLE).min(by_memory as u64)
    }

    /// Returns whether the head's series, active or not, and `more` exceed the limit of the tenant or the process.
    fn overfills(&self, more: u64) -> bool {
        self.series + more > self.limit || self.process_limit.is_some_and(|max| self.all_series + more > max)
    }

    /// Admits `series` new series, which take at most `bytes`, in bulk if they and the `later` series of the batch stay
    /// well below every limit. The caller must then call [`Self::record`].
    pub(crate) fn admit_all(&mut self, series: usize, later: usize, bytes: usize) -> bool {
        let (count, all) = (series as u64, (series + later) as u64);
        self.count_if_near(all, bytes);
        let (window, churn_max) = (window_of(self.batch.newest), self.churn_max());
        let is_clear = self.selectors.is_empty()
            && !self.may_be_retry
            && self.batch.origin != Origin::Moved
            && !self.overfills(all)
            && self.usage(Limit::Tenant, all, bytes) <= counts::NEAR
            && self.usage(self.process_kind(), all, bytes) <= counts::NEAR
            && self.own().churn(window) + all <= churn_max / 2
            && self.own().inactive.stand_ins + all <= self.stand_ins_max
            && self.budget().available(Demand::GrowingSeries) >= bytes
            && !self.is_crowded();
        if !is_clear {
            return false;
        }
        self.ledger.shortage = None;
        self.own().add_churn(window, count);
        self.own().selectors.clear();
        self.own()
            .counted
            .iter_mut()
            .for_each(|counted| counted.is_exact = false);
        self.ledger
            .counted
            .iter_mut()
            .for_each(|counted| counted.is_exact = false);
        self.admission.charge.grow(bytes);
        true
    }

    /// Prepares to decide on `series` one by one. `ending` has the slots of the series that the batch ends.
    pub(crate) fn begin(&mut self, series: u64, ending: Vec<u32>) {
        self.count_if_near(series, 0);
        self.ending = ending;
        self.end_series();
        self.follow_selectors(series);
    }

    /// Admits a unit if it fits without recounting or closing series. Otherwise the caller must create the series
    /// admitted so far, call [`Self::record`], and then [`Self::decide`].
    pub(crate) fn try_admit(&mut self, unit: &Unit<'_>) -> bool {
        for (matched, selector) in self.matched.iter_mut().zip(&self.selectors) {
            *matched = unit.series.iter().filter(|labels| selector.matches(labels)).count() as u64;
        }
        let demand = if unit.is_owned {
            Demand::NewSeries
        } else {
            Demand::GrowingSeries
        };
        let fits = !self.exceeds_churn(unit, 1)
            && !self.limits_of(unit).iter().any(|limit| self.is_full(*limit, unit))
            && !self.is_crowded()
            && self.budget().available(demand) >= unit.bytes;
        if fits {
            self.admit(unit);
        }
        fits
    }

    /// Decides on a unit that [`Self::try_admit`] did not admit.
    pub(crate) fn decide(&mut self, unit: &Unit<'_>) -> Decision {
        let objection = (self.check_churn(unit))
            .or_else(|| self.check_limits(unit))
            .or_else(|| self.check_memory(unit));
        objection.unwrap_or_else(|| {
            self.admit(unit);
            Decision::Admit
        })
    }

    fn exceeds_churn(&mut self, unit: &Unit<'_>, multiple: u64) -> bool {
        let max = self.churn_max().saturating_mul(multiple);
        unit.is_owned && self.own().churn(window_of(unit.span.1)) + unit.created > max
    }

    /// Refuses a unit that exceeds the bound on churn. Every pair except the largest may reach twice the bound.
    fn check_churn(&mut self, unit: &Unit<'_>) -> Option<Decision> {
        if !self.exceeds_churn(unit, 1) {
            return None;
        }
        (self.is_leading(Limit::Churn, unit) || self.exceeds_churn(unit, 2)).then(|| self.refuse(Limit::Churn, unit))
    }

    /// Returns a refusal or a retry if active series fill a limit, and no larger pair can make room for the unit.
    fn check_limits(&mut self, unit: &Unit<'_>) -> Option<Decision> {
        for limit in self.limits_of(unit) {
            if !self.is_full(limit, unit) {
                continue;
            }
            if !self.recount(limit, Freshness::Exact) {
                return Some(Decision::Retry(COUNTING));
            }
            if !self.is_full(limit, unit) {
                continue;
            }
            // The memory of active series is estimated from the average of all series, which ended series can distort.
            // So the sender retries until a cut has removed them, unless the unit belongs to an explosion that is
            // already being refused.
            let is_contained = |gate: &mut Self| gate.own().named.is_some() && gate.is_leading(limit, unit);
            if limit == Limit::Memory && self.wants_cut() && !is_contained(self) {
                return Some(Decision::Retry(MAKING_ROOM));
            }
            if !self.make_room(limit, unit) && !self.fits_reserve(limit, unit) {
                return Some(self.refuse(limit, unit));
            }
        }
        None
    }

    /// Returns a refusal or a retry if the process's actual memory use leaves no room for the unit.
    fn check_memory(&mut self, unit: &Unit<'_>) -> Option<Decision> {
        let (budget, now) = (self.budget(), self.census.monotonic);
        if !unit.is_owned {
            return (budget.available(Demand::GrowingSeries) < unit.bytes).then_some(Decision::Retry(NO_STAND_IN));
        }
        if budget.available(Demand::NewSeries) >= unit.bytes {
            self.ledger.shortage = None;
            return self.is_crowded().then_some(Decision::Retry(MAKING_ROOM));
        }
        self.recount(Limit::Memory, Freshness::Exact);
        let lasting = self.admission.lasting_bytes() + unit.bytes;
        let is_lasting = lasting > budget.threshold(Demand::NewSeries) && !self.is_reclaimable();
        let shortage = self
            .ledger
            .shortage
            .filter(|(_, latest)| now < *latest + 6 * SHORTAGE_MIN);
        let since = shortage.map_or(now, |(since, _)| since);
        self.ledger.shortage = is_lasting.then_some((since, now));
        if !is_lasting || now < since + SHORTAGE_MIN {
            budget.count_refusal(Demand::NewSeries);
            return Some(Decision::Retry(MAKING_ROOM));
        }
        let fits = lasting <= budget.threshold(Demand::SmallRead) && self.make_room(Limit::Memory, unit);
        (!fits).then(|| self.refuse(Limit::Memory, unit))
    }

    fn is_reclaimable(&self) -> bool {
        self.ledger.is_reclaimable(self.all_series)
    }

    /// Returns whether an early cut is due.
    pub(crate) fn wants_cut(&self) -> bool {
        self.is_reclaimable() && self.admission.needs_room(self.process_limit.is_none())
    }

    /// Returns whether the head is so far beyond its share that the tenants with ended series must wait for a cut.
    fn is_crowded(&self) -> bool {
        let (budget, own) = (self.budget(), &self.ledger.tenants[self.batch.id as usize]);
        self.process_limit.is_none()
            && budget.charged(Consumer::Series) / 5 * 4 > budget.share(Consumer::Series)
            && own.inactive.ended > self.series / 8
            && self.is_reclaimable()
    }

    fn admit(&mut self, unit: &Unit<'_>) {
        self.admission.charge.grow(unit.bytes);
        let own = &mut self.ledger.tenants[self.batch.id as usize];
        let is_active = unit.activity == Activity::Active && unit.is_owned;
        for (count, matched) in own.selectors.iter_mut().zip(&self.matched) {
            count.active += matched * u64::from(is_active);
        }
        if unit.is_owned {
            own.add_churn(window_of(unit.span.1), unit.created);
        } else if unit.activity == Activity::Active {
            self.pending_stand_ins += unit.len();
        }
        if is_active {
            self.pending = (self.pending.0 + unit.len(), self.pending.1 + unit.bytes);
        }
    }

    /// Opens an admitted series of `unit`, and marks how it counts.
    pub(crate) fn settle(&mut self, slot: u32, labels: &Labels, unit: &Unit<'_>) {
        let marks = if unit.activity == Activity::Active {
            0
        } else {
            MARK_ENDED
        } | if unit.is_owned { 0 } else { MARK_STAND_IN };
        let number = self.head.with(slot, |shard, row| {
            let hot = &mut shard.hot[row];
            hot.flags &= !FLAG_CLOSED;
            self.ledger
                .mark(hot, hot.marks & !(MARK_INACTIVE | MARK_PLACED) | marks);
            hot.number
        });
        let Some(number) = number else { return };
        let mut is_full = self.overfills(0);
        let counts = self.ledger.tenants[self.batch.id as usize].selectors.iter_mut();
        for (count, selector) in counts
            .zip(&self.selectors)
            .filter(|(_, selector)| selector.matches(labels))
        {
            count.slots.insert(slot);
            is_full |= count.slots.len() > selector.max();
        }
        if self.batch.origin == Origin::Moved {
            self.ledger.ages.established.push(number);
        } else if is_full && unit.activity == Activity::Ended {
            self.ledger.ages.unchecked.push(number);
            self.admission.attention.notify_one();
        }
    }

    /// Charges a new series for its histograms.
    pub(crate) fn add_histogram(&mut self, slot: u32, number: u64, bytes: usize) {
        self.ledger.footprint.set_histogram(slot, number, Some(bytes));
    }

    /// Records that the admitted series were created, and replaces their provisional memory charge with an estimate
    /// computed from the index.
    pub(crate) fn record(&mut self, index: &Index) {
        (self.series, self.all_series) = (index.tenant_series(self.batch.id), index.len() as u64);
        (self.all_bytes, self.pending) = (self.ledger.footprint.series_bytes(index), (0, 0));
        self.pending_stand_ins = 0;
        self.admission.set_head(&self.ledger, self.all_series, self.all_bytes);
    }
}
