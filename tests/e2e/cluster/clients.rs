//! The official Python clients of the push protocols write to a ring through a random balancer while a node is killed.

use super::ring::{Cluster, Node};
use anyhow::{Result, ensure};
use loadtest::harness::http::{Client, form};
use loadtest::harness::{process::Process, wait::eventually_within};
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{Command, Stdio},
    time::Duration,
};

/// Waits until a query has one result with this value.
pub(super) fn expect(node: &Node, query: &str, expected: u32) -> Result<()> {
    let path = format!("/api/v1/query?{}", form(&[("query", query)]));
    eventually_within(Duration::from_secs(10), || {
        let response = Client::new(&node.launch.url, &[], Duration::from_secs(30)).send("GET", &path, "", b"")?;
        let result = serde_json::from_slice::<Value>(&response.body)?["data"]["result"].take();
        ensure!(
            result[1].is_null() && result[0]["value"][1] == expected.to_string().as_str(),
            "{query} is not {expected}: {}",
            response.text()
        );
        Ok(())
    })
}

/// Makes the clients push 15 rounds, whose values add up to 120. One node is killed during rounds 6 to 10 and misses
/// the remaining rounds.
fn write_through_a_kill() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(
        3,
        3,
        &[
            "--enable-feature=otlp-deltatocumulative",
            "--pushgateway.interval=500ms",
        ],
    )?;
    let mut command = Command::new("python-with-clients");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/cluster/clients.py"));
    command
        .args(cluster.nodes.iter().map(|node| node.http().to_string()))
        .env("no_proxy", "127.0.0.1");
    let mut clients = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
    let (mut input, output) = (clients.stdin.take().unwrap(), clients.stdout.take().unwrap());
    let mut done = BufReader::new(output).lines();
    writeln!(input, "5\n5\n5")?;
    drop(input);
    ensure!(done.next().transpose()?.as_deref() == Some("5"), "the clients failed");
    cluster.kill(0)?;
    ensure!(
        done.last().transpose()?.as_deref() == Some("15") && clients.wait()?.success(),
        "the clients failed"
    );
    Ok(cluster)
}

#[test]
#[ignore = "needs python-with-clients"]
fn totals_pushed_by_python_clients_stay_exact_when_a_node_is_killed() -> Result<()> {
    let mut cluster = write_through_a_kill()?;
    let check_groups = |node: &Node| {
        let since = loadtest::harness::clock::now_ms() as f64 / 1000.0 + 1.0;
        expect(node, &format!("count(timestamp(pushed_total) > {since})"), 2)?;
        expect(node, r#"pushed_total{job="nightly/backup"}"#, 120)?;
        expect(node, r#"pushed_total{job="round"}"#, 120)?;
        expect(node, "count(push_time_seconds)", 2)
    };
    check_groups(&cluster.nodes[1])?;
    // The restarted node still has old versions of two groups: one was deleted and one replaced while it was down.
    cluster.restart(0)?;
    cluster.kill(1)?;
    let node = &cluster.nodes[0];
    check_groups(node)?;
    expect(node, r#"resets(pushed_total{job="nightly/backup"}[10m])"#, 0)?;
    expect(node, r#"sum_over_time(v1_n{db="home"}[10m])"#, 120)?;
    expect(node, r#"sum_over_time(v2_n{db="home"}[10m])"#, 120)?;
    expect(node, "deltas_total", 120)
}

#[test]
#[ignore = "needs python-with-clients"]
fn sparse_deltas_of_four_workers_raise_the_same_alerts_as_cumulative_points() -> Result<()> {
    let cluster = Cluster::start_with(3, 3, &["--enable-feature=otlp-deltatocumulative"])?;
    let output = Command::new("python-with-clients")
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/e2e/cluster/sparse_deltas.py"
        ))
        .args(cluster.nodes.iter().map(|node| node.http().to_string()))
        .env("no_proxy", "127.0.0.1")
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut servers = cluster.nodes.iter().filter_map(|node| node.server.as_ref());
    ensure!(servers.any(|server| server.log().contains("when OTLP deltas pause")));
    Ok(())
}
