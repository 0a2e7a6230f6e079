//! The memory budget of a process.
//!
//! Components charge the budget before they allocate. The process also reports its resident memory, so that what no
//! component accounts for, such as fragmentation, counts too. Each [`Demand`] may fill the budget up to its own
//! threshold, which gives the order in which work is refused.

use std::{
    fmt,
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicIsize, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};
use tracing_mutex::parkinglot::Mutex;

const MIB: usize = 1 << 20;

/// A category of memory use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consumer {
    /// Active series: the head and the receiver's series cache.
    Series,
    /// Out-of-order samples and backfill that are not in a block yet.
    Backfill,
    /// Write requests in progress.
    Writes,
    /// Reads in progress, including rule evaluations and responses that are being sent.
    Reads,
    /// Data that can be dropped at any time; see [`Cache`].
    Caches,
    /// Rule groups, active alerts and their queues.
    Rules,
    /// Buffers of open connections.
    Connections,
}

impl Consumer {
    /// Every consumer.
    pub const ALL: &[Self] = &[
        Self::Series,
        Self::Backfill,
        Self::Writes,
        Self::Reads,
        Self::Caches,
        Self::Rules,
        Self::Connections,
    ];

    /// Returns the consumer's name as a metric label value.
    pub const fn id(self) -> &'static str {
        match self {
            Self::Series => "series",
            Self::Backfill => "backfill",
            Self::Writes => "writes",
            Self::Reads => "reads",
            Self::Caches => "caches",
            Self::Rules => "rules",
            Self::Connections => "connections",
        }
    }

    /// The consumer's default limit as a percentage of the budget. The shares add up to more than 100 because consumers
    /// rarely peak together; if they do, the thresholds of `Demand` apply.
    const fn share_percent(self) -> usize {
        match self {
            Self::Series => 50,
            Self::Reads => 25,
            Self::Writes | Self::Caches => 15,
            Self::Backfill | Self::Rules => 10,
            Self::Connections => 30,
        }
    }
}

/// The purpose of a memory request. As memory fills up, the variants are refused in the order listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    /// A new cache entry.
    Cache,
    /// A read that holds more than [`Budget::small_bytes`].
    LargeRead,
    /// Out-of-order samples and backfill.
    Backfill,
    /// A new series that the node stores in place of its owner.
    GrowingSeries,
    /// Any other new series.
    NewSeries,
    /// A read that holds at most `Budget::small_bytes`, as the queries of most alerting rules do.
    SmallRead,
    /// Memory for a write request or a connection. It is refused last, because the request may carry current samples of
    /// existing series.
    Write,
}

impl Demand {
    /// Every demand.
    pub const ALL: &[Self] = &[
        Self::Cache,
        Self::LargeRead,
        Self::Backfill,
        Self::GrowingSeries,
        Self::NewSeries,
        Self::SmallRead,
        Self::Write,
    ];

    /// Returns the demand's name as a metric label value.
    pub const fn id(self) -> &'static str {
        match self {
            Self::Cache => "cache",
            Self::LargeRead => "large_read",
            Self::Backfill => "backfill",
            Self::GrowingSeries => "growing_series",
            Self::NewSeries => "new_series",
            Self::SmallRead => "small_read",
            Self::Write => "write",
        }
    }

    /// The percentage of the budget above which this demand is refused. The remainder is left for the executable,
    /// socket buffers, block cuts and growth between two measurements.
    const fn threshold_percent(self) -> usize {
        match self {
            Self::Cache => 60,
            // The shares of series and reads together must fit below this threshold.
            Self::LargeRead => 76,
            Self::Backfill => 78,
            Self::GrowingSeries => 80,
            Self::NewSeries => 84,
            Self::SmallRead => 87,
            Self::Write => 90,
        }
    }

    const fn subject(self) -> &'static str {
        match self {
            Self::Cache => "cache entries",
            Self::LargeRead => "large reads",
            Self::Backfill => "out-of-order samples and backfill",
            Self::GrowingSeries => "new series of other members",
            Self::NewSeries => "new series",
            Self::SmallRead => "reads",
            Self::Write => "writes",
        }
    }
}

/// The error when a memory request would exceed the threshold for its `Demand`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "memory limit reached: {} are refused above {}% of --memory.limit ({} MiB); {} MiB are in use",
    demand.subject(), demand.threshold_percent(), limit / MIB, used / MIB
)]
pub struct Exhausted {
    demand: Demand,
    used: usize,
    limit: usize,
}

/// A cache that gives memory back under pressure. It charges its entries to [`Consumer::Caches`].
pub trait Cache: Send + Sync {
    /// Evicts entries totalling about `bytes`, or all entries if the cache is smaller. The caller holds no lock.
    fn evict(&self, bytes: usize);
}

/// The memory that a process may use, and what it uses now.
pub struct Budget {
    limit: usize,
    charged: [AtomicUsize; Consumer::ALL.len()],
    /// Resident bytes minus charged bytes, at the last measurement.
    uncharged: AtomicIsize,
    refusals: [AtomicU64; Demand::ALL.len()],
    caches: Mutex<Vec<Weak<dyn Cache>>>,
    reference_epoch: AtomicU64,
}

impl Budget {
    /// A budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            charged: Default::default(),
            uncharged: AtomicIsize::new(0),
            refusals: Default::default(),
            caches: Mutex::default(),
            reference_epoch: AtomicU64::new(0),
        })
    }

    /// Returns a shared budget that refuses nothing, for environments without one.
    pub(crate) fn unlimited() -> &'static Arc<Self> {
        static UNLIMITED: LazyLock<Arc<Budget>> = LazyLock::new(|| Budget::new(usize::MAX));
        &UNLIMITED
    }

    /// The limit in bytes; `usize::MAX` without one.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the default memory limit for `consumer`, in bytes. The consumer enforces this limit itself, so that an
    /// explicit setting can replace it.
    pub fn share(&self, consumer: Consumer) -> usize {
        self.limit / 100 * consumer.share_percent()
    }

    /// Returns the memory usage in bytes above which requests of the kind `demand` are refused.
    pub fn threshold(&self, demand: Demand) -> usize {
        self.limit / 100 * demand.threshold_percent()
    }

    /// Returns the maximum bytes that a request may hold and still count as small. Small reads are refused later than
    /// large ones.
    pub fn small_bytes(&self) -> usize {
        (self.limit / 128).clamp(MIB, 64 * MIB)
    }

    /// Classifies a read that holds `bytes` in total as small or large.
    pub fn read_demand(&self, bytes: usize) -> Demand {
        match bytes <= self.small_bytes() {
            true => Demand::SmallRead,
            false => Demand::LargeRead,
        }
    }

    /// The bytes charged to a consumer.
    pub fn charged(&self, consumer: Consumer) -> usize {
        self.charged[consumer as usize].load(Relaxed)
    }

    /// Returns the bytes in use: all charges, plus the resident memory beyond the charges at the last measurement.
    pub fn used(&self) -> usize {
        let uncharged = self.uncharged.load(Relaxed).max(0).unsigned_abs();
        self.charged_total().saturating_add(uncharged)
    }

    fn charged_total(&self) -> usize {
        let charged = self.charged.iter().map(|bytes| bytes.load(Relaxed));
        charged.fold(0, usize::saturating_add)
    }

    /// Returns the bytes still available to a demand. Memory held by caches counts as available to all other demands.
    pub fn available(&self, demand: Demand) -> usize {
        self.threshold(demand).saturating_sub(self.used_against(demand))
    }

    fn used_against(&self, demand: Demand) -> usize {
        match demand {
            Demand::Cache => self.used(),
            _ => self.used().saturating_sub(self.charged(Consumer::Caches)),
        }
    }

    /// Fails, and counts a refusal, if `bytes` more would exceed the demand's threshold. Charges nothing.
    pub fn check(&self, demand: Demand, bytes: usize) -> Result<(), Exhausted> {
        let (used, limit) = (self.used_against(demand), self.limit);
        if limit == usize::MAX || used.saturating_add(bytes) <= self.threshold(demand) {
            return Ok(());
        }
        self.count_refusal(demand);
        Err(Exhausted { demand, used, limit })
    }

    /// Counts a refusal in the statistics. A consumer calls this when it refuses work because it has reached its
    /// [share](Self::share) of the budget.
    pub fn count_refusal(&self, demand: Demand) {
        self.refusals[demand as usize].fetch_add(1, Relaxed);
    }

    /// How often a demand was refused.
    pub fn refusals(&self, demand: Demand) -> u64 {
        self.refusals[demand as usize].load(Relaxed)
    }

    /// Creates a charge of zero bytes, through which `consumer` accounts for its memory.
    pub fn charge(self: &Arc<Self>, consumer: Consumer) -> Charge {
        Charge {
            budget: Arc::clone(self),
            consumer,
            bytes: AtomicUsize::new(0),
        }
    }

    /// Lets [`Self::shrink_caches`] evict from a cache for as long as it exists.
    pub fn register_cache(&self, cache: Weak<dyn Cache>) {
        let mut caches = self.caches.lock();
        caches.retain(|cache| cache.strong_count() > 0);
        caches.push(cache);
    }

    /// Tells the caches of series references to start a new generation now, because many of their series have left the
    /// head and memory is short.
    pub fn expire_references(&self) {
        self.reference_epoch.fetch_add(1, Relaxed);
    }

    /// Returns how often [`Self::expire_references`] was called.
    #[inline]
    pub fn reference_epoch(&self) -> u64 {
        self.reference_epoch.load(Relaxed)
    }

    /// Records the resident memory of the process.
    pub fn record_resident(&self, bytes: usize) {
        let uncharged = bytes.cast_signed().saturating_sub_unsigned(self.charged_total());
        self.uncharged.store(uncharged, Relaxed);
    }

    /// Evicts cache entries until usage is back at the threshold of [`Demand::Cache`], spreading the evictions evenly
    /// over the caches.
    pub fn shrink_caches(&self) {
        let excess = self.used().saturating_sub(self.threshold(Demand::Cache));
        if excess == 0 || self.charged(Consumer::Caches) == 0 {
            return;
        }
        let caches: Vec<_> = self.caches.lock().iter().filter_map(Weak::upgrade).collect();
        // Recompute the excess for each cache, so that later caches make up for one that held less than its share.
        for (index, cache) in caches.iter().enumerate() {
            let excess = self.used().saturating_sub(self.threshold(Demand::Cache));
            cache.evict(excess.div_ceil(caches.len() - index));
        }
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Budget({} of {} bytes)", self.used(), self.limit)
    }
}

/// Bytes charged to a [`Budget`], released on drop. Threads may share it.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<Budget>,
    consumer: Consumer,
    bytes: AtomicUsize,
}

impl Charge {
    /// The budget that is charged.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// The bytes charged.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Charges `bytes` more. Fails without a change if that would exceed the demand's threshold.
    pub fn try_grow(&self, demand: Demand, bytes: usize) -> Result<(), Exhausted> {
        self.budget.check(demand, bytes)?;
        self.grow(bytes);
        // Check the threshold again after charging, because another thread may have passed the first check at the same
        // time.
        self.budget.check(demand, 0).inspect_err(|_| self.shrink(bytes))
    }

    /// Charges `bytes` more regardless of the limit, for memory that is allocated already.
    pub fn grow(&self, bytes: usize) {
        self.total().fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Releases `bytes`, or the whole charge if it is smaller.
    pub fn shrink(&self, bytes: usize) {
        let before = self.bytes.update(Relaxed, Relaxed, |own| own.saturating_sub(bytes));
        self.total().fetch_sub(before.min(bytes), Relaxed);
    }

    /// Sets the charge regardless of the limit, for a consumer that measures itself.
    pub fn set(&self, bytes: usize) {
        self.total().fetch_add(bytes, Relaxed);
        self.total().fetch_sub(self.bytes.swap(bytes, Relaxed), Relaxed);
    }

    fn total(&self) -> &AtomicUsize {
        &self.budget.charged[self.consumer as usize]
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total().fetch_sub(self.bytes(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_requests_are_refused_in_priority_order_as_the_budget_fills() {
        let budget = Budget::new(100 * MIB);
        let series = budget.charge(Consumer::Series);
        for (index, demand) in Demand::ALL.iter().enumerate() {
            series.set(budget.threshold(*demand));
            let refused: Vec<_> = Demand::ALL
                .iter()
                .filter(|other| budget.check(**other, 1).is_err())
                .copied()
                .collect();
            assert_eq!(refused, Demand::ALL[..=index]);
        }
        assert_eq!((budget.refusals(Demand::Cache), budget.refusals(Demand::Write)), (7, 1));
    }

    #[test]
    fn a_refusal_names_the_limit_and_charges_nothing() {
        let budget = Budget::new(100 * MIB);
        let read = budget.charge(Consumer::Reads);
        read.try_grow(Demand::LargeRead, 60 * MIB).unwrap();
        assert_eq!(
            read.try_grow(Demand::LargeRead, 17 * MIB).unwrap_err().to_string(),
            "memory limit reached: large reads are refused above 76% of --memory.limit (100 MiB); 60 MiB are in use"
        );
        assert!(read.try_grow(Demand::Write, usize::MAX).is_err());
        assert_eq!(budget.used(), 60 * MIB);
        read.shrink(usize::MAX);
        read.grow(1);
        drop(read);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn memory_in_use_is_the_charged_bytes_plus_uncharged_resident_memory() {
        let budget = Budget::new(1000);
        let read = budget.charge(Consumer::Reads);
        read.grow(300);
        budget.record_resident(100);
        assert_eq!(budget.used(), 300);
        budget.record_resident(500);
        assert_eq!(budget.used(), 500);
        read.grow(50);
        assert_eq!(budget.used(), 550);
        drop(read);
        assert_eq!(budget.used(), 200);
    }

    impl Cache for Charge {
        fn evict(&self, bytes: usize) {
            self.shrink(bytes);
        }
    }

    #[test]
    fn read_may_use_memory_held_by_caches_and_the_caches_then_evict_entries() {
        let budget = Budget::new(1000);
        let caches = [10, 290].map(|bytes| {
            let cache = Arc::new(budget.charge(Consumer::Caches));
            cache.try_grow(Demand::Cache, bytes).unwrap();
            budget.register_cache(Arc::downgrade(&cache) as _);
            cache
        });
        let read = budget.charge(Consumer::Reads);
        read.try_grow(Demand::LargeRead, 500).unwrap();
        assert!(caches[0].try_grow(Demand::Cache, 1).is_err());
        budget.shrink_caches();
        assert_eq!(caches.each_ref().map(|cache| cache.bytes()), [0, 100]);
    }
}
