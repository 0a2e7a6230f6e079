//! Counts the replicas' votes on one batch and derives its outcome. Pure, like the quorum rule.
//!
//! Nearly all replicas write nearly all samples, so votes are counted per series. Only samples that some replica
//! rejected or reported as duplicates are counted individually. A refusal at a series limit does not count as a vote on
//! the samples; the round handles it separately.

use super::quorum::{Decision, Rule, Votes};
use model::{
    push::{Exception, SampleKind, WriteOutcome},
    verdict::{Reason, Verdict},
};
use std::collections::{HashMap, HashSet};

/// The votes on one batch.
#[derive(Debug)]
pub(crate) struct Ballot {
    rule: Rule,
    series: Vec<SeriesVotes>,
    /// Samples that some replica rejected or reported as duplicates, by series, sorted by kind and position.
    diverging: HashMap<u32, Vec<Diverging>>,
    /// Number of undecided series.
    open: usize,
}

#[derive(Debug, Clone, Copy, Default)]
struct SeriesVotes {
    /// Number of replicas that returned a verdict on the series.
    judged: u8,
    /// Number of replicas that were sent the series and have not responded.
    pending: u8,
    /// Number of replicas that refused the series because of a limit.
    refused: u8,
    state: State,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// Every sample is accepted or rejected.
    Decided,
    /// The caller must resend the series with labels, so its votes are ignored.
    Unknown,
    /// A series limit refuses the series.
    Refused,
    /// Other nodes have decided the series, so its votes are ignored.
    HandedOver,
}

#[derive(Debug, Clone, Copy)]
struct Diverging {
    kind: SampleKind,
    sample: u32,
    duplicates: u8,
    rejected: u8,
    reason: Option<Reason>,
}

impl Diverging {
    /// Returns the votes on this sample. A replica that judged the series without an exception for this sample has
    /// written it.
    fn votes(&self, judged: u8) -> Votes {
        Votes {
            accepted: judged.saturating_sub(self.rejected),
            duplicates: self.duplicates,
            rejected: self.rejected,
            reason: self.reason,
        }
    }
}

impl Ballot {
    pub(crate) fn new(rule: Rule, series: usize) -> Self {
        Self {
            rule,
            series: vec![SeriesVotes::default(); series],
            diverging: HashMap::new(),
            open: series,
        }
    }

    /// Records that the series was sent to one more replica.
    #[inline]
    pub(crate) fn add_pending(&mut self, series: u32) {
        self.series[series as usize].pending += 1;
    }

    /// Marks a series that the caller must resend with its labels.
    pub(crate) fn set_unknown(&mut self, series: u32) {
        self.set_state(series, State::Unknown);
    }

    /// Marks a series as finally refused.
    pub(crate) fn set_refused(&mut self, series: u32) {
        self.set_state(series, State::Refused);
    }

    /// Marks a series that other nodes have decided.
    pub(crate) fn set_handed_over(&mut self, series: u32) {
        self.set_state(series, State::HandedOver);
    }

    #[inline]
    fn set_state(&mut self, series: u32, state: State) {
        let current = &mut self.series[series as usize].state;
        if *current != State::HandedOver {
            self.open -= usize::from(std::mem::replace(current, state) == State::Open);
        }
    }

    /// Returns whether no outstanding response can change the outcome.
    pub(crate) fn is_settled(&self) -> bool {
        self.open == 0
    }

    /// Returns whether every series can still be decided after a replica responds that it wrote all samples. That is
    /// certain while no replica has reported a rejection or duplicate, provided that rejecting a sample needs at least
    /// as many votes as accepting it.
    pub(crate) fn clean_write_cannot_fail(&self) -> bool {
        self.diverging.is_empty() && self.rule.reject_at() >= self.rule.accept_at()
    }

    /// Returns whether a series is decided or marked for resending.
    pub(crate) fn is_series_settled(&self, series: u32) -> bool {
        self.series[series as usize].state != State::Open
    }

    /// Returns whether the replicas contacted so far can still decide a series.
    pub(crate) fn is_decidable(&self, series: u32) -> bool {
        self.is_series_settled(series) || self.decide(series) != Some(Decision::Unavailable)
    }

    /// Returns whether some replica has admitted the series.
    pub(crate) fn is_admitted(&self, series: u32) -> bool {
        self.series[series as usize].judged > 0
    }

    /// Returns whether a replica has refused the series, and a write quorum has voted on it or refused it.
    pub(crate) fn may_refuse(&self, series: u32) -> bool {
        let SeriesVotes { judged, refused, .. } = self.series[series as usize];
        refused > 0 && judged + refused >= self.rule.accept_at()
    }

    /// Returns how many replicas have refused the series.
    pub(crate) fn refusals(&self, series: u32) -> usize {
        self.series[series as usize].refused.into()
    }

    /// Returns whether a replica that was sent the series has not responded yet.
    pub(crate) fn is_pending(&self, series: u32) -> bool {
        self.series[series as usize].pending > 0
    }

    /// Returns the series whose refusal is final.
    pub(crate) fn refused(&self) -> impl Iterator<Item = u32> {
        let all = (0..).zip(&self.series);
        all.filter_map(|(index, votes)| (votes.state == State::Refused).then_some(index))
    }

    /// Records one replica's verdicts on `series`. `outcome` uses the indices of the whole batch. A series that the
    /// replica reports as unknown gets no vote.
    pub(crate) fn add_verdicts(&mut self, series: &[u32], outcome: &WriteOutcome) {
        // A replica votes once per sample, even if it lists the sample several times.
        let mut named = HashSet::with_capacity(outcome.exceptions.len());
        for exception in &outcome.exceptions {
            if named.insert((exception.series, exception.kind, exception.sample)) {
                self.note(exception);
            }
        }
        for index in series {
            let votes = &mut self.series[*index as usize];
            votes.pending = votes.pending.saturating_sub(1);
            votes.judged += 1;
        }
        for index in &outcome.unknown {
            let votes = &mut self.series[*index as usize];
            votes.judged = votes.judged.saturating_sub(1);
        }
        if !self.diverging.is_empty() {
            series.iter().for_each(|index| self.settle(*index));
            return;
        }
        // No replica reported an exception, so a series' decision depends only on its vote counts. Most series have the
        // same counts, so reuse the decision of the previous series.
        let mut before = (0, 0, false);
        for index in series {
            let SeriesVotes {
                judged, pending, state, ..
            } = self.series[*index as usize];
            if (judged, pending) != (before.0, before.1) {
                let accepted = matches!(self.decide(*index), Some(Decision::Accepted(_)));
                before = (judged, pending, accepted);
            }
            if before.2 && state == State::Open {
                self.set_state(*index, State::Decided);
            }
        }
    }

    /// Records that a replica refused the series because of a limit.
    pub(crate) fn add_refusal(&mut self, series: u32) {
        self.series[series as usize].refused += 1;
        self.add_failure(series);
    }

    /// Withdraws a replica's refusal, because the series is sent to that replica again.
    pub(crate) fn withdraw_refusal(&mut self, series: u32) {
        self.series[series as usize].refused -= 1;
        self.add_pending(series);
    }

    /// Records that a replica that was sent the series will not vote on it.
    pub(crate) fn add_failure(&mut self, series: u32) {
        let votes = &mut self.series[series as usize];
        votes.pending = votes.pending.saturating_sub(1);
        // A failure can decide the series: with a replication factor of 2, the remaining replica then decides alone.
        self.settle(series);
    }

    fn diverging_sample(&mut self, exception: &Exception) -> &mut Diverging {
        let samples = self.diverging.entry(exception.series).or_default();
        let key = (exception.kind as u8, exception.sample);
        let found = samples.binary_search_by_key(&key, |sample| (sample.kind as u8, sample.sample));
        let position = found.unwrap_or_else(|position| {
            let sample = Diverging {
                kind: exception.kind,
                sample: exception.sample,
                duplicates: 0,
                rejected: 0,
                reason: None,
            };
            samples.insert(position, sample);
            position
        });
        &mut samples[position]
    }

    fn note(&mut self, exception: &Exception) {
        let sample = self.diverging_sample(exception);
        match exception.verdict {
            Verdict::Written => {}
            Verdict::Duplicate => sample.duplicates += 1,
            Verdict::Rejected(reason) => {
                sample.rejected += 1;
                sample.reason.get_or_insert(reason);
            }
        }
    }

    /// Returns the decision on a series and all its samples, or `None` while any is still open.
    fn decide(&self, series: u32) -> Option<Decision> {
        let SeriesVotes {
            judged,
            pending,
            refused,
            ..
        } = self.series[series as usize];
        let written = Votes {
            accepted: judged,
            ..Votes::default()
        };
        let mut whole = written.decide(self.rule, pending);
        let samples = self.diverging.get(&series).map_or(&[][..], Vec::as_slice);
        for sample in samples {
            // A rejected exemplar never fails its series.
            if sample.kind == SampleKind::Exemplar {
                continue;
            }
            match sample.votes(judged).decide(self.rule, pending) {
                Decision::Open => return None,
                // Replicas reach the memory limit for a histogram at different moments, so a retry would not help.
                Decision::Unavailable if sample.reason == Some(Reason::SeriesLimit) => {}
                Decision::Unavailable => whole = Decision::Unavailable,
                Decision::Accepted(_) | Decision::Rejected(_) => {}
            }
        }
        // A pending replica may admit the series, which is then resent to the replicas that refused it.
        let may_turn = whole == Decision::Unavailable && refused > 0 && pending > 0;
        (whole != Decision::Open && !may_turn).then_some(whole)
    }

    #[inline]
    fn settle(&mut self, series: u32) {
        if !self.is_series_settled(series) && matches!(self.decide(series), Some(Decision::Accepted(_))) {
            self.set_state(series, State::Decided);
        }
    }

    /// Returns the batch's outcome, without series references and refused series, or `None` if some series lacks a
    /// quorum.
    pub(crate) fn close(&self) -> Option<WriteOutcome> {
        if !self.is_settled() {
            return None;
        }
        let mut outcome = WriteOutcome::default();
        let unknown = |votes: &(usize, &SeriesVotes)| votes.1.state == State::Unknown;
        let marked = self.series.iter().enumerate().filter(unknown);
        outcome.unknown.extend(marked.map(|(index, _)| index as u32));
        for (series, samples) in &self.diverging {
            let SeriesVotes { judged, state, .. } = self.series[*series as usize];
            if state != State::Decided {
                continue;
            }
            for sample in samples {
                let verdict = match sample.votes(judged).decide(self.rule, 0) {
                    Decision::Accepted(Verdict::Written) => continue,
                    Decision::Accepted(verdict) => verdict,
                    Decision::Rejected(reason) => Verdict::Rejected(reason),
                    Decision::Open | Decision::Unavailable => match sample.reason {
                        Some(reason) => Verdict::Rejected(reason),
                        None => continue,
                    },
                };
                outcome.exceptions.push(Exception {
                    series: *series,
                    sample: sample.sample,
                    kind: sample.kind,
                    verdict,
                });
            }
        }
        Some(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exception(series: u32, sample: u32, verdict: Verdict) -> Exception {
        Exception {
            series,
            sample,
            kind: SampleKind::Float,
            verdict,
        }
    }

    fn outcome(exceptions: &[Exception]) -> WriteOutcome {
        WriteOutcome {
            exceptions: exceptions.to_vec(),
            ..WriteOutcome::default()
        }
    }

    /// Returns a ballot for two series, each sent to three replicas.
    fn ballot() -> Ballot {
        let mut ballot = Ballot::new(Rule::new(3), 2);
        for series in [0, 1] {
            (0..3).for_each(|_| ballot.add_pending(series));
        }
        ballot
    }

    const REFUSED: Verdict = Verdict::Rejected(Reason::TooOld);

    #[test]
    fn two_of_three_replicas_are_a_quorum() {
        let mut ballot = ballot();
        ballot.add_verdicts(&[0, 1], &outcome(&[]));
        assert!(!ballot.is_settled() && ballot.close().is_none());
        ballot.add_verdicts(&[0, 1], &outcome(&[]));
        assert_eq!(ballot.close(), Some(WriteOutcome::default()));
    }

    /// Differs from Thanos, where one bad sample fails its series and one bad tenant fails the whole message.
    #[test]
    fn rejected_sample_does_not_affect_other_samples() {
        let mut ballot = ballot();
        for _ in 0..2 {
            ballot.add_verdicts(&[0, 1], &outcome(&[exception(0, 4, REFUSED)]));
        }
        assert_eq!(ballot.close(), Some(outcome(&[exception(0, 4, REFUSED)])));
    }

    #[test]
    fn split_vote_waits_for_the_third_replica() {
        let mut ballot = ballot();
        ballot.add_verdicts(&[0, 1], &outcome(&[exception(1, 0, REFUSED)]));
        ballot.add_verdicts(&[0, 1], &outcome(&[]));
        assert!(ballot.is_series_settled(0) && !ballot.is_series_settled(1) && ballot.is_decidable(1));
        ballot.add_verdicts(&[0, 1], &outcome(&[exception(1, 0, Verdict::Duplicate)]));
        assert_eq!(ballot.close(), Some(outcome(&[])));
    }

    #[test]
    fn one_acceptance_and_one_rejection_cannot_be_decided_if_the_third_replica_fails() {
        let mut ballot = ballot();
        ballot.add_verdicts(&[0, 1], &outcome(&[exception(1, 0, REFUSED)]));
        ballot.add_verdicts(&[0, 1], &outcome(&[]));
        ballot.add_failure(0);
        ballot.add_failure(1);
        assert!(ballot.is_decidable(0) && !ballot.is_decidable(1));
        assert_eq!(ballot.close(), None);
    }

    /// With two replicas, if one rejects a sample and the other fails, the sample is rejected, whichever happens first.
    #[test]
    fn one_rejection_decides_if_the_second_of_two_replicas_fails() {
        let refused = outcome(&[exception(0, 0, REFUSED)]);
        for lost_first in [true, false] {
            let mut ballot = Ballot::new(Rule::new(2), 1);
            ballot.add_pending(0);
            ballot.add_pending(0);
            if lost_first {
                ballot.add_failure(0);
            }
            ballot.add_verdicts(&[0], &refused);
            if !lost_first {
                ballot.add_failure(0);
            }
            assert_eq!(ballot.close().as_ref(), Some(&refused), "{lost_first}");
        }
    }

    /// One replica's behaviour for a sample.
    #[derive(Clone, Copy, PartialEq)]
    enum Behaviour {
        Writes,
        Refuses,
        IsLost,
    }

    /// Returns all permutations of `0..count`.
    fn permutations(count: usize) -> Vec<Vec<usize>> {
        let Some(last) = count.checked_sub(1) else {
            return vec![Vec::new()];
        };
        let fewer = permutations(last).into_iter();
        let with_last = fewer.flat_map(|order| {
            (0..count).map(move |position| {
                let mut order = order.clone();
                order.insert(position, last);
                order
            })
        });
        with_last.collect()
    }

    /// For every arrival order, the outcome equals the quorum rule applied to all verdicts together.
    #[test]
    fn outcome_is_independent_of_verdict_order() {
        use Behaviour::{IsLost, Refuses, Writes};
        let mut seen = 0;
        for copies in 1..=5_usize {
            let rule = Rule::new(copies);
            for (behaviours, order) in (0..3_usize.pow(copies as u32)).flat_map(|behaviours| {
                let behaviours: Vec<Behaviour> = (0..copies as u32)
                    .map(|replica| [Writes, Refuses, IsLost][behaviours / 3_usize.pow(replica) % 3])
                    .collect();
                permutations(copies)
                    .into_iter()
                    .map(move |order| (behaviours.clone(), order))
            }) {
                let mut ballot = Ballot::new(rule, 1);
                (0..copies).for_each(|_| ballot.add_pending(0));
                for replica in &order {
                    match behaviours[*replica] {
                        Writes => ballot.add_verdicts(&[0], &outcome(&[])),
                        Refuses => ballot.add_verdicts(&[0], &outcome(&[exception(0, 0, REFUSED)])),
                        IsLost => ballot.add_failure(0),
                    }
                }
                let count = |behaviour: Behaviour| behaviours.iter().filter(|other| **other == behaviour).count() as u8;
                let votes = Votes {
                    accepted: count(Writes),
                    rejected: count(Refuses),
                    reason: (count(Refuses) > 0).then_some(Reason::TooOld),
                    ..Votes::default()
                };
                // Even if this sample is decided, the series may have other samples, so the ballot closes only with
                // verdicts from a full quorum.
                let judged = count(Writes) + count(Refuses);
                let expected = match votes.decide(rule, 0) {
                    _ if judged < rule.accept_at() => None,
                    Decision::Accepted(_) => Some(outcome(&[])),
                    Decision::Rejected(_) => Some(outcome(&[exception(0, 0, REFUSED)])),
                    Decision::Open | Decision::Unavailable => None,
                };
                assert_eq!(ballot.close(), expected, "{copies} copies, {votes:?}, {order:?}");
                seen += 1;
            }
        }
        assert_eq!(seen, 3 + 9 * 2 + 27 * 6 + 81 * 24 + 243 * 120);
    }

    #[test]
    fn repeated_exception_from_one_replica_counts_once() {
        let mut ballot = ballot();
        ballot.add_verdicts(&[0, 1], &outcome(&[exception(0, 0, REFUSED); 300]));
        ballot.add_verdicts(&[0, 1], &outcome(&[]));
        ballot.add_verdicts(&[0, 1], &outcome(&[]));
        assert_eq!(ballot.close(), Some(outcome(&[])), "two of three have it");
    }

    #[test]
    fn replica_that_does_not_know_a_series_casts_no_vote_on_it() {
        let mut ballot = ballot();
        let unknown = WriteOutcome {
            unknown: vec![1],
            ..WriteOutcome::default()
        };
        ballot.add_verdicts(&[0, 1], &unknown);
        ballot.add_verdicts(&[0, 1], &unknown);
        assert!(ballot.is_series_settled(0) && !ballot.is_decidable(1));
        ballot.set_unknown(1);
        assert_eq!(ballot.close(), Some(unknown));
    }

    #[test]
    fn sample_is_a_duplicate_if_all_accepting_replicas_had_it() {
        let mut ballot = ballot();
        let duplicate = outcome(&[exception(0, 0, Verdict::Duplicate)]);
        ballot.add_verdicts(&[0, 1], &duplicate);
        ballot.add_verdicts(&[0, 1], &duplicate);
        assert_eq!(ballot.close(), Some(duplicate));
    }

    #[test]
    fn split_vote_on_one_sample_is_final_only_at_a_series_limit() {
        for (reason, is_decided) in [(Reason::SeriesLimit, true), (Reason::TooOld, false)] {
            let mut ballot = Ballot::new(Rule::new(3), 1);
            let refusal = outcome(&[exception(0, 0, Verdict::Rejected(reason))]);
            (0..2).for_each(|_| ballot.add_pending(0));
            ballot.add_verdicts(&[0], &WriteOutcome::default());
            ballot.add_verdicts(&[0], &refusal);
            assert_eq!(ballot.close(), is_decided.then_some(refusal));
        }
    }
}
