//! Admission control for `Series` calls: a tenant-fair queue with a limit on concurrent responses.

use crate::thanos::convert::status_of;
use model::{
    admission::{Bounds, Gate},
    select::SelectError,
    tenant::Tenant,
};
use tonic::Status;

pub(super) use model::admission::Permit;

/// Number of `Series` calls that may be queued for each call that may run concurrently.
const WAITING_PER_SLOT: usize = 10;

#[derive(Clone)]
pub(super) struct SeriesGate(Gate);

impl SeriesGate {
    pub(super) fn new(count: usize) -> Self {
        let bounds = Bounds {
            running: count,
            // Keep an eighth of the slots for other tenants, because one tenant's streams may stall for minutes.
            tenant_running: count - count / 8,
            waiting: count.max(1) * WAITING_PER_SLOT,
        };
        Self(Gate::new("Series", bounds, |_, _| {}))
    }

    /// Waits for a slot, at most until the caller's gRPC deadline cancels the call.
    pub(super) async fn enter(&self, tenant: &Tenant) -> Result<Permit, Status> {
        let entered = self.0.enter(tenant).await;
        entered.map_err(|full| status_of(&SelectError::Limit(format!("{full} (--store.concurrency)"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn calls_over_the_limit_queue_until_the_queue_is_full() {
        let (gate, tenant) = (SeriesGate::new(2), Tenant::default());
        let first = gate.enter(&tenant).await.unwrap();
        let _second = gate.enter(&tenant).await.unwrap();
        let mut waiting: Vec<_> = (0..20).map(|_| Box::pin(gate.enter(&tenant))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let refusal = gate.enter(&tenant).await.err().unwrap();
        assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
        assert!(refusal.message().contains("--store.concurrency"), "{refusal}");
        drop(first);
        let admitted = waiting.remove(0).await.unwrap();
        drop((admitted, waiting));
        let again = gate.enter(&tenant).await;
        assert!(again.is_ok(), "a cancelled call leaves the queue");
    }
}
