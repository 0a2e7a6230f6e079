//! Divides the blocks of an aligned time range into merges by their partitions.
//!
//! Each partition is merged by itself. Partitions overlap if the tenant's size has changed, or if a block has none.
//! They are then merged into their union, but only where that is cheap, or where exact downsampling requires it.

use super::{
    RANGES,
    candidate::Candidate,
    job::{Job, Kind},
    range_start,
};
use crate::block::Partition;
use std::collections::BTreeMap;

/// A merge of different partitions is cheap if it is at most this many times as large as the merge of the largest
/// partition alone.
const GROWTH_MAX: u64 = 4;

type Blocks<'a> = Vec<&'a Candidate>;

/// The merges of a time range, and the blocks that are left to shorter ranges.
#[derive(Default)]
pub(super) struct Division<'a> {
    pub(super) jobs: Vec<Job>,
    pub(super) rest: Blocks<'a>,
}

impl Division<'_> {
    pub(super) fn append(&mut self, mut other: Self) {
        self.jobs.append(&mut other.jobs);
        self.rest.append(&mut other.rest);
    }
}

/// Divides `blocks`, which lie in one aligned range of `length`. `fits` tells whether a merge is within the limits, and
/// `merge` plans one if it is due.
pub(super) fn divide<'a>(
    blocks: Blocks<'a>,
    length: i64,
    fits: impl Fn(&[&Candidate]) -> bool,
    mut merge: impl FnMut(Blocks<'a>) -> Division<'a>,
) -> Division<'a> {
    let mut division = Division::default();
    for parts in overlapping(blocks) {
        let (all, mut separate) = (parts.concat(), Division::default());
        let bytes = |blocks: &Blocks<'_>| blocks.iter().map(|block| block.bytes).fold(0, u64::saturating_add);
        let total = bytes(&all);
        let is_cheap = |part: &Blocks<'_>| bytes(part).saturating_mul(GROWTH_MAX) >= total;
        let is_needed = parts.len() > 1 && needs_union(&all, length);
        if parts.len() == 1 || (!is_needed && parts.iter().any(is_cheap) && fits(&all)) {
            division.append(merge(all));
            continue;
        }
        // Merge within partitions first, even if their union is needed: compactors can divide those merges among them,
        // and they are more likely to fit the limits.
        for part in parts {
            // A block that spans another partition's samples would have to be merged with them.
            if is_needed || !meets_other_partition(&part, &all) {
                separate.append(merge(part));
            } else {
                separate.rest.extend(part);
            }
        }
        division.append(if is_needed && separate.jobs.is_empty() {
            merge(all)
        } else {
            separate
        });
    }
    division
}

/// Groups `blocks` by partition, and the partitions into sets that overlap. The widest of each set comes first.
fn overlapping(blocks: Blocks<'_>) -> Vec<Vec<Blocks<'_>>> {
    let mut parts = BTreeMap::<&Partition, Blocks<'_>>::new();
    for block in blocks {
        parts.entry(&block.partition).or_default().push(block);
    }
    let mut sets: Vec<(Partition, Vec<Blocks<'_>>)> = Vec::new();
    for (partition, part) in parts {
        let (mut union, mut set) = (partition.clone(), Vec::new());
        for (other, mut parts) in sets.extract_if(.., |(other, _)| other.overlaps(partition)) {
            union = union.union(&other);
            set.append(&mut parts);
        }
        set.push(part);
        sets.push((union, set));
    }
    sets.into_iter().map(|(_, set)| set).collect()
}

/// Whether different partitions may share a downsampling window, and no shorter range can merge them.
fn needs_union(all: &[&Candidate], length: i64) -> bool {
    let shorter = RANGES.into_iter().rfind(|shorter| *shorter < length);
    let mut long = all
        .iter()
        .filter(|block| shorter.is_none_or(|shorter| !is_aligned(block, shorter)));
    long.any(|block| meets_other_partition(&[block], all))
}

/// Whether the merge of `part` would share series and a range of the shortest length with another partition of `all`.
fn meets_other_partition(part: &[&Candidate], all: &[&Candidate]) -> bool {
    let job = Job::new(Kind::Merge, part);
    let min_time = range_start(job.min_time, RANGES[0]);
    let max_time = range_start(job.max_time.saturating_sub(1), RANGES[0]).saturating_add(RANGES[0]);
    all.iter().any(|other| {
        other.overlaps(min_time, max_time)
            && other.partition != job.partition
            && other.partition.overlaps(&job.partition)
    })
}

/// Whether a block lies within one aligned range of `length`.
pub(super) fn is_aligned(block: &Candidate, length: i64) -> bool {
    block.max_time <= range_start(block.min_time, length).saturating_add(length)
}
