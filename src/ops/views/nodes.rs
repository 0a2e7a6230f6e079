//! `/api/v1/cluster/nodes` and `/api/v1/cluster/trends`: the health of each process, read from its own metrics.

use super::{Views, culprits::Culprits, senders, success};
use crate::ops::{
    health::{self, Monitor, trends},
    metrics::MetricsHandle,
};
use axum::{Router, extract::State, response::Response, routing::get};
use model::{env::Env, time::Timestamp};
use querier::cluster::{Cluster, Outcome, Topic, VIEW_TIMEOUT};
use receiver::api::refusals::Refusals;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc};
use storage::gateway::Gateway;
use tokio_util::sync::CancellationToken;
use tower_http::compression::CompressionLayer;

#[derive(Serialize, Deserialize)]
struct Health;

impl Topic for Health {
    const NAME: &'static str = "health";
    type Reply = serde_json::Map<String, Value>;
}

#[derive(Serialize, Deserialize)]
struct Trends;

impl Topic for Trends {
    const NAME: &'static str = "trends";
    type Reply = Vec<trends::Minute>;
}

/// The key under which a node's reply carries [`health::Status::shared`]. It is removed from the HTTP response.
const SHARED: &str = "sharedMetrics";

/// The health of this process and of those that it reads from.
#[derive(Clone)]
pub(crate) struct Nodes {
    cluster: Arc<Cluster>,
    env: Env,
}

impl Nodes {
    pub(super) fn of_server(views: &Views, stop: &CancellationToken) -> Self {
        let (cluster, env) = (views.cluster.clone(), views.env.clone());
        Self { cluster, env }.serve(
            views.role.component(),
            &views.metrics,
            views.gateway.clone(),
            views.culprits.clone(),
            stop,
        )
    }

    /// Creates the health view of a process that serves no other cluster views and reports only on itself.
    pub(crate) fn alone(
        role: &'static str,
        address: SocketAddr,
        metrics: &MetricsHandle,
        env: &Env,
        stop: &CancellationToken,
    ) -> Self {
        let (cluster, env) = (Cluster::new(env.clone(), address.to_string(), Vec::new()), env.clone());
        Self { cluster, env }.serve(role, metrics, None, Arc::default(), stop)
    }

    fn serve(
        self,
        role: &'static str,
        metrics: &MetricsHandle,
        gateway: Option<Arc<Gateway>>,
        culprits: Arc<Culprits>,
        stop: &CancellationToken,
    ) -> Self {
        let monitor = Monitor::start(metrics.clone(), &self.env, stop);
        let (sampled, clock) = (monitor.clone(), self.env.clock.clone());
        self.cluster.serve(move |Trends| {
            let monitor = sampled.clone();
            async move { Ok(monitor.status().await?.minutes.clone()) }
        });
        self.cluster.serve(move |Health| {
            let last_upload = gateway.as_ref().and_then(|gateway| gateway.last_upload());
            let now = clock.now();
            let (monitor, culprits, gateway) = (monitor.clone(), culprits.clone(), gateway.clone());
            async move {
                let status = monitor.status().await?;
                let problems = status
                    .problems
                    .iter()
                    .flat_map(|problem| culprits.of(problem, gateway.as_deref()));
                let fields = [
                    ("role", json!(role)),
                    ("version", json!(env!("CARGO_PKG_VERSION"))),
                    ("series", json!(status.series)),
                    ("diskFreeBytes", json!(status.disk.map(|(free, _)| free as u64))),
                    // JSON has no infinity, so this is null for a disk that is not filling.
                    ("diskDaysLeft", json!(status.disk.map(|(_, days)| days))),
                    ("lastUploadAt", json!(last_upload)),
                    (
                        "advice",
                        json!(Vec::from_iter(
                            gateway.as_deref().and_then(|gateway| conversion_advice(gateway, now))
                        )),
                    ),
                    ("problems", json!(Vec::from_iter(problems))),
                    (SHARED, json!(status.shared)),
                ];
                Ok(fields
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect())
            }
        });
        self
    }

    /// Also reports the senders that write to this process by mistake.
    pub(crate) fn serve_senders(&self, refusals: Refusals) {
        senders::serve(&self.cluster, refusals, &self.env);
    }

    pub(crate) fn http_routes(&self) -> Router {
        Router::new()
            .route("/api/v1/cluster/nodes", get(list))
            .route("/api/v1/cluster/trends", get(last_hour))
            .layer(CompressionLayer::new())
            .with_state(self.clone())
    }

    /// Returns the gRPC route through which queriers fetch the health of a process that [has no other
    /// views](Self::alone).
    pub(crate) fn grpc_routes(&self) -> Router {
        self.cluster.clone().partial_routes()
    }
}

/// Says what the columnar format would save, in a bucket that has history but does not use that format.
fn conversion_advice(gateway: &Gateway, now: Timestamp) -> Option<Value> {
    const DUE_AFTER_MS: i64 = 3 * 86_400_000;
    let formats = gateway.formats();
    if formats.has_columnar || gateway.holds().1.min > now - DUE_AFTER_MS {
        return None;
    }
    // The share is a little below the least that the published benchmarks save.
    let [stored, saved] = [1.0, 0.8].map(|share| share * formats.thanos_bytes as f64);
    let size = |bytes: f64| {
        let power = (bytes.log2() as usize / 10).clamp(1, 4);
        format!(
            "{:.1} {}iB",
            bytes / 1024f64.powi(power as i32),
            ["K", "M", "G", "T"][power - 1]
        )
    };
    Some(json!({
        "text": format!("Converting history to the columnar format would save about {} of {}.", size(saved), size(stored)),
        "fix": "`narthex tools bucket convert --to columnar --dry-run` measures the saving, and \
                `--compact.block-format=columnar` on the compactor converts. Thanos cannot read that format.",
    }))
}

async fn last_hour(State(Nodes { cluster, env }): State<Nodes>) -> Response {
    let (replies, warnings) = cluster.view(&Trends).await;
    success(trends::combine(&replies, env.clock.now()), warnings)
}

async fn list(State(Nodes { cluster, env }): State<Nodes>) -> Response {
    let (mut nodes, mut shared) = (Vec::new(), Vec::new());
    for report in cluster.gather(&Health, VIEW_TIMEOUT).await {
        let mut node = match report.outcome {
            Outcome::Reply(mut health) => {
                shared.push(health.remove(SHARED).and_then(|text| Some(text.as_str()?.to_owned())));
                Value::Object(health)
            }
            Outcome::NotServed | Outcome::Foreign => json!({}),
            Outcome::TimedOut => json!({"error": "it did not respond in time"}),
            Outcome::Failed(reason) => json!({"error": reason}),
        };
        node["node"] = report.node.into();
        nodes.push(node);
    }
    // Evaluate the cluster-wide conditions only if every replying node included its metrics. A node that has just
    // started includes none, and its metrics might show that a condition does not hold.
    let mut warnings = Vec::new();
    if let Some(shared) = Option::<Vec<String>>::from_iter(shared)
        && let Some(own) = nodes[0].get_mut("problems").and_then(Value::as_array_mut)
    {
        match health::cluster_problems(&shared, env.clock.now()).await {
            Ok(problems) => own.extend(problems.iter().map(|problem| json!(problem))),
            Err(error) => warnings.push(error),
        }
    }
    success(nodes, warnings)
}
