//! What a query may hold at once: samples, and bytes of series and labels. And what it held.
//!
//! Everything that grows with the data is charged here before or while it is made, so that a query that asks for too much ends with
//! a clear error instead of taking the memory of the process. Queries may share [`Pool`]s besides: one of a tenant, one of all. What is
//! charged outlives the evaluation: an answer is [`Held`](crate::query::Held) until it is sent.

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

/// Working memory for each step of a grid: a column on each of a few threads, or an empty accumulator.
const STEP_BYTES: usize = 32;

/// More than any process has, and too little for sums to overflow.
const WORKING_BYTES_MAX: usize = usize::MAX >> 20;

/// Label text up to this length is covered by what each selected series and each column is charged.
const SHORT_LABELS_BYTES: usize = 256;

/// What a label set of `text_len` bytes must be charged.
#[inline]
pub(crate) fn label_bytes(text_len: usize) -> usize {
    text_len.saturating_sub(SHORT_LABELS_BYTES)
}

/// The bounds of a query, shared by all its operators.
#[derive(Debug)]
pub(crate) struct Budget {
    samples: memory::Pool,
    samples_peak: AtomicUsize,
    bytes: memory::Pool,
    /// Bounds that other queries share.
    pools: Vec<Arc<Pool>>,
    /// The read that the query is part of.
    lease: Option<Arc<Lease>>,
    /// The longest grid so far. The lease is charged for its working memory.
    steps: AtomicUsize,
    /// Why a source was refused to hold more. It can only pass a text on.
    refused: OnceLock<QueryError>,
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
            refused: OnceLock::new(),
        })
    }

    /// Holds `samples` more, until the charge is dropped.
    pub(crate) fn take(self: &Arc<Self>, samples: usize) -> Result<Charge, QueryError> {
        let mut charge = self.nothing();
        charge.grow(samples)?;
        Ok(charge)
    }

    /// See [`Charge::grow_working`].
    pub(crate) fn working(self: &Arc<Self>, bytes: usize) -> Result<Charge, QueryError> {
        let mut charge = self.nothing();
        charge.grow_working(bytes)?;
        Ok(charge)
    }

    /// A charge that can grow.
    pub(crate) fn nothing(self: &Arc<Self>) -> Charge {
        Charge {
            budget: Some(self.clone()),
            samples: 0,
            bytes: 0,
            working: 0,
        }
    }

    /// Fails when `samples` more, held for a moment, would be too many.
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

    fn hold_bytes(&self, bytes: usize) -> Result<(), QueryError> {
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

    /// Fails if a grid of `steps` cannot have a result, or there is no memory to work on it.
    pub(crate) fn reserve_steps(&self, steps: usize) -> Result<(), QueryError> {
        if steps > self.max() {
            return Err(QueryError::TooManySamples);
        }
        let steps = steps.min(u32::MAX as usize);
        self.lease(steps.saturating_sub(self.steps.fetch_max(steps, Ordering::Relaxed)) * STEP_BYTES)
    }

    /// The error of a source, or what was behind it.
    pub(crate) fn reason(&self, error: QueryError) -> QueryError {
        self.refused.get().cloned().unwrap_or(error)
    }

    /// Most samples held at once.
    pub(crate) fn peak(&self) -> usize {
        self.samples_peak.load(Ordering::Relaxed)
    }

    /// Most samples that may be held.
    pub(crate) fn max(&self) -> usize {
        self.samples.max()
    }
}

/// What sources hold for a query counts like what it holds itself.
impl Account for Budget {
    fn hold(&self, bytes: usize) -> Result<(), SelectError> {
        self.hold_bytes(bytes).map_err(|error| {
            let text = error.to_string();
            if matches!(error, QueryError::PoolExhausted(_)) {
                // Whoever set it first has said the same.
                let _ = self.refused.set(error);
            }
            SelectError::Limit(text)
        })
    }

    fn release(&self, bytes: usize) {
        self.bytes.release(bytes);
        self.release_shared(bytes);
    }
}

impl Drop for Budget {
    /// Sources that fail may not have released what they held, and pools live on.
    fn drop(&mut self) {
        self.release_shared(self.bytes.used());
        let working = self.steps.load(Ordering::Relaxed) * STEP_BYTES;
        self.lease.iter().for_each(|lease| lease.release(working));
    }
}

/// What is held; given back when dropped.
#[derive(Debug, Default)]
pub(crate) struct Charge {
    budget: Option<Arc<Budget>>,
    samples: usize,
    bytes: usize,
    /// Charged to the lease only.
    working: usize,
}

impl Charge {
    /// Holds `samples` more.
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

    /// Holds `bytes` of series and labels more.
    pub(crate) fn grow_bytes(&mut self, bytes: usize) -> Result<(), QueryError> {
        let Some(budget) = &self.budget else { return Ok(()) };
        self.bytes += bytes;
        budget.hold_bytes(bytes)
    }

    /// Holds `bytes` more of an operator's working memory. It counts against the memory quota, and not as samples.
    pub(crate) fn grow_working(&mut self, bytes: usize) -> Result<(), QueryError> {
        let Some(budget) = &self.budget else { return Ok(()) };
        let bytes = bytes.min(WORKING_BYTES_MAX);
        self.working += bytes;
        budget.lease(bytes)
    }

    /// Holds a new label set, or a key made of one, of `text_len` bytes.
    #[inline]
    pub(crate) fn grow_labels(&mut self, text_len: usize) -> Result<(), QueryError> {
        match label_bytes(text_len) {
            0 => Ok(()),
            bytes => self.grow_working(bytes),
        }
    }

    /// Holds what `other` holds as well.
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
    fn what_is_dropped_can_be_held_again() {
        let budget = Budget::new(10, 100, Vec::new());
        let first = budget.take(6).unwrap();
        assert_eq!(budget.take(5).unwrap_err(), QueryError::TooManySamples);
        assert_eq!(budget.check(5).unwrap_err(), QueryError::TooManySamples);
        let mut joined = budget.nothing();
        joined.join(first);
        assert_eq!(budget.take(5).unwrap_err(), QueryError::TooManySamples);
        drop((joined, budget.take(4).unwrap()));
        assert!(budget.check(10).is_ok());
        assert_eq!(budget.peak(), 11);
    }

    #[test]
    fn bytes_have_a_bound_of_their_own() {
        let budget = Budget::new(10, 100, Vec::new());
        let mut charge = budget.nothing();
        charge.grow_bytes(100).unwrap();
        assert_eq!(charge.grow_bytes(1).unwrap_err(), QueryError::TooManyBytes(100));
        drop(charge);
        assert!(budget.nothing().grow_bytes(100).is_ok());
    }

    #[test]
    fn what_sources_hold_counts_as_well() {
        let budget = Budget::new(10, 100, Vec::new());
        let mut charge = budget.nothing();
        charge.grow_bytes(60).unwrap();
        budget.hold(40).unwrap();
        assert!(matches!(budget.hold(1), Err(SelectError::Limit(text)) if text.contains("100")));
        budget.release(41);
        assert_eq!(charge.grow_bytes(41).unwrap_err(), QueryError::TooManyBytes(100));
    }

    #[test]
    fn queries_share_a_pool() {
        let pool = Pool::new("tenant a", 10);
        let budgets = [0, 1].map(|_| Budget::new(8, 100, vec![pool.clone()]));
        let first = budgets[0].take(8).unwrap();
        let error = budgets[1].take(3).unwrap_err();
        assert!(
            matches!(&error, QueryError::PoolExhausted(text) if text.contains("tenant a together would hold more than 10 samples")),
            "{error}"
        );
        drop(first);
        assert!(budgets[1].take(8).is_ok());
        assert_eq!(pool.samples(), 0);
    }

    #[test]
    fn bytes_count_in_pools_as_well() {
        let pool = Pool::new("tenant a", 10);
        let [one, other] = [0, 1].map(|_| Budget::new(8, 1000, vec![pool.clone()]));
        let mut charge = one.nothing();
        charge.grow_bytes(100).unwrap();
        assert_eq!(pool.samples(), 7);
        let refused = other.nothing().grow_bytes(61).unwrap_err();
        assert!(matches!(refused, QueryError::PoolExhausted(_)), "{refused}");
        assert!(matches!(other.hold(61), Err(SelectError::Limit(text)) if text == refused.to_string()));
        assert_eq!(other.reason(QueryError::TooManySamples), refused);
        // The source of the other query has not released what it was refused.
        drop((charge, other));
        assert_eq!(pool.samples(), 0);
    }
}
