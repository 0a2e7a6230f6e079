//! SLO rules over 31 days of an HA pair's history, with pods that come and go.

use crate::interop::fleet::{Node, TIMEOUT, bucket};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{api::Api, clock::now_ms, http::Client, process::Launch, wait::eventually};
use model::{label::Labels, matcher::Matcher, sample::SampleBuffer, time::TimeRange};
use proto::{compression::snappy, remote_read::ReadRequest};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
    downsample::downsample,
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// How long pods have been coming and going. No pod then starts or ends near the start of a rule's window, where one
/// replica would have a sample of it that the other lacks.
const POD_MINUTES: i64 = 56_720;

/// Rules in the shapes that Sloth, Pyrra and kube-prometheus generate.
const RULES: [(&str, &str); 5] = [
    (
        "sloth:optimised",
        "sum_over_time(ratio[30d]) / count_over_time(ratio[30d])",
    ),
    (
        "sloth:plain",
        r#"sum(rate(requests_total{job="api",code="500"}[30d])) / sum(rate(requests_total{job="api"}[30d]))"#,
    ),
    ("pyrra:api", r#"sum(increase(requests_total{job="api"}[4w]))"#),
    ("pyrra:batch", r#"sum(increase(requests_total{job="batch"}[4w]))"#),
    ("kube:increase30d", "avg_over_time(ratio[30d]) * 24 * 30"),
];

/// Returns what a replica scrapes in `range`. API pods live 31 hours, and batch pods 20 minutes.
fn scrape(range: TimeRange, delay: i64, now: i64) -> BTreeMap<Labels, SampleBuffer> {
    let mut series = BTreeMap::<_, SampleBuffer>::new();
    for minute in range.min / MINUTE..range.max / MINUTE {
        let at = minute * MINUTE + delay;
        let mut push = |labels: &[(&str, &str)], value: f64| {
            let labels = Labels::new(labels.iter().copied()).expect("the names are distinct");
            series.entry(labels).or_default().push_float(at, value);
        };
        let has_outage = (20 * DAY..21 * DAY).contains(&(now - at));
        push(&[("__name__", "ratio")], if has_outage { 0.5 } else { 0.001 });
        let pods = [
            ("api", "200", 1860, 600),
            ("api", "500", 1860, 3),
            ("batch", "200", 101, 40),
        ];
        for (job, code, period, per_minute) in pods {
            let count = POD_MINUTES + minute - now / MINUTE;
            let (pod, age) = ((count / period).to_string(), count % period);
            if job == "api" || age < 20 {
                let labels = [
                    ("__name__", "requests_total"),
                    ("code", code),
                    ("job", job),
                    ("pod", &pod),
                ];
                // Prometheus 2 and 3 extrapolate differently from a first value of about one step.
                let first = if code == "500" { 0 } else { 5 };
                push(&labels, ((first + age) * per_minute + age % 3) as f64);
            }
        }
    }
    series
}

/// Writes the history of the HA `replicas` into `dir`, with the resolution that is left of each of its three parts.
fn write_history(dir: &Path, now: i64, replicas: &[&str], resolutions: [i64; 3]) -> Result<()> {
    let ago = |days: i64| (now - days * DAY) / HOUR * HOUR;
    let bounds = [ago(31), ago(14), ago(3), now / MINUTE * MINUTE];
    for (number, replica) in replicas.iter().enumerate() {
        for (part, resolution) in resolutions.into_iter().enumerate() {
            let (id, range) = (
                format!("01HF{part}{:021}", replica.as_bytes()[0]),
                TimeRange::new(bounds[part], bounds[part + 1]),
            );
            let external = [("ha".to_owned(), replica.to_string())].into();
            let mut meta = BlockMeta::new(id.parse()?, range.min, range.max).with_thanos(external, "sidecar");
            (meta.thanos.iter_mut()).for_each(|thanos| thanos.downsample.resolution = resolution);
            let series = scrape(range, 5_300 + 20_000 * number as i64, now);
            let pairs = series.keys().flat_map(Labels::iter);
            let symbols = BTreeSet::from_iter(pairs.flat_map(|(name, value)| [name, value]));
            let mut writer = BlockWriter::create(Arc::new(Disk), dir, meta, symbols)?;
            for (labels, samples) in &series {
                let raw = encode_samples(samples);
                let chunks = if resolution == 0 {
                    raw
                } else {
                    downsample(&raw, resolution)?
                };
                writer.add_series(labels, &chunks)?;
            }
            writer.finish()?;
        }
    }
    Ok(())
}

/// Starts a process that evaluates `rules`.
fn ruler(role: &str, rules: &[(&str, &str)], flags: &[&str]) -> Result<Node> {
    let rules = Vec::from_iter(rules.iter().map(|(name, expr)| json!({"record": name, "expr": expr})));
    let node = Node::narthex(Some(role))?;
    let file = node.file(
        "rules.yml",
        json!({"groups": [{"name": "slo", "interval": "3s", "rules": rules}]}),
    )?;
    node.start(&[flags, &[&format!("--rule-file={file}")]].concat())
}

fn api(launch: &Launch) -> Api {
    Api::new(&launch.url, &[], TIMEOUT)
}

/// Checks that, from now on, `node` records the results of `truth`, within `tolerance` or, for batch pods, four times
/// that.
fn check_recorded(node: &Node, truth: &Launch, tolerance: f64) -> Result<()> {
    let since = now_ms();
    for (name, expr) in RULES {
        let (at, recorded) = eventually(|| {
            let found = api(&node.launch).instant(&format!("{name}[1m]"), now_ms())?;
            let newest = found.series.first().and_then(|series| series.samples.last());
            (newest.copied().filter(|(at, _)| *at >= since)).with_context(|| format!("{name} is not recorded"))
        })?;
        let expected = api(truth).instant(expr, at)?.series[0].samples[0].1;
        let tolerance = if name.ends_with("batch") {
            4.0 * tolerance
        } else {
            tolerance
        };
        ensure!(
            (recorded / expected - 1.0).abs() <= tolerance,
            "{name}: {recorded} instead of {expected}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs prometheus"]
fn slo_rules_record_the_values_of_prometheus_on_a_node_and_on_a_ring() -> Result<()> {
    // Just after the end of the history, `increase` would extrapolate one replica further than the other.
    let (now, home) = (now_ms() - 2 * MINUTE, tempfile::tempdir()?);
    let truth = Launch::prometheus(home.path(), "{}")?.with("--storage.tsdb.retention.time=90d");
    std::fs::create_dir_all(&truth.data)?;
    write_history(&truth.data, now, &["a"], [0; 3])?;
    let _prometheus = truth.start()?;
    // A series may be read from the second replica, which scrapes 20 s later than the one that Prometheus has.
    let histories = [
        (&["a"][..], [0; 3], 1e-9),
        (&["a", "b"], [0; 3], 2e-5),
        (&["a", "b"], [HOUR, 5 * MINUTE, 0], 0.005),
    ];
    for (replicas, resolutions, tolerance) in histories {
        let (dir, bucket) = bucket()?;
        write_history(dir.path(), now, replicas, resolutions)?;
        let flags = [&*bucket, "--query.replica-label=ha"];
        check_recorded(&ruler("receive", &RULES, &flags)?, &truth, tolerance)?;

        let member = |zone: &str, flag: &str| {
            let zone = format!("--cluster.zone={zone}");
            ruler("receive", &RULES, &[&flags[..], &[&zone, flag]].concat())
        };
        let founder = member("a", "--cluster.replication-factor=3")?;
        let join = format!("--cluster.join={}", founder.grpc);
        let (second, third) = (member("b", &join)?, member("c", &join)?);
        check_recorded(&third, &truth, tolerance)?;
        second.stop()?;
        check_recorded(&third, &truth, tolerance)?;
    }
    Ok(())
}

#[test]
fn rules_read_downsampled_days_and_show_what_those_cannot_answer() -> Result<()> {
    let (now, (dir, bucket)) = (now_ms(), bucket()?);
    write_history(dir.path(), now, &["a", "b"], [HOUR, 5 * MINUTE, 0])?;
    let rules = [
        ("worst", "max_over_time(ratio[30d])"),
        ("newest", "last_over_time(ratio[30d])"),
        ("typical", "quantile_over_time(0.5, ratio[30d])"),
    ];
    let node = ruler("receive", &rules, &[&bucket, "--query.replica-label=ha"])?;
    let separate = ruler("rule", &rules, &[&format!("--query={}", node.launch.url.authority)])?;
    let querier = Node::narthex(Some("query"))?.start(&[&separate.endpoint()])?;
    for reader in [&node, &querier] {
        eventually(|| {
            let worst = api(&reader.launch).instant("worst == 0.5", now_ms())?;
            let body: Value = serde_json::from_slice(&api(&reader.launch).get("/api/v1/rules")?.body)?;
            let rules = &body["data"]["groups"][0]["rules"];
            let warns = |index: usize| rules[index]["lastError"].to_string().contains("downsampled");
            let is_healthy = [0, 1, 2].map(|index| rules[index]["health"] == "ok");
            ensure!(worst.series.len() == 1 && is_healthy == [true, true, false], "{body}");
            ensure!([0, 1, 2].map(warns) == [false, false, true], "{body}");
            Ok(())
        })?;
    }

    // One of two sites keeps raw samples longer, so a response from both has no gap.
    let (long_dir, long) = self::bucket()?;
    write_history(long_dir.path(), now, &["a"], [0; 3])?;
    let (short_dir, short) = self::bucket()?;
    write_history(short_dir.path(), now, &["b"], [HOUR, 5 * MINUTE, 0])?;
    let site = |bucket: &str| Node::narthex(Some("store"))?.start(&[bucket]);
    let sites = [site(&long)?, site(&short)?];
    let global = Node::narthex(Some("query"))?.start(&[&sites[0].endpoint(), &sites[1].endpoint()])?;
    eventually(|| {
        ensure!(api(&global.launch).instant("ratio", now)?.series.len() == 2);
        Ok(())
    })?;
    for (node, days, count) in [(&node, 2, 0), (&node, 30, 1), (&global, 2, 0), (&global, 30, 1)] {
        let request = ReadRequest::streamed(
            &[Matcher::equal("__name__", "ratio")],
            TimeRange::new(now - days * DAY, now),
        );
        let read = |path| Client::new(&node.launch.url, &[], TIMEOUT).post(path, "", &snappy(&request.encode()));
        let strict = read("/api/v1/read")?;
        ensure!(strict.status == [200, 422][count], "{}", strict.text());
        let response = read("/api/v1/read?partial_response=true")?;
        ensure!(
            response.status == 200 && !response.body.is_empty(),
            "{}",
            response.text()
        );
        let metrics = api(&node.launch).get("/metrics")?;
        let line = format!("narthex_querier_downsampled_omissions_total {count}\n");
        ensure!(metrics.text().contains(&line), "no {line}");
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn rule_behind_a_thanos_querier_warns_if_its_raw_samples_have_expired() -> Result<()> {
    let (now, (dir, bucket)) = (now_ms(), bucket()?);
    write_history(dir.path(), now, &["a"], [HOUR, 5 * MINUTE, 0])?;
    let store = Node::narthex(Some("store"))?.start(&[&bucket])?;
    let querier = Node::thanos("query")?.start(&[&store.endpoint()])?;
    eventually(|| {
        ensure!(api(&querier.launch).instant("ratio", now)?.series.len() == 1);
        Ok(())
    })?;
    let rules = [
        ("raw", "avg_over_time(ratio[2d])"),
        ("expired", "avg_over_time(ratio[90d]) or avg_over_time(unknown[90d])"),
    ];
    let ruler = ruler("rule", &rules, &[&format!("--query={}", querier.launch.url.authority)])?;
    eventually(|| {
        let body: Value = serde_json::from_slice(&api(&ruler.launch).get("/api/v1/rules")?.body)?;
        let rules = &body["data"]["groups"][0]["rules"];
        let warns = |index: usize| rules[index]["lastError"].to_string().contains("only raw samples");
        ensure!(
            [0, 1].map(warns) == [false, true] && rules[1]["health"] == "ok",
            "{body}"
        );
        Ok(())
    })
}
