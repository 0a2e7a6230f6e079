//! The cached running total of a series, and what is known about the deltas in it.

use super::{
    rule::{self, Step},
    value::Sample,
};
use formats::otlp::Fingerprint;
use model::time::Timestamp;

const RUNS_MAX: usize = 64;
const SAMPLES_MAX: usize = 16;

/// How long a run is remembered after its end. Senders give up their retries sooner.
const RUN_AGE_MAX_MS: Timestamp = 600_000;

/// The ring's generation and the source's term. While both stay the same, no other node has changed a total.
pub(super) type Tenure = (u64, Option<u64>);

/// Consecutive deltas of one resource that cover the time after `start` up to `at`.
#[derive(Clone, Copy)]
struct Run {
    start: Timestamp,
    /// The timestamp of the first delta.
    first: Timestamp,
    at: Timestamp,
    /// The fingerprint of the last delta.
    fingerprint: Fingerprint,
}

impl Run {
    fn of(delta: &Sample, fingerprint: Fingerprint) -> Self {
        let start = if delta.start > 0 {
            delta.start.min(delta.at)
        } else {
            delta.at
        };
        Self {
            start,
            first: delta.at,
            at: delta.at,
            fingerprint,
        }
    }

    /// Whether the two runs overlap by more than a sender's inexact timestamps can explain.
    fn overlaps(&self, new: &Self) -> bool {
        self.at.min(new.at) - self.start.max(new.start) > (new.at - new.start) / 10
    }
}

pub(super) struct Total {
    /// The newest sample.
    pub(super) sample: Sample,
    pub(super) tenure: Tenure,
    /// Every added delta with a later timestamp is in a run.
    known_after: Timestamp,
    /// Up to this time, each delta forms a separate run, because deltas from several workers with the same resource
    /// have overlapped.
    shared_until: Timestamp,
    latest: Run,
    /// The runs before `latest`. It is empty for a single source that sends in order without pauses.
    runs: Vec<Run>,
    /// The samples just before `sample`, cached so that a late delta needs no lookup. Empty while `runs` is empty.
    earlier: Vec<Sample>,
}

impl Total {
    /// Creates the total `sample`, which results from adding `delta` to a series whose newest sample was at
    /// `known_after`.
    pub(super) fn new(
        sample: Sample,
        (delta, fingerprint): (&Sample, Fingerprint),
        known_after: Timestamp,
        tenure: Tenure,
    ) -> Self {
        Self {
            sample,
            tenure,
            known_after,
            shared_until: Timestamp::MIN,
            latest: Run::of(delta, fingerprint),
            runs: Vec::new(),
            earlier: Vec::new(),
        }
    }

    /// The newest samples of the series, in time order.
    pub(super) fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.earlier.iter().chain([&self.sample])
    }

    pub(super) fn is_one_run(&self) -> bool {
        self.runs.is_empty()
    }

    pub(super) fn knows(&self, at: Timestamp) -> bool {
        at > self.known_after
    }

    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        let values: usize = self.samples().map(|sample| sample.value.heap_bytes()).sum();
        values + self.runs.capacity() * size_of::<Run>() + self.earlier.capacity() * size_of::<Sample>()
    }

    /// Decides like [`rule::step`], but does not mistake an equal delta of another source for a retry.
    pub(super) fn step(&self, history: &[Sample], delta: &Sample, fingerprint: Fingerprint) -> Step {
        let runs = || self.runs.iter().chain([&self.latest]);
        if runs().any(|run| (run.fingerprint, run.at) == (fingerprint, delta.at)) {
            return Step::Repeat(None, self.sample.clone());
        }
        let may_hold =
            |run: &Run| (run.first..run.at).contains(&delta.at) && run.fingerprint.has_resource_of(fingerprint);
        rule::step(history, delta, self.knows(delta.at) && !runs().any(may_hold))
    }

    /// Records the samples that add `delta`. Returns whether its interval overlaps that of an earlier delta.
    #[inline]
    pub(super) fn add(
        &mut self,
        (extra, sample): (Option<&Sample>, Sample),
        (delta, fingerprint): (&Sample, Fingerprint),
    ) -> bool {
        let run = Run::of(delta, fingerprint);
        let overlaps = self.latest.overlaps(&run) || self.runs.iter().any(|known| known.overlaps(&run));
        let before = std::mem::replace(&mut self.sample, sample);
        if overlaps {
            self.shared_until = self.sample.at + RUN_AGE_MAX_MS;
        }
        if run.at > self.shared_until
            && extra.is_none()
            && self.latest.at == before.at
            && self.latest.fingerprint.has_resource_of(fingerprint)
        {
            (self.latest.at, self.latest.fingerprint) = (run.at, fingerprint);
        } else {
            self.runs.push(std::mem::replace(&mut self.latest, run));
        }
        if !self.runs.is_empty() {
            self.remember(before, extra);
        }
        overlaps
    }

    fn remember(&mut self, before: Sample, extra: Option<&Sample>) {
        self.earlier.push(before);
        if let Some(extra) = extra.filter(|extra| extra.at > self.earlier[0].at) {
            rule::insert(&mut self.earlier, extra.clone());
        }
        self.earlier.drain(..self.earlier.len().saturating_sub(SAMPLES_MAX - 2));
        while let Some(oldest) = self.runs.first()
            && (self.runs.len() >= RUNS_MAX || self.sample.at - oldest.at > RUN_AGE_MAX_MS)
        {
            self.known_after = self.known_after.max(self.runs.remove(0).at);
        }
        if self.runs.is_empty() {
            (self.runs, self.earlier) = (Vec::new(), Vec::new());
        }
    }
}
