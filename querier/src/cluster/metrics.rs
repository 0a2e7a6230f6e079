//! Metrics of the processes that this one reads from.

use super::Cluster;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
};

impl Cluster {
    /// Registers the state of each endpoint and ring member, and the calls to it.
    pub fn register_metrics(self: &Arc<Self>, registry: &mut Registry) {
        registry.register_collector(Box::new(Endpoints(Arc::downgrade(self))));
    }
}

#[derive(Debug)]
struct Endpoints(Weak<Cluster>);

impl Collector for Endpoints {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(cluster) = self.0.upgrade() else { return Ok(()) };
        // An address can be both an endpoint and a ring member.
        let mut by_address = BTreeMap::<String, (bool, u64, u64)>::new();
        for endpoint in cluster.sets.iter().flat_map(|set| set.endpoints()) {
            let status = endpoint.status();
            let (is_down, succeeded, failed) = by_address.entry(status.address).or_default();
            *is_down |= status.error.is_some() && status.last_check > 0;
            *succeeded += endpoint.calls().succeeded.get();
            *failed += endpoint.calls().failed.get();
        }
        let help = "Whether an endpoint or ring member is used for queries.";
        let mut family = encoder.encode_descriptor("narthex_querier_endpoint_up", help, None, MetricType::Gauge)?;
        for (address, (is_down, ..)) in &by_address {
            ConstGauge::new(i64::from(!is_down)).encode(family.encode_family(&[("endpoint", address.as_str())])?)?;
        }
        let help = "Calls to an endpoint or ring member, health checks included, by result.";
        let mut family =
            encoder.encode_descriptor("narthex_querier_endpoint_calls", help, None, MetricType::Counter)?;
        for (address, (_, succeeded, failed)) in &by_address {
            for (result, count) in [("success", *succeeded), ("failure", *failed)] {
                let labels = [("endpoint", address.as_str()), ("result", result)];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}
