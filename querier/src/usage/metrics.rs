//! The cost of each team as metrics of the process.

use super::cost::{Cost, OTHER, TEAMS_MAX, Teams, WINDOW_MS, scan};
use model::{
    label::Labels,
    quota::Quota,
    select::{SelectError, SelectTenants},
    time::Timestamp,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
};
use std::{fmt, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// The most pairs of tenant and team, besides one for the remaining tenants.
const ROWS_MAX: usize = 2000;

const GAUGES: [(&str, &str); 3] = [
    (
        "narthex_usage_active_series",
        "This node's share of a team's active series",
    ),
    (
        "narthex_usage_samples_per_second",
        "This node's share of a team's sample rate",
    ),
    (
        "narthex_usage_bytes_per_day",
        "This node's share of the estimated bytes that a team stores each day",
    ),
];

/// Gauges of series, samples and bytes by tenant and team. Their sum over a ring counts each series once.
#[derive(Debug, Clone, Default)]
pub struct TeamMetrics(Arc<Mutex<Vec<Row>>>);

#[derive(Debug)]
struct Row {
    tenant: String,
    team: String,
    values: [f64; 3],
}

impl TeamMetrics {
    /// Measures `head`, each of whose series has `copies` in the ring. A tenant that cannot be read is left out.
    pub async fn measure(
        &self,
        head: &dyn SelectTenants,
        copies: usize,
        label: &str,
        quota: &Arc<Quota>,
        now: Timestamp,
    ) {
        let row = |tenant: &str, (team, cost): (String, Cost)| Row {
            tenant: tenant.to_owned(),
            team,
            values: [cost.series as f64, cost.samples_per_second, cost.bytes_per_day as f64]
                .map(|value| value / copies.max(1) as f64),
        };
        let (mut tenants, mut rows, mut rest) = (head.tenants(), Vec::new(), None::<Cost>);
        tenants.sort();
        let teams_max = (ROWS_MAX / tenants.len().max(1)).saturating_sub(1).min(TEAMS_MAX);
        for tenant in tenants {
            let (source, mut teams) = (head.tenant(&tenant), Teams::default());
            let visit = |labels: &Labels, cost| {
                teams.add(labels.get(label), cost);
                Ok::<_, SelectError>(())
            };
            if let Err(error) = quota
                .lease(&tenant)
                .scope(scan(&*source, None, (now, WINDOW_MS), visit))
                .await
            {
                tracing::warn!(%tenant, %error, "cannot measure the cost of the tenant's teams");
                continue;
            }
            for team in teams.largest(teams_max) {
                match rows.len() < ROWS_MAX && tenant.as_str() != OTHER {
                    true => rows.push(row(tenant.as_str(), team)),
                    false => *rest.get_or_insert_default() += team.1,
                }
            }
        }
        rows.extend(rest.map(|cost| row(OTHER, (OTHER.to_owned(), cost))));
        *self.0.lock() = rows;
    }
}

impl Collector for TeamMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let rows = self.0.lock();
        for (index, (name, help)) in GAUGES.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for row in rows.iter() {
                let labels = [("tenant", &*row.tenant), ("team", &*row.team)];
                ConstGauge::new(row.values[index]).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}
