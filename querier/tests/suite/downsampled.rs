//! Compares every range function on downsampled data with its result on the raw samples.

use crate::common::{
    Memory, Tenants,
    api::{Api, encoded},
};
use model::{
    label::Labels,
    sample::SampleBuffer,
    select::{Chunk, Layer, ReadySet, Select, SelectRequest, SelectResult, Series, SeriesSet},
    tenant::Tenant,
};
use proptest::{prelude::*, test_runner::RngSeed};
use querier::QuerierSettings;
use std::sync::Arc;
use storage::{
    chunk::{ChunkSamples, encode_samples},
    downsample::downsample,
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

/// The time of every query. Its range of 96 hours begins in the middle of a window.
const END: i64 = 100 * HOUR + 17 * MINUTE;

type Points = Vec<(i64, f64)>;

/// Each function with its largest relative error, for a series that fills the range and for one that lives 20 minutes.
const ESTIMATED: [(&str, f64, f64); 13] = [
    ("integral(gauge[96h])", 0.005, 0.06),
    ("increase(counter[96h])", 0.001, 1e-6),
    ("rate(counter[96h])", 0.001, 1e-6),
    ("sum_over_time(gauge[96h])", 0.005, 1e-9),
    ("count_over_time(gauge[96h])", 0.005, 0.0),
    ("avg_over_time(gauge[96h])", 0.005, 1e-9),
    ("min_over_time(gauge[96h])", 0.005, 0.0),
    ("max_over_time(gauge[96h])", 0.005, 0.0),
    ("present_over_time(gauge[96h])", 0.0, 0.0),
    ("absent_over_time(gauge[96h]) or vector(2)", 0.0, 0.0),
    ("delta(steady[96h])", 0.001, 0.06),
    ("deriv(steady[96h])", 0.001, 0.06),
    ("predict_linear(steady[96h], 3600)", 0.001, 0.06),
];

/// The functions that warn if any of their range is downsampled.
const UNSUPPORTED: [&str; 11] = [
    "quantile_over_time(0.9, gauge[96h])",
    "mad_over_time(gauge[96h])",
    "stddev_over_time(gauge[96h])",
    "stdvar_over_time(gauge[96h])",
    "changes(gauge[96h])",
    "resets(counter[96h])",
    "double_exponential_smoothing(gauge[96h], 0.5, 0.5)",
    "first_over_time(gauge[96h])",
    "ts_of_first_over_time(gauge[96h])",
    "ts_of_min_over_time(gauge[96h])",
    "ts_of_max_over_time(gauge[96h])",
];

/// The functions that warn unless the newest samples are raw.
const NEWEST: [&str; 4] = [
    "last_over_time(gauge[96h])",
    "ts_of_last_over_time(gauge[96h])",
    "idelta(gauge[96h])",
    "irate(counter[96h])",
];

struct Stored(Vec<(&'static str, Vec<Chunk>)>);

impl Layer for Stored {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(Arc::new(Memory::new()))
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let selected = self.0.iter().filter(|(name, _)| request.matchers[0].matches(name));
        let series = selected.map(|(name, chunks)| Series {
            labels: Labels::empty().with("__name__", name),
            samples: Box::new(ChunkSamples::new(chunks.clone(), "test".into())),
        });
        Ok(Box::new(ReadySet::new(series.collect(), Vec::new())))
    }
}

/// Serves `series` at `resolution` before `raw_from`, and as raw samples from then on.
fn api(series: &[(&'static str, Points)], resolution: i64, raw_from: i64) -> Api {
    let raw = |points: &[(i64, f64)]| {
        let mut samples = SampleBuffer::default();
        points.iter().for_each(|(at, value)| samples.push_float(*at, *value));
        encode_samples(&samples)
    };
    let store = |(name, points): &(&'static str, Points)| {
        let (old, new) = points.split_at(points.partition_point(|(at, _)| *at < raw_from));
        (*name, [downsample(&raw(old), resolution).unwrap(), raw(new)].concat())
    };
    let tenants = Tenants::default().with(Tenant::default(), Stored(series.iter().map(store).collect()));
    let settings = QuerierSettings {
        experimental_functions: true,
        ..QuerierSettings::default()
    };
    Api::with(Arc::new(tenants), settings)
}

fn path(query: &str) -> String {
    format!("/api/v1/query?time={}&query={}", END / 1000, encoded(query))
}

/// Returns the value of `query` with partial responses allowed, and whether it warns of downsampled data.
async fn ask(api: &Api, query: &str) -> (Option<f64>, bool) {
    let body = api.get(&format!("{}&partial_response=true", path(query))).await.json();
    assert_eq!(body["status"], "success", "{query}: {body}");
    let value = body["data"]["result"][0]["value"][1].as_str();
    let warns = body["warnings"].to_string().contains("downsampled");
    (value.map(|value| value.parse().unwrap()), warns)
}

/// A counter with uneven steps and rare resets, one that grows steadily, and a noisy gauge.
fn pod(start: i64, life: i64, interval: i64, seed: u64) -> [(&'static str, Points); 3] {
    let times = Vec::from_iter((start..(start + life).min(END)).step_by(interval as usize));
    let noise = |at: i64| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), seed) % 1000;
    let mut total = 0.0;
    let counter = times.iter().map(|at| {
        total = if noise(*at) == 0 {
            1.0
        } else {
            total + 5.0 + (noise(*at) % 10) as f64
        };
        (*at, total)
    });
    let of = |value: &dyn Fn(i64) -> f64| Vec::from_iter(times.iter().map(|at| (*at, value(*at))));
    [
        ("counter", counter.collect()),
        ("steady", of(&|at| (at - start) as f64 / 1000.0)),
        ("gauge", of(&|at| 100.0 + (noise(at) % 50) as f64)),
    ]
}

async fn compare(series: &[(&'static str, Points)], resolution: i64, raw_from: i64) {
    let (raw, stored) = (api(series, resolution, i64::MIN), api(series, resolution, raw_from));
    let (first, last) = (series[0].1[0].0, series[0].1.last().unwrap().0);
    let is_short = last - first < HOUR;
    for (query, long, short) in ESTIMATED {
        let ((expected, _), (found, warns)) = (ask(&raw, query).await, ask(&stored, query).await);
        // The average of a single window has no trend, and no window keeps the last value of a gauge.
        let has_trend = first / resolution < last / resolution;
        let must_warn = match query.starts_with("delta") {
            true => last < raw_from,
            false => query.contains("steady") && !has_trend,
        };
        assert_eq!(warns, must_warn, "{query}");
        let error = (found.unwrap_or(0.0) / expected.unwrap() - 1.0).abs();
        let tolerance = if is_short { short } else { long };
        assert!(
            warns || error <= tolerance,
            "{query}: {found:?} instead of {expected:?}"
        );
    }
    for query in UNSUPPORTED {
        assert!(ask(&stored, query).await.1 && !ask(&raw, query).await.1, "{query}");
    }
    for query in NEWEST {
        let (expected, found) = (ask(&raw, query).await, ask(&stored, query).await);
        assert!(if last < raw_from { found.1 } else { found == expected }, "{query}");
    }
}

fn resolution() -> impl Strategy<Value = i64> {
    prop::sample::select(vec![5 * MINUTE, HOUR])
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(test);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn range_functions_of_a_long_series_are_close_or_warn(
        start in 0..HOUR,
        resolution in resolution(),
        raw_from in prop::sample::select(vec![50 * HOUR, 98 * HOUR, i64::MAX]),
        seed: u64,
    ) {
        run(compare(&pod(start, END, MINUTE, seed), resolution, raw_from));
    }

    #[test]
    fn range_functions_of_a_series_that_lives_20_minutes_are_close_or_warn(
        start in 10 * HOUR..90 * HOUR,
        interval in prop::sample::select(vec![15_000, 30_000, MINUTE]),
        resolution in resolution(),
        seed: u64,
    ) {
        run(compare(&pod(start, 20 * MINUTE, interval, seed), resolution, i64::MAX));
    }
}

#[tokio::test]
async fn subquery_warns_if_it_depends_on_peaks_that_windows_hide() {
    let series = pod(0, END, MINUTE, 1);
    let (raw, stored) = (api(&series, HOUR, i64::MIN), api(&series, HOUR, 70 * HOUR));
    for (query, warns) in [
        ("max_over_time(rate(counter[5m])[96h:5m])", true),
        ("quantile_over_time(0.9, gauge[96h:1h])", true),
        ("count_over_time((gauge > 140)[96h:1m])", true),
        ("avg_over_time(min(gauge)[96h:1m])", true),
        ("avg_over_time(clamp_max(gauge, 110)[96h:1m])", true),
        ("avg_over_time((1 / gauge)[96h:1m])", true),
        ("increase(counter[96h:1m])", true),
        ("max_over_time(irate(counter[3h])[90h:1h])", true),
        ("max_over_time(last_over_time(gauge[3h])[90h:1h])", true),
        ("avg_over_time((1 - gauge / 200)[96h:5m])", false),
        ("max_over_time(rate(steady[6h])[90h:1h])", false),
        ("max_over_time(gauge[20h:1m])", false),
        ("sum_over_time(gauge[96h:5m])", false),
        ("avg_over_time(sum(rate(counter[5m]))[96h:5m]) > 0", false),
    ] {
        let (expected, found) = (ask(&raw, query).await, ask(&stored, query).await);
        assert_eq!((expected.1, found.1), (false, warns), "{query}");
        assert_eq!(stored.get(&path(query)).await.status == 422, warns, "{query}");
        assert!(
            warns || (found.0.unwrap() / expected.0.unwrap() - 1.0).abs() < 0.01,
            "{query}: {found:?}"
        );
    }
}

#[tokio::test]
async fn penalty_deduplication_warns_where_it_extrapolates_by_a_whole_window() {
    let query = encoded("increase(counter[96h])");
    let path = format!(
        "/api/v1/query?time={}&dedup=penalty&replicaLabels[]=ha&query={query}",
        END / 1000
    );
    for (start, life, warns) in [(0, END, false), (10 * HOUR, 3 * HOUR, true)] {
        let body = api(&pod(start, life, MINUTE, 1), HOUR, 70 * HOUR)
            .get(&path)
            .await
            .json();
        assert_eq!(body["warnings"].to_string().contains("downsampled"), warns, "{body}");
    }
}

#[tokio::test]
async fn quantile_weighs_a_window_by_its_samples() {
    let value = |at: i64| {
        if (10 * HOUR..20 * HOUR).contains(&at) {
            900.0
        } else {
            100.0
        }
    };
    let points = (0..END).step_by(30_000).map(|at| (at, value(at)));
    let series = [("gauge", points.collect())];
    for resolution in [5 * MINUTE, HOUR] {
        let stored = api(&series, resolution, 70 * HOUR);
        for (quantile, expected) in [(0.85, 100.0), (0.95, 900.0)] {
            let found = ask(&stored, &format!("quantile_over_time({quantile}, gauge[96h])")).await;
            assert_eq!(found, (Some(expected), true), "{resolution}");
        }
    }
}

#[tokio::test]
async fn estimate_from_few_windows_is_marked_for_rules() {
    let stored = api(&pod(0, END, MINUTE, 1), HOUR, 70 * HOUR);
    for (query, is_rough) in [
        ("count_over_time(gauge[90m] offset 2d)", true),
        ("max_over_time(gauge[2m] offset 2d)", true),
        ("gauge offset 2d", true),
        ("delta(gauge[96h])", true),
        ("sum_over_time(gauge[3h:5m] offset 2d)", true),
        ("sum_over_time(gauge[96h:5m])", false),
        ("increase(counter[96h]) / rate(counter[5m])", false),
    ] {
        let body = stored.get(&path(query)).await.json();
        let mut infos = body["infos"].as_array().unwrap().iter();
        let is_shown = infos.any(|info| crate::common::is_caveat(info.as_str().unwrap()));
        assert_eq!(is_shown, is_rough, "{query}: {body}");
    }
}

#[tokio::test]
async fn bitwise_operators_do_not_read_averages() {
    let stored = api(&pod(0, END, MINUTE, 1), HOUR, 70 * HOUR);
    for (query, status) in [
        ("gauge offset 2d bitand 2", 422),
        ("1 BITOR sum(gauge offset 2d)", 422),
        ("last_over_time(gauge[5m] offset 2d) bitand 2", 422),
        ("avg_over_time(gauge[96h]) bitand 2", 422),
        ("sum_over_time(gauge[96h:1h]) bitand 2", 422),
        ("gauge offset 2d and on () (gauge bitand 2)", 200),
        ("gauge bitand 2", 200),
        ("gauge offset 2d * (3 bitand 1)", 200),
        ("max_over_time(gauge[96h]) bitand 2", 422),
        ("avg_over_time(gauge[96h]) and gauge bitxor 2", 200),
    ] {
        let reply = stored.get(&path(query)).await;
        assert_eq!(reply.status, status, "{query}: {}", reply.text());
    }
}

#[tokio::test]
async fn functions_of_the_spread_are_refused_unless_the_caller_accepts_an_estimate() {
    let stored = api(&pod(0, END, MINUTE, 1), HOUR, 70 * HOUR);
    for query in UNSUPPORTED {
        for (parameter, status) in [("", 422), ("auto", 422), ("1h", 200)] {
            let reply = stored
                .get(&format!("{}&max_source_resolution={parameter}", path(query)))
                .await;
            assert_eq!(reply.status, status, "{query} {parameter}");
            assert!(reply.text().contains("downsampled"), "{}", reply.text());
        }
        assert_eq!(
            stored.get(&path(&query.replace("96h", "20h"))).await.status,
            200,
            "{query}"
        );
    }
    let on_dashboards = [
        "gauge offset 2d",
        "irate(counter[5m] offset 2d)",
        "last_over_time(gauge[5m] offset 2d)",
    ];
    for query in ESTIMATED
        .map(|(query, ..)| query)
        .into_iter()
        .chain(NEWEST)
        .chain(on_dashboards)
    {
        assert_eq!(stored.get(&path(query)).await.status, 200, "{query}");
    }
}
