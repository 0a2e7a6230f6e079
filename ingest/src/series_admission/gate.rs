//! Applies the limits to the new series of one batch.

use super::{
    Limit, SeriesAdmission,
    explosion::{self, Search},
    ledger::{Ledger, SelectorCount, TenantLedger},
    offender::Offender,
};
use crate::{
    head::{Head, index::Index},
    lock::MutexGuard,
    settings::{IngestSettings, SelectorLimit},
};
use model::{
    label::Labels,
    memory::{Budget, Consumer, Demand},
    tenant::Tenant,
};
use std::{mem, time::Duration};

/// Fraction of a limit at which its reserve begins. Within the reserve, series that belong to a cardinality explosion
/// are refused.
const RESERVE_FROM: f64 = 0.8;

/// The smallest series limit that has a reserve (its last fifth, which is closed to cardinality explosions). Fewer
/// series are not enough to detect an explosion.
const RESERVED_LIMIT_MIN: u64 = 50;

/// The fraction of the process's capacity that a tenant must have added recently to count as fast-growing. It must also
/// have added at least half as much as the fastest tenant.
const FAST_GROWTH: f64 = 0.05;

/// Fraction of the process's capacity that a tenant may take from the reserve, however little of the reserve is left.
const RESERVE_USE_MIN: f64 = 0.01;

/// Fraction of the budget that new series may borrow while memory is short, so that a brief spike in other memory use
/// does not cause refusals.
const BORROWED_MAX: f64 = 0.02;

const OFFENDERS_MAX: usize = 8;

/// Minimum time between recounts of the series that match a selector limit.
const RECOUNT_AFTER: Duration = Duration::from_secs(5);

/// A batch with new series.
pub(crate) struct NewBatch<'a> {
    pub(crate) tenant: &'a Tenant,
    /// The tenant's number in the index.
    pub(crate) id: u32,
    /// The number of series that the batch identifies by labels rather than by reference. Only these can be new.
    pub(crate) by_labels: u64,
    pub(crate) next_number: u64,
    /// Monotonic time.
    pub(crate) now: Duration,
}

/// A series that is not in the head.
pub(crate) struct Candidate<'a> {
    pub(crate) labels: &'a Labels,
    pub(crate) hash: u64,
    /// Upper bound of the memory that the series needs.
    pub(crate) bytes: usize,
    /// The estimated number of new series left in the batch, including this one.
    pub(crate) remaining: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Admit,
    Refuse,
    /// Decide again once the series created so far are in the posting lists.
    PostFirst,
}

/// The status of a limit if one more series is added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Free,
    Reserve,
    Full,
}

/// Admits or refuses the new series of one batch. Holds the ledger's lock while it exists.
pub(crate) struct Gate<'a> {
    admission: &'a SeriesAdmission,
    ledger: MutexGuard<'a, Ledger>,
    /// The tenant's ledger entry, which is moved out of the ledger until the gate is dropped.
    own: TenantLedger,
    batch: NewBatch<'a>,
    /// The tenant's number of series, and its limit.
    series: u64,
    limit: u64,
    /// The configured limit on the series of all tenants. If set, it applies instead of the memory budget's share for
    /// series.
    process_limit: Option<u64>,
    selectors: Vec<SelectorLimit>,
    /// The positions of the selectors that the last candidate matched.
    matched: Vec<usize>,
    /// Whether this is the tenant's first batch. If all of that batch fits under a limit, it may also use the limit's
    /// reserve. Unless a series is refused, the batch does not count as recent growth of the tenant's metrics.
    is_first: bool,
    has_reserve: (bool, bool),
    has_neighbours: bool,
    /// The estimated size of the head in bytes, as of the last call to `record`.
    head_bytes: usize,
    next_number: u64,
    has_refused: bool,
}

impl<'a> Gate<'a> {
    /// Starts the admission of a batch. The caller must not hold the index lock.
    pub(crate) fn open(
        admission: &'a SeriesAdmission,
        head: &Head,
        settings: &IngestSettings,
        batch: NewBatch<'a>,
    ) -> Self {
        let (limit, process_limit) = (settings.tenant_series_max(batch.tenant), settings.series_max());
        let selectors = settings.selector_limits(batch.tenant);
        let mut ledger = admission.ledger.lock();
        let mut own = ledger.tenants.remove(&batch.id).unwrap_or_else(|| {
            let mut own = TenantLedger::default();
            own.tenant.clone_from(batch.tenant);
            own.first_numbers.values = [batch.next_number; 2];
            own
        });
        own.first_numbers.advance(batch.now, batch.next_number);
        let Ledger {
            top_growth, borrowed, ..
        } = &mut *ledger;
        for sum in [
            &mut own.growth,
            &mut own.reserve_used,
            &mut own.borrowed,
            top_growth,
            borrowed,
        ] {
            sum.advance(batch.now, 0.0);
        }
        own.offenders.retain(|offender| !offender.is_forgotten(batch.now));
        if mem::replace(&mut own.limits, (limit, process_limit)) != (limit, process_limit) {
            own.clear_offenders();
        }
        count_selectors(&mut own.selectors, &selectors, head, &batch);

        let index = head.index.read();
        let (series, all) = (index.tenant_series(batch.id), index.len() as u64);
        let has_reserve =
            |used: u64, limit: u64| limit >= RESERVED_LIMIT_MIN && (series > 0 || used + batch.by_labels > limit);
        let head_bytes = ledger.footprint.bytes(&index);
        admission.charge.set(head_bytes);
        Self {
            is_first: series == 0,
            has_reserve: (
                has_reserve(series, limit),
                process_limit.is_none_or(|limit| has_reserve(all, limit)),
            ),
            has_neighbours: all > series,
            next_number: batch.next_number,
            matched: Vec::new(),
            has_refused: false,
            admission,
            ledger,
            own,
            batch,
            series,
            limit,
            process_limit,
            selectors,
            head_bytes,
        }
    }

    fn budget(&self) -> &'a Budget {
        self.admission.budget()
    }

    /// Returns the fraction of the process's capacity that would be in use after adding `series` series that take
    /// `bytes`.
    fn usage(&self, index: &Index, series: u64, bytes: usize) -> f64 {
        match self.process_limit {
            Some(limit) => (index.len() as u64 + series) as f64 / limit as f64,
            None => {
                (self.budget().charged(Consumer::Series) + bytes) as f64 / self.budget().share(Consumer::Series) as f64
            }
        }
    }

    /// Returns the status of three limits after adding `series` series that take `bytes`: the tenant's limit, the
    /// process's capacity and the memory budget's thresholds.
    fn levels(&self, index: &Index, series: u64, bytes: usize) -> [Level; 3] {
        let level = |usage: f64, has_reserve: bool| match usage {
            _ if usage > 1.0 => Level::Full,
            _ if usage > RESERVE_FROM && has_reserve => Level::Reserve,
            _ => Level::Free,
        };
        let memory =
            match [Demand::GrowingSeries, Demand::NewSeries].map(|demand| self.budget().available(demand) < bytes) {
                [_, true] => Level::Full,
                [true, _] => Level::Reserve,
                _ => Level::Free,
            };
        let tenant = level((self.series + series) as f64 / self.limit as f64, self.has_reserve.0);
        [
            tenant,
            level(self.usage(index, series, bytes), self.has_reserve.1),
            memory,
        ]
    }

    /// Admits a number of series at once if they stay clear of every limit. [`Self::record`] must follow.
    pub(crate) fn admit_all(&mut self, index: &Index, series: u64, bytes: usize) -> bool {
        let is_clear = self.selectors.is_empty() && self.levels(index, series, bytes) == [Level::Free; 3];
        if is_clear {
            self.own.clear_offenders();
            self.admission.charge.grow(bytes);
        }
        is_clear
    }

    /// Decides whether to admit one series. After creating an admitted series, the caller must call [`Self::record`].
    pub(crate) fn decide(&mut self, index: &Index, candidate: &Candidate<'_>) -> Decision {
        if let Some(full) = self.match_selectors(candidate.labels) {
            let (text, max) = (self.selectors[full].text.clone(), self.selectors[full].max());
            return self.refuse(Limit::Selector, None, |_| {
                format!("the tenant's limit of active series is reached for a selector (series_limits: {max} on this node for {text})")
            });
        }
        let levels @ [tenant, process, memory] = self.levels(index, 1, candidate.bytes);
        let left = 1.0 - self.usage(index, 1, candidate.bytes);
        // The reserve is the last fifth of the process's capacity. A tenant may not take more of it than remains for
        // the other tenants.
        let is_greedy =
            process == Level::Reserve && self.has_neighbours && self.own.reserve_used.sum() > left.max(RESERVE_USE_MIN);
        let growth = self.own.growth.sum();
        let top_growth = self.ledger.top_growth.values[0].max(self.ledger.top_growth.values[1]);
        let is_fast = is_greedy || (growth >= FAST_GROWTH && growth * 2.0 >= top_growth);
        if levels == [Level::Free; 3] {
            self.own.clear_offenders();
        } else {
            let presses_process = is_fast && process.max(memory) > Level::Free;
            if (presses_process || tenant > Level::Free) && !self.search(index, candidate, presses_process, is_greedy) {
                return Decision::PostFirst;
            }
            let covers = |offender: &Offender| offender.pattern.covers(candidate.labels, index);
            if let Some(position) = self.own.offenders.iter().position(covers) {
                let room = self.room(index, levels);
                if !self.own.offenders[position].admit(candidate.hash, room, self.batch.now) {
                    return self.refuse_at(levels, Some(position));
                }
            }
        }
        let may_borrow = process < Level::Full || (self.process_limit.is_none() && !is_fast);
        let is_short = process.max(memory) == Level::Full;
        if tenant == Level::Full || is_greedy || (is_short && !(may_borrow && self.borrow(index, candidate.bytes))) {
            let tenant = if tenant == Level::Full { tenant } else { Level::Free };
            return self.refuse_at([tenant, process, memory], self.own.offenders.len().checked_sub(1));
        }
        for position in &self.matched {
            self.own.selectors[*position].series += 1;
        }
        self.admission.charge.grow(candidate.bytes);
        Decision::Admit
    }

    /// Records in `matched` the selector limits that `labels` match. Returns the position of one that is already
    /// reached, if any.
    fn match_selectors(&mut self, labels: &Labels) -> Option<usize> {
        self.matched.clear();
        for (position, limit) in self.selectors.iter().enumerate() {
            if limit
                .matchers
                .iter()
                .all(|matcher| matcher.matches(labels.get(&matcher.name).unwrap_or("")))
            {
                self.matched.push(position);
            }
        }
        let is_full = |position: &usize| self.own.selectors[*position].series >= self.selectors[*position].max();
        self.matched.iter().copied().find(is_full)
    }

    /// Estimates how many more series of the tenant fit.
    fn room(&self, index: &Index, [_, process, memory]: [Level; 3]) -> u64 {
        let all = index.len() as f64;
        let usage = self.usage(index, 0, 0);
        let of_process = (process > Level::Free).then(|| all * (1.0 - usage) / usage);
        let available = self.budget().available(Demand::NewSeries) as f64;
        let of_memory = (memory > Level::Free).then(|| all * available / self.head_bytes as f64);
        // The tenant gets half of the room under the process and memory limits. The other half is kept for other
        // tenants.
        let shared = [of_process, of_memory]
            .into_iter()
            .flatten()
            .map(|room| room as u64 / 2);
        shared.fold(self.limit.saturating_sub(self.series), u64::min)
    }

    /// Searches for a cardinality explosion. Each kind of search runs at most once while the tenant creates new series
    /// worth 1% of its capacity. Returns `false` if the new series must be added to the posting lists first.
    fn search(&mut self, index: &Index, candidate: &Candidate<'_>, presses_process: bool, is_greedy: bool) -> bool {
        let capacity = match presses_process {
            true => self.limit.min(self.series + self.series / 4),
            false => self.limit,
        };
        let overflows_process = presses_process && self.usage(index, 1, candidate.bytes) > 1.0;
        let is_shared = presses_process && (self.has_neighbours || self.process_limit.is_none());
        let search = Search {
            capacity,
            recent_from: self.own.first_numbers.values[0],
            is_urgent: is_greedy || overflows_process || self.series + candidate.remaining > self.limit,
            needs_others: !is_shared && !overflows_process && self.series < self.limit,
        };
        if self.own.created_since_search > capacity / 100 {
            self.own.searches = 0;
        }
        let kind = 1 << (u8::from(search.is_urgent) * 2 + u8::from(search.needs_others));
        if self.own.searches & kind != 0 || capacity < RESERVED_LIMIT_MIN {
            return true;
        }
        if index.tenant_series(self.batch.id) < self.series {
            return false;
        }
        if self.own.searches == 0 {
            self.own.created_since_search = 0;
        }
        self.own.searches |= kind;
        let known: Vec<_> = self.own.offenders.iter().map(|offender| &offender.pattern).collect();
        if let Some(pattern) = explosion::find(index, self.batch.id, search, &known) {
            tracing::warn!(tenant = %self.batch.tenant, "containing a series explosion: {pattern}");
            if self.own.offenders.len() == OFFENDERS_MAX {
                self.own.offenders.remove(0);
            }
            self.own.offenders.push(Offender::new(pattern, self.batch.now));
        }
        true
    }

    /// Returns whether to admit a series although memory is short, by borrowing from a small allowance. A tenant may
    /// not borrow more than it leaves for the others.
    fn borrow(&mut self, index: &Index, bytes_max: usize) -> bool {
        let budget = self.budget();
        let passing = [Consumer::Reads, Consumer::Writes, Consumer::Caches].map(|consumer| budget.charged(consumer));
        let lasting = budget.used().saturating_sub(passing.iter().sum());
        let left = budget.limit() as f64 * BORROWED_MAX - self.ledger.borrowed.sum();
        let fits = self.own.borrowed.sum() + bytes_max as f64 <= left && lasting < budget.threshold(Demand::Write);
        if fits {
            // Charge the head's average series size, clamped between half of `bytes_max` and `bytes_max`. Series share
            // most of their labels, so charging `bytes_max` would exhaust the borrowing allowance too early.
            let bytes = bytes_max.min(self.head_bytes / index.len().max(1)).max(bytes_max / 2) as f64;
            self.own.borrowed.add(bytes);
            self.ledger.borrowed.add(bytes);
        }
        fits
    }

    /// Refuses a series and attributes the refusal to the tightest limit.
    fn refuse_at(&mut self, [tenant, process, memory]: [Level; 3], offender: Option<usize>) -> Decision {
        let level = tenant.max(process).max(memory);
        let state = if level == Level::Full {
            "reached"
        } else {
            "nearly reached"
        };
        let demand = if level == Level::Full {
            Demand::NewSeries
        } else {
            Demand::GrowingSeries
        };
        if level == tenant {
            return self.refuse(Limit::Tenant, offender, |gate| {
                format!(
                    "the tenant's limit of active series is {state} (active_series_max: {} on this node)",
                    gate.limit
                )
            });
        }
        if let Some(limit) = self.process_limit.filter(|_| level == process) {
            return self.refuse(Limit::Process, offender, |_| {
                format!("the node's limit of active series is {state} (process active_series_max: {limit})")
            });
        }
        if !self.has_refused {
            self.budget().count_refusal(demand);
        }
        self.refuse(Limit::Memory, offender, |gate| {
            let (budget, mib) = (gate.budget(), |bytes: usize| bytes >> 20);
            let (what, used, max) = match level == process {
                true => (
                    "series use",
                    budget.charged(Consumer::Series),
                    budget.share(Consumer::Series),
                ),
                false => ("the node uses", budget.used(), budget.threshold(Demand::NewSeries)),
            };
            format!(
                "the node's memory limit for active series is {state} (--memory.limit is {} MiB; {what} {} of {} MiB)",
                mib(budget.limit()),
                mib(used),
                mib(max)
            )
        })
    }

    fn refuse(&mut self, limit: Limit, offender: Option<usize>, describe: impl FnOnce(&Self) -> String) -> Decision {
        self.admission.refusals.count(limit, 1);
        if !mem::replace(&mut self.has_refused, true) {
            self.admission.refusals.count_batch(limit, self.batch.tenant);
            let note = match offender {
                Some(position) => format!("{}: {}", describe(self), self.own.offenders[position].pattern),
                None => describe(self),
            };
            self.admission.notes.set(self.batch.tenant, Some(&note));
        }
        Decision::Refuse
    }

    /// Charges a new series for its histograms.
    pub(crate) fn add_histogram(&mut self, slot: u32, number: u64, bytes: usize) {
        self.ledger.footprint.set_histogram(slot, number, Some(bytes));
    }

    /// Records that `series` series were created, and replaces their provisional memory charge with an estimate
    /// computed from the index.
    pub(crate) fn record(&mut self, index: &Index, series: u64) {
        let head_bytes = self.ledger.footprint.bytes(index);
        let bytes = head_bytes.saturating_sub(mem::replace(&mut self.head_bytes, head_bytes));
        self.admission.charge.set(head_bytes);
        let of_share = bytes as f64 / self.budget().share(Consumer::Series) as f64;
        let used = self
            .process_limit
            .map_or(of_share, |limit| series as f64 / limit as f64);
        self.own.growth.add(used.max(of_share));
        if self.has_reserve.1 && self.usage(index, 0, 0) > RESERVE_FROM {
            self.own.reserve_used.add(used);
        }
        let top_growth = &mut self.ledger.top_growth.values[1];
        *top_growth = top_growth.max(self.own.growth.values[1]);
        self.own.created_since_search += series;
        self.series += series;
        self.next_number += series;
    }
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        if self.is_first && !self.has_refused {
            self.own.first_numbers.values = [self.next_number; 2];
        }
        self.ledger.tenants.insert(self.batch.id, mem::take(&mut self.own));
    }
}

/// Updates `counts` to have one entry per configured selector limit, recounting the series where necessary.
fn count_selectors(counts: &mut Vec<SelectorCount>, limits: &[SelectorLimit], head: &Head, batch: &NewBatch<'_>) {
    let mut before = mem::take(counts);
    for limit in limits {
        let known = before.iter().position(|count| count.text == limit.text);
        // A stale count, which includes dropped series, is good enough unless it is near the limit.
        let is_usable = |count: &SelectorCount| {
            count.series + batch.by_labels <= limit.max()
                || batch.now < count.counted_at + RECOUNT_AFTER
                || count.dropped == head.index.read().dropped()
        };
        let known = known.map(|position| before.remove(position)).filter(is_usable);
        counts.push(known.unwrap_or_else(|| {
            let selection = head.find(batch.tenant, &limit.matchers);
            let (slots, index) = selection.exact(head);
            SelectorCount {
                text: limit.text.clone(),
                series: slots.len(),
                counted_at: batch.now,
                dropped: index.dropped(),
            }
        }));
    }
}

/// Charges the series of a batch for histograms that are larger than their earlier ones. Holds the ledger's lock while
/// it exists.
pub(crate) struct HistogramGate<'a> {
    admission: &'a SeriesAdmission,
    ledger: MutexGuard<'a, Ledger>,
    tenant: &'a Tenant,
    has_share: bool,
}

impl<'a> HistogramGate<'a> {
    pub(crate) fn open(admission: &'a SeriesAdmission, settings: &IngestSettings, tenant: &'a Tenant) -> Self {
        Self {
            has_share: settings.series_max().is_none(),
            ledger: admission.ledger.lock(),
            admission,
            tenant,
        }
    }

    /// Returns whether a series may store a histogram that needs `bytes` of memory. `is_histogram` says whether the
    /// series' last sample was a histogram.
    #[inline]
    pub(crate) fn admit(&mut self, (slot, number): (u32, u64), is_histogram: bool, bytes: usize) -> bool {
        match self.ledger.footprint.histogram(slot, number) {
            Some(charged) if bytes <= charged => true,
            charged => self.grow(
                (slot, number),
                charged.or(is_histogram.then_some(bytes)),
                charged,
                bytes,
            ),
        }
    }

    /// Raises the memory charge for a series' histograms to `bytes` if that fits, and returns whether it did. A charge
    /// that at most doubles is treated as growth of an existing series. A larger jump, or a change from floats to
    /// histograms, is limited like a new series.
    #[cold]
    fn grow(&mut self, (slot, number): (u32, u64), held: Option<usize>, charged: Option<usize>, bytes: usize) -> bool {
        let (budget, more) = (self.admission.budget(), bytes - charged.unwrap_or(0));
        let room = budget
            .share(Consumer::Series)
            .saturating_sub(budget.charged(Consumer::Series));
        let fits = match held {
            Some(held) if bytes <= held => true,
            Some(held) if bytes <= 2 * held => {
                budget.charged(Consumer::Series) + more <= budget.threshold(Demand::NewSeries)
            }
            _ => (!self.has_share || more <= room) && more <= budget.available(Demand::Write),
        };
        if fits {
            self.ledger.footprint.set_histogram(slot, number, Some(bytes));
            self.admission.charge.grow(more);
        } else {
            let note = "the node's memory limit for active series is reached (--memory.limit): a histogram has too many new buckets";
            self.admission.notes.set(self.tenant, Some(note));
            self.admission.refusals.count(Limit::Memory, 1);
            budget.count_refusal(Demand::NewSeries);
        }
        fits
    }
}
