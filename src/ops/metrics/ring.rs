//! The size of the ring, as metrics.

use membership::Membership;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Registry,
};
use std::{
    fmt,
    sync::{Arc, Weak},
};

pub(crate) fn register_ring(registry: &mut Registry, membership: &Arc<Membership>) {
    registry.register_collector(Box::new(Ring(Arc::downgrade(membership))));
}

#[derive(Debug)]
struct Ring(Weak<Membership>);

impl Collector for Ring {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(membership) = self.0.upgrade() else {
            return Ok(());
        };
        let (factor, nodes) = membership.copies_and_nodes();
        for (name, help, value) in [
            (
                "narthex_ring_replication_factor",
                "The replication factor of the ring.",
                factor,
            ),
            ("narthex_ring_nodes", "Nodes among which the ring places series.", nodes),
            (
                "narthex_ring_copies",
                "Copies of each series: the replication factor, or the number of nodes if that is smaller.",
                factor.min(nodes).max(1),
            ),
            (
                "narthex_ring_single_copy_by_default",
                "1 if the ring has three or more members and a replication factor of 1 that nobody chose.",
                membership.has_single_copy_by_default().into(),
            ),
        ] {
            ConstGauge::new(value as i64).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
    }
}
