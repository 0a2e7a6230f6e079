//! Decides which new series the head accepts.
//!
//! Limits apply per selector, per tenant, per process and by the memory budget. They count *active* series: those that
//! this node owns and that have not ended. A new series is refused permanently only when active series fill a limit and
//! no larger pair of job and metric can give up series for it, or when a tenant's churn exceeds its bound. If inactive
//! series take the memory, the sender retries while an early cut removes them. Far from every limit, series are
//! admitted in bulk.
//!
//! Locks are taken in this order: the commit lock, the ledger, the index, a shard.

mod footprint;
mod family;
mod ages;
mod ranking;
mod ledger;
mod census;
mod partial;
mod metrics;
mod saved;
mod gate;
mod histogram_gate;

pub(crate) use census::{ACTIVE_MS, Census};
pub(crate) use family::group_of;
pub(crate) use footprint::{CHUNK_BYTES, histogram_bytes, posting_bytes, series_bytes_max};
pub(crate) use gate::{Activity, Decision, Gate, NewBatch, Unit};
pub(crate) use histogram_gate::HistogramGate;
pub(crate) use ledger::Ledger;

use crate::{head::Head, lock::Mutex};
use footprint::TENANT_BYTES;
use metrics::Refusals;
use model::{
    env::Env,
    error::ErrorKind,
    memory::{Budget, Charge, Consumer, Demand},
    push::{RefusalNote, RefusalNotes},
    tenant::Tenant,
};
use partial::PartialHistograms;
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};
use tokio::sync::Notify;

/// The kind of limit that refused a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Limit {
    /// The tenant's limit for the selector at this position.
    Selector(usize),
    Tenant,
    /// The tenant's limit, applied to the series that this node holds in place of their owners.
    StandIn,
    /// The process's `active_series_max`.
    Process,
    /// The share of the memory budget for series, or one of the budget's thresholds.
    Memory,
    /// The bound on the series that a tenant creates within a two-hour window.
    Churn,
}

impl Limit {
    /// Returns whether the limit applies to all tenants together.
    fn is_shared(self) -> bool {
        matches!(self, Self::Process | Self::Memory)
    }
}

/// The state of series admission.
pub(crate) struct SeriesAdmission {
    /// The budget charge for the head's memory.
    pub(crate) charge: Charge,
    /// The bytes that the head would count against its share if all its series were active.
    assumed_bytes: AtomicUsize,
    /// The budget charge for exemplars and metadata.
    pub(crate) extras: Charge,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    pub(crate) notes: RefusalNotes,
    pub(crate) partial: PartialHistograms,
    /// Whether any series has been closed since the process started.
    has_closed: AtomicBool,
    /// Notified when a census, or the saving of the state, should not wait for the next round.
    pub(crate) attention: Arc<Notify>,
    wants_census: AtomicBool,
    /// The hash of the state that was last saved.
    saved: Mutex<u64>,
    refusals: Refusals,
    dropped_metadata: Counter,
    pub(crate) lost_exemplars: Counter,
}

impl SeriesAdmission {
    /// `is_replica` says whether the process is a member of a ring, whose series need more cached references.
    pub(crate) fn new(env: &Env, is_replica: bool, registry: &mut Registry) -> Self {
        let ledger = Arc::new(Mutex::new(Ledger::new(is_replica)));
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
            assumed_bytes: AtomicUsize::new(0),
            extras: env.memory().charge(Consumer::Series),
            refusals: metrics::register(registry, &ledger),
            notes: RefusalNotes::default(),
            partial: PartialHistograms::default(),
            has_closed: AtomicBool::new(false),
            attention: Arc::default(),
            wants_census: AtomicBool::new(false),
            saved: Mutex::default(),
            ledger,
        }
    }

    fn budget(&self) -> &Budget {
        self.charge.budget()
    }

    /// Charges the budget for a head with `series` that take `bytes`.
    pub(crate) fn set_head(&self, ledger: &Ledger, series: u64, bytes: usize) {
        self.charge.set(bytes + ledger.footprint.other_bytes);
        let assumed = bytes + series as usize * ledger.reference_bytes;
        self.assumed_bytes.store(assumed, Ordering::Relaxed);
    }

    /// Returns whether the head may have closed series.
    pub(crate) fn has_closed(&self) -> bool {
        self.has_closed.load(Ordering::Relaxed)
    }

    /// Returns whether a commit has left a census to the background since the last call.
    pub(crate) fn take_census_request(&self) -> bool {
        self.wants_census.swap(false, Ordering::Relaxed)
    }

    /// Returns the bytes in use, excluding reads, writes, backfill and caches, which release their memory soon.
    pub(crate) fn lasting_bytes(&self) -> usize {
        let budget = self.budget();
        let passing = [Consumer::Reads, Consumer::Writes, Consumer::Backfill, Consumer::Caches];
        let passing = passing.map(|consumer| budget.charged(consumer));
        budget.used().saturating_sub(passing.iter().sum())
    }

    /// Returns whether ended series should leave the head early. `has_share` says whether series are limited by their
    /// share of the budget.
    pub(crate) fn needs_room(&self, has_share: bool) -> bool {
        // Begin this far below the threshold for large reads, which need memory while a cut takes effect.
        const READ_MARGIN_PERCENT: usize = 21;
        let (budget, assumed) = (self.budget(), self.assumed_bytes.load(Ordering::Relaxed));
        (has_share && budget.charged(Consumer::Series).max(assumed) > budget.share(Consumer::Series))
            || self.lasting_bytes() > budget.threshold(Demand::LargeRead) - budget.limit() / 100 * READ_MARGIN_PERCENT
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
        self.notes
            .set(tenant, Some(RefusalNote::new(ErrorKind::MemoryLimit, &note, None)));
        self.refusals.count(Limit::Memory, 1);
        self.budget().count_refusal(Demand::NewSeries);
        false
    }

    /// The bytes that series may use.
    pub(crate) fn memory_share(&self) -> usize {
        self.budget().share(Consumer::Series)
    }

    pub(crate) fn count_dropped_metadata(&self, entries: u64) {
        self.dropped_metadata.inc_by(entries);
    }
}
