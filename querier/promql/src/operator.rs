//! Plan evaluation. Each node evaluates to a matrix with one column per series over all steps, or to one scalar per
//! step.
//!
//! Operators work on whole columns, so labels are processed once per series rather than once per step. Work on many
//! series runs in parallel, and results keep the order of the series (see [`Evaluator::par_map`]).

pub(crate) mod budget;
pub(crate) mod counts;
pub(crate) mod column;
mod encoding;
mod absent;
mod accumulate;
mod accumulation;
mod aggregate;
mod binary;
mod call;
mod count_values;
mod finish;
mod grouping;
mod histogram;
mod info;
mod instant;
mod label;
mod matching;
mod part;
pub(crate) mod partial;
mod range;
mod rank;
mod runs;
mod scalar;
mod set;
pub(crate) mod side;
mod signatures;
mod sort;
mod sweep;

use crate::{
    annotation::Annotations,
    operator::{
        budget::{Budget, Charge, label_bytes},
        column::{Matrix, quieted},
        counts::Counts,
    },
    plan::{Grid, Kind, Node},
    query::{Cancel, QueryError, SAMPLE_BYTES},
};
use model::{
    cpu::{with_cpu_features, yield_in_loop},
    histogram::{Histogram, ResetHint},
    sample::{STALE_NAN_BITS, SampleBuffer, is_stale},
    select::{Reading, Series},
    time::TimeRange,
};
use rayon::prelude::*;
use scalar::Scalars;
use std::sync::Arc;

pub(crate) use finish::{held, value};
pub(crate) use histogram::BUCKET_LABEL;

/// The series of a selection.
pub(crate) struct Selected {
    /// The series, in the order in which the source returned them.
    pub(crate) series: Vec<Series>,
    /// The time range of samples to read.
    pub(crate) range: TimeRange,
    pub(crate) reading: Reading,
    /// Whether only the count and sum of histograms are needed.
    pub(crate) stats_only: bool,
}

impl Drop for Selected {
    /// Frees the series, yielding the CPU periodically because freeing 100,000 series takes about 10 ms.
    fn drop(&mut self) {
        self.series.drain(..).for_each(|_| yield_in_loop());
    }
}

impl Selected {
    /// Returns the series that follows `series`, which must be an element of [`Self::series`].
    fn next_after(&self, series: &Series) -> Option<&Series> {
        self.series.get(self.series.element_offset(series)? + 1)
    }
}

/// Options that affect evaluation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    /// How far instant selectors look back.
    pub(crate) lookback_ms: i64,
    /// Whether metric names are dropped only at the end of the query.
    pub(crate) delayed_name_removal: bool,
    /// Whether start timestamps are used to detect counter starts and resets.
    pub(crate) use_start_timestamps: bool,
    /// Whether the `__type__` label is used to recognise counters.
    pub(crate) type_and_unit_labels: bool,
}

/// State shared by all threads of an evaluation.
pub(crate) struct Shared<'a> {
    pub(crate) settings: Settings,
    pub(crate) selected: &'a [Selected],
    pub(crate) cancel: &'a Cancel,
    pub(crate) budget: Arc<Budget>,
    pub(crate) counts: Counts,
}

/// Evaluates plan nodes.
pub(crate) struct Evaluator<'a> {
    pub(crate) shared: Shared<'a>,
    /// Warnings and infos collected so far.
    pub(crate) notes: Annotations,
    /// The results of the batches that were evaluated during loading. Each is taken when its node is evaluated.
    pub(crate) partials: Vec<partial::Partial>,
    /// Whether other batches keep all cores busy, so that the thread pool would only add cost.
    pub(crate) is_serial: bool,
    /// Hashes of the label sets that label functions and joins produced, used to detect collisions between batches.
    /// `Some` only while a batch of series is evaluated.
    pub(crate) relabeled: Option<Vec<u64>>,
    /// The operands of joins that were evaluated during loading.
    pub(crate) sides: &'a [Arc<side::Side>],
}

/// Per-thread working state, reused from one series to the next.
#[derive(Default)]
pub(crate) struct Scratch {
    pub(crate) buffer: SampleBuffer,
    /// The bytes that are charged for `buffer`, and their charge.
    buffer_charge: (usize, Charge),
    pub(crate) notes: Annotations,
    /// Cached window positions, for functions that compute all steps in one pass.
    pub(crate) window_cache: sweep::WindowCache,
    /// The numbers of queryable samples and of samples read that have not yet been added to [`Shared::counts`].
    /// Batching them avoids contention between threads.
    pending_counts: [u64; 2],
}

impl Scratch {
    /// Counts the samples of one series over all steps; see [`Counts::add`].
    pub(crate) fn count(&mut self, queryable: u64, read: u64) {
        let [all, all_read] = &mut self.pending_counts;
        (*all, *all_read) = (*all + queryable, *all_read + read);
    }
}

/// Number of samples that a thread may produce before it charges them to the budget, for which all threads contend.
const UNCHARGED_SAMPLES_MAX: usize = 1 << 14;

/// Fewer series than this are processed on the calling thread, because waking others costs more than it saves.
const PARALLEL_SERIES_MIN: usize = 64;

/// Number of series submitted to the thread pool at once (one round). All queries share the pool and a round runs to
/// completion, so splitting a large query into rounds lets small queries run in between.
const PARALLEL_SERIES_PER_ROUND: usize = 4096;

/// Minimum number of series per parallel task.
const PARALLEL_SERIES_CHUNK: usize = 32;

/// Minimum number of series per parallel task that only rewrites labels.
const PARALLEL_LABELS_CHUNK: usize = 512;

/// Target number of tasks for each group of series submitted to the thread pool: enough for work stealing to balance
/// the load.
const PARALLEL_PARTS: usize = 64;

impl Evaluator<'_> {
    /// Evaluates a node of type instant vector.
    pub(crate) fn vector(&mut self, node: &Node, grid: Grid) -> Result<Matrix, QueryError> {
        self.shared.cancel.check()?;
        if grid.count == 0 {
            return Ok(Matrix::default());
        }
        let _steps = self.check_steps(grid)?;
        let matrix = match &node.kind {
            Kind::Instant(instant) => self.instant(instant, node.span, grid),
            Kind::Plus(inner) => self.vector(inner, grid),
            Kind::Call(call) => self.call(call, node.span, grid),
            Kind::Info(info) => self.info(info, grid),
            Kind::Aggregate(aggregate) => self.aggregate(aggregate, node.span, grid),
            Kind::Binary(binary) => self.binary(binary, node.span, grid),
            Kind::Negate(inner) => self.negate(inner, grid),
            Kind::Invariant(inner) => {
                let once = self.evaluate_once(grid, |evaluator, first| evaluator.vector(inner, first))?;
                self.repeated(once, grid)
            }
            Kind::Number(_) | Kind::Text(_) | Kind::Window(_) | Kind::Subquery(_) => {
                Err(QueryError::Internal("an instant vector was expected".into()))
            }
        };
        self.after_earlier(node.span, grid, matrix)
    }

    /// Evaluates a node of type scalar.
    pub(crate) fn scalar(&mut self, node: &Node, grid: Grid) -> Result<Scalars, QueryError> {
        self.shared.cancel.check()?;
        let _steps = self.check_steps(grid)?;
        match &node.kind {
            Kind::Number(value) => Ok(Scalars::Constant(*value)),
            Kind::Invariant(inner) => {
                let once = self.evaluate_once(grid, |evaluator, first| evaluator.scalar(inner, first))?;
                Ok(Scalars::Constant(once.at(0)))
            }
            Kind::Plus(inner) => self.scalar(inner, grid),
            Kind::Negate(inner) => Ok(self.scalar(inner, grid)?.map(|value| -value)),
            Kind::Binary(binary) => self.scalar_binary(binary, grid),
            Kind::Call(call) => self.scalar_call(call, grid),
            Kind::Text(_)
            | Kind::Instant(_)
            | Kind::Window(_)
            | Kind::Subquery(_)
            | Kind::Info(_)
            | Kind::Aggregate(_) => Err(QueryError::Internal("a scalar was expected".into())),
        }
    }

    /// Evaluates a step-invariant expression at the first step only, and counts its samples for every step.
    fn evaluate_once<R>(
        &mut self,
        grid: Grid,
        work: impl FnOnce(&mut Self, Grid) -> Result<R, QueryError>,
    ) -> Result<R, QueryError> {
        let counts = self.shared.counts.for_inner_grid(1);
        let all = std::mem::replace(&mut self.shared.counts, counts);
        let result = work(self, Grid::instant(grid.start));
        let once = std::mem::replace(&mut self.shared.counts, all);
        self.shared.counts.repeat(&once, grid.count);
        result
    }

    /// Rejects a grid with more steps than the sample limit. Also charges memory for one scalar per step, because each
    /// nested expression may hold that much.
    fn check_steps(&self, grid: Grid) -> Result<Charge, QueryError> {
        self.shared.budget.reserve_steps(grid.count)?;
        self.shared
            .budget
            .charge_working(grid.count.saturating_mul(size_of::<f64>()))
    }

    /// Applies `work` to each item, in parallel if there are many. Results and notes keep the order of the items.
    pub(crate) fn par_map<T: Sync, R: Send>(
        &mut self,
        items: &[T],
        work: impl Fn(&Shared<'_>, &T, &mut Scratch) -> Result<R, QueryError> + Sync,
    ) -> Result<Vec<R>, QueryError> {
        let parts = self.par_map_chunks(items, PARALLEL_SERIES_CHUNK, |shared, part, scratch| {
            let results = part.iter().map(|item| work(shared, item, scratch));
            results.collect::<Result<Vec<R>, _>>()
        })?;
        Ok(parts.into_iter().flatten().collect())
    }

    /// Like [`Self::par_map`], for `work` that returns columns; empty columns are left out. The columns count against
    /// the limits only while they are collected, so the caller must charge them again by building a matrix.
    fn par_columns<T: Sync>(
        &mut self,
        items: &[T],
        work: impl Fn(&Shared<'_>, &T, &mut Scratch) -> Result<column::Column, QueryError> + Sync,
    ) -> Result<Vec<column::Column>, QueryError> {
        let parts = self.par_map_chunks(items, PARALLEL_SERIES_CHUNK, |shared, part, scratch| {
            let (mut columns, mut charge, mut uncharged) =
                (Vec::with_capacity(part.len()), shared.budget.empty_charge(), 0);
            for item in part {
                let column = work(shared, item, scratch)?;
                if !column.cells.is_empty() {
                    uncharged += column.cells.weight();
                    columns.push(column);
                }
                if uncharged >= UNCHARGED_SAMPLES_MAX {
                    charge.grow(std::mem::take(&mut uncharged))?;
                }
            }
            charge.grow(uncharged).map(|()| (columns, charge))
        })?;
        let mut all = Vec::with_capacity(parts.iter().map(|(columns, _)| columns.len()).sum());
        parts.into_iter().for_each(|(columns, _)| all.extend(columns));
        Ok(all)
    }

    /// Like [`Self::par_map`], but applies `work` to chunks of items. Items are submitted to the thread pool in rounds,
    /// and each chunk except the last of a round has at least `chunk_min` items. Chunk boundaries do not depend on the
    /// number of threads.
    pub(crate) fn par_map_chunks<T: Sync, R: Send>(
        &mut self,
        items: &[T],
        chunk_min: usize,
        work: impl Fn(&Shared<'_>, &[T], &mut Scratch) -> Result<R, QueryError> + Sync,
    ) -> Result<Vec<R>, QueryError> {
        let shared = &self.shared;
        let run = |scratch: &mut Scratch, part: &[T]| {
            let result = shared.cancel.check().and_then(|()| work(shared, part, scratch));
            let [queryable, read] = std::mem::take(&mut scratch.pending_counts);
            shared.counts.add(queryable, read);
            (result, std::mem::take(&mut scratch.notes))
        };
        let (mut all, mut scratch) = (Vec::new(), Scratch::default());
        for round in items.chunks(PARALLEL_SERIES_PER_ROUND) {
            let size = (round.len() / PARALLEL_PARTS).max(chunk_min);
            let parts = if round.len() < PARALLEL_SERIES_MIN {
                vec![run(&mut scratch, round)]
            } else if self.is_serial {
                round.chunks(size).map(|part| run(&mut scratch, part)).collect()
            } else {
                round.par_chunks(size).map_init(Scratch::default, run).collect()
            };
            for (result, notes) in parts {
                self.notes.merge(notes);
                all.push(result?);
            }
        }
        Ok(all)
    }

    /// Builds a matrix from `columns` and charges its samples and labels to the query's budget.
    pub(crate) fn matrix(&self, columns: Vec<column::Column>) -> Result<Matrix, QueryError> {
        let labels = self.charge_labels(&columns)?;
        let mut matrix = self.matrix_of_selected(columns)?;
        matrix.charge.join(labels);
        Ok(matrix)
    }

    /// Charges the query's budget for one copy of each column's labels.
    fn charge_labels(&self, columns: &[column::Column]) -> Result<Charge, QueryError> {
        let bytes = columns.iter().map(|column| label_bytes(column.labels.text_len()));
        self.shared.budget.charge_working(bytes.sum())
    }

    /// Like [`Self::matrix`], for columns that share their labels with selected series, which are charged already.
    fn matrix_of_selected(&self, columns: Vec<column::Column>) -> Result<Matrix, QueryError> {
        let samples = columns.iter().map(|column| column.cells.samples()).sum();
        let mut charge = self.shared.budget.charge_samples(samples)?;
        // Also charge the `Column` structs themselves, which in a single-step query take more memory than their
        // samples.
        charge.grow_bytes(columns.len() * size_of::<column::Column>())?;
        // Absent cells are not samples but still take memory, so charge the bytes that the sample charge does not
        // cover.
        let bytes: usize = columns.iter().map(|column| column.cells.bytes()).sum();
        charge.grow_working(bytes.saturating_sub(samples * SAMPLE_BYTES))?;
        Ok(Matrix { columns, charge })
    }

    /// Builds a matrix from `columns` and drops their metric names, either now or, with delayed name removal, at the
    /// end of the query. Series that differ only by name are merged.
    pub(crate) fn without_names(&self, mut columns: Vec<column::Column>) -> Result<Matrix, QueryError> {
        if self.shared.settings.delayed_name_removal {
            columns.iter_mut().for_each(|column| column.drop_name = true);
            return self.matrix(columns);
        }
        // Series of a single metric differ in labels other than the name, so dropping the name cannot make their label
        // sets equal.
        let one_metric = column::same_metadata(&columns);
        let copies = self.charge_labels(&columns)?;
        for round in columns.chunks_mut(PARALLEL_SERIES_PER_ROUND) {
            let round = round.par_iter_mut().with_min_len(PARALLEL_LABELS_CHUNK);
            round.for_each(|column| column.labels = column::without_metadata(&column.labels));
        }
        drop(copies);
        self.matrix(if one_metric {
            columns
        } else {
            column::join_same_labels(columns)?
        })
    }

    /// Drops the column's metric name, or marks it for delayed removal.
    pub(crate) fn drop_name(&self, column: &mut column::Column) {
        if self.shared.settings.delayed_name_removal {
            column.drop_name = true;
        } else {
            column.labels = column::without_metadata(&column.labels);
        }
    }
}

/// Returns the least number of columns over `grid` for a task that makes one cheap pass over their cells.
fn columns_per_task(grid: Grid) -> usize {
    ((1 << 15) / grid.count.max(1)).clamp(1, PARALLEL_LABELS_CHUNK)
}

/// Frees a matrix. A large one is freed on the thread pool, because freeing each of its columns causes cache misses.
fn free(mut matrix: Matrix) {
    while matrix.columns.len() >= 2 * PARALLEL_LABELS_CHUNK {
        let start = matrix.columns.len().saturating_sub(PARALLEL_SERIES_PER_ROUND);
        matrix
            .columns
            .par_drain(start..)
            .with_min_len(PARALLEL_LABELS_CHUNK)
            .for_each(drop);
    }
}

/// Prepares decoded samples for evaluation. Returns whether there may be stale markers among them.
#[inline]
fn clean(selected: &Selected, buffer: &mut SampleBuffer) -> bool {
    let any_nan = with_cpu_features(
        #[inline(always)]
        || any_nan(&buffer.values),
    );
    if any_nan {
        for value in &mut buffer.values {
            if value.is_nan() && value.to_bits() != STALE_NAN_BITS {
                *value = quieted(*value);
            }
        }
    }
    if selected.stats_only && !buffer.histograms.is_empty() {
        strip_buckets(buffer);
    }
    any_nan || !buffer.histograms.is_empty()
}

/// Reduces histograms to count and sum. Counter resets are first detected from the buckets and recorded in the reset
/// hint. Gauge histograms keep their buckets: their hint must stay `Gauge`, so counter functions need the buckets to
/// detect resets.
fn strip_buckets(buffer: &mut SampleBuffer) {
    let (mut before, mut stripped): (Option<Arc<Histogram>>, _) = (None, Arc::default());
    for sample in &mut buffer.histograms {
        let whole = sample.histogram.clone();
        if is_stale(whole.sum) {
            continue;
        }
        if whole.reset_hint == ResetHint::Gauge {
            before = Some(whole);
            continue;
        }
        // Thinned samples go on sharing a histogram.
        if whole.reset_hint == ResetHint::NotReset && before.as_ref().is_some_and(|before| Arc::ptr_eq(before, &whole))
        {
            sample.histogram = Arc::clone(&stripped);
            continue;
        }
        let reset_hint = match (whole.reset_hint, &before) {
            (ResetHint::Unknown, Some(before)) if whole.is_reset_since(before) => ResetHint::Reset,
            (ResetHint::Unknown, Some(_)) => ResetHint::NotReset,
            (hint, _) => hint,
        };
        let stats = Histogram {
            reset_hint,
            schema: whole.schema,
            count: whole.count,
            sum: whole.sum,
            ..Histogram::default()
        };
        stripped = Arc::new(stats);
        sample.histogram = Arc::clone(&stripped);
        before = Some(whole);
    }
}

/// Returns whether any value is NaN. Does not short-circuit, so that the loop vectorises.
#[inline(always)]
fn any_nan(values: &[f64]) -> bool {
    /// Longer series are scanned backwards in blocks: their end is still in the CPU cache, and their start is needed next.
    const BLOCK: usize = 4096;
    let (first, blocks) = values.as_rchunks::<BLOCK>();
    let mut count = 0;
    for block in blocks.iter().rev() {
        let (low, high) = block.split_at(BLOCK / 2);
        for (a, b) in low.iter().zip(high) {
            count += u64::from(a.is_nan() | b.is_nan());
        }
    }
    first.iter().fold(count > 0, |any, value| any | value.is_nan())
}

/// Removes stale markers, which range selectors ignore.
pub(crate) fn remove_stale(buffer: &mut SampleBuffer) {
    if any_nan(&buffer.values) && buffer.values.iter().any(|&value| is_stale(value)) {
        let keep: Vec<bool> = buffer.values.iter().map(|&value| !is_stale(value)).collect();
        retain(&mut buffer.timestamps, &keep);
        retain(&mut buffer.values, &keep);
        if !buffer.starts.is_empty() {
            retain(&mut buffer.starts, &keep);
        }
    }
    buffer.histograms.retain(|sample| !is_stale(sample.histogram.sum));
}

fn retain<T>(items: &mut Vec<T>, keep: &[bool]) {
    let mut keep = keep.iter();
    items.retain(|_| keep.next().copied().unwrap_or(true));
}

/// Returns whether all series have the same name, type and unit.
pub(crate) fn is_one_metric(series: &[Series]) -> bool {
    let same = |pair: &[Series]| column::metadata(&pair[0].labels).eq(column::metadata(&pair[1].labels));
    series.windows(2).inspect(|_| yield_in_loop()).all(same)
}
