//! Prometheus as a source of series, without its external labels.

use crate::{
    api::{JsonLabels, Prometheus, Reply},
    read,
};
use model::{
    error::Warning,
    label::{Labels, METRIC_NAME, is_legacy_name},
    matcher::Matcher,
    metadata::{Metadata, MetricType},
    sample::Exemplar,
    select::{
        ExemplarSeries, LabelList, Listed, Pending, ReadySet, Select, SelectError, SelectRequest, Series, SeriesSet,
    },
    time::{TimeRange, Timestamp},
};
use proto::thanos::selectors_to_query;
use serde::{Deserialize, de::DeserializeOwned};
use std::{collections::BTreeMap, sync::Arc};
use storage::chunk::ChunkSamples;

/// The years 1 to 9999, which every version of Prometheus can calculate with.
const TIME_BOUNDS: TimeRange = TimeRange::new(-62_135_596_800_000, 253_402_300_799_999);

pub(crate) struct PrometheusSelect {
    pub(crate) prometheus: Arc<Prometheus>,
    pub(crate) external: Labels,
    /// The oldest time that is requested from Prometheus.
    pub(crate) min_time: Timestamp,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct JsonExemplars {
    series_labels: JsonLabels,
    exemplars: Vec<JsonExemplar>,
}

#[derive(Deserialize)]
struct JsonExemplar {
    labels: JsonLabels,
    value: String,
    timestamp: f64,
}

#[derive(Deserialize)]
struct JsonMetadata {
    r#type: String,
    help: String,
    unit: String,
}

/// Adds a matcher on the metric name if all matchers match the empty string, which Prometheus would reject.
fn anchored(mut matchers: Vec<Matcher>) -> Vec<Matcher> {
    if matchers.iter().all(Matcher::matches_empty) {
        matchers.push(Matcher::not_equal(METRIC_NAME, ""));
    }
    matchers
}

/// A label name as a path segment, in Prometheus's value encoding.
fn escaped(name: &str) -> String {
    if is_legacy_name(name) && !name.starts_with("U__") {
        return name.to_owned();
    }
    let escape = |c: char| match c {
        '_' => "__".to_owned(),
        _ if c.is_ascii_alphabetic() => c.to_string(),
        _ => format!("_{:x}_", u32::from(c)),
    };
    format!("U__{}", name.chars().map(escape).collect::<String>())
}

impl PrometheusSelect {
    fn clamp(&self, range: TimeRange) -> Option<TimeRange> {
        let range = range
            .intersect(TIME_BOUNDS)
            .intersect(TimeRange::new(self.min_time, i64::MAX));
        (range.min <= range.max).then_some(range)
    }

    /// Calls a route that takes a time range and, under `parameter`, an expression made of selectors.
    async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        parameter: &str,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Result<Listed<T>, SelectError> {
        let Some(range) = self.clamp(range) else {
            return Ok(Listed::default());
        };
        let seconds = |at: Timestamp| format!("{:.3}", at as f64 / 1000.0);
        let mut query = vec![("start", seconds(range.min)), ("end", seconds(range.max))];
        if !selectors.is_empty() {
            let selectors: Vec<_> = selectors.into_iter().map(anchored).collect();
            query.push((parameter, selectors_to_query(&selectors)));
        }
        let reply: Reply<Option<Vec<T>>> = self.prometheus.get(path, &query).await?;
        Ok(Listed {
            items: reply.data.unwrap_or_default(),
            warnings: reply.warnings.into_iter().map(Warning::from).collect(),
        })
    }

    async fn strings(
        &self,
        path: &str,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
        let selectors = Vec::from_iter(Some(matchers).filter(|matchers| !matchers.is_empty()));
        let mut list: LabelList = self.list(path, "match[]", selectors, range).await?;
        list.items.sort_unstable();
        if limit > 0 {
            list.items.truncate(limit);
        }
        Ok(list)
    }

    async fn series(&self, request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        let Some(range) = self.clamp(request.range).filter(|_| request.includes_block("")) else {
            return Ok(Box::new(ReadySet::new(Vec::new(), Vec::new())));
        };
        if !request.labels_only {
            let matchers = anchored(request.matchers);
            return read::open(self.prometheus.clone(), self.external.clone(), &matchers, range).await;
        }
        let mut list: Listed<JsonLabels> = self.list("series", "match[]", vec![request.matchers], range).await?;
        list.items.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let origin: Arc<str> = self.prometheus.url().into();
        let series = list.items.into_iter().map(|labels| Series {
            labels: labels.0,
            samples: Box::new(ChunkSamples::new(Vec::new(), origin.clone())),
        });
        Ok(Box::new(ReadySet::new(series.collect(), list.warnings)))
    }
}

/// [`Select::select`] ignores the request's limit, which the wrapper that adds the external labels applies.
impl Select for PrometheusSelect {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(self.series(request))
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(self.strings("labels", matchers, range, limit))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(async move {
            self.strings(&format!("label/{}/values", escaped(&name)), matchers, range, limit)
                .await
        })
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        let exemplar = |exemplar: JsonExemplar| Exemplar {
            labels: exemplar.labels.0,
            value: exemplar.value.parse().unwrap_or(f64::NAN),
            at: (exemplar.timestamp * 1000.0).round() as i64,
        };
        let series = move |series: JsonExemplars| ExemplarSeries {
            labels: series.series_labels.0,
            exemplars: series.exemplars.into_iter().map(exemplar).collect(),
        };
        Box::pin(async move {
            let Listed { items, warnings } = self.list("query_exemplars", "query", selectors, range).await?;
            Ok(Listed {
                items: items.into_iter().map(series).collect(),
                warnings,
            })
        })
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(async move {
            let query = Vec::from_iter(family.map(|family| ("metric", family)));
            let reply: Reply<BTreeMap<String, Vec<JsonMetadata>>> = self.prometheus.get("metadata", &query).await?;
            let items = reply.data.into_iter().flat_map(|(family, entries)| {
                entries.into_iter().map(move |entry| Metadata {
                    family: family.clone(),
                    kind: (0..8)
                        .map(MetricType::from_wire)
                        .find(|kind| kind.as_str() == entry.r#type)
                        .unwrap_or_default(),
                    unit: entry.unit,
                    help: entry.help,
                })
            });
            Ok(Listed {
                items: items.collect(),
                warnings: reply.warnings.into_iter().map(Warning::from).collect(),
            })
        })
    }
}
