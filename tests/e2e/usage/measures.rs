//! What the advice saves on real data, and what tracking costs (`make usage`).

use super::{TIMEOUT, file_flag, get, query, section, tool, write};
use crate::equivalence::deployment::Deployment;
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{
    api::Series,
    clock::now_ms,
    meter::cpu_time,
    process::{Launch, Server},
    wait::eventually,
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, thread::sleep, time::Duration};

const RULES: [(&str, &str, &str); 5] = [
    (
        "record",
        "instance:cpu:rate",
        "sum without (cpu, mode) (rate(node_cpu_seconds_total{mode!='idle'}[20s]))",
    ),
    (
        "record",
        "job:requests:rate",
        "sum by (job) (rate(promhttp_metric_handler_requests_total[20s]))",
    ),
    ("record", "job:gc_pause:max", "max by (job) (go_gc_duration_seconds)"),
    (
        "alert",
        "HasGoroutines",
        "go_goroutines * on (instance) group_left (version) go_info > 0",
    ),
    (
        "alert",
        "HasHeap",
        "{__name__=~'go_memstats_heap_.+_bytes'} > 1e18 or absent(node_os_info)",
    ),
];

/// Collects the queries of a dashboard for node_exporter, with values for its variables.
fn queries(value: &Value, instance: &str, found: &mut BTreeSet<String>) {
    let variables = [
        ("$node", instance),
        ("$job", "node"),
        ("$__rate_interval", "20s"),
        ("$diskdevices", ".+"),
    ];
    let fill = |expr: &str| {
        variables
            .iter()
            .fold(expr.to_owned(), |expr, (name, value)| expr.replace(name, value))
    };
    found.extend(value["expr"].as_str().filter(|expr| !expr.is_empty()).map(fill));
    let members = value.as_object().into_iter().flat_map(|members| members.values());
    members
        .chain(value.as_array().into_iter().flatten())
        .for_each(|child| queries(child, instance, found));
}

fn result(server: &Server, query: &str, at: i64) -> Result<Vec<Series>> {
    let mut series = server
        .api()
        .range(query, at - 6000, at, 2000)
        .context(query.to_owned())?
        .series;
    series.sort_by(|a, b| a.labels.cmp(&b.labels));
    Ok(series)
}

/// Prometheus writes to a ring, which takes the advice, and to a control that keeps everything.
#[test]
#[ignore = "needs Grafana's dashboard Node Exporter Full in DASHBOARD: make usage"]
fn applied_advice_changes_no_result_of_a_dashboard_or_rule() -> Result<()> {
    let dashboard = std::env::var("DASHBOARD").context("DASHBOARD must name the JSON file of Node Exporter Full")?;
    let deployment = Deployment::new()?;
    let rules = RULES.map(|(kind, name, expr)| json!({kind: name, "expr": expr}));
    let rules = file_flag(
        &deployment,
        "--rule-file",
        &json!({"groups": [{"name": "g", "rules": rules}]}).to_string(),
    )?;
    let flags = [rules, "--eval-interval=4s".to_owned()];
    let ring = deployment.ring(|_| flags.to_vec())?;
    let control = Launch::narthex(&deployment.dir("control")?)?
        .with("--label=env=prod")
        .start()?;
    let exporter = Launch::node_exporter(&deployment.dir("exporter")?)?.start()?;
    let instance = &exporter.launch().url.authority;
    let writes = [&ring[0], &control].map(|server| {
        json!({"url": format!("http://{}/api/v1/write", server.launch().url.authority), "queue_config": {"batch_send_deadline": "1s"}})
    });
    let scrapes = [json!({"job_name": "node", "scrape_interval": "4s", "static_configs": [{"targets": [instance]}]})];
    let configuration = json!({"scrape_configs": scrapes, "remote_write": writes}).to_string();
    let _prometheus = Launch::prometheus(&deployment.dir("prometheus")?, &configuration)?.start()?;
    let wait_for_scrapes = |server: &Server| {
        let later = format!("timestamp(up) > {}", now_ms() / 1000 + 5);
        eventually(|| query(server, &later)?["result"].get(0).map(drop).context("no scrape"))
    };
    let series = |server: &Server| -> Result<f64> {
        get(server, "main", "usage/metrics", &[("window", "20s")])?["total"]["series"]
            .as_f64()
            .context("no total")
    };

    let mut texts = BTreeSet::new();
    queries(
        &serde_json::from_str(&std::fs::read_to_string(&dashboard)?)?,
        instance,
        &mut texts,
    );
    wait_for_scrapes(&ring[0])?;
    for (number, text) in texts.iter().enumerate() {
        result(&ring[number % 3], text, now_ms())?;
    }
    sleep(Duration::from_secs(10));
    let before = series(&ring[1])?;
    let dropped = |output: &str| {
        BTreeSet::from_iter(
            output
                .lines()
                .filter_map(|line| Some(line.split_once("  drop  ")?.1.trim().to_owned())),
        )
    };
    let unread = dropped(&tool(&ring[1], &["--all-tenants", "--min-observed=10s"])?);
    let output = tool(
        &ring[1],
        &["--all-tenants", "--min-observed=10s", "--dashboards", &dashboard],
    )?;
    println!(
        "{output}\nkept only because of the dashboard's file: {:?}",
        &unread - &dropped(&output)
    );
    let advised = deployment.dir("files")?.join("advised.yml");
    std::fs::write(&advised, section(&output, "a rule file")?)?;
    let flags = [
        file_flag(&deployment, "--write.relabel-config-file", section(&output, "--write")?)?,
        file_flag(&deployment, "--retention.config-file", section(&output, "--retention")?)?,
        format!("--rule-file={}", advised.display()),
    ];
    let restart = |member: Server| {
        let mut launch = member.launch().clone();
        member.terminate(TIMEOUT)?;
        // With a long lookback, old samples would hide that a constant metric is dropped.
        launch
            .arguments
            .retain(|flag| !flag.starts_with("--query.lookback-delta"));
        launch.arguments.extend(flags.clone());
        launch.with("--query.lookback-delta=20s").start()
    };
    let ring = ring.into_iter().map(restart).collect::<Result<Vec<_>>>()?;
    sleep(Duration::from_secs(70));
    let (after, at, mut with_data) = (series(&ring[2])?, now_ms(), 0);
    [&ring[0], &control].into_iter().try_for_each(wait_for_scrapes)?;
    texts.extend(RULES.map(|(.., expr)| expr.to_owned()));
    texts.insert("node_uname_info".to_owned());
    for text in &texts {
        let (found, expected) = (result(&ring[2], text, at)?, result(&control, text, at)?);
        ensure!(
            format!("{found:.9?}") == format!("{expected:.9?}"),
            "{text}: {found:?}, not {expected:?}"
        );
        with_data += usize::from(!found.is_empty());
    }
    for name in RULES[..3]
        .iter()
        .map(|rule| rule.1)
        .chain(["ALERTS{alertname='HasGoroutines'}"])
    {
        ensure!(!result(&ring[2], name, at)?.is_empty(), "{name} has stopped");
    }
    let fall = 100.0 * (1.0 - after / before);
    println!(
        "{} queries are unchanged, {with_data} with data; series: {before} -> {after} (-{fall:.0} %)",
        texts.len()
    );
    ensure!(after < before && 2 * with_data > texts.len());
    Ok(())
}

/// The queries are tiny, which is the worst case: tracking costs the same however much a query reads.
#[test]
#[ignore = "a measurement: make usage"]
fn query_cpu_with_and_without_tracking() -> Result<()> {
    const QUERIES: [&str; 4] = [
        "a{pod='1'}",
        "sum by (team) (rate(a{job='a'}[5m]))",
        "sum(rate(a[5m])) / sum(rate(b[5m]))",
        "max by (pod) ({__name__=~'b.*'})",
    ];
    let mut ratios = Vec::new();
    // Each round has new processes, because two equal ones can differ by more than tracking costs.
    for round in 0..9 {
        let deployment = Deployment::new()?;
        let start = |number, flag| deployment.process("", number)?.with(flag).start();
        let nodes = [start(0, "--usage.tracking=true")?, start(1, "--usage.tracking=false")?];
        nodes.iter().try_for_each(|node| write(node, "main", &["a", "b"]))?;
        let (mut apis, now) = (nodes.each_ref().map(Server::api), now_ms());
        let before = [cpu_time(nodes[0].pid())?, cpu_time(nodes[1].pid())?];
        for turn in round..round + 500 {
            for query in QUERIES {
                let api = &mut apis[turn % 2];
                ensure!(!api.instant(query, now)?.series.is_empty());
                ensure!(!api.range(query, now - 1_200_000, now, 60_000)?.series.is_empty());
            }
        }
        let (on, off) = (
            cpu_time(nodes[0].pid())? - before[0],
            cpu_time(nodes[1].pid())? - before[1],
        );
        println!("CPU of 2,000 queries: {on:.2?} with tracking, {off:.2?} without");
        ratios.push(on.div_duration_f64(off));
    }
    ratios.sort_by(f64::total_cmp);
    println!("median cost of tracking: {:+.1} %", 100.0 * (ratios[4] - 1.0));
    Ok(())
}
