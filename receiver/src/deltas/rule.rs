//! Decides what a delta adds to its series. The stored samples are the only durable state: a retry is recognised by the
//! increase at its timestamp.
//!
//! A late delta cannot change the totals after it. It is added in an *adjustment*, one millisecond after the newest
//! sample, and leaves a *marker* at its own timestamp that repeats the total before it.
//!
//! SDKs send nothing while idle. So a delta after a pause gets a *baseline*: the unchanged total just after the delta's
//! start, without which no range would show the increase.

use super::value::Sample;
use model::{time::Timestamp, verdict::Reason};

/// A series that has had no samples for this long starts a new total. This is also the maximum time by which a delta
/// may be late.
pub(super) const LOOKBACK_MS: Timestamp = 3_600_000;

/// Maximum number of adjustments (samples that add a late delta to the total) that a lookup of stored samples returns
/// for one delta.
const ADJUSTMENTS_MAX: usize = 64;

/// The assumed interval of a delta that starts at its own timestamp. It is the SDKs' default.
const DEFAULT_INTERVAL_MS: Timestamp = 60_000;

/// Copies of the baseline after a long pause. With three, `increase` extrapolates as from five regular samples.
const COPIES: Timestamp = 3;

#[derive(Debug)]
pub(super) enum Step {
    /// The new total, and the baseline or marker that precedes it.
    Add(Option<Sample>, Sample),
    /// The delta was already added. Its samples are written again, because they may not have reached a quorum.
    Repeat(Option<Sample>, Sample),
    Reject(Reason),
}

/// Adds `delta` to the previous total `last`, which must be older, and returns any baseline and the new total. Starts a
/// new total if `last` is absent, too old or of an incompatible type.
#[inline]
pub(super) fn next_total(last: Option<&Sample>, delta: &Sample) -> (Option<Sample>, Sample) {
    let last = last.filter(|last| delta.at - last.at <= LOOKBACK_MS);
    let (base, value) = last
        .and_then(|last| Some((last, last.value.plus(&delta.value)?)))
        .unzip();
    let start = base.map_or(delta.start, |base| base.start);
    // The baseline goes just after the delta's start. The start itself is the timestamp of the preceding delta, which
    // may still arrive.
    let at = delta.at
        - match delta.at.saturating_sub(delta.start) {
            ..=2 => DEFAULT_INTERVAL_MS - 1,
            // Leave room for the copies of the baseline.
            interval => (interval - 1).clamp(2 * COPIES + 1, LOOKBACK_MS),
        };
    let follows_pause = |last: &Sample| at - last.at > if base.is_some() { (delta.at - at) / 2 } else { 0 };
    let baseline = ((1..=delta.at).contains(&delta.start) && last.is_none_or(follows_pause)).then(|| Sample {
        at,
        start: if start < at { start } else { 0 },
        value: base.map_or_else(|| delta.value.zero(), |base| base.value.clone()),
    });
    let (at, value) = (delta.at, value.unwrap_or_else(|| delta.value.clone()));
    (baseline, Sample { at, start, value })
}

/// Returns copies of `baseline` if the sender has skipped two exports since the sample at `last`, or the series has no
/// earlier sample. `increase` extrapolates by the mean distance between samples, so with only two samples it would
/// report twice the delta.
pub(super) fn copies(baseline: &Sample, last: Timestamp, total: &Sample) -> impl Iterator<Item = Sample> {
    let interval = total.at - baseline.at;
    let is_due = interval > 2 * COPIES && baseline.at.saturating_sub(last) > interval * 3 / 2;
    // Samples that are one millisecond apart would look like adjustments.
    (1..=if is_due { COPIES } else { 0 }).map(move |index| Sample {
        at: baseline.at + 2 * index,
        ..baseline.clone()
    })
}

/// Decides how to apply `delta` to a series. `history` is in time order and contains at least the samples that
/// [`relevant`] selects. `is_new` means that the delta is certainly not a retry. Otherwise it counts as a retry if the
/// history already has its increase.
pub(super) fn step(history: &[Sample], delta: &Sample, is_new: bool) -> Step {
    let (before, rest) = history.split_at(history.partition_point(|sample| sample.at < delta.at));
    let (baseline, total) = next_total(before.last(), delta);
    let (Some(next), Some(last)) = (rest.first(), rest.last()) else {
        return Step::Add(baseline, total);
    };
    let base = before
        .last()
        .map_or_else(|| delta.value.zero(), |base| base.value.clone());
    if next.at == delta.at && !is_new {
        if next.value.matches(&total.value) {
            return Step::Repeat(None, next.clone());
        }
        let adjustments = rest.windows(2).filter(|pair| pair[1].at == pair[0].at + 1);
        let adds_delta = |pair: &&[Sample]| {
            pair[0]
                .value
                .plus(&delta.value)
                .is_some_and(|sum| sum.matches(&pair[1].value))
        };
        if let Some(pair) = adjustments.clone().find(adds_delta) {
            return Step::Repeat(Some(next.clone()), pair[1].clone());
        }
        // A retry cannot be ruled out if the history lacks the sample before the delta, or may lack some adjustments.
        if (before.is_empty() && !next.value.matches(&base)) || adjustments.count() >= ADJUSTMENTS_MAX {
            return Step::Reject(Reason::DuplicateTimestamp);
        }
    }
    let Some(value) = last
        .value
        .plus(&delta.value)
        .filter(|_| last.at - delta.at <= LOOKBACK_MS)
    else {
        return Step::Reject(Reason::OutOfOrder);
    };
    let marker = match next.at == delta.at {
        true => next.clone(),
        false => Sample {
            at: delta.at,
            start: if next.start < delta.at { next.start } else { 0 },
            value: base,
        },
    };
    let (at, start) = (last.at + 1, last.start);
    Step::Add(Some(marker), Sample { at, start, value })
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
