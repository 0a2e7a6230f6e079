//! Label-based access for reads: a source that has only the series that match a selector.
//!
//! The selector's matchers are added to every request, and the labels of the returned series are checked again, since
//! an endpoint may answer more than it was asked. Label lists cannot be checked that way, so they are built from series
//! unless all sources are known to match exactly.

use crate::merge::selectors::{list_names, merge_sets};
use futures::FutureExt as _;
use model::{
    access::Selector,
    label::METRIC_NAME,
    matcher::{Matcher, Pace},
    metadata::Metadata,
    select::{
        ExemplarSeries, FirstTexts, LabelList, LabelQuery, Layer, Listed, PushDown, PushedDown, Select, SelectRequest,
        SelectResult, Series, SeriesSet, map_batches,
    },
    time::TimeRange,
};
use std::sync::Arc;

/// The request header in which a query frontend passes on its caller's selector.
pub const SELECTOR_HEADER: &str = "x-narthex-selector";

/// The response header by which a server confirms that it has enforced [`SELECTOR_HEADER`].
pub const ENFORCED_HEADER: &str = "x-narthex-selector-enforced";

/// The request header in which access control names the credentials of a request, replacing what the client sent.
pub const CREDENTIAL_HEADER: &str = "x-narthex-credential";

/// A request extension that marks a caller who may not use the rules API. The API is not advertised to that caller.
#[derive(Debug, Clone, Copy, Default)]
pub struct WithoutRulesApi;

pub(crate) struct Restricted {
    pub(crate) source: Arc<dyn Select>,
    pub(crate) selector: Selector,
    pub(crate) has_exact_lookups: bool,
}

impl Restricted {
    /// Selects the series that match the selector's alternative `index`, and none before it.
    async fn select_part(&self, mut request: SelectRequest, index: usize) -> SelectResult<Box<dyn SeriesSet>> {
        let selector = self.selector.clone();
        request.matchers.extend_from_slice(&selector.alternatives()[index]);
        Ok(map_batches(self.source.select(request).await?, move |mut batch| {
            batch.retain(|series| selector.position(&series.labels) == Some(index));
            Ok(batch)
        }))
    }
}

impl Layer for Restricted {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.source.clone())
    }

    async fn on_select(&self, mut request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        if let count @ 2.. = self.selector.alternatives().len() {
            (request.sorted, request.hints.labels) = (true, None);
            let parts = Vec::from_iter((0..count).map(|index| self.select_part(request.clone(), index).boxed()));
            return merge_sets(parts).await;
        }
        if let Some(names) = &mut request.hints.labels {
            let checked = self.selector.matchers().iter().map(|matcher| matcher.name.to_string());
            let mut all = Vec::from_iter(names.iter().cloned().chain(checked));
            all.sort_unstable();
            all.dedup();
            *names = all.into();
        }
        self.select_part(request, 0).await
    }

    /// Relies on the added matchers alone, since partial aggregates no longer have the labels to check.
    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        let [matchers] = self.selector.alternatives() else {
            return Ok(PushedDown::Declined);
        };
        let mut request = request.clone();
        request.matchers.extend_from_slice(matchers);
        self.source.select_distributed(&request, work).await
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        let LabelQuery {
            name,
            mut matchers,
            range,
            limit,
            ..
        } = query;
        if self.has_exact_lookups {
            let mut list = list_names(&*self.source, name, self.selector.narrow(&[matchers]), range, limit).await?;
            list.items.truncate(if limit == 0 { usize::MAX } else { limit });
            return Ok(list);
        }
        // Thanos rejects a request that has matchers on external labels only.
        matchers.push(Matcher::not_equal(METRIC_NAME, ""));
        let mut request = SelectRequest::new(matchers, range);
        (request.labels_only, request.sorted) = (true, false);
        request.hints.labels = name.clone().map(|name| [name].into());
        let (mut set, mut texts, mut pace) = (self.select(request).await?, FirstTexts::new(limit), Pace::default());
        while let Some(batch) = set.next().await {
            for Series { labels, .. } in batch? {
                match &name {
                    Some(name) => labels.get(name).map_or(Ok(()), |value| texts.add(value))?,
                    None => labels.iter().try_for_each(|(name, _)| texts.add(name))?,
                }
            }
            // Lets a timeout or a disconnected client end the scan.
            pace.pause().await;
        }
        Ok(texts.into_list(set.warnings()))
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let mut found = self.source.exemplars(self.selector.narrow(&selectors), range).await?;
        found.items.retain(|series| self.selector.matches(&series.labels));
        Ok(found)
    }

    /// Metadata has no labels, so a family is shown if one of its series is.
    async fn on_metadata(&self, family: Option<String>) -> SelectResult<Listed<Metadata>> {
        let mut found = self.source.metadata(family).await?;
        let names = self.label_values(METRIC_NAME.to_owned(), Vec::new(), TimeRange::ALL, 0);
        let LabelList { items: names, warnings } = names.await?;
        found.items.retain(|Metadata { family, kind, .. }| {
            (kind.suffixes().iter()).any(|suffix| names.binary_search(&format!("{family}{suffix}")).is_ok())
        });
        found.warnings.extend(warnings);
        Ok(found)
    }
}
