//! Admission control for `Series` calls: a tenant-fair queue with a limit on concurrent responses.

use model::{
    admission::{Bounds, Gate},
    tenant::Tenant,
};
use tonic::Status;

pub(super) use model::admission::Permit as Place;

/// Calls that may wait, per call that may run.
const WAITING_PER_PLACE: usize = 10;

#[derive(Clone)]
pub(super) struct Places(Gate);

impl Places {
    pub(super) fn new(count: usize) -> Self {
        let bounds = Bounds {
            running: count,
            // Streams of one tenant may stall for minutes.
            tenant_running: count - count / 8,
            waiting: count.max(1) * WAITING_PER_PLACE,
        };
        Self(Gate::new("Series", bounds, |_, _| {}))
    }

    /// Waits for a slot, at most until the caller's gRPC deadline cancels the call.
    pub(super) async fn enter(&self, tenant: &Tenant) -> Result<Place, Status> {
        let entered = self.0.enter(tenant).await;
        entered.map_err(|full| Status::resource_exhausted(format!("{full} (--store.concurrency)")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn some_are_answered_some_wait_and_others_are_told_why_not() {
        let (places, tenant) = (Places::new(2), Tenant::default());
        let first = places.enter(&tenant).await.unwrap();
        let _second = places.enter(&tenant).await.unwrap();
        let mut waiting: Vec<_> = (0..20).map(|_| Box::pin(places.enter(&tenant))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let refusal = places.enter(&tenant).await.err().unwrap();
        assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
        assert!(refusal.message().contains("--store.concurrency"), "{refusal}");
        drop(first);
        let turn = waiting.remove(0).await.unwrap();
        drop((turn, waiting));
        let again = places.enter(&tenant).await;
        assert!(again.is_ok(), "who goes away leaves the queue");
    }
}
