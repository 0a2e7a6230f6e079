//! Metrics of refused series.

use super::{Limit, ledger::Ledger};
use crate::lock::Mutex;
use model::env::{Clock, Env};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::Counter, family::Family, gauge::ConstGauge},
    registry::Registry,
};
use std::{cmp::Reverse, collections::BTreeMap, fmt, sync::Arc};

/// The explosions that the metric shows: those with the most refusals.
const SHOWN_MAX: usize = 20;

/// A counter for each [`Limit`].
pub(super) struct Refusals([Counter; 4]);

impl Refusals {
    pub(super) fn count(&self, limit: Limit, series: u64) {
        self.0[limit as usize].inc_by(series);
    }
}

pub(super) fn register(registry: &mut Registry, ledger: &Arc<Mutex<Ledger>>, env: &Env) -> Refusals {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    let help = "Refusals of new series, by limit";
    registry.register("narthex_ingest_series_refused", help, family.clone());
    registry.register_collector(Box::new(Explosions(Arc::clone(ledger), Arc::clone(&env.clock))));
    Refusals(["selector", "tenant", "process", "memory"].map(|limit| family.get_or_create_owned(&[("limit", limit)])))
}

struct Explosions(Arc<Mutex<Ledger>>, Arc<dyn Clock>);

impl fmt::Debug for Explosions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Explosions")
    }
}

impl Collector for Explosions {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (now, mut refusals) = (self.1.monotonic(), BTreeMap::<_, u64>::new());
        for tenant in self.0.lock().tenants.values() {
            for offender in &tenant.offenders {
                let key = (tenant.tenant.to_string(), offender.pattern.shown());
                *refusals.entry(key).or_default() += offender.recent_refusals(now);
            }
        }
        let mut shown: Vec<_> = refusals.into_iter().filter(|(_, refusals)| *refusals > 0).collect();
        shown.sort_by_key(|(_, refusals)| Reverse(*refusals));
        let name = "narthex_ingest_series_explosion_refusals";
        let help = "New series of a fast-growing metric refused in the last few minutes; the 20 largest";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for ((tenant, (metric, label)), refusals) in shown.iter().take(SHOWN_MAX) {
            let labels = [("tenant", tenant.as_str()), ("metric", metric), ("label", label)];
            ConstGauge::new(*refusals as i64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
