//! Selectors of classic histograms over native histograms with custom buckets.

use crate::common::{
    Memory, Tenants,
    api::{Api, encoded},
};
use model::{
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span},
    label::Labels,
    sample::{HistogramSample, STALE_NAN},
    select::{Layer, Select, SelectRequest, SelectResult, Series, SeriesSet, map_batches},
    tenant::Tenant,
    time::TimeRange,
};
use querier::QuerierSettings;
use std::{ops::Range, sync::Arc};
use storage::{chunk::ChunkSamples, downsample::downsample};

const MINUTE: i64 = 60_000;

type Pairs<'a> = &'a [(&'a str, &'a str)];

/// Adds a histogram that gets one observation up to 0.5 and three between 1 and 2 in each of `minutes`.
fn native(memory: Memory, labels: Pairs<'_>, minutes: Range<i64>) -> Memory {
    let sample = |minute: i64| {
        let count = minute as f64;
        let histogram = Histogram {
            schema: CUSTOM_BUCKETS_SCHEMA,
            count: 4.0 * count,
            sum: 5.0 * count,
            custom_values: vec![0.5, 1.0, 2.0],
            positive_spans: vec![Span { offset: 0, length: 1 }, Span { offset: 1, length: 1 }],
            positive_buckets: vec![count, 3.0 * count],
            ..Histogram::default()
        };
        HistogramSample {
            at: minute * MINUTE,
            start: 0,
            histogram: histogram.into(),
        }
    };
    memory.histograms(
        &[&[("__name__", "took")], labels].concat(),
        minutes.map(sample).collect(),
    )
}

/// Adds the same histogram as classic series, which end with a stale marker.
fn classic(memory: Memory, labels: Pairs<'_>, minutes: Range<i64>) -> Memory {
    let buckets = [("0.5", 1), ("1.0", 1), ("2.0", 4), ("+Inf", 4)].map(|(le, step)| ("took_bucket", le, step));
    let all = buckets.into_iter().chain([("took_count", "", 4), ("took_sum", "", 5)]);
    all.fold(memory, |memory, (name, le, step)| {
        let mut samples = Vec::from_iter(minutes.clone().map(|minute| (minute * MINUTE, (minute * step) as f64)));
        samples.push((minutes.end * MINUTE, STALE_NAN));
        let own = [("__name__", name), ("le", le)];
        memory.floats(&[&own[..if le.is_empty() { 1 } else { 2 }], labels].concat(), &samples)
    })
}

fn api(source: impl Select + 'static, native_as_classic: bool) -> Api {
    let settings = QuerierSettings {
        native_as_classic,
        replica_labels: vec!["prometheus_replica".to_owned(), "__replica__".to_owned()],
        ..QuerierSettings::default()
    };
    Api::with(Arc::new(Tenants::default().with(Tenant::default(), source)), settings)
}

async fn graph(api: &Api, query: &str, [start, end, step]: [i64; 3]) -> serde_json::Value {
    let times = format!("start={}&end={}&step={step}m", start * 60, end * 60);
    let reply = api
        .get(&format!("/api/v1/query_range?{times}&query={}", encoded(query)))
        .await;
    reply.data()["result"].take()
}

#[tokio::test]
async fn results_equal_those_of_classic_series_before_during_and_after_the_change() {
    let (a, b) = (&[("prometheus_replica", "a")], &[("prometheus_replica", "b")]);
    let ended = |memory: Memory| {
        let mut memory = native(memory, &[], 30..60);
        let mut all = memory.series.iter_mut();
        let (_, samples) = all.find(|(labels, _)| labels.metric_name() == "took").unwrap();
        samples.push_float(60 * MINUTE, STALE_NAN);
        memory
    };
    let sources = [
        ("native", native(Memory::new(), &[], 0..60), 59),
        ("changed", ended(classic(Memory::new(), &[], 0..30)), 70),
        ("both", ended(classic(Memory::new(), &[], 0..60)), 70),
        ("native pair", native(native(Memory::new(), a, 0..60), b, 0..60), 59),
        ("mixed pair", native(classic(Memory::new(), a, 0..60), b, 0..60), 59),
    ];
    let expected = api(classic(Memory::new(), &[], 0..60), false);
    for (name, source, end) in sources {
        let found = api(source, true);
        for query in [
            "took_bucket",
            "sum(took_count)",
            "rate(took_sum[5m])",
            r#"count_over_time(took_bucket{le=~"1.0|.Inf"}[10m])"#,
            "histogram_quantile(0.9, sum by (le) (rate(took_bucket[5m])))",
        ] {
            let all = graph(&expected, query, [0, end, 1]).await;
            assert!(all[0]["values"][50].is_array(), "{query}");
            assert_eq!(graph(&found, query, [0, end, 1]).await, all, "{name}: {query}");
        }
    }
}

#[tokio::test]
async fn bounds_without_a_decimal_point_have_one_spelling_in_every_range() {
    let plain = |minutes| {
        let mut memory = classic(Memory::new(), &[], minutes);
        let respell = |(labels, samples): (Labels, _)| {
            let bound = labels.get("le").unwrap_or_default().trim_end_matches(".0");
            (labels.with("le", bound), samples)
        };
        memory.series = memory.series.into_iter().map(respell).collect();
        memory
    };
    let expected = api(classic(Memory::new(), &[], 0..60), false);
    for source in [
        native(plain(0..30), &[], 30..60),
        plain(0..60),
        classic(Memory::new(), &[], 0..60),
    ] {
        let found = api(source, true);
        for (query, start) in [
            ("rate(took_bucket[5m])", 0),
            ("rate(took_bucket[5m])", 50),
            ("took_bucket - took_bucket offset 30m", 40),
            (r#"took_bucket{le!="2"}"#, 0),
            (r#"sum by (le) (took_bucket{le="2"})"#, 0),
            (r#"took_bucket{le="2.0"}"#, 0),
            (r#"took_bucket{le="2"}"#, 50),
        ] {
            let all = graph(&expected, &query.replace(r#""2""#, r#""2.0""#), [start, 59, 1]).await;
            assert!(all[0]["values"][9].is_array(), "{query}");
            assert_eq!(graph(&found, query, [start, 59, 1]).await, all, "{query}");
        }
    }
}

#[tokio::test]
async fn recorded_buckets_are_found_by_either_spelling() {
    let recorded = |memory: Memory, le| memory.floats(&[("__name__", "le:took:sum"), ("le", le)], &[(0, 1.0)]);
    let source = ["2.0", "20", "200.0"].into_iter().fold(Memory::new(), recorded);
    for (le, expected) in [("2", "2.0"), ("20.0", "20")] {
        let found = graph(
            &api(source.clone(), true),
            &format!("le:took:sum{{le='{le}'}}"),
            [0, 0, 1],
        )
        .await;
        assert_eq!(
            (found.as_array().map(Vec::len), found[0]["metric"]["le"].as_str()),
            (Some(1), Some(expected))
        );
    }
}

#[tokio::test]
async fn only_exact_classic_names_are_converted_and_only_with_the_feature() {
    let source = native(Memory::new(), &[], 0..9).floats(&[("__name__", "other")], &[(0, 1.0)]);
    for (query, is_enabled) in [
        ("took_count", false),
        (r#"{__name__=~"took_.+"}"#, true),
        (r#"took_count{le="1.0"}"#, true),
        ("other_count", true),
    ] {
        let found = graph(&api(source.clone(), is_enabled), query, [0, 9, 1]).await;
        assert_eq!(found, serde_json::json!([]), "{query}");
    }
}

struct Hourly(Memory);

impl Layer for Hourly {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(Arc::new(self.0.clone()))
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let set = self
            .0
            .select(SelectRequest {
                range: TimeRange::ALL,
                ..request
            })
            .await?;
        let hourly = |series: Series| {
            let chunks = downsample(&series.samples.chunks()?, 60 * MINUTE).unwrap();
            Ok(Series {
                samples: Box::new(ChunkSamples::new(chunks, "test".into())),
                ..series
            })
        };
        Ok(map_batches(set, move |batch| batch.into_iter().map(hourly).collect()))
    }
}

#[tokio::test]
async fn downsampled_history_continues_across_the_change() {
    let changed = native(classic(Memory::new(), &[], 0..3000), &[], 3000..6000);
    let (expected, found) = (
        api(Hourly(classic(Memory::new(), &[], 0..6000)), false),
        api(Hourly(changed), true),
    );
    for query in [
        r#"increase(took_bucket{le="2.0"}[6h])"#,
        "avg_over_time(took_sum[6h])",
        "took_count",
    ] {
        let values = async |api| {
            // An instant selector has no value within the first window of the native histogram.
            let start = if query == "took_count" { 660 } else { 600 };
            let points = graph(api, query, [start, start + 4800, 120]).await[0]["values"].take();
            let value = |point: &serde_json::Value| point[1].as_str().unwrap().parse::<f64>().unwrap();
            Vec::from_iter(points.as_array().unwrap().iter().map(value))
        };
        let (expected, found) = (values(&expected).await, values(&found).await);
        // The first window of a native histogram lacks its first value, which can move one sample's increase.
        let tolerance = if query.starts_with("increase") {
            1.0 / 360.0
        } else {
            1e-6
        };
        let is_close = |(a, b): (&f64, &f64)| (a / b - 1.0).abs() < tolerance;
        assert!(
            found.len() == 41 && found.iter().zip(&expected).all(is_close),
            "{query}: {found:?} {expected:?}"
        );
    }
}
