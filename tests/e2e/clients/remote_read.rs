//! Tests remote read with Prometheus servers that have no local data.

use crate::clients::Fleet;
use anyhow::{Context, ensure};
use loadtest::harness::{
    api::QueryResult,
    process::{Launch, PROMETHEUS},
};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The environment variable that names a directory of unpacked, newer peer packages.
const PEERS: &str = "NARTHEX_PEERS";

/// Returns Debian's Prometheus and any newer one under `NARTHEX_PEERS`.
fn prometheus_binaries() -> Vec<PathBuf> {
    let mut found = vec![PathBuf::from(PROMETHEUS)];
    let Some(peers) = std::env::var_os(PEERS).map(PathBuf::from) else {
        return found;
    };
    let folders = std::fs::read_dir(&peers).into_iter().flatten().flatten();
    found.extend(
        folders
            .filter(|folder| folder.file_name().to_string_lossy().starts_with("prometheus_"))
            .map(|folder| folder.path().join("usr/bin/prometheus"))
            .filter(|binary| binary.is_file()),
    );
    found
}

/// Starts one server with extra `arguments` and runs `work` for each installed Prometheus. Returns the server and its
/// directory, or `None` if no Prometheus is installed.
pub(crate) fn each_prometheus(
    arguments: &[&str],
    work: fn(&Fleet, PathBuf, &Path) -> anyhow::Result<()>,
) -> anyhow::Result<(Fleet, TempDir)> {
    let binaries = prometheus_binaries();
    let dir = tempfile::tempdir()?;
    let ours = dir.path().join("narthex");
    std::fs::create_dir(&ours)?;
    let fleet = Fleet::start(&ours, arguments)?;
    for (index, binary) in binaries.into_iter().enumerate() {
        let home = dir.path().join(format!("prometheus-{index}"));
        std::fs::create_dir(&home)?;
        let shown = binary.display().to_string();
        work(&fleet, binary, &home).with_context(|| format!("with {shown}"))?;
    }
    Ok((fleet, dir))
}

/// An external label of both the server and the reading Prometheus, which strips it from results.
const REGION: &str = "--label=region=eu";

#[test]
#[ignore = "needs prometheus"]
fn prometheus_queries_over_remote_read_match_direct_queries() -> anyhow::Result<()> {
    let (fleet, _dir) = each_prometheus(&[REGION], read_by)?;
    let metrics = fleet.server.api().get("/metrics")?.text();
    let served = "narthex_querier_requests_total{handler=\"/api/v1/read\",code=\"200\"}";
    assert!(metrics.contains(served), "nothing was read:\n{metrics}");
    Ok(())
}

fn read_by(fleet: &Fleet, binary: PathBuf, home: &Path) -> anyhow::Result<()> {
    let configuration = format!(
        "global:\n  external_labels: {{region: eu}}\nremote_read:\n  - url: http://{}/api/v1/read\n    read_recent: true\n",
        fleet.server.launch().url.authority
    );
    let mut launch = Launch::prometheus(home, &configuration)?;
    launch.binary = binary;
    let prometheus = launch.start()?;
    let (mut theirs, mut ours) = (prometheus.api(), fleet.server.api());
    let (start, end) = (fleet.newest - 300_000, fleet.newest);
    let build = theirs.get("/api/v1/status/buildinfo")?.text();
    // Prometheus 2 requests samples and reads only floats; Prometheus 3 requests streamed chunks.
    let takes_histograms = build.contains("\"version\":\"3.");
    for query in [
        "up",
        "http_requests_total{code=~\"2..\"}",
        "sum by (job) (rate(http_requests_total[2m]))",
        "{__name__=~\".+\", job!=\"api\", instance=\"a:1\"}",
        "histogram_quantile(0.9, latency_seconds)",
        "histogram_count(latency_seconds)",
        "nothing_like_this",
    ] {
        if query.contains("latency") && !takes_histograms {
            continue;
        }
        let read = theirs.range(query, start, end, 15_000)?;
        let direct = ours.range(query, start, end, 15_000)?;
        ensure!(
            without_region(&read) == without_region(&direct),
            "{query}:\nread: {read:?}\ndirect: {direct:?}"
        );
        let empty = query == "nothing_like_this";
        ensure!(read.series.is_empty() == empty, "{query}: {read:?}");
        ensure!(
            read.series.iter().all(|series| !series.labels.contains_key("region")),
            "the reader's own label was not taken for its own: {read:?}"
        );
    }
    Ok(())
}

/// Formats the series for comparison: sorted, and without the `region` label that only one side returns.
fn without_region(result: &QueryResult) -> Vec<String> {
    let mut all: Vec<String> = result
        .series
        .iter()
        .map(|series| {
            let mut labels = series.labels.clone();
            labels.remove("region");
            // Round values, since versions sum in different orders.
            let samples: Vec<String> = series
                .samples
                .iter()
                .map(|(at, value)| format!("{at} {value:.9e}"))
                .collect();
            format!("{labels:?} {samples:?} {:?}", series.histograms)
        })
        .collect();
    all.sort();
    all
}
