//! Per-query memory accounting: the limits on samples and on bytes of series and labels, and the peak usage.
//!
//! Everything that grows with the data is charged here before or while it is allocated, so an oversized query fails
//! with a clear error instead of exhausting the process's memory. Queries may also share [`Pool`]s, one per tenant and
//! one global. Charges outlive evaluation: a result stays [`Held`](crate::query::Held) until the response is sent.

use crate::query::{Pool, QueryError, SAMPLE_BYTES};
use model::{
    memory,
    quota::{self, Lease},
    select::{Account, SelectError},
};
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicUsize, Ordering},
};

/// Bytes of working memory reserved per evaluation step. That is enough for one column value on each of a few threads,
/// or for one step of an empty accumulator.
const STEP_BYTES: usize = 32;

/// Cap on a single charge: more memory than any process has, yet small enough that sums cannot overflow.
const WORKING_BYTES_MAX: usize = usize::MAX >> 20;

/// Bytes of label text that are included in the fixed memory charge for each selected series and each column.
const SHORT_LABELS_BYTES: usize = 256;

/// Returns how many bytes of a label set with `text_len` bytes must be charged in addition to the fixed charge per
/// series.
#[inline]
pub(crate) fn label_bytes(text_len: usize) -> usize {
    text_len.saturating_sub(SHORT_LABELS_BYTES)
}

/// The memory limits and usage of a query, shared by all its operators.
#[derive(Debug)]
pub(crate) struct Budget {
    samples: memory::Pool,
    samples_peak: AtomicUsize,
    bytes: memory::Pool,
    /// Limits shared with other queries.
    pools: Vec<Arc<Pool>>,
    /// The memory lease of the read request that runs this query.
    lease: Option<Arc<Lease>>,
    /// Number of steps of the longest grid evaluated so far. `lease` has been charged `STEP_BYTES` for each of them.
    steps: AtomicUsize,
    /// The original error, if a shared pool rejected memory that a source asked for. It is saved here because sources
    /// pass on only the error's message.
    pool_error: OnceLock<QueryError>,
}

impl Budget {
    pub(crate) fn new(samples_max: usize, bytes_max: usize, pools: Vec<Arc<Pool>>) -> Arc<Self> {
        Arc::new(Self {
            samples: memory::Pool::new(samples_max),
            samples_peak: AtomicUsize::new(0),
            bytes: memory::Pool::new(bytes_max),
            pools,
            lease: quota::current(),
            steps: AtomicUsize::new(0),
            pool_error: OnceLock::new(),
        })
    }

    /// Charges `samples` until the returned charge is dropped.
    pub(crate) fn charge_samples(self: &Arc<Self>, samples: usize) -> Result<Charge, QueryError> {
        let mut charge = self.empty_charge();
        charge.grow(samples)?;
        Ok(charge)
    }

    /// Charges `bytes` of working memory; see [`Charge::grow_working`].
    pub(crate) fn charge_working(self: &Arc<Self>, bytes: usize) -> Result<Charge, QueryError> {
        let mut charge = self.empty_charge();
        charge.grow_working(bytes)?;
        Ok(charge)
    }

    /// Returns an empty charge on this budget.
    pub(crate) fn empty_charge(self: &Arc<Self>) -> Charge {
        Charge {
            budget: Some(self.clone()),
            samples: 0,
            bytes: 0,
            working: 0,
        }
    }

    /// Fails if holding `samples` more would exceed the sample limit. Updates the recorded peak but charges nothing.
    #[inline]
    pub(crate) fn check(&self, samples: usize) -> Result<(), QueryError> {
        let would_hold = self.samples.used().saturating_add(samples);
        if would_hold > self.samples_peak.load(Ordering::Relaxed) {
            self.samples_peak.fetch_max(would_hold, Ordering::Relaxed);
        }
        if would_hold > self.samples.max() {
            Err(QueryError::TooManySamples)
        } else {
            Ok(())
        }
    }

    fn charge_bytes(&self, bytes: usize) -> Result<(), QueryError> {
        let held = self.bytes.add(bytes);
        self.pools.iter().for_each(|pool| _ = pool.bytes.add(bytes));
        let leased = self.lease(bytes);
        if held > self.bytes.max() {
            return Err(QueryError::TooManyBytes(self.bytes.max()));
        }
        self.pools.iter().try_for_each(|pool| pool.check())?;
        leased
    }

    #[inline]
    fn lease(&self, bytes: usize) -> Result<(), QueryError> {
        Ok(self.lease.as_ref().map_or(Ok(()), |lease| lease.add(bytes))?)
    }

    #[inline]
    fn release_shared(&self, bytes: usize) {
        self.pools.iter().for_each(|pool| pool.bytes.release(bytes));
        self.lease.iter().for_each(|lease| lease.release(bytes));
    }

    /// Returns the tightest limit on the query's bytes.
    pub(crate) fn bytes_max(&self) -> usize {
        let shared = self.pools.iter().map(|pool| pool.bytes.max());
        (shared.chain(self.lease.iter().map(|lease| lease.bytes_max()))).fold(self.bytes.max(), usize::min)
    }

    /// Fails if a grid of `steps` exceeds the sample limit or its working memory is unavailable.
    pub(crate) fn reserve_steps(&self, steps: usize) -> Result<(), QueryError> {
        if steps > self.max() {
            return Err(QueryError::TooManySamples);
        }
        let steps = steps.min(u32::MAX as usize);
        self.lease(steps.saturating_sub(self.steps.fetch_max(steps, Ordering::Relaxed)) * STEP_BYTES)
    }

    /// If a source failed because a shared memory pool was exhausted, returns that pool's error. Otherwise returns
    /// `error`.
    pub(crate) fn underlying_error(&self, error: QueryError) -> QueryError {
        self.pool_error.get().cloned().unwrap_or(error)
    }

    /// Returns the peak number of samples held at once.
    pub(crate) fn peak(&self) -> usize {
        self.samples_peak.load(Ordering::Relaxed)
    }

    /// Returns the sample limit.
    pub(crate) fn max(&self) -> usize {
        self.samples.max()
    }
}

/// Memory that sources hold for a query counts against the query's limits.
impl Account for Budget {
    fn hold(&self, bytes: usize) -> Result<(), SelectError> {
        self.charge_bytes(bytes).map_err(|error| {
            let refused = SelectError::limit(error.clone());
            if matches!(error, QueryError::PoolExhausted(_)) {
                // `set` fails only if an equivalent pool error is already saved.
                let _ = self.pool_error.set(error);
            }
            refused
        })
    }

    fn release(&self, bytes: usize) {
        self.bytes.release(bytes);
        self.release_shared(bytes);
    }
}

impl Drop for Budget {
    /// Releases the bytes that failed sources left charged, and the per-step working memory, because the pools and the
    /// lease outlive the query.
    fn drop(&mut self) {
        self.release_shared(self.bytes.used());
        let working = self.steps.load(Ordering::Relaxed) * STEP_BYTES;
        self.lease.iter().for_each(|lease| lease.release(working));
    }
}

/// A reservation of samples and bytes in a budget, released on drop.
#[derive(Debug, Default)]
pub(crate) struct Charge {
    budget: Option<Arc<Budget>>,
    samples: usize,
    bytes: usize,
    /// Bytes of working memory. They count only against the request's memory lease, not against the query's limits or
    /// the shared pools.
    working: usize,
}

impl Charge {
    /// Charges `samples` more.
    pub(crate) fn grow(&mut self, samples: usize) -> Result<(), QueryError> {
        let Some(budget) = &self.budget else { return Ok(()) };
        let held = budget.samples.add(samples);
        self.samples += samples;
        for pool in &budget.pools {
            pool.bytes.add(samples * SAMPLE_BYTES);
        }
        let leased = budget.lease(samples * SAMPLE_BYTES);
        budget.samples_peak.fetch_max(held, Ordering::Relaxed);
        if held > budget.samples.max() {
            return Err(QueryError::TooManySamples);
        }
        budget.pools.iter().try_for_each(|pool| pool.check())?;
        leased
    }

    /// Charges `bytes` more for series and labels.
    pub(crate) fn grow_bytes(&mut self, bytes: usize) -> Result<(), QueryError> {
        let Some(budget) = &self.budget else { return Ok(()) };
        self.bytes += bytes;
        budget.charge_bytes(bytes)
    }

    /// Charges `bytes` more of an operator's working memory. These count against the memory quota, but not the sample
    /// limit.
    pub(crate) fn grow_working(&mut self, bytes: usize) -> Result<(), QueryError> {
        let Some(budget) = &self.budget else { return Ok(()) };
        let bytes = bytes.min(WORKING_BYTES_MAX);
        self.working += bytes;
        budget.lease(bytes)
    }

    /// Charges the memory of a new label set with `text_len` bytes of text, or of a key derived from one.
    #[inline]
    pub(crate) fn grow_labels(&mut self, text_len: usize) -> Result<(), QueryError> {
        match label_bytes(text_len) {
            0 => Ok(()),
            bytes => self.grow_working(bytes),
        }
    }

    /// Moves up to `bytes` that [`Self::grow_bytes`] has charged into a charge of their own.
    pub(crate) fn split_bytes(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self {
            budget: self.budget.clone(),
            samples: 0,
            bytes,
            working: 0,
        }
    }

    /// Moves everything that `other` has reserved into this charge.
    pub(crate) fn join(&mut self, mut other: Charge) {
        if self.budget.is_none() {
            *self = other;
            return;
        }
        self.samples += std::mem::take(&mut other.samples);
        self.bytes += std::mem::take(&mut other.bytes);
        self.working += std::mem::take(&mut other.working);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Some(budget) = &self.budget else { return };
        budget.samples.release(self.samples);
        budget.bytes.release(self.bytes);
        budget.release_shared(self.samples * SAMPLE_BYTES + self.bytes);
        if let Some(lease) = budget.lease.as_ref().filter(|_| self.working > 0) {
            lease.release(self.working);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_charge_releases_its_samples() {
        let budget = Budget::new(10, 100, Vec::new());
        let first = budget.charge_samples(6).unwrap();
        assert_eq!(budget.charge_samples(5).unwrap_err(), QueryError::TooManySamples);
        assert_eq!(budget.check(5).unwrap_err(), QueryError::TooManySamples);
        let mut joined = budget.empty_charge();
        joined.join(first);
        assert_eq!(budget.charge_samples(5).unwrap_err(), QueryError::TooManySamples);
        drop((joined, budget.charge_samples(4).unwrap()));
        assert!(budget.check(10).is_ok());
        assert_eq!(budget.peak(), 11);
    }

    #[test]
    fn byte_limit_is_enforced_separately_from_the_sample_limit() {
        let budget = Budget::new(10, 100, Vec::new());
        let mut charge = budget.empty_charge();
        charge.grow_bytes(100).unwrap();
        assert_eq!(charge.grow_bytes(1).unwrap_err(), QueryError::TooManyBytes(100));
        drop(charge);
        assert!(budget.empty_charge().grow_bytes(100).is_ok());
    }

    #[test]
    fn bytes_held_by_sources_count_against_the_limit() {
        let budget = Budget::new(10, 100, Vec::new());
        let mut charge = budget.empty_charge();
        charge.grow_bytes(60).unwrap();
        budget.hold(40).unwrap();
        assert!(matches!(budget.hold(1), Err(SelectError::Limit(text)) if text.text.contains("100")));
        budget.release(41);
        assert_eq!(charge.grow_bytes(41).unwrap_err(), QueryError::TooManyBytes(100));
    }

    #[test]
    fn queries_that_share_a_pool_fail_when_their_combined_samples_exceed_it() {
        let pool = Pool::new("tenant a", 10);
        let budgets = [0, 1].map(|_| Budget::new(8, 100, vec![pool.clone()]));
        let first = budgets[0].charge_samples(8).unwrap();
        let error = budgets[1].charge_samples(3).unwrap_err();
        assert!(
            matches!(&error, QueryError::PoolExhausted(text) if text.text.contains("tenant a together would hold more than 10 samples")),
            "{error}"
        );
        drop(first);
        assert!(budgets[1].charge_samples(8).is_ok());
        assert_eq!(pool.samples(), 0);
    }

    #[test]
    fn bytes_count_against_shared_pools() {
        let pool = Pool::new("tenant a", 10);
        let [one, other] = [0, 1].map(|_| Budget::new(8, 1000, vec![pool.clone()]));
        let mut charge = one.empty_charge();
        charge.grow_bytes(100).unwrap();
        assert_eq!(pool.samples(), 7);
        let pool_error = other.empty_charge().grow_bytes(61).unwrap_err();
        assert!(matches!(pool_error, QueryError::PoolExhausted(_)), "{pool_error}");
        assert!(matches!(other.hold(61), Err(SelectError::Limit(text)) if text.text == pool_error.to_string()));
        assert_eq!(other.underlying_error(QueryError::TooManySamples), pool_error);
        // The 61 bytes of the rejected `hold` were never released. Dropping the budget `other` must release them.
        drop((charge, other));
        assert_eq!(pool.samples(), 0);
    }
}
