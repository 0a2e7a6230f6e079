//! Applies a request's read options to a source: HA deduplication, and whether a partial response is an error.

mod penalty;
pub mod gap_fill;
mod projecting;
pub(crate) mod rules;

pub(crate) use projecting::Downsampling;

use crate::{merge::exemplar, settings::Dedup};
use futures::future::BoxFuture;
use gap_fill::join_replicas;
use model::{
    matcher::Matcher,
    metadata::Metadata,
    select::{
        Deduplication, ExemplarSeries, JoinReplicas, LabelList, Listed, PushDown, Regroup, Select, SelectError,
        SelectRequest, Series, SeriesSet, is_gap,
    },
    time::TimeRange,
};
use projecting::ProjectedSet;
use std::sync::Arc;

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
    async fn series(&self, request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        let set = match self.replica_labels.is_empty() {
            true => self.projected(self.inner.select(request.clone()).await?, &request),
            false => self.deduplicated(request).await?,
        };
        Ok(self.whole(set))
    }

    /// Makes the warnings of `set` an error, unless a partial response is allowed.
    fn whole(&self, set: Box<dyn SeriesSet>) -> Box<dyn SeriesSet> {
        match self.is_strict {
            true => Box::new(StrictSet { set }),
            false => set,
        }
    }

    /// Wraps `set` so that each downsampled series yields the aggregate that the selector needs. Used when series are
    /// not deduplicated.
    fn projected(&self, set: Box<dyn SeriesSet>, request: &SelectRequest) -> Box<dyn SeriesSet> {
        match self.downsampling.clone() {
            Some(downsampling) => Box::new(ProjectedSet {
                hints: request.hints.clone(),
                range: request.range,
                set,
                downsampling,
            }),
            None => set,
        }
    }

    /// Adapts `request` so that it reads the individual replicas that deduplication needs.
    fn replicas_of(&self, request: &SelectRequest) -> SelectRequest {
        // Drop the limit: it counts deduplicated series, so it cannot be applied to replicas.
        let mut replicas = SelectRequest {
            limit: 0,
            ..request.clone()
        };
        replicas.hints.newest_only = false;
        if self.dedup == Dedup::Penalty {
            // The penalty algorithm's choice depends on the start time, so start where Thanos and Prometheus do.
            replicas.range.min = request.range.min.saturating_sub(request.hints.lead_ms);
        }
        replicas
    }

    fn join(&self, request: &SelectRequest) -> JoinReplicas {
        let (dedup, hints, downsampling) = (self.dedup, request.hints.clone(), self.downsampling.clone());
        let range = request.range;
        Arc::new(move |parts| match &downsampling {
            Some(downsampling) => downsampling.join(parts, dedup, (&hints, range)),
            None => join_replicas(parts, dedup, &hints),
        })
    }

    async fn deduplicated(&self, request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        // Request sorted series, because their order decides which replica is preferred.
        let replicas = SelectRequest {
            sorted: true,
            ..self.replicas_of(&request)
        };
        let (set, join) = (self.inner.select(replicas).await?, self.join(&request));
        let change = Regroup::without(&self.replica_labels, request.sorted);
        Ok(change.joining(move |parts| join(parts)).apply(set, &request))
    }

    async fn distributed(
        &self,
        request: &SelectRequest,
        work: &PushDown,
    ) -> Result<Option<Box<dyn SeriesSet>>, SelectError> {
        if work.deduplication.is_some() {
            return Ok(None);
        }
        if self.replica_labels.is_empty() {
            let set = self.inner.select_distributed(request, work).await?;
            return Ok(set.map(|set| self.whole(self.projected(set, request))));
        }
        let (mut replicas, mut work) = (self.replicas_of(request), work.clone());
        if let Some(names) = &mut replicas.hints.labels {
            *names = names.iter().chain(&*self.replica_labels).cloned().collect();
        }
        work.deduplication = Some(Deduplication {
            labels: self.replica_labels.clone(),
            algorithm: self.dedup.name(),
            join: self.join(request),
        });
        let set = self.inner.select_distributed(&replicas, &work).await?;
        Ok(set.map(|set| self.whole(set)))
    }

    /// Awaits a list, and turns its first warning into an error unless a partial response is allowed.
    fn checked<'a, T: 'a>(
        &self,
        response: BoxFuture<'a, Result<Listed<T>, SelectError>>,
    ) -> BoxFuture<'a, Result<Listed<T>, SelectError>> {
        if !self.is_strict {
            return response;
        }
        Box::pin(async move {
            let list = response.await?;
            match list.warnings.first() {
                Some(warning) => Err(SelectError::Unavailable(warning.clone())),
                None => Ok(list),
            }
        })
    }
}

impl Select for Read {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(self.series(request))
    }

    fn select_distributed<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: &'a PushDown,
    ) -> BoxFuture<'a, Result<Option<Box<dyn SeriesSet>>, SelectError>> {
        Box::pin(self.distributed(request, work))
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.checked(self.inner.label_names(matchers, range, limit))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.checked(self.inner.label_values(name, matchers, range, limit))
    }

    fn exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<Listed<ExemplarSeries>, SelectError>> {
        let response = self.checked(self.inner.exemplars(selectors, range));
        if self.replica_labels.is_empty() {
            return response;
        }
        Box::pin(async move {
            let Listed { items, warnings } = response.await?;
            Ok(Listed {
                items: exemplar::join_replicas(items, &self.replica_labels),
                warnings,
            })
        })
    }

    fn metadata(&self, family: Option<String>) -> BoxFuture<'_, Result<Listed<Metadata>, SelectError>> {
        self.checked(self.inner.metadata(family))
    }
}

/// A series set that ends with an error if it warns of missing samples.
struct StrictSet {
    set: Box<dyn SeriesSet>,
}

impl SeriesSet for StrictSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            if let Some(batch) = self.set.next().await {
                return Some(batch);
            }
            let warning = self.set.warnings().into_iter().find(|warning| is_gap(warning));
            warning.map(|warning| Err(SelectError::Unavailable(warning)))
        })
    }

    fn series_max(&self) -> usize {
        self.set.series_max()
    }

    fn warnings(&self) -> Vec<String> {
        let warnings = self.set.warnings().into_iter();
        warnings.filter(|warning| !is_gap(warning)).collect()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}

// An alias that keeps the name from an earlier release compiling.
#[doc(hidden)]
pub use ReadOptions as Reading;
