//! Serialises an aggregation as a task for another process, which computes it over a subset of the series.
//!
//! A task holds the whole query, the querier's language options and the position of the aggregation. Warnings and infos
//! therefore refer to the user's query text, and the two processes need not be configured alike. The already evaluated
//! operands (sides) of the aggregation's joins follow after a zero byte.
//!
//! A selection that the query uses several times has one task with all positions, and no joins. Its result holds the
//! partial results in that order, and then the length of each but the last.

use super::{
    Engine, Prepared, Runner,
    batches::{Batches, Extent, Job},
};
use crate::{
    operator::{BUCKET_LABEL, budget::Budget, partial::Partial, side::Side},
    plan::Reduction,
    query::{Cancel, EngineOptions, Pool, Query, QueryError, Times},
};
use futures::executor::block_on;
use model::{label::Labels, select::Series};
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};

/// Format version of tasks and partial results. A process rejects other versions.
const VERSION: i64 = 2;

/// The version of a task that covers only some of the query's steps. It differs from [`VERSION`] because a process that
/// knows only that version would compute all steps.
const PERIOD_VERSION: i64 = 3;

/// Maximum length of a query whose aggregations are sent to other processes. It is limited because every process parses
/// the text again for every selector.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// Maximum size of the encoded sides of joins.
pub(super) const SIDES_BYTES_MAX: usize = 1 << 20;

fn positions(reductions: &[Reduction<'_>]) -> Value {
    let spans = reductions.iter().map(|reduction| reduction.node.span);
    spans.flat_map(|span| [span.start, span.end]).collect()
}

/// Splits the result of a task with `count` reductions into their partial results.
pub(super) fn split_result(result: &[u8], count: usize) -> Option<Vec<&[u8]>> {
    let (mut rest, lengths) = result.split_at_checked(result.len().checked_sub(8 * count.checked_sub(1)?)?)?;
    let mut partials = Vec::new();
    for length in lengths.as_chunks().0 {
        partials.push(rest.split_off(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?);
    }
    partials.push(rest);
    Some(partials)
}

/// Serialises the `reductions` of `job` as a task for another process. Returns `None` if the query is too long to send.
pub(super) fn describe(job: &Job, reductions: &[Reduction<'_>], sides: &[u8]) -> Option<Vec<u8>> {
    let prepared = &job.prepared;
    let (options, grid) = (&prepared.options, prepared.plan.grid);
    (prepared.text.len() <= TEXT_BYTES_MAX).then(|| {
        let mut task = json!({
            "version": VERSION,
            "query": prepared.text,
            "start": grid.start,
            "end": prepared.end,
            "step": if prepared.instant { 0 } else { grid.step_ms },
            "lookback": prepared.settings.lookback_ms,
            "subquery_step": options.subquery_step_ms,
            "samples_max": prepared.samples_max.min(i64::MAX as usize),
            "delayed_name_removal": options.delayed_name_removal,
            "use_start_timestamps": prepared.settings.use_start_timestamps,
            "type_and_unit_labels": options.type_and_unit_labels,
            "position": positions(reductions),
        });
        if let Extent::Period(steps) = &job.extent {
            (task["version"], task["steps"]) = (PERIOD_VERSION.into(), json!([steps.start, steps.end]));
        }
        let mut task = task.to_string().into_bytes();
        task.extend(reductions.iter().any(Reduction::has_joins).then_some(0));
        task.extend_from_slice(sides);
        task
    })
}

/// An aggregation pushed down by another process, to be computed over this process's series.
pub struct PartialAggregation {
    prepared: Arc<Prepared>,
    /// Index in the plan of the selection whose series are aggregated.
    index: usize,
    extent: Extent,
    sides: OnceLock<Vec<u8>>,
}

impl PartialAggregation {
    /// Reads a task from [`model::select::Aggregation::task`]. Evaluations are charged to `pool`.
    pub fn new(task: &[u8], pool: Arc<Pool>) -> Result<Self, QueryError> {
        let unknown = || QueryError::Parse("the aggregation task has an unknown format".into());
        let (task, sides) = Self::split(task);
        let task: Value = serde_json::from_slice(task).map_err(|_| unknown())?;
        let (query, options) = read(&task).ok_or_else(unknown)?;
        let prepared = Engine::new(options).prepare(&query)?.within(pool);
        let is_requested = |uses: &Vec<Reduction<'_>>| !uses.is_empty() && task["position"] == positions(uses);
        let uses = prepared
            .reductions()
            .into_iter()
            .find(is_requested)
            .ok_or_else(unknown)?;
        let reduction = &uses[0];
        let extent = match serde_json::from_value(task["steps"].clone()).map_err(|_| unknown())? {
            Some((first, end)) if uses.len() == 1 && reduction.over(first..end).is_some() => Extent::Period(first..end),
            Some(_) => return Err(unknown()),
            None => Extent::Whole,
        };
        let aggregation = Self {
            index: reduction.operand.selection,
            extent,
            prepared: Arc::new(prepared),
            sides: OnceLock::new(),
        };
        aggregation.add_sides(sides);
        Ok(aggregation)
    }

    /// Splits a task into its description and the sides of its joins, which may be large and can follow later.
    pub fn split(task: &[u8]) -> (&[u8], &[u8]) {
        let mut parts = task.splitn(2, |byte| *byte == 0);
        (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
    }

    /// Supplies the encoded sides of joins, the second part of a [split](Self::split) task. Ignores `sides` if they are
    /// empty or too large.
    pub fn add_sides(&self, sides: &[u8]) {
        if (1..=SIDES_BYTES_MAX).contains(&sides.len()) {
            self.sides.get_or_init(|| sides.to_vec());
        }
    }

    /// Returns the number of series that went into a partial result.
    pub fn series_in(partial: &[u8]) -> u64 {
        partial.first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    fn job(&self) -> Job {
        let prepared = &self.prepared;
        Job {
            prepared: prepared.clone(),
            selection: self.index,
            extent: self.extent.clone(),
            sides: Vec::new(),
            budget: Budget::new(prepared.samples_max, prepared.options.bytes_max, prepared.pools.clone()),
        }
    }

    /// Returns whether aggregating here is better than sending the series with these `labels`. That is the case if the
    /// partial result would be small, or smaller than `chunk_bytes`, the size of the series' chunks, and the sides of
    /// the task's joins have arrived.
    pub fn pays_off<'l>(&self, labels: impl Iterator<Item = &'l Labels> + Clone, chunk_bytes: usize) -> bool {
        let job = self.job();
        let reductions = job.reductions();
        let bytes_each = chunk_bytes / reductions.len();
        self.decode_sides(&reductions[0], &job.budget)
            .is_ok_and(|sides| (reductions.iter()).all(|of| Partial::pays_off(of, &sides, labels.clone(), bytes_each)))
    }

    fn decode_sides(&self, reduction: &Reduction<'_>, budget: &Arc<Budget>) -> Result<Vec<Arc<Side>>, QueryError> {
        budget.reserve_steps(reduction.grid.count)?;
        Side::decode(
            self.sides.get().map_or(&[], Vec::as_slice),
            &reduction.operand.joins,
            reduction.grid,
            budget,
        )
    }

    /// See [`model::select::Aggregation::inseparable_label`].
    pub fn inseparable_label(&self) -> Option<&'static str> {
        let reduction = &self.prepared.reductions()[self.index][0];
        reduction.operand.joins_buckets.then_some(BUCKET_LABEL)
    }

    /// Like [`Self::evaluate_on`], on the calling thread.
    pub fn evaluate(&self, series: Vec<Series>, cancel: &Cancel) -> Result<Vec<u8>, QueryError> {
        block_on(self.evaluate_on(series, &Runner::inline(cancel.clone())))
    }

    /// Computes the partial result of `series` for [`model::select::Aggregation::add_partial`], in batches on `runner`.
    pub async fn evaluate_on(&self, series: Vec<Series>, runner: &Runner) -> Result<Vec<u8>, QueryError> {
        let unjoined = self.job();
        let reductions = unjoined.reductions();
        let job = Job {
            sides: self.decode_sides(&reductions[0], &unjoined.budget)?,
            ..unjoined.clone()
        };
        let mut batches = Batches::new(&job, &reductions, runner);
        batches.extend_charged(series).await?;
        let (mut partials, mut result, mut lengths) = (batches.finish().await?.into_iter(), Vec::new(), Vec::new());
        for reduction in &reductions {
            let partial = partials
                .next()
                .map_or_else(|| Partial::new(reduction, &job.budget), Ok)?;
            let unfit = || QueryError::execution("these series cannot be aggregated in parts");
            let encoded = partial.encode().ok_or_else(unfit)?;
            lengths.push((encoded.len() as u64).to_le_bytes());
            result.extend(encoded);
        }
        lengths.pop();
        result.extend(lengths.as_flattened());
        Ok(result)
    }
}

fn read(task: &Value) -> Option<(Query, EngineOptions)> {
    let (number, flag) = (|key| task.get(key)?.as_i64(), |key| task.get(key)?.as_bool());
    let text = task.get("query")?.as_str()?;
    if ![VERSION, PERIOD_VERSION].contains(&number("version")?) || text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let (start, end) = (number("start")?, number("end")?);
    let query = Query {
        text: text.to_owned(),
        times: match number("step")? {
            0 => Times::Instant(start),
            step_ms => Times::Range { start, end, step_ms },
        },
        lookback_ms: Some(number("lookback")?),
        samples_max: Some(number("samples_max")?.try_into().ok()?),
        use_start_timestamps: None,
        stats_by_step: false,
    };
    // Enable all language features: the querier that sent the task has already checked the query against its own
    // options.
    let options = EngineOptions {
        subquery_step_ms: number("subquery_step")?,
        delayed_name_removal: flag("delayed_name_removal")?,
        use_start_timestamps: flag("use_start_timestamps")?,
        type_and_unit_labels: flag("type_and_unit_labels")?,
        ..EngineOptions::everything()
    };
    Some((query, options))
}
