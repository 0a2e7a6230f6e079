//! Hands the series that lack a quorum over to other nodes.
//!
//! A handover is a separate round, so its votes never add to those of the first nodes, and a quorum lies within one
//! group. The first round keeps waiting for its slow nodes: whichever round decides a series first settles it.

use super::{NoQuorum, Round, labels_of};
use crate::replicate::stand_ins::{Attempt, Availability};
use futures::future::BoxFuture;
use model::{
    memory::Consumer,
    push::{Exception, Origin, WriteOutcome},
};
use std::{
    collections::HashSet,
    task::{Context, Poll},
};

/// The series of a handover, and its result in the indices of the whole batch.
pub(super) type Ended = (Vec<u32>, Result<WriteOutcome, String>);

#[derive(Default)]
pub(super) struct Handovers<'a> {
    running: Vec<BoxFuture<'a, Ended>>,
    /// The series of the running handovers.
    series: HashSet<u32>,
    /// The verdicts on the series that handovers have settled.
    pub(super) exceptions: Vec<Exception>,
}

impl Handovers<'_> {
    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Ended> {
        for index in 0..self.running.len() {
            if let Poll::Ready(ended) = self.running[index].as_mut().poll(context) {
                drop(self.running.swap_remove(index));
                return Poll::Ready(ended);
            }
        }
        Poll::Pending
    }
}

impl<'a> Round<'a> {
    /// Starts a round without the excluded nodes. It includes each undecided one of `series` that can still reach a
    /// quorum and would go to a node that was not tried yet.
    #[cold]
    pub(super) fn hand_over(&mut self, mut series: Vec<u32>, attempt: Attempt) {
        let availability = self.availability.without(&self.excluded, attempt);
        series.retain(|index| {
            let hash = self.hashes[*index as usize];
            let tried = self.availability.targets(&self.placement, hash);
            let targets = availability.targets(&self.placement, hash);
            let contacted = targets
                .iter()
                .filter(|node| availability.contacts(&self.placement, hash, **node));
            !self.ballot.is_series_settled(*index)
                && !self.handovers.series.contains(index)
                && contacted.clone().count() >= self.view.rule.accept_at().into()
                && contacted.clone().any(|node| !tried.contains(node))
        });
        if series.is_empty() {
            return;
        }
        let metrics = &self.shared.metrics;
        if attempt == Attempt::Hedge {
            &metrics.hedges
        } else {
            &metrics.substitutes
        }
        .inc();
        self.handovers.series.extend(&series);
        let round = self.repeat(series, availability, self.origin);
        self.handovers.running.push(round);
    }

    /// Returns a new round for some of this one's `series`.
    pub(super) fn repeat(&self, series: Vec<u32>, availability: Availability, origin: Origin) -> BoxFuture<'a, Ended> {
        let (shared, view, whole, received) = (self.shared, self.view, self.batch, self.received);
        let ids = series.iter().map(|index| whole.series[*index as usize].id.clone());
        let (batch, placement) = (whole.part(&series, ids.collect()), self.placement.clone());
        let charge = shared.env.memory().charge(Consumer::Writes);
        charge.grow(proto::push::batch_bytes(&batch));
        Box::pin(async move {
            let _charge = charge;
            let result = Round::new(shared, view, (placement, availability), (origin, &batch), received)
                .decide()
                .await;
            let translate = |outcome: WriteOutcome| outcome.of_whole(whole, &series).ok_or_else(String::new);
            let result = result.map_err(Option::unwrap_or_default).and_then(translate);
            (series, result)
        })
    }

    /// Settles the series that a handover has decided. Fails if one of its other series can no longer reach a quorum.
    pub(super) fn record_handover(&mut self, (series, result): Ended) -> Result<(), NoQuorum> {
        series.iter().for_each(|index| _ = self.handovers.series.remove(index));
        match result {
            Ok(outcome) => {
                let unknown = HashSet::<u32>::from_iter(outcome.unknown);
                let is_taken = |index: &u32| !self.ballot.is_series_settled(*index) && !unknown.contains(index);
                let taken = HashSet::<u32>::from_iter(series.iter().copied().filter(is_taken));
                let exceptions = outcome.exceptions.into_iter();
                (self.handovers.exceptions).extend(exceptions.filter(|one| taken.contains(&one.series)));
                taken.into_iter().for_each(|index| self.ballot.set_handed_over(index));
                // The handover's nodes need the labels of these series.
                for index in unknown {
                    if !self.ballot.is_decidable(index) {
                        self.ballot.set_unknown(index);
                    }
                }
            }
            Err(reason) if reason.is_empty() => {}
            Err(reason) => self.last_failure = Some(reason),
        }
        self.give_up(&series)
    }

    /// Refuses or fails those of the `series` that neither this round nor a handover can decide.
    pub(super) fn give_up(&mut self, series: &[u32]) -> Result<(), NoQuorum> {
        for &index in series {
            if self.ballot.is_decidable(index) || self.handovers.series.contains(&index) {
                continue;
            }
            if labels_of(self.batch, index).is_none() || !self.ballot.may_refuse(index) {
                return Err(self.last_failure.take());
            }
            self.ballot.set_refused(index);
        }
        Ok(())
    }
}
