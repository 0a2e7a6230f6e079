//! The planner: a pure function from the blocks of one stream (compaction group) to the work that can start now.
//!
//! A block's `sources` name its uploads, the level-1 blocks whose samples it holds, and its revisions, which are IDs
//! that record later changes. The sources alone decide whether a block is redundant and whether its downsampled blocks
//! are up to date, so an interrupted job leaves no state that the next plan needs.

mod candidate;
mod job;
mod obstacle;
mod lineage;
mod partitions;
mod merge;

pub(super) use candidate::{Candidate, Section};
pub(super) use job::{Job, Kind};
pub(super) use lineage::Lineage;
pub(super) use obstacle::{Obstacle, Why};

use super::{
    retention::{Periods, has_expired},
    revision::is_manual_revision,
};
use crate::{
    block::{BlockFormat, Partition},
    chunk::aggregate::{RESOLUTION_1H, RESOLUTION_5M},
};
use lineage::Need;
use model::time::Timestamp;
use std::collections::{HashMap, HashSet};
use ulid::Ulid;

const HOUR: i64 = 3_600_000;

/// Lengths of the aligned time ranges that blocks are merged into, in milliseconds.
pub(super) const RANGES: [i64; 4] = [2 * HOUR, 8 * HOUR, 48 * HOUR, 14 * 24 * HOUR];

/// Length of the aligned time ranges that decide when to downsample. A block is downsampled once no more blocks are
/// expected in the range in which it ends.
const DOWNSAMPLING_RANGE: i64 = RANGES[2];

/// How long to wait for late uploads. If no block reaches the end of a range, the range counts as complete this long
/// after its end.
const UPLOAD_GRACE: i64 = 4 * HOUR;

/// The inputs to planning other than the blocks: the current time, retention, disk space and which kinds of work are
/// allowed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) now: Timestamp,
    /// The current time as used for retention: `now`, corrected if the local clock is far ahead of the bucket's.
    pub(super) trusted_now: Timestamp,
    pub(super) retention: Periods,
    /// Whether to plan marking expired blocks for deletion.
    pub(super) expire: bool,
    /// Whether to plan jobs that write blocks.
    pub(super) write: bool,
    /// Whether to plan merges. If not, downsampling is limited to updating existing downsampled blocks.
    pub(super) merge: bool,
    pub(super) downsample: bool,
    /// The largest total size of a merge's inputs.
    pub(super) bytes_max: u64,
    /// The longest time range into which blocks are merged, because of a retention by size.
    pub(super) range_max: i64,
    /// The format of the blocks whose 2-day range is over.
    pub(super) format: BlockFormat,
    /// Whether to plan converting existing blocks to `format`.
    pub(super) convert: bool,
}

/// The work that can start now. No block is the input of two jobs.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Blocks whose samples are all in other blocks.
    pub(super) superseded: Vec<Ulid>,
    /// Blocks that are past their retention.
    pub(super) expired: Vec<Ulid>,
    pub(super) jobs: Vec<Job>,
    /// The reasons why work that is due cannot start. The list is complete only if the plan contains no work.
    pub(super) obstacles: Vec<Obstacle>,
}

/// Plans one round of work for the blocks of one compaction group.
pub(super) fn plan(blocks: &[Candidate], policy: &Policy) -> Plan {
    let mut plan = Plan::default();
    let mut live: Vec<&Candidate> = blocks.iter().collect();
    live.sort_by_key(|block| (block.min_time, block.ulid));
    let mut planner = Planner::new(&live, policy);
    let mut remove = |live: &mut Vec<_>, gone: &mut Vec<Ulid>, is_gone: fn(&Planner<'_>, &Candidate) -> bool| {
        gone.extend(
            live.extract_if(.., |block: &mut &Candidate| is_gone(&planner, block))
                .map(|block| block.ulid),
        );
        if !gone.is_empty() {
            planner = Planner::new(live, policy);
        }
    };
    remove(&mut live, &mut plan.superseded, |planner, block| {
        planner.is_superseded(block)
    });
    remove(&mut live, &mut plan.expired, |planner, block| planner.may_expire(block));
    if !policy.expire {
        plan.expired.clear();
    }
    for resolution in [0, RESOLUTION_5M, RESOLUTION_1H].into_iter().filter(|_| policy.write) {
        let level: Vec<_> = live
            .iter()
            .copied()
            .filter(|block| block.resolution == resolution)
            .collect();
        planner.plan_resolution(&level, &mut plan);
    }
    for job in &mut plan.jobs {
        // A rewrite never turns a columnar block into a much larger one.
        if job.kind != Kind::Rewrite || job.format == BlockFormat::Thanos {
            job.format = planner.format_until(job.max_time);
        }
    }
    if policy.convert {
        planner.plan_conversions(&live, &mut plan);
    }
    plan
}

/// The end of the 2-day range in which a block with this `max_time` ends.
pub(super) fn final_at(max_time: Timestamp) -> Timestamp {
    range_start(max_time.saturating_sub(1), DOWNSAMPLING_RANGE).saturating_add(DOWNSAMPLING_RANGE)
}

struct Planner<'a> {
    policy: &'a Policy,
    lineage: Lineage<'a>,
    /// The blocks that need downsampling, with the target resolution and the reason.
    underived: HashMap<Ulid, (i64, Need)>,
    /// The raw blocks that still need downsampling and are allowed to be downsampled.
    late: Vec<&'a Candidate>,
    fresh: Vec<&'a Candidate>,
    /// The downsampled blocks with samples that no raw block has any more.
    without_raw: Vec<&'a Candidate>,
    /// The end of the newest block.
    newest: Timestamp,
}

impl<'a> Planner<'a> {
    fn new(live: &[&'a Candidate], policy: &'a Policy) -> Self {
        let raw = live.iter().filter(|block| block.resolution == 0);
        let raw: HashSet<&Ulid> = raw.flat_map(|block| block.uploads()).collect();
        let lacks_raw = |block: &&Candidate| block.uploads().any(|source| !raw.contains(source));
        let mut planner = Self {
            without_raw: live.iter().copied().filter(lacks_raw).collect(),
            policy,
            lineage: Lineage::new(live),
            underived: HashMap::new(),
            late: Vec::new(),
            fresh: live.iter().copied().filter(|block| block.fresh).collect(),
            newest: live.iter().map(|block| block.max_time).max().unwrap_or(i64::MIN),
        };
        let underived = live
            .iter()
            .filter_map(|block| Some((block.ulid, planner.next_resolution(block)?)));
        planner.underived = underived.collect();
        let is_late = |block: &&Candidate| block.resolution == 0 && planner.downsampling_due(block).is_some();
        planner.late = live.iter().copied().filter(is_late).collect();
        planner
    }

    fn is_superseded(&self, block: &Candidate) -> bool {
        self.lineage.relatives(block).any(|other| other.supersedes(block))
            || (block.quarantined && self.lineage.is_held_at(block, block.resolution))
    }

    fn is_expired_at(&self, resolution: i64, block: &Candidate) -> bool {
        has_expired(
            self.policy.retention.of(resolution),
            block.max_time,
            self.policy.trusted_now,
        )
    }

    /// Whether a block's samples are still retained at `resolution`. They may outlast their own retention period there,
    /// if they are part of a longer block that has not expired.
    fn is_kept_at(&self, resolution: i64, block: &Candidate) -> bool {
        let is_kept = |other: &Candidate| other.is_mergeable() && !self.is_expired_at(resolution, other);
        !self.is_expired_at(resolution, block) || self.lineage.at(block, resolution).any(is_kept)
    }

    /// Whether a block is past its retention and no longer needed to update the coarser resolutions.
    fn may_expire(&self, block: &Candidate) -> bool {
        let is_expired = match block.resolution {
            0 => self.is_expired_at(0, block),
            resolution => !self.is_kept_at(resolution, block),
        };
        is_expired && self.downsampling_due(block).is_none() && self.is_needed_for_rebuild(block).is_none()
    }

    /// Returns why the block must be kept to rebuild its downsampled blocks later, even though they are up to date now.
    /// Returns `None` if it is not needed.
    fn is_needed_for_rebuild(&self, block: &Candidate) -> Option<Why> {
        let late = partners(block, &self.late).find(|other| self.may_join(&[block, other]));
        let late = late
            .filter(|_| self.may_downsample(block))
            .map(|other| Why::LateSamples(other.ulid));
        late.or(self.awaits_decision(block).then_some(Why::UndecidedDeletion))
    }

    /// Whether the block must be kept because of a deletion that can still be cancelled. If the deletion becomes final,
    /// the coarser blocks are rebuilt from this one.
    fn awaits_decision(&self, block: &Candidate) -> bool {
        let is_kept =
            |other: &Candidate| other.resolution > block.resolution && !self.is_expired_at(other.resolution, other);
        block.has_undecided_deletion
            && self.may_downsample(block)
            && !block.quarantined
            && self.lineage.relatives(block).any(is_kept)
    }

    fn may_downsample(&self, block: &Candidate) -> bool {
        self.is_downsampling_enabled(block) && !block.no_downsample && !block.no_query
    }

    /// Whether downsampling is enabled for this block. After a manual rewrite it is enabled regardless of the setting,
    /// because the removed samples would otherwise reappear from the downsampled blocks when this block expires.
    fn is_downsampling_enabled(&self, block: &Candidate) -> bool {
        let is_missed = |revision: &Ulid| {
            let mut others = self.lineage.relatives(block);
            others.any(|other| other.resolution > block.resolution && !other.reflects(revision))
        };
        self.policy.downsample || block.reflected().filter(|id| is_manual_revision(id)).any(is_missed)
    }

    /// Returns the resolution at which the block's samples are missing or outdated, and the reason. Ignores whether
    /// downsampling the block is allowed.
    fn next_resolution(&self, block: &Candidate) -> Option<(i64, Need)> {
        let need = |resolution| self.lineage.need(block, resolution);
        let is_kept = |resolution| self.is_kept_at(resolution, block);
        match block.resolution {
            0 if is_kept(RESOLUTION_5M) => Some((RESOLUTION_5M, need(RESOLUTION_5M)?)),
            // The 5m resolution has expired and the 1h resolution has not. A 5m block is still needed, to build the 1h
            // block from.
            0 if is_kept(RESOLUTION_1H) => match (need(RESOLUTION_5M)?, need(RESOLUTION_1H)?) {
                (Need::Missing, need) | (need, _) => Some((RESOLUTION_5M, need)),
            },
            RESOLUTION_5M if is_kept(RESOLUTION_1H) => Some((RESOLUTION_1H, need(RESOLUTION_1H)?)),
            _ => None,
        }
    }

    fn downsampling_due(&self, block: &Candidate) -> Option<&(i64, Need)> {
        self.underived.get(&block.ulid).filter(|_| self.may_downsample(block))
    }

    /// Whether a downsampled block is about to be rebuilt from a finer one, so that no work on it is worthwhile.
    fn awaits_rebuild(&self, block: &Candidate) -> bool {
        let mut origins = self.lineage.origins(block);
        origins.any(|origin| !origin.quarantined && self.downsampling_due(origin).is_some())
    }

    /// Whether no more uploads are expected for times before `end`.
    fn is_complete(&self, end: Timestamp) -> bool {
        let now = self.policy.now;
        end <= now && (end <= self.newest || end.saturating_add(UPLOAD_GRACE) <= now)
    }

    /// Whether no more blocks are expected in the downsampling range that contains a block's end time `max_time`.
    fn is_final(&self, max_time: Timestamp) -> bool {
        self.is_complete(final_at(max_time))
    }

    /// The format of a new block that ends at `max_time`.
    fn format_until(&self, max_time: Timestamp) -> BlockFormat {
        if self.is_final(max_time) {
            self.policy.format
        } else {
            BlockFormat::Thanos
        }
    }

    /// Plans the conversion of the blocks whose time range has no other work.
    fn plan_conversions(&self, blocks: &[&Candidate], plan: &mut Plan) {
        let (format, others) = (self.policy.format, plan.jobs.len());
        for block in blocks
            .iter()
            .filter(|block| block.format != format && self.is_final(block.max_time))
        {
            if block.quarantined
                || block.needs_rewrite
                || self.is_changing(block.min_time, block.max_time, &block.partition, &plan.jobs[..others])
            {
                continue;
            }
            match block.bytes <= self.policy.bytes_max {
                true => plan.jobs.push(Job {
                    format,
                    ..Job::new(Kind::Convert, &[block])
                }),
                false => plan
                    .obstacles
                    .push(self.obstacle(block, Why::ConversionSpace(block.bytes))),
            }
        }
    }

    /// Whether a time range of a partition may still change, because it overlaps one of `jobs`, or a block of any
    /// partition that is still within the consistency delay.
    fn is_changing(&self, min_time: Timestamp, max_time: Timestamp, partition: &Partition, jobs: &[Job]) -> bool {
        let overlaps =
            |job: &Job| job.min_time < max_time && min_time < job.max_time && job.partition.overlaps(partition);
        self.fresh.iter().any(|block| block.overlaps(min_time, max_time)) || jobs.iter().any(overlaps)
    }

    fn obstacle(&self, block: &Candidate, why: Why) -> Obstacle {
        Obstacle {
            block: block.ulid,
            why,
            delays_expiry: self.is_expired_at(block.resolution, block),
        }
    }

    fn plan_resolution(&self, blocks: &[&'a Candidate], plan: &mut Plan) {
        let mut jobs = self.merges(blocks, plan);
        let merged: HashSet<Ulid> = jobs.iter().flat_map(|job| job.inputs.clone()).collect();
        for block in blocks.iter().filter(|block| !merged.contains(&block.ulid)) {
            match self.next_job(block, blocks, &plan.jobs) {
                Ok(job) => jobs.extend(job),
                Err(why) => plan.obstacles.push(self.obstacle(block, why)),
            }
            let is_long = block.max_time.saturating_sub(block.min_time) > RANGES[3];
            let is_too_long = |other: &&Candidate| !self.has_mergeable_span(&[block, other]);
            if is_long && let Some(other) = partners(block, blocks).find(is_too_long) {
                plan.obstacles
                    .push(self.obstacle(block, Why::OverlapTooLong(other.ulid)));
            }
        }
        plan.jobs.append(&mut jobs);
    }

    /// Returns the downsampling or rewrite job for a block that is not merged in this round, or why due work must wait.
    /// `finer` holds the jobs already planned for finer resolutions.
    fn next_job(&self, block: &Candidate, blocks: &[&Candidate], finer: &[Job]) -> Result<Option<Job>, Why> {
        if block.quarantined {
            return Err(Why::Quarantined);
        }
        if self.awaits_rebuild(block) {
            return Ok(None);
        }
        if block.needs_rewrite && !block.fresh {
            return Ok(Some(Job::new(Kind::Rewrite, &[block])));
        }
        let is_expired = self.is_expired_at(block.resolution, block);
        let Some((resolution, need)) = self.underived.get(&block.ulid) else {
            let why = is_expired.then(|| self.is_needed_for_rebuild(block)).flatten();
            return why.map_or(Ok(None), Err);
        };
        let job = self.lineage.downsampling(block, *resolution, need);
        if !(job.is_rebuild || is_expired || (self.policy.merge && self.is_final(block.max_time))) {
            return Ok(None);
        }
        if !self.is_downsampling_enabled(block) {
            return if job.is_rebuild {
                Err(Why::DownsamplingDisabled)
            } else {
                Ok(None)
            };
        }
        // If the downsampled blocks still hold deleted samples, rebuild them at once, even if they will have to be
        // rebuilt again later.
        let is_urgent = !block.needs_rewrite
            && self
                .lineage
                .relatives(block)
                .any(|other| other.resolution > block.resolution && other.needs_rewrite)
            && !finer.iter().any(|job| block.overlaps(job.min_time, job.max_time));
        if block.no_downsample {
            Err(Why::NoDownsampleMark)
        } else if block.no_query {
            Err(Why::NoQueryMark)
        } else if is_urgent {
            Ok(Some(job))
        } else if !self.policy.merge && !job.is_rebuild {
            Err(Why::NotDownsampled)
        } else if self.is_changing(block.min_time, block.max_time, &block.partition, finer) {
            Err(Why::Fresh)
        } else if let Some(other) = self.awaited_partner(block, blocks) {
            Err(Why::AwaitsMerge(other.ulid))
        } else {
            Ok(Some(job))
        }
    }

    /// Finds an overlapping block that this raw block must be merged with before downsampling. Downsampling the two
    /// separately would lose samples that only one of them has in a shared window, so they are downsampled separately
    /// only if they can never be merged.
    fn awaited_partner<'b>(&self, block: &'b Candidate, blocks: &'b [&'b Candidate]) -> Option<&'b Candidate> {
        let partner = partners(block, blocks).find(|other| self.may_join(&[block, other]))?;
        // A partner with a wider partition brings the blocks of all partitions that it contains into the merge.
        let widest = if block.partition.union(&partner.partition) == block.partition {
            block
        } else {
            partner
        };
        let group = Vec::from_iter(partners(widest, blocks).chain([widest]));
        (!self.exceeds_index_limit(&group)).then_some(partner)
    }
}

/// The raw blocks that overlap a raw block and may be merged with it.
fn partners<'b>(block: &'b Candidate, blocks: &'b [&'b Candidate]) -> impl Iterator<Item = &'b Candidate> {
    let blocks = if block.resolution == 0 && block.is_mergeable() {
        blocks
    } else {
        &[]
    };
    let is_partner = |other: &&Candidate| other.ulid != block.ulid && other.is_mergeable() && other.meets(block);
    blocks.iter().copied().filter(is_partner)
}

pub(super) fn range_start(at: Timestamp, length: i64) -> Timestamp {
    at.saturating_sub(at.rem_euclid(length))
}

/// The outcome of planning until nothing is left to do.
pub(super) struct Forecast {
    pub(super) rounds: Vec<Plan>,
    /// The reasons why some work would remain undone after all rounds.
    pub(super) obstacles: Vec<Obstacle>,
    /// All blocks that exist at any point of the forecast: the initial ones and every job's result.
    pub(super) blocks: HashMap<Ulid, Candidate>,
    /// The inputs of each new block.
    pub(super) inputs: HashMap<Ulid, Vec<Ulid>>,
}

/// Limit on the rounds of a forecast, far above what is needed. It keeps a planner bug from hanging an HTTP request.
const ROUNDS_MAX: usize = 1000;

/// Whether `ulid` is the placeholder ID of a block that exists only in a forecast.
pub(super) fn is_placeholder(ulid: Ulid) -> bool {
    ulid.timestamp_ms() == Ulid(u128::MAX).timestamp_ms()
}

/// Plans all rounds, assuming that every job succeeds and changes something. Results get placeholder ids and the size
/// of their inputs. Also returns the blocks that are left in the end.
pub(super) fn forecast(mut live: Vec<Candidate>, policy: &Policy) -> (Forecast, Vec<Candidate>) {
    let mut forecast = Forecast {
        rounds: Vec::new(),
        obstacles: Vec::new(),
        inputs: HashMap::new(),
        blocks: live.iter().map(|block| (block.ulid, block.clone())).collect(),
    };
    loop {
        let round = plan(&live, policy);
        let mut gone: HashSet<Ulid> = round.superseded.iter().chain(&round.expired).copied().collect();
        if (gone.is_empty() && round.jobs.is_empty()) || forecast.rounds.len() == ROUNDS_MAX {
            forecast.obstacles = round.obstacles;
            return (forecast, live);
        }
        for job in &round.jobs {
            let ulid = Ulid(u128::MAX << 80 | forecast.blocks.len() as u128);
            let result = job.result(|id| &forecast.blocks[id], ulid, false);
            forecast.blocks.insert(ulid, result.clone());
            forecast.inputs.insert(ulid, job.inputs.clone());
            live.push(result);
            gone.extend(job.retired());
        }
        live.retain(|block| !gone.contains(&block.ulid));
        forecast.rounds.push(round);
    }
}

#[cfg(test)]
mod tests;
