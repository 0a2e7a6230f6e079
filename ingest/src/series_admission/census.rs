//! Counts a tenant's active series, by marking those that have ended or that other nodes own.
//!
//! Appending a sample updates no count. A census reads one cache line per series instead, and runs only when the count
//! is needed. It hashes a series for its owners once per placement.

use super::ledger::{Counted, Ledger};
use crate::{
    head::{
        Head,
        chunk::{FLAG_FREE, MARK_ENDED, MARK_PLACED, MARK_STAND_IN, NEVER},
        shard::{row_of, shard_of},
    },
    settings::{IngestSettings, Ownership},
};
use model::{env::Clock, label::Labels, tenant::Tenant, time::Timestamp};
use std::time::Duration;

/// A series has ended once its newest sample is this much older than the tenant's newest sample. The value equals
/// PromQL's default lookback, so the active series are those that an instant query returns.
pub(crate) const ACTIVE_MS: i64 = 5 * 60 * 1000;

/// The number of series whose owners are looked up at once.
const PLACED_AT_ONCE: usize = 256;

/// A callback that runs one step of a census with exclusive access to the ledger, while no commit runs.
pub(crate) type Exclusive<'a> = &'a mut dyn FnMut(&mut dyn FnMut(&mut Ledger));

/// The time and the placement by which series are counted.
#[derive(Clone, Copy)]
pub(crate) struct Census<'a> {
    head: &'a Head,
    /// The placement and its version, unless this node owns every series.
    pub(super) ownership: Option<(&'a dyn Ownership, u64)>,
    pub(super) now: Timestamp,
    pub(super) monotonic: Duration,
}

impl<'a> Census<'a> {
    pub(crate) fn new(head: &'a Head, settings: &'a IngestSettings, clock: &dyn Clock) -> Self {
        let ownership = settings.ownership();
        Self {
            head,
            ownership: ownership.and_then(|ownership| Some((ownership, ownership.version()?))),
            now: clock.now(),
            monotonic: clock.monotonic(),
        }
    }

    /// Returns whether other nodes own some series.
    pub(crate) fn has_other_owners(&self) -> bool {
        self.ownership.is_some()
    }

    /// Returns, for each series, whether this node owns it.
    pub(crate) fn owns(&self, tenant: &Tenant, series: &[Labels]) -> Vec<bool> {
        (self.ownership).map_or_else(
            || vec![true; series.len()],
            |(ownership, _)| ownership.owns(tenant, series),
        )
    }

    /// Returns the record of a census that begins now, for a tenant whose samples lag the clock by `delay_ms`.
    pub(super) fn begin(&self, delay_ms: i64) -> Counted {
        Counted {
            at: self.monotonic,
            active_from: self.now.saturating_sub(delay_ms + ACTIVE_MS),
            placement: self.ownership.map(|(_, version)| version),
            is_exact: false,
        }
    }

    /// Returns whether `counted` is younger than `age` and used the current placement.
    pub(super) fn is_recent(&self, counted: Option<Counted>, delay_ms: i64, age: Duration) -> bool {
        let now = self.begin(delay_ms);
        counted.is_some_and(|counted| {
            counted.placement == now.placement
                && now.at < counted.at + age
                && u128::from(now.active_from.abs_diff(counted.active_from)) <= age.as_millis()
        })
    }

    /// Counts the series of a tenant. Returns false, and leaves the count too high, if the owners of more than
    /// `unplaced_max` series are not known yet.
    pub(crate) fn count(&self, tenant: u32, unplaced_max: usize, exclusive: Exclusive<'_>) -> bool {
        let (name, slots) = {
            let index = self.head.index.read();
            let tenant = &index.tenants()[tenant as usize];
            (tenant.tenant.clone(), tenant.postings.all().clone())
        };
        let (mut counted, mut is_placed) = (self.begin(0), true);
        exclusive(&mut |ledger| {
            let own = &ledger.tenants[tenant as usize];
            counted = self.begin(own.delay_ms);
            is_placed = own.placement == counted.placement;
        });
        let outdated = match (is_placed, self.ownership) {
            (true, _) => 0,
            (false, Some(_)) => MARK_PLACED,
            (false, None) => MARK_PLACED | MARK_STAND_IN,
        };
        let (mut slots, mut unplaced) = (slots.iter().peekable(), Vec::new());
        while let Some(&first) = slots.peek() {
            let Some(shard) = self.head.shard(first) else { break };
            exclusive(&mut |ledger| {
                let mut shard = shard.lock();
                while let Some(slot) = slots.next_if(|slot| shard_of(*slot) == shard_of(first)) {
                    let row = row_of(slot);
                    let hot = shard.hot.get(row);
                    let Some(hot) = hot.filter(|hot| hot.flags & FLAG_FREE == 0 && hot.tenant == tenant) else {
                        continue;
                    };
                    let marks = match hot.last_at {
                        // The running commit has just created the series.
                        NEVER => hot.marks,
                        _ if shard.has_ended(row, counted.active_from) => hot.marks | MARK_ENDED,
                        _ => hot.marks & !MARK_ENDED,
                    } & !outdated;
                    if marks & MARK_PLACED == 0 && self.has_other_owners() {
                        unplaced.push(slot);
                    }
                    ledger.mark(&mut shard.hot[row], marks);
                }
            });
        }
        let is_complete = unplaced.len() <= unplaced_max;
        for slots in unplaced.chunks(PLACED_AT_ONCE).filter(|_| is_complete) {
            self.place(&name, slots, exclusive);
        }
        exclusive(&mut |ledger| {
            let own = &mut ledger.tenants[tenant as usize];
            (own.placement, own.counted) = (counted.placement, is_complete.then_some(counted));
            own.censuses += 1;
        });
        is_complete
    }

    /// Marks the series in `slots` as owned or not.
    fn place(&self, tenant: &Tenant, slots: &[u32], exclusive: Exclusive<'_>) {
        let index = self.head.index.read();
        let series = slots.iter().filter(|slot| index.tenant_of(**slot) == Some(tenant));
        let series = series.filter_map(|&slot| Some(((slot, index.number(slot)), index.labels(slot)?)));
        let (series, labels): (Vec<_>, Vec<_>) = series.unzip();
        drop(index);
        let owned = self.owns(tenant, &labels);
        exclusive(&mut |ledger| {
            for (&(slot, number), is_owned) in series.iter().zip(&owned) {
                self.head.with(slot, |shard, row| {
                    let marks = shard.series(row, number)?.marks & !MARK_STAND_IN | MARK_PLACED;
                    ledger.mark(&mut shard.hot[row], marks | if *is_owned { 0 } else { MARK_STAND_IN });
                    Some(())
                });
            }
        });
    }
}
