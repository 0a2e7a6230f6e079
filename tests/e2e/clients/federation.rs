//! Tests `/federate` with real Prometheus servers.

use crate::clients::{Fleet, remote_read::each_prometheus};
use loadtest::harness::process::Launch;
use loadtest::harness::wait::eventually;
use std::path::{Path, PathBuf};

#[test]
#[ignore = "needs prometheus"]
fn prometheus_federation_scrapes_the_newest_floats_histograms_and_utf8_names() -> anyhow::Result<()> {
    each_prometheus(&[], scraped_by).map(drop)
}

fn scraped_by(fleet: &Fleet, binary: PathBuf, dir: &Path) -> anyhow::Result<()> {
    let configuration = format!(
        "scrape_configs:\n  - job_name: federation\n    scrape_interval: 1s\n    honor_labels: true\n    metrics_path: /federate\n    \
         params: {{'match[]': ['{{__name__=~\".+\"}}']}}\n    static_configs: [{{targets: ['{}']}}]\n",
        fleet.server.launch().url.authority
    );
    let mut launch = Launch::prometheus(dir, &configuration)?.with("--enable-feature=native-histograms");
    launch.binary = binary;
    let prometheus = launch.start()?;
    let (mut theirs, mut ours) = (prometheus.api(), fleet.server.api());
    let at = fleet.newest;
    // Compare counts and sums, since versions represent buckets differently.
    for (scraped, original) in [
        ("histogram_count(latency_seconds)", "histogram_count(latency_seconds)"),
        ("histogram_sum(latency_seconds)", "histogram_sum(latency_seconds)"),
        (
            "sum by (instance, job) (up{job=\"node\"})",
            "sum by (instance, job) (up)",
        ),
        ("http_requests_total", "http_requests_total"),
        // Prometheus does not negotiate UTF-8 names when it requests protobuf, so they are escaped.
        (
            "sum(dotted_name{http_status=\"5\\\"0\"})",
            "sum({\"dotted.name\", \"http.status\"=\"5\\\"0\"})",
        ),
    ] {
        let expected = ours.range(original, at, at, 15_000)?.series;
        assert!(!expected.is_empty(), "{original}");
        eventually(|| {
            let found = theirs.range(scraped, at, at, 15_000)?.series;
            anyhow::ensure!(
                format!("{found:?}") == format!("{expected:?}"),
                "{scraped}: {found:?} instead of {expected:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
