//! One batch on its way to its owners: who gets what, who stands in for whom, and when enough have answered.
//!
//! The parts for far owners are written into messages and queued at once; the near owner commits its own after they have left. All of
//! them are waited for in the task of the request, since each hand-over to another task costs more than what there is to do. The answer
//! is given as soon as the [`Ballot`] is settled; what is still under way then goes on in a task of its own.
//!
//! A node that is known to be away is never asked; one that fails, or is slow, is replaced for this batch by the next node on the way
//! round the ring. A substitute needs no other treatment later: any node takes any series, and readers ask all nodes.

use super::{
    ANSWER_WITHIN, RETRY_AFTER,
    ballot::Ballot,
    catalog::{Known, Side},
    identities::Identities,
    no_answer, not_now,
    part::Part,
    shared::Shared,
    view::{Pushed, Taker, View},
};
use crate::ring::{NodeIndex, OWNERS_MAX, Owners, TenantPlacement};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Either, poll_fn, ready, select},
    stream::FuturesUnordered,
};
use model::{
    label::Labels,
    memory::Consumer,
    push::{PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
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

/// So many series of a batch are checked for owners that are down, for a metric.
const SKIP_SAMPLE: usize = 64;

/// What became of a part.
struct Answer {
    part: Arc<Part>,
    /// The process that took it, when that is known.
    process: Option<u64>,
    result: Result<WriteOutcome, PushError>,
}

/// A batch, its owners and their votes.
pub(super) struct Round<'a> {
    shared: &'a Arc<Shared>,
    view: &'a View,
    placement: TenantPlacement<'a>,
    batch: &'a WriteBatch,
    received: Timestamp,
    ballot: Ballot,
    ours: Arc<Identities>,
    /// The place of each series on the ring.
    hashes: Vec<u64>,
    /// Nodes that could be asked when the round began.
    usable: Vec<bool>,
    /// Those of them that keep others waiting.
    late: Vec<bool>,
    /// Those that take series which are not placed on them.
    takes_any: Vec<bool>,
    /// Nodes that failed or were slow since.
    excluded: Vec<bool>,
    /// Lives of the nodes' sessions when the round began.
    lives: Vec<u32>,
    /// Nodes that stand in for others, by series.
    substitutes: HashMap<u32, SmallVec<[NodeIndex; 2]>>,
    /// Series that a node has failed to take.
    lost: HashSet<(NodeIndex, u32)>,
    /// Series that were sent again with labels.
    repeated: HashSet<(NodeIndex, u32)>,
    /// Parts that are not answered yet, by node.
    in_flight: HashMap<NodeIndex, Vec<Arc<Part>>>,
    /// Their answers to come.
    answers: FuturesUnordered<BoxFuture<'static, Answer>>,
    /// Processes that have voted, and as which node. One that is reached as two nodes has one disk and one vote.
    voted: SmallVec<[(u64, NodeIndex); OWNERS_MAX]>,
    /// What stood in the way, for the answer.
    hindrance: Option<String>,
    /// Whether a node has explained why it refused series.
    is_explained: bool,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        shared: &'a Arc<Shared>,
        view: &'a View,
        placement: TenantPlacement<'a>,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> Self {
        let near_is_free = shared.near_is_free();
        let usable = view.takers.iter().map(|taker| match taker {
            Taker::Near => near_is_free,
            Taker::Far(peer) => peer.is_up(),
        });
        let late = view.takers.iter().map(|taker| match taker {
            Taker::Near => false,
            Taker::Far(peer) => peer.is_late(),
        });
        let takes_any = view.takers.iter().map(|taker| match taker {
            Taker::Near => true,
            Taker::Far(peer) => peer.takes_any(),
        });
        let lives = view.takers.iter().map(|taker| match taker {
            Taker::Near => 0,
            Taker::Far(peer) => peer.life(),
        });
        Self {
            usable: usable.collect(),
            late: late.collect(),
            takes_any: takes_any.collect(),
            lives: lives.collect(),
            excluded: vec![false; view.takers.len()],
            ballot: Ballot::new(view.rule, batch.series.len()),
            ours: Arc::new(Identities::new(&shared.catalog, batch)),
            hashes: vec![0; batch.series.len()],
            substitutes: HashMap::new(),
            lost: HashSet::new(),
            repeated: HashSet::new(),
            in_flight: HashMap::new(),
            voted: SmallVec::new(),
            hindrance: None,
            is_explained: false,
            shared,
            view,
            placement,
            batch,
            received,
            answers: FuturesUnordered::new(),
        }
    }

    /// Takes the batch to its owners and waits for enough of them.
    pub(super) async fn run(mut self) -> Result<WriteOutcome, PushError> {
        let parts = self.plan();
        if self.usable.contains(&false) {
            self.count_skipped();
        }
        let hopeless = (0..self.batch.series.len() as u32).find(|series| !self.ballot.has_hope(*series));
        if hopeless.is_some() {
            return Err(self.unavailable());
        }
        for part in parts {
            self.launch(part);
        }
        let mut hedged = false;
        while !self.ballot.is_settled() && !self.in_flight.is_empty() {
            let patience = if hedged { None } else { self.patience() };
            let pause = self.shared.env.clock.sleep(patience.unwrap_or(ANSWER_WITHIN));
            let answer = match select(self.answers.next(), pause).await {
                Either::Left((answer, _)) => answer,
                Either::Right(_) => None,
            };
            match answer {
                Some(answer) => self.take(answer)?,
                None if patience.is_some() => {
                    hedged = true;
                    self.hedge();
                }
                // Far takers have deadlines of their own: it is the disk of this node that hangs. Its batch goes on by itself.
                None => {
                    self.hindrance = Some(no_answer());
                    break;
                }
            }
        }
        match self.ballot.close() {
            Some(outcome) => Ok(self.with_numbers(outcome)),
            None => Err(self.unavailable()),
        }
    }

    /// Divides the batch among the owners of its series.
    fn plan(&mut self) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        let mut place_of_node = vec![usize::MAX; self.view.takers.len()];
        let mut index = 0;
        let everyone = self.placement.everyone();
        let mut copies_min = usize::MAX;
        let Self {
            ballot,
            hashes,
            usable,
            late,
            takes_any,
            placement,
            batch,
            view,
            lives,
            ours,
            ..
        } = self;
        self.shared
            .catalog
            .look(&batch.tenant, ours.numbers.iter().copied(), |entry| {
                let series = index as u32;
                index += 1;
                let Some(entry) = entry.or_else(|| ours.unregistered(series)) else {
                    ballot.set_unknown(series);
                    return;
                };
                hashes[series as usize] = entry.hash;
                let owners = everyone.unwrap_or_else(|| owners_now(placement, entry.hash, usable, late));
                let asked = |owner: NodeIndex| {
                    usable[owner as usize]
                        && (takes_any[owner as usize] || placement.owners(entry.hash).contains(&owner))
                };
                let has_labels = labels_of(batch, series).is_some();
                let mut numbers = [BY_LABELS; OWNERS_MAX];
                for (owner, number) in owners.iter().zip(&mut numbers) {
                    *number = number_for(view, lives, *owner, &entry).unwrap_or(BY_LABELS);
                    if *number == BY_LABELS && !has_labels && asked(*owner) {
                        ballot.set_unknown(series);
                        return;
                    }
                }
                let mut copies = 0;
                for (owner, number) in owners.iter().zip(numbers).filter(|(owner, _)| asked(**owner)) {
                    copies += 1;
                    let place = &mut place_of_node[*owner as usize];
                    if *place == usize::MAX {
                        *place = parts.len();
                        parts.push(Part::new(*owner, batch.series.len()));
                    }
                    parts[*place].add(series, number);
                    ballot.ask(series);
                }
                copies_min = copies_min.min(copies);
            });
        if copies_min < self.view.rule.copies() {
            self.shared.has_missed.store(true, Ordering::Relaxed);
        }
        parts
    }

    /// Counts the owners that get no part because they are down.
    #[cold]
    fn count_skipped(&self) {
        let hashes = self.hashes.iter().filter(|hash| **hash != 0).take(SKIP_SAMPLE);
        let owners = hashes.flat_map(|hash| self.placement.owners(*hash).to_vec());
        let down: HashSet<NodeIndex> = owners.filter(|owner| !self.usable[*owner as usize]).collect();
        self.shared.metrics.skipped.inc_by(down.len() as u64);
    }

    fn launch(&mut self, part: Part) {
        let part = Arc::new(part);
        self.in_flight.entry(part.node).or_default().push(Arc::clone(&part));
        self.shared.metrics.pushes.inc();
        let far = match &self.view.takers[part.node as usize] {
            Taker::Near => None,
            Taker::Far(peer) => Some(Arc::clone(peer)),
        };
        let (shared, ours) = (Arc::clone(self.shared), Arc::clone(&self.ours));
        let process = move |shared: &Shared| far.as_ref().map_or(Some(shared.process), |peer| peer.process());
        // Asked twice, since a session may come about before the push or end behind it.
        let before = process(&shared);
        let pushed = self.push(&part);
        let side = match &self.view.takers[part.node as usize] {
            Taker::Near => Side::Near,
            Taker::Far(_) => Side::Far,
        };
        self.answers.push(Box::pin(async move {
            // A fault in a taker costs its vote. Without an answer the batch would wait for ever.
            let result = AssertUnwindSafe(pushed).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(fault()));
            let process = before.or_else(|| process(&shared));
            // Counted here, because the round does not look at responses that come after its quorum.
            let metrics = &shared.metrics;
            if result.is_ok() {
                &metrics.successes
            } else {
                &metrics.failures
            }
            .inc();
            if let Ok(outcome) = &result {
                ours.remember(&shared.catalog, side, &part, outcome);
            }
            if !result.as_ref().is_ok_and(|outcome| outcome.unknown.is_empty()) {
                shared.has_missed.store(true, Ordering::Relaxed);
            }
            Answer { part, process, result }
        }));
    }

    /// Pushes a part: to a far node at once, as a message of which no copy is kept.
    fn push(&self, part: &Part) -> Pushed {
        let received = self.received;
        match &self.view.takers[part.node as usize] {
            Taker::Near => {
                let shared = Arc::clone(self.shared);
                let copy = part.copy(self.batch, shared.spares.take());
                // The copy outlives its request if a quorum is reached without this node.
                let charge = shared.env.memory().charge(Consumer::Writes);
                charge.grow(proto::push::batch_bytes(&copy));
                Box::pin(async move {
                    let _charge = charge;
                    give_way().await;
                    let taken = shared.push_near(&copy, received).await;
                    shared.spares.keep(copy);
                    taken
                })
            }
            Taker::Far(peer) => {
                let sent = catch_unwind(AssertUnwindSafe(|| peer.send(self.batch, part, received)));
                sent.unwrap_or_else(|_| Some(Box::pin(ready(Err(fault())))))
                    .unwrap_or_else(|| {
                        let (peer, copy) = (Arc::clone(peer), part.copy(self.batch, WriteBatch::default()));
                        Box::pin(async move { peer.push(&copy, received).await })
                    })
            }
        }
    }

    /// How long to wait before somebody else is asked, too.
    fn patience(&self) -> Option<Duration> {
        let waited_for = self
            .in_flight
            .keys()
            .filter_map(|node| match &self.view.takers[*node as usize] {
                Taker::Near => None,
                Taker::Far(peer) => Some(peer.patience()),
            });
        waited_for.min()
    }

    /// Counts an answer. It is an error when a series cannot be decided any more.
    fn take(&mut self, answer: Answer) -> Result<(), PushError> {
        let Answer { part, process, result } = answer;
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
                self.hindrance = Some(reason);
                None
            }
        };
        match outcome {
            Some(outcome) => {
                if outcome.has_refused_series() {
                    self.note_refusal(node);
                }
                self.ballot.judge(series, &outcome);
                if outcome.unknown.is_empty() && self.ballot.only_gains() {
                    return Ok(());
                }
                self.repeat_unknown(node, &outcome.unknown);
            }
            None => {
                self.excluded[node as usize] = true;
                if self.view.is_zoned {
                    self.lost.extend(series.iter().map(|series| (node, *series)));
                }
                self.substitute(series, false);
                series.iter().for_each(|series| self.ballot.lose(*series));
            }
        }
        for index in series.iter().copied() {
            if self.ballot.has_hope(index) {
                continue;
            }
            match labels_of(self.batch, index) {
                // With labels another node could be asked.
                None if self.has_candidate(index) => self.ballot.set_unknown(index),
                None | Some(_) => return Err(self.unavailable()),
            }
        }
        Ok(())
    }

    #[cold]
    fn note_refusal(&mut self, node: NodeIndex) {
        let tenant = &self.batch.tenant;
        let note = match &self.view.takers[node as usize] {
            Taker::Near => self.shared.near.explain_refusal(tenant),
            Taker::Far(peer) => peer.explain_refusal(tenant),
        };
        // A member of an older version gives none, which must not replace that of another member.
        if note.is_some() || !self.is_explained {
            self.is_explained = note.is_some();
            self.shared.notes.set(tenant, note.as_deref());
        }
    }

    /// Whether the answer of a node counts: not when its process has voted as another node.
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
        if !self.shared.told_twice.swap(true, Ordering::Relaxed) {
            tracing::error!("{reason}");
        }
        self.hindrance = Some(reason);
        false
    }

    /// Sends series again to a node that does not know them by number: with labels if they are at hand; if not, the caller must bring them.
    fn repeat_unknown(&mut self, node: NodeIndex, unknown: &[u32]) {
        let mut part = Part::new(node, unknown.len());
        for index in unknown.iter().copied() {
            match labels_of(self.batch, index) {
                _ if self.ballot.is_series_settled(index) => {}
                None => self.ballot.set_unknown(index),
                Some(_) => {
                    // Who does not know a series that came with its labels will not take it.
                    if self.repeated.insert((node, index)) {
                        part.add(index, BY_LABELS);
                        self.ballot.ask(index);
                    }
                }
            }
        }
        if !part.series.is_empty() {
            self.launch(part);
        }
    }

    /// Asks others about what the slow ones have not answered.
    fn hedge(&mut self) {
        let slow: Vec<(NodeIndex, Vec<Arc<Part>>)> = self.in_flight.clone().into_iter().collect();
        for (node, parts) in slow {
            if matches!(self.view.takers[node as usize], Taker::Far(_)) {
                self.excluded[node as usize] = true;
                for part in parts {
                    self.substitute(&part.series, true);
                }
            }
        }
    }

    /// Nodes that could take a series in the place of those excluded.
    fn candidates(&self, index: u32) -> SmallVec<[NodeIndex; OWNERS_MAX]> {
        let hash = self.hashes[index as usize];
        let first = owners_now(&self.placement, hash, &self.usable, &self.late);
        let free = |node: NodeIndex| self.usable[node as usize] && !self.excluded[node as usize];
        let asked = |node: &NodeIndex| {
            let substitutes = self.substitutes.get(&index);
            first.contains(node) || substitutes.is_some_and(|nodes| nodes.contains(node))
        };
        let now = self.placement.write_owners(hash, free);
        let may_take = |node: &NodeIndex| self.takes_any[*node as usize] || self.placement.owners(hash).contains(node);
        let fresh = now.iter().copied().filter(|node| free(*node) && !asked(node));
        // A slow node may still vote, and a zone has one vote.
        let zone = |node: NodeIndex| &self.view.placement.nodes()[node as usize].zone;
        let has_vote = |node: NodeIndex| self.usable[node as usize] && !self.lost.contains(&(node, index));
        let is_zone_taken = |node: &NodeIndex| {
            let mut voters = first.iter().chain(self.substitutes.get(&index).into_iter().flatten());
            self.view.is_zoned && voters.any(|voter| has_vote(*voter) && zone(*voter) == zone(*node))
        };
        fresh.filter(may_take).filter(|node| !is_zone_taken(node)).collect()
    }

    fn has_candidate(&self, index: u32) -> bool {
        !self.candidates(index).is_empty()
    }

    /// Pushes the open ones of these series to nodes that stand in for those excluded, as far as numbers or labels are at hand.
    fn substitute(&mut self, series: &[u32], hedge: bool) {
        let open: Vec<u32> = series
            .iter()
            .copied()
            .filter(|series| !self.ballot.is_series_settled(*series))
            .collect();
        let mut parts: HashMap<NodeIndex, Part> = HashMap::new();
        let mut asked = Vec::new();
        let numbers = open.iter().map(|series| self.ours.numbers[*series as usize]);
        let mut place = 0;
        self.shared.catalog.look(&self.batch.tenant, numbers, |entry| {
            let index = open[place];
            place += 1;
            let Some(entry) = entry.or_else(|| self.ours.unregistered(index)) else {
                return;
            };
            let labels = labels_of(self.batch, index);
            for node in self.candidates(index) {
                let number = number_for(self.view, &self.lives, node, &entry);
                if number.is_some() || labels.is_some() {
                    let part = parts.entry(node).or_insert_with(|| Part::new(node, open.len()));
                    part.add(index, number.unwrap_or(BY_LABELS));
                    asked.push((index, node));
                }
            }
        });
        for (index, node) in asked {
            self.ballot.ask(index);
            self.substitutes.entry(index).or_default().push(node);
        }
        for part in parts.into_values() {
            let metrics = &self.shared.metrics;
            if hedge { &metrics.hedges } else { &metrics.substitutes }.inc();
            self.launch(part);
        }
    }

    /// Adds our numbers of the series that came with labels.
    fn with_numbers(&self, mut outcome: WriteOutcome) -> WriteOutcome {
        outcome.refs = self.ours.refs(&self.shared.catalog);
        outcome
    }

    fn unavailable(&self) -> PushError {
        self.shared.metrics.quorums_missed.inc();
        let rule = self.view.rule;
        let away = self.usable.iter().filter(|usable| !**usable).count();
        let nodes = self.usable.len();
        let why = match &self.hindrance {
            Some(reason) => format!("; {reason}"),
            None => String::new(),
        };
        let what = match nodes < usize::from(rule.accept_at()) {
            true => format!("the ring has only {nodes} so far; add nodes with --cluster.join"),
            false => format!("{away} of {nodes} nodes are unreachable"),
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
    /// Lets what is still under way go on, whether the request was answered or given up.
    fn drop(&mut self) {
        let mut rest = mem::take(&mut self.answers);
        if !rest.is_empty() {
            let rest = async move { while rest.next().await.is_some() {} };
            self.shared.env.spawn.task("replica", Box::pin(rest));
        }
    }
}

/// Lets other tasks go first, once.
async fn give_way() {
    let mut gave = false;
    poll_fn(|context| {
        if mem::replace(&mut gave, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn fault() -> PushError {
    not_now("internal ingester error; see the log".to_owned())
}

/// Owners of a series among the nodes that can be asked: without those that are late, if there are enough others.
#[inline]
fn owners_now(placement: &TenantPlacement<'_>, hash: u64, usable: &[bool], late: &[bool]) -> Owners {
    let is_usable = |node: NodeIndex| usable[node as usize];
    let owners = placement.write_owners(hash, is_usable);
    if !owners.iter().any(|owner| late[*owner as usize]) {
        return owners;
    }
    let is_prompt = |node: NodeIndex| usable[node as usize] && !late[node as usize];
    let prompt = placement.write_owners(hash, is_prompt);
    let usable_owners = owners.iter().filter(|owner| is_usable(**owner)).count();
    match prompt.iter().filter(|owner| is_prompt(**owner)).count() >= usable_owners {
        true => prompt,
        false => owners,
    }
}

fn labels_of(batch: &WriteBatch, index: u32) -> Option<&Labels> {
    match &batch.series[index as usize].id {
        SeriesId::New(labels) => Some(labels),
        SeriesId::Known(_) => None,
    }
}

#[inline]
fn number_for(view: &View, lives: &[u32], node: NodeIndex, entry: &Known<'_>) -> Option<SeriesRef> {
    match view.takers[node as usize] {
        Taker::Near => entry.near(),
        Taker::Far(_) => entry.far(lives[node as usize]),
    }
}
