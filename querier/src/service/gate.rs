//! The querier's admission queues: [`model::admission`] with metrics.

use crate::metrics::{Kind, Metrics};
use model::{admission, tenant::Tenant};
use prometheus_client::metrics::counter::Counter;

pub use admission::{Bounds, Full, Permit};

/// Limits the running and waiting requests of one kind.
#[derive(Clone)]
pub struct Gate(admission::Gate, Counter);

impl Gate {
    /// A gate whose metrics carry the label `kind`.
    pub fn new(kind: &'static str, bounds: Bounds, metrics: &Metrics) -> Self {
        let label = Kind { kind };
        let gauges = [&metrics.running, &metrics.waiting].map(|family| family.get_or_create_owned(&label));
        let gate = admission::Gate::new(kind, bounds, move |running, waiting| {
            gauges[0].set(running as i64);
            gauges[1].set(waiting as i64);
        });
        Self(gate, metrics.refused.get_or_create_owned(&label))
    }

    /// Waits for a slot. Dropping the future leaves the queue.
    pub async fn enter(&self, tenant: &Tenant) -> Result<Permit, Full> {
        self.0.enter(tenant).await.inspect_err(|_| _ = self.1.inc())
    }
}
