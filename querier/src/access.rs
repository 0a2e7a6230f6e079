//! Label-based access for reads: a source that has only the series that match a selector.
//!
//! The selector's matchers are added to every request, and the labels of the returned series are checked again, since
//! an endpoint may answer more than it was asked. Label lists cannot be checked that way, so they are built from series.

use futures::future::BoxFuture;
use model::{
    access::Selector,
    label::METRIC_NAME,
    matcher::{Matcher, Pace},
    metadata::{Metadata, MetricType},
    select::{
        ExemplarSeries, FirstTexts, LabelList, Listed, PushDown, Select, SelectError, SelectRequest, Series, SeriesSet,
    },
    time::TimeRange,
};
use std::sync::Arc;

/// The request header in which a query frontend passes on its caller's selector.
pub const SELECTOR_HEADER: &str = "x-narthex-selector";

/// The response header by which a server confirms that it has enforced [`SELECTOR_HEADER`].
pub const ENFORCED_HEADER: &str = "x-narthex-selector-enforced";

type Pending<'a, T> = BoxFuture<'a, Result<T, SelectError>>;

/// Returns a view of `source` with only the series that match `selector`.
pub fn restrict(source: Arc<dyn Select>, selector: &Selector) -> Arc<dyn Select> {
    Arc::new(Restricted {
        source,
        selector: selector.clone(),
    })
}

/// The methods of [`Select`] that this does not implement keep their defaults, which return no data.
struct Restricted {
    source: Arc<dyn Select>,
    selector: Selector,
}

impl Restricted {
    /// Lists the values of the label `name`, or the label names, of the permitted series that satisfy `matchers`.
    async fn list(
        &self,
        name: Option<String>,
        mut matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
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
}

impl Select for Restricted {
    fn select(&self, mut request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        let selector = self.selector.clone();
        request.matchers.extend_from_slice(selector.matchers());
        if let Some(names) = &mut request.hints.labels {
            let checked = selector.matchers().iter().map(|matcher| matcher.name.to_string());
            let mut all = Vec::from_iter(names.iter().cloned().chain(checked));
            all.sort_unstable();
            all.dedup();
            *names = all.into();
        }
        Box::pin(async move {
            let set = self.source.select(request).await?;
            Ok(Box::new(CheckedSet { set, selector }) as _)
        })
    }

    /// Relies on the added matchers alone, since partial aggregates no longer have the labels to check.
    fn select_distributed<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: &'a PushDown,
    ) -> Pending<'a, Option<Box<dyn SeriesSet>>> {
        let mut request = request.clone();
        request.matchers.extend_from_slice(self.selector.matchers());
        Box::pin(async move { self.source.select_distributed(&request, work).await })
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(self.list(None, matchers, range, limit))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(self.list(Some(name), matchers, range, limit))
    }

    fn exemplars(&self, mut selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        for matchers in &mut selectors {
            matchers.extend_from_slice(self.selector.matchers());
        }
        Box::pin(async move {
            let mut found = self.source.exemplars(selectors, range).await?;
            found.items.retain(|series| self.selector.matches(&series.labels));
            Ok(found)
        })
    }

    /// Metadata has no labels, so a family is shown if one of its series is.
    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(async move {
            let mut found = self.source.metadata(family).await?;
            let names = self.list(Some(METRIC_NAME.to_owned()), Vec::new(), TimeRange::ALL, 0);
            let LabelList { items: names, warnings } = names.await?;
            found.items.retain(|Metadata { family, kind, .. }| {
                (suffixes(*kind).iter()).any(|suffix| names.binary_search(&format!("{family}{suffix}")).is_ok())
            });
            found.warnings.extend(warnings);
            Ok(found)
        })
    }
}

/// What the metric names of a family may add to the family's name.
fn suffixes(kind: MetricType) -> &'static [&'static str] {
    match kind {
        MetricType::Counter => &["", "_total"],
        MetricType::Histogram => &["", "_bucket", "_sum", "_count"],
        MetricType::GaugeHistogram => &["", "_bucket", "_gsum", "_gcount"],
        MetricType::Summary => &["", "_sum", "_count"],
        MetricType::Info => &["", "_info"],
        MetricType::Unknown | MetricType::Gauge | MetricType::StateSet => &[""],
    }
}

struct CheckedSet {
    set: Box<dyn SeriesSet>,
    selector: Selector,
}

impl SeriesSet for CheckedSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            loop {
                let mut batch = match self.set.next().await? {
                    Ok(batch) => batch,
                    Err(error) => return Some(Err(error)),
                };
                batch.retain(|series| self.selector.matches(&series.labels));
                if !batch.is_empty() {
                    return Some(Ok(batch));
                }
            }
        })
    }

    fn series_max(&self) -> usize {
        self.set.series_max()
    }

    fn warnings(&self) -> Vec<String> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}
