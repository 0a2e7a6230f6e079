//! Loads one selection of a query. Its series are evaluated as they arrive, either locally or by the processes that
//! store them.

use super::{
    Runner,
    batches::{Batches, Extent, Job},
    task,
};
use crate::{
    operator::{self, budget::Charge, partial::Partial, side::Side},
    plan::{Fold, Reduction},
    query::QueryError,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::{
    error::Warning,
    select::{Aggregation, PushDown, PushedDown, Select, SelectError, SelectRequest, Series},
    time::Timestamp,
};
use std::{
    ops::Range,
    sync::{Arc, PoisonError},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

/// The number of periods of one selection that are read at the same time.
const CONCURRENT_PERIODS: usize = 4;

/// A loaded selection.
#[derive(Default)]
pub(super) struct Part {
    /// The selected series that are not evaluated yet: they were too few for a batch, or cannot be evaluated in
    /// batches.
    pub(super) series: Vec<Series>,
    /// The memory charged for `series`.
    pub(super) charge: Charge,
    /// The result of each reduction, over all other series.
    pub(super) partials: Vec<Partial>,
    /// Warnings that the selection may be incomplete.
    pub(super) warnings: Vec<Warning>,
}

/// Loads one selection.
pub(super) struct Loader<'a> {
    pub(super) source: &'a dyn Select,
    pub(super) runner: &'a Runner,
}

/// The reductions that are offered to the processes that store their series.
struct Offer {
    job: Job,
    task: Vec<u8>,
    joins_buckets: bool,
    /// For each reduction, the merged results of those processes.
    partials: Mutex<Vec<Partial>>,
}

impl Offer {
    /// Returns the offer for the `reductions` of `job`, or why there is none.
    fn new(job: &Job, reductions: &[Reduction<'_>]) -> Result<Result<Arc<Self>, &'static str>, QueryError> {
        let reduction = match (reductions, &job.extent) {
            _ if job.prepared.stats_by_step => return Ok(Err("statistics per step are requested")),
            (_, Extent::Base) => return Ok(Err("the other side of the join has too many series")),
            (_, Extent::Nothing) => return Ok(Err("series may end up with the same labels")),
            // Only a sole reduction has joins or histogram functions.
            ([first, ..], _) if reductions.iter().all(Reduction::shrinks) => first,
            _ => {
                return Ok(Err(
                    "the query does not aggregate this selector series by series, as sum(rate(...)) does",
                ));
            }
        };
        let Some(sides) = Side::encode(&job.sides, &reduction.operand.joins, task::SIDES_BYTES_MAX) else {
            return Ok(Err("the other side of the join is too large or has native histograms"));
        };
        let Some(task) = task::describe(job, reductions, &sides) else {
            return Ok(Err("the query text is too long to send"));
        };
        let partials = reductions.iter().map(|reduction| Partial::new(reduction, &job.budget));
        Ok(Ok(Arc::new(Self {
            job: job.clone(),
            task,
            joins_buckets: reduction.operand.joins_buckets,
            partials: Mutex::new(partials.collect::<Result<_, _>>()?),
        })))
    }

    fn partials(&self) -> MutexGuard<'_, Vec<Partial>> {
        self.partials.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Aggregation for Offer {
    fn task(&self) -> Option<&[u8]> {
        Some(&self.task)
    }

    fn inseparable_label(&self) -> Option<&str> {
        self.joins_buckets.then_some(operator::BUCKET_LABEL)
    }

    fn add_partial(&self, bytes: &[u8]) -> Result<(), SelectError> {
        let mut partials = self.partials();
        let results = task::split_result(bytes, partials.len());
        let results = results.ok_or_else(|| SelectError::unavailable("a partial result is malformed"))?;
        let added = (partials.iter_mut().zip(results)).try_for_each(|(partial, result)| partial.add_encoded(result));
        added.map_err(SelectError::unavailable)
    }

    fn periods(&self, times: &[Timestamp]) -> Option<Vec<Range<usize>>> {
        match (&self.job.extent, &self.job.reductions()[..]) {
            (Extent::Whole, [only]) => only.periods(times),
            _ => None,
        }
    }
}

impl Loader<'_> {
    /// Loads the selection of `job` and evaluates its `reductions`. If the result of the batches turns out to be
    /// inexact, the selection is read again with all labels and kept in memory for the final evaluation.
    pub(super) async fn load(&self, job: &Job, reductions: &[Reduction<'_>]) -> Result<Part, QueryError> {
        let selection = &job.prepared.plan.selections[job.selection];
        let mut request = SelectRequest {
            sorted: false,
            hints: selection.hints.clone(),
            account: Some(job.budget.clone()),
            ..SelectRequest::new(selection.matchers.clone(), selection.range)
        };
        request.matchers.extend(job.narrowing(reductions));
        let part = self.read(job, reductions, &request).await?;
        if !part.partials.iter().any(|partial| partial.is_inexact)
            && (!selection.one_metric || operator::is_one_metric(&part.series))
        {
            return Ok(part);
        }
        drop(part);
        request.hints.labels = None;
        let extent = Extent::Nothing;
        self.read(&Job { extent, ..job.clone() }, &[], &request).await
    }

    /// Reads the selection by push-down. Falls back to a plain select if the source does not support that or a process
    /// fails during the read.
    async fn read(&self, job: &Job, reductions: &[Reduction<'_>], request: &SelectRequest) -> Result<Part, QueryError> {
        match self.push_down(job, reductions, request, PushDown::default()).await {
            Ok(Some(part)) => return Ok(part),
            Ok(None) | Err(QueryError::Select(SelectError::Unavailable(_) | SelectError::Corrupt(_))) => {}
            // Unlike a push-down, a plain select holds no list of all series, so it may fit in the memory pool.
            Err(QueryError::PoolExhausted(_)) if !reductions.is_empty() => {}
            Err(error) => return Err(error),
        }
        let mut batches = Batches::new(job, reductions, self.runner);
        let warnings = batches.drain(self.source.select(request.clone()).await?).await?;
        let mut part = Part {
            warnings,
            ..Part::default()
        };
        if batches.has_begun() {
            part.partials = batches.finish().await?;
        } else {
            (part.series, part.charge) = batches.into_series();
        }
        Ok(part)
    }

    async fn push_down(
        &self,
        job: &Job,
        reductions: &[Reduction<'_>],
        request: &SelectRequest,
        mut work: PushDown,
    ) -> Result<Option<Part>, QueryError> {
        let offer = Offer::new(job, reductions)?;
        work.obstacle = offer.as_ref().err().copied();
        let offer = offer.ok();
        let _task = job
            .budget
            .charge_working(offer.as_ref().map_or(0, |offer| 2 * offer.task.len()))?;
        work.aggregation = offer.clone().map(|offer| offer as Arc<dyn Aggregation>);
        let set = match self.source.select_distributed(request, &work).await? {
            PushedDown::Series(set) => set,
            PushedDown::Divided(periods) => {
                return Box::pin(self.read_periods(job, &reductions[0], request, &periods)).await;
            }
            PushedDown::Declined => return Ok(None),
        };
        let mut batches = Batches::new(job, reductions, self.runner);
        let warnings = batches.drain(set).await?;
        let mut part = Part {
            warnings,
            ..Part::default()
        };
        let remote = offer.map_or_else(Vec::new, |offer| std::mem::take(&mut *offer.partials()));
        let has_remote = remote.first().is_some_and(|remote| remote.series > 0);
        if has_remote || batches.has_begun() || matches!(job.extent, Extent::Period(_)) {
            part.partials = batches.finish().await?;
            for (index, remote) in remote.into_iter().enumerate() {
                match part.partials.get_mut(index) {
                    Some(local) => local.merge(remote)?,
                    None => part.partials.push(remote),
                }
            }
        } else {
            (part.series, part.charge) = batches.into_series();
            // Sorting the groups of an aggregation is cheaper than sorting its series.
            match !remote.is_empty() && reductions.iter().all(|of| matches!(of.fold, Fold::Totals(_))) {
                true => part.partials = remote,
                false => part.series.sort_by(|a, b| a.labels.cmp(&b.labels)),
            }
        }
        part.partials.iter_mut().for_each(|partial| partial.is_unordered = true);
        Ok(Some(part))
    }

    /// Reads each period with a separate push-down, which involves only the sources that have data for that period.
    async fn read_periods(
        &self,
        job: &Job,
        reduction: &Reduction<'_>,
        request: &SelectRequest,
        periods: &[Range<usize>],
    ) -> Result<Option<Part>, QueryError> {
        let reads = Vec::from_iter(
            periods
                .iter()
                .map(|steps| self.read_period(job, request, steps.clone())),
        );
        let (mut parts, mut periods) = (stream::iter(reads).buffered(CONCURRENT_PERIODS), periods.iter());
        let (mut all, mut whole) = (Partial::new(reduction, &job.budget)?, Part::default());
        while let Some((part, steps)) = parts.try_next().await?.zip(periods.next()) {
            let Some(part) = part else { return Ok(None) };
            whole.warnings.extend(part.warnings);
            for partial in part.partials {
                all.place(partial, steps.start, reduction.fold)?;
            }
        }
        all.is_unordered = true;
        whole.partials.push(all);
        Ok(Some(whole))
    }

    fn read_period<'a>(
        &'a self,
        whole: &'a Job,
        request: &'a SelectRequest,
        steps: Range<usize>,
    ) -> futures::future::BoxFuture<'a, Result<Option<Part>, QueryError>> {
        Box::pin(async move {
            let sides = (whole.sides.iter()).map(|side| side.over(steps.clone(), &whole.budget).map(Arc::new));
            let job = Job {
                sides: sides.collect::<Result<_, _>>()?,
                extent: Extent::Period(steps),
                ..whole.clone()
            };
            let (reductions, mut work) = (job.reductions(), PushDown::default());
            work.whole_range = Some(request.range);
            let request = SelectRequest {
                range: reductions[0].range,
                ..request.clone()
            };
            self.push_down(&job, &reductions, &request, work).await
        })
    }
}
