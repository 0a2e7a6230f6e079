//! A querier above the queriers of two sites gives the results of one Prometheus that has all samples.
//!
//! The site `eu` has an HA pair whose replicas each miss some scrapes, and only that site knows its replica label. The
//! site `us` gets a sample late.

mod query_api;

use crate::interop::fleet::{Node, TIMEOUT};
use anyhow::{Result, ensure};
use loadtest::{
    harness::{
        api::{Api, QueryResult, seconds},
        clock::now_ms,
        http::Url,
        probe::{Probe, compress},
        process::{Launch, Server},
        wait::eventually,
    },
    workload::wire::Protocol,
};
use model::{
    histogram::{Histogram, Span},
    sample::{FloatSample, HistogramSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::Value;

const STEP_MS: i64 = 15_000;
const SCRAPES: i64 = 80;
const PODS: i64 = 40;

/// The scrape of `us` that arrives late.
const LATE: i64 = 50;

/// `$` stands for the matcher on the sites that respond.
const QUERIES: [&str; 18] = [
    "requests_total{$}",
    "sum(rate(requests_total{$}[2m]))",
    "sum by (job) (increase(requests_total{$}[5m]))",
    "sum without (pod) (requests_total{$})",
    "count(requests_total{$})",
    "avg by (job) (requests_total{$})",
    "sum(count_over_time(requests_total{$}[1h]))",
    "quantile(0.9, requests_total{$})",
    "max by (site) (requests_total{$} offset 1m) * -2",
    "sum(requests_total{$} * on (site, job) group_left () (count by (site, job) (requests_total{$})))",
    "sum by (team) (rate(requests_total{$}[2m]) * on (site, pod) group_left (team) pod_info{$})",
    "sum(max_over_time(rate(requests_total{$}[2m])[5m:1m]))",
    "sum(rate(requests_total{$}[2m])) or vector(0)",
    "max_over_time(sum(rate(requests_total{$}[2m]))[5m:1m])",
    "sum(missing{$}) or vector(0)",
    "latency{$}",
    "sum(latency{$})",
    "histogram_count(sum(rate(latency{$}[2m])))",
];

/// A node with the data of one site, and the site's querier.
pub(crate) struct Site {
    pub(crate) node: Node,
    pub(crate) querier: Node,
}

impl Site {
    pub(crate) fn start(node_flags: &[&str], querier_flags: &[&str]) -> Result<Self> {
        let node = Node::narthex(None)?.start(node_flags)?;
        let querier = Node::narthex(Some("query"))?.start(&[&[&*node.endpoint()], querier_flags].concat())?;
        Ok(Self { node, querier })
    }
}

/// The scrapes of one test.
#[derive(Clone, Copy)]
pub(crate) struct Scrapes {
    pub(crate) end: i64,
}

impl Scrapes {
    /// Scrapes that are recent enough for a late sample, and old enough for their results to be cached.
    pub(crate) fn new() -> Self {
        Self {
            end: now_ms() / 60_000 * 60_000 - 600_000,
        }
    }

    /// Writes the chosen scrapes of the series with the extra `labels`. The values depend on `seed`.
    pub(crate) fn write(self, url: &Url, labels: &[(&str, &str)], seed: i64, has: impl Fn(i64) -> bool) -> Result<()> {
        let scrapes = Vec::from_iter((1..=SCRAPES).filter(|scrape| has(*scrape)));
        // No sample is on the edge of a window, which Prometheus 2 and 3 treat differently.
        let (at, start) = (|scrape: i64| self.end - (SCRAPES - scrape) * STEP_MS - 1000, 0);
        let mut encoder = V1Encoder::default();
        let mut add = |own: &[(&str, &str)], points: Points<'_>| {
            let mut labels = [own, labels].concat();
            labels.sort_unstable();
            encoder.series(labels, points);
        };
        for pod in 0..PODS {
            let floats = Vec::from_iter(scrapes.iter().map(|&scrape| FloatSample {
                at: at(scrape),
                value: (scrape * scrape * (pod + seed)) as f64,
                start,
            }));
            let job = if pod % 2 == 0 { "api" } else { "web" };
            let points = Points {
                floats: &floats,
                ..Points::default()
            };
            add(
                &[("__name__", "requests_total"), ("job", job), ("pod", &pod.to_string())],
                points,
            );
            let ones = Vec::from_iter(floats.iter().map(|sample| FloatSample { value: 1.0, ..*sample }));
            let points = Points {
                floats: &ones,
                ..Points::default()
            };
            let team = if pod % 3 == 0 { "red" } else { "blue" };
            add(
                &[("__name__", "pod_info"), ("pod", &pod.to_string()), ("team", team)],
                points,
            );
        }
        // Prometheus 2 accepts no late histograms.
        let histograms = Vec::from_iter(scrapes.iter().filter(|scrape| **scrape != LATE).map(|&scrape| {
            let count = (scrape * seed) as f64;
            let histogram = Histogram {
                integer: true,
                count: count * 3.0,
                sum: count * 4.5,
                positive_spans: vec![Span { offset: 0, length: 2 }],
                positive_buckets: vec![count, count * 2.0],
                ..Histogram::default()
            };
            HistogramSample {
                at: at(scrape),
                start,
                histogram: histogram.into(),
            }
        }));
        let points = Points {
            histograms: &histograms,
            ..Points::default()
        };
        if !histograms.is_empty() {
            add(&[("__name__", "latency")], points);
        }
        let body = compress(&encoder.finish());
        eventually(|| {
            let response = Probe::new(url).send(Protocol::V1.headers(), &body)?;
            ensure!(response.status < 300, "{}: {}", response.status, response.text());
            Ok(())
        })
    }

    /// Writes an HA pair. Together its replicas have every scrape.
    pub(crate) fn write_pair(self, node: &Node) -> Result<()> {
        self.write(&node.write, &[("replica", "a")], 1, |scrape| {
            !(20..30).contains(&scrape)
        })?;
        self.write(&node.write, &[("replica", "b")], 1, |scrape| {
            !(60..70).contains(&scrape)
        })
    }

    /// Evaluates `query` just after the last scrape.
    pub(crate) fn instant(self, querier: &Node, query: &str) -> Result<QueryResult> {
        api(querier).instant(query, self.end)
    }
}

pub(crate) fn api(node: &Node) -> Api {
    Api::new(&node.launch.url, &[], TIMEOUT)
}

/// Returns the value of a result with one series.
pub(crate) fn only_value(result: &QueryResult) -> Option<f64> {
    let [series] = &result.series[..] else { return None };
    Some(series.samples.first()?.1)
}

/// Returns the warnings that contain none of `known`.
pub(crate) fn other_warnings(result: &QueryResult, known: &[&str]) -> String {
    let is_other = |warning: &&String| !known.iter().any(|part| warning.contains(part));
    result.warnings.iter().filter(is_other).cloned().collect()
}

/// Parts of the warnings about what Thanos does not tell a site: which other sites it has, and its lookback.
pub(crate) const UNKNOWN_SITES: &str = "cannot see the other sites";
pub(crate) const UNKNOWN_LOOKBACK: &str = "used its own lookback";

/// The two sites, and the Prometheus that has the samples of both.
pub(crate) struct Scene {
    pub(crate) scrapes: Scrapes,
    pub(crate) eu: Site,
    /// Parts of the warnings that the root has even if all sites run.
    pub(crate) standing_warnings: &'static [&'static str],
    us: Option<Site>,
    prometheus: Server,
    _dir: tempfile::TempDir,
}

impl Scene {
    pub(crate) fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let prometheus = Launch::prometheus(dir.path(), "storage: {tsdb: {out_of_order_time_window: 1h}}")?;
        let prometheus = prometheus.with("--enable-feature=native-histograms").start()?;
        let eu = Site::start(&["--label=site=eu"], &["--query.replica-label=replica"])?;
        let us = Site::start(&["--label=site=us"], &[])?;
        let (scrapes, reference) = (Scrapes::new(), prometheus.launch().write_url());
        scrapes.write_pair(&eu.node)?;
        scrapes.write(&reference, &[("site", "eu")], 1, |_| true)?;
        scrapes.write(&us.node.write, &[], 100, |scrape| scrape != LATE)?;
        scrapes.write(&reference, &[("site", "us")], 100, |scrape| scrape != LATE)?;
        Ok(Self {
            scrapes,
            eu,
            standing_warnings: &[],
            us: Some(us),
            prometheus,
            _dir: dir,
        })
    }

    /// Starts `root` above both sites, with the flag `mode` for the distributed mode.
    pub(crate) fn start_root(&self, root: Node, mode: &str) -> Result<Node> {
        let (eu, us) = (self.eu.querier.endpoint(), self.us.as_ref().unwrap().querier.endpoint());
        let root = root.start(&[&eu, &us, mode])?;
        eventually(|| {
            let count = self.scrapes.instant(&root, "count(requests_total)")?;
            ensure!(
                only_value(&count) == Some(2.0 * PODS as f64)
                    && other_warnings(&count, self.standing_warnings).is_empty(),
                "{count:?}"
            );
            Ok(())
        })?;
        Ok(root)
    }

    /// Compares `root` with Prometheus before and after the late sample.
    pub(crate) fn check(&self, root: &Node) -> Result<()> {
        self.compare(root)?;
        let (us, is_late) = (self.us.as_ref().unwrap(), |scrape| scrape == LATE);
        self.scrapes.write(&us.node.write, &[], 100, is_late)?;
        (self.scrapes).write(&self.prometheus.launch().write_url(), &[("site", "us")], 100, is_late)?;
        self.compare(root)
    }

    /// Expects Prometheus's results for the sites that run, and a warning exactly if one has failed.
    fn compare(&self, root: &Node) -> Result<()> {
        let end = self.scrapes.end;
        let run = |mut api: Api, query: &str| {
            let range = api.range(query, end - (SCRAPES - 30) * STEP_MS, end, 2 * STEP_MS)?;
            anyhow::Ok([api.instant(query, end)?, range])
        };
        let root_api = || match self.us {
            Some(_) => api(root),
            None => api(root).with("partial_response", "true"),
        };
        let running = if self.us.is_some() { "" } else { "site='eu'" };
        for query in QUERIES {
            let expected = run(self.prometheus.api(), &query.replace('$', running))?;
            for (found, expected) in run(root_api(), &query.replace('$', ""))?.into_iter().zip(expected) {
                ensure!(
                    other_warnings(&found, self.standing_warnings).is_empty() == self.us.is_some(),
                    "{query}: {:?}",
                    found.warnings
                );
                ensure!(!expected.series.is_empty(), "{query} has no result");
                ensure!(is_same(&found, &expected), "{query}: {found:?}, expected {expected:?}");
            }
        }
        Ok(())
    }
}

/// Whether the results are equal but for their order, and for the rounding of sums that are added in another order.
fn is_same(found: &QueryResult, expected: &QueryResult) -> bool {
    let is_close = |(a, b): (&(i64, f64), &(i64, f64))| a.0 == b.0 && (a.1 - b.1).abs() <= 1e-12 * b.1.abs();
    found.series.len() == expected.series.len()
        && expected.series.iter().all(|expected| {
            found.series.iter().any(|found| {
                (&found.labels, &found.histograms) == (&expected.labels, &expected.histograms)
                    && found.samples.len() == expected.samples.len()
                    && found.samples.iter().zip(&expected.samples).all(is_close)
            })
        })
}

#[test]
#[ignore = "needs prometheus"]
fn two_sites_match_prometheus_with_an_ha_pair_a_late_sample_and_a_failed_site() -> Result<()> {
    let mut scene = Scene::start()?;
    let root = scene.start_root(Node::narthex(Some("query"))?, "--compat.query-mode=distributed")?;
    let time = seconds(scene.scrapes.end);
    let call = |more: &[(&str, &str)]| {
        let query = [("query", "count(requests_total)"), ("time", &*time)];
        anyhow::Ok(
            api(&root)
                .call::<Value>("/api/v1/query", &[&query[..], more].concat())?
                .0,
        )
    };
    // A site that is slow to read sends its series instead.
    eventually(|| {
        let read = &call(&[("stats", "all")])?["stats"]["selectors"][0];
        ensure!(read["seriesPushedDown"] == 3 * PODS, "{read}");
        Ok(())
    })?;
    ensure!(call(&[("dedup", "false")])?["result"][0]["value"][1] == (3 * PODS).to_string());
    scene.check(&root)?;
    scene.us = None;
    scene.compare(&root)?;
    ensure!(call(&[]).is_err());
    Ok(())
}

#[test]
fn distributed_mode_warns_if_a_replica_label_is_an_ordinary_label_at_another_site() -> Result<()> {
    let scrapes = Scrapes::new();
    let paired = Site::start(&["--label=site=eu"], &["--query.replica-label=replica"])?;
    let plain = Site::start(&["--label=site=us"], &[])?;
    scrapes.write_pair(&paired.node)?;
    scrapes.write_pair(&plain.node)?;
    let (eu, us) = (paired.querier.endpoint(), plain.querier.endpoint());
    let start = |flags: &[&str]| Node::narthex(Some("query"))?.start(&[&[&*eu, &*us], flags].concat());
    let expect = |root: &Node, query: &str, count: f64, warning: &str| {
        eventually(|| {
            let result = scrapes.instant(root, query)?;
            let warnings = result.warnings.concat();
            let is_warned = warnings.contains(warning) && warnings.is_empty() == warning.is_empty();
            ensure!(only_value(&result) == Some(count) && is_warned, "{query}: {result:?}");
            Ok(())
        })
    };
    let root = start(&["--query.mode=distributed"])?;
    expect(&root, "count(latency{site='eu'})", 1.0, "")?;
    expect(&root, "count(latency)", 2.0, "differ only in replica")?;
    let range = |names| {
        let mut api = api(&root);
        if names {
            api = api.with("replicaLabels[]", "replica");
        }
        api.range("count(latency)", scrapes.end - 600_000, scrapes.end, STEP_MS)
    };
    ensure!(
        range(true)?.warnings.is_empty() && !range(false)?.warnings.is_empty(),
        "the cache hides the warning"
    );
    let above = Node::narthex(Some("query"))?.start(&[&root.endpoint(), "--query.mode=distributed"])?;
    expect(&above, "count(latency)", 2.0, "--query.replica-label")?;
    // As in Thanos, the querier's own labels replace those of the sites.
    let own = start(&["--query.mode=distributed", "--query.replica-label=site"])?;
    expect(
        &own,
        "count(latency{replica='a'}) + count(count by (replica) (latency))",
        3.0,
        "",
    )?;
    expect(&start(&["--query.mode=local"])?, "count(latency)", 4.0, "")
}
