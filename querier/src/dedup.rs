//! Applies a request's read options to a source: HA deduplication, and whether a partial response is an error.

mod flaw;
mod strict;
mod penalty;
mod projecting;
pub(crate) mod rules;

pub use penalty::by_penalty;
pub(crate) use projecting::Downsampling;
pub(crate) use strict::incomplete;

use crate::{
    groups::{Group, Groups},
    merge::exemplar,
    replica_labels::{self, ReplicaLabels},
    settings::Dedup,
};
use futures::future::BoxFuture;
use model::{
    error::Warning,
    label::Labels,
    matcher::Matcher,
    metadata::Metadata,
    select::{
        Deduplication, ExemplarSeries, Hints, JoinReplicas, LabelList, LabelQuery, Layer, Listed, Margin, PushDown,
        PushedDown, Samples, Select, SelectError, SelectRequest, SelectResult, Series, SeriesSet, SetLayer,
    },
    time::TimeRange,
};
use penalty::{PenaltySamples, adjusts_counters};
use std::sync::Arc;
use storage::replicas::{MARGIN_MS, Merged};
use strict::Strict;

/// The read options of a request: partial response and HA deduplication.
pub struct ReadOptions {
    /// Whether a failing source gives a partial result with a warning instead of an error.
    pub partial: bool,
    /// The labels that distinguish HA replicas. If empty, series are not deduplicated.
    pub replica_labels: Arc<[String]>,
    /// The deduplication algorithm.
    pub dedup: Dedup,
}

impl ReadOptions {
    /// Options that allow a partial response and return each HA replica as it is stored.
    pub(crate) fn as_stored(dedup: Dedup) -> Self {
        Self {
            partial: true,
            replica_labels: Arc::default(),
            dedup,
        }
    }

    /// Returns how far beyond its time range a read with these options depends on the samples.
    pub(crate) fn margin_ms(&self) -> i64 {
        match self.dedup {
            Dedup::Gaps if !self.replica_labels.is_empty() => MARGIN_MS,
            _ => 0,
        }
    }

    pub(crate) fn replicas(&self) -> ReplicaLabels {
        ReplicaLabels::new(self.replica_labels.clone(), self.dedup)
    }

    /// Wraps `inner` so that reads use these options.
    pub fn of(&self, inner: Arc<dyn Select>) -> Arc<dyn Select> {
        if self.partial && self.replica_labels.is_empty() {
            return inner;
        }
        self.wrap(inner, None)
    }

    /// Like [`Self::of`], for a PromQL query over a source that may return downsampled data.
    pub(crate) fn of_downsampled(&self, inner: Arc<dyn Select>, downsampling: Arc<Downsampling>) -> Arc<dyn Select> {
        self.wrap(inner, Some(downsampling))
    }

    fn wrap(&self, inner: Arc<dyn Select>, downsampling: Option<Arc<Downsampling>>) -> Arc<dyn Select> {
        Arc::new(Read {
            downsampling,
            inner,
            is_strict: !self.partial,
            replica_labels: self.replica_labels.clone(),
            dedup: self.dedup,
        })
    }
}

struct Read {
    inner: Arc<dyn Select>,
    downsampling: Option<Arc<Downsampling>>,
    is_strict: bool,
    replica_labels: Arc<[String]>,
    dedup: Dedup,
}

impl Read {
    /// Awaits a call to the sources, during which a failed HA replica may be substituted by another.
    async fn of_any_replica<T>(&self, call: impl Future<Output = T>) -> T {
        model::select::replicas::scope(self.replica_labels.clone(), call).await
    }

    /// Makes the warnings of `set` an error, unless a partial response is allowed.
    fn whole(&self, set: Box<dyn SeriesSet>, hints: &Hints) -> SelectResult<Box<dyn SeriesSet>> {
        match self.is_strict {
            true => Strict::of(set, hints),
            false => Ok(set),
        }
    }

    /// Wraps `set` so that each downsampled series yields the aggregate that the selector needs. Used when series are
    /// not deduplicated.
    fn projected(&self, set: Box<dyn SeriesSet>, request: &SelectRequest) -> Box<dyn SeriesSet> {
        let Some(downsampling) = self.downsampling.clone() else {
            return set;
        };
        Projected(downsampling, request.hints.clone(), request.range).around(set)
    }

    /// Adapts `request` so that it reads the individual replicas that deduplication needs.
    fn replicas_of(&self, request: &SelectRequest) -> SelectRequest {
        // Drop the limit: it counts deduplicated series, so it cannot be applied to replicas.
        let mut replicas = SelectRequest {
            limit: 0,
            ..request.clone()
        };
        replicas.hints.newest_only = false;
        match self.dedup {
            // The penalty algorithm's choice depends on the start time, so start where Thanos and Prometheus do.
            Dedup::Penalty => replicas.range.min = request.range.min.saturating_sub(request.hints.lead_ms),
            Dedup::Gaps if request.labels_only => {}
            Dedup::Gaps => {
                replicas.range = request.range.widened(MARGIN_MS);
                replicas.margin = Some(Margin {
                    needed: request.range,
                    newest_only: request.hints.newest_only,
                    labels: self.replica_labels.clone(),
                });
            }
        }
        replicas
    }

    fn join(&self, request: &SelectRequest) -> JoinReplicas {
        let (dedup, hints, downsampling) = (self.dedup, request.hints.clone(), self.downsampling.clone());
        let range = request.range;
        Arc::new(move |parts| match &downsampling {
            Some(downsampling) => downsampling.join(parts, dedup, (&hints, range)),
            None => join_replicas(parts, dedup, (&hints, range)),
        })
    }

    async fn deduplicated(&self, request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        // Request sorted series, because their order decides which replica is preferred.
        let replicas = SelectRequest {
            sorted: true,
            ..self.replicas_of(&request)
        };
        let names = replica_labels::in_use(&*self.inner, &replicas, &self.replica_labels).await;
        if names.is_empty() {
            let set = self.of_any_replica(self.inner.select(request.clone())).await?;
            return Ok(self.projected(set, &request));
        }
        let (join, labels) = (self.join(&request), ReplicaLabels::new(names.clone(), self.dedup));
        if !request.sorted && request.limit == 0 {
            let groups = Groups::open(self.inner.clone(), replicas, &names);
            return Ok(Box::new(Joined(self.of_any_replica(groups).await?, labels, join)));
        }
        let set = self.of_any_replica(self.inner.select(replicas)).await?;
        let change = labels.regroup(request.sorted);
        Ok(change.joining(move |parts| join(parts)).apply(set, &request))
    }

    /// Fails if the list may be incomplete, unless a partial response is allowed.
    fn checked<T>(&self, list: Listed<T>) -> SelectResult<Listed<T>> {
        if self.is_strict {
            Strict::default().check(&list.warnings)?;
        }
        Ok(list)
    }
}

impl Layer for Read {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.inner.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let set = match self.replica_labels.is_empty() {
            true => self.projected(self.inner.select(request.clone()).await?, &request),
            false => self.deduplicated(request.clone()).await?,
        };
        self.whole(set, &request.hints)
    }

    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        if work.deduplication.is_some() {
            return Ok(PushedDown::Declined);
        }
        let mut work = work.clone();
        // Other processes do not learn of a bitwise operator, so they must send their downsampled series.
        let estimates = self.downsampling.clone().filter(|_| !request.hints.needs_all_bits);
        work.estimates = estimates.map(|downsampling| downsampling as _);
        if self.replica_labels.is_empty() {
            let set = self.inner.select_distributed(request, &work).await?;
            return set.try_map(|set| self.whole(self.projected(set, request), &request.hints));
        }
        let mut replicas = self.replicas_of(request);
        if let Some(names) = &mut replicas.hints.labels {
            *names = names.iter().chain(&*self.replica_labels).cloned().collect();
        }
        work.deduplication = Some(Deduplication {
            labels: self.replica_labels.clone(),
            algorithm: self.dedup.name(),
            join: self.join(request),
        });
        let set = self
            .of_any_replica(self.inner.select_distributed(&replicas, &work))
            .await?;
        set.try_map(|set| self.whole(set, &request.hints))
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        let lists_replicas = (query.name.as_ref()).is_some_and(|name| self.replica_labels.contains(name));
        let call = query.run(&*self.inner);
        self.checked(if lists_replicas {
            call.await?
        } else {
            self.of_any_replica(call).await?
        })
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let mut found = self.checked(self.of_any_replica(self.inner.exemplars(selectors, range)).await?)?;
        if !self.replica_labels.is_empty() {
            let labels = ReplicaLabels::new(self.replica_labels.clone(), self.dedup);
            found.items = exemplar::join_replicas(found.items, &labels);
        }
        Ok(found)
    }

    async fn on_metadata(&self, family: Option<String>) -> SelectResult<Listed<Metadata>> {
        self.checked(self.of_any_replica(self.inner.metadata(family)).await?)
    }
}

/// One series for each group of HA replicas.
struct Joined(Groups, ReplicaLabels, JoinReplicas);

impl SeriesSet for Joined {
    fn next(&mut self) -> BoxFuture<'_, Option<SelectResult<Vec<Series>>>> {
        Box::pin(async {
            let groups = self.0.next().await;
            let join = |key: &Labels, members: Vec<Series>| Series {
                labels: match self.1.shard(&members[0].labels) {
                    Some(_) => self.1.merged(&members[0].labels),
                    None => key.clone(),
                },
                samples: (self.2)(members.into_iter().map(|member| member.samples).collect()),
            };
            let batch = groups.map(|groups| {
                let mut batch = Vec::with_capacity(groups.len());
                for Group { key, mut members } in groups {
                    while let Some(shard) = self.1.take_shard(&mut members) {
                        batch.push(join(&key, shard));
                    }
                    batch.push(join(&key, members));
                }
                batch
            });
            Some(batch).filter(|batch| !batch.as_ref().is_ok_and(Vec::is_empty))
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        self.0.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.0.blocks()
    }
}

/// Projects downsampled series for the selector with these hints and this range.
struct Projected(Arc<Downsampling>, Hints, TimeRange);

impl SetLayer for Projected {
    const PERMITS_DEFERRING: bool = true;

    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        let batch = inner.next().await?;
        let project = |series| self.0.project(series, (&self.1, self.2));
        Some(batch.map(|batch| batch.into_iter().map(project).collect()))
    }
}

/// Joins the raw samples of the replicas of one series, for a selector with these hints and this range.
pub(crate) fn join_replicas(
    replicas: Vec<Box<dyn Samples>>,
    dedup: Dedup,
    (hints, range): (&Hints, TimeRange),
) -> Box<dyn Samples> {
    let counter = adjusts_counters(&hints.function);
    match dedup {
        // Apply the penalty algorithm even to a counter with one replica, because Thanos removes its resets too.
        Dedup::Penalty if counter || replicas.len() > 1 => {
            Box::new(PenaltySamples::new(replicas, counter, hints.lead_ms))
        }
        _ => Merged::of(replicas, hints.reading, range),
    }
}
