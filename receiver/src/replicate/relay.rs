//! Passes the series of other replica groups to one member of each, so that a member caches only the series it stores.
//!
//! The *entry* is the member that received the request. It sends the series of other groups with their labels to a
//! *middle* member, which replicates them and returns the verdicts of the quorum. If that member fails or is slow, the
//! entry replicates them itself. Both steps merge concurrent batches.

mod metadata;
mod routes;

use super::{
    Replicator,
    merger::{Merger, Sent},
    retryable_error,
};
use futures::future::{BoxFuture, Either, select, try_join, try_join_all};
use metadata::RecentMetadata;
use model::{
    env::within,
    memory::Consumer,
    push::{Origin, Push, PushError, RefusalNote, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use proto::push::batch_bytes;
use routes::{Division, Middle, Routes, Standing};
use std::{
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::RwLock;

/// The longest that a batch waits for others before it is replicated. Together with the merge delay before relaying,
/// the total is less than 50 ms.
const MERGE_DELAY: Duration = Duration::from_millis(25);

/// How long the entry waits for a middle member before it also replicates the batch itself.
const BYPASS_DELAY: Duration = Duration::from_millis(800);

type Outcome = Result<WriteOutcome, PushError>;

/// The sink for the requests that a member receives from senders. Without replica groups, it passes them straight to
/// the replicator.
pub struct Relay {
    replicator: Arc<Replicator>,
    /// The routes under the latest view that had a write.
    routes: RwLock<Option<Arc<Routes>>>,
    /// Merges the batches that this member replicates.
    merger: Arc<Merger>,
    metadata: OnceLock<RecentMetadata>,
    is_stopped: AtomicBool,
}

impl Relay {
    /// Creates a relay in front of `replicator`.
    pub fn new(replicator: Arc<Replicator>) -> Self {
        Self {
            merger: Merger::new(&replicator.shared, MERGE_DELAY),
            replicator,
            routes: RwLock::default(),
            metadata: OnceLock::new(),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Replicates a batch that another member has relayed. The outcome has no refs.
    pub async fn accept(&self, origin: Origin, batch: &WriteBatch, received: Timestamp) -> Outcome {
        self.check_running()?;
        let sent = self.merger.push(self.replicator.clone(), (origin, batch), received);
        let outcome = sent.await.into_outcome()?;
        self.check_running().map(|()| without_refs(outcome))
    }

    /// Stops acknowledging relayed batches, so that [`Replicator::is_idle`] covers every batch that was acknowledged.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
    }

    fn check_running(&self) -> Result<(), PushError> {
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(retryable_error("this member is shutting down".to_owned()));
        }
        Ok(())
    }

    /// Returns the routes for the replicator's view, if series are relayed under it.
    fn routes(&self) -> Option<(Arc<super::View>, Arc<Routes>)> {
        let view = self.replicator.view.read().clone()?;
        let known = self.routes.read().clone();
        let routes = match known {
            Some(routes) if routes.version == view.version => routes,
            before => {
                let routes = Arc::new(Routes::new(&self.replicator.shared, &view, before.as_deref()));
                *self.routes.write() = Some(Arc::clone(&routes));
                routes
            }
        };
        routes.is_relaying().then_some((view, routes))
    }

    async fn distribute(&self, division: Division<'_>, batch: &WriteBatch, received: Timestamp) -> Outcome {
        let Division { own, relayed, unknown } = division;
        if own.len() == batch.series.len() {
            return self.replicate(batch, received).await;
        }
        let shared = &self.replicator.shared;
        let charge = shared.env.memory().charge(Consumer::Writes);
        charge.grow(batch_bytes(batch));
        let part = |series: &[u32]| {
            let mut part = WriteBatch {
                tenant: batch.tenant.clone(),
                ..WriteBatch::default()
            };
            part.append(batch, series.iter().copied());
            part
        };
        let (mut own_part, mut parts) = (
            part(&own),
            Vec::from_iter(relayed.iter().map(|(_, series)| part(series))),
        );
        // Readers query all members for metadata, so it suffices to attach the metadata to one part.
        let recent = self.metadata.get_or_init(|| RecentMetadata::new(shared.env.memory()));
        let (metadata, keys) = recent.select_new(batch, shared.env.clock.monotonic());
        match parts.first_mut() {
            Some(first) if own.is_empty() => first.metadata = metadata,
            _ => own_part.metadata = metadata,
        }
        let of_whole = |outcome: Outcome, series: &[u32]| {
            let malformed = || retryable_error("a member returned results for samples that were not sent".to_owned());
            outcome?.of_whole(batch, series).ok_or_else(malformed)
        };
        let others = (relayed.iter().zip(&parts))
            .map(async |((middle, series), part)| of_whole(self.relay(middle, part, received).await, series));
        let here = async { of_whole(self.replicate(&own_part, received).await, &own) };
        let (others, mut outcome) = try_join(try_join_all(others), here).await?;
        outcome.unknown.extend(unknown);
        (outcome.exceptions).extend(others.into_iter().flat_map(|other| other.exceptions));
        if outcome.unknown.is_empty() {
            recent.remember(keys);
        }
        Ok(outcome)
    }

    /// Replicates series that a sender has sent to this member.
    async fn replicate(&self, batch: &WriteBatch, received: Timestamp) -> Outcome {
        if batch.series.is_empty() && batch.metadata.is_empty() {
            return Ok(WriteOutcome::default());
        }
        match (self
            .merger
            .push(self.replicator.clone(), (Origin::New, batch), received))
        .await
        {
            Sent::Merged(Err(_)) => self.replicator.push(batch, received).await,
            sent => sent.into_outcome(),
        }
    }

    /// Has `middle` replicate a batch, and bypasses it if it fails or is slow.
    async fn relay(&self, middle: &Middle<'_>, batch: &WriteBatch, received: Timestamp) -> Outcome {
        let shared = &self.replicator.shared;
        let (clock, metrics) = (&*shared.env.clock, &shared.metrics);
        metrics.relays.inc();
        let mut relayed = pin!(async {
            let sent = (middle.link.merger).push(Arc::clone(&middle.sink), (Origin::New, batch), received);
            let outcome = sent.await.into_outcome().ok().filter(|of| of.unknown.is_empty())?;
            *middle.link.delivered_at.lock() = clock.monotonic();
            if outcome.has_refused_series() {
                let note = middle.sink.explain_refusal(&batch.tenant);
                shared.notes.set(&batch.tenant, note);
            }
            Some(outcome)
        });
        let mut response = within(clock, BYPASS_DELAY, &mut relayed).await;
        while response.is_none() && middle.link.standing(clock.monotonic()) == Standing::Busy {
            let deadline = *middle.link.delivered_at.lock() + BYPASS_DELAY;
            match deadline.saturating_sub(clock.monotonic()) {
                Duration::ZERO => break,
                delay => response = within(clock, delay, &mut relayed).await,
            }
        }
        if let Some(Some(outcome)) = response {
            return Ok(outcome);
        }
        metrics.bypasses.inc();
        let direct = self.replicator.push(batch, received);
        let outcome = match response {
            Some(_) => direct.await?,
            None => match select(relayed, direct).await {
                Either::Left((Some(outcome), _)) => {
                    middle.link.set(Standing::Busy, clock.monotonic());
                    return Ok(outcome);
                }
                Either::Left((None, direct)) => direct.await?,
                Either::Right((Ok(outcome), _)) => outcome,
                Either::Right((Err(error), relayed)) => return relayed.await.ok_or(error),
            },
        };
        // The group has accepted the batch directly, so the middle member is at fault.
        middle.link.set(Standing::Avoided, clock.monotonic());
        Ok(without_refs(outcome))
    }
}

fn without_refs(outcome: WriteOutcome) -> WriteOutcome {
    let refs = Vec::new();
    WriteOutcome { refs, ..outcome }
}

impl Push for Relay {
    fn push<'a>(&'a self, batch: &'a WriteBatch, received: Timestamp) -> BoxFuture<'a, Outcome> {
        match self.routes() {
            Some((view, routes)) if !batch.series.is_empty() => Box::pin(async move {
                let division = routes.divide(&self.replicator.shared, &view, batch);
                self.distribute(division, batch, received).await
            }),
            _ => self.replicator.push(batch, received),
        }
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        self.replicator.explain_refusal(tenant)
    }

    fn is_relaying(&self) -> bool {
        self.routes().is_some()
    }
}
