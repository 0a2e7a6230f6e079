//! Tests `tools rules backfill` against the ruler's evaluator, which records the same hours in another tenant.

use super::{Server, client, file, now, selectors::remote_read, start, status};
use futures::future::BoxFuture;
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    metadata::Metadata,
    tenant::Tenant,
    time::TimeRange,
};
use promql::value::{Point, VectorSample};
use proto::{
    compression::{Decompressor, Encoding, snappy},
    remote_read::decode_samples,
};
use rules::{
    backend::{self, Failure, Sink},
    client::EndpointsBuilder,
    group::{Context, Group},
    remote_query::RemoteQuery,
};
use serde_json::{Value, json};
use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

const STEP: i64 = 120_000;
const STEPS: i64 = 75;

const INPUTS: &str = "groups:
- name: inputs
  interval: 2m
  labels: {source: rule}
  rules:
  - {record: 'r:rate', expr: 'sum by (job) (rate(requests[5m]))'}
  - {record: 'r:latency', expr: 'rate(latency[5m])'}
  - {record: 'r:blinking', expr: 'requests % 3 == 0', labels: {job: ''}}
  - {record: 'r:count', expr: 'sum(r:count) + 1 or vector(1)'}
  - {alert: Always, expr: vector(1)}
";
const DERIVED: &str = "groups:
- name: derived
  interval: 2m
  query_offset: 30s
  rules:
  - {record: 'r:derived', expr: 'sum(sum_over_time(r:rate[10m])) + (count({__name__=~\"r:blink.*\"}) or vector(0))'}
";

impl Sink for Server {
    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        _: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            for body in backend::requests(samples, None) {
                let request = self.post(&format!("/t/{tenant}/api/v1/write"), "");
                assert_eq!(status(request.body(snappy(&body))).await, 204);
            }
            Ok(())
        })
    }
}

/// Counters, of which one ends early, and a native histogram.
fn history(begin: i64) -> Vec<VectorSample> {
    let mut samples = Vec::new();
    for minute in 0..2 * STEPS {
        let (at, count) = (begin + minute * 60_000 - 999, (minute * minute) as f64);
        let histogram = Histogram {
            count,
            sum: count / 2.0,
            positive_spans: vec![Span { offset: 0, length: 1 }],
            positive_buckets: vec![count],
            ..Histogram::default()
        };
        let series = [
            ("latency", "a", Point::Histogram(histogram.into())),
            ("requests", "a", Point::Float(count)),
            ("requests", "b", Point::Float(minute as f64 + 1.0)),
        ];
        for (name, job, value) in series.into_iter().take(if minute < 50 { 3 } else { 2 }) {
            let labels = Labels::new([("__name__", name), ("job", job), ("instance", job)]).unwrap();
            samples.push(VectorSample { labels, at, value });
        }
    }
    samples
}

/// Returns each recorded sample as text, with the bits of floats so that stale markers count.
async fn recorded(server: &Server, tenant: &str, range: TimeRange) -> Vec<String> {
    let request = server.client.post(server.url(&format!("/t/{tenant}/api/v1/read")));
    let body = request
        .body(remote_read("r:.+", range))
        .send()
        .await
        .unwrap()
        .bytes()
        .await
        .unwrap();
    let results = decode_samples(
        Decompressor::default()
            .decompress(Encoding::Snappy, &body, 1 << 24)
            .unwrap(),
    );
    let mut lines = Vec::new();
    for series in results.unwrap().remove(0) {
        let labels = Labels::new(series.labels).unwrap();
        lines.extend(
            series
                .floats
                .iter()
                .map(|(at, value)| format!("{labels} {at} {:x}", value.to_bits())),
        );
        lines.extend(series.histograms.iter().map(|sample| format!("{labels} {sample:?}")));
    }
    lines
}

/// Runs the tool, and returns whether it succeeded and what it printed.
pub(super) fn backfill(server: &Server, range: TimeRange, arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_narthex"))
        .args(["tools", "rules", "backfill", "--server", &server.address.to_string()])
        .args([
            format!("--start={}", range.min / 1000),
            format!("--end={}", range.max / 1000),
        ])
        .args(arguments)
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

/// Starts a proxy for the writes of the tenant `filled`. It fails the first request with 503, and refuses all after
/// `count`. Returns its address.
async fn failing_proxy(server: Arc<Server>, count: usize) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, seen) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let forward = move |body: bytes::Bytes| async move {
        let code = match seen.fetch_add(1, Relaxed) {
            0 => 503,
            seen if seen > count => 403,
            _ => status(server.post("/t/filled/api/v1/write", "").body(body)).await,
        };
        http::StatusCode::from_u16(code).unwrap()
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(forward)).into_future());
    address.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_and_repeated_backfill_equals_live_evaluation() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(start(dir.path(), &["--label=site=eu"], "http", client().build().unwrap()).await);
    let begin = now() / 1000 * 1000 - (STEPS + 10) * STEP;
    let env = node::env::real(tokio::runtime::Handle::current());
    let builder = EndpointsBuilder {
        timeout: Duration::from_secs(20),
        dns: Arc::new(node::settings::endpoints::SystemDns::new().unwrap()),
        env: env.clone(),
    };
    let queriers = vec![builder.url(&server.address.to_string()).unwrap()];
    let context = Arc::new(Context {
        source: RemoteQuery::start(queriers, Tenant::default(), &env, Default::default()).await,
        sink: server.clone(),
        notify: Arc::new(|_, _| {}),
        clock: env.clock.clone(),
        options: Default::default(),
    });
    // In the tenant `filled`, the rules start only at the end.
    for (tenant, first) in [("live", 0), ("filled", STEPS)] {
        let tenant = Tenant::new(tenant).unwrap();
        Sink::write(&*server, &tenant, &history(begin), None).await.unwrap();
        let mut groups = [INPUTS, DERIVED].map(|text| {
            let spec = rules::spec::parse_file("live.yml", text, Default::default())
                .unwrap()
                .remove(0);
            Group::new(tenant.clone(), spec.into(), context.clone())
        });
        for step in first..=STEPS {
            for (group, delay) in groups.iter_mut().zip([0, 37_000]) {
                assert_eq!(group.evaluate(begin + step * STEP + delay).await.failures, 0);
            }
        }
    }
    let range = TimeRange::new(begin, begin + STEPS * STEP - 1000);
    let live = recorded(&server, "live", range).await;
    for part in ["r:derived", "positive_buckets", "7ff0000000000002"] {
        assert!(live.iter().filter(|line| line.contains(part)).count() > 20, "{part}");
    }

    let files = [file(dir.path(), "a.yml", DERIVED), file(dir.path(), "b.yml", INPUTS)];
    let run = |more: &[&str]| {
        backfill(
            &server,
            range,
            &[&["--tenant=filled", &files[0], &files[1]], more].concat(),
        )
    };
    let (is_done, text) = run(&["--write-server", &failing_proxy(server.clone(), 70).await]);
    assert!(
        !is_done && text.contains("retrying") && text.contains(" 80% done"),
        "{text}"
    );
    let (is_done, text) = run(&["--start", text.split("--start ").nth(1).unwrap().trim()]);
    assert!(is_done && text.contains("100% done"), "{text}");
    assert_eq!(recorded(&server, "filled", range).await, live);
    for tenant in ["filled", "live"] {
        let (is_done, text) = run(&["--tenant", tenant]);
        assert!(
            is_done && text.contains(&format!(" 0 samples written, {} already", live.len())),
            "{text}"
        );
    }

    // Evaluations over the limit leave a gap, and the others are stored.
    let limited = "groups: [{name: g, interval: 10m, limit: 1, rules: [{record: 'r:limited', expr: requests}]}]";
    let (is_done, text) = backfill(
        &server,
        range,
        &["--tenant=filled", &file(dir.path(), "c.yml", limited)],
    );
    assert!(!is_done && text.contains("exceeded limit of 1"), "{text}");
    assert!((9..=10).contains(&(recorded(&server, "filled", range).await.len() - live.len())));
    for (flag, error) in [
        ("--end=1", "after the end"),
        ("--end=9999999999", "future"),
        ("missing.yml", "missing.yml"),
    ] {
        let (is_done, text) = run(&[flag]);
        assert!(!is_done && text.contains(error), "{text}");
    }
}

/// A server with an external label, whose times are given in seconds since `begin`.
struct Site {
    server: Server,
    dir: tempfile::TempDir,
    begin: i64,
}

impl Site {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = start(dir.path(), &["--label=site=eu"], "http", client().build().unwrap()).await;
        Self {
            server,
            dir,
            begin: now() / 60_000 * 60 - 1800,
        }
    }

    async fn write(&self, labels: [(&str, &str); 2], times: &[i64]) {
        let sample = |at| VectorSample {
            labels: Labels::new(labels).unwrap(),
            at: (self.begin + at) * 1000,
            value: Point::Float(1.0),
        };
        let samples = Vec::from_iter(times.iter().map(sample));
        Sink::write(&self.server, &Tenant::default(), &samples, None)
            .await
            .unwrap();
    }

    /// Backfills a group from `start` to the end of minute 5. `MINUTE` in an expression is the evaluation's minute.
    fn fill(&self, start: i64, limit: usize, rules: &[(&str, &str)]) -> (bool, String) {
        let minute = format!("floor(vector(time() - {}) / 60)", self.begin);
        let rules = rules
            .iter()
            .map(|(name, expr)| json!({"record": name, "expr": expr.replace("MINUTE", &minute)}));
        let groups = json!({"groups": [{"name": "g", "limit": limit, "rules": Vec::from_iter(rules)}]});
        let path = file(self.dir.path(), "rules.yml", &groups.to_string());
        let range = TimeRange::new((self.begin + start) * 1000, now());
        backfill(
            &self.server,
            range,
            &[&path, &format!("--end={}.999", self.begin + 359)],
        )
    }

    /// Returns the values of a series from `begin` on.
    async fn values(&self, selector: &str) -> String {
        let path = format!("/api/v1/query?query={selector}[10m1ms]&time={}", self.begin + 600);
        let response = self.server.client.get(self.server.url(&path)).send().await.unwrap();
        let body = response.json::<Value>().await.unwrap();
        let points = body["data"]["result"][0]["values"].as_array().into_iter().flatten();
        Vec::from_iter(points.map(|point| point[1].as_str().unwrap())).join(" ")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_computed_from_missing_output() {
    let site = Site::start().await;
    let rules = [
        ("a", "MINUTE >= 0 or label_replace(MINUTE == 2, 'k', 'v', '', '')"),
        ("b", "sum(a)"),
        ("c", "sum_over_time(b[2m])"),
        ("total", "sum(b) + (sum(total) or vector(0))"),
    ];
    let (is_done, text) = site.fill(0, 1, &rules);
    assert!(!is_done && text.contains("skipped 2 times"), "{text}");
    for (name, expected) in [("b", "0 1 3 4 5"), ("c", "0 1 7 9"), ("total", "0 1")] {
        assert_eq!(site.values(name).await, expected, "{name}");
    }
    assert!(site.fill(0, 0, &rules).0);
    for (name, expected) in [("b", "0 1 4 3 4 5"), ("c", "0 1 5 7 7 9"), ("total", "0 1 5 8 12 17")] {
        assert_eq!(site.values(name).await, expected, "{name}");
    }

    // These rules read times before the start, where `e` is empty only because `d` is missing.
    let rules = [
        ("d", "vector(1)"),
        ("e", "d"),
        ("range", "sum_over_time(e[3m])"),
        ("shifted", "count(e offset 3m) or vector(0)"),
        ("nested", "sum_over_time(count_over_time(e[2m])[2m:1m] offset 1m)"),
    ];
    for (start, expected) in [
        (0, ["3 3 3 3", "1 1 1", "4 4"]),
        (-240, ["3 3 3 3 3 3", "1 1 1 1 1 1", "4 4 4 4 4 4"]),
    ] {
        let (is_done, text) = site.fill(start, 0, &rules);
        assert!(!is_done && text.contains("earlier --start"), "{text}");
        for ((name, _), expected) in rules[2..].iter().zip(expected) {
            assert_eq!(site.values(name).await, expected, "{name}");
        }
    }
    let (is_done, text) = site.fill(0, 0, &[("early", "late"), ("late", "MINUTE")]);
    assert!(is_done && text.contains("reads the later rule"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_with_the_same_name_store_each_sample_once() {
    let site = Site::start().await;
    // The ruler's schedule changed halfway. `k` is on all series, but only `site` is an external label.
    site.write([("__name__", "same"), ("k", "v")], &[5, 65, 125, 205, 265, 325])
        .await;
    let rules = [
        ("same", "vector(2)"),
        ("same", "label_replace(vector(1), 'k', 'v', '', '')"),
    ];
    let moving = [("moving", "MINUTE % 3 == 0"), ("moving", "MINUTE % 3 != 0")];
    for rules in [rules, moving] {
        for expected in [" 6 samples written", " 0 samples written"] {
            let (is_done, text) = site.fill(0, 0, &rules);
            assert!(is_done && text.contains(expected), "{text}");
        }
    }
    assert_eq!(site.values("same{k='v'}").await, "1 1 1 1 1 1");
    assert_eq!(site.values("same{k=''}").await, "2 2 2 2 2 2");
    assert_eq!(site.values("moving").await, "0 1 2 0 1 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_month_before_the_range_costs_few_queries_and_hides_no_old_input() {
    let site = Site::start().await;
    site.write([("__name__", "new"), ("k", "v")], &[0, 120]).await;
    site.write([("__name__", "old"), ("k", "v")], &[-20 * 86_400, 0, 120])
        .await;
    let rules = [
        ("a", "new"),
        ("b", "a"),
        ("c", "count_over_time(b[30d])"),
        ("d", "old"),
        ("e", "count_over_time(d[30d])"),
    ];
    let (is_done, text) = site.fill(0, 0, &rules);
    assert!(!is_done && text.contains("skipped 6 times"), "{text}");
    assert_eq!([site.values("c").await, site.values("e").await], ["1 2 3 4 5 6", ""]);
    let metrics = site
        .server
        .client
        .get(site.server.url("/metrics"))
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    let counts = metrics
        .lines()
        .filter(|line| line.starts_with("narthex_querier_request_duration_seconds_count"));
    let requests: usize = counts
        .map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap())
        .sum();
    assert!((30..400).contains(&requests), "{requests}");
}

#[tokio::test]
async fn the_ruler_logs_a_sample_that_it_loses_between_rules_of_the_same_name() {
    let dir = tempfile::tempdir().unwrap();
    let rules = [0, 1].map(|rest| json!({"record": "moving", "expr": format!("floor(vector(time())) % 2 == {rest}")}));
    let groups = json!({"groups": [{"name": "g", "interval": "1s", "rules": rules}]});
    let flag = format!("--rule-file={}", file(dir.path(), "rules.yml", &groups.to_string()));
    let _server = start(dir.path(), &[&flag], "http", client().build().unwrap()).await;
    let log = || std::fs::read_to_string(dir.path().join("log")).unwrap();
    loadtest::harness::wait::until_async("the loss is logged", || async {
        log().contains("rule samples dropped")
    })
    .await;
}
