//! The way to wrap a source or its response: implement the hooks that change something, and the rest is forwarded.

use super::{
    Catalog, ExemplarSeries, IdentifiedSet, LabelList, LabelQuery, Listed, Pending, PushDown, PushedDown, Select,
    SelectError, SelectRequest, SelectResult, Series, SeriesSet,
};
use crate::{error::Warning, matcher::Matcher, metadata::Metadata, time::TimeRange};
use futures::future::BoxFuture;
use std::sync::Arc;

/// A wrapper around a source. Every layer is a [`Select`], whose methods call the hooks here.
///
/// The shortcuts that return series without [`Self::on_select`] are off unless the layer turns them on.
/// [`Select::distributed`] is never forwarded, because a session would bypass all hooks.
pub trait Layer: Send + Sync {
    /// Whether other processes may deduplicate and aggregate series, which this layer then never sees. If so,
    /// [`Self::on_push_down`] must have the same effect as [`Self::on_select`].
    const PERMITS_PUSH_DOWN: bool;

    /// Returns the wrapped source, for one call.
    fn inner(&self) -> impl Future<Output = SelectResult<Arc<dyn Select>>> + Send;

    /// Handles [`Select::select`].
    fn on_select(&self, request: SelectRequest) -> impl Future<Output = SelectResult<Box<dyn SeriesSet>>> + Send {
        async move { self.inner().await?.select(request).await }
    }

    /// Handles [`Select::select_distributed`], if the layer permits push-down.
    fn on_push_down(
        &self,
        request: &SelectRequest,
        work: &PushDown,
    ) -> impl Future<Output = SelectResult<PushedDown>> + Send {
        async move { self.inner().await?.select_distributed(request, work).await }
    }

    /// Handles [`Select::select_identified`]. By default, the caller falls back to [`Self::on_select`].
    fn on_identified(&self, _request: &SelectRequest, _key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        None
    }

    /// Handles [`Select::catalog`]. By default there is none, so the source is read whole.
    fn on_catalog(&self, _request: &SelectRequest) -> impl Future<Output = SelectResult<Option<Catalog>>> + Send {
        async { Ok(None) }
    }

    /// Handles [`Select::label_names`] and [`Select::label_values`].
    fn on_labels(&self, query: LabelQuery) -> impl Future<Output = SelectResult<LabelList>> + Send {
        async move { query.run(&*self.inner().await?).await }
    }

    /// Handles [`Select::exemplars`].
    fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> impl Future<Output = SelectResult<Listed<ExemplarSeries>>> + Send {
        async move { self.inner().await?.exemplars(selectors, range).await }
    }

    /// Handles [`Select::metadata`].
    fn on_metadata(&self, family: Option<String>) -> impl Future<Output = SelectResult<Listed<Metadata>>> + Send {
        async move { self.inner().await?.metadata(family).await }
    }
}

impl<L: Layer> Select for L {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(self.on_select(request))
    }

    fn select_identified(&self, request: &SelectRequest, key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        self.on_identified(request, key)
    }

    fn select_distributed<'a>(&'a self, request: &'a SelectRequest, work: &'a PushDown) -> Pending<'a, PushedDown> {
        match L::PERMITS_PUSH_DOWN {
            true => Box::pin(self.on_push_down(request, work)),
            false => Box::pin(async { Ok(PushedDown::Declined) }),
        }
    }

    fn catalog<'a>(&'a self, request: &'a SelectRequest) -> Pending<'a, Option<Catalog>> {
        Box::pin(self.on_catalog(request))
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(self.on_labels(LabelQuery::new(None, matchers, range, limit)))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(self.on_labels(LabelQuery::new(Some(name), matchers, range, limit)))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        Box::pin(self.on_exemplars(selectors, range))
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(self.on_metadata(family))
    }
}

/// A wrapper around a [`SeriesSet`]. For one that only checks or changes batches, use [`map_batches`].
pub trait SetLayer: Send + Sized + 'static {
    /// Whether series with raw samples pass through unseen, so that they can be [deferred](SeriesSet::defer).
    const PERMITS_DEFERRING: bool = false;

    /// Returns the next batch, or `None` at the end. An empty batch is skipped.
    fn on_next(
        &mut self,
        inner: &mut Box<dyn SeriesSet>,
    ) -> impl Future<Output = Option<SelectResult<Vec<Series>>>> + Send {
        inner.next()
    }

    /// Returns the number of series that the layer has read but not yet returned.
    fn buffered(&self) -> usize {
        0
    }

    /// Changes the warnings of the wrapped set.
    fn on_warnings(&self, inner: Vec<Warning>) -> Vec<Warning> {
        inner
    }

    /// Changes the queried blocks of the wrapped set.
    fn on_blocks(&self, inner: Vec<String>) -> Vec<String> {
        inner
    }

    /// Wraps `inner` in this layer.
    fn around(self, inner: Box<dyn SeriesSet>) -> Box<dyn SeriesSet> {
        Box::new(Layered { inner, layer: self })
    }
}

struct Layered<L> {
    inner: Box<dyn SeriesSet>,
    layer: L,
}

impl<L: SetLayer> SeriesSet for Layered<L> {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            loop {
                let batch = self.layer.on_next(&mut self.inner).await?;
                if !batch.as_ref().is_ok_and(Vec::is_empty) {
                    return Some(batch);
                }
            }
        })
    }

    fn defer(&mut self, count: usize) -> Option<super::Deferred> {
        L::PERMITS_DEFERRING.then(|| self.inner.defer(count))?
    }

    fn series_max(&self) -> usize {
        match self.inner.series_max() {
            0 => 0,
            known => known.saturating_add(self.layer.buffered()),
        }
    }

    fn warnings(&self) -> Vec<Warning> {
        self.layer.on_warnings(self.inner.warnings())
    }

    fn blocks(&self) -> Vec<String> {
        self.layer.on_blocks(self.inner.blocks())
    }
}

/// Passes each batch of `set` through `change`, which may remove series or fail the read.
pub fn map_batches(
    set: Box<dyn SeriesSet>,
    change: impl FnMut(Vec<Series>) -> SelectResult<Vec<Series>> + Send + 'static,
) -> Box<dyn SeriesSet> {
    MapBatches(change).around(set)
}

struct MapBatches<F>(F);

impl<F: FnMut(Vec<Series>) -> SelectResult<Vec<Series>> + Send + 'static> SetLayer for MapBatches<F> {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        Some(inner.next().await?.and_then(&mut self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;

    /// A layer without hooks, which fails each call that it forwards.
    struct Plain<const PUSH_DOWN: bool>;

    impl<const PUSH_DOWN: bool> Layer for Plain<PUSH_DOWN> {
        const PERMITS_PUSH_DOWN: bool = PUSH_DOWN;

        async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
            Err(SelectError::unavailable("forwarded"))
        }
    }

    #[test]
    fn reads_are_forwarded_and_push_down_only_if_permitted() {
        let (layer, all) = (Plain::<false>, TimeRange::ALL);
        let (request, work) = (SelectRequest::new(Vec::new(), all), PushDown::default());
        assert!(block_on(layer.select(request.clone())).is_err());
        assert!(block_on(layer.label_names(Vec::new(), all, 0)).is_err());
        assert!(block_on(layer.exemplars(Vec::new(), all)).is_err());
        assert!(block_on(layer.metadata(None)).is_err());
        assert!(block_on(Plain::<true>.select_distributed(&request, &work)).is_err());
        assert!(matches!(
            block_on(layer.select_distributed(&request, &work)),
            Ok(PushedDown::Declined)
        ));
        assert!(layer.select_identified(&request, 0).is_none() && layer.distributed().is_none());
    }
}
