//! Tests a complete split deployment. Two Prometheus servers scrape one target and write to three receivers with three
//! replicas, which upload to S3; a querier reads from the ring and a store gateway.
//!
//! Results must match one Prometheus for data in the bucket, in the heads and across the boundary, while the receivers
//! are killed in turn. A response is marked as partial exactly when it may be incomplete.
#![expect(clippy::disallowed_methods, reason = "tests live in real time beside real servers")]

use crate::end_to_end::{compare, queries, scene};

use anyhow::{Context, ensure};
use compare::{Expected, QueryCase, disagreements, query_all};
use loadtest::harness::{
    api::QueryResult,
    clock::now_ms,
    process::{Launch, Server},
    s3::{self, Bucket},
    wait::try_until,
};
use scene::{Scrapes, ensure_expected, folder, start_prometheus, wait_for_samples};
use std::{collections::BTreeMap, path::Path, thread, time::Duration};

/// How long samples are collected before the cut, and again after it.
const COLLECT: Duration = Duration::from_secs(30);
/// Length of range queries, which end at the evaluation time.
const RANGE_MS: i64 = 10_000;
/// The furthest that a query looks back: `RANGE_MS` plus its longest range selector.
const REACH_MS: i64 = 24_000;

/// All processes of the deployment.
struct Deployment {
    receivers: Vec<(Launch, Option<Server>)>,
    store: Option<Server>,
    querier: Server,
    /// The Prometheus HA pair. Deduplication prefers the first where both have samples.
    pair: [Server; 2],
    _exporter: Server,
    bucket: Bucket,
}

#[test]
#[ignore = "needs prometheus, prometheus-node-exporter, weed"]
fn split_deployment_fed_by_an_ha_pair_returns_the_same_results_as_one_prometheus() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut deployment = Deployment::start(dir.path())?;
    println!("the bucket is {}", deployment.bucket.name);
    let begun = now_ms();
    thread::sleep(COLLECT);
    let in_bucket = deployment.evaluation_time(begun)?;
    deployment.wait_for_samples(in_bucket)?;
    let before = deployment.check("before the cut", in_bucket)?;
    let by_replica = deployment.query_by_replica(in_bucket)?;

    deployment.cut()?;
    let cut_at = now_ms();
    thread::sleep(COLLECT);
    let on_seam = deployment.evaluation_time(cut_at - RANGE_MS)?;
    deployment.wait_for_samples(on_seam)?;
    deployment.check("over the seam", on_seam)?;
    let after = deployment.check("from bucket and heads", in_bucket)?;
    assert_eq!(before, after, "as many questions were asked");

    // Kill each receiver in turn; the other two have all data.
    for number in 0..3 {
        deployment.kill(number)?;
        let cases = deployment.check(&format!("without receiver {number}"), on_seam)?;
        assert!(cases > 40, "only {cases} questions");
        deployment.restart(number)?;
        deployment.settle(on_seam)?;
    }
    deployment.raw_samples_are_all_there(begun + 5_000, on_seam)?;

    // With two receivers or the store gateway down, results may be incomplete and must carry a warning.
    deployment.kill(0)?;
    deployment.kill(1)?;
    deployment.assert_marked("two receivers are gone", on_seam)?;
    deployment.restart(0)?;
    deployment.restart(1)?;
    deployment.settle(on_seam)?;
    deployment.store = None;
    deployment.assert_marked("the store is gone", on_seam)?;

    // A new process with an empty head must answer from the bucket alone.
    deployment.receivers.clear();
    let alone = Launch::narthex(&folder(dir.path(), "alone")?)?.with("--query.replica-label=replica");
    deployment.querier = alone
        .with(&format!("--objstore.config={}", deployment.bucket.document))
        .start()?;
    deployment.settle(in_bucket)?;
    deployment.check("from the bucket alone", in_bucket)?;
    assert_eq!(deployment.query_by_replica(in_bucket)?, by_replica);
    Ok(())
}

/// Returns the launch settings for Narthex in a role, and its gRPC address.
fn narthex(dir: &Path, name: &str, role: &str) -> anyhow::Result<(Launch, String)> {
    let mut launch = Launch::narthex(&folder(dir, name)?)?;
    launch.name = name.to_owned();
    launch.arguments.insert(0, role.to_owned());
    let address = launch
        .arguments
        .iter()
        .find_map(|argument| argument.strip_prefix("--grpc.address="));
    let address = address.context("the launch names its gRPC address")?.to_owned();
    Ok((launch, address))
}

impl Deployment {
    fn start(dir: &Path) -> anyhow::Result<Self> {
        let bucket = s3::seaweedfs(&folder(dir, "s3")?)?.context("SeaweedFS is not installed")?;
        let objstore = format!("--objstore.config={}", bucket.document);
        let mut receivers = Vec::new();
        let mut ring = String::new();
        for number in 0..3 {
            let (launch, address) = narthex(dir, &format!("receive{number}"), "receive")?;
            let launch = launch
                .with(&objstore)
                .with("--web.enable-admin-api")
                .with("--store.sync-interval=1s");
            let launch = match number {
                0 => launch.with("--cluster.replication-factor=3"),
                _ => launch.with(&format!("--cluster.join={ring}")),
            };
            if number == 0 {
                ring = address;
            }
            let server = launch.start()?;
            receivers.push((launch, Some(server)));
        }
        let (store, store_address) = narthex(dir, "store", "store")?;
        // Give this store gateway a time filter, so that the querier cannot read the bucket through the receivers'
        // built-in gateways instead.
        let store = store.with("--store.min-time=2000-01-01T00:00:00Z");
        let store = store.with(&objstore).with("--store.sync-interval=1s").start()?;
        let (querier, _) = narthex(dir, "query", "query")?;
        let querier = querier
            .with(&format!("--cluster.join={ring}"))
            .with(&format!("--endpoint={store_address}"))
            .with("--endpoint.interval=1s")
            .with("--query.replica-label=replica")
            .start()?;
        let exporter = Launch::node_exporter(&folder(dir, "exporter")?)?.start()?;
        let prometheus = |number: usize| -> anyhow::Result<Server> {
            let scrapes = Scrapes {
                itself: false,
                replica: Some(number),
            };
            let folder = folder(dir, &format!("prometheus{number}"))?;
            start_prometheus(&folder, &scrapes, &exporter, &receivers[number].0)
        };
        let pair = [prometheus(0)?, prometheus(1)?];
        Ok(Self {
            receivers,
            store: Some(store),
            querier,
            pair,
            _exporter: exporter,
            bucket,
        })
    }

    fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        self.receivers[number].1.take().context("the receiver runs")?.kill()
    }

    fn restart(&mut self, number: usize) -> anyhow::Result<()> {
        let (launch, server) = &mut self.receivers[number];
        *server = Some(launch.start()?);
        Ok(())
    }

    /// Waits until the querier has rediscovered all sources. It starts with a fixed delay, because an undiscovered
    /// source causes no warning that could be polled.
    fn settle(&self, at: i64) -> anyhow::Result<()> {
        thread::sleep(Duration::from_secs(3));
        try_until("responses have no warning", || {
            Ok(self.instant("count(up)", at)?.warnings.is_empty())
        })
    }

    /// Makes every receiver cut and upload its head.
    fn cut(&mut self) -> anyhow::Result<()> {
        for (launch, server) in &self.receivers {
            let mut api = server.as_ref().context("the receiver runs")?.api();
            let result: (serde_json::Value, _) = api.call("/api/v1/admin/cut", &[])?;
            let blocks = result.0["blocks"].as_array().map_or(0, Vec::len);
            ensure!(blocks > 0, "{} cut nothing: {}", launch.name, result.0);
        }
        Ok(())
    }

    fn instant(&self, query: &str, at: i64) -> anyhow::Result<QueryResult> {
        self.querier.api().instant(query, at)
    }

    /// Checks that the querier agrees with the first Prometheus. Returns the number of queries.
    fn check(&self, scenario: &str, at: i64) -> anyhow::Result<usize> {
        let cases = cases(at);
        let expected = query_all(&mut self.pair[0].api(), &cases);
        let got = query_all(&mut self.querier.api(), &cases);
        ensure_expected(&cases, &expected).with_context(|| scenario.to_owned())?;
        let differences = disagreements(&cases, ("Prometheus", &expected), ("the querier", &got));
        ensure!(
            differences.is_empty(),
            "{scenario}: {} of {}: {differences:#?}",
            differences.len(),
            cases.len()
        );
        for (case, reply) in cases.iter().zip(&got) {
            // Ignore PromQL annotations, because they do not indicate missing data.
            let of_sources = |warning: &&String| !warning.starts_with("PromQL");
            let warnings = reply.iter().flat_map(|result| &result.warnings);
            let warnings: Vec<&String> = warnings.filter(of_sources).collect();
            ensure!(
                warnings.is_empty(),
                "{scenario}: {case} is marked: {warnings:?}\n{}",
                self.querier.log_tail()
            );
        }
        println!("{scenario}: {} questions agree", cases.len());
        Ok(cases.len())
    }

    /// Runs queries that select one replica by its `replica` label, checks each result against that replica's
    /// Prometheus, and returns the results.
    fn query_by_replica(&self, at: i64) -> anyhow::Result<Vec<QueryResult>> {
        let mut results = Vec::new();
        for (matcher, number) in [
            ("replica=\"0\"", 0),
            ("replica!=\"0\"", 1),
            ("replica=~\"1|narthex.*\"", 1),
        ] {
            let query = |matcher: &str| format!("node_time_seconds{{{matcher}}}[10s]");
            let (result, expected) = (
                self.instant(&query(matcher), at)?,
                self.pair[number].api().instant(&query(""), at)?,
            );
            ensure!(
                !result.series.is_empty() && result == expected,
                "{matcher}: {result:?} for {expected:?}"
            );
            results.push(result);
        }
        Ok(results)
    }

    /// Checks that a query fails, and that its partial response has a warning.
    fn assert_marked(&self, scenario: &str, at: i64) -> anyhow::Result<()> {
        let result = self
            .querier
            .api()
            .with("partial_response", "true")
            .instant("count(up)", at)?;
        ensure!(!result.warnings.is_empty(), "{scenario}, and the answer is not marked");
        let strict = self.instant("count(up)", at);
        ensure!(
            strict.is_err(),
            "{scenario}, and a strict question is answered: {strict:?}"
        );
        println!("{scenario}: {:?}", result.warnings);
        Ok(())
    }

    /// Checks that every sample of each Prometheus is stored exactly once under its replica label.
    fn raw_samples_are_all_there(&self, from: i64, to: i64) -> anyhow::Result<()> {
        let query = format!("{{__name__=~\"node_.*|up\"}}[{}ms]", to - from);
        let mut api = self.querier.api().with("dedup", "false");
        let got = by_labels(api.instant(&query, to)?);
        for (number, prometheus) in self.pair.iter().enumerate() {
            let stored = prometheus.api().instant(&query, to)?;
            let mut samples = 0;
            for series in stored.series {
                let mut labels = series.labels;
                labels.insert("replica".to_owned(), number.to_string());
                let found = got.get(&labels).with_context(|| format!("{labels:?} is lost"))?;
                let bits = |samples: &[(i64, f64)]| -> Vec<(i64, u64)> {
                    samples.iter().map(|(at, value)| (*at, value.to_bits())).collect()
                };
                ensure!(
                    bits(found) == bits(&series.samples),
                    "{labels:?}: {found:?} for {:?}",
                    series.samples
                );
                samples += found.len();
            }
            ensure!(samples > 10_000, "only {samples} samples were compared");
            println!("replica {number}: {samples} samples are the same");
        }
        Ok(())
    }

    /// Returns a recent evaluation time that is off both replicas' sample times and has no missed scrape within
    /// `REACH_MS`.
    fn evaluation_time(&self, not_before: i64) -> anyhow::Result<i64> {
        let now = now_ms();
        let scrapes = |server: &Server| -> anyhow::Result<Vec<i64>> {
            let result = server
                .api()
                .instant(&format!("up{{job=\"node\"}}[{}ms]", now - not_before), now)?;
            let samples = result.series.into_iter().flat_map(|series| series.samples);
            Ok(samples.map(|(at, _)| at).collect())
        };
        let (first, second) = (scrapes(&self.pair[0])?, scrapes(&self.pair[1])?);
        let clear = |at: i64| {
            let around = |times: &[i64]| {
                times
                    .iter()
                    .all(|time| (time - at).rem_euclid(1000).min((at - time).rem_euclid(1000)) >= 5)
            };
            let reach: Vec<i64> = first
                .iter()
                .copied()
                .filter(|time| (at - REACH_MS..=at).contains(time))
                .collect();
            let whole =
                reach.windows(2).all(|pair| pair[1] - pair[0] < 1_150) && reach.len() as i64 >= REACH_MS / 1000 - 1;
            whole && around(&first) && around(&second)
        };
        let candidates = (not_before + REACH_MS..now - 2_000).rev().step_by(7);
        let found = candidates.into_iter().find(|at| clear(*at));
        found.with_context(|| format!("no moment is clear of scrapes and gaps: {first:?} {second:?}"))
    }

    fn wait_for_samples(&self, at: i64) -> anyhow::Result<()> {
        let mut api = self.querier.api().with("dedup", "false");
        wait_for_samples(&mut api, "up{job=\"node\"}", at)
    }
}

fn by_labels(result: QueryResult) -> BTreeMap<loadtest::harness::api::Labels, Vec<(i64, f64)>> {
    result
        .series
        .into_iter()
        .map(|series| (series.labels, series.samples))
        .collect()
}

/// Returns the queries on node exporter metrics, which all come from the same scrapes, plus the empty and invalid
/// queries.
fn cases(at: i64) -> Vec<QueryCase> {
    let others = ["prometheus", "go_", "process_", "up", "scrape_", "offset", "{{at}}"];
    let about_node = |query: &&&str| query.contains("node_") && !others.iter().any(|other| query.contains(other));
    let non_empty = queries::QUERIES
        .iter()
        .filter(about_node)
        .map(|query| (query, Expected::Something));
    let nothing = queries::EMPTY_QUERIES.iter().map(|query| (query, Expected::Nothing));
    let refused = queries::REFUSED_QUERIES.iter().map(|query| (query, Expected::Refusal));
    let all = non_empty.chain(nothing).chain(refused);
    scene::cases(all.map(|(query, wanted)| ((*query).to_owned(), wanted)), at, RANGE_MS)
}
