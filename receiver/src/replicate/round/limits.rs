//! Makes the owners of a series agree at a series limit.
//!
//! Owners count different series, so one may admit what another refuses. The admission prevails: an owner that refused
//! is sent the series once more, as [`Origin::Admitted`]. A refusal is final if a write quorum has refused the series
//! and no replica has admitted it, or if it lacks a quorum even after the second attempt.
//!
//! After a ring change, possibly only one owner knows that a series is established. If an owner does not respond during
//! that time, an earlier admission that the catalog records counts in place of its vote.

use super::{Round, reference_for};
use crate::{
    replicate::{catalog::EntryRef, part::Part, view::Replica},
    ring::NodeIndex,
};
use model::{
    push::{ESTABLISHED_MS, Exception, Origin, SampleKind, WriteOutcome},
    verdict::{Reason, Verdict},
};
use proto::grpc::push_client::BY_LABELS;
use std::{collections::BTreeSet, mem, time::Duration};

const REFUSED: Verdict = Verdict::Rejected(Reason::SeriesLimit);

/// How long after a change of the ring new owners are told which series have moved to them.
const MOVING: Duration = Duration::from_secs(10 * 60);

/// How long a new owner treats every series as new, and so may stop accepting its samples at a limit.
const AGES_UNKNOWN: Duration = Duration::from_millis(ESTABLISHED_MS as u64);

/// The refusals of one batch's series.
#[derive(Default)]
pub(super) struct Refusals {
    /// For each first response, the node and the series that it refused. A series is removed when it is resent.
    first: Vec<(NodeIndex, Vec<u32>)>,
    all: BTreeSet<u32>,
    /// The nodes that have refused a series.
    pub(super) nodes: BTreeSet<NodeIndex>,
    is_explained: bool,
}

impl Refusals {
    #[inline]
    pub(super) fn exist(&self) -> bool {
        !self.all.is_empty()
    }
}

impl Round<'_> {
    fn has_ring_changed_within(&self, time: Duration) -> bool {
        self.view.version > 0 && self.shared.env.clock.monotonic() < self.view.since + time
    }

    /// Puts the series whose owners have all changed into separate parts, marked [`Origin::Moved`]. Otherwise every
    /// owner would treat them as new at a series limit.
    pub(super) fn separate_moved(&self, parts: &mut Vec<Part>) {
        if !self.has_ring_changed_within(MOVING) {
            return;
        }
        if !parts.iter().any(|part| part.numbers.contains(&BY_LABELS)) {
            return;
        }
        let has_moved = |entry: EntryRef<'_>| {
            let holds = |node: NodeIndex| reference_for(self.view, &self.session_epochs, node, &entry).is_some();
            !self.placement.owners(entry.hash).iter().any(|owner| holds(*owner))
                && (0..self.view.replicas.len() as NodeIndex).any(holds)
        };
        let moved = self.identities.select(&self.shared.catalog, has_moved);
        if !moved.is_empty() {
            let is_moved = |index: &u32| moved.binary_search(index).is_ok();
            let separate = |part: &mut Part| Part::labelled(part.node, Origin::Moved, part.take(is_moved));
            let separated = Vec::from_iter(parts.iter_mut().map(separate));
            parts.extend(separated);
            parts.retain(|part| !part.series.is_empty());
        }
    }

    /// Records a response to `part` in which a limit refused samples. `outcome` uses the indices of the whole batch.
    #[cold]
    pub(super) fn record_refusals(&mut self, part: &Part, outcome: &mut WriteOutcome) {
        // A series that has a reference is stored, and only its histograms were too large.
        let stored = BTreeSet::from_iter(outcome.refs.iter().map(|(index, _)| index));
        let limited = outcome.exceptions.iter().filter(|one| one.verdict == REFUSED);
        let limited = BTreeSet::from_iter(limited.map(|one| one.series));
        let sent = part.series.iter().zip(&part.numbers);
        let new = sent.filter(|(index, number)| **number == BY_LABELS && !stored.contains(index));
        let refused = BTreeSet::from_iter(new.map(|(index, _)| *index).filter(|index| limited.contains(index)));
        outcome.exceptions.retain(|one| !refused.contains(&one.series));
        let (refused, judged): (Vec<u32>, Vec<u32>) = part.series.iter().partition(|index| refused.contains(index));
        self.ballot.add_verdicts(&judged, outcome);
        refused.iter().for_each(|index| self.ballot.add_refusal(*index));
        self.refusals.all.extend(&refused);
        self.refusals.nodes.insert(part.node);
        if part.origin == self.origin {
            self.refusals.first.push((part.node, refused));
        }
        let note = match &self.view.replicas[usize::from(part.node)] {
            Replica::Local => self.shared.local.explain_refusal(&self.batch.tenant),
            Replica::Remote(peer) => peer.explain_refusal(&self.batch.tenant),
        };
        // A Thanos receiver gives no explanation, which must not erase that of another.
        if note.is_some() || !self.refusals.is_explained {
            self.refusals.is_explained = note.is_some();
            self.shared.notes.set(&self.batch.tenant, note);
        }
    }

    /// Resends the refused series that another replica has admitted, and finalises the refusal of series that no
    /// replica will admit.
    pub(super) fn settle_refusals(&mut self) {
        let earlier = self.admitted_earlier();
        for (node, mut series) in mem::take(&mut self.refusals.first) {
            let is_admitted = |index: &mut u32| self.ballot.is_admitted(*index) || earlier.binary_search(index).is_ok();
            let admitted = Vec::from_iter(series.extract_if(.., is_admitted));
            self.refusals.first.push((node, series));
            if !admitted.is_empty() {
                admitted.iter().for_each(|index| self.ballot.withdraw_refusal(*index));
                self.launch(Part::labelled(node, Origin::Admitted, admitted));
            }
        }
        for index in self.unadmitted() {
            self.ballot.set_refused(index);
        }
    }

    /// Returns the undecided series that a write quorum has refused, and that no replica is still expected to admit.
    fn unadmitted(&self) -> Vec<u32> {
        let waits = !self.is_hedged && self.in_flight.keys().any(|node| self.availability.is_prompt(*node));
        let is_unadmitted = |index: &u32| {
            let may_be_admitted = self.ballot.is_admitted(*index) || (waits && self.ballot.is_pending(*index));
            !may_be_admitted && self.ballot.may_refuse(*index) && !self.ballot.is_series_settled(*index)
        };
        self.refusals.all.iter().copied().filter(is_unadmitted).collect()
    }

    /// Returns the ascending positions of the unadmitted series that lack an owner's vote, and were stored before.
    fn admitted_earlier(&self) -> Vec<u32> {
        let (mut series, owners) = (self.unadmitted(), self.view.rule.copies().min(self.view.replicas.len()));
        series.retain(|index| self.ballot.refusals(*index) < owners);
        if series.is_empty() || !self.has_ring_changed_within(AGES_UNKNOWN) {
            return Vec::new();
        }
        let stored = (self.identities).select(&self.shared.catalog, |entry| entry.has_reference());
        series.retain(|index| stored.binary_search(index).is_ok());
        series
    }

    /// Adds a rejection for each sample of the series whose refusal is final.
    pub(super) fn add_refused_samples(&self, outcome: &mut WriteOutcome) {
        if !self.refusals.exist() {
            return;
        }
        for series in self.ballot.refused() {
            let kinds = [
                (SampleKind::Float, REFUSED),
                (SampleKind::Histogram, REFUSED),
                (SampleKind::Exemplar, Verdict::Rejected(Reason::InvalidExemplar)),
            ];
            for ((kind, verdict), samples) in kinds.into_iter().zip(self.batch.columns(series as usize)) {
                outcome.exceptions.extend(samples.map(|sample| Exception {
                    series,
                    sample: sample as u32,
                    kind,
                    verdict,
                }));
            }
        }
    }
}
