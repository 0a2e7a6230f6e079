//! `/api/v1/cluster/nodes`: the health of each process, read from its own metrics.

use super::{Views, success};
use axum::{extract::State, response::Response};
use querier::cluster::{Outcome, Topic, VIEW_TIMEOUT};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{future::ready, sync::Arc};

#[derive(Serialize, Deserialize)]
struct Health;

impl Topic for Health {
    const NAME: &'static str = "health";
    type Reply = serde_json::Map<String, Value>;
}

/// A metric, the values that are a problem, the problem, and its fix.
type Check = (&'static str, fn(f64) -> bool, &'static str, &'static str);

const CHECKS: [Check; 7] = [
    (
        "ingest_wal_healthy",
        |healthy| healthy == 0.0,
        "the write-ahead log cannot be written.",
        "Free or replace its data disk; its log has the error.",
    ),
    (
        "ingest_blocks_unshipped",
        |blocks| blocks > 0.0,
        "blocks are waiting for upload.",
        "If this lasts, check the bucket and --objstore.config; its log has the error.",
    ),
    (
        "storage_gateway_blocks_aside",
        |blocks| blocks > 0.0,
        "some blocks in the bucket cannot be read.",
        "Run `narthex tools bucket verify`.",
    ),
    (
        "compact_blocks_quarantined",
        |blocks| blocks > 0.0,
        "the compactor has quarantined damaged blocks.",
        "The Blocks page has the reasons; run `narthex tools bucket verify --repair`.",
    ),
    (
        "config_last_reload_successful",
        |successful| successful == 0.0,
        "a changed configuration file was not loaded.",
        "Correct the file; its log has the error.",
    ),
    (
        "rule_last_reload_successful",
        |successful| successful == 0.0,
        "the rule files were not loaded.",
        "Run `narthex check rules` on them.",
    ),
    (
        "cluster_has_leader",
        |has_leader| has_leader == 0.0,
        "the ring has no leader, so it cannot change.",
        "Start a majority of its members.",
    ),
];

/// The values of all series of the metric `narthex_NAME` in an exposition.
fn values<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = f64> + 'a {
    metrics.lines().filter_map(move |line| {
        let rest = line.strip_prefix("narthex_")?.strip_prefix(name)?;
        rest.starts_with([' ', '{'])
            .then_some(rest.rsplit(' ').next()?.parse().ok()?)
    })
}

fn health(role: &str, metrics: &str, last_upload: Option<i64>) -> serde_json::Map<String, Value> {
    let failed = CHECKS
        .iter()
        .filter(|(name, is_bad, ..)| values(metrics, name).any(is_bad));
    let fields = [
        ("role", json!(role)),
        ("version", json!(env!("CARGO_PKG_VERSION"))),
        (
            "series",
            json!(values(metrics, "ingest_series").next().map(|series| series as u64)),
        ),
        ("lastUploadAt", json!(last_upload)),
        (
            "problems",
            failed
                .map(|(_, _, text, fix)| json!({"text": text, "fix": fix}))
                .collect(),
        ),
    ];
    fields
        .map(|(name, value)| (name.to_owned(), value))
        .into_iter()
        .collect()
}

pub(super) fn serve(views: &Views) {
    let (role, metrics) = (views.role.component(), views.metrics.clone());
    let gateway = views.gateway.clone();
    views.cluster.serve(move |Health| {
        let last_upload = gateway.as_ref().and_then(|gateway| gateway.last_upload());
        ready(Ok(health(role, &metrics.text().unwrap_or_default(), last_upload)))
    });
}

pub(super) async fn list(State(views): State<Arc<Views>>) -> Response {
    let reports = views.cluster.gather(&Health, VIEW_TIMEOUT).await;
    let nodes = reports.into_iter().map(|report| {
        let mut node = match report.outcome {
            Outcome::Reply(health) => Value::Object(health),
            Outcome::NotServed | Outcome::Foreign => json!({}),
            Outcome::TimedOut => json!({"error": "it did not respond in time"}),
            Outcome::Failed(reason) => json!({"error": reason}),
        };
        node["node"] = report.node.into();
        node
    });
    success(Vec::from_iter(nodes), Vec::new())
}

#[cfg(test)]
mod tests {
    #[test]
    fn problems_come_from_exactly_named_metrics() {
        let metrics = "narthex_ingest_series_created_total 9\nnarthex_ingest_series 4\nnarthex_ingest_wal_healthy 1\n\
             narthex_config_last_reload_successful{file=\"a b\"} 1\nnarthex_config_last_reload_successful{file=\"c\"} 0\n";
        let health = super::health("receive", metrics, None);
        assert_eq!((&health["series"], health["lastUploadAt"].is_null()), (&4.into(), true));
        assert_eq!(health["problems"].as_array().unwrap().len(), 1);
    }
}
