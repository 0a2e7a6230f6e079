//! Plans and runs the read of a selector, and plans it again if the plan fails. Each [`Repeat`] rules a plan out.

use super::{
    TenantFanout,
    observed::Trace,
    obstacles,
    plan::{Read, ReadPlan, Repeat, plan},
    pushdown::{self, aggregation},
    selector_hash,
};
use crate::merge::OnFailure as _;
use model::{
    label::Labels,
    select::{
        Pending, PushDown, PushedDown, ReadySet, SelectError, SelectRequest, SelectResult, Series, SeriesSet, SetLayer,
    },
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
    /// Reads a selector, and records a trace if the query asked for an explanation. Without `work`, the outcome is
    /// always [`PushedDown::Series`].
    pub(super) async fn read_traced(
        &self,
        request: &SelectRequest,
        work: Option<&PushDown>,
    ) -> SelectResult<PushedDown> {
        let mut traced = self.clone();
        if !self.options.is_nested {
            let names = self.sources.iter().map(|source| &source.name);
            traced.trace =
                match work.and_then(|work| Trace::resume(&self.tenant, request, work.whole_range?, names.clone())) {
                    Some(trace) => trace,
                    None => Trace::begin((&self.tenant, request, self.resolution), names)?,
                };
        }
        let total = traced.trace.total();
        let outcome = total.run(traced.read(request, work, Vec::new())).await?;
        outcome.try_map(|set| Ok(total.set(set)))
    }

    fn read<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: Option<&'a PushDown>,
        mut repeats: Vec<Repeat>,
    ) -> Pending<'a, PushedDown> {
        Box::pin(async move {
            loop {
                match self.without_eviction(|| self.attempt(request, work, &repeats)).await {
                    Ok(outcome) => return Ok(outcome),
                    Err(Stop::Failed(error)) => return Err(error),
                    Err(Stop::Repeat(reason)) => repeats.push(reason),
                }
            }
        })
    }

    /// Makes `call`, and repeats it if this process deleted local blocks meanwhile. Its gateway may have skipped their
    /// copies in the bucket.
    pub(super) async fn without_eviction<F: Future>(&self, call: impl Fn() -> F) -> F::Output {
        let local = &self.sources[..self.topology.local_count];
        let evicted_until = || local.iter().find_map(|source| source.select.evicted_until());
        loop {
            let (before, response) = (evicted_until(), call().await);
            if evicted_until() == before {
                return response;
            }
            self.trace.add_repeat(Repeat::BlocksEvicted);
        }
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
                    fanout.read(&request, None, repeats).await.map(|outcome| {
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
