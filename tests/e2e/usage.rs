//! Metric usage, advice and cost by team on real processes.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

mod measures;
mod safety;

use crate::equivalence::deployment::{Deployment, client, grpc};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        clock::now_ms,
        http::form,
        probe::compress,
        process::{Server, narthex_binary},
    },
    workload::wire::Protocol,
};
use model::{matcher::MatchOp, time::TimeRange};
use proto::remote_read::{LabelMatcher, Query, ReadRequest};
use serde_json::{Value, json};
use std::{process::Command, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes 30 minutes of eight series for each metric. Two of them belong to team `a"`, and six to team `b`.
fn write(server: &Server, tenant: &str, metrics: &[&str]) -> Result<()> {
    let (mut text, now) = (String::new(), now_ms());
    for metric in metrics {
        for (minute, pod) in (0..30).flat_map(|minute| (0..8).map(move |pod| (minute, pod))) {
            let (team, at) = (if pod < 2 { "a\\\"" } else { "b" }, now - (29 - minute) * 60_000);
            text += &format!("{metric}{{job=\"{metric}\",pod=\"{pod}\",team=\"{team}\"}} {minute} {at}\n");
        }
    }
    let response = client(server, tenant).post("/api/v1/import/prometheus", "", text.as_bytes())?;
    ensure!(response.status < 300, "{}", response.text());
    Ok(())
}

fn get(server: &Server, tenant: &str, path: &str, parameters: &[(&str, &str)]) -> Result<Value> {
    let response = client(server, tenant).get(&format!("/api/v1/{path}?{}", form(parameters)))?;
    ensure!(response.status == 200, "{}", response.text());
    Ok(serde_json::from_slice::<Value>(&response.body)?["data"].take())
}

fn query(server: &Server, text: &str) -> Result<Value> {
    get(server, "main", "query", &[("query", text)])
}

fn report(server: &Server) -> Result<Value> {
    get(server, "main", "usage/metrics", &[("min_observed", "0s")])
}

fn row<'a>(report: &'a Value, name: &str) -> &'a Value {
    let mut rows = report["metrics"].as_array().unwrap().iter();
    rows.find(|row| row["name"] == name).unwrap_or(&Value::Null)
}

/// The sorted advice, each as `ACTION METRIC`.
fn advice(report: &Value) -> Vec<String> {
    let line = |one: &Value| format!("{} {}", one["action"], one["metric"]).replace('"', "");
    let mut lines = Vec::from_iter(report["advice"].as_array().unwrap().iter().map(line));
    lines.sort();
    lines
}

fn expect_withheld(server: &Server, reason: &str) -> Result<()> {
    eventually(|| {
        let report = report(server)?;
        ensure!(report["adviceWithheld"].to_string().contains(reason), "{report}");
        assert!(
            advice(&report).is_empty() && report["unused"]["metrics"] == 0,
            "{report}"
        );
        Ok(())
    })
}

fn expect_crash_warning(server: &Server, advised: &str) -> Result<()> {
    eventually(|| {
        let text = client(server, "main")
            .get("/api/v1/usage/metrics?min_observed=0s")?
            .text();
        let response: Value = text.parse()?;
        ensure!(
            response["warnings"]
                .to_string()
                .contains("without reporting its last reads"),
            "{text}"
        );
        ensure!(advice(&response["data"]).iter().any(|line| line == advised), "{text}");
        Ok(())
    })
}

/// The output of `narthex tools usage`.
fn tool(server: &Server, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(narthex_binary()?);
    let output = command
        .args(["tools", "usage", "--server", &server.launch().url.authority])
        .args(arguments)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// The configuration that the tool's output has for `target`.
fn section<'a>(output: &'a str, target: &str) -> Result<&'a str> {
    let section = output.split("\n# Add to ").find(|section| section.starts_with(target));
    Ok(section
        .and_then(|section| section.split_once('\n'))
        .with_context(|| format!("no {target} in {output}"))?
        .1)
}

/// Writes a file, and returns `flag` with its path.
fn file_flag(deployment: &Deployment, flag: &str, text: &str) -> Result<String> {
    let path = deployment.dir("files")?.join(flag.trim_start_matches('-'));
    std::fs::write(&path, text)?;
    Ok(format!("{flag}={}", path.display()))
}

#[test]
fn every_kind_of_read_counts_on_every_member_and_outlives_its_querier() -> Result<()> {
    let deployment = Deployment::new()?;
    let rules = "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: ruled < 0}]}]";
    let rules = file_flag(&deployment, "--rule-file", rules)?;
    let flags = [&rules, "--usage.cost-label=team", "--usage.cost-interval=1s"];
    let mut ring = deployment.ring(|_| flags.map(str::to_owned).into())?;
    let join = format!("--cluster.join={}", grpc(ring[0].launch()));
    let querier = deployment.process("query", 0)?.with(&join).start()?;
    let frontend = deployment.frontend(0, &querier)?.start()?;
    let metrics = [
        "browsed",
        "cached",
        "federated",
        "nameless",
        "pattern",
        "remote",
        "ruled",
        "summed",
    ];
    write(&ring[0], "main", &metrics)?;

    query(&querier, "sum by (job) (rate(summed[5m]))")?;
    query(&ring[1], "{__name__=~'pat.+'} or {job='nameless'}")?;
    ensure!(querier.api().get("/federate?match[]=federated")?.status == 200);
    let matchers = vec![LabelMatcher {
        op: MatchOp::Equal,
        name: "__name__".into(),
        value: "remote".into(),
    }];
    let queries = vec![Query {
        range: TimeRange::new(0, now_ms()),
        matchers,
        hints: None,
    }];
    let body = compress(
        &ReadRequest {
            queries,
            accepted: Vec::new(),
        }
        .encode(),
    );
    ensure!(
        client(&querier, "main")
            .post("/api/v1/read", Protocol::V1.headers(), &body)?
            .status
            == 200
    );
    for path in ["labels", "label/__name__/values", "status/tsdb"] {
        get(&querier, "main", path, &[("match[]", "browsed")])?;
    }
    for path in ["series", "label/pod/values"] {
        get(&querier, "main", path, &[("match[]", "{job='browsed'}")])?;
    }
    query(&querier, "count by (__name__) ({__name__=~'.+'})")?;
    get(&querier, "other", "query", &[("query", "browsed")])?;

    let start = (now_ms() / 60_000 - 25) * 60_000;
    let parts = || -> Result<String> {
        let metrics = frontend.api().get("/metrics")?.text();
        Ok(metrics
            .lines()
            .find(|line| line.starts_with("narthex_frontend_parts_total"))
            .context("no parts")?
            .to_owned())
    };
    eventually(|| {
        let (before, asked) = (parts()?, now_ms());
        frontend.api().range("cached", start, start + 600_000, 60_000)?;
        ensure!(parts()? == before, "it was not a cache hit");
        assert!(row(&report(&frontend)?, "cached")["lastQuery"].as_i64() >= Some(asked));
        Ok(())
    })?;

    querier.terminate(TIMEOUT)?;
    for member in &ring {
        eventually(|| {
            let report = report(member)?;
            ensure!(advice(&report) == ["aggregate summed", "drop browsed"], "{report}");
            ensure!(row(&report, "ruled")["lastReadBy"] == "rule" && report["completeSince"] == report["since"]);
            ensure!(row(&report, "summed")["neededLabels"] == json!(["job"]));
            ensure!(report["total"]["series"] == 64 && report["unused"]["series"] == 8);
            ensure!(report["teams"][1]["team"] == "a\"" && report["teams"][1]["series"] == 16);
            Ok(())
        })?;
    }
    eventually(|| {
        let mut sum = 0.0;
        for member in &ring {
            let (text, name) = (
                member.api().get("/metrics")?.text(),
                r#"narthex_usage_active_series{tenant="main",team="a\""} "#,
            );
            sum += text
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .context("no gauge")?
                .parse::<f64>()?;
        }
        ensure!((sum - 16.0).abs() < 0.01, "{sum}");
        Ok(())
    })?;

    let launch = ring[2].launch().clone();
    ring.remove(2).kill()?;
    expect_withheld(&ring[0], "are unknown")?;
    ring.push(launch.start()?);
    expect_crash_warning(&ring[0], "drop browsed")
}

#[test]
fn advice_survives_a_restart_spares_other_tenants_and_can_be_applied() -> Result<()> {
    let deployment = Deployment::new()?;
    let launch = deployment.process("", 0)?;
    let node = launch.start()?;
    write(&node, "main", &["idle", "idle_not", "rare", "shared", "summed", "up"])?;
    write(&node, "other", &["shared"])?;
    get(&node, "other", "query", &[("query", "shared")])?;
    query(&node, "idle_not or sum(max_over_time(summed{team='b'}[20d]))")?;
    node.probe().push_one("idle.not", now_ms(), 1.0)?;
    node.terminate(TIMEOUT)?;
    let node = launch.start()?;

    let unused = get(
        &node,
        "main",
        "usage/metrics",
        &[("unused", "true"), ("metric", "idle.*")],
    )?;
    ensure!(
        row(&unused, "idle_not").is_null() && advice(&unused).is_empty(),
        "{unused}"
    );
    let idle = row(&unused, "idle");
    ensure!(
        (0.1..0.14).contains(&idle["samplesPerSecond"].as_f64().unwrap()),
        "{idle}"
    );
    ensure!(
        (10_000..60_000).contains(&idle["bytesPerDay"].as_u64().unwrap()),
        "{idle}"
    );
    ensure!(idle["newSeriesPerHour"] == 0.0 && row(&unused, "idle.not")["newSeriesPerHour"] == 6.0);
    for wrong in [
        ("window", "2h"),
        ("unused_for", "0"),
        ("metric", "("),
        ("protect[]", "{"),
        ("unused", "x"),
        ("protect", "idle"),
        ("match[]", "idle"),
    ] {
        ensure!(get(&node, "main", "usage/metrics", &[wrong]).is_err_and(|error| error.to_string().contains(wrong.0)));
    }
    ensure!(tool(&node, &[]).is_err_and(|error| error.to_string().contains("min_observed")));
    ensure!(tool(&node, &["--min-observed=0s", "--dashboards=missing.json"]).is_err());

    let dashboard = file_flag(
        &deployment,
        "--dashboards",
        r#"{"panels": [{"targets": [{"expr": "ra${x}"}]}]}"#,
    )?;
    let output = tool(&node, &["--min-observed=0s", "--all-tenants", &dashboard])?;
    ensure!(section(&output, "write_relabel_configs of the senders of tenant main")?.contains("shared"));
    ensure!(section(&output, "--retention")?.contains("retention: 22d"), "{output}");
    node.terminate(TIMEOUT)?;
    let node = (deployment.process("", 1)?.with("--eval-interval=1s"))
        .with(&file_flag(
            &deployment,
            "--write.relabel-config-file",
            section(&output, "--write")?,
        )?)
        .with(&file_flag(
            &deployment,
            "--retention.config-file",
            section(&output, "--retention")?,
        )?)
        .with(&file_flag(
            &deployment,
            "--rule-file",
            section(&output, "a rule file")?,
        )?)
        .start()?;
    write(&node, "main", &["idle", "idle_not", "rare", "shared", "summed", "up"])?;
    let kept = get(&node, "main", "label/job/values", &[])?;
    ensure!(kept == json!(["idle_not", "rare", "shared", "summed", "up"]), "{kept}");
    eventually(|| {
        let same = query(
            &node,
            "sum(team:summed:sum_max_over_time20d{team='b'}) == sum(max_over_time(summed{team='b'}[20d]))",
        )?;
        ensure!(same["result"][0]["value"][1] == "174", "{same}");
        Ok(())
    })
}

#[test]
fn reads_that_are_not_recorded_withhold_advice() -> Result<()> {
    let deployment = Deployment::new()?;
    let node = deployment.process("", 0)?.with("--memory.limit=512MiB").start()?;
    write(&node, "main", &["idle"])?;
    ensure!(advice(&report(&node)?) == ["drop idle"]);
    for number in 0..600 {
        query(&node, &format!("{}{number}", "m".repeat(8000)))?;
    }
    expect_withheld(&node, "overflowed")?;
    let endpoint = format!("--endpoint={}", grpc(node.launch()));
    let _querier = deployment
        .process("query", 0)?
        .with(&endpoint)
        .with("--usage.tracking=false")
        .start()?;
    expect_withheld(&node, "--usage.tracking=false")
}

#[test]
#[ignore = "waits until a querier counts as silent: make usage"]
fn only_a_querier_that_is_killed_causes_a_warning() -> Result<()> {
    let deployment = Deployment::new()?;
    let nodes = [deployment.process("", 0)?.start()?, deployment.process("", 1)?.start()?];
    let [stopped, _running, killed] = [0, 1, 2].map(|number| deployment.querier(number, &[&nodes[number / 2]]));
    write(&nodes[0], "main", &["idle"])?;
    write(&nodes[1], "main", &["idle", "read"])?;
    stopped?.terminate(TIMEOUT)?;
    let killed = killed?;
    query(&killed, "read")?;
    eventually(|| {
        row(&report(&nodes[1])?, "read")["lastRead"]
            .as_i64()
            .map(drop)
            .context("not shared")
    })?;
    killed.kill()?;
    expect_crash_warning(&nodes[1], "drop idle")?;
    let report = report(&nodes[0])?;
    ensure!(advice(&report) == ["drop idle"] && report["completeSince"] == report["since"]);
    Ok(())
}
