//! Divides the blocks of an aligned time range into merges by their partitions.
//!
//! Each partition is merged by itself. Partitions overlap if the tenant's size has changed, or if a block has none. They
//! are then merged into their union, but only where that is cheap, or where exact downsampling requires it.

use super::{
    RANGES,
    candidate::Candidate,
    job::{Job, Kind},
    range_start,
};
use crate::block::Partition;
use std::collections::BTreeMap;

/// A merge of different partitions is cheap if it is at most this many times as large as that of the largest alone.
const GROWTH_MAX: u64 = 4;

type Blocks<'a> = Vec<&'a Candidate>;

/// The blocks of a time range, divided.
#[derive(Default)]
pub(super) struct Division<'a> {
    /// The inputs of each merge.
    pub(super) merges: Vec<Blocks<'a>>,
    /// The blocks that are left to shorter ranges.
    pub(super) rest: Blocks<'a>,
}

/// Divides `blocks`, which lie in one aligned range of `length`. `fits` tells whether a merge is within the limits.
pub(super) fn divide<'a>(blocks: Blocks<'a>, length: i64, fits: impl Fn(&[&Candidate]) -> bool) -> Division<'a> {
    let mut division = Division::default();
    for mut parts in overlapping(blocks) {
        if parts.len() == 1 {
            division.merges.append(&mut parts);
            continue;
        }
        let all = parts.concat();
        let bytes = |blocks: &Blocks<'_>| blocks.iter().map(|block| block.bytes).fold(0, u64::saturating_add);
        let is_cheap = parts
            .iter()
            .any(|part| bytes(part).saturating_mul(GROWTH_MAX) >= bytes(&all));
        if needs_union(&all, length) {
            // Merge within the partitions first, because that work is shared, and the union may never fit.
            let (copies, single): (Vec<_>, Vec<_>) = parts.into_iter().partition(|part| part.len() > 1);
            if copies.is_empty() {
                division.merges.push(all);
            } else {
                division.merges.extend(copies);
                division.rest.extend(single.concat());
            }
        } else if is_cheap && fits(&all) {
            division.merges.push(all);
        } else {
            for part in parts {
                // A block that spans another partition's samples would have to be merged with them.
                if meets_other_partition(&part, &all) {
                    division.rest.extend(part);
                } else {
                    division.merges.push(part);
                }
            }
        }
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
