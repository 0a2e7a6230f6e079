//! Divides a stream of series into batches, evaluates these in parallel, and merges their results in order.
//!
//! The batches depend only on the series and on the query's memory limit. Floats are therefore added in the same order
//! with any number of threads.

use super::{Prepared, Runner};
use crate::{
    operator::{
        Evaluator, Selected, Shared,
        budget::{Budget, Charge},
        partial::Partial,
        side::Side,
    },
    plan::{Fold, Names, Reduction},
    query::{Cancel, QueryError},
};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use model::{
    error::Warning,
    matcher::Matcher,
    select::{Deferred, Series, SeriesSet},
};
use std::{
    collections::VecDeque,
    mem::take,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// Estimated memory of a selected series apart from its labels and chunks: the `Series` value and the sample source it
/// points to.
const SERIES_BYTES: usize = 160;

/// A batch ends when it reaches this many bytes, or this many cells (series times steps). Such a batch fits the CPU
/// cache, yet is large enough to be worth handing to another thread.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_CELLS: usize = 1 << 18;

/// The divisors of the query's memory limit that bound one batch, and all running batches of a selector together.
const BATCH_SHARE: usize = 32;
const RUNNING_SHARE: usize = 8;

/// About how many times larger a series becomes when it is decoded, and the most that is usually decoded at once.
const DECODED_FACTOR: usize = 16;
const DECODED_BYTES_MAX: usize = 8 << 20;

/// The number of batches, across all queries, that are queued for a thread or running.
static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Counts one batch in [`RUNNING`].
struct Counted;

impl Drop for Counted {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Relaxed);
    }
}

/// Which reductions of a selection are evaluated during loading.
#[derive(Clone)]
pub(super) enum Extent {
    /// All reductions that the plan has for the selection.
    Whole,
    /// The selection's only reduction, at these steps.
    Period(Range<usize>),
    /// Only the base of the selection's only reduction: the part below its joins, label and histogram functions.
    Base,
    /// No reduction: all series are kept in memory for the final evaluation.
    Nothing,
}

/// The work on one selection.
#[derive(Clone)]
pub(super) struct Job {
    pub(super) prepared: Arc<Prepared>,
    /// Index in the plan's selections.
    pub(super) selection: usize,
    pub(super) extent: Extent,
    /// The already evaluated operands (sides) of the reductions' joins, at the steps of `extent`.
    pub(super) sides: Vec<Arc<Side>>,
    pub(super) budget: Arc<Budget>,
}

impl Job {
    pub(super) fn reductions(&self) -> Vec<Reduction<'_>> {
        let all = self.prepared.reductions().swap_remove(self.selection);
        match &self.extent {
            Extent::Whole => all,
            Extent::Period(steps) => all.iter().filter_map(|of| of.over(steps.clone())).collect(),
            Extent::Base => all.iter().filter_map(|of| self.prepared.plan.base(of)).collect(),
            Extent::Nothing => Vec::new(),
        }
    }

    /// Returns further matchers for the selection, which leave out only series that a join would drop.
    pub(super) fn narrowing(&self, reductions: &[Reduction<'_>]) -> Vec<Matcher> {
        let ([reduction], Some(side)) = (reductions, self.sides.last()) else {
            return Vec::new();
        };
        // Series that differ only in type or unit collide when a function drops those, even if they have no match.
        let may_collide = reduction.names != Names::Kept && self.prepared.settings.type_and_unit_labels;
        match reduction.operand.filtering_join() {
            Some(join) if !may_collide => side.narrowing(join),
            _ => Vec::new(),
        }
    }

    /// Evaluates `reductions` over `series` and over `earlier`, the partial results of the same reductions or of their
    /// bases.
    fn evaluate(
        &self,
        reductions: &[Reduction<'_>],
        (series, earlier): (Vec<Series>, Vec<Partial>),
        is_serial: bool,
        cancel: &Cancel,
    ) -> Result<Vec<Partial>, QueryError> {
        let selection = &self.prepared.plan.selections[self.selection];
        let of = |series| Selected {
            series,
            range: reductions.first().map_or(selection.range, |first| first.range),
            reading: selection.hints.reading,
            stats_only: selection.stats_only,
        };
        let selected = Vec::from_iter((0..self.selection).map(|_| of(Vec::new())).chain([of(series)]));
        let mut evaluator = Evaluator {
            shared: Shared {
                settings: self.prepared.settings,
                selected: &selected,
                cancel,
                budget: self.budget.clone(),
                counts: Default::default(),
            },
            notes: Default::default(),
            partials: earlier,
            is_serial,
            relabeled: None,
            sides: &self.sides,
        };
        reductions.iter().map(|of| evaluator.partial(of)).collect()
    }

    /// Evaluates one batch. It may have only some buckets of a classic histogram, so histogram functions are left to
    /// [`Batches::finish`].
    fn evaluate_batch(
        &self,
        series: Vec<Series>,
        is_serial: bool,
        cancel: &Cancel,
    ) -> Result<Vec<Partial>, QueryError> {
        let mut reductions = self.reductions();
        for reduction in reductions.iter_mut().filter(|of| of.operand.joins_buckets) {
            let base = self.prepared.plan.base(reduction);
            *reduction = Reduction {
                names: reduction.names,
                ..base.ok_or_else(|| QueryError::Internal("a histogram function has no operand".into()))?
            };
        }
        self.evaluate(&reductions, (series, Vec::new()), is_serial, cancel)
    }
}

/// Collects the series of a selection into batches, evaluates them, and merges the results of each reduction.
pub(super) struct Batches<'a> {
    job: &'a Job,
    reductions: &'a [Reduction<'a>],
    runner: &'a Runner,
    series_max: usize,
    bytes_max: usize,
    /// The maximum size of the results of one series. While this is not 0, series are kept unevaluated, because they
    /// take less memory than their results would.
    result_bytes: usize,
    /// The series of the next batch, their size, and the size of the largest.
    series: Vec<Series>,
    bytes: usize,
    largest: usize,
    charge: Charge,
    /// The number of series and the estimated peak memory of the first batch. They are the estimates for deferred
    /// batches, whose series are selected only when the batch runs.
    first: Option<(usize, usize)>,
    running: FuturesOrdered<BoxFuture<'static, Result<Vec<Partial>, QueryError>>>,
    /// The estimated peak memory of each running batch.
    peaks: VecDeque<usize>,
    /// For each reduction, the merged result of the finished batches, and the number of columns that this result had
    /// after the last [`Self::evaluate_again`].
    results: Vec<(Partial, usize)>,
}

fn bytes_of(series: &Series) -> usize {
    SERIES_BYTES + series.labels.text_len() + series.samples.held_bytes()
}

impl<'a> Batches<'a> {
    /// `reductions` must be those of `job`.
    pub(super) fn new(job: &'a Job, reductions: &'a [Reduction<'a>], runner: &'a Runner) -> Self {
        let steps = reductions
            .iter()
            .map(|of| of.grid.count.max(of.operand.grid.count))
            .max();
        // Each batch indexes the sides of joins again, so larger sides get larger batches to amortise that cost.
        let joined = 4 * job.sides.iter().map(|side| side.series()).sum::<usize>();
        let size = |steps: usize| {
            let bytes = BATCH_BYTES.max(joined << 10).min(job.budget.bytes_max() / BATCH_SHARE);
            ((BATCH_CELLS / steps).clamp(32, 4096).max(joined.min(8192)), bytes)
        };
        let (series_max, bytes_max) = steps.map_or((usize::MAX, usize::MAX), size);
        // Operators free their operands one by one, but the results of all selectors are held at once. So with several
        // selectors, unaggregated series are evaluated early only if that saves memory.
        let is_one_of_several = job.prepared.plan.selections.len() > 1 || reductions.len() > 1;
        let unaggregated = reductions
            .iter()
            .filter(|of| is_one_of_several && matches!(of.fold, Fold::Series));
        Self {
            result_bytes: unaggregated
                .map(|of| of.grid.count.saturating_mul(size_of::<f64>()))
                .fold(0, usize::saturating_add),
            job,
            reductions,
            runner,
            series_max,
            bytes_max,
            series: Vec::new(),
            bytes: 0,
            largest: 0,
            charge: job.budget.empty_charge(),
            first: None,
            running: FuturesOrdered::new(),
            peaks: VecDeque::new(),
            results: Vec::new(),
        }
    }

    /// Whether any batch has been started.
    pub(super) fn has_begun(&self) -> bool {
        !self.running.is_empty() || !self.results.is_empty()
    }

    /// Reads `set` to its end, or until a result [is inexact](Partial::is_inexact). Returns its warnings.
    pub(super) async fn drain(&mut self, mut set: Box<dyn SeriesSet>) -> Result<Vec<Warning>, QueryError> {
        while !self.results.iter().any(|(partial, _)| partial.is_inexact) {
            if let Some((count, peak)) = self.first
                && let Some(deferred) = set.defer(count)
            {
                self.flush().await?;
                self.start(deferred, None, peak).await?;
            } else if let Some(series) = set.next().await {
                self.extend(series?).await?;
            } else {
                break;
            }
        }
        Ok(set.warnings())
    }

    /// Adds series. They are charged on arrival, so an oversized selection fails before it is fully loaded.
    async fn extend(&mut self, series: Vec<Series>) -> Result<(), QueryError> {
        let bytes = series.iter().map(bytes_of).sum();
        self.charge.grow_bytes(bytes)?;
        if self.result_bytes == 0 {
            return self.extend_charged(series).await;
        }
        self.series.extend(series);
        self.bytes += bytes;
        if self.bytes
            > self
                .result_bytes
                .saturating_add(SERIES_BYTES)
                .saturating_mul(self.series.len())
        {
            self.release_held().await?;
        }
        Ok(())
    }

    /// Starts evaluating the series that were kept unevaluated to save memory. Later series are no longer kept.
    async fn release_held(&mut self) -> Result<(), QueryError> {
        let held = take(&mut self.series);
        (self.result_bytes, self.bytes, self.largest) = (0, 0, 0);
        self.extend_charged(held).await
    }

    /// Adds series that the caller has charged.
    pub(super) async fn extend_charged(&mut self, series: Vec<Series>) -> Result<(), QueryError> {
        self.series.reserve(series.len().min(self.series_max));
        for series in series {
            let bytes = bytes_of(&series);
            if self.series.len() >= self.series_max || (self.bytes > 0 && self.bytes >= self.bytes_max) {
                self.flush().await?;
            }
            self.series.push(series);
            (self.bytes, self.largest) = (self.bytes + bytes, self.largest.max(bytes));
        }
        Ok(())
    }

    /// Starts a batch of the series added so far, if there are any.
    async fn flush(&mut self) -> Result<(), QueryError> {
        if self.series.is_empty() {
            return Ok(());
        }
        let (bytes, count) = (take(&mut self.bytes), self.series.len());
        let peak = bytes + DECODED_BYTES_MAX.min(DECODED_FACTOR * take(&mut self.largest));
        self.first.get_or_insert((count, peak));
        let (series, charge) = (take(&mut self.series), self.charge.split_bytes(bytes));
        self.start(Box::new(|| series), Some(charge), peak).await
    }

    /// Starts a batch once a core and `peak` bytes of memory are free, or no other batch of this selection runs. If
    /// `charge` is `None`, the batch's series are charged after they have been selected.
    async fn start(&mut self, batch: Deferred, charge: Option<Charge>, peak: usize) -> Result<(), QueryError> {
        let threads = rayon::current_num_threads();
        while !self.running.is_empty() {
            let fits = self.peaks.iter().sum::<usize>() + peak <= self.job.budget.bytes_max() / RUNNING_SHARE;
            let may_start = fits && self.running.len() < 2 * threads && RUNNING.load(Relaxed) <= threads;
            let finished = match self.running.next().now_or_never() {
                Some(finished) => finished,
                None if may_start => break,
                None => self.running.next().await,
            };
            self.merge(finished.transpose()?.unwrap_or_default()).await?;
        }
        // A batch runs serially only if batches occupy all cores. Otherwise it may be the only batch of its query, and
        // needs the thread pool to use the idle cores.
        let (is_serial, counted) = (RUNNING.fetch_add(1, Relaxed) + 1 >= threads, Counted);
        let job = self.job.clone();
        self.peaks.push_back(peak);
        self.running.push_back(self.runner.run(move |cancel| {
            cancel.check()?;
            let (series, mut late) = (batch(), job.budget.empty_charge());
            if charge.is_none() {
                late.grow_bytes(series.iter().map(bytes_of).sum())?;
            }
            let _until_done = (charge, late, counted);
            job.evaluate_batch(series, is_serial, cancel)
        }));
        Ok(())
    }

    /// Adds the results of the oldest running batch.
    async fn merge(&mut self, partials: Vec<Partial>) -> Result<(), QueryError> {
        self.peaks.pop_front();
        if self.results.is_empty() {
            self.results = partials.into_iter().map(|partial| (partial, 0)).collect();
            return Ok(());
        }
        for (index, partial) in partials.into_iter().enumerate() {
            let ((all, condensed), reduction) = (&mut self.results[index], &self.reductions[index]);
            all.merge(partial)?;
            let condenses =
                matches!(reduction.fold, Fold::Again(_) | Fold::Presence) && !reduction.operand.joins_buckets;
            if condenses && all.columns() > 2 * *condensed + 64 {
                let (all, _) = self.results.remove(index);
                let all = self.evaluate_again(index, all).await?;
                let columns = all.columns();
                self.results.insert(index, (all, columns));
            }
        }
        Ok(())
    }

    /// Evaluates a reduction over the results of its batches.
    async fn evaluate_again(&mut self, index: usize, earlier: Partial) -> Result<Partial, QueryError> {
        let job = self.job.clone();
        let work = move |cancel: &Cancel| {
            let input = (Vec::new(), vec![earlier]);
            Ok(job
                .evaluate(&job.reductions()[index..=index], input, false, cancel)?
                .remove(0))
        };
        self.runner.run(work).await
    }

    /// Returns the series, if no batch has begun.
    pub(super) fn into_series(self) -> (Vec<Series>, Charge) {
        (self.series, self.charge)
    }

    /// Evaluates the remaining series. Returns the result of each reduction, or none if there were no series.
    pub(super) async fn finish(mut self) -> Result<Vec<Partial>, QueryError> {
        self.release_held().await?;
        self.flush().await?;
        while let Some(finished) = self.running.next().await {
            self.merge(finished?).await?;
        }
        let mut partials = Vec::new();
        for (index, (mut partial, _)) in take(&mut self.results).into_iter().enumerate() {
            if self.reductions[index].operand.joins_buckets {
                partial = self.evaluate_again(index, partial).await?;
            }
            partials.push(partial);
        }
        Ok(partials)
    }
}
