//! Prometheus servers that scrape `/federate`.

use crate::clients::{Fleet, remote_read::each_prometheus};
use anyhow::bail;
use loadtest::process::Launch;
use std::{
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

/// How often it is looked whether the newest samples have been scraped, every 200 ms.
const LOOKS: usize = 150;

#[test]
fn prometheus_scrapes_newest_samples_of_every_kind() -> anyhow::Result<()> {
    each_prometheus(&[], scraped_by).map(drop)
}

fn scraped_by(fleet: &Fleet, binary: PathBuf, place: &Path) -> anyhow::Result<()> {
    let configuration = format!(
        "scrape_configs:\n  - job_name: federation\n    scrape_interval: 1s\n    honor_labels: true\n    metrics_path: /federate\n    \
         params: {{'match[]': ['{{__name__=~\".+\"}}']}}\n    static_configs: [{{targets: ['{}']}}]\n",
        fleet.server.launch().url.authority
    );
    let mut launch = Launch::prometheus(place, &configuration)?.with("--enable-feature=native-histograms");
    launch.binary = binary;
    let prometheus = launch.start()?;
    let (mut theirs, mut ours) = (prometheus.api(), fleet.server.api());
    let at = fleet.newest;
    // Sums, since versions part buckets in different ways.
    for (scraped, original) in [
        ("histogram_count(latency_seconds)", "histogram_count(latency_seconds)"),
        ("histogram_sum(latency_seconds)", "histogram_sum(latency_seconds)"),
        (
            "sum by (instance, job) (up{job=\"node\"})",
            "sum by (instance, job) (up)",
        ),
        ("http_requests_total", "http_requests_total"),
        // Prometheus names no other alphabet when it asks for protobuf.
        (
            "sum(dotted_name{http_status=\"5\\\"0\"})",
            "sum({\"dotted.name\", \"http.status\"=\"5\\\"0\"})",
        ),
    ] {
        let expected = ours.range(original, at, at, 15_000)?.series;
        assert!(!expected.is_empty(), "{original}");
        let mut looks = 0;
        loop {
            let found = theirs.range(scraped, at, at, 15_000)?.series;
            if format!("{found:?}") == format!("{expected:?}") {
                break;
            }
            looks += 1;
            if looks == LOOKS {
                bail!("{scraped}: {found:?} instead of {expected:?}");
            }
            sleep(Duration::from_millis(200));
        }
    }
    Ok(())
}
