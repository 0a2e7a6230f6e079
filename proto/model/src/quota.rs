//! Divides a consumer's share of the memory budget among tenants and their requests.
//!
//! Each read has a [`Lease`] on the [`Quota`] of its process, and runs inside [`Lease::scope`]. Code at any depth
//! charges that lease with [`hold`] or a [`Hold`] before it allocates. Outside a scope, nothing is charged or refused.

use crate::{
    env::Spawn,
    error::{ErrorKind, Fault},
    memory::{Budget, Charge, Consumer, Demand},
    tenant::Tenant,
};
use futures::FutureExt as _;
use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};
use tracing_mutex::parkinglot::Mutex;

/// Bytes that a lease reserves beyond its current usage, so that most charges need not lock the quota.
const SLACK_BYTES: usize = 4 << 10;

/// Upper limit on a single charge or release in bytes. Larger amounts are capped, so that sums cannot overflow.
const AMOUNT_MAX: usize = usize::MAX >> 16;

tokio::task_local! {
    static CURRENT: Arc<Lease>;
    /// Tells work on a blocking thread whether the caller of [`offload`] is still waiting. The weak reference loses its
    /// target when the caller stops waiting.
    static WAITER: Weak<()>;
}

/// Limits the total memory that the requests of one consumer hold through their leases. A lease is small if it holds at
/// most `Budget::small_bytes`.
///
/// Large leases share `bytes_max`. One tenant's large leases may take three quarters of it, or all of it if there is
/// only one. Small leases may exceed `bytes_max` by an eighth, and are also limited to three quarters per tenant. A
/// further eighth is reserved for tenants that hold little, whatever the size of their leases.
#[derive(Debug)]
pub struct Quota {
    budget: Arc<Budget>,
    consumer: Consumer,
    bytes_max: usize,
    reserved: Mutex<Reserved>,
}

#[derive(Debug, Default)]
struct Reserved {
    total: usize,
    by_tenant: BTreeMap<Tenant, OfTenant>,
}

#[derive(Debug, Default, Clone, Copy)]
struct OfTenant {
    total: usize,
    /// The part of `total` that is held by the tenant's leases that count as small.
    small: usize,
}

/// The error when a lease cannot get the memory that it needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(Fault);

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        refusal.0
    }
}

impl Refusal {
    /// Whether a retry may succeed after other requests have released their memory.
    pub fn is_temporary(&self) -> bool {
        self.0.kind.is_overload()
    }
}

impl Quota {
    /// Creates a quota of the consumer's [share](Budget::share) of the budget, or `bytes_min` if that is larger.
    pub fn new(budget: &Arc<Budget>, consumer: Consumer, bytes_min: usize) -> Arc<Self> {
        Arc::new(Self {
            budget: budget.clone(),
            consumer,
            bytes_max: budget.share(consumer).max(bytes_min),
            reserved: Mutex::default(),
        })
    }

    /// Creates a lease, initially of zero bytes, for one request of `tenant`.
    pub fn lease(self: &Arc<Self>, tenant: &Tenant) -> Arc<Lease> {
        Arc::new(Lease {
            quota: self.clone(),
            tenant: tenant.clone(),
            used: AtomicUsize::new(0),
            is_for_rule: AtomicBool::new(false),
            reserved: self.budget.charge(self.consumer),
        })
    }
}

/// The memory that one request has reserved from a quota. All of it is returned when the lease is dropped.
#[derive(Debug)]
pub struct Lease {
    quota: Arc<Quota>,
    tenant: Tenant,
    used: AtomicUsize,
    is_for_rule: AtomicBool,
    /// The bytes reserved from the quota and charged to the budget. Changed only while the quota's lock is held.
    reserved: Charge,
}

impl Lease {
    /// Runs `work` with this as the [`current`] lease.
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Returns the tenant that holds the lease.
    pub fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Marks the request as the query of a rule; see [`is_for_rule`].
    pub fn mark_for_rule(&self) {
        self.is_for_rule.store(true, Relaxed);
    }

    /// Returns the maximum bytes that one lease can hold.
    pub fn bytes_max(&self) -> usize {
        self.quota.bytes_max
    }

    /// Charges `bytes`, or fails without a change.
    pub fn hold(&self, bytes: usize) -> Result<(), Refusal> {
        self.add(bytes).inspect_err(|_| self.release(bytes))
    }

    /// Like [`Self::hold`], but the bytes stay charged even if the call fails, so the caller must release them in
    /// either case.
    #[inline]
    pub fn add(&self, bytes: usize) -> Result<(), Refusal> {
        let bytes = bytes.min(AMOUNT_MAX);
        match self.used.fetch_add(bytes, Relaxed) + bytes <= self.reserved.bytes() {
            true => Ok(()),
            false => self.reserve(),
        }
    }

    /// Releases bytes that were charged.
    #[inline]
    pub fn release(&self, bytes: usize) {
        let bytes = bytes.min(AMOUNT_MAX);
        let used = self.used.fetch_sub(bytes, Relaxed) - bytes;
        if self.reserved.bytes() > used + used / 4 + 4 * SLACK_BYTES {
            self.trim();
        }
    }

    #[cold]
    fn trim(&self) {
        let mut all = self.quota.reserved.lock();
        let wanted = with_slack(self.used.load(Relaxed));
        self.set_reserved(&mut all, wanted.min(self.reserved.bytes()));
    }

    #[cold]
    fn reserve(&self) -> Result<(), Refusal> {
        let Quota { budget, bytes_max, .. } = &*self.quota;
        let mut all = self.quota.reserved.lock();
        let (used, own) = (self.used.load(Relaxed), self.reserved.bytes());
        if used <= own {
            return Ok(());
        }
        let of_tenant = all.by_tenant.get(&self.tenant).copied().unwrap_or_default();
        let (others, small_others) = (of_tenant.total - own, of_tenant.small - self.if_small(own));
        let (extra, small, most) = (bytes_max / 8, budget.small_bytes(), bytes_max / 4 * 3);
        // A tenant that holds little memory has its reads treated as small, and `little` is how much this lease may
        // hold for that to apply. It is based on the smaller of the quota and the consumer's default share, because an
        // explicit quota may be far larger and large reads must still be refused before small ones.
        let little = extra.min(budget.share(self.quota.consumer) / 8).saturating_sub(others);
        let demand = match used <= little {
            true => Demand::SmallRead,
            false => budget.read_demand(used),
        };
        let (total_max, tenant_room) = match used <= small {
            _ if others + used <= extra => (bytes_max.saturating_add(2 * extra), extra - others),
            true => (
                bytes_max.saturating_add(extra),
                most.max(small).saturating_sub(small_others),
            ),
            false if others <= small => (*bytes_max, usize::MAX),
            false => (*bytes_max, most.saturating_sub(others)),
        };
        let total_room = total_max.saturating_sub(all.total - own);
        if used > total_room.min(tenant_room) {
            budget.count_refusal(demand);
            let (kind, mib) = (self.quota.consumer.id(), bytes_max >> 20);
            let share = format!("the {mib} MiB of --memory.limit that {kind} may use");
            let reason = if used > *bytes_max {
                format!("this alone needs more than {share}; select less data")
            } else if used > tenant_room {
                format!(
                    "tenant {} would hold more than three quarters of {share}; try again later",
                    self.tenant
                )
            } else {
                format!("{share} are taken; try again later")
            };
            let kind = match used <= *bytes_max {
                true => ErrorKind::MemoryShortage,
                false => ErrorKind::MemoryLimit,
            };
            return Err(Refusal(kind.because(reason).context("memory limit reached")));
        }
        let checked = budget.check(demand, used - own);
        checked
            .map_err(|exhausted| Refusal(ErrorKind::MemoryShortage.because(format!("{exhausted}; try again later"))))?;
        // While the lease counts as small, reserve no more than the limit for small leases. Growing past that limit
        // then needs a new reservation, which runs the stricter checks for large leases.
        let class_max = if used <= small { small } else { usize::MAX };
        let wanted = with_slack(used).min(class_max).min(total_room).min(tenant_room);
        self.set_reserved(&mut all, wanted);
        Ok(())
    }

    fn if_small(&self, bytes: usize) -> usize {
        if bytes <= self.quota.budget.small_bytes() {
            bytes
        } else {
            0
        }
    }

    fn set_reserved(&self, all: &mut Reserved, bytes: usize) {
        let before = self.reserved.bytes();
        match bytes.checked_sub(before) {
            Some(more) => self.reserved.grow(more),
            None => self.reserved.shrink(before - bytes),
        }
        all.total = all.total - before + bytes;
        let of_tenant = all.by_tenant.entry(self.tenant.clone()).or_default();
        of_tenant.total = of_tenant.total - before + bytes;
        of_tenant.small = of_tenant.small - self.if_small(before) + self.if_small(bytes);
        if of_tenant.total == 0 {
            all.by_tenant.remove(&self.tenant);
        }
    }
}

fn with_slack(bytes: usize) -> usize {
    bytes + bytes / 16 + SLACK_BYTES
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.reserved.bytes() > 0 {
            self.set_reserved(&mut self.quota.reserved.lock(), 0);
        }
    }
}

/// Returns the lease of the enclosing [scope](Lease::scope), or `None` outside any scope.
pub fn current() -> Option<Arc<Lease>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Charges `bytes` to the current request's memory lease until that lease is dropped. Does nothing if there is no
/// current lease.
pub fn hold(bytes: usize) -> Result<(), Refusal> {
    CURRENT.try_with(|lease| lease.hold(bytes)).unwrap_or(Ok(()))
}

/// Wraps `work` so that it keeps the current lease and [bucket counters](crate::trace) on another task.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let work = crate::trace::inherit(work);
    match current() {
        Some(lease) => futures::future::Either::Left(lease.scope(work)),
        None => futures::future::Either::Right(work),
    }
}

/// Returns whether the current request reads for a rule. Such reads have their own slots in every process.
pub fn is_for_rule() -> bool {
    (CURRENT.try_with(|lease| lease.is_for_rule.load(Relaxed))).unwrap_or(false)
}

/// Wraps `work` so that it keeps the current lease on another thread.
pub fn inherit_blocking<T>(work: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
    let lease = current();
    move || match lease {
        Some(lease) => CURRENT.sync_scope(lease, work),
        None => work(),
    }
}

/// Runs `work` on a blocking thread, with the current lease. Returns `None` if `work` panicked. If the caller stops
/// waiting, further regex compilations in `work` fail, so that it ends early.
pub async fn offload<T: Send + 'static>(
    spawn: &dyn Spawn,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let waiter = Arc::new(());
    let watched = Arc::downgrade(&waiter);
    let work = inherit_blocking(move || WAITER.sync_scope(watched, work));
    // Catch the panic here. In a service it would stop the process, which one tenant's input must not be able to do.
    let output = AssertUnwindSafe(spawn.run_blocking(name, work)).catch_unwind().await;
    drop(waiter);
    output.ok().flatten()
}

/// Whether the calling code runs inside an [`offload`] whose caller has stopped waiting for the result.
pub(crate) fn is_abandoned() -> bool {
    WAITER.try_with(|waiter| waiter.strong_count() == 0).unwrap_or(false)
}

/// Bytes charged to a lease, released on drop. It does not keep the lease alive.
#[derive(Debug, Default)]
pub struct Hold {
    lease: Weak<Lease>,
    bytes: usize,
}

impl Hold {
    /// Creates a hold of zero bytes on the current request's memory lease.
    pub fn current() -> Self {
        let lease = CURRENT.try_with(Arc::downgrade).unwrap_or_default();
        Self { lease, bytes: 0 }
    }

    /// Charges `bytes` to the current request's memory lease until the returned value is dropped.
    pub fn of(bytes: usize) -> Result<Self, Refusal> {
        let mut hold = Self::current();
        hold.set(bytes).map(|()| hold)
    }

    /// Creates an empty hold on `lease`.
    pub fn on(lease: &Arc<Lease>) -> Self {
        let lease = Arc::downgrade(lease);
        Self { lease, bytes: 0 }
    }

    /// The bytes held.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows or shrinks the hold to `bytes`. On failure, the hold is unchanged.
    pub fn set(&mut self, bytes: usize) -> Result<(), Refusal> {
        let bytes = bytes.min(AMOUNT_MAX);
        if bytes > self.bytes {
            let lease = self.lease.upgrade();
            lease.map_or(Ok(()), |lease| lease.hold(bytes - self.bytes))?;
            self.bytes = bytes;
        }
        self.shrink(self.bytes - bytes);
        Ok(())
    }

    /// Adds `bytes` to the hold. On failure, the hold is unchanged.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.set(self.bytes.saturating_add(bytes))
    }

    /// Consumes the hold without releasing its bytes, which stay charged until the lease is dropped.
    pub fn keep(mut self) {
        self.bytes = 0;
    }

    /// Releases `bytes`, or the whole hold if it is smaller.
    pub fn shrink(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        if bytes > 0
            && let Some(lease) = self.lease.upgrade()
        {
            lease.release(bytes);
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;

    const MIB: usize = 1 << 20;

    /// Returns a budget with 64 MiB for reads, where reads up to 2 MiB count as small, and a function that creates
    /// leases.
    fn reads() -> (Arc<Budget>, impl Fn(&str) -> Arc<Lease>) {
        let budget = Budget::new(256 * MIB + 100);
        let quota = Quota::new(&budget, Consumer::Reads, 0);
        (budget, move |name: &str| quota.lease(&Tenant::new(name).unwrap()))
    }

    #[test]
    fn tenant_with_little_usage_gets_memory_when_others_exhaust_the_quota() {
        let (budget, lease) = reads();
        let mut noisy = vec![lease("a")];
        noisy[0].hold(63 * MIB).unwrap();
        for tenant in ["a", "b"] {
            let small = std::iter::repeat_with(|| lease(tenant));
            noisy.extend(small.take(5).take_while(|lease| lease.hold(MIB).is_ok()));
        }
        noisy.extend(std::iter::repeat_with(|| lease("a")).take_while(|lease| lease.hold(MIB).is_ok()));
        lease("quiet").hold(2 * MIB).unwrap();
        lease("quiet").hold(5 * MIB).unwrap();
        assert_eq!(
            lease("quiet").hold(9 * MIB).unwrap_err().to_string(),
            "memory limit reached: the 64 MiB of --memory.limit that reads may use are taken; try again later"
        );
        assert_eq!(budget.refusals(Demand::LargeRead), 1);
        drop(noisy);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn concurrent_large_reads_of_one_tenant_may_use_three_quarters_of_the_quota() {
        let (_, lease) = reads();
        let first = lease("a");
        first.hold(40 * MIB).unwrap();
        let refusal = lease("a").hold(10 * MIB).unwrap_err();
        assert!(refusal.is_temporary() && refusal.to_string().contains("tenant a"));
        lease("b").hold(16 * MIB).unwrap();
        assert!(!first.hold(usize::MAX).unwrap_err().is_temporary());
        first.release(40 * MIB);
        lease("a").hold(63 * MIB).unwrap();
    }

    #[test]
    fn small_reads_of_one_tenant_may_use_three_quarters_of_the_quota() {
        let (_, lease) = reads();
        let small = std::iter::repeat_with(|| lease("a"));
        let noisy: Vec<_> = small.take_while(|lease| lease.hold(2 * MIB).is_ok()).collect();
        assert_eq!(noisy.len(), 24);
        let refusal = lease("a").hold(MIB).unwrap_err();
        assert!(refusal.is_temporary() && refusal.to_string().contains("tenant a"));
        lease("b").hold(16 * MIB).unwrap();
    }

    #[test]
    fn large_reads_are_refused_first_when_other_consumers_fill_the_budget() {
        let (budget, lease) = reads();
        let series = budget.charge(Consumer::Series);
        series.grow(200 * MIB);
        assert!(lease("a").hold(9 * MIB).unwrap_err().is_temporary());
        let first = lease("a");
        first.hold(7 * MIB).unwrap();
        assert!(lease("a").hold(3 * MIB).unwrap_err().is_temporary());
        lease("a").hold(MIB).unwrap();
    }

    #[test]
    fn charges_go_to_the_current_lease_and_are_released_when_it_ends() {
        let (budget, lease) = reads();
        hold(usize::MAX).unwrap();
        let outliving = block_on(lease("a").scope(async {
            assert!(inherit_blocking(|| hold(65 * MIB))().is_err());
            drop(Hold::of(60 * MIB).unwrap());
            hold(30 * MIB).unwrap();
            assert!((30 * MIB..33 * MIB).contains(&budget.used()));
            Hold::of(MIB).unwrap()
        }));
        assert_eq!(budget.used(), 0);
        drop(outliving);
    }
}
