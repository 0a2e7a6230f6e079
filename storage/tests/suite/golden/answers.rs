//! Tests that the gateway returns the same results as Thanos's store for a bucket that Thanos wrote.

use crate::golden::{convert::Columnar, golden, unpack};
use futures::executor::block_on;
use model::{
    env::{
        Env, Fs as _, Rng,
        testing::{Sleep, TestClock, TestSpawn},
    },
    label::Labels,
    matcher::{MatchOp, Matcher},
    sample::{SampleBuffer, is_stale},
    select::{Select, SelectRequest, SelectTenants},
    tenant::Tenant,
    time::TimeRange,
};
use object_store::local::LocalFileSystem;
use prometheus_client::registry::Registry;
use serde_json::Value;
use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};
use storage::{
    disk::Disk,
    gateway::{Gateway, GatewaySettings},
};

/// A random number generator that always returns the same number.
struct Fixed;

impl Rng for Fixed {
    fn next_u64(&self) -> u64 {
        4
    }
}

/// Parses a selector such as `name{a="b",c=~"d"}[5m]` into matchers and a window in milliseconds. Supports only the
/// syntax of the recorded queries.
fn parse(selector: &str) -> (Vec<Matcher>, i64) {
    let (selector, window) = selector
        .strip_suffix(']')
        .and_then(|s| s.split_once('['))
        .unwrap_or((selector, "0s"));
    let unit = if window.ends_with('h') { 3_600_000 } else { 60_000 };
    let window = window
        .trim_end_matches(|c: char| c.is_alphabetic())
        .parse::<i64>()
        .unwrap()
        * unit;
    let (name, inner) = selector.split_once('{').unwrap_or((selector, "}"));
    let mut matchers = Vec::new();
    if !name.is_empty() {
        matchers.push(Matcher::equal("__name__", name));
    }
    for part in inner.trim_end_matches('}').split("\",").filter(|part| !part.is_empty()) {
        let at = part.find(['=', '!']).unwrap();
        let (op, rest) = match &part[at..] {
            rest if rest.starts_with("=~") => (MatchOp::Regex, &rest[2..]),
            rest if rest.starts_with("!~") => (MatchOp::NotRegex, &rest[2..]),
            rest if rest.starts_with("!=") => (MatchOp::NotEqual, &rest[2..]),
            rest => (MatchOp::Equal, &rest[1..]),
        };
        matchers.push(Matcher::new(op, part[..at].trim_matches('"'), rest.trim_matches('"')).unwrap());
    }
    (matchers, window)
}

fn labels(object: &Value) -> Labels {
    Labels::new(
        object
            .as_object()
            .unwrap()
            .iter()
            .map(|(name, value)| (name, value.as_str().unwrap())),
    )
    .unwrap()
}

fn number(value: &Value) -> f64 {
    match value.as_str().unwrap() {
        "+Inf" => f64::INFINITY,
        "-Inf" => f64::NEG_INFINITY,
        text => text.parse().unwrap(),
    }
}

/// Each series' samples: the timestamp, and the bits of the value or of a histogram's count and sum.
type Samples = BTreeMap<Labels, Vec<(i64, Vec<u64>)>>;

fn bits(values: &[f64]) -> Vec<u64> {
    // The API prints all NaNs the same, so normalize them.
    values
        .iter()
        .map(|value| {
            if value.is_nan() {
                f64::NAN.to_bits()
            } else {
                value.to_bits()
            }
        })
        .collect()
}

fn recorded_samples(response: &Value) -> Samples {
    let mut samples = Samples::new();
    for series in response["data"]["result"].as_array().unwrap() {
        let list = |key: &str| series[key].as_array().cloned().unwrap_or_default();
        let at = |pair: &Value| (pair[0].as_f64().unwrap() * 1000.0).round() as i64;
        let floats = list("values")
            .into_iter()
            .map(|pair| (at(&pair), bits(&[number(&pair[1])])));
        let histograms = list("histograms");
        let histograms = histograms
            .iter()
            .map(|pair| (at(pair), bits(&[number(&pair[1]["count"]), number(&pair[1]["sum"])])));
        let mut all: Vec<_> = floats.chain(histograms).collect();
        all.sort();
        samples.insert(labels(&series["metric"]), all);
    }
    samples
}

fn selected_samples(select: &dyn Select, matchers: Vec<Matcher>, range: TimeRange) -> Samples {
    let mut set = block_on(select.select(SelectRequest::new(matchers, range))).unwrap();
    let mut samples = Samples::new();
    while let Some(batch) = block_on(set.next()) {
        for series in batch.unwrap() {
            let mut buffer = SampleBuffer::default();
            series.samples.read(range, &mut buffer).unwrap();
            let floats = buffer
                .timestamps
                .iter()
                .zip(&buffer.values)
                .filter(|(_, value)| !is_stale(**value));
            let histograms = buffer
                .histograms
                .iter()
                .filter(|sample| !is_stale(sample.histogram.sum));
            let mut all: Vec<_> = floats.map(|(&at, &value)| (at, bits(&[value]))).collect();
            all.extend(histograms.map(|s| (s.at, bits(&[s.histogram.count, s.histogram.sum]))));
            all.sort();
            if !all.is_empty() {
                samples.insert(series.labels, all);
            }
        }
    }
    samples
}

fn texts(response: &Value) -> Vec<String> {
    let items = response["data"].as_array().cloned().unwrap_or_default();
    items.iter().map(|item| item.as_str().unwrap().to_owned()).collect()
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&Disk.read(path).unwrap()).unwrap()
}

/// A recorded query and its response.
struct RecordedQuery {
    name: String,
    endpoint: String,
    params: Value,
    response: Value,
}

impl RecordedQuery {
    fn param(&self, key: &str) -> Option<&str> {
        self.params[key][0].as_str()
    }

    fn millis(&self, key: &str) -> i64 {
        self.param(key)
            .map_or(0, |text| (text.parse::<f64>().unwrap() * 1000.0) as i64)
    }

    fn range(&self) -> TimeRange {
        TimeRange::new(self.millis("start"), self.millis("end"))
    }

    /// The selectors of `match[]`; one that selects everything when there are none.
    fn selectors(&self) -> Vec<Vec<Matcher>> {
        let list = self.params["match[]"].as_array();
        list.map_or(vec![vec![]], |list| {
            list.iter().map(|text| parse(text.as_str().unwrap()).0).collect()
        })
    }

    /// Returns whether the query tests the gateway alone. Penalty deduplication, limits, downsampling and escaped names
    /// involve other components.
    fn applies_to_gateway(&self) -> bool {
        self.response["status"] == "success"
            && self.param("dedup") != Some("true")
            && self.param("limit").is_none()
            && self
                .param("max_source_resolution")
                .is_none_or(|resolution| resolution == "0s")
            && !self.name.contains("utf8")
    }
}

fn recorded_queries(bucket: &str) -> Vec<RecordedQuery> {
    let golden = golden();
    let all = read_json(&golden.join("queries.json"));
    let ours = all.as_array().unwrap().iter().filter(|query| query["bucket"] == bucket);
    let read = |query: &Value| {
        let text = |key: &str| query[key].as_str().unwrap().to_owned();
        let response = read_json(&golden.join(text("answer_file")));
        RecordedQuery {
            name: text("name"),
            endpoint: text("path"),
            params: query["params"].clone(),
            response,
        }
    };
    ours.map(read).filter(RecordedQuery::applies_to_gateway).collect()
}

/// Replays a query and compares the result with the recording. Returns the query's kind, or `None` if a `Select` cannot
/// serve it.
fn replay(select: &dyn Select, query: &RecordedQuery) -> Option<&'static str> {
    let name = &query.name;
    if name.contains("instant-rv-") {
        let (matchers, window) = parse(query.param("query").unwrap());
        let end = query.millis("time");
        // A range selector is left-open.
        let range = TimeRange::new(end - window + 1, end);
        assert_eq!(
            selected_samples(select, matchers, range),
            recorded_samples(&query.response),
            "{name}"
        );
        return Some("samples");
    }
    if query.endpoint == "/api/v1/series" {
        let mut recorded: Vec<Labels> = query.response["data"].as_array().unwrap().iter().map(labels).collect();
        recorded.sort();
        assert_eq!(
            selected_labels(select, query.selectors(), query.range()),
            recorded,
            "{name}"
        );
        return Some("series");
    }
    let matchers = query.selectors().remove(0);
    if query.endpoint == "/api/v1/labels" {
        let found = block_on(select.label_names(matchers, query.range(), 0)).unwrap();
        assert_eq!(found.items, texts(&query.response), "{name}");
        return Some("names");
    }
    let label = query.endpoint.strip_prefix("/api/v1/label/")?.strip_suffix("/values")?;
    let found = block_on(select.label_values(label.to_owned(), matchers, query.range(), 0)).unwrap();
    let mut recorded = texts(&query.response);
    // Thanos also lists `inner`, a series label value that an external label overrides, so that no query can return it.
    recorded.retain(|value| value != "inner");
    assert_eq!(found.items, recorded, "{name}");
    Some("values")
}

fn selected_labels(select: &dyn Select, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Vec<Labels> {
    let mut found: Vec<Labels> = Vec::new();
    for matchers in selectors {
        let mut request = SelectRequest::new(matchers, range);
        request.labels_only = true;
        let mut set = block_on(select.select(request)).unwrap();
        while let Some(batch) = block_on(set.next()) {
            found.extend(batch.unwrap().into_iter().map(|series| series.labels));
        }
    }
    found.sort();
    found
}

#[test]
#[ignore = "needs NARTHEX_SHARED"]
fn gateway_results_match_recorded_thanos_responses() {
    Columnar::CASES.into_iter().for_each(replay_all);
}

fn replay_all(columnar: Columnar) {
    for (name, partial, downsampled) in [("raw", 1, 0), ("compacted", 1, 5)] {
        let (dir, bucket) = unpack(name);
        let mut settings = GatewaySettings::new(dir.path().join("cache"));
        // The responses were recorded without a deletion marks delay.
        settings.deletion_marks_delay = Duration::ZERO;
        settings.replica_labels.clear();
        let env = Env {
            // 2026-11-01T00:00:00Z, which is later than the deletion marks in the fixture buckets.
            clock: TestClock::with(1_793_491_200_000, Sleep::Skip),
            rng: Arc::new(Fixed),
            fs: Arc::new(Disk),
            spawn: Arc::new(TestSpawn::Inline),
        };
        let store = Arc::new(LocalFileSystem::new_with_prefix(bucket).unwrap());
        block_on(columnar.apply(&env, store.clone(), dir.path()));
        let gateway = Gateway::new(env, store, settings, &mut Registry::default());
        let report = block_on(gateway.sync()).unwrap();
        assert_eq!(
            (
                report.aside,
                report.partial,
                gateway.blocks().iter().filter(|meta| meta.resolution() > 0).count()
            ),
            (0, partial, downsampled),
            "{name}"
        );
        let select = gateway.tenant(&Tenant::default());
        let mut replayed = BTreeMap::new();
        for query in recorded_queries(name) {
            if let Some(kind) = replay(&*select, &query) {
                *replayed.entry(kind).or_insert(0) += 1;
            }
        }
        eprintln!("{name}: {replayed:?}");
        assert!(
            ["samples", "series", "names", "values"]
                .iter()
                .all(|kind| replayed[kind] >= 4),
            "{name}: {replayed:?}"
        );
    }
}
