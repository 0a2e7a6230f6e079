//! Sample statistics of a query: queryable samples (counted per window) and samples read, in total and optionally per
//! step.
//!
//! Subqueries and step-invariant expressions run on their own grid, whose steps differ from the query's, so they use
//! separate counters ([`Counts::for_inner_grid`]).

use std::{
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

/// Per-step counters are omitted for a grid with more steps than this.
const STEPS_MAX: usize = 100_000;

/// Counters of the samples that selectors processed.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Samples in the windows of all steps. A sample in several windows counts once for each.
    queryable: AtomicU64,
    /// Samples read from storage. A sample in several windows of one selector counts once.
    read: AtomicU64,
    /// `[queryable, read]` per step; empty unless per-step statistics were requested.
    steps: Box<[[AtomicU64; 2]]>,
}

impl Counts {
    /// Creates zeroed counters, with per-step counters for `steps` steps unless those are too many.
    pub(crate) fn new(steps: usize) -> Self {
        let steps = if steps <= STEPS_MAX { steps } else { 0 };
        Self {
            steps: std::iter::repeat_with(Default::default).take(steps).collect(),
            ..Self::default()
        }
    }

    /// Creates zeroed counters for an inner grid of `steps` steps, with per-step counters only if `self` has them.
    pub(crate) fn for_inner_grid(&self, steps: usize) -> Self {
        Self::new(if self.by_step() { steps } else { 0 })
    }

    /// Returns whether per-step counters are kept.
    pub(crate) fn by_step(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Adds to the totals.
    pub(crate) fn add(&self, queryable: u64, read: u64) {
        self.queryable.fetch_add(queryable, Ordering::Relaxed);
        self.read.fetch_add(read, Ordering::Relaxed);
    }

    /// Adds to the counters of one step only. The caller must also call [`Self::add`].
    pub(crate) fn add_at(&self, step: usize, queryable: u64, read: u64) {
        if let Some([at, read_at]) = self.steps.get(step) {
            at.fetch_add(queryable, Ordering::Relaxed);
            read_at.fetch_add(read, Ordering::Relaxed);
        }
    }

    /// Adds the counts of a step-invariant expression: queryable samples once per step, and read samples once.
    pub(crate) fn repeat(&self, once: &Counts, steps: usize) {
        let (queryable, read) = (once.queryable(), once.read());
        self.add(queryable.saturating_mul(steps as u64), read);
        for step in 0..steps.min(self.steps.len()) {
            self.add_at(step, queryable, if step == 0 { read } else { 0 });
        }
    }

    /// Adds the counts of a subquery with `steps` steps. `windows` has, for each outer step, the inner steps that it
    /// uses. Without counts per step, all inner steps are assumed to have equal shares.
    pub(crate) fn add_subquery(&self, inner: &Counts, steps: usize, windows: impl Iterator<Item = Range<usize>>) {
        let mut sums = vec![[0; 2]];
        sums.extend(inner.steps().scan([0; 2], |sum, [queryable, read]| {
            *sum = [sum[0] + queryable, sum[1] + read];
            Some(*sum)
        }));
        let share = |total: u64, end: usize| (u128::from(total) * end as u128 / steps.max(1) as u128) as u64;
        let even = |end: usize| [inner.queryable(), inner.read()].map(|total| share(total, end));
        let until = |end: usize| sums.get(end).copied().unwrap_or_else(|| even(end));
        let (mut used, mut queryable) = (0, 0_u64);
        for (step, window) in windows.enumerate() {
            let (before, new, all) = (until(window.start), until(window.start.max(used)), until(window.end));
            self.add_at(step, all[0] - before[0], all[1].saturating_sub(new[1]));
            (used, queryable) = (window.end, queryable.saturating_add(all[0] - before[0]));
        }
        self.add(queryable, inner.read());
    }

    /// Returns the number of samples in the windows of all steps. A sample in several windows counts once for each.
    pub(crate) fn queryable(&self) -> u64 {
        self.queryable.load(Ordering::Relaxed)
    }

    /// Returns the total of samples read.
    pub(crate) fn read(&self) -> u64 {
        self.read.load(Ordering::Relaxed)
    }

    /// Returns `[queryable, read]` for each step.
    pub(crate) fn steps(&self) -> impl Iterator<Item = [u64; 2]> {
        self.steps
            .iter()
            .map(|counts| [0, 1].map(|index| counts[index].load(Ordering::Relaxed)))
    }
}
