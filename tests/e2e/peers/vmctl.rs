//! Real VictoriaMetrics, InfluxDB and Prometheus data through `/api/v1/import`.

use super::run;
use crate::interop::fleet::TIMEOUT;
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::{Client, form},
    process::{Launch, PROMTOOL, Server, free_address},
    wait::eventually,
};
use serde_json::Value;
use std::{collections::BTreeMap, fs, process::Command};

const HOSTS: [&str; 3] = ["a", "b/ü", "c]"];
const COUNT: i64 = 1500;

/// Hosts that sort last and are not compared. Before 1.85, vmctl can exit without sending the last eight series.
const PADDING: [&str; 8] = ["z0", "z1", "z2", "z3", "z4", "z5", "z6", "z7"];

type Samples = BTreeMap<String, Vec<(i64, f64)>>;

/// Formats six hours of samples from three days ago for each host.
fn history(line: impl Fn(&str, f64, i64) -> String) -> String {
    let first = now_ms() / 1000 * 1000 - 3 * 86_400_000;
    let hosts = HOSTS.iter().chain(&PADDING);
    let samples = hosts.flat_map(|host| (0..COUNT).map(move |step| (host, step)));
    samples
        .map(|(host, step)| {
            line(
                host,
                (step * host.len() as i64 - 700) as f64 / 8.0,
                first + step * 15_000,
            )
        })
        .collect()
}

fn post(server: &Server, path: &str, body: &str) -> Result<String> {
    let response = Client::new(&server.launch().url, &[], TIMEOUT).post(path, "", body.as_bytes())?;
    ensure!(response.status < 300, "{}", response.text());
    Ok(response.text())
}

fn by_host(read: impl Fn(&str) -> Result<Vec<(i64, f64)>>) -> Result<Samples> {
    let samples: Samples = HOSTS
        .iter()
        .map(|host| Ok((host.to_string(), read(host)?)))
        .collect::<Result<_>>()?;
    for (host, series) in &samples {
        ensure!(series.len() == COUNT as usize, "{host} has {} samples", series.len());
    }
    Ok(samples)
}

fn queried(server: &Server) -> Result<Samples> {
    by_host(|host| {
        let series = server
            .api()
            .instant(&format!("cpu_load{{host={host:?}}}[7d]"), now_ms())?
            .series;
        Ok(series.into_iter().flat_map(|series| series.samples).collect())
    })
}

/// Runs the command that `command` builds for the URL of a new node, and compares that node with the source.
fn moves(expected: &Samples, command: impl Fn(&str) -> Command) -> Result<()> {
    let home = tempfile::tempdir()?;
    let node = Launch::narthex(home.path())?.start()?;
    // An interrupted move is simply repeated.
    for _ in 0..2 {
        run(&mut command(&format!("http://{}", node.launch().url.authority)))?;
        ensure!(queried(&node)? == *expected, "the samples differ");
    }
    Ok(())
}

/// Runs under `script`, because vmctl 1.79 fails without a terminal.
fn vmctl(arguments: &[&str], target: &str) -> Command {
    let line = format!("vmctl '{}' -s --vm-addr={target}", arguments.join("' '"));
    let mut command = Command::new("script");
    command.args(["-qec", &line, "/dev/null"]);
    command
}

#[test]
#[ignore = "needs vmctl, script, influxd"]
fn history_of_influxdb() -> Result<()> {
    let home = tempfile::tempdir()?;
    let mut launch = Launch::victoria_metrics(home.path())?;
    let (dir, http, config) = (
        home.path().display(),
        launch.url.authority.clone(),
        home.path().join("influx.conf"),
    );
    let text = format!(
        "reporting-disabled = true\nbind-address = '{}'\n[meta]\ndir = '{dir}/meta'\n[data]\ndir = '{dir}/tsm'\n\
         wal-dir = '{dir}/wal'\n[http]\nbind-address = '{http}'\n",
        free_address()
    );
    fs::write(&config, text)?;
    (launch.binary, launch.arguments) = ("/usr/bin/influxd".into(), vec![format!("-config={}", config.display())]);
    let influx = launch.spawn()?;
    let ask = |query: &str| {
        post(
            &influx,
            &format!("/query?db=old&epoch=ms&{}", form(&[("q", query)])),
            "",
        )
    };
    eventually(|| ask("CREATE DATABASE old"))?;
    post(
        &influx,
        "/write?db=old&precision=ms",
        &history(|host, value, at| format!("cpu,host={host} load={value} {at}\n")),
    )?;
    // Neither a control character nor a value that is repeated within one millisecond may end the run.
    post(
        &influx,
        "/write?db=old",
        &format!("a,t=\x1b v=1 {0}000000\na,t=\x1b v=1 {0}000001\n", now_ms()),
    )?;
    let expected = by_host(|host| {
        let mut response: Value = serde_json::from_str(&ask(&format!("SELECT load FROM cpu WHERE host = '{host}'"))?)?;
        Ok(serde_json::from_value(
            response["results"][0]["series"][0]["values"].take(),
        )?)
    })?;
    moves(&expected, |target| {
        vmctl(
            &[
                "influx",
                "--influx-database=old",
                &format!("--influx-addr=http://{http}"),
            ],
            target,
        )
    })
}

#[test]
#[ignore = "needs vmctl, script, prometheus"]
fn history_of_prometheus() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (launch, page) = (Launch::prometheus(home.path(), "{}")?, home.path().join("page"));
    fs::write(
        &page,
        history(|host, value, at| format!("cpu_load{{host={host:?}}} {value} {}\n", at / 1000)) + "# EOF\n",
    )?;
    run(Command::new(PROMTOOL)
        .args(["tsdb", "create-blocks-from", "openmetrics"])
        .args([&page, &launch.data]))?;
    let expected = queried(&launch.start()?)?;
    let snapshot = launch.data.to_str().context("the path")?;
    moves(&expected, |target| {
        vmctl(&["prometheus", "--prom-snapshot", snapshot], target)
    })
}

#[test]
#[ignore = "needs victoria-metrics, curl"]
fn history_of_victoria_metrics() -> Result<()> {
    let home = tempfile::tempdir()?;
    let source = Launch::victoria_metrics(home.path())?.start()?;
    post(
        &source,
        "/api/v1/import/prometheus",
        &history(|host, value, at| format!("cpu_load{{host={host:?}}} {value} {at}\n")),
    )?;
    let expected = eventually(|| post(&source, "/internal/force_flush", "").and_then(|_| queried(&source)))?;
    let script = r#"curl -fsS "$FROM/api/v1/export" -d 'match[]={__name__!=""}' -d max_rows_per_line=1200 |
        split -C 40K --filter='curl -sS --fail-with-body --retry 9 --data-binary @- "$TO/api/v1/import"'"#;
    moves(&expected, |target| {
        let mut shell = Command::new("bash");
        shell
            .args(["-o", "pipefail", "-c", script])
            .env("FROM", &source.launch().url.authority)
            .env("TO", target);
        shell
    })
}
