//! Sends strict queries through the proxy throughout the run.

use crate::cluster::rehearsal::{
    history::History,
    observe::{Stop, time_of_day},
    plan::Plan,
    site::strict_api,
};
use anyhow::{Result, ensure};
use loadtest::harness::{api::Api, clock::now_ms, http::Url};
use std::time::{Duration, Instant};

/// The panel queries. Each has a result at any moment of a rollout. With the history query there are seven, which is
/// coprime to the number of members, so round-robin sends each query to every member.
const PANELS: [&str; 6] = [
    r#"histogram_quantile(0.9, sum by (le) (rate(apiserver_request_duration_seconds_bucket{verb="GET"}[5m])))"#,
    "count by (phase) (last_over_time(kube_pod_status_phase[5m]))",
    "sum by (http_response_status_code) (rate(http_server_request_duration_seconds_count[5m]))",
    "topk(5, sum by (pod) (rate(container_cpu_usage_seconds_total[5m])))",
    "sum by (instance) (rate(ifHCInOctets[5m]))",
    "max by (consumergroup) (max_over_time(kafka_consumergroup_lag[5m]))",
];

const FAILURES_SHOWN: usize = 10;

fn show(api: &mut Api, query: &str, is_graph: bool) -> Result<()> {
    let now = now_ms();
    let result = match is_graph {
        true => api.range(query, now - 900_000, now, 15_000)?,
        false => api.instant(query, now)?,
    };
    ensure!(result.warnings.is_empty(), "{query} warns: {:?}", result.warnings);
    ensure!(!result.series.is_empty(), "{query} has no result");
    Ok(())
}

/// Calls `check` with the number of each round until `stop` is set, and then fails if any round did.
pub(super) fn repeat(
    what: &str,
    pause: Duration,
    stop: &Stop,
    mut check: impl FnMut(usize) -> Result<()>,
) -> Result<()> {
    let (mut sent, mut failures, mut longest) = (0, Vec::new(), Duration::ZERO);
    while !stop.is_set() {
        let (time, started) = (time_of_day(), Instant::now());
        let outcome = check(sent);
        let taken = started.elapsed();
        failures.extend(
            outcome
                .err()
                .map(|error| format!("{time}, after {taken:.1?}: {error:#}")),
        );
        (sent, longest) = (sent + 1, longest.max(taken));
        stop.pause(Instant::now() + pause);
    }
    let failed = failures.len();
    println!("{failed} of {sent} {what} failed; the longest took {longest:.1?}");
    failures.truncate(FAILURES_SHOWN);
    ensure!(failed == 0, "{failed} {what} failed:\n{}", failures.join("\n"));
    Ok(())
}

/// Queries until `stop` is set, and then fails if any query did. No query is repeated.
pub(super) fn refresh(plan: &Plan, ring: &Url, history: &History, stop: &Stop) -> Result<()> {
    let mut api = strict_api(ring);
    repeat("strict queries", plan.query_pause, stop, |sent| {
        match PANELS.get(sent % (PANELS.len() + 1)) {
            Some(query) => show(&mut api, query, sent % 2 == 0),
            None => history.check(&mut api),
        }
    })
}
