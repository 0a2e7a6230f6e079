//! Golden tests: over buckets written by Thanos, the API returns the responses recorded from Thanos, without
//! deduplication and with the penalty algorithm, at every resolution.
//!
//! The data is outside the repository, in the directory named by `NARTHEX_SHARED` or in `shared` next to the
//! repository.
#![expect(clippy::disallowed_methods, reason = "a test that reads recorded answers")]

#[path = "../../../storage/tests/suite/golden/convert.rs"]
mod convert;

use crate::common::api::Status;
use convert::Columnar;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use model::{
    env::{Clock, Env},
    time::Timestamp,
};
use object_store::local::LocalFileSystem;
use prometheus_client::registry::Registry;
use querier::{Fanout, Querier, QuerierSettings, http::routes};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};
use storage::{
    disk::Disk,
    gateway::{Gateway, GatewaySettings},
};
use tower::ServiceExt as _;

/// Recorded responses that Narthex deliberately does not match. Each entry has the query's name without the bucket
/// prefix, and the reason.
const KNOWN_DIFFERENCES: &[(&str, &str)] = &[
    (
        "values-cluster",
        "Thanos lists a value that the external label hides from every query",
    ),
    (
        "values-utf8",
        "an escaped label name is understood here, as in Prometheus",
    ),
];

/// Recorded queries on downsampled data whose results deliberately differ from Thanos's. Each entry has the name
/// prefixes, the tolerated deviation from our result on raw data (if comparable), and the reason.
const KNOWN_DOWNSAMPLED_DIFFERENCES: &[(&[&str], Option<f64>, &str)] = &[
    (
        &[
            "range-rate-14d-dedup_false",
            "range-increase-14d-dedup_false",
            "range-counter-double-reset-dedup_false",
        ],
        None,
        "Thanos's extra sample at the start of a chunk shortens the extrapolation, and the rate dips",
    ),
    (
        &["range-hq-classic-dedup_false"],
        Some(0.02),
        "where a series begins or ends, rate extrapolates by half a scrape interval, not half a window",
    ),
    (
        &["instant-long-count"],
        Some(0.01),
        "count_over_time counts samples, not windows",
    ),
    (
        &["range-count-over"],
        Some(0.05),
        "count_over_time counts samples, not windows",
    ),
    (
        &["instant-minmax-weird"],
        None,
        "count_over_time counts samples, but downsampling drops NaN",
    ),
    (
        &["instant-long-avg", "range-avg-over"],
        Some(0.01),
        "avg_over_time weights windows by their samples",
    ),
    (
        &[
            "instant-long-increase-res-dedup_true-res_1h",
            "range-rate-14d-dedup_true-res_1h",
            "range-rate-14d-dedup_true-res_auto",
            "range-increase-14d-dedup_true-res_1h",
        ],
        None,
        "of two chunks with equal times, the first replica's is preferred; Thanos compares their bytes",
    ),
    (
        &[
            "instant-sel-native",
            "instant-rv-native",
            "range-native-plain",
            "range-mixed",
        ],
        None,
        "Thanos divides a histogram's buckets by the count repeatedly",
    ),
    (
        &["range-hq-float-dedup_true-res_5m", "range-hq-nhcb-dedup_true-res_5m"],
        Some(0.05),
        "Thanos counts a histogram's reset again at the next chunk",
    ),
    (
        &[
            "range-hq-native",
            "range-hcount-native",
            "range-havg-native",
            "range-native-reset",
        ],
        None,
        "Thanos counts a histogram's reset again at the next chunk; these blocks also hold false resets",
    ),
    (
        &["range-sel-14d-counter-dedup_false", "instant-timestamp"],
        None,
        "only 1h windows stay current beyond the lookback, and their timestamp is within it",
    ),
];

/// The relative tolerance for floats.
const TOLERANCE: f64 = 1e-9;

fn golden() -> PathBuf {
    let beside = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared");
    let path = std::env::var_os("NARTHEX_SHARED").map_or_else(beside, PathBuf::from);
    let path = path.join("golden/thanos-bucket");
    assert!(
        path.is_dir(),
        "no golden bucket at {}; set NARTHEX_SHARED",
        path.display()
    );
    path
}

/// A wall clock fixed at 2026-11-01T00:00:00Z, later than the markers in the buckets.
struct AfterRecording(Arc<dyn Clock>);

impl Clock for AfterRecording {
    fn now(&self) -> Timestamp {
        1_793_491_200_000
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration)
    }
}

async fn router(golden: &Path, bucket: (&str, Columnar), scratch: &Path) -> axum::Router {
    router_with(golden, bucket, scratch, QuerierSettings::default()).await
}

async fn router_with(
    golden: &Path,
    (bucket, columnar): (&str, Columnar),
    scratch: &Path,
    querier: QuerierSettings,
) -> axum::Router {
    let archive = golden.join(format!("{bucket}.tar.xz"));
    let status = Command::new("tar")
        .arg("xJf")
        .arg(&archive)
        .arg("-C")
        .arg(scratch)
        .status()
        .unwrap();
    assert!(status.success(), "unpack {}", archive.display());
    let env = Env {
        fs: Arc::new(Disk),
        clock: Arc::new(AfterRecording(crate::common::env().clock)),
        ..crate::common::env()
    };
    let mut settings = GatewaySettings::new(scratch.join("cache"));
    // Thanos's store gateway shows every external label.
    settings.replica_labels.clear();
    // The responses were recorded without a deletion mark delay.
    settings.deletion_marks_delay = Duration::ZERO;
    let mut registry = Registry::default();
    let store = Arc::new(LocalFileSystem::new_with_prefix(scratch.join(bucket)).unwrap());
    columnar.apply(&env, store.clone(), scratch).await;
    let gateway = Gateway::new(env.clone(), store, settings, &mut registry);
    gateway.sync().await.unwrap();
    let fanout = Arc::new(Fanout::new(vec![("bucket".to_owned(), Arc::new(gateway))]));
    let status = Arc::new(Status::default());
    routes(Querier::new(env, querier, fanout, status, &mut registry))
}

/// Returns the recorded request as a URL, with `dedup=true` replaced by Thanos's algorithm, `penalty`.
fn request_url(recorded: &Value) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    for (name, values) in recorded["params"].as_object().unwrap() {
        for value in values.as_array().unwrap() {
            let value = value.as_str().unwrap();
            query.append_pair(
                name,
                if name == "dedup" && value == "true" {
                    "penalty"
                } else {
                    value
                },
            );
        }
    }
    format!("{}?{}", recorded["path"].as_str().unwrap(), query.finish())
}

/// Returns whether the request reads raw rather than downsampled data.
fn is_raw(recorded: &Value) -> bool {
    let resolution = recorded["params"]["max_source_resolution"][0].as_str();
    resolution.is_none_or(|resolution| resolution == "0s")
}

/// Describes the first difference between two values; lists of series are compared as sets.
fn difference(expected: &Value, got: &Value, path: &str, tolerance: f64) -> Option<String> {
    match (expected, got) {
        (Value::Array(expected), Value::Array(got)) => {
            if expected.len() != got.len() {
                return Some(format!("{path}: {} items instead of {}", got.len(), expected.len()));
            }
            let (expected, got) = (in_order(expected), in_order(got));
            let mut pairs = expected.iter().zip(&got).enumerate();
            pairs.find_map(|(index, (expected, got))| difference(expected, got, &format!("{path}[{index}]"), tolerance))
        }
        (Value::Object(expected), Value::Object(got)) => {
            let mut keys: Vec<&String> = expected.keys().chain(got.keys()).collect();
            keys.sort();
            keys.dedup();
            keys.into_iter().find_map(|key| {
                let (expected, got) = (expected.get(key), got.get(key));
                difference(
                    expected.unwrap_or(&Value::Null),
                    got.unwrap_or(&Value::Null),
                    &format!("{path}.{key}"),
                    tolerance,
                )
            })
        }
        _ if expected == got => None,
        _ => match (number(expected), number(got)) {
            (Some(a), Some(b)) if a.is_nan() && b.is_nan() => None,
            (Some(a), Some(b)) if (a - b).abs() <= tolerance * a.abs().max(b.abs()) => None,
            _ => Some(format!("{path}: {got} instead of {expected}")),
        },
    }
}

/// Sorts a list of series by labels, and leaves lists of scalars unchanged.
fn in_order(list: &[Value]) -> Vec<Value> {
    let mut list = list.to_vec();
    if list.first().is_some_and(|item| item.get("metric").is_some()) {
        list.sort_by_key(|item| item["metric"].to_string());
    } else if list.first().is_some_and(Value::is_object) {
        list.sort_by_key(Value::to_string);
    }
    list
}

fn number(value: &Value) -> Option<f64> {
    match value {
        Value::String(text) if text == "+Inf" => Some(f64::INFINITY),
        Value::String(text) if text == "-Inf" => Some(f64::NEG_INFINITY),
        Value::String(text) => text.parse().ok(),
        _ => value.as_f64(),
    }
}

async fn get_json(router: &axum::Router, request_url: &str) -> Value {
    let request = http::Request::get(request_url).body(axum::body::Body::empty()).unwrap();
    let response = router.clone().oneshot(request).await.unwrap();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    serde_json::from_slice(&body).unwrap_or(Value::Null)
}

/// Runs a recorded query with the default deduplication, at its resolution and on raw data. Describes the first
/// difference larger than `tolerance`, if any.
async fn distance_from_raw(router: &axum::Router, recorded: &Value, tolerance: f64) -> Option<String> {
    let mut raw = recorded.clone();
    raw["params"]["max_source_resolution"][0] = "0s".into();
    let gaps = |recorded| request_url(recorded).replace("dedup=penalty", "dedup=gaps");
    let (expected, got) = (
        get_json(router, &gaps(&raw)).await,
        get_json(router, &gaps(recorded)).await,
    );
    difference(&expected["data"], &got["data"], "data", tolerance)
}

#[tokio::test]
#[ignore = "needs NARTHEX_SHARED"]
async fn queries_that_use_start_timestamps_prefer_raw_data_and_warn_of_downsampled_data() {
    let (golden, scratch) = (golden(), tempfile::tempdir().unwrap());
    let settings = QuerierSettings {
        use_start_timestamps: true,
        ..QuerierSettings::default()
    };
    let router = router_with(&golden, ("compacted", Columnar::None), scratch.path(), settings).await;
    let run = async |function: &str, resolution: &str| {
        let query = format!("query={function}(http_requests_total%5B6h%5D)&max_source_resolution={resolution}");
        get_json(
            &router,
            &format!("/api/v1/query_range?{query}&start=1790308000&end=1790408000&step=6h"),
        )
        .await
    };
    let raw = run("rate", "0s").await;
    assert!(
        raw["data"]["result"][0].is_object() && raw["warnings"].is_null(),
        "{raw}"
    );
    assert_eq!(run("rate", "auto").await, raw);
    assert_eq!(run("changes", "auto").await, run("changes", "0s").await);
    assert!(
        run("rate", "1h").await["warnings"]
            .to_string()
            .contains("no start timestamps")
    );
    assert!(run("max_over_time", "1h").await["warnings"].is_null());
}

#[tokio::test]
#[ignore = "needs NARTHEX_SHARED"]
async fn thanos_buckets_give_the_responses_recorded_from_thanos() {
    let golden = golden();
    let read = |name: &str| -> Value { serde_json::from_slice(&std::fs::read(golden.join(name)).unwrap()).unwrap() };
    let recorded = read("queries.json");
    let mut faults = Vec::new();
    let cases = Columnar::CASES.map(|columnar| ["raw", "compacted", "vertical"].map(|bucket| (bucket, columnar)));
    for (bucket, columnar) in cases.concat() {
        let scratch = tempfile::tempdir().unwrap();
        let router = router(&golden, (bucket, columnar), scratch.path()).await;
        let (mut equal, mut kept, mut total) = (0, 0, 0);
        for entry in recorded.as_array().unwrap() {
            if entry["bucket"] != bucket {
                continue;
            }
            total += 1;
            let name = entry["name"].as_str().unwrap().split_once('/').unwrap().1;
            let expected = read(entry["answer_file"].as_str().unwrap());
            let got = get_json(&router, &request_url(entry)).await;
            let difference = difference(&expected["status"], &got["status"], "status", 0.0)
                .or_else(|| difference(&expected["data"]["result"], &got["data"]["result"], "result", TOLERANCE))
                .or_else(|| match expected["data"].is_array() {
                    true => difference(&expected["data"], &got["data"], "data", TOLERANCE),
                    false => None,
                });
            let mut reason = KNOWN_DIFFERENCES
                .iter()
                .find(|(kept, _)| *kept == name)
                .map(|(_, reason)| reason);
            let is_named = |prefixes: &[&str]| !is_raw(entry) && prefixes.iter().any(|prefix| name.starts_with(prefix));
            if let Some((_, tolerance, why)) = KNOWN_DOWNSAMPLED_DIFFERENCES
                .iter()
                .find(|(prefixes, ..)| is_named(prefixes))
            {
                reason = Some(why);
                assert_eq!(got["status"], "success", "{name}");
                if let Some(tolerance) = tolerance {
                    let off = distance_from_raw(&router, entry, *tolerance).await;
                    faults.extend(off.map(|off| format!("{bucket}/{name} against raw data: {off}")));
                }
            }
            match (difference, reason) {
                (None, _) => equal += 1,
                (Some(difference), Some(reason)) => {
                    kept += 1;
                    eprintln!("kept: {bucket}/{name}: {difference} ({reason})");
                }
                (Some(difference), None) => {
                    faults.push(format!("{bucket}/{name}, {columnar:?} columnar: {difference}"))
                }
            }
        }
        eprintln!("{bucket}: {total} asked, {equal} equal, {kept} differ on purpose");
        assert!(total > 80, "{bucket}: only {total} questions were found");
    }
    assert!(
        faults.is_empty(),
        "{} answers differ:\n{}",
        faults.len(),
        faults.join("\n")
    );
}
