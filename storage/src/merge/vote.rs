//! The majority vote among replicas that hold different samples at one timestamp.
//!
//! A ring member that was down may have accepted a value that the quorum rejected as a duplicate. A replica without the
//! timestamp has no vote, and a stale marker wins only if no replica has a value. A tie goes to the greater value, so
//! the result does not depend on the order of the replicas.

use model::{
    histogram::Histogram,
    sample::{SampleBuffer, is_stale},
    time::Timestamp,
};
use std::{
    cmp::{Ordering, Reverse},
    collections::{BinaryHeap, binary_heap::PeekMut},
};

/// Truncates `out` to `floats` floats and `histograms` histograms, then appends the union of `replicas` with conflicts
/// resolved by majority.
pub fn elect(replicas: &[SampleBuffer], (floats, histograms): (usize, usize), out: &mut SampleBuffer) {
    out.timestamps.truncate(floats);
    out.values.truncate(floats);
    out.starts.truncate(floats);
    out.histograms.truncate(histograms);
    for_each_timestamp(replicas, |votes| {
        if let Some(elected) = elected(votes) {
            elected.push_to(out);
        }
    });
}

/// Returns whether two values tie for the most votes at some timestamp. Stale markers are not counted.
pub(super) fn has_tie(replicas: &[SampleBuffer]) -> bool {
    let mut is_tied = false;
    for_each_timestamp(replicas, |votes| {
        votes.retain(|vote| !is_stale(vote.number()));
        votes.sort_by(Vote::order);
        let counts = || votes.chunk_by(|a, b| a.order(b).is_eq()).map(<[_]>::len);
        let most = counts().max();
        is_tied |= counts().filter(|count| Some(*count) == most).count() > 1;
    });
    is_tied
}

/// Passes the votes of one timestamp after the other to `count`, so that memory does not grow with the samples. The
/// votes are in the order of the replicas: among equal values, the first replica's sample and its metadata win.
fn for_each_timestamp<'a>(replicas: &'a [SampleBuffer], mut count: impl FnMut(&mut Vec<Vote<'a>>)) {
    // Each replica has two sorted lists of votes: its floats and its histograms.
    let vote = |list: usize, index: usize| {
        let samples = &replicas[list / 2];
        let (at, histogram) = if list.is_multiple_of(2) {
            (*samples.timestamps.get(index)?, None)
        } else {
            let sample = samples.histograms.get(index)?;
            (sample.at, Some(&*sample.histogram))
        };
        Some(Vote {
            at,
            samples,
            index,
            histogram,
        })
    };
    let entry = |list, index| Some(Reverse((vote(list, index)?.at, list, index)));
    let mut heads = BinaryHeap::from_iter((0..2 * replicas.len()).filter_map(|list| entry(list, 0)));
    let mut votes = Vec::new();
    while let Some(&Reverse((at, ..))) = heads.peek() {
        votes.clear();
        while let Some(mut head) = heads.peek_mut().filter(|head| head.0.0 == at) {
            let (_, list, index) = head.0;
            votes.extend(vote(list, index));
            match entry(list, index + 1) {
                Some(next) => *head = next,
                None => drop(PeekMut::pop(head)),
            }
        }
        count(&mut votes);
    }
}

/// One replica's sample at one timestamp.
struct Vote<'a> {
    at: Timestamp,
    samples: &'a SampleBuffer,
    index: usize,
    histogram: Option<&'a Histogram>,
}

fn elected<'a, 'b>(votes: &'b [Vote<'a>]) -> Option<&'b Vote<'a>> {
    let (first, others) = votes.split_first()?;
    if others.iter().all(|other| first.order(other).is_eq()) {
        return votes.iter().find(|vote| vote.start() != 0).or(Some(first));
    }
    // Group equal values, keeping replica order within each group.
    let mut sorted: Vec<&Vote<'_>> = votes.iter().collect();
    sorted.sort_by(|a, b| a.order(b));
    let groups = sorted.chunk_by(|a, b| a.order(b).is_eq());
    // On a tie `max_by_key` returns the last group, which has the greatest value.
    let winner =
        groups.max_by_key(|group| (group.first().is_some_and(|vote| !is_stale(vote.number())), group.len()))?;
    winner.iter().find(|vote| vote.start() != 0).or(winner.first()).copied()
}

impl Vote<'_> {
    /// Returns the float value or the histogram's sum, either of which identifies a stale marker.
    fn number(&self) -> f64 {
        self.histogram
            .map_or_else(|| self.samples.values[self.index], |histogram| histogram.sum)
    }

    fn start(&self) -> Timestamp {
        match self.histogram {
            Some(_) => self.samples.histograms[self.index].start,
            None => self.samples.starts.get(self.index).copied().unwrap_or(0),
        }
    }

    fn order(&self, other: &Self) -> Ordering {
        match (self.histogram, other.histogram) {
            (Some(ours), Some(theirs)) => histogram_order(ours, theirs),
            (None, None) => self.number().total_cmp(&other.number()),
            (ours, theirs) => ours.is_some().cmp(&theirs.is_some()),
        }
    }

    fn push_to(&self, out: &mut SampleBuffer) {
        if self.histogram.is_some() {
            return out.push_histogram_of(&self.samples.histograms, self.index);
        }
        out.push_float_started(self.at, self.samples.values[self.index], self.start());
    }
}

/// An arbitrary but fixed order of histograms by value. It ignores spans, empty buckets and reset hints, which depend
/// on the other samples in a chunk.
pub fn histogram_order(a: &Histogram, b: &Histogram) -> Ordering {
    let numbers = |of: &Histogram| [of.count, of.sum, of.zero_count, of.zero_threshold].map(sort_key);
    numbers(a)
        .cmp(&numbers(b))
        .then_with(|| a.schema.cmp(&b.schema))
        .then_with(|| filled(&a.positive_buckets).cmp(filled(&b.positive_buckets)))
        .then_with(|| filled(&a.negative_buckets).cmp(filled(&b.negative_buckets)))
}

fn filled(counts: &[f64]) -> impl Iterator<Item = i64> {
    counts
        .iter()
        .filter(|count| **count != 0.0)
        .map(|count| sort_key(*count))
}

/// Maps a float to an integer that sorts like [`f64::total_cmp`].
fn sort_key(value: f64) -> i64 {
    let bits = value.to_bits() as i64;
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}
