//! The state that series admission keeps between batches. Its size is bounded per tenant.

use super::{footprint::Footprint, offender::Offender};
use hashbrown::HashMap;
use model::tenant::Tenant;
use std::{sync::Arc, time::Duration};

/// The length of an epoch. Growth in the current and the previous epoch counts as recent.
const EPOCH: Duration = Duration::from_secs(30 * 60);

/// A value for the previous 30-minute period (epoch) and one for the current period.
#[derive(Debug, Default)]
pub(super) struct Recent<T> {
    epoch: u64,
    pub(super) values: [T; 2],
}

impl<T: Copy> Recent<T> {
    /// Moves to the epoch of `now`. The value of each new epoch starts as `initial`.
    pub(super) fn advance(&mut self, now: Duration, initial: T) {
        let epoch = now.as_secs() / EPOCH.as_secs();
        match epoch.saturating_sub(std::mem::replace(&mut self.epoch, epoch)) {
            0 => {}
            1 => self.values = [self.values[1], initial],
            _ => self.values = [initial; 2],
        }
    }
}

impl Recent<f64> {
    pub(super) fn add(&mut self, value: f64) {
        self.values[1] += value;
    }

    pub(super) fn sum(&self) -> f64 {
        self.values[0] + self.values[1]
    }
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) footprint: Footprint,
    /// Per-tenant state, keyed by the tenant's id in the index.
    pub(super) tenants: HashMap<u32, TenantLedger>,
    /// The largest [`TenantLedger::growth`] of any tenant.
    pub(super) top_growth: Recent<f64>,
    /// The sum of [`TenantLedger::borrowed`] over all tenants.
    pub(super) borrowed: Recent<f64>,
}

#[derive(Debug, Default)]
pub(super) struct TenantLedger {
    pub(super) tenant: Tenant,
    /// The first series number of the previous and of the current 30-minute epoch.
    pub(super) first_numbers: Recent<u64>,
    /// The number of series that the tenant created recently, as a fraction of the process's capacity.
    pub(super) growth: Recent<f64>,
    /// The part of `growth` that was taken from the reserve (the last fifth) of the process's capacity.
    pub(super) reserve_used: Recent<f64>,
    /// The bytes granted to the tenant although memory was short.
    pub(super) borrowed: Recent<f64>,
    pub(super) offenders: Vec<Offender>,
    /// The tenant's and the process's series limits at the time when the explosions in `offenders` were detected.
    pub(super) limits: (u64, Option<u64>),
    /// `searches` has a bit for each kind of explosion search that has run. `created_since_search` counts the series
    /// created since the first of those searches.
    pub(super) searches: u8,
    pub(super) created_since_search: u64,
    pub(super) selectors: Vec<SelectorCount>,
}

impl TenantLedger {
    pub(super) fn clear_offenders(&mut self) {
        self.offenders.clear();
        self.searches = 0;
    }
}

/// The number of series that match a selector. It includes dropped series until the next recount.
#[derive(Debug)]
pub(super) struct SelectorCount {
    pub(super) text: Arc<str>,
    pub(super) series: u64,
    pub(super) counted_at: Duration,
    /// The index's count of dropped series at `counted_at`.
    pub(super) dropped: u64,
}
