//! Finds counters that would get a false reset or jump at the start or end of a block if HA replicas were merged.
//!
//! The replicas of a counter may have different bases, that is, differ by an offset. Inside a block,
//! [`rebase`](super::rebase) removes the offset. Across two blocks the counter is continuous only if both use the same
//! replica at the boundary, and queries cannot correct it once the replica label is gone.

use super::{replicas::ReplicaHistory, series::Part};
use crate::{
    block::BlockInfo,
    chunk::{ChunkSamples, sample_count},
};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples as _},
    time::{TimeRange, Timestamp},
};

/// Maximum distance from a block boundary at which a series or a neighbouring block counts as touching it.
const NEAR_MS: u64 = 300_000;

/// Maximum relative difference between two replicas' rates of increase at which one may substitute for the other.
const SPEED_TOLERANCE: f64 = 1e-3;

/// The start and end time of a block. Each comes with the HA replica that was preferred when the adjacent block was
/// merged, if there is such a block.
#[derive(Clone, Default)]
pub(super) struct Edges(Vec<(Timestamp, Option<Vec<String>>)>);

impl Edges {
    /// Finds the HA replica that the neighbouring blocks prefer at the start and at the end of a raw block. `others`
    /// are the other blocks of its compaction group.
    pub(super) fn of(block: &BlockInfo, others: &[&BlockInfo]) -> Self {
        let edge = |at: Timestamp, facing: fn(&BlockInfo) -> Timestamp| {
            let neighbours = others.iter().filter(|other| facing(other).abs_diff(at) <= NEAR_MS);
            let preferred = neighbours.map(|other| ReplicaHistory::of(other).preferred);
            (at, preferred.filter(|values| !values.is_empty()).min())
        };
        Self(vec![
            edge(block.min_time, |other| other.max_time),
            edge(block.max_time, |other| other.min_time),
        ])
    }

    /// Finds the input part of a counter that would cause a false reset or jump at a block boundary. Such a part
    /// supplies the samples at the start or end of the block, but comes from a different HA replica than the one
    /// expected there. `preferred` is the replica that the merged block prefers.
    pub(super) fn false_step<'a>(&self, parts: &'a [Part], preferred: &[String]) -> Option<&'a Part> {
        self.0.iter().find_map(|(at, neighbour)| {
            let expected = neighbour.as_deref().unwrap_or(preferred);
            let reaching = parts.iter().filter(|part| reaches(&part.chunks, *at));
            let used = reaching.min_by_key(|part| replica_of(part))?;
            if replica_of(used).is_empty() || replica_of(used) == expected {
                return None;
            }
            let [own, other] = [expected, replica_of(used)].map(|replica| speed(parts, replica));
            let is_alike = |(own, other): (f64, f64)| (own - other).abs() <= own * SPEED_TOLERANCE;
            // If the preferred replica is the expected one, and the replica used in its place rises at the same rate,
            // the merge shifts the latter's samples to match. No false reset or jump then occurs.
            let is_shifted = expected == preferred && own.zip(other).is_some_and(is_alike);
            (!is_shifted).then_some(used)
        })
    }
}

/// Returns the replica label values of the HA replica that `part` comes from. For a part that is already a merge of
/// replicas, returns those of the replica that the merge preferred. Empty if unknown.
fn replica_of(part: &Part) -> &[String] {
    match part.replica.iter().all(String::is_empty) {
        true => part.base.as_deref().unwrap_or_default(),
        false => &part.replica,
    }
}

/// Whether the chunks begin or end within two scrape intervals of `at`.
fn reaches(chunks: &[Chunk], at: Timestamp) -> bool {
    let is_near = |chunk: &Chunk| {
        let intervals = sample_count(chunk.encoding, &chunk.data).map_or(0, |count| (count as u64).saturating_sub(1));
        let reach = (2 * chunk.max_time.abs_diff(chunk.min_time)).checked_div(intervals);
        chunk.min_time.abs_diff(at).min(chunk.max_time.abs_diff(at)) <= reach.unwrap_or(NEAR_MS)
    };
    chunks.first().into_iter().chain(chunks.last()).any(is_near)
}

/// The increase of a replica's counter per millisecond, apart from resets and outages.
fn speed(parts: &[Part], replica: &[String]) -> Option<f64> {
    let own = parts.iter().filter(|part| replica_of(part) == replica);
    let chunks = Vec::from_iter(own.flat_map(|part| part.chunks.iter().cloned()));
    let (chunks, mut samples) = (ChunkSamples::new(chunks, "compaction".into()), SampleBuffer::default());
    chunks.read(TimeRange::ALL, &mut samples).ok()?;
    let floats = samples.timestamps.iter().copied().zip(samples.values.iter().copied());
    let histograms = samples.histograms.iter();
    let points = Vec::from_iter(floats.chain(histograms.map(|sample| (sample.at, sample.histogram.count))));
    let (mut rise, mut elapsed) = (0.0, 0);
    for pair in points.windows(2) {
        let (step, interval) = (pair[1].1 - pair[0].1, pair[1].0.abs_diff(pair[0].0));
        if step >= 0.0 && interval <= NEAR_MS {
            (rise, elapsed) = (rise + step, elapsed + interval);
        }
    }
    (elapsed > 0).then(|| rise / elapsed as f64)
}
