//! Each tenant's active series, sample rate and churn, beside its limits. Cheap enough to poll, and approximate in a
//! ring.

use super::{RequestTenant, Views, success};
use crate::env::spawn;
use axum::{extract::State, response::Response};
use ingest::Ingester;
use model::{env::Clock, select::SelectTenants as _, tenant::Tenant};
use querier::cluster::Topic;
use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// The number of snapshots kept. Churn is measured against the oldest, about an hour back.
const SNAPSHOTS: usize = 7;
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(600);

/// For each snapshot, its time and the number of series that each tenant had created by then.
type Snapshots = Mutex<VecDeque<(Duration, HashMap<Tenant, u64>)>>;

/// Requests the usage of one tenant, or of all.
#[derive(Serialize, Deserialize)]
struct ListUsage(Option<String>);

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Usage {
    tenant: String,
    series: u64,
    samples_per_second: f64,
    new_series: u64,
    new_series_seconds: u64,
    limits: serde_json::Value,
}

impl Topic for ListUsage {
    const NAME: &'static str = "usage";
    /// The number of copies that the ring keeps of each series, and the usage of each tenant on this node.
    type Reply = (usize, Vec<Usage>);
}

async fn take_snapshots(ingester: Arc<Ingester>, snapshots: Arc<Snapshots>, clock: Arc<dyn Clock>) {
    // Wait for the WAL replay to finish, so that replayed series do not count as newly created.
    while !ingester.is_ready() {
        clock.sleep(Duration::from_millis(100)).await;
    }
    loop {
        let snapshot = (clock.monotonic(), ingester.series_created().into_iter().collect());
        {
            let mut snapshots = snapshots.lock();
            snapshots.push_front(snapshot);
            snapshots.truncate(SNAPSHOTS);
        }
        clock.sleep(SNAPSHOT_INTERVAL).await;
    }
}

pub(super) fn serve(views: &Views, stop: &CancellationToken) {
    let (Some(ingester), Some(receiver), Some(membership)) =
        (views.ingester.clone(), views.receiver.clone(), views.membership.clone())
    else {
        return;
    };
    let (snapshots, clock, limits) = (
        Arc::<Snapshots>::default(),
        views.env.clock.clone(),
        views.limits.clone(),
    );
    let task = take_snapshots(ingester.clone(), snapshots.clone(), clock.clone());
    spawn(&views.env, "churn", stop, task);
    let (counted, spawn) = (ingester.clone(), views.env.spawn.clone());
    let gateway = views.gateway.clone();
    let report = Arc::new(move |only: Option<String>| {
        let mut rates: HashMap<String, f64> = HashMap::new();
        receiver.senders().for_each(clock.now(), |sender| {
            *rates.entry(sender.tenant.clone()).or_default() += sender.samples_per_second;
        });
        let created: HashMap<Tenant, u64> = ingester.series_created().into_iter().collect();
        let mut series: HashMap<Tenant, u64> = ingester.active_series().into_iter().collect();
        // A node may receive samples of a tenant whose series are all elsewhere, and a tenant may have only history.
        let stored = gateway.iter().flat_map(|gateway| gateway.tenants());
        for tenant in rates.keys().filter_map(|id| Tenant::new(id).ok()).chain(stored) {
            series.entry(tenant).or_default();
        }
        let snapshots = snapshots.lock();
        let usage = |(tenant, series): (Tenant, u64)| {
            let count = |counts: &HashMap<Tenant, u64>| counts.get(&tenant).copied().unwrap_or(0);
            let since =
                |(at, before): &(Duration, _)| (clock.monotonic() - *at, count(&created).saturating_sub(count(before)));
            let (elapsed, new_series) = snapshots.back().map(since).unwrap_or_default();
            Usage {
                tenant: tenant.to_string(),
                series,
                samples_per_second: rates.get(tenant.as_str()).copied().unwrap_or(0.0),
                new_series,
                new_series_seconds: elapsed.as_secs(),
                limits: limits.to_json(&tenant),
            }
        };
        series.retain(|tenant, _| only.as_ref().is_none_or(|only| only == tenant.as_str()));
        (membership.copies_and_nodes().0, series.into_iter().map(usage).collect())
    });
    views.cluster.serve(move |ListUsage(only)| {
        let (ingester, report) = (counted.clone(), report.clone());
        let tenant = only.as_deref().and_then(|only| Tenant::new(only).ok());
        let counting = spawn.blocking(
            "active series",
            Box::new(move || ingester.count_active(tenant.as_ref())),
        );
        async move {
            counting.await;
            Ok(report(only))
        }
    });
}

pub(super) async fn of_tenant(State(views): State<Arc<Views>>, RequestTenant(tenant): RequestTenant) -> Response {
    list(&views, Some(tenant.to_string())).await
}

pub(super) async fn of_all(State(views): State<Arc<Views>>) -> Response {
    list(&views, None).await
}

async fn list(views: &Views, tenant: Option<String>) -> Response {
    let (replies, warnings) = views.cluster.view(&ListUsage(tenant)).await;
    let mut by_tenant: BTreeMap<String, Vec<(usize, Usage)>> = BTreeMap::new();
    for (_, (copies, tenants)) in replies {
        for usage in tenants {
            by_tenant.entry(usage.tenant.clone()).or_default().push((copies, usage));
        }
    }
    let total = |(tenant, nodes): (String, Vec<(usize, Usage)>)| {
        let holders = nodes.iter().filter(|(_, usage)| usage.series > 0).count();
        let once = |field: fn(&Usage) -> u64| {
            let shares = nodes
                .iter()
                .map(|(copies, usage)| field(usage) as f64 / holders.min(*copies).max(1) as f64);
            shares.sum::<f64>().round() as u64
        };
        Usage {
            tenant,
            series: once(|usage| usage.series),
            samples_per_second: nodes.iter().map(|(_, usage)| usage.samples_per_second).sum(),
            new_series: once(|usage| usage.new_series),
            new_series_seconds: nodes
                .iter()
                .map(|(_, usage)| usage.new_series_seconds)
                .max()
                .unwrap_or(0),
            limits: nodes[0].1.limits.clone(),
        }
    };
    let mut tenants = Vec::from_iter(by_tenant.into_iter().map(total));
    tenants.sort_by_key(|usage| Reverse(usage.series));
    success(tenants, warnings)
}
