//! Evaluates 1,000 rules over 100,000 series in Narthex and in Prometheus, and prints CPU time and peak memory.
//!
//! `rules [PROMETHEUS]` (`make rules`). Each server gets five minutes of history and then a scrape every 15 s by remote
//! write, and evaluates every rule at the same interval.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

use anyhow::{Context, Result, ensure};
use loadtest::{
    harness::{
        clock::now_ms,
        meter::cpu_time,
        process::{Launch, PROMETHEUS, Server},
    },
    workload::wire::AnySeries,
};
use serde_json::{Value, json};
use std::{path::Path, time::Duration};

const METRICS: usize = 100;
const SERIES_PER_METRIC: usize = 1000;
const INTERVAL_MS: i64 = 15_000;
const HISTORY_SCRAPES: i64 = 20;
const MEASURED_INTERVALS: i64 = 4;
const ROUNDS: usize = 3;

/// Returns the rule group of one metric, with six recording and four alerting rules. One in a hundred series has a
/// firing alert.
fn group(metric: usize) -> Value {
    let (m, rate) = (format!("m{metric}"), format!("rate(m{metric}[5m])"));
    let record = |name: &str, expr: String| json!({"record": format!("{m}:{name}"), "expr": expr});
    let alert = |name: &str, expr: String| {
        let summary = "{{ $labels.job }} {{ $labels.instance }} is at {{ $value | humanize }}";
        json!({"alert": format!("{name}{metric}"), "expr": expr, "labels": {"severity": "page"}, "annotations": {"summary": summary}})
    };
    json!({"name": m, "rules": [
        record("rate", format!("sum by (job) ({rate})")),
        record("errors", format!("sum by (job) (rate({m}{{code=\"500\"}}[5m]))")),
        record("ratio", format!("{m}:errors / {m}:rate")),
        record("instance", format!("sum by (instance) (increase({m}[5m]))")),
        record("max", format!("max by (job, code) (max_over_time({m}[5m]))")),
        record("count", format!("count by (code) ({m})")),
        alert("Busy", format!("{rate} > 500")),
        alert("Errors", format!("{m}:ratio > 0.9")),
        alert("Resets", format!("resets({m}[5m]) > 2")),
        alert("Missing", format!("absent({m}{{job=\"job-0\"}})")),
    ]})
}

fn scrape(servers: &[Server], start: i64, number: i64) -> Result<()> {
    for metric in 0..METRICS {
        let series = (0..SERIES_PER_METRIC).map(|series| {
            let (name, code) = (format!("m{metric}"), ["200", "301", "404", "429", "500"][series % 5]);
            let (instance, job) = (format!("host-{}", series / 5), format!("job-{}", series / 100));
            let value = number * INTERVAL_MS / 1000
                * if series % 100 == 99 {
                    1000
                } else {
                    series as i64 % 100 + 1
                };
            let labels = [
                ("__name__", &*name),
                ("code", code),
                ("instance", &instance),
                ("job", &job),
            ];
            AnySeries::new(&labels, &[(start + number * INTERVAL_MS, value as f64)])
        });
        let series: Vec<_> = series.collect();
        for server in servers {
            let response = server.probe().push(&series)?;
            ensure!(response.status == 204, "{}", response.text());
        }
    }
    Ok(())
}

/// The sum of all series of a counter on `/metrics`.
fn counter(server: &Server, suffix: &str) -> Result<f64> {
    let (name, text) = (
        format!("{}_{suffix}", server.launch().name),
        server.api().get("/metrics")?.text(),
    );
    let lines = text.lines().filter(|line| line.starts_with(&name));
    lines
        .map(|line| Ok(line.rsplit(' ').next().context("no value")?.parse::<f64>()?))
        .sum()
}

/// Runs one round. Returns the CPU milliseconds per 1,000 evaluations (including ingestion) and the peak MiB, first for
/// Narthex and then for Prometheus.
fn round(prometheus: &Path) -> Result<[f64; 4]> {
    let (ours, theirs) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let file = ours.path().join("rules.yml");
    std::fs::write(
        &file,
        json!({"groups": (0..METRICS).map(group).collect::<Vec<_>>()}).to_string(),
    )?;
    let interval = format!("{}s", INTERVAL_MS / 1000);
    let config = json!({"global": {"evaluation_interval": interval}, "rule_files": [file]});
    let mut peer = Launch::prometheus(theirs.path(), &config.to_string())?;
    peer.binary = prometheus.to_owned();
    let narthex = Launch::narthex(ours.path())?.with(&format!("--rule-file={}", file.display()));
    let servers = [
        narthex.with(&format!("--eval-interval={interval}")).start()?,
        peer.start()?,
    ];
    let start = now_ms() - HISTORY_SCRAPES * INTERVAL_MS;
    let used = |server: &Server| {
        anyhow::Ok((
            cpu_time(server.pid())?.as_secs_f64(),
            counter(server, "rule_evaluations_total")?,
        ))
    };
    let (mut before, mut first) = (Vec::new(), i64::MAX);
    for number in 0.. {
        let wait = start + number * INTERVAL_MS - now_ms();
        std::thread::sleep(Duration::from_millis(wait.max(0) as u64));
        // Start measuring one interval after the backfilled scrapes have caught up with the real time.
        if wait > 0 {
            first = first.min(number + 1);
        }
        if number == first {
            before = servers.iter().map(used).collect::<Result<_>>()?;
        } else if number - MEASURED_INTERVALS == first {
            break;
        }
        scrape(&servers, start, number)?;
    }
    let mut figures = Vec::new();
    for (server, before) in servers.iter().zip(before) {
        let (name, after) = (&server.launch().name, used(server)?);
        figures.push((after.0 - before.0) * 1e6 / (after.1 - before.1));
        figures.push(server.usage()?.resident_peak as f64 / f64::from(1 << 20));
        ensure!(
            counter(server, "rule_evaluation_failures_total")? == 0.0,
            "evaluations failed in {name}"
        );
        for (query, expected) in [("count({__name__=~\"m.*:.*\"})", 28_500.0), ("count(ALERTS)", 1000.0)] {
            let response = server.api().instant(query, now_ms())?;
            let found = response.series.first().map(|series| series.samples[0].1);
            ensure!(found == Some(expected), "{query} is {found:?} in {name}");
        }
    }
    Ok([figures[0], figures[1], figures[2], figures[3]])
}

fn main() -> Result<()> {
    let prometheus = std::env::args().nth(1).unwrap_or_else(|| PROMETHEUS.to_owned());
    let rounds = (0..ROUNDS).map(|_| round(prometheus.as_ref()).inspect(|figures| println!("round: {figures:.0?}")));
    let mut rounds = rounds.collect::<Result<Vec<_>>>()?;
    let [cpu, memory, peer_cpu, peer_memory] = [0, 1, 2, 3].map(|column| {
        rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
        rounds[ROUNDS / 2][column]
    });
    println!("1,000 rules over 100,000 series: CPU per evaluation of all rules and one scrape, median of {ROUNDS}");
    println!("  Narthex    {cpu:6.0} ms {memory:5.0} MiB\n  Prometheus {peer_cpu:6.0} ms {peer_memory:5.0} MiB");
    println!(
        "  ratio      {:6.2}    {:5.2} (target 0.5 each)",
        cpu / peer_cpu,
        memory / peer_memory
    );
    Ok(())
}
