//! The query engine, which turns query text into a result.
//!
//! A query runs in three phases, and the caller decides where each runs: [`Engine::prepare`] plans a [`Query`],
//! [`Prepared::load`] does all I/O and evaluates large selections in batches, and [`Loaded::evaluate`] computes the
//! rest. Evaluation is CPU-bound and belongs on a thread that may block.

mod batches;
mod task;
mod joins;
mod load;

pub use crate::query::{
    Cancel, Claim, EngineOptions, Held, Pool, Query, QueryError, QueryResult, QueryStats, SAMPLE_BYTES, StepStats,
    Times,
};
pub use task::PartialAggregation;

use crate::{
    annotation::Annotations,
    ast::{Expr, ValueType},
    operator::{
        self, Evaluator, Selected, Settings, Shared,
        budget::{Budget, Charge},
        counts::Counts,
        partial::Partial,
        side::Side,
    },
    parse::parse,
    plan::{Grid, Plan, PlanOptions, Reduction, Selection},
};
use batches::{Extent, Job};
use futures::future::{BoxFuture, try_join_all};
use load::Loader;
use model::{
    error::{ErrorKind, Warning},
    select::Select,
    time::Timestamp,
};
use std::sync::Arc;

/// Evaluates queries.
#[derive(Debug, Clone, Default)]
pub struct Engine {
    options: EngineOptions,
}

/// A parsed and planned query.
#[derive(Debug)]
pub struct Prepared {
    plan: Plan,
    text: String,
    instant: bool,
    stats_by_step: bool,
    samples_max: usize,
    /// The requested end time.
    end: Timestamp,
    options: EngineOptions,
    pools: Vec<Arc<Pool>>,
    settings: Settings,
}

/// A query whose series have been selected, ready for evaluation.
pub struct Loaded {
    prepared: Arc<Prepared>,
    budget: Arc<Budget>,
    selected: Vec<Selected>,
    /// The results of the batches that were evaluated during loading.
    partials: Vec<Partial>,
    /// The number of series in those partial results.
    aggregated: usize,
    sides: Vec<Arc<Side>>,
    /// The memory charged for the selected series.
    charge: Charge,
    /// Warnings from the sources that a selection may be incomplete.
    warnings: Vec<Warning>,
}

impl Engine {
    /// Creates an engine.
    pub fn new(options: EngineOptions) -> Self {
        Self { options }
    }

    /// Returns the engine's options.
    pub fn options(&self) -> &EngineOptions {
        &self.options
    }

    /// Parses an expression with the language features enabled for this engine.
    pub fn parse(&self, text: &str) -> Result<Expr, QueryError> {
        parse(text, self.options.parser_options()).map_err(|error| match error.kind {
            ErrorKind::MemoryShortage => QueryError::PoolExhausted(error.into()),
            ErrorKind::MemoryLimit => model::select::SelectError::limit(error).into(),
            _ => QueryError::Parse(error.into()),
        })
    }

    /// Parses, checks and plans a query.
    pub fn prepare(&self, query: &Query) -> Result<Prepared, QueryError> {
        self.prepare_parsed(query, self.parse(&query.text)?)
    }

    /// Like [`Self::prepare`], with the tree that [`Self::parse`] has returned for the query's text.
    pub fn prepare_parsed(&self, query: &Query, expr: Expr) -> Result<Prepared, QueryError> {
        let (grid, step_ms, end) = match query.times {
            Times::Instant(at) => (Grid::instant(at), 0, at),
            Times::Range { step_ms, .. } if step_ms <= 0 => {
                let text = "zero or negative query resolution step widths are not accepted. Try a positive integer";
                return Err(QueryError::Parse(text.into()));
            }
            Times::Range { start, end, step_ms } => (Grid::range(start, end, step_ms), step_ms, end),
        };
        let value_type = expr.value_type();
        let instant = step_ms == 0;
        if !instant && matches!(value_type, ValueType::Matrix | ValueType::String) {
            let text =
                format!("invalid expression type \"{value_type}\" for range query, must be Scalar or instant Vector");
            return Err(QueryError::Parse(text.into()));
        }
        let lookback_ms = query.lookback_ms.unwrap_or(self.options.lookback_ms).max(1);
        let options = PlanOptions {
            lookback_ms,
            subquery_step_ms: self.options.subquery_step_ms.max(1),
            step_ms,
            end,
            delayed_name_removal: self.options.delayed_name_removal,
        };
        Ok(Prepared {
            plan: Plan::new(&expr, grid, options)?,
            text: query.text.clone(),
            instant,
            stats_by_step: query.stats_by_step,
            samples_max: query.samples_max.unwrap_or(usize::MAX).min(self.options.samples_max),
            end,
            options: self.options.clone(),
            pools: Vec::new(),
            settings: Settings {
                lookback_ms,
                delayed_name_removal: self.options.delayed_name_removal,
                use_start_timestamps: query.use_start_timestamps.unwrap_or(self.options.use_start_timestamps),
                type_and_unit_labels: self.options.type_and_unit_labels,
            },
        })
    }
}

impl Prepared {
    /// Adds `pool` to the memory pools that the query's memory is charged to.
    pub fn within(mut self, pool: Arc<Pool>) -> Self {
        self.pools.push(pool);
        self
    }

    /// Returns the longest time span, in milliseconds, that the query or one of its selectors covers, excluding the
    /// engine's default lookback.
    pub fn span_ms(&self) -> i64 {
        let spans = self.plan.selections.iter().map(|selection| {
            let lookback = if selection.hints.range_ms == 0 {
                self.settings.lookback_ms.min(self.options.lookback_ms)
            } else {
                0
            };
            selection
                .range
                .max
                .saturating_sub(selection.range.min)
                .saturating_sub(lookback - 1)
        });
        spans.fold(self.end.saturating_sub(self.plan.grid.start), i64::max)
    }

    /// Like [`Self::load_on`], but evaluates batches on the calling thread.
    pub async fn load(self, source: &dyn Select) -> Result<Loaded, QueryError> {
        self.load_on(source, &Runner::inline(Cancel::never())).await
    }

    /// Loads all selections of the query concurrently. Large ones are evaluated on `runner` while their series arrive.
    pub async fn load_on(self, source: &dyn Select, runner: &Runner) -> Result<Loaded, QueryError> {
        let budget = Budget::new(self.samples_max, self.options.bytes_max, self.pools.clone());
        let unloaded = |of: &Selection| Selected {
            series: Vec::new(),
            range: of.range,
            reading: of.hints.reading,
            stats_only: of.stats_only,
        };
        let mut loaded = Loaded {
            selected: self.plan.selections.iter().map(unloaded).collect(),
            partials: Vec::new(),
            aggregated: 0,
            sides: Vec::new(),
            charge: budget.empty_charge(),
            warnings: Vec::new(),
            prepared: Arc::new(self),
            budget,
        };
        let prepared = loaded.prepared.clone();
        let (reductions, loader) = (prepared.reductions(), Loader { source, runner });
        let first = (0..reductions.len()).filter(|index| !reductions[*index].iter().any(Reduction::has_joins));
        let first = Vec::from_iter(first.map(|index| loaded.job(index)));
        let has_joins = first.len() < loaded.selected.len();
        loaded.load(&first, &reductions, &loader).await?;
        if has_joins {
            let second;
            (second, loaded) = runner
                .run(move |cancel| Ok((loaded.evaluate_sides(cancel)?, loaded)))
                .await?;
            loaded.load(&second, &reductions, &loader).await?;
        }
        loaded.warnings.sort_unstable();
        loaded.warnings.dedup();
        Ok(loaded)
    }

    /// Returns the reductions of each selection. There are none if per-step statistics are requested, because batches
    /// do not collect them.
    fn reductions(&self) -> Vec<Vec<Reduction<'_>>> {
        if self.stats_by_step {
            return vec![Vec::new(); self.plan.selections.len()];
        }
        self.plan.reductions()
    }
}

/// A CPU-bound task that may block its thread.
pub type Work = Box<dyn FnOnce() + Send>;

/// The executor for CPU-bound work during loading, and the query's cancellation signal.
pub struct Runner {
    cancel: Cancel,
    blocking: Box<dyn Fn(Work) -> BoxFuture<'static, ()> + Send + Sync>,
}

impl Runner {
    /// Creates a runner. `blocking` runs a task and returns a future that completes when the task has finished.
    pub fn new(cancel: Cancel, blocking: impl Fn(Work) -> BoxFuture<'static, ()> + Send + Sync + 'static) -> Self {
        let blocking = Box::new(blocking);
        Self { cancel, blocking }
    }

    fn inline(cancel: Cancel) -> Self {
        Self::new(cancel, |work| Box::pin(async { work() }))
    }

    /// Submits `work` at once, and returns its future result.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Cancel) -> Result<T, QueryError> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, QueryError>> {
        let ((sender, receiver), cancel) = (futures::channel::oneshot::channel(), self.cancel.clone());
        // The receiver is gone if the query was canceled.
        let task = (self.blocking)(Box::new(move || drop(sender.send(work(&cancel)))));
        Box::pin(async {
            task.await;
            (receiver.await).map_err(|_| QueryError::Internal("the evaluation panicked".into()))?
        })
    }
}

impl Loaded {
    fn job(&self, selection: usize) -> Job {
        Job {
            prepared: self.prepared.clone(),
            selection,
            extent: Extent::Whole,
            sides: Vec::new(),
            budget: self.budget.clone(),
        }
    }

    /// Runs `jobs` concurrently. `planned` has the reductions of each selection.
    async fn load(
        &mut self,
        jobs: &[Job],
        planned: &[Vec<Reduction<'_>>],
        loader: &Loader<'_>,
    ) -> Result<(), QueryError> {
        let mut loads = Vec::new();
        for job in jobs {
            let reductions = match job.extent {
                Extent::Whole => planned[job.selection].clone(),
                _ => job.reductions(),
            };
            loads.push(async move { loader.load(job, &reductions).await });
        }
        let parts = try_join_all(loads)
            .await
            .map_err(|error| self.budget.underlying_error(error))?;
        for (job, part) in jobs.iter().zip(parts) {
            self.aggregated += part.partials.first().map_or(0, |partial| partial.series);
            self.selected[job.selection].series = part.series;
            self.partials.extend(part.partials);
            self.warnings.extend(part.warnings);
            self.charge.join(part.charge);
        }
        Ok(())
    }

    /// Evaluates the query.
    pub fn evaluate(self, cancel: &Cancel) -> Result<QueryResult, QueryError> {
        let Prepared {
            ref plan,
            ref text,
            instant,
            settings,
            stats_by_step,
            ..
        } = *self.prepared;
        let budget = self.budget;
        let shared = Shared {
            settings,
            selected: &self.selected,
            cancel,
            budget: budget.clone(),
            counts: Counts::new(if stats_by_step { plan.grid.count } else { 0 }),
        };
        let mut evaluator = Evaluator {
            shared,
            notes: Annotations::default(),
            partials: self.partials,
            is_serial: false,
            relabeled: None,
            sides: &self.sides,
        };
        let value = operator::value(&mut evaluator, plan, instant)?;
        if !evaluator.partials.is_empty() {
            return Err(QueryError::Internal("the result of a batch was not used".into()));
        }
        let (notes, counts) = (evaluator.notes, evaluator.shared.counts);
        drop((self.charge, self.sides));
        let peak_samples = budget.peak();
        let held = operator::held(&budget, &value)?;
        let (notes, infos) = notes.into_warnings(text);
        let step = |(index, [queryable_samples, samples_read]): (usize, [u64; 2])| StepStats {
            at: plan.grid.at(index),
            queryable_samples,
            samples_read,
        };
        let by_step = counts.steps().enumerate().map(step);
        let stats = QueryStats {
            total_queryable_samples: counts.queryable(),
            samples_read: counts.read(),
            by_step: by_step.collect(),
            peak_samples,
            series: self.aggregated
                + self
                    .selected
                    .iter()
                    .map(|selected| selected.series.len())
                    .sum::<usize>(),
        };
        Ok(QueryResult {
            value,
            warnings: [self.warnings, notes].concat(),
            infos,
            stats,
            held,
        })
    }
}
