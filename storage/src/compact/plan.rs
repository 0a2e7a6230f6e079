//! The planner: a pure function from the blocks of one stream to the work that can start now.
//!
//! A block's `sources` name the level-1 blocks whose samples it holds. They alone decide whether a block is redundant
//! and whether it has been downsampled, so an interrupted job leaves no state that the next plan needs.

use super::retention::{Periods, has_expired, millis};
use crate::chunk::aggregate::{RESOLUTION_1H, RESOLUTION_5M};
use model::time::Timestamp;
use std::collections::{BTreeMap, HashMap, HashSet};
use ulid::Ulid;

const HOUR: i64 = 3_600_000;

/// The aligned time ranges that blocks are merged into.
pub(super) const RANGES: [i64; 4] = [2 * HOUR, 8 * HOUR, 48 * HOUR, 14 * 24 * HOUR];

/// A block is downsampled when the range of this length that it ends in is complete.
const DOWNSAMPLING_RANGE: i64 = RANGES[2];

/// A range that no block fills to its end counts as complete this long after its end.
const UPLOAD_GRACE: i64 = 4 * HOUR;

/// Bounds the memory and open mappings of a job. Larger groups are merged through the smaller ranges first.
const INPUTS_MAX: usize = 96;

/// The index format ends at 64 GiB.
const INDEX_BYTES_MAX: u64 = 48 << 30;

/// What the planner knows about a block that is not marked for deletion.
#[derive(Debug, Clone, Default)]
pub(super) struct Candidate {
    pub(super) ulid: Ulid,
    pub(super) resolution: i64,
    pub(super) min_time: Timestamp,
    /// Exclusive.
    pub(super) max_time: Timestamp,
    pub(super) level: u32,
    /// Sorted, distinct and not empty.
    pub(super) sources: Vec<Ulid>,
    pub(super) bytes: u64,
    pub(super) index_bytes: u64,
    /// Younger than the consistency delay, so more copies may follow.
    pub(super) fresh: bool,
    pub(super) no_compact: bool,
    pub(super) no_downsample: bool,
    pub(super) no_query: bool,
    pub(super) quarantined: bool,
    /// Its objects differ from its `meta.json`.
    pub(super) incomplete: bool,
    /// A deletion request or a series retention rule has not been applied to it.
    pub(super) needs_rewrite: bool,
}

impl Candidate {
    fn is_mergeable(&self) -> bool {
        !self.no_compact && !self.no_query
    }

    fn overlaps(&self, min_time: Timestamp, max_time: Timestamp) -> bool {
        self.min_time < max_time && min_time < self.max_time
    }

    /// Whether it holds everything that `other` does. The order is strict, so two blocks never supersede each other.
    fn supersedes(&self, other: &Self) -> bool {
        let rank = |block: &Self| (block.sources.len(), block.level, block.ulid);
        self.resolution == other.resolution
            && rank(self) > rank(other)
            && !self.quarantined
            && !self.incomplete
            && (!self.no_query || other.no_query)
            && self.min_time <= other.min_time
            && self.max_time >= other.max_time
            && other.sources.iter().all(|id| self.sources.binary_search(id).is_ok())
    }
}

/// The settings and circumstances of a plan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) now: Timestamp,
    pub(super) retention: Periods,
    pub(super) merge: bool,
    pub(super) downsample: bool,
    /// The largest total size of a merge's inputs.
    pub(super) bytes_max: u64,
}

/// What a job does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Merge,
    /// To this resolution.
    Downsample(i64),
    /// Applies deletion requests and series retention.
    Rewrite,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Merge => "compact",
            Kind::Downsample(_) => "downsample",
            Kind::Rewrite => "rewrite",
        }
    }
}

/// Writes one block from others.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Job {
    pub(super) kind: Kind,
    pub(super) inputs: Vec<Ulid>,
    pub(super) min_time: Timestamp,
    pub(super) max_time: Timestamp,
    /// Of the inputs.
    pub(super) bytes: u64,
}

impl Job {
    pub(super) fn new(kind: Kind, inputs: &[&Candidate]) -> Self {
        Self {
            kind,
            inputs: inputs.iter().map(|block| block.ulid).collect(),
            min_time: inputs.iter().map(|block| block.min_time).min().unwrap_or(0),
            max_time: inputs.iter().map(|block| block.max_time).max().unwrap_or(0),
            bytes: inputs.iter().map(|block| block.bytes).sum(),
        }
    }
}

/// The work that can start now. No block occurs twice.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Blocks whose samples are all in another block.
    pub(super) superseded: Vec<Ulid>,
    /// Blocks that are past their retention.
    pub(super) expired: Vec<Ulid>,
    pub(super) jobs: Vec<Job>,
    /// Merges that were left out because of their size.
    pub(super) oversized: usize,
}

/// Plans one round for the blocks of one stream.
pub(super) fn plan(blocks: &[Candidate], policy: &Policy) -> Plan {
    let mut plan = Plan::default();
    let mut by_source: HashMap<Ulid, Vec<&Candidate>> = HashMap::new();
    for block in blocks {
        for source in &block.sources {
            by_source.entry(*source).or_default().push(block);
        }
    }
    let mut live = Vec::new();
    for block in blocks {
        let mut relatives = block.sources.first().into_iter().flat_map(|source| &by_source[source]);
        match relatives.any(|other| other.supersedes(block)) {
            true => plan.superseded.push(block.ulid),
            false => live.push(block),
        }
    }
    live.sort_by_key(|block| (block.min_time, block.ulid));
    let planner = Planner::new(&live, policy);
    live.retain(|block| {
        let expired = planner.may_remove(block);
        plan.expired.extend(expired.then_some(block.ulid));
        !expired
    });
    for resolution in [0, RESOLUTION_5M, RESOLUTION_1H] {
        let level = live.iter().copied().filter(|block| block.resolution == resolution);
        planner.plan_resolution(level.collect(), &mut plan);
    }
    plan
}

struct Planner<'a> {
    policy: &'a Policy,
    /// The resolution and source of everything in a usable downsampled block.
    downsampled: HashSet<(i64, Ulid)>,
    fresh: Vec<&'a Candidate>,
    /// The end of the newest block.
    newest: Timestamp,
}

impl<'a> Planner<'a> {
    fn new(live: &[&'a Candidate], policy: &'a Policy) -> Self {
        let is_usable = |block: &&&Candidate| !(block.quarantined || block.incomplete || block.no_query);
        let coarse = live.iter().filter(is_usable).filter(|block| block.resolution > 0);
        let downsampled = coarse.flat_map(|block| block.sources.iter().map(|source| (block.resolution, *source)));
        Self {
            policy,
            downsampled: downsampled.collect(),
            fresh: live.iter().copied().filter(|block| block.fresh).collect(),
            newest: live.iter().map(|block| block.max_time).max().unwrap_or(i64::MIN),
        }
    }

    fn is_expired_at(&self, resolution: i64, block: &Candidate) -> bool {
        has_expired(self.policy.retention.of(resolution), block.max_time, self.policy.now)
    }

    /// Retention waits until the coarser resolutions that are still wanted exist.
    fn may_remove(&self, block: &Candidate) -> bool {
        self.is_expired_at(block.resolution, block) && self.missing_resolution(block).is_none()
    }

    /// The resolution that the block still has to be downsampled to.
    fn missing_resolution(&self, block: &Candidate) -> Option<i64> {
        let lacks = |resolution| (block.sources.iter()).any(|id| !self.downsampled.contains(&(resolution, *id)));
        let wants = |resolution| lacks(resolution) && !self.is_expired_at(resolution, block);
        match block.resolution {
            _ if !self.policy.downsample || block.no_downsample || block.no_query => None,
            0 if wants(RESOLUTION_5M) || (lacks(RESOLUTION_5M) && wants(RESOLUTION_1H)) => Some(RESOLUTION_5M),
            RESOLUTION_5M if wants(RESOLUTION_1H) => Some(RESOLUTION_1H),
            _ => None,
        }
    }

    /// Whether no more blocks are expected before `end`.
    fn is_complete(&self, end: Timestamp) -> bool {
        let now = self.policy.now;
        end <= now && (end <= self.newest || end.saturating_add(UPLOAD_GRACE) <= now)
    }

    /// Whether a time range may still change: it has a fresh block, or one of the `finer` jobs.
    fn is_changing(&self, min_time: Timestamp, max_time: Timestamp, finer: &[Job]) -> bool {
        self.fresh.iter().any(|block| block.overlaps(min_time, max_time))
            || finer
                .iter()
                .any(|job| job.min_time < max_time && min_time < job.max_time)
    }

    fn plan_resolution(&self, mut blocks: Vec<&Candidate>, plan: &mut Plan) {
        blocks.retain(|block| !block.quarantined);
        let mut jobs = self.merges(&blocks, plan);
        let merged: HashSet<Ulid> = jobs.iter().flat_map(|job| job.inputs.clone()).collect();
        for block in blocks.iter().filter(|block| !merged.contains(&block.ulid)) {
            let end = range_start(block.max_time.saturating_sub(1), DOWNSAMPLING_RANGE);
            let is_final = self.is_complete(end.saturating_add(DOWNSAMPLING_RANGE));
            if block.needs_rewrite && !block.fresh {
                jobs.push(Job::new(Kind::Rewrite, &[block]));
            } else if let Some(resolution) = self.missing_resolution(block)
                && ((is_final && !awaits_merge(block, &blocks)) || self.is_expired_at(block.resolution, block))
                && !self.is_changing(block.min_time, block.max_time, &plan.jobs)
            {
                jobs.push(Job::new(Kind::Downsample(resolution), &[block]));
            }
        }
        plan.jobs.append(&mut jobs);
    }

    /// Merges each block into the largest complete range around it.
    fn merges(&self, blocks: &[&Candidate], plan: &mut Plan) -> Vec<Job> {
        let is_mergeable = |block: &&Candidate| self.policy.merge && block.is_mergeable();
        let mut left: Vec<&Candidate> = blocks.iter().copied().filter(is_mergeable).collect();
        let retention = left.first().map(|block| self.policy.retention.of(block.resolution));
        let retention = retention.filter(|period| !period.is_zero()).map_or(i64::MAX, millis);
        let mut jobs = Vec::new();
        for length in RANGES.into_iter().rev() {
            let is_smallest = length == RANGES[0];
            // A block expires as a whole, so its length is how much longer than the retention it keeps samples.
            if !is_smallest && length > retention / 2 {
                continue;
            }
            let mut groups: BTreeMap<Timestamp, Vec<&Candidate>> = BTreeMap::new();
            for block in left.drain(..) {
                let start = range_start(block.min_time, length);
                if block.max_time <= start.saturating_add(length) {
                    groups.entry(start).or_default().push(block);
                }
            }
            for (start, mut group) in groups.into_iter().filter(|(_, group)| group.len() > 1) {
                let end = start.saturating_add(length);
                if is_smallest {
                    group.truncate(INPUTS_MAX);
                }
                let job = Job::new(Kind::Merge, &group);
                let index_bytes: u64 = group.iter().map(|block| block.index_bytes).sum();
                let is_due = (is_smallest || self.is_complete(end)) && !self.is_changing(start, end, &plan.jobs);
                let fits = job.bytes <= self.policy.bytes_max && index_bytes <= INDEX_BYTES_MAX;
                plan.oversized += usize::from(is_due && !fits);
                match is_due && fits && group.len() <= INPUTS_MAX {
                    true => jobs.push(job),
                    false => left.append(&mut group),
                }
            }
        }
        jobs
    }
}

/// Whether a raw block overlaps another that it has yet to be merged with, for example for lack of disk space.
/// Downsampling them separately would lose the samples that only one of them has in a shared window.
fn awaits_merge(block: &Candidate, blocks: &[&Candidate]) -> bool {
    let is_partner = |other: &&Candidate| {
        other.ulid != block.ulid && other.is_mergeable() && other.overlaps(block.min_time, block.max_time)
    };
    block.resolution == 0 && block.is_mergeable() && blocks.iter().any(is_partner)
}

pub(super) fn range_start(at: Timestamp, length: i64) -> Timestamp {
    at.saturating_sub(at.rem_euclid(length))
}

/// The plans of all rounds until nothing is left to do, assuming that every job succeeds. Results get placeholder ids
/// and the size of their inputs.
pub(super) fn forecast(mut blocks: Vec<Candidate>, policy: &Policy) -> (Vec<Plan>, Vec<Candidate>) {
    let (mut rounds, mut results) = (Vec::new(), 0);
    loop {
        let round = plan(&blocks, policy);
        let mut gone: HashSet<Ulid> = round.superseded.iter().chain(&round.expired).copied().collect();
        if gone.is_empty() && round.jobs.is_empty() {
            return (rounds, blocks);
        }
        let by_id: HashMap<Ulid, &Candidate> = blocks.iter().map(|block| (block.ulid, block)).collect();
        let mut written = Vec::new();
        for job in &round.jobs {
            let inputs: Vec<&Candidate> = job.inputs.iter().map(|id| by_id[id]).collect();
            results += 1;
            written.push(result_of(job, &inputs, Ulid::from_parts(0, results)));
            if !matches!(job.kind, Kind::Downsample(_)) {
                gone.extend(&job.inputs);
            }
        }
        blocks.retain(|block| !gone.contains(&block.ulid));
        blocks.append(&mut written);
        rounds.push(round);
    }
}

/// The block that a job writes.
pub(super) fn result_of(job: &Job, inputs: &[&Candidate], ulid: Ulid) -> Candidate {
    let mut sources: Vec<Ulid> = inputs.iter().flat_map(|block| block.sources.clone()).collect();
    sources.sort_unstable();
    sources.dedup();
    let level = inputs.iter().map(|block| block.level).max().unwrap_or(0);
    let (resolution, level) = match job.kind {
        Kind::Downsample(resolution) => (resolution, level),
        Kind::Merge | Kind::Rewrite => (inputs[0].resolution, level.saturating_add(1)),
    };
    let keeps_marks = job.kind == Kind::Rewrite;
    Candidate {
        ulid,
        resolution,
        min_time: job.min_time,
        max_time: job.max_time,
        level,
        sources,
        bytes: job.bytes,
        no_compact: keeps_marks && inputs[0].no_compact && !inputs[0].quarantined,
        no_downsample: keeps_marks && inputs[0].no_downsample,
        no_query: keeps_marks && inputs[0].no_query,
        ..Candidate::default()
    }
}

#[cfg(test)]
mod tests;
