//! The loop that plans and runs a read, and plans it again. Each [`Repeat`] rules a plan out, or has newer sources.

use super::{
    TenantFanout,
    observed::Trace,
    obstacles,
    plan::{Read, ReadPlan, Repeat, plan},
    pushdown::{self, aggregation},
    selector_hash,
};
use crate::merge::OnFailure as _;
use futures::{TryFutureExt as _, future::BoxFuture};
use model::{
    label::Labels,
    select::{
        Pending, PushDown, PushedDown, ReadySet, SelectError, SelectRequest, SelectResult, Series, SeriesSet, SetLayer,
    },
    time::Timestamp,
};

/// Why an attempt has ended without a result.
enum Stop {
    Failed(SelectError),
    Repeat(Repeat),
}

impl From<SelectError> for Stop {
    fn from(error: SelectError) -> Self {
        Self::Failed(error)
    }
}

/// Whether another source, or another way to read this one, may succeed.
fn is_retryable(error: &SelectError) -> bool {
    matches!(error, SelectError::Unavailable(_) | SelectError::Corrupt(_))
}

impl TenantFanout {
    /// Makes `attempt` until nothing calls for a repeat. `request` is the selector that it reads, if any.
    async fn repeating<T, F: Future<Output = Result<T, Stop>>>(
        mut self,
        request: Option<&SelectRequest>,
        mut repeats: Vec<Repeat>,
        attempt: impl Fn(Self, Vec<Repeat>) -> F,
    ) -> SelectResult<T> {
        loop {
            let evicted_until = self.evicted_until();
            let outcome = attempt(self.clone(), repeats.clone()).await;
            if let Some(reason) = self.missed_replica().await {
                self.trace.add_repeat(reason);
                self = match request {
                    Some(request) => self.widened().traced(request, None)?,
                    None => self.widened(),
                };
            } else if self.evicted_until() != evicted_until {
                self.trace.add_repeat(Repeat::BlocksEvicted);
            } else {
                match outcome {
                    Ok(response) => return Ok(response),
                    Err(Stop::Failed(error)) => return Err(error),
                    Err(Stop::Repeat(reason)) => repeats.push(reason),
                }
            }
        }
    }

    fn evicted_until(&self) -> Option<Timestamp> {
        let local = &self.sources[..self.topology.local_count];
        local.iter().find_map(|source| source.select.evicted_until())
    }

    /// Makes a call for a list.
    pub(super) fn look_up<T: Send + 'static, F: Future<Output = SelectResult<T>> + Send + 'static>(
        &self,
        call: impl Fn(Self) -> F + Send + Sync + 'static,
    ) -> Pending<'static, T> {
        Box::pin((self.clone()).repeating(None, Vec::new(), move |fanout, _| call(fanout).err_into()))
    }

    /// Reads a selector. Without `work`, the outcome is always [`PushedDown::Series`].
    pub(super) async fn read(&self, request: &SelectRequest, work: Option<&PushDown>) -> SelectResult<PushedDown> {
        let attempt = |fanout: Self, repeats| async move {
            let total = fanout.trace.total();
            let outcome = total.run(fanout.into_attempt(request, work, repeats)).await?;
            Ok(outcome.try_map(|set| SelectResult::Ok(total.set(set)))?)
        };
        let traced = self.clone().traced(request, work)?;
        traced.repeating(Some(request), Vec::new(), attempt).await
    }

    /// Starts to record the read, if the query asked for an explanation.
    fn traced(mut self, request: &SelectRequest, work: Option<&PushDown>) -> SelectResult<Self> {
        if !self.options.is_nested {
            let names = self.sources.iter().map(|source| &source.name);
            let resumed = work.and_then(|work| Trace::resume(&self.tenant, request, work.whole_range?, names.clone()));
            self.trace = resumed.map_or_else(|| Trace::begin((&self.tenant, request, self.resolution), names), Ok)?;
        }
        Ok(self)
    }

    fn into_attempt<'a>(
        self,
        request: &'a SelectRequest,
        work: Option<&'a PushDown>,
        repeats: Vec<Repeat>,
    ) -> BoxFuture<'a, Result<PushedDown, Stop>> {
        Box::pin(async move { self.attempt(request, work, &repeats).await })
    }

    /// Records that `error` makes the read repeat for `reason`.
    fn repeat_after(&self, error: &SelectError, reason: Repeat) -> Repeat {
        tracing::debug!(%error, "repeating a read");
        self.options.scans.iter().for_each(|scans| _ = scans.fallbacks.inc());
        self.trace.add_repeat(reason);
        reason
    }

    async fn attempt(
        &self,
        request: &SelectRequest,
        work: Option<&PushDown>,
        repeats: &[Repeat],
    ) -> Result<PushedDown, Stop> {
        let offered = work.and_then(aggregation);
        let read = Read {
            aggregated: offered.map(|_| selector_hash(&request.matchers)),
            repeats,
            ..self.read_of(request, work.is_some())
        };
        if work.is_some() && !read.permits_push_down() {
            return Ok(PushedDown::Declined);
        }
        let mut failures = self.failures_of(&request.matchers, request.needed())?;
        let (mut catalogs, mut sessions) = (None, Vec::new());
        if self.needs_catalogs(read) {
            let fetch = self.fetch_catalogs(request, self.likely_scans(read, work), offered.is_some(), &mut failures);
            match fetch.await {
                Ok(fetched) => (catalogs, sessions) = (Some(fetched.0), fetched.1),
                // The sources may still be able to send everything.
                Err(_) if repeats.contains(&Repeat::SourceFailed) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let plan = plan(read, catalogs)?;
        match (&plan, work) {
            (ReadPlan::PushDown(assignment), Some(work)) if !self.trace.is_plan_only() => {
                if let Some(periods) = pushdown::periods(work, &assignment.boundaries) {
                    self.trace.mark_divided();
                    return Ok(PushedDown::Divided(periods));
                }
            }
            (ReadPlan::PushDown(_), _) | (_, None) => {}
            (_, Some(work)) => {
                self.trace.abandon(work.obstacle.unwrap_or(obstacles::NO_SOURCE));
                return Ok(PushedDown::Declined);
            }
        }
        self.record(&plan, work);
        Ok(PushedDown::Series(match plan {
            _ if self.trace.is_plan_only() => Box::new(ReadySet::new(Vec::new(), failures.warnings())),
            ReadPlan::Direct => self.read_first(request, self.failures(request.needed())?).await?,
            ReadPlan::HashJoin => self.join(request).await?.ok_or_else(|| {
                self.trace.add_repeat(Repeat::NotJoinable);
                Stop::Repeat(Repeat::NotJoinable)
            })?,
            ReadPlan::PushDown(assignment) => {
                let set = self.push_down(request, work, &assignment, (failures, sessions)).await;
                set.map_err(|error| {
                    self.trace.abandon(obstacles::FAILED);
                    Stop::Repeat(self.repeat_after(&error, Repeat::PushDownFailed))
                })?
            }
            ReadPlan::SortedMerge(assignment) => {
                drop(sessions);
                let has_failed = repeats.contains(&Repeat::SourceFailed);
                if assignment.is_everything {
                    // The caller may have received some series in order, and a limit counts those.
                    let set = self.merge_everything(request, has_failed).await?;
                    return Ok(PushedDown::Series(set));
                }
                match self.merge(request, &assignment, failures).await {
                    Ok(set) if has_failed || self.topology.is_local() => set,
                    Ok(set) => {
                        let read = Some((self.clone(), request.clone()));
                        Resuming { read, last: None }.around(set)
                    }
                    Err(error) if has_failed => {
                        return Err(Stop::Repeat(self.repeat_after(&error, Repeat::SourceFailedAgain)));
                    }
                    Err(error) if is_retryable(&error) => {
                        return Err(Stop::Repeat(self.repeat_after(&error, Repeat::SourceFailed)));
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }))
    }

    fn record(&self, plan: &ReadPlan, work: Option<&PushDown>) {
        self.trace.add_plan(plan.name());
        match plan {
            ReadPlan::SortedMerge(assignment) | ReadPlan::PushDown(assignment) => {
                for input in &assignment.inputs {
                    (self.trace.source(input.source)).update(|cost| cost.blocks += input.blocks.len() as u64);
                }
            }
            ReadPlan::Direct | ReadPlan::HashJoin => {
                (0..self.selects.len()).for_each(|source| self.trace.source(source).update(|_| {}));
            }
        }
        if !self.topology.is_local()
            && self.trace.lacks_obstacle()
            && let Some(obstacle) = obstacles::before_read(work, self.options.scans.is_some())
        {
            self.trace.add_obstacle(obstacle);
        }
    }
}

/// A sorted merge that, on a retryable error, is planned again and resumes after the last returned series.
struct Resuming {
    /// What is needed to repeat the read; `None` once it has been repeated.
    read: Option<(TenantFanout, SelectRequest)>,
    /// The last series that was returned.
    last: Option<Labels>,
}

impl SetLayer for Resuming {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        Some(match inner.next().await? {
            Ok(mut batch) => {
                let returned = batch.partition_point(|series| Some(&series.labels) <= self.last.as_ref());
                batch.drain(..returned);
                if let Some(series) = batch.last() {
                    self.last = Some(series.labels.clone());
                }
                Ok(batch)
            }
            Err(error) => match self.read.take_if(|_| is_retryable(&error)) {
                Some((fanout, request)) => {
                    let repeats = vec![fanout.repeat_after(&error, Repeat::SourceFailed)];
                    let attempt = |fanout: TenantFanout, repeats| fanout.into_attempt(&request, None, repeats);
                    fanout.repeating(Some(&request), repeats, attempt).await.map(|outcome| {
                        *inner = outcome_of_select(outcome);
                        Vec::new()
                    })
                }
                None => Err(error),
            },
        })
    }
}

/// Returns the series of a read without a push-down.
pub(super) fn outcome_of_select(outcome: PushedDown) -> Box<dyn SeriesSet> {
    match outcome {
        PushedDown::Series(set) => set,
        PushedDown::Divided(_) | PushedDown::Declined => unreachable!("only a push-down is left to the caller"),
    }
}
