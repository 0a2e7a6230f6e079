//! Replicates one batch: splits it among the owners, and waits for a quorum.
//!
//! Parts for remote owners are encoded and queued immediately; the local ingester commits its part after they have
//! left. The request's own task awaits all of them, since handing off to another task costs more than the work itself.
//! The round returns as soon as the [`Ballot`] is settled, and outstanding pushes continue in a background task.
//!
//! A node known to be down is skipped. If the owners of a series cannot reach a quorum, it is handed over to other
//! nodes of the tenant's shard. They need not return it later, because readers query the whole shard.

mod handover;
mod limits;
mod lookup;

use super::{
    LOCAL_TIMEOUT, RETRY_AFTER,
    ballot::Ballot,
    catalog::{EntryRef, Side},
    identities::Identities,
    part::Part,
    retryable_error,
    shared::Shared,
    stand_ins::{Attempt, Availability},
    timeout_message,
    view::{Pushed, Replica, View},
};
use crate::ring::{NodeIndex, OWNERS_MAX, TenantPlacement};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Either, poll_fn, ready, select},
    stream::FuturesUnordered,
};
use model::{
    label::Labels,
    memory::Consumer,
    push::{Origin, PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    time::Timestamp,
};
use proto::grpc::push_client::BY_LABELS;
use smallvec::SmallVec;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::Duration,
};

/// Maximum number of series per batch whose owners are examined to count unreachable ones for the `skipped` metric.
const SKIP_SAMPLE: usize = 64;

/// One node's response to a part.
struct PartResponse {
    part: Arc<Part>,
    /// The id of the responding process, if known.
    process: Option<u64>,
    result: Result<WriteOutcome, PushError>,
}

/// What a round waits for.
enum Event {
    Response(PartResponse),
    Handover(handover::Ended),
}

/// The error of a round: the last failure of a node, if there was one.
type NoQuorum = Option<String>;

/// The replication state of one batch.
pub(super) struct Round<'a> {
    shared: &'a Arc<Shared>,
    view: &'a View,
    placement: TenantPlacement<'a>,
    origin: Origin,
    batch: &'a WriteBatch,
    received: Timestamp,
    ballot: Ballot,
    identities: Arc<Identities>,
    /// The ring hash of each series.
    hashes: Vec<u64>,
    availability: Availability,
    /// Per node, whether it failed or timed out during this round.
    excluded: Vec<bool>,
    /// Per node, its session epoch when the round began.
    session_epochs: Vec<u32>,
    handovers: handover::Handovers<'a>,
    /// The `(node, series)` pairs that were resent with labels.
    repeated: HashSet<(NodeIndex, u32)>,
    /// The parts awaiting a response, by node.
    in_flight: HashMap<NodeIndex, Vec<Arc<Part>>>,
    /// The pending responses.
    responses: FuturesUnordered<BoxFuture<'static, PartResponse>>,
    /// The processes that have voted, each with its node. A process reachable as two nodes has one disk and gets one
    /// vote.
    voted: SmallVec<[(u64, NodeIndex); OWNERS_MAX]>,
    /// The last failure, for the error message.
    last_failure: Option<String>,
    /// Whether the wait for slow nodes has ended.
    is_hedged: bool,
    refusals: limits::Refusals,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        shared: &'a Arc<Shared>,
        view: &'a View,
        (placement, availability): (TenantPlacement<'a>, Availability),
        (origin, batch): (Origin, &'a WriteBatch),
        received: Timestamp,
    ) -> Self {
        let session_epochs = view.replicas.iter().map(|replica| match replica {
            Replica::Local => 0,
            Replica::Remote(peer) => peer.life(),
        });
        Self {
            availability,
            session_epochs: session_epochs.collect(),
            excluded: vec![false; view.replicas.len()],
            ballot: Ballot::new(view.rule, batch.series.len()),
            identities: Arc::new(Identities::new(&shared.catalog, batch)),
            hashes: vec![0; batch.series.len()],
            handovers: handover::Handovers::default(),
            repeated: HashSet::new(),
            in_flight: HashMap::new(),
            voted: SmallVec::new(),
            last_failure: None,
            is_hedged: false,
            refusals: limits::Refusals::default(),
            shared,
            view,
            placement,
            origin,
            batch,
            received,
            responses: FuturesUnordered::new(),
        }
    }

    /// Sends the batch to its owners and waits for a quorum.
    pub(super) async fn run(mut self) -> Result<WriteOutcome, PushError> {
        match self.decide().await {
            Ok(outcome) => Ok(self.with_references(outcome)),
            Err(failure) => Err(self.unavailable(failure)),
        }
    }

    async fn decide(&mut self) -> Result<WriteOutcome, NoQuorum> {
        let mut parts = self.plan();
        if self.availability.attempt == Attempt::First && self.availability.unusable() > 0 {
            self.count_skipped();
        }
        let undecidable = (0..self.batch.series.len() as u32).find(|series| !self.ballot.is_decidable(*series));
        if undecidable.is_some() {
            return Err(None);
        }
        self.separate_moved(&mut parts);
        for part in parts {
            self.launch(part);
        }
        while !self.ballot.is_settled() && (!self.in_flight.is_empty() || self.handovers.is_running()) {
            let hedge_delay = if self.is_hedged { None } else { self.hedge_delay() };
            let pause = self.shared.env.clock.sleep(hedge_delay.unwrap_or(LOCAL_TIMEOUT));
            let next = poll_fn(|context| match self.responses.poll_next_unpin(context) {
                Poll::Ready(Some(response)) => Poll::Ready(Event::Response(response)),
                Poll::Ready(None) | Poll::Pending => self.handovers.poll_next(context).map(Event::Handover),
            });
            let event = match select(next, pause).await {
                Either::Left((event, _)) => Some(event),
                Either::Right(_) => None,
            };
            match event {
                Some(Event::Response(response)) => self.record_response(response)?,
                Some(Event::Handover(ended)) => self.record_handover(ended)?,
                None if hedge_delay.is_some() => self.hedge(),
                // The wait timed out. Remote pushes have their own deadlines, so the local disk must be hanging. The
                // local push continues in the background.
                None => {
                    self.last_failure = Some(timeout_message());
                    break;
                }
            }
        }
        if self.refusals.exist() && self.origin != Origin::Moved && self.ballot.is_settled() {
            Box::pin(self.admit_stored()).await?;
        }
        let mut outcome = self.ballot.close().ok_or_else(|| self.last_failure.take())?;
        self.add_refused_samples(&mut outcome);
        outcome.exceptions.append(&mut self.handovers.exceptions);
        Ok(outcome)
    }

    /// Splits the batch into one part per owner.
    fn plan(&mut self) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        let mut part_of_node = vec![usize::MAX; self.view.replicas.len()];
        let mut index = 0;
        let everyone = self.placement.everyone();
        let (mut copies_min, mut stand_ins) = (usize::MAX, BTreeSet::<NodeIndex>::new());
        // Preallocate twice each replica's even share. Preallocating the whole batch for each replica would make memory
        // grow with the ring.
        let share = self.batch.series.len() * self.view.rule.copies() / self.view.replicas.len().max(1);
        let capacity = self.batch.series.len().min(2 * share);
        let Self {
            ballot,
            hashes,
            availability,
            placement,
            origin,
            batch,
            view,
            session_epochs,
            identities,
            ..
        } = self;
        self.shared
            .catalog
            .visit(&batch.tenant, identities.numbers.iter().copied(), |entry| {
                let series = index as u32;
                index += 1;
                let Some(entry) = entry.or_else(|| identities.unregistered(series)) else {
                    ballot.set_unknown(series);
                    return;
                };
                hashes[series as usize] = entry.hash;
                let owners = everyone.unwrap_or_else(|| availability.targets(placement, entry.hash));
                if !availability.is_all_prompt && *owners != *placement.owners(entry.hash) {
                    stand_ins.extend(owners.iter());
                }
                let contacted = |owner: NodeIndex| availability.contacts(placement, entry.hash, owner);
                let has_labels = labels_of(batch, series).is_some();
                let mut numbers = [BY_LABELS; OWNERS_MAX];
                for (owner, number) in owners.iter().zip(&mut numbers) {
                    *number = reference_for(view, session_epochs, *owner, &entry).unwrap_or(BY_LABELS);
                    if *number == BY_LABELS && !has_labels && contacted(*owner) {
                        ballot.set_unknown(series);
                        return;
                    }
                }
                let mut copies = 0;
                for (owner, number) in owners.iter().zip(numbers).filter(|(owner, _)| contacted(**owner)) {
                    copies += 1;
                    let position = &mut part_of_node[*owner as usize];
                    if *position == usize::MAX {
                        *position = parts.len();
                        parts.push(Part::new(*owner, *origin, capacity));
                    }
                    parts[*position].add(series, number);
                    ballot.add_pending(series);
                }
                copies_min = copies_min.min(copies);
            });
        let nodes = || (0..).zip(self.view.placement.nodes());
        if copies_min < self.view.rule.copies() {
            let down = nodes().filter_map(|(index, node)| (!self.availability.is_usable(index)).then_some(node));
            self.shared.missed.lock().note(&self.batch.tenant, down);
        }
        if !stand_ins.is_empty() {
            let replaced = nodes().filter_map(|(index, node)| (!self.availability.is_prompt(index)).then_some(node));
            let mut missed = self.shared.missed.lock();
            missed.note_owners(replaced);
            // The other group keeps the series in memory until its next cut. Report the write as missed, so that a
            // repair triggers that cut early.
            if everyone.is_none() && self.view.placement.partners(0).is_some() {
                missed.note(&self.batch.tenant, []);
                let stand_ins = nodes().filter(|(index, _)| stand_ins.contains(index));
                (missed.stand_ins).extend(stand_ins.map(|(_, node)| node.address.clone()));
            }
        }
        parts
    }

    /// Counts the owners that get no part because they are down.
    #[cold]
    fn count_skipped(&self) {
        let hashes = self.hashes.iter().filter(|hash| **hash != 0).take(SKIP_SAMPLE);
        let owners = hashes.flat_map(|hash| self.placement.owners(*hash).to_vec());
        let down: HashSet<NodeIndex> = owners.filter(|owner| !self.availability.is_usable(*owner)).collect();
        self.shared.metrics.skipped.inc_by(down.len() as u64);
    }

    fn launch(&mut self, mut part: Part) {
        let partners = self.view.placement.partners(part.node);
        part.token = partners.map_or(0, |partners| partners.token);
        let part = Arc::new(part);
        self.in_flight.entry(part.node).or_default().push(Arc::clone(&part));
        self.shared.metrics.pushes.inc();
        let remote = match &self.view.replicas[part.node as usize] {
            Replica::Local => None,
            Replica::Remote(peer) => Some(Arc::clone(peer)),
        };
        let (shared, identities) = (Arc::clone(self.shared), Arc::clone(&self.identities));
        let process = move |shared: &Shared| remote.as_ref().map_or(Some(shared.process), |peer| peer.process());
        // Read the replica's process id both before and after the push, since it is known only while a session is open,
        // and one may open or close during the push.
        let before = process(&shared);
        let (pushed, tenant) = (self.push(&part), self.batch.tenant.clone());
        let placement = Arc::clone(&self.view.placement);
        let side = match &self.view.replicas[part.node as usize] {
            Replica::Local => Side::Local,
            Replica::Remote(_) => Side::Remote,
        };
        self.responses.push(Box::pin(async move {
            // A panic in a replica counts as a failed push. Without a response, the batch would wait forever.
            let result = AssertUnwindSafe(pushed).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(panic_error()));
            let process = before.or_else(|| process(&shared));
            if result.is_err() {
                let node = &placement.nodes()[usize::from(part.node)];
                shared.missed.lock().note(&tenant, [node]);
            }
            // Update the metrics here, because the round ignores responses that arrive after it has reached a quorum.
            let metrics = &shared.metrics;
            if result.is_ok() {
                &metrics.successes
            } else {
                &metrics.failures
            }
            .inc();
            if let Ok(outcome) = &result {
                identities.remember(&shared.catalog, side, &part, outcome);
            }
            PartResponse { part, process, result }
        }));
    }

    /// Starts pushing a part. For a remote node it is encoded and sent immediately, without a copy if the peer supports
    /// that.
    fn push(&self, part: &Part) -> Pushed {
        let (token, origin, received) = (part.token, part.origin, self.received);
        match &self.view.replicas[part.node as usize] {
            Replica::Local => {
                let shared = Arc::clone(self.shared);
                let copy = part.copy(self.batch, shared.batch_pool.take());
                // Charge the copy separately, because it outlives its request if a quorum is reached without this node.
                let charge = shared.env.memory().charge(Consumer::Writes);
                charge.grow(proto::push::batch_bytes(&copy));
                Box::pin(async move {
                    let _charge = charge;
                    yield_now().await;
                    let taken = shared.push_local((token, origin), &copy, received).await;
                    shared.batch_pool.keep(copy);
                    taken
                })
            }
            Replica::Remote(peer) => {
                let send = || (origin == self.origin).then(|| peer.send(self.batch, part, received))?;
                let sent = catch_unwind(AssertUnwindSafe(send));
                sent.unwrap_or_else(|_| Some(Box::pin(ready(Err(panic_error())))))
                    .unwrap_or_else(|| {
                        let (peer, copy) = (Arc::clone(peer), part.copy(self.batch, WriteBatch::default()));
                        Box::pin(async move { peer.push_fenced(token, origin, &copy, received).await })
                    })
            }
        }
    }

    /// Returns how long to wait before hedging, or `None` if only the local disk is awaited for a vote.
    fn hedge_delay(&self) -> Option<Duration> {
        let waited_for = self
            .in_flight
            .keys()
            .filter_map(|node| match &self.view.replicas[*node as usize] {
                Replica::Local => self.refusals.exist().then_some(Duration::ZERO),
                Replica::Remote(peer) => Some(peer.patience()),
            });
        waited_for.min().map(|delay| delay.max(self.availability.patience))
    }

    /// Records a response. Fails if some series can no longer reach a quorum.
    fn record_response(&mut self, response: PartResponse) -> Result<(), NoQuorum> {
        let PartResponse { part, process, result } = response;
        let (node, series) = (part.node, &part.series[..]);
        if let Some(parts) = self.in_flight.get_mut(&node) {
            parts.retain(|waiting| !Arc::ptr_eq(waiting, &part));
            if parts.is_empty() {
                self.in_flight.remove(&node);
            }
        }
        let outcome = match result {
            Ok(_) if !self.has_vote(node, process) => None,
            Ok(outcome) => outcome.of_whole(self.batch, series),
            Err(PushError::Unavailable { reason, .. }) => {
                self.last_failure = Some(reason);
                None
            }
        };
        match outcome {
            Some(mut outcome) => {
                match outcome.has_refused_series() {
                    true => self.record_refusals(&part, &mut outcome),
                    false => self.ballot.add_verdicts(series, &outcome),
                }
                if outcome.unknown.is_empty() && self.ballot.clean_write_cannot_fail() && !self.refusals.exist() {
                    return Ok(());
                }
                self.resend_unknown(node, &outcome.unknown);
            }
            None => {
                self.excluded[node as usize] = true;
                series.iter().for_each(|series| self.ballot.add_failure(*series));
            }
        }
        self.settle_refusals();
        let stuck: Vec<u32> = series
            .iter()
            .copied()
            .filter(|index| !self.ballot.is_decidable(*index))
            .collect();
        if !stuck.is_empty() {
            self.hand_over(stuck.clone(), Attempt::Substitute);
        }
        self.give_up(&stuck)
    }

    /// Returns whether a node's response counts. It does not if the same process already voted as another node.
    fn has_vote(&mut self, node: NodeIndex, process: Option<u64>) -> bool {
        let Some(process) = process else { return true };
        let Some((_, other)) = self.voted.iter().copied().find(|(voted, _)| *voted == process) else {
            self.voted.push((process, node));
            return true;
        };
        if other == node {
            return true;
        }
        let nodes = self.view.placement.nodes();
        let [one, two] = [other, node].map(|node| nodes[node as usize].address.as_str());
        let reason = format!("{one} and {two} are the same process: each ring member needs its own address");
        if !self.shared.logged_duplicate_process.swap(true, Ordering::Relaxed) {
            tracing::error!("{reason}");
        }
        self.last_failure = Some(reason);
        false
    }

    /// Resends with labels the series whose references `node` does not know. If the batch lacks the labels, the caller
    /// must resend them. That includes series that already have a quorum, so that every owner gets its copy.
    fn resend_unknown(&mut self, node: NodeIndex, unknown: &[u32]) {
        let mut part = Part::new(node, self.origin, unknown.len());
        for index in unknown.iter().copied() {
            match labels_of(self.batch, index) {
                None => self.ballot.set_unknown(index),
                Some(_) => {
                    // Resend only once: a node that reports a labelled series as unknown will never accept it.
                    if self.repeated.insert((node, index)) {
                        part.add(index, BY_LABELS);
                        self.ballot.add_pending(index);
                    }
                }
            }
        }
        if !part.series.is_empty() {
            self.launch(part);
        }
    }

    /// Hands over the series that a remote node has not responded about yet.
    fn hedge(&mut self) {
        self.is_hedged = true;
        // Take the late parts first, so that the parts that `settle_refusals` resends do not count as late.
        let late = self.in_flight.clone();
        self.settle_refusals();
        if self.availability.attempt != Attempt::First {
            return;
        }
        let mut series = BTreeSet::new();
        for (node, parts) in &late {
            if matches!(self.view.replicas[*node as usize], Replica::Remote(_)) {
                self.excluded[*node as usize] = true;
                series.extend(parts.iter().flat_map(|part| part.series.iter().copied()));
            }
        }
        self.hand_over(series.into_iter().collect(), Attempt::Hedge);
    }

    /// Adds the catalog's references for the series that arrived with labels.
    fn with_references(&self, mut outcome: WriteOutcome) -> WriteOutcome {
        outcome.refs = self.identities.refs(&self.shared.catalog);
        outcome
    }

    fn unavailable(&self, last_failure: NoQuorum) -> PushError {
        self.shared.metrics.quorums_missed.inc();
        let rule = self.view.rule;
        let unreachable = self.availability.unusable();
        let nodes = self.view.replicas.len();
        let why = match last_failure {
            Some(reason) => format!("; {reason}"),
            None => String::new(),
        };
        let what = match nodes < usize::from(rule.accept_at()) {
            true => format!("the ring has only {nodes} so far; add nodes with --cluster.join"),
            false => format!("{unreachable} of {nodes} nodes are unreachable"),
        };
        PushError::Unavailable {
            reason: format!(
                "write quorum not reached (need {} of {}): {what}{why}",
                rule.accept_at(),
                rule.copies()
            ),
            retry_after: RETRY_AFTER,
        }
    }
}

impl Drop for Round<'_> {
    /// Moves outstanding pushes to a background task, whether the request completed or was cancelled.
    fn drop(&mut self) {
        let mut rest = mem::take(&mut self.responses);
        if !rest.is_empty() {
            let rest = async move { while rest.next().await.is_some() {} };
            self.shared.env.spawn.task("replica", Box::pin(rest));
        }
    }
}

/// Yields to other tasks once.
async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn panic_error() -> PushError {
    retryable_error("internal ingester error; see the log".to_owned())
}

fn labels_of(batch: &WriteBatch, index: u32) -> Option<&Labels> {
    match &batch.series[index as usize].id {
        SeriesId::New(labels) => Some(labels),
        SeriesId::Known(_) => None,
    }
}

#[inline]
fn reference_for(view: &View, session_epochs: &[u32], node: NodeIndex, entry: &EntryRef<'_>) -> Option<SeriesRef> {
    match view.replicas[node as usize] {
        Replica::Local => entry.local(),
        Replica::Remote(_) => entry.remote(session_epochs[node as usize]),
    }
}
