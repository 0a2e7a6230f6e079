//! The sinks through which writes reach this node's ingester.

use super::{
    UNCHECKED,
    groups::fence::GroupFence,
    tenants::{grouping::HistogramTenants, shards::Confinement, usage::Usage},
};
use futures::future::BoxFuture;
use ingest::Ingester;
use model::{
    env::Clock,
    push::{Origin, Push, PushError, RefusalNote, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use receiver::replicate::Relay;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// How long after a missed write this node may still count series that have ended: five minutes until they become
/// inactive, plus five for late senders.
const MISCOUNTED_FOR: Duration = Duration::from_secs(10 * 60);

/// Admits or rejects writes to the ingester. It is closed when this node drains, so that no write arrives after its
/// last block cut.
pub(super) struct Gate {
    pub(super) ingester: Arc<Ingester>,
    pub(super) shut: AtomicBool,
    /// Set while this process is not admitted to the ring. Writes are rejected meanwhile.
    pub(super) held: AtomicBool,
    /// Whether another node has pushed to this one.
    pub(super) has_remote_writes: AtomicBool,
    /// Keeps out the tenants of other shards; `None` outside a consensus ring.
    pub(super) confinement: Option<Confinement>,
    pub(super) groups: GroupFence,
    pub(super) histogram_tenants: HistogramTenants,
    /// The monotonic time at which this node last may have missed a stale marker, or gained series.
    missed_at: Mutex<Option<Duration>>,
}

impl Gate {
    pub(super) fn new(ingester: Arc<Ingester>, confinement: Option<Confinement>) -> Self {
        Self {
            ingester,
            shut: AtomicBool::new(false),
            held: AtomicBool::new(false),
            has_remote_writes: AtomicBool::new(false),
            confinement,
            groups: GroupFence::new(),
            histogram_tenants: HistogramTenants::default(),
            missed_at: Mutex::default(),
        }
    }

    pub(super) fn expect_miscount(&self, now: Duration) {
        *self.missed_at.lock() = Some(now);
    }

    pub(super) fn may_miscount(&self, now: Duration) -> bool {
        self.missed_at.lock().is_some_and(|at| now < at + MISCOUNTED_FOR)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.shut.load(Ordering::Acquire) && !self.held.load(Ordering::Acquire)
    }

    pub(super) fn refusal(&self) -> Option<&'static str> {
        if self.shut.load(Ordering::Acquire) {
            Some("this node is draining or no longer a member of the ring")
        } else if self.held.load(Ordering::Acquire) && self.ingester.is_ready() {
            Some(UNCHECKED)
        } else if self.ingester.is_disk_hanging() {
            Some("the write-ahead log is waiting for the disk; check whether the disk is hanging")
        } else {
            None
        }
    }
}

fn refused(reason: &str) -> Result<WriteOutcome, PushError> {
    Err(PushError::Unavailable {
        reason: reason.to_owned(),
        retry_after: Duration::from_secs(1),
    })
}

impl Push for Gate {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(Origin::New, batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_fenced(0, origin, batch, received)
    }

    fn push_fenced<'a>(
        &'a self,
        token: u64,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        if let Some(reason) = self.refusal() {
            return Box::pin(async move { refused(reason) });
        }
        // Any member may store metadata, whatever the tenant's shard, because readers query all members for metadata.
        let Some(confinement) = self.confinement.as_ref().filter(|_| !batch.series.is_empty()) else {
            return self.ingester.push_from(origin, batch, received);
        };
        self.histogram_tenants.note(batch);
        match confinement.admit(&batch.tenant) {
            Some(fence) => Box::pin(async move {
                let _fence = fence;
                let Some(_admitted) = self.groups.admit(token, &*confinement.clock).await else {
                    return refused("this member is changing its replica groups");
                };
                // The member may have begun to drain meanwhile.
                if let Some(reason) = self.refusal() {
                    return refused(reason);
                }
                self.ingester.push_from(origin, batch, received).await
            }),
            None => Box::pin(async move {
                match confinement.wait_for_entry(&batch.tenant).await {
                    true => self.push_fenced(token, origin, batch, received).await,
                    false => refused("this member is outside the tenant's shard"),
                }
            }),
        }
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        self.ingester.explain_refusal(tenant)
    }
}

/// The sink for writes from other nodes: counts their samples per tenant and forwards them through `Gate` to the
/// ingester.
pub(super) struct CountingSink {
    /// If set, writes go to this relay instead.
    pub(super) relay: Option<Arc<Relay>>,
    pub(super) gate: Arc<Gate>,
    pub(super) usage: Arc<Usage>,
    pub(super) clock: Arc<dyn Clock>,
}

impl Push for CountingSink {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(Origin::New, batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_fenced(0, origin, batch, received)
    }

    fn push_fenced<'a>(
        &'a self,
        token: u64,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        let samples = batch.floats.len() + batch.histograms.len();
        self.usage
            .replicated
            .count(&batch.tenant, samples, self.clock.monotonic());
        self.gate.has_remote_writes.store(true, Ordering::Relaxed);
        match &self.relay {
            Some(relay) if self.gate.is_open() => Box::pin(relay.accept(origin, batch, received)),
            Some(_) => Box::pin(async { refused("this node does not act as a member of the ring") }),
            None => self.gate.push_fenced(token, origin, batch, received),
        }
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        match &self.relay {
            Some(relay) => relay.explain_refusal(tenant),
            None => self.gate.explain_refusal(tenant),
        }
    }
}
