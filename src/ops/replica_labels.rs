//! Warns if an exporter's own label has the name of a replica label, so that queries merge its series.

use crate::{env::spawn, metric_labels::label_value};
use ingest::Ingester;
use model::{env::Env, select::replicas::SCRAPER_LABELS};
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// The interval between rounds. It is not a multiple of a usual scrape interval, so that each round samples different
/// requests.
const INTERVAL: Duration = Duration::from_millis(28_700);

/// How long a finding is kept. The values of two series need not differ at every scrape.
const KEPT_FOR: Duration = Duration::from_secs(30 * 60);

/// Looks for such `labels` in the head until `stop`.
pub(crate) fn follow(
    ingester: &Arc<Ingester>,
    labels: &[String],
    registry: &mut Registry,
    env: &Env,
    stop: &CancellationToken,
) {
    let merged = Family::<[(&str, String); 3], Gauge>::default();
    let help = "1 for a metric whose own label is a --query.replica-label, so that queries merge distinct series";
    registry.register("narthex_ingest_replica_label_conflict", help, merged.clone());
    let labels = Vec::from_iter(
        labels
            .iter()
            .filter(|label| !SCRAPER_LABELS.contains(&&***label))
            .cloned(),
    );
    if labels.is_empty() {
        return;
    }
    ingester.sample_requests();
    let (ingester, own) = (Arc::downgrade(ingester), env.clone());
    spawn(env, "replica-labels", stop, async move {
        let mut findings = BTreeMap::new();
        for round in 0.. {
            own.clock.sleep(INTERVAL).await;
            let now = own.clock.monotonic();
            let (ingester, labels) = (
                ingester.upgrade().filter(|ingester| ingester.is_ready()),
                labels.clone(),
            );
            let find = move || Some(ingester?.metrics_with_own_label(&labels, &SCRAPER_LABELS, round));
            let found = own.spawn.run_blocking("replica labels", find).await;
            for (tenant, label, metric) in found.flatten().unwrap_or_default() {
                let (_, seen) = findings.entry((tenant.clone(), label.clone())).or_insert_with(|| {
                    tracing::warn!(%tenant, metric, label, "queries merge distinct series that differ only in a replica label");
                    let names = [("tenant", tenant.as_str()), ("metric", &metric), ("label", &label)];
                    let names = names.map(|(name, value)| (name, label_value(value)));
                    merged.get_or_create(&names).set(1);
                    (names, now)
                });
                *seen = now;
            }
            for (_, (names, _)) in findings.extract_if(.., |_, (_, seen)| now >= *seen + KEPT_FOR) {
                merged.remove(&names);
            }
        }
    });
}
