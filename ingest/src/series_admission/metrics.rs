//! Metrics of refused series.

use super::{Limit, ledger::Ledger};
use crate::lock::Mutex;
use model::tenant::Tenant;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::Counter, family::Family, gauge::ConstGauge},
    registry::Registry,
};
use std::{cmp::Reverse, fmt, sync::Arc};

/// The number of explosions that the metric shows. Those with the most refusals are chosen.
const SHOWN_MAX: usize = 20;

pub(super) struct Refusals {
    /// A counter for each kind of [`Limit`].
    series: [Counter; 5],
    /// Batches with refused series, per tenant. Only tenants in the head are counted, so the label's values are
    /// bounded.
    batches: Family<[(&'static str, String); 1], Counter>,
    pub(super) closed: Counter,
}

impl Refusals {
    pub(super) fn count(&self, limit: Limit, series: u64) {
        let kind = match limit {
            Limit::Selector(_) => 0,
            Limit::Tenant | Limit::StandIn => 1,
            Limit::Process => 2,
            Limit::Memory => 3,
            Limit::Churn => 4,
        };
        self.series[kind].inc_by(series);
    }

    /// Counts a batch whose first refused series hit `limit`, if that is a per-tenant limit.
    pub(super) fn count_batch(&self, limit: Limit, tenant: &Tenant) {
        if !limit.is_shared() {
            self.batches.get_or_create(&[("tenant", tenant.to_string())]).inc();
        }
    }
}

pub(super) fn register(registry: &mut Registry, ledger: &Arc<Mutex<Ledger>>) -> Refusals {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    let help = "Refusals of new series, by limit";
    registry.register("narthex_ingest_series_refused", help, family.clone());
    registry.register_collector(Box::new(Explosions(Arc::clone(ledger))));
    let batches = Family::default();
    let help = "Batches in which a series limit of the tenant refused new series";
    registry.register("narthex_tenant_series_limited_batches", help, batches.clone());
    let closed = Counter::default();
    let help = "Series of an explosion that were closed at a limit to make room for others";
    registry.register("narthex_ingest_series_closed", help, closed.clone());
    let limits = ["selector", "tenant", "process", "memory", "churn"];
    let series = limits.map(|limit| family.get_or_create_owned(&[("limit", limit)]));
    Refusals {
        series,
        batches,
        closed,
    }
}

struct Explosions(Arc<Mutex<Ledger>>);

impl fmt::Debug for Explosions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Explosions")
    }
}

impl Collector for Explosions {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut shown = Vec::new();
        for own in &self.0.lock().tenants {
            let named = own.named.iter();
            shown.extend(named.map(|named| ((own.tenant.to_string(), named.name.clone()), named.refusals)));
        }
        shown.sort_by_key(|(_, refusals)| Reverse(*refusals));
        let name = "narthex_ingest_series_explosion_refusals";
        let help = "New series of a fast-growing metric refused in the last few minutes; the 20 largest";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for ((tenant, name), refusals) in shown.iter().take(SHOWN_MAX) {
            let labels = [
                ("tenant", tenant.as_str()),
                ("metric", &name.metric),
                ("label", &name.label),
            ];
            ConstGauge::new(*refusals as i64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
