//! Loads the selections of a query. The series of a [`Reduction`] are aggregated as they arrive, either locally or by
//! the processes that store them.

use super::{Prepared, Runner, joins::Sides, task};
use crate::{
    operator::{
        self, Selected,
        budget::{Budget, Charge},
        partial::Partial,
    },
    plan::Reduction,
    query::QueryError,
};
use futures::future::{BoxFuture, OptionFuture};
use model::select::{Aggregation, PushDown, Select, SelectError, SelectRequest, Series, SeriesSet};
use std::sync::{Arc, PoisonError};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

/// Estimated memory of a selected series apart from its labels and chunks: the `Series` value and the sample source it
/// points to.
const SERIES_BYTES: usize = 160;

/// Maximum number of series to preallocate for.
const PREALLOCATED_SERIES_MAX: usize = 1 << 20;

/// Number of buffered series at which an aggregation that runs during loading consumes them. It also does so once they
/// take `BUFFERED_BYTES_MAX` bytes. A small buffer stays in the CPU cache and lets evaluation start early, but each one
/// indexes the sides of joins again, so it grows with them.
const BUFFERED_SERIES_MIN: usize = 2048;
const BUFFERED_SERIES_MAX: usize = 8192;
const BUFFERED_BYTES_MAX: usize = 8 << 20;

/// A loaded selection.
pub(super) struct Part {
    /// The selected series that have not been aggregated into `partial`.
    pub(super) selected: Selected,
    pub(super) partial: Option<Partial>,
    /// Warnings that the selection may be incomplete.
    pub(super) warnings: Vec<String>,
    /// The memory charged for `selected`.
    pub(super) charge: Charge,
}

/// Loads one selection.
pub(super) struct Loader<'a> {
    pub(super) prepared: &'a Arc<Prepared>,
    pub(super) index: usize,
    /// The aggregation that runs while the series load, or why there is none.
    pub(super) reduction: Result<Reduction<'a>, &'static str>,
    pub(super) sides: Sides,
    pub(super) source: &'a dyn Select,
    pub(super) budget: &'a Arc<Budget>,
    pub(super) runner: &'a Runner,
}

/// The state of an aggregation that is computed while its series load.
struct Running {
    task: Option<Vec<u8>>,
    joins_buckets: bool,
    partial: Mutex<Option<Partial>>,
}

impl Running {
    fn partial(&self) -> MutexGuard<'_, Option<Partial>> {
        self.partial.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admits(&self, series: &[Series]) -> bool {
        let labels = series.iter().map(|series| &series.labels);
        self.partial().as_mut().is_some_and(|partial| partial.admits(labels))
    }
}

impl Aggregation for Running {
    fn task(&self) -> Option<&[u8]> {
        self.task.as_deref()
    }

    fn inseparable_label(&self) -> Option<&str> {
        self.joins_buckets.then_some(operator::BUCKET_LABEL)
    }

    fn add_partial(&self, bytes: &[u8]) -> Result<(), SelectError> {
        let added = self.partial().as_mut().map(|partial| partial.add_encoded(bytes));
        let failed = |error: QueryError| SelectError::Unavailable(error.to_string());
        added.transpose().map(drop).map_err(failed)
    }
}

impl Loader<'_> {
    /// Loads the selection. If label sets may collide, which aggregating during the load cannot handle, the selection
    /// is read again with all labels and without early aggregation.
    pub(super) async fn load(mut self) -> Result<Part, QueryError> {
        let selection = &self.prepared.plan.selections[self.index];
        let mut request = SelectRequest {
            sorted: false,
            hints: selection.hints.clone(),
            account: Some(self.budget.clone()),
            ..SelectRequest::new(selection.matchers.clone(), selection.range)
        };
        let is_valid = |part: &Part| !selection.one_metric || operator::is_one_metric(&part.selected.series);
        if let Some(part) = self.read(&request).await?.filter(is_valid) {
            return Ok(part);
        }
        (request.hints.labels, self.reduction) = (None, Err("series may end up with the same labels"));
        let part = self.read(&request).await?;
        part.ok_or_else(|| QueryError::Internal("a selection was not loaded".into()))
    }

    /// Reads the selection, offering its aggregation to the processes that store the series. Falls back to a plain
    /// select if the source does not support that or a process fails during the read.
    async fn read(&self, request: &SelectRequest) -> Result<Option<Part>, QueryError> {
        let running = self.start()?;
        let mut work = PushDown::default();
        work.aggregation = running.clone().map(|running| running as Arc<dyn Aggregation>);
        work.obstacle = match &self.reduction {
            Err(obstacle) => Some(*obstacle),
            Ok(_) if self.sides.encoded.is_none() => {
                Some("the other side of the join is too large or has native histograms")
            }
            Ok(_) => running
                .iter()
                .any(|running| running.task.is_none())
                .then_some("the query text is too long to send"),
        };
        let distributed = match self.source.select_distributed(request, &work).await {
            Ok(Some(set)) => Some(self.drain(set, running.clone(), true).await),
            Ok(None) => None,
            Err(error) => Some(Err(error.into())),
        };
        let running = match distributed {
            None => running,
            Some(Err(QueryError::Select(SelectError::Unavailable(_) | SelectError::Corrupt(_)))) => self.start()?,
            // A plain select holds no list of all series, so an aggregation over it may fit.
            Some(Err(QueryError::PoolExhausted(_))) if running.is_some() => self.start()?,
            Some(result) => return result,
        };
        drop(work);
        let set = self.source.select(request.clone()).await?;
        self.drain(set, running, false).await
    }

    fn start(&self) -> Result<Option<Arc<Running>>, QueryError> {
        let start = |reduction: &Reduction<'_>| {
            Ok(Arc::new(Running {
                task: (self.sides.encoded.as_ref()).and_then(|sides| task::describe(self.prepared, reduction, sides)),
                joins_buckets: reduction.operand.joins_buckets,
                partial: Mutex::new(Some(Partial::new(reduction, self.budget)?)),
            }))
        };
        self.reduction.as_ref().ok().map(start).transpose()
    }

    /// Reads `set` to its end. Returns `None` if series that are aggregated during the load may end up with the same
    /// labels. Each series is charged to the query's budget on arrival, so an oversized selection fails before it is
    /// fully loaded.
    async fn drain(
        &self,
        mut set: Box<dyn SeriesSet>,
        running: Option<Arc<Running>>,
        is_unordered: bool,
    ) -> Result<Option<Part>, QueryError> {
        let bytes_of = |series: &[Series]| -> usize {
            let bytes = |one: &Series| SERIES_BYTES + one.labels.text_len() + one.samples.held_bytes();
            series.iter().map(bytes).sum()
        };
        let side_series: usize = self.sides.all.iter().map(|side| side.series()).sum();
        let buffered_series = (4 * side_series).clamp(BUFFERED_SERIES_MIN, BUFFERED_SERIES_MAX);
        let room = running.as_ref().map_or(PREALLOCATED_SERIES_MAX, |_| buffered_series);
        let mut series = Vec::with_capacity(set.series_max().min(room));
        let (mut charge, mut buffered_bytes) = (self.budget.empty_charge(), 0);
        // The aggregation of the previous buffer, which runs while the next one fills.
        let mut previous = None;
        while let Some(batch) = set.next().await {
            let mut batch = batch?;
            let bytes = bytes_of(&batch);
            charge.grow_bytes(bytes)?;
            buffered_bytes += bytes;
            series.append(&mut batch);
            // A batch may end between the buckets of a classic histogram, so bucket series are not aggregated until all
            // have arrived.
            let early = running.as_ref().filter(|running| !running.joins_buckets);
            let Some((running, reduction)) = early.zip(self.reduction.as_ref().ok()) else {
                continue;
            };
            // Aggregate only whole batches, so that the result does not depend on when the buffer filled up.
            let mut whole = series.len() - series.len() % operator::batch_series(reduction.grid);
            // A batch of very long series ends early, so that two fit in the query's memory.
            let batch_bytes_max = self.prepared.options.bytes_max / 4;
            if whole == 0 && buffered_bytes > batch_bytes_max {
                let mut bytes = 0;
                let exceeds = |one| {
                    bytes += bytes_of(one);
                    bytes > batch_bytes_max
                };
                whole = series.chunks(1).position(exceeds).map_or(0, |last| last + 1);
            }
            if whole > 0 && (series.len() >= buffered_series || buffered_bytes >= BUFFERED_BYTES_MAX) {
                let mut rest = Vec::with_capacity(series.len());
                rest.extend(series.drain(whole..));
                OptionFuture::from(previous.take()).await.transpose()?;
                if !running.admits(&series) {
                    return Ok(None);
                }
                let task = self.aggregate(
                    running,
                    std::mem::replace(&mut series, rest),
                    std::mem::take(&mut charge),
                );
                // A push-down adds partial results while it is read, and their order must not depend on timing.
                match is_unordered || !self.budget.has_room_for(4 * BUFFERED_BYTES_MAX) {
                    true => task.await?,
                    false => previous = Some(task),
                }
                (charge, buffered_bytes) = (self.budget.empty_charge(), bytes_of(&series));
                charge.grow_bytes(buffered_bytes)?;
            }
        }
        OptionFuture::from(previous).await.transpose()?;
        // If the operand changes labels, aggregate the remaining series now. Only evaluating them shows whether their
        // new labels collide with those of the series already aggregated.
        let has_begun = |running: &&Arc<Running>| running.partial().as_ref().is_some_and(|partial| partial.series > 0);
        if let Some(running) = running.as_ref().filter(has_begun)
            && self.reduction.as_ref().is_ok_and(|of| of.operand.relabels)
        {
            if !running.admits(&series) {
                return Ok(None);
            }
            let held = std::mem::replace(&mut charge, self.budget.empty_charge());
            self.aggregate(running, std::mem::take(&mut series), held).await?;
        }
        let mut partial = running.and_then(|running| running.partial().take());
        // A ranking aggregation such as `topk` keeps no running total, and its result follows the order of the input
        // series. An empty partial result is therefore dropped for it, so that unordered series get sorted below.
        let keeps_total = self.reduction.as_ref().is_ok_and(|of| of.aggregate.ranked().is_none());
        partial.take_if(|partial| partial.series == 0 && !(is_unordered && keeps_total));
        match &mut partial {
            Some(partial) => {
                partial.is_unordered = is_unordered;
                if !partial.admits(series.iter().map(|series| &series.labels)) {
                    return Ok(None);
                }
            }
            None if is_unordered => series.sort_by(|a, b| a.labels.cmp(&b.labels)),
            None => {}
        }
        let selection = &self.prepared.plan.selections[self.index];
        let selected = Selected {
            series,
            range: selection.range,
            stats_only: selection.stats_only,
        };
        Ok(Some(Part {
            selected,
            partial,
            warnings: set.warnings(),
            charge,
        }))
    }

    /// Starts to add `series`, whose memory `charge` holds, to the running aggregation on the runner's blocking thread.
    fn aggregate(
        &self,
        running: &Arc<Running>,
        series: Vec<Series>,
        charge: Charge,
    ) -> BoxFuture<'static, Result<(), QueryError>> {
        let (prepared, index, running) = (self.prepared.clone(), self.index, running.clone());
        let (budget, sides) = (self.budget.clone(), self.sides.all.clone());
        let work = move |cancel: &_| {
            let _charge = charge;
            let (mut partial, reduction) = (running.partial(), prepared.reductions().swap_remove(index));
            let ended = || QueryError::Internal("the aggregation has ended".into());
            let (partial, reduction) = partial.as_mut().zip(reduction).ok_or_else(ended)?;
            let what = (&reduction, &prepared.plan.selections[index], &sides[..]);
            partial.add_series(what, series, (prepared.settings, &budget, cancel))
        };
        self.runner.run(work)
    }
}
