//! Replicates batches to the nodes that own their series, and responds once a quorum has them on disk.
//!
//! [`Replicator`] implements [`Push`], like the ingester behind it, so callers cannot tell them apart. In a single-node
//! ring it forwards batches unchanged. Otherwise it splits them by owner (`round`), counts the votes (`ballot`, by the
//! rule in [`quorum`]) and caches each node's series references (`catalog`). A [`Relay`] in front of it forwards the
//! series of each other replica group to a member of that group.

mod ballot;
mod catalog;
mod identities;
mod missed;
mod part;
pub mod quorum;
mod reachability;
mod merger;
mod relay;
mod stand_ins;
mod round;
mod share;
mod shared;
mod view;
pub mod transport;

pub use catalog::series_max;
pub use missed::MissedWrites;
pub use part::Part;
pub use reachability::Link;
pub use relay::Relay;
pub use view::{Connect, Peer, Pushed};

use crate::{
    metrics::ReplicationMetrics,
    ring::{NodeIndex, Placement},
};
use catalog::Catalog;
use futures::future::{BoxFuture, Either, select};
use model::{
    env::Env,
    push::{Origin, Push, PushError, RefusalNote, RefusalNotes, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::registry::Registry;
use proto::grpc::batch_pool::BatchPool;
use round::Round;
use shared::Shared;
use stand_ins::Availability;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::RwLock;
use view::View;

/// The retry delay returned to a sender when the write cannot be accepted.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How long a request waits for the local disk. Shorter than senders' usual timeout of 30 s or more, so that they learn
/// the cause.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(25);

/// A [`Push`] that replicates writes across the ring.
pub struct Replicator {
    shared: Arc<Shared>,
    connect: Arc<dyn Connect>,
    /// The current view of the ring. `None` until the ring is known.
    view: RwLock<Option<Arc<View>>>,
}

impl Replicator {
    /// Creates a replicator that stores this node's samples through `local` and reaches other nodes through `connect`.
    /// It caches the references of up to `series_max` series per generation, for two generations.
    pub fn new(
        env: Env,
        local: Arc<dyn Push>,
        connect: Arc<dyn Connect>,
        series_max: usize,
        registry: &mut Registry,
    ) -> Arc<Self> {
        // 0 is reserved for peers that do not report a process id.
        let process = env.rng.next_u64().max(1);
        let shared = Shared {
            catalog: Catalog::new(&*env.rng, series_max, env.memory()),
            notes: RefusalNotes::default(),
            env,
            local,
            metrics: ReplicationMetrics::new(registry),
            batch_pool: BatchPool::default(),
            local_samples: AtomicUsize::new(0),
            process,
            missed: Default::default(),
            logged_duplicate_process: AtomicBool::new(false),
        };
        Arc::new(Self {
            shared: Arc::new(shared),
            connect,
            view: RwLock::new(None),
        })
    }

    /// Switches to `placement`. `own` is this node's index in it, if it owns series.
    pub fn follow(&self, placement: Arc<Placement>, own: Option<NodeIndex>) {
        let before = self.view.read().clone();
        self.connect.follow(&placement);
        self.shared.catalog.set_copies(placement.replication_factor());
        self.shared.catalog.set_grouping(&placement.grouping());
        let now = self.shared.env.clock.monotonic();
        let view = View::new(placement, own, before.as_deref(), &*self.connect, now);
        *self.view.write() = Some(Arc::new(view));
    }

    /// Returns the current placement.
    pub fn placement(&self) -> Option<Arc<Placement>> {
        self.view.read().as_ref().map(|view| Arc::clone(&view.placement))
    }

    /// Returns the current placement and this node's index in it, if it owns series.
    pub fn own_placement(&self) -> Option<(Arc<Placement>, NodeIndex)> {
        let view = self.view.read().clone()?;
        Some((Arc::clone(&view.placement), view.own()?))
    }

    /// Returns this process's random id, which lets peers detect that two addresses lead to the same process.
    pub fn process(&self) -> u64 {
        self.shared.process
    }

    /// Returns the address of every other node that owns series, and whether it is reachable.
    pub fn peers(&self) -> Vec<(String, bool)> {
        let Some(view) = self.view.read().clone() else {
            return Vec::new();
        };
        let nodes = view.placement.nodes().iter().zip(&view.replicas);
        let remote = nodes.filter_map(|(node, replica)| match replica {
            view::Replica::Local => None,
            view::Replica::Remote(peer) => Some((node.address.clone(), peer.is_up())),
        });
        remote.collect()
    }

    /// Describes the writes since the last call that may have reached fewer nodes than the replication factor.
    pub fn take_missed_writes(&self) -> MissedWrites {
        std::mem::take(&mut self.shared.missed.lock())
    }

    /// Returns whether this node has an open push session with the process that has this id.
    pub fn reaches(&self, process: u64) -> bool {
        let view = self.view.read();
        let mut replicas = view.iter().flat_map(|view| &view.replicas);
        replicas.any(
            |replica| matches!(replica, view::Replica::Remote(peer) if peer.is_up() && peer.process() == Some(process)),
        )
    }

    /// Returns whether every copy that this node has sent was stored or counted as missed.
    pub fn is_idle(&self) -> bool {
        let metrics = &self.shared.metrics;
        metrics.successes.get() + metrics.failures.get() == metrics.pushes.get()
    }

    /// The fraction of a tenant's series that this node owns. It is 0 if the node is outside the tenant's shard or the
    /// ring.
    pub fn share_of(&self, tenant: &Tenant) -> f64 {
        let view = self.view.read().clone();
        view.map_or(0.0, |view| share::of(&view, tenant))
    }

    /// Returns a number that changes with the placement, or `None` while this node owns every series or knows no ring.
    pub fn partition_version(&self) -> Option<u64> {
        let view = self.view.read();
        let view = view.as_ref()?;
        let owns_all = match &*view.placement {
            Placement::Document(_) => view.replicas.len() <= view.placement.replication_factor(),
            Placement::File(_) => view.replicas.len() == 1,
        };
        (view.own().is_none() || !owns_all).then_some(view.version)
    }

    /// Returns how many of the nodes that own series are unreachable.
    pub fn unreachable_count(&self) -> usize {
        let view = self.view.read();
        let replicas = view.iter().flat_map(|view| &view.replicas);
        let away = replicas.filter(|replica| matches!(replica, view::Replica::Remote(peer) if !peer.is_up()));
        away.count()
    }

    async fn replicate(
        &self,
        view: &View,
        origin: Origin,
        batch: &WriteBatch,
        received: Timestamp,
    ) -> Result<WriteOutcome, PushError> {
        if batch.series.is_empty() {
            // A metadata-only batch is sent to just one node, and errors are ignored.
            let taken = match view.stand_in() {
                Some(peer) => peer.push(batch, received).await,
                None => self.push_local(batch, received).await,
            };
            return Ok(taken.unwrap_or_default());
        }
        let placement = view
            .placement
            .tenant(&batch.tenant)
            .map_err(|error| retryable_error(error.to_string()))?;
        self.shared.catalog.expire(self.shared.env.clock.now());
        let availability = Availability::new(&self.shared, view);
        let result = Round::new(&self.shared, view, (placement, availability), (origin, batch), received)
            .run()
            .await;
        self.shared.metrics.series.set(self.shared.catalog.len() as i64);
        result
    }

    async fn push_local(&self, batch: &WriteBatch, received: Timestamp) -> Result<WriteOutcome, PushError> {
        let deadline = self.shared.env.clock.sleep(LOCAL_TIMEOUT);
        match select(self.shared.local.push(batch, received), deadline).await {
            Either::Left((taken, _)) => taken,
            Either::Right(_) => Err(retryable_error(timeout_message())),
        }
    }
}

fn timeout_message() -> String {
    format!(
        "the write timed out after {} s; check whether a disk is hanging",
        LOCAL_TIMEOUT.as_secs()
    )
}

fn retryable_error(reason: String) -> PushError {
    PushError::Unavailable {
        reason,
        retry_after: RETRY_AFTER,
    }
}

impl Push for Replicator {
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
        // Only the replicator decides which series are admitted or have moved.
        let origin = if origin == Origin::Merged { origin } else { Origin::New };
        let view = self.view.read().clone();
        match view {
            Some(view) if view.alone => Box::pin(self.push_local(batch, received)),
            Some(view) => Box::pin(async move { self.replicate(&view, origin, batch, received).await }),
            None => Box::pin(async { Err(retryable_error("this node has not joined a ring yet".to_owned())) }),
        }
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        let is_alone = self.view.read().as_ref().is_some_and(|view| view.alone);
        match is_alone {
            true => self.shared.local.explain_refusal(tenant),
            false => self.shared.notes.get(tenant),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
