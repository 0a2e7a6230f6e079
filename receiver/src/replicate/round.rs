//! Replicates one batch: splits it among the owners, substitutes failed or slow nodes, and waits for a quorum.
//!
//! Parts for remote owners are encoded and queued immediately; the local ingester commits its part after they have
//! left. The request's own task awaits all of them, since handing off to another task costs more than the work itself.
//! The round returns as soon as the [`Ballot`] is settled, and outstanding pushes continue in a background task.
//!
//! A node known to be down is skipped. If the owners of a series cannot reach a quorum, those that fail or are slow are
//! replaced, for this batch, by the next nodes of the tenant's shard. A substitute needs no later handoff, because readers
//! query the whole shard.

mod limits;

use super::{
    LOCAL_TIMEOUT, RETRY_AFTER,
    ballot::Ballot,
    catalog::{EntryRef, Side},
    identities::Identities,
    part::Part,
    retryable_error,
    shared::Shared,
    stand_ins::Availability,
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
    collections::{HashMap, HashSet},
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

/// The replication state of one batch.
pub(super) struct Round<'a> {
    shared: &'a Arc<Shared>,
    view: &'a View,
    placement: TenantPlacement<'a>,
    batch: &'a WriteBatch,
    received: Timestamp,
    ballot: Ballot,
    identities: Arc<Identities>,
    /// The ring hash of each series.
    hashes: Vec<u64>,
    availability: Availability,
    /// Per node, whether it accepts series that it does not own.
    takes_any: Vec<bool>,
    /// Per node, whether it failed or timed out during this round.
    excluded: Vec<bool>,
    /// Per node, its session epoch when the round began.
    session_epochs: Vec<u32>,
    /// The substitute nodes of each series.
    substitutes: HashMap<u32, SmallVec<[NodeIndex; 2]>>,
    /// The `(node, series)` pairs whose push failed.
    lost: HashSet<(NodeIndex, u32)>,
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
        placement: TenantPlacement<'a>,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> Self {
        let takes_any = view.replicas.iter().map(|replica| match replica {
            Replica::Local => true,
            Replica::Remote(peer) => peer.takes_any(),
        });
        let session_epochs = view.replicas.iter().map(|replica| match replica {
            Replica::Local => 0,
            Replica::Remote(peer) => peer.life(),
        });
        Self {
            availability: Availability::new(shared, view),
            takes_any: takes_any.collect(),
            session_epochs: session_epochs.collect(),
            excluded: vec![false; view.replicas.len()],
            ballot: Ballot::new(view.rule, batch.series.len()),
            identities: Arc::new(Identities::new(&shared.catalog, batch)),
            hashes: vec![0; batch.series.len()],
            substitutes: HashMap::new(),
            lost: HashSet::new(),
            repeated: HashSet::new(),
            in_flight: HashMap::new(),
            voted: SmallVec::new(),
            last_failure: None,
            is_hedged: false,
            refusals: limits::Refusals::default(),
            shared,
            view,
            placement,
            batch,
            received,
            responses: FuturesUnordered::new(),
        }
    }

    /// Sends the batch to its owners and waits for a quorum.
    pub(super) async fn run(mut self) -> Result<WriteOutcome, PushError> {
        let mut parts = self.plan();
        if self.availability.unusable() > 0 {
            self.count_skipped();
        }
        let undecidable = (0..self.batch.series.len() as u32).find(|series| !self.ballot.is_decidable(*series));
        if undecidable.is_some() {
            return Err(self.unavailable());
        }
        self.separate_moved(&mut parts);
        for part in parts {
            self.launch(part);
        }
        while !self.ballot.is_settled() && !self.in_flight.is_empty() {
            let hedge_delay = if self.is_hedged { None } else { self.hedge_delay() };
            let pause = self.shared.env.clock.sleep(hedge_delay.unwrap_or(LOCAL_TIMEOUT));
            let response = match select(self.responses.next(), pause).await {
                Either::Left((response, _)) => response,
                Either::Right(_) => None,
            };
            match response {
                Some(response) => self.record_response(response)?,
                None if hedge_delay.is_some() => self.hedge(),
                // The wait timed out. Remote pushes have their own deadlines, so the local disk must be hanging. The
                // local push continues in the background.
                None => {
                    self.last_failure = Some(timeout_message());
                    break;
                }
            }
        }
        let mut outcome = self.ballot.close().ok_or_else(|| self.unavailable())?;
        self.add_refused_samples(&mut outcome);
        Ok(self.with_references(outcome))
    }

    /// Splits the batch into one part per owner.
    fn plan(&mut self) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        let mut part_of_node = vec![usize::MAX; self.view.replicas.len()];
        let mut index = 0;
        let everyone = self.placement.everyone();
        let (mut copies_min, mut has_stand_in) = (usize::MAX, false);
        // Room for twice an even share. Room for the whole batch in each part would grow with the ring.
        let share = self.batch.series.len() * self.view.rule.copies() / self.view.replicas.len().max(1);
        let capacity = self.batch.series.len().min(2 * share);
        let Self {
            ballot,
            hashes,
            availability,
            takes_any,
            placement,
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
                has_stand_in |= !availability.is_all_prompt && *owners != *placement.owners(entry.hash);
                let contacted = |owner: NodeIndex| {
                    availability.is_usable(owner)
                        && (takes_any[owner as usize] || placement.owners(entry.hash).contains(&owner))
                };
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
                        parts.push(Part::new(*owner, capacity));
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
        if has_stand_in {
            let replaced = nodes().filter_map(|(index, node)| (!self.availability.is_prompt(index)).then_some(node));
            self.shared.missed.lock().note_owners(replaced);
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

    fn launch(&mut self, part: Part) {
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
        let (origin, received) = (part.origin, self.received);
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
                    let taken = shared.push_local(origin, &copy, received).await;
                    shared.batch_pool.keep(copy);
                    taken
                })
            }
            Replica::Remote(peer) => {
                let send = || (origin == Origin::New).then(|| peer.send(self.batch, part, received))?;
                let sent = catch_unwind(AssertUnwindSafe(send));
                sent.unwrap_or_else(|_| Some(Box::pin(ready(Err(panic_error())))))
                    .unwrap_or_else(|| {
                        let (peer, copy) = (Arc::clone(peer), part.copy(self.batch, WriteBatch::default()));
                        Box::pin(async move { peer.push_from(origin, &copy, received).await })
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
    fn record_response(&mut self, response: PartResponse) -> Result<(), PushError> {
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
                if self.view.is_zoned {
                    self.lost.extend(series.iter().map(|series| (node, *series)));
                }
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
            self.substitute(&stuck, false);
        }
        for index in stuck {
            if self.ballot.is_decidable(index) {
                continue;
            }
            match labels_of(self.batch, index) {
                // A substitute node is available but needs the series' labels, so make the caller resend the series
                // with them.
                None if self.has_candidate(index) => self.ballot.set_unknown(index),
                Some(_) if self.ballot.may_refuse(index) => self.ballot.set_refused(index),
                None | Some(_) => return Err(self.unavailable()),
            }
        }
        Ok(())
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
        let mut part = Part::new(node, unknown.len());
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

    /// Resends to substitute nodes every part that a remote node has not responded to yet.
    fn hedge(&mut self) {
        self.is_hedged = true;
        self.settle_refusals();
        let slow: Vec<(NodeIndex, Vec<Arc<Part>>)> = self.in_flight.clone().into_iter().collect();
        for (node, parts) in slow {
            if matches!(self.view.replicas[node as usize], Replica::Remote(_)) {
                self.excluded[node as usize] = true;
                for part in parts {
                    self.substitute(&part.series, true);
                }
            }
        }
    }

    /// Returns the nodes that could substitute for the excluded owners of series `index`.
    fn candidates(&self, index: u32) -> SmallVec<[NodeIndex; OWNERS_MAX]> {
        let hash = self.hashes[index as usize];
        let first = self.availability.targets(&self.placement, hash);
        let free = |node: NodeIndex| self.availability.is_usable(node) && !self.excluded[node as usize];
        let contacted = |node: &NodeIndex| {
            let substitutes = self.substitutes.get(&index);
            first.contains(node) || substitutes.is_some_and(|nodes| nodes.contains(node))
        };
        let now = self.placement.write_owners(hash, free);
        let may_take = |node: &NodeIndex| self.takes_any[*node as usize] || self.placement.owners(hash).contains(node);
        let fresh = now.iter().copied().filter(|node| free(*node) && !contacted(node));
        // Do not substitute within the zone of a slow node: it may still respond, and each zone may vote only once.
        let zone = |node: NodeIndex| &self.view.placement.nodes()[node as usize].zone;
        let has_vote = |node: NodeIndex| self.availability.is_usable(node) && !self.lost.contains(&(node, index));
        let is_zone_taken = |node: &NodeIndex| {
            let mut voters = first.iter().chain(self.substitutes.get(&index).into_iter().flatten());
            self.view.is_zoned && voters.any(|voter| has_vote(*voter) && zone(*voter) == zone(*node))
        };
        fresh.filter(may_take).filter(|node| !is_zone_taken(node)).collect()
    }

    fn has_candidate(&self, index: u32) -> bool {
        !self.candidates(index).is_empty()
    }

    /// Pushes the undecided ones among `series` to substitute nodes, where a reference or the labels are available.
    fn substitute(&mut self, series: &[u32], hedge: bool) {
        let open: Vec<u32> = series
            .iter()
            .copied()
            .filter(|series| !self.ballot.is_series_settled(*series))
            .collect();
        let mut parts: HashMap<NodeIndex, Part> = HashMap::new();
        let mut contacted = Vec::new();
        let numbers = open.iter().map(|series| self.identities.numbers[*series as usize]);
        let mut position = 0;
        self.shared.catalog.visit(&self.batch.tenant, numbers, |entry| {
            let index = open[position];
            position += 1;
            let Some(entry) = entry.or_else(|| self.identities.unregistered(index)) else {
                return;
            };
            let labels = labels_of(self.batch, index);
            for node in self.candidates(index) {
                let number = reference_for(self.view, &self.session_epochs, node, &entry);
                if number.is_some() || labels.is_some() {
                    let part = parts.entry(node).or_insert_with(|| Part::new(node, open.len()));
                    part.add(index, number.unwrap_or(BY_LABELS));
                    contacted.push((index, node));
                }
            }
        });
        for (index, node) in contacted {
            self.ballot.add_pending(index);
            self.substitutes.entry(index).or_default().push(node);
        }
        for part in parts.into_values() {
            let metrics = &self.shared.metrics;
            if hedge { &metrics.hedges } else { &metrics.substitutes }.inc();
            self.launch(part);
        }
    }

    /// Adds the catalog's references for the series that arrived with labels.
    fn with_references(&self, mut outcome: WriteOutcome) -> WriteOutcome {
        outcome.refs = self.identities.refs(&self.shared.catalog);
        outcome
    }

    fn unavailable(&self) -> PushError {
        self.shared.metrics.quorums_missed.inc();
        let rule = self.view.rule;
        let unreachable = self.availability.unusable();
        let nodes = self.view.replicas.len();
        let why = match &self.last_failure {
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
