//! Decides what a delta adds to its series. The stored samples are the only durable state: a retry is recognised by the
//! increase at its timestamp.
//!
//! A late delta cannot change the totals after it. It is added in an *adjustment*, one millisecond after the newest
//! sample, and leaves a *marker* at its own timestamp that repeats the total before it.

use super::value::{Sample, Value};
use model::{time::Timestamp, verdict::Reason};

/// A series that has had no samples for this long starts a new total. This is also the maximum time by which a delta
/// may be late.
pub(super) const LOOKBACK_MS: Timestamp = 3_600_000;

/// Maximum number of adjustments (samples that add a late delta to the total) that a lookup of stored samples returns
/// for one delta.
const ADJUSTMENTS_MAX: usize = 64;

#[derive(Debug)]
pub(super) enum Step {
    Add(Sample),
    AddLate {
        marker: Sample,
        adjustment: Sample,
    },
    /// The delta was already added. Its samples are written again, because they may not have reached a quorum.
    Repeat(Sample, Option<Sample>),
    Reject(Reason),
}

/// Returns the total after adding `delta` to the previous total `last`, which must be older. Starts a new total if
/// `last` is absent, too old or of an incompatible type.
#[inline]
pub(super) fn next_total(last: Option<&Sample>, delta: &Sample) -> Sample {
    let last = last.filter(|last| delta.at - last.at <= LOOKBACK_MS);
    let sum = last.and_then(|last| Some((last.start, last.value.plus(&delta.value)?)));
    let (at, (start, value)) = (delta.at, sum.unwrap_or_else(|| (delta.start, delta.value.clone())));
    Sample { at, start, value }
}

/// Decides how to apply `delta` to a series. `history` is in time order and contains at least the samples that
/// [`relevant`] selects.
pub(super) fn step(history: &[Sample], delta: &Sample) -> Step {
    let (before, rest) = history.split_at(history.partition_point(|sample| sample.at < delta.at));
    let (Some(next), Some(last)) = (rest.first(), rest.last()) else {
        return Step::Add(next_total(before.last(), delta));
    };
    let is_sum = |base: &Value, total: &Sample| base.plus(&delta.value).is_some_and(|sum| sum.matches(&total.value));
    let base = before
        .last()
        .map_or_else(|| delta.value.zero(), |base| base.value.clone());
    if next.at == delta.at {
        if next.value.matches(&next_total(before.last(), delta).value) {
            return Step::Repeat(next.clone(), None);
        }
        // A late delta leaves a marker at its timestamp: a sample that repeats the preceding total. Treat any such
        // sample as a marker, including the zero at the start of a total.
        let is_marker = next.value.matches(&base);
        let adjustments = rest.windows(2).filter(|pair| pair[1].at == pair[0].at + 1);
        match adjustments.clone().find(|pair| is_sum(&pair[0].value, &pair[1])) {
            Some(pair) if is_marker => return Step::Repeat(next.clone(), Some(pair[1].clone())),
            None if is_marker && adjustments.count() < ADJUSTMENTS_MAX => {}
            _ => return Step::Reject(Reason::DuplicateTimestamp),
        }
    }
    match last.value.plus(&delta.value) {
        Some(value) if last.at - delta.at <= LOOKBACK_MS => Step::AddLate {
            marker: match next.at == delta.at {
                true => next.clone(),
                false => Sample {
                    at: delta.at,
                    start: if next.start < delta.at { next.start } else { 0 },
                    value: base,
                },
            },
            adjustment: Sample {
                at: last.at + 1,
                start: last.start,
                value,
            },
        },
        _ => Step::Reject(Reason::OutOfOrder),
    }
}

/// Selects the stored samples that [`step`] needs for a delta at `at`: the samples just before and after that time, the
/// newest sample, and later pairs of samples one millisecond apart, which may be adjustments for late deltas.
pub(super) fn relevant(samples: &[Sample], at: Timestamp) -> impl Iterator<Item = &Sample> {
    let next = samples.partition_point(|sample| sample.at < at);
    let is_adjustment = |index: usize| {
        samples
            .get(index + 1)
            .is_some_and(|one| one.at == samples[index].at + 1)
    };
    let pairs = (next..samples.len()).filter(|index| is_adjustment(*index));
    let mut indices = Vec::from_iter(pairs.take(ADJUSTMENTS_MAX).flat_map(|index| [index, index + 1]));
    indices.extend([next.saturating_sub(1), next, samples.len().saturating_sub(1)]);
    indices.sort_unstable();
    indices.dedup();
    let selected = indices.into_iter().filter_map(|index| samples.get(index));
    selected.filter(move |sample| sample.at >= at - LOOKBACK_MS)
}

/// Inserts a sample into a time-ordered history, unless the history already has a sample with that timestamp.
pub(super) fn insert(history: &mut Vec<Sample>, sample: Sample) {
    if let Err(position) = history.binary_search_by_key(&sample.at, |known| known.at) {
        history.insert(position, sample);
    }
}
