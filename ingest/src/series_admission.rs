//! Decides which new series the head accepts.
//!
//! Series are limited per selector, per tenant, per process and by the memory budget. The last fifth of a limit is a
//! reserve, in which series that belong to a cardinality explosion are refused and others are accepted. Far from every
//! limit, series are admitted in bulk and nothing is tracked per series or metric.
//!
//! Locks are taken in this order: the commit lock, the ledger, then the index or a shard.

mod footprint;
mod explosion;
mod offender;
mod ledger;
mod metrics;
mod gate;

pub(crate) use footprint::{CHUNK_BYTES, histogram_bytes, posting_bytes, series_bytes_max};
pub(crate) use gate::{Candidate, Decision, Gate, HistogramGate, NewBatch};

use crate::{head::Head, lock::Mutex};
use footprint::TENANT_BYTES;
use ledger::Ledger;
use metrics::Refusals;
use model::{
    env::Env,
    memory::{Budget, Charge, Consumer, Demand},
    push::RefusalNotes,
    tenant::Tenant,
};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use std::sync::Arc;

/// The kind of limit that refused a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    Selector,
    Tenant,
    /// The process's `active_series_max`.
    Process,
    /// The share of the memory budget for series, or one of the budget's thresholds.
    Memory,
}

/// The state of series admission.
pub(crate) struct SeriesAdmission {
    /// The budget charge for the head's memory.
    pub(crate) charge: Charge,
    /// The budget charge for exemplars and metadata.
    pub(crate) extras: Charge,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    pub(crate) notes: RefusalNotes,
    refusals: Refusals,
    dropped_metadata: Counter,
    pub(crate) lost_exemplars: Counter,
}

impl SeriesAdmission {
    pub(crate) fn new(env: &Env, registry: &mut Registry) -> Self {
        let ledger = Arc::<Mutex<Ledger>>::default();
        let dropped_metadata = Counter::default();
        let help = "Metadata entries not stored for lack of memory";
        registry.register("narthex_ingest_metadata_dropped", help, dropped_metadata.clone());
        let lost_exemplars = Counter::default();
        let help = "Exemplars evicted from the head before a block had them, by exemplars_max or for lack of memory";
        registry.register("narthex_ingest_exemplars_evicted", help, lost_exemplars.clone());
        Self {
            dropped_metadata,
            lost_exemplars,
            charge: env.memory().charge(Consumer::Series),
            extras: env.memory().charge(Consumer::Series),
            refusals: metrics::register(registry, &ledger, env),
            notes: RefusalNotes::default(),
            ledger,
        }
    }

    fn budget(&self) -> &Budget {
        self.charge.budget()
    }

    /// Returns whether `tenant` is already in the head or may be added. Tenants stay until a restart, so their overhead
    /// may use at most a quarter of the memory share for series.
    #[inline]
    pub(crate) fn admit_tenant(&self, head: &Head, tenants: usize, tenant: &Tenant) -> bool {
        let has_room = tenants * TENANT_BYTES < self.budget().share(Consumer::Series) / 4;
        if has_room || head.index.read().tenant_id(tenant).is_some() {
            return true;
        }
        let note = format!("memory limit reached: --memory.limit has room for {tenants} tenants on this node");
        self.notes.set(tenant, Some(&note));
        self.refusals.count(Limit::Memory, 1);
        self.budget().count_refusal(Demand::NewSeries);
        false
    }

    /// Returns whether a tenant's exemplars and metadata may grow by `bytes`. They now use `own` bytes, and those of
    /// all tenants use `all` bytes.
    pub(crate) fn admit_extras(&self, (own, all): (usize, usize), bytes: usize) -> bool {
        let share = self.budget().share(Consumer::Series);
        own + bytes <= share / 32 && all + bytes <= share / 8
    }

    pub(crate) fn count_dropped_metadata(&self, entries: u64) {
        self.dropped_metadata.inc_by(entries);
    }
}
