//! Start timestamps give the same results on every read path.

use super::{
    deployment::{Deployment, client, cut, grpc},
    reads::api,
    wait_until_complete,
};
use anyhow::ensure;
use loadtest::harness::process::Server;
use loadtest::harness::wait::eventually;
use serde_json::json;
use std::time::{SystemTime, UNIX_EPOCH};

const FEATURES: &str = "--enable-feature=otlp-native-delta-ingestion,st-storage,promql-experimental-functions";

/// Writes deltas of 5, 7 and 3 as a sum and as a histogram, with the second arriving late. Also writes a counter that
/// is 4 from its first sample on.
fn write(server: &Server, end: u64) -> anyhow::Result<()> {
    let post = |path: &str, kind: &str, body: String| {
        let response = client(server, "main").post(path, &format!("Content-Type: {kind}\r\n"), body.as_bytes())?;
        ensure!(response.status < 300, "{}", response.text());
        Ok(())
    };
    for (age, value) in [(20, 5), (0, 3), (10, 7)] {
        let [start, at] = [end - age - 10, end - age].map(|seconds| format!("{seconds}000000000"));
        let number = json!({"startTimeUnixNano": start, "timeUnixNano": at, "asDouble": value});
        let histogram =
            json!({"startTimeUnixNano": start, "timeUnixNano": at, "count": value, "zeroCount": value, "sum": 0});
        let metrics = json!([
            {"name": "jobs", "sum": {"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [number]}},
            {"name": "took", "exponentialHistogram": {"aggregationTemporality": 1, "dataPoints": [histogram]}},
        ]);
        let export = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]});
        post("/api/v1/otlp/v1/metrics", "application/json", export.to_string())?;
    }
    let page = format!(
        "# TYPE runs counter\nruns_total 4 {end}\nruns_created {} {end}\n# EOF\n",
        end - 30
    );
    post("/api/v1/import/prometheus", "application/openmetrics-text", page)
}

fn check(path: &str, server: &Server, end: u64) -> anyhow::Result<()> {
    wait_until_complete(server)?;
    for (query, expected) in [
        ("sum(increase(jobs_total[5m]))", 15),
        ("sum(increase(runs_total[5m]))", 4),
        ("max(start_timestamp(jobs_total))", end - 10),
        ("max(start_timestamp(took))", end - 10),
        ("max(start_timestamp(took offset 5s))", end - 20),
        ("count({__name__=~'runs.*'})", 1),
    ] {
        let data = api(
            &mut client(server, "main"),
            "query",
            &[("query", query), ("time", &end.to_string())],
        )?;
        ensure!(
            data["result"][0]["value"][1] == expected.to_string().as_str(),
            "{path}: {query}: {data}"
        );
    }
    Ok(())
}

#[test]
fn start_timestamps_give_the_same_results_from_a_ring_a_store_gateway_and_the_bucket() -> anyhow::Result<()> {
    let (deployment, end) = (
        Deployment::new()?,
        SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() - 60,
    );
    // The third member stores no start timestamps, like one of an older release.
    let ring = deployment.ring(|number| Vec::from_iter((number < 2).then(|| FEATURES.to_owned())))?;
    write(&ring[0], end)?;
    eventually(|| check("ring member", &ring[1], end))?;
    for (number, expected) in [(0, "2\n"), (2, "1\n")] {
        let file = deployment.dir(&format!("receive{number}"))?.join("data/format-version");
        ensure!(std::fs::read_to_string(file)? == expected);
    }
    ring.iter().try_for_each(cut)?;
    drop(ring);
    check("bucket alone", &deployment.process("", 3)?.with(FEATURES).start()?, end)?;
    let store = deployment.process("store", 0)?.start()?;
    let querier = deployment.process("query", 0)?.with(FEATURES);
    let querier = querier.with(&format!("--endpoint={}", grpc(store.launch()))).start()?;
    check("store and querier", &querier, end)
}
