//! Tests series deletion and snapshots through the admin API of a real server, and starts Prometheus on a snapshot.

use crate::clients::{Fleet, SAMPLES};
use anyhow::ensure;
use loadtest::harness::{
    http::{Client, form},
    process::{Launch, Server},
};
use model::{matcher::MatchOp, time::TimeRange};
use proto::{
    compression::snappy,
    remote_read::{LabelMatcher, Query, ReadRequest, read_frame},
};
use std::{path::Path, time::Duration};

const DELETE: &str = "/api/v1/admin/tsdb/delete_series";
const SNAPSHOT: &str = "/api/v1/admin/tsdb/snapshot";
const ADMIN_FLAG: &str = "--web.enable-admin-api";

fn client(server: &Server) -> Client {
    Client::new(&server.launch().url, &[], Duration::from_secs(60))
}

#[test]
fn admin_api_is_disabled_without_its_flag() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let fleet = Fleet::start(dir.path(), &[])?;
    let mut client = client(&fleet.server);
    for path in [DELETE, SNAPSHOT, "/api/v1/admin/tsdb/clean_tombstones"] {
        let response = client.post(&format!("{path}?match[]=up"), "", b"")?;
        assert_eq!(
            (response.status, response.text().as_str()),
            (
                500,
                r#"{"status":"error","errorType":"unavailable","error":"admin APIs disabled"}"#
            ),
            "{path}"
        );
    }
    assert_eq!(fleet.server.api().instant("up", fleet.newest)?.series.len(), 2);
    Ok(())
}

#[test]
fn deleted_samples_stay_gone_for_promql_and_remote_read() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let fleet = Fleet::start(dir.path(), &[ADMIN_FLAG])?;
    // Delete all of one series and the second half of another.
    let later = loadtest::harness::api::seconds(fleet.newest - 300_000);
    let mut client = client(&fleet.server);
    for parameters in [
        vec![("match[]", "up{instance=\"a:1\"}")],
        vec![("match[]", "http_requests_total{code=\"500\"}"), ("start", &later)],
    ] {
        let path = format!("{DELETE}?{}", form(&parameters));
        let response = client.post(&path, "", b"")?;
        assert_eq!(response.status, 204, "{}", response.text());
    }
    check_deleted(&fleet, &fleet.server)?;
    // The deletion survives a crash.
    let launch = fleet.server.launch().clone();
    let newest = fleet.newest;
    fleet.server.kill()?;
    let fleet = Fleet {
        server: launch.start()?,
        newest,
    };
    check_deleted(&fleet, &fleet.server)?;
    let cleaned = Client::new(&launch.url, &[], Duration::from_secs(60)).send(
        "PUT",
        "/api/v1/admin/tsdb/clean_tombstones",
        "",
        b"",
    )?;
    assert_eq!(cleaned.status, 204, "{}", cleaned.text());
    check_deleted(&fleet, &fleet.server)
}

/// Checks through PromQL and remote read that exactly the deleted samples are gone.
fn check_deleted(fleet: &Fleet, server: &Server) -> anyhow::Result<()> {
    let mut api = server.api();
    let up = api.instant("count_over_time(up[20m])", fleet.newest)?;
    ensure!(up.series.len() == 1, "the deleted series is still there: {up:?}");
    ensure!(
        up.series[0].labels["instance"] == "b:1",
        "the wrong series is gone: {up:?}"
    );
    let requests = api.instant("count_over_time(http_requests_total[20m])", fleet.newest)?;
    let mut counts: Vec<(String, f64)> = requests
        .series
        .iter()
        .map(|series| (series.labels["code"].clone(), series.samples[0].1))
        .collect();
    counts.sort_by(|a, b| a.0.cmp(&b.0));
    let half = (SAMPLES - 21) as f64;
    ensure!(
        counts == [("200".to_owned(), SAMPLES as f64), ("500".to_owned(), half)],
        "{counts:?}"
    );
    let (instances, latest) = read_remotely(server, fleet)?;
    ensure!(instances == ["b:1"], "remote read gives deleted series: {instances:?}");
    ensure!(
        latest < fleet.newest - 300_000,
        "remote read gives deleted samples of {latest}, newest {}",
        fleet.newest
    );
    Ok(())
}

/// Returns, via streamed remote read, the instances of `up` and the last timestamp of the half-deleted series.
fn read_remotely(server: &Server, fleet: &Fleet) -> anyhow::Result<(Vec<String>, i64)> {
    let query = |name: &str, value: &str, label: &str, wanted: &str| Query {
        range: TimeRange::new(fleet.newest - 1_200_000, fleet.newest),
        matchers: [(name, value), (label, wanted)]
            .into_iter()
            .filter(|(name, _)| !name.is_empty())
            .map(|(name, value)| LabelMatcher {
                op: MatchOp::Equal,
                name: name.to_owned(),
                value: value.to_owned(),
            })
            .collect(),
        hints: None,
    };
    let request = ReadRequest {
        queries: vec![
            query("__name__", "up", "", ""),
            query("__name__", "http_requests_total", "code", "500"),
        ],
        accepted: vec![1],
    };
    let headers = "Content-Type: application/x-protobuf\r\nContent-Encoding: snappy\r\n";
    let response = client(server).post("/api/v1/read", headers, &snappy(&request.encode()))?;
    ensure!(response.status == 200, "{}", response.text());
    let (mut instances, mut latest) = (Vec::new(), i64::MIN);
    let mut rest = &response.body[..];
    while let Some(frame) = read_frame(&mut rest, 1 << 20)? {
        let label = |name: &str| {
            frame
                .labels
                .iter()
                .find(|(n, _)| n == name)
                .map(|(_, value)| value.clone())
        };
        match frame.query {
            0 => instances.extend(label("instance")),
            _ => latest = frame.chunks.iter().map(|chunk| chunk.max_time).fold(latest, i64::max),
        }
    }
    instances.dedup();
    Ok((instances, latest))
}

#[test]
#[ignore = "needs prometheus"]
fn prometheus_started_on_a_snapshot_returns_the_same_results() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let fleet = Fleet::start(dir.path(), &[ADMIN_FLAG])?;
    let response = client(&fleet.server).post(SNAPSHOT, "", b"")?;
    ensure!(response.status == 200, "{}", response.text());
    let json: serde_json::Value = serde_json::from_slice(&response.body)?;
    let name = json["data"]["name"].as_str().unwrap_or_default();
    ensure!(!name.is_empty(), "{json}");
    let snapshot = fleet.server.launch().data.join("snapshots").join(name);
    ensure!(snapshot.is_dir(), "{} is not there", snapshot.display());
    let home = dir.path().join("prometheus");
    std::fs::create_dir(&home)?;
    let prometheus = start_on(&home, &snapshot)?;
    for query in ["up", "http_requests_total", "histogram_count(latency_seconds)"] {
        let theirs = prometheus.api().instant(query, fleet.newest)?;
        let ours = fleet.server.api().instant(query, fleet.newest)?;
        ensure!(
            !ours.series.is_empty() && theirs == ours,
            "{query}: {theirs:?} {ours:?}"
        );
    }
    Ok(())
}

fn start_on(home: &Path, data: &Path) -> anyhow::Result<Server> {
    let mut launch = Launch::prometheus(home, "global: {}\n")?;
    let own = format!("--storage.tsdb.path={}", launch.data.display());
    for argument in &mut launch.arguments {
        if *argument == own {
            *argument = format!("--storage.tsdb.path={}", data.display());
        }
    }
    launch.start()
}
