//! Tests of series that have their own `tenant_id` label, on an endpoint that returns all tenants.

use super::*;
use futures::future::BoxFuture;
use model::{
    select::{ExemplarSeries, LabelList, LabelQuery, Listed, ReadySet, SelectError, SelectRequest, Series, SeriesSet},
    time::TimeRange,
};
use std::collections::BTreeSet;
use storage::chunk::ChunkSamples;

type Pending<'a, T> = BoxFuture<'a, Result<T, SelectError>>;

fn labels(text: &str) -> Labels {
    Labels::new(text.split_whitespace().map(|pair| pair.split_once('=').unwrap())).unwrap()
}

fn fits(matchers: &[Matcher], labels: &Labels) -> bool {
    (matchers.iter()).all(|matcher| matcher.matches(labels.get(&matcher.name).unwrap_or("")))
}

/// Pairs of external labels and series labels.
#[derive(Clone)]
struct Stored(Vec<(&'static str, &'static str)>);

const RECEIVER: &str = "receive_replica=r.0 tenant_id=b";

fn stored() -> Stored {
    Stored(vec![
        (RECEIVER, "__name__=own job=shop"),
        ("receive_replica=r.0 tenant_id=c", "__name__=other"),
        ("site=eu", "__name__=plain"),
        ("site=eu", "__name__=total secret=1 tenant_id=b"),
    ])
}

impl Stored {
    fn matching(&self, matchers: &[Matcher], blocks: &[Matcher]) -> BTreeSet<Labels> {
        let series = self.0.iter().filter(|(external, _)| fits(blocks, &labels(external)));
        let series = series.map(|(external, own)| labels(own).overridden_by(&labels(external)));
        series.filter(|series| fits(matchers, series)).collect()
    }

    fn lookup(&self, query: &LabelQuery) -> Pending<'_, LabelList> {
        let mut found = super::super::lookup::Lookup::new(query);
        for series in self.matching(&query.matchers, &[]) {
            found.add_series(&series).unwrap();
        }
        Box::pin(std::future::ready(Ok(found.finish())))
    }
}

impl Select for Stored {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        let series = |labels| Series {
            labels,
            samples: Box::new(ChunkSamples::new(Vec::new(), "test".into())),
        };
        let found = self.matching(&request.matchers, &request.blocks);
        let set = ReadySet::new(found.into_iter().map(series).collect(), Vec::new());
        Box::pin(async { Ok(Box::new(set) as _) })
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        self.lookup(&LabelQuery::new(None, matchers, range, limit))
    }

    fn label_values(&self, name: String, matchers: Vec<Matcher>, range: TimeRange, n: usize) -> Pending<'_, LabelList> {
        self.lookup(&LabelQuery::new(Some(name), matchers, range, n))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, _: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        let found = BTreeSet::from_iter(selectors.iter().flat_map(|matchers| self.matching(matchers, &[])));
        let series = |labels| ExemplarSeries {
            labels,
            exemplars: Vec::new(),
        };
        let (items, warnings) = (found.into_iter().map(series).collect(), Vec::new());
        Box::pin(async { Ok(Listed { items, warnings }) })
    }
}

fn querier(stored: Stored, announced: &[&str], tenant: &str) -> ByLabelSet {
    let sets = Vec::from_iter(announced.iter().map(|set| labels(set)));
    let (all, tenant) = (Arc::new(stored), Tenant::new(tenant).unwrap());
    let sets = LabelSets::new("endpoint q".into(), &sets);
    ByLabelSet::new((all.clone(), all), (&tenant, &Tenant::default()), sets)
}

/// Asserts that series and label value lookups return these metric names, with that warning or none. Also checks that
/// the label name `secret` is listed only if the metric `total` is expected.
async fn expect(source: &dyn Select, names: &[&str], warning: Option<&str>) {
    let matchers = vec![Matcher::not_equal("__name__", ""), Matcher::not_equal("job", "none")];
    let request = SelectRequest::new(matchers.clone(), TimeRange::ALL);
    let (mut set, mut series) = (source.select(request).await.unwrap(), Vec::new());
    while let Some(batch) = set.next().await {
        series.extend(batch.unwrap().iter().map(|one| one.labels.metric_name().to_owned()));
    }
    let values = source.label_values("__name__".into(), Vec::new(), TimeRange::ALL, 0);
    let values = values.await.unwrap();
    for (mut found, warnings) in [(series, set.warnings()), (values.items, values.warnings)] {
        found.sort();
        assert_eq!(found, names);
        assert_eq!(warnings.is_empty(), warning.is_none(), "{warnings:?}");
        assert!(warnings.iter().all(|text| text.text.contains(warning.unwrap())));
    }
    let found = source.label_names(matchers, TimeRange::ALL, 0).await.unwrap().items;
    assert_eq!(found.contains(&"secret".to_owned()), names.contains(&"total"));
}

#[tokio::test]
async fn external_labels_decide_the_tenant_behind_a_thanos_querier() {
    let sets = [RECEIVER, "receive_replica=r.0 tenant_id=c", "site=eu"];
    let with_selector = sets.map(|set| format!("{set} region=west"));
    for sets in [sets, [0, 1, 2].map(|index| &*with_selector[index])] {
        for (tenant, names) in [("b", &["own"][..]), ("default-tenant", &["plain", "total"])] {
            let source = querier(stored(), &sets, tenant);
            expect(&source, names, None).await;
            let found = source.exemplars(vec![Vec::new()], TimeRange::ALL).await.unwrap();
            let found = found.items.iter().map(|series| series.labels.metric_name());
            assert_eq!(Vec::from_iter(found), names);
        }
    }
    // A matcher on the hidden tenant label must not let another tenant's series into the result.
    let (source, hidden) = (querier(stored(), &sets, "b"), Matcher::not_equal(TENANT_LABEL, "b"));
    let found = source.label_values("__name__".into(), vec![hidden], TimeRange::ALL, 0);
    assert_eq!(found.await.unwrap().items, ["own"]);
}

#[tokio::test]
async fn series_whose_tenant_cannot_be_determined_causes_a_warning() {
    let unannounced = querier(stored(), &[RECEIVER], "b");
    expect(&unannounced, &["own"], Some("were left out")).await;
    let alike = Stored(vec![("site=eu", "__name__=alike receive_replica=r.0 tenant_id=b")]);
    let alike = querier(alike, &[RECEIVER, "site=eu"], "b");
    expect(&alike, &["alike"], Some("may belong to the default tenant")).await;
    // Narthex with `--store.show-tenant-label` announces no tenant; it is recognised by the empty label set that it
    // announces.
    let shown = Stored(vec![("site=eu tenant_id=b", "__name__=own")]);
    let shown = querier(shown, &[RECEIVER, "site=eu", ""], "b");
    expect(&shown, &["own"], Some("may belong to the default tenant")).await;
}

#[tokio::test]
async fn block_labels_decide_the_tenant_in_lookups_on_a_store_gateway() {
    for (tenant, names) in [
        ("b", &["own"][..]),
        ("c", &["other"]),
        ("default-tenant", &["plain", "total"]),
    ] {
        let (tenant, default) = (Tenant::new(tenant).unwrap(), Tenant::default());
        let all = Arc::new(stored());
        let source = ByBlockLabel {
            is_default: tenant == default,
            labelled: Arc::new(Narrowed::hiding((all.clone(), all.clone()), (&tenant, &default))),
            tenant,
            all,
            lookups: None,
        };
        expect(&source, names, None).await;
    }
}
