//! External labels: labels that a source adds to all of its series.
//!
//! [`WithExternalLabels`] wraps any [`Select`], such as the head; the gateway does the same for bucket blocks. As in
//! Thanos, an external label overrides a series label of the same name.

use super::{
    Conflict, MergedSamples,
    identified::{WithLabels, by_labels},
};
use model::{
    external::rewrite_selectors,
    label::Labels,
    matcher::Matcher,
    select::{
        Catalog, ExemplarSeries, IdentifiedSet, LabelList, LabelQuery, Layer, Listed, Pending, ReadySet, Regroup,
        Select, SelectError, SelectRequest, SelectResult, SeriesSet,
    },
    time::TimeRange,
};
use std::sync::Arc;

pub use model::external::rewrite_matchers;

/// Returns `labels` with the `external` labels added, overriding those of the same name.
pub fn with_external(labels: &Labels, external: &Labels) -> Labels {
    labels.overridden_by(external)
}

/// Wraps a source and adds external labels to its series.
pub struct WithExternalLabels {
    inner: Arc<dyn Select>,
    external: Labels,
}

impl WithExternalLabels {
    /// Adds `external` to every series of `inner`.
    pub fn new(inner: Arc<dyn Select>, external: Labels) -> Self {
        Self { inner, external }
    }

    /// Returns `request` for the inner source, with these `matchers`.
    fn inner_request(&self, request: &SelectRequest, matchers: Vec<Matcher>) -> SelectRequest {
        let mut own = SelectRequest {
            matchers,
            ..request.clone()
        };
        if let Some(margin) = &mut own.margin
            && margin.labels.iter().any(|name| self.external.get(name).is_some())
        {
            margin.labels = Arc::default();
        }
        own
    }

    /// Whether any series that `request` selects may already have a label with the same name as an external label.
    async fn may_collide(&self, request: &SelectRequest) -> Result<bool, SelectError> {
        for (name, _) in self.external.iter() {
            let values = |matchers| self.inner.label_values(name.to_owned(), matchers, request.range, 1);
            // Usually no series at all has the label, which the index knows without evaluating matchers.
            let none = LabelList::default();
            if values(Vec::new()).await? != none && values(request.matchers.clone()).await? != none {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Layer for WithExternalLabels {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.inner.clone())
    }

    async fn on_select(&self, mut request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        if self.external.is_empty() {
            return self.inner.select(request).await;
        }
        let Some(own) = rewrite_matchers(&request.matchers, &self.external) else {
            return Ok(Box::new(ReadySet::new(Vec::new(), Vec::new())));
        };
        request = self.inner_request(&request, own);
        let mut unlimited = SelectRequest {
            limit: 0,
            ..request.clone()
        };
        let set = self.inner.select(unlimited.clone()).await?;
        // Check for label name collisions after the select, so that the check covers every series in `set`.
        if !self.may_collide(&request).await? {
            return Ok(Regroup::adding(self.external.clone(), request.sorted).apply(set, &request));
        }
        // Overriding a label can make two series equal. Detecting that needs sorted input with all labels.
        let set = if request.sorted {
            set
        } else {
            drop(set);
            unlimited.sorted = true;
            self.inner.select(unlimited).await?
        };
        let change = Regroup::overriding(self.external.clone(), self.external.pair(0).0);
        // Resolve conflicts as the bucket does, so that writing the head to a block changes no result.
        let merge = |parts| MergedSamples::of(parts, Conflict::Majority);
        Ok(change.joining(merge).apply(set, &request))
    }

    fn on_identified(&self, request: &SelectRequest, key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        let request = request.clone();
        let Some(matchers) = rewrite_matchers(&request.matchers, &self.external) else {
            return Some(Box::pin(async move { by_labels(self, &request, key).await }));
        };
        let own = self.inner_request(&request, matchers);
        let set = self.inner.select_identified(&own, key)?;
        Some(Box::pin(async move {
            let set = set.await?;
            match self.may_collide(&own).await? {
                true => by_labels(self, &request, key).await,
                false => Ok(Box::new(WithLabels::new(set, self.external.clone(), key)) as Box<dyn IdentifiedSet>),
            }
        }))
    }

    async fn on_catalog(&self, request: &SelectRequest) -> SelectResult<Option<Catalog>> {
        let Some(matchers) = rewrite_matchers(&request.matchers, &self.external) else {
            return Ok(Some(Catalog::default()));
        };
        let own = SelectRequest {
            matchers,
            ..request.clone()
        };
        self.inner.catalog(&own).await
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        let LabelQuery { range, limit, .. } = query;
        let Some(own) = rewrite_matchers(&query.matchers, &self.external) else {
            return Ok(LabelList::default());
        };
        let Some(name) = query.name else {
            let mut list = self.inner.label_names(own, range, limit).await?;
            if !list.items.is_empty() {
                list.items.extend(self.external.iter().map(|(name, _)| name.to_owned()));
                list.items.sort_unstable();
                list.items.dedup();
                if limit > 0 {
                    list.items.truncate(limit);
                }
            }
            return Ok(list);
        };
        let Some(value) = self.external.get(&name) else {
            return self.inner.label_values(name, own, range, limit).await;
        };
        // Return the external value only if some series matches, which a label names query reveals.
        let mut list = self.inner.label_names(own, range, 1).await?;
        if !list.items.is_empty() {
            list.items = vec![value.to_owned()];
        }
        Ok(list)
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let own = rewrite_selectors(&selectors, &self.external);
        if own.is_empty() {
            return Ok(Listed::default());
        }
        let mut found = self.inner.exemplars(own, range).await?;
        for series in &mut found.items {
            series.labels = with_external(&series.labels, &self.external);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::{ChunkSamples, encode_floats};
    use futures::executor::block_on;
    use futures::future::BoxFuture;
    use model::sample::SampleBuffer;
    use model::{matcher::MatchOp, select::Series};
    use proptest::prelude::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        Labels::new(pairs.iter().copied()).unwrap()
    }

    /// A source of fixed one-sample series that drops labels whenever the hints allow.
    struct Fixed(Vec<(Labels, i64)>);

    impl Fixed {
        fn matching(&self, matchers: &[Matcher]) -> Vec<&(Labels, i64)> {
            let fits = |labels: &Labels| matchers.iter().all(|m| m.matches(labels.get(&m.name).unwrap_or("")));
            self.0.iter().filter(|(labels, _)| fits(labels)).collect()
        }
    }

    impl Select for Fixed {
        fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
            let shown = request.hints.labels.filter(|_| !request.sorted);
            let is_shown = |name: &str| {
                shown
                    .as_ref()
                    .is_none_or(|names| names.iter().any(|shown| shown == name))
            };
            let series = self.matching(&request.matchers).into_iter().map(|(labels, at)| {
                let chunks = vec![encode_floats(&[*at], &[*at as f64])];
                Series {
                    labels: Labels::new(labels.iter().filter(|(name, _)| is_shown(name))).unwrap(),
                    samples: Box::new(ChunkSamples::new(chunks, "test".into())),
                }
            });
            let set: Box<dyn SeriesSet> = Box::new(ReadySet::new(series.collect(), vec!["warned".into()]));
            Box::pin(async { Ok(set) })
        }

        fn label_names(
            &self,
            matchers: Vec<Matcher>,
            _: TimeRange,
            _: usize,
        ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
            let names = self
                .matching(&matchers)
                .into_iter()
                .flat_map(|(labels, _)| labels.iter().map(|(n, _)| n.into()));
            let mut items: Vec<String> = names.collect();
            items.sort();
            items.dedup();
            Box::pin(async {
                Ok(LabelList {
                    items,
                    warnings: vec![],
                })
            })
        }

        fn label_values(
            &self,
            name: String,
            matchers: Vec<Matcher>,
            _: TimeRange,
            _: usize,
        ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
            let values = self
                .matching(&matchers)
                .into_iter()
                .filter_map(|(labels, _)| labels.get(&name).map(str::to_owned));
            let items = values.collect();
            Box::pin(async {
                Ok(LabelList {
                    items,
                    warnings: vec![],
                })
            })
        }
    }

    fn drain(set: &mut dyn SeriesSet) -> Vec<Series> {
        std::iter::from_fn(|| block_on(set.next()))
            .flat_map(Result::unwrap)
            .collect()
    }

    fn wrapped() -> WithExternalLabels {
        let inner = Fixed(vec![
            (labels(&[("a", "1")]), 10),
            (labels(&[("a", "1"), ("b", "1")]), 20),
            (labels(&[("a", "1"), ("c", "own")]), 30),
        ]);
        WithExternalLabels::new(Arc::new(inner), labels(&[("c", "x"), ("zone", "z")]))
    }

    #[test]
    fn adding_external_labels_resorts_series_and_merges_those_that_become_equal() {
        let select = wrapped();
        let mut set = block_on(select.select(SelectRequest::new(vec![], TimeRange::ALL))).unwrap();
        let series = drain(&mut *set);
        assert_eq!(set.warnings(), ["warned"]);
        let shown: Vec<String> = series.iter().map(|series| series.labels.to_string()).collect();
        assert_eq!(
            shown,
            [r#"{a="1", b="1", c="x", zone="z"}"#, r#"{a="1", c="x", zone="z"}"#]
        );
        let mut buffer = SampleBuffer::default();
        series[1].samples.read(TimeRange::ALL, &mut buffer).unwrap();
        assert_eq!(buffer.timestamps, [10, 30]);
        assert_eq!(series[1].samples.chunks().unwrap().len(), 2);
    }

    #[test]
    fn label_projection_does_not_merge_distinct_series() {
        let mut request = SelectRequest::new(vec![], TimeRange::ALL);
        (request.sorted, request.hints.labels) = (false, Some([].into()));
        let mut set = block_on(wrapped().select(request)).unwrap();
        assert_eq!(drain(&mut *set).len(), 2);
    }

    #[test]
    fn matchers_on_external_labels_are_evaluated_by_the_wrapper() {
        let select = wrapped();
        let count = |matcher: Matcher| {
            let mut set = block_on(select.select(SelectRequest::new(vec![matcher], TimeRange::ALL))).unwrap();
            drain(&mut *set).len()
        };
        assert_eq!(count(Matcher::equal("c", "x")), 2);
        assert_eq!(count(Matcher::equal("c", "own")), 0);
        assert_eq!(count(Matcher::new(MatchOp::NotRegex, "zone", "y.*").unwrap()), 2);
        assert_eq!(count(Matcher::equal("b", "1")), 1);
        let values = |name: &str, matcher| block_on(select.label_values(name.into(), vec![matcher], TimeRange::ALL, 0));
        assert_eq!(values("zone", Matcher::equal("b", "1")).unwrap().items, ["z"]);
        assert!(values("zone", Matcher::equal("b", "2")).unwrap().items.is_empty());
        assert_eq!(values("b", Matcher::equal("zone", "z")).unwrap().items, ["1"]);
        let names = block_on(select.label_names(vec![Matcher::equal("b", "1")], TimeRange::ALL, 0)).unwrap();
        assert_eq!(names.items, ["a", "b", "c", "zone"]);
    }

    proptest! {
        #[test]
        fn external_labels_override_series_labels(
            own in proptest::collection::btree_map("[a-e]", "[0-9]", 0..5),
            external in proptest::collection::btree_map("[a-e]", "[x-z]", 0..5),
        ) {
            let mut expected = own.clone();
            expected.extend(external.clone());
            let merged = with_external(&Labels::new(own).unwrap(), &Labels::new(external).unwrap());
            prop_assert_eq!(merged, Labels::new(expected).unwrap());
        }
    }
}
