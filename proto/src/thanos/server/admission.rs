//! Admission control for `Series` calls: a tenant-fair queue with a limit on concurrent responses.

use crate::thanos::convert::status_of;
use model::{
    admission::{Bounds, Gate, RULE_SLOTS},
    error::ErrorKind,
    quota,
    select::SelectError,
    tenant::Tenant,
};
use tonic::Status;

pub(super) use model::admission::Permit;

/// Number of `Series` calls that may be queued for each call that may run concurrently.
const WAITING_PER_SLOT: usize = 10;

/// The read slots per rule, because a query reads its selectors concurrently.
const READS_PER_RULE: usize = 8;

#[derive(Clone)]
pub(super) struct SeriesGate {
    reads: Gate,
    /// Rules have slots of their own, so that an alert waits neither for dashboards nor for a few slow groups.
    rules: Gate,
}

impl SeriesGate {
    pub(super) fn new(count: usize) -> Self {
        let gate = |count: usize| {
            let bounds = Bounds {
                running: count,
                // Keep an eighth of the slots for other tenants, because one tenant's streams may stall for minutes.
                tenant_running: count - count / 8,
                waiting: count.max(1) * WAITING_PER_SLOT,
            };
            Gate::new("Series", bounds, |_, _| {})
        };
        Self {
            reads: gate(count),
            rules: gate(count.max(RULE_SLOTS * READS_PER_RULE)),
        }
    }

    /// Waits for a slot, at most until the caller's gRPC deadline cancels the call.
    pub(super) async fn enter(&self, tenant: &Tenant) -> Result<Permit, Status> {
        let gate = if quota::is_for_rule() { &self.rules } else { &self.reads };
        let entered = gate.enter(tenant).await;
        entered.map_err(|full| {
            status_of(&SelectError::Limit(
                ErrorKind::Overload.because(format!("{full} (--store.concurrency)")),
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn reads_of_rules_wait_neither_for_other_reads_nor_for_two_dozen_groups() {
        let (gate, tenant) = (SeriesGate::new(1), Tenant::default());
        let _dashboard = gate.enter(&tenant).await.unwrap();
        let budget = model::memory::Budget::new(16 << 20);
        let lease = quota::Quota::new(&budget, model::memory::Consumer::Reads, 0).lease(&tenant);
        lease.mark_for_rule();
        let rules = futures::future::try_join_all((0..25).map(|_| gate.enter(&tenant)));
        assert!(lease.scope(rules).now_or_never().is_some_and(|slots| slots.is_ok()));
        assert!(gate.enter(&tenant).now_or_never().is_none());
    }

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
