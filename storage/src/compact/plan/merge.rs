//! Chooses the blocks of one resolution that are merged.

use super::{
    Plan, Planner, RANGES,
    candidate::Candidate,
    job::{Job, Kind},
    obstacle::Why,
    partitions::{Division, divide, is_aligned},
    range_start,
};
use crate::{
    block::BlockFormat,
    compact::{deletions::Coverage, retention::millis},
};
use model::time::Timestamp;
use std::collections::{BTreeMap, HashMap, HashSet};
use ulid::Ulid;

/// Maximum inputs of a merge, which bounds its memory and mappings. Larger groups are first merged in smaller time
/// ranges.
const INPUTS_MAX: usize = 96;

/// Limit on the estimated index size of a merge, below the format's maximum of 64 GiB.
const INDEX_BYTES_MAX: u64 = 48 << 30;

/// How many uploads are assumed to have each series, when the index of their merge is estimated.
const COPIES: u64 = 3;

/// Maximum time span of a merge of overlapping blocks that crosses the aligned compaction ranges: twice Prometheus's
/// longest block. Without a limit, an import that overlaps a year of live data would be merged with it into one block.
const SPAN_MAX: i64 = 62 * 86_400_000;

impl<'a> Planner<'a> {
    /// Plans the merges of `blocks`, which have the same resolution and are sorted by time.
    pub(super) fn merges(&self, blocks: &[&'a Candidate], plan: &mut Plan) -> Vec<Job> {
        let mut left: Vec<&Candidate> = blocks.iter().copied().filter(|block| block.is_mergeable()).collect();
        let mut jobs = self.splices(&left, plan);
        if self.policy.merge {
            let remove = |left: &mut Vec<&Candidate>, jobs: &[Job]| {
                let taken: HashSet<&Ulid> = jobs.iter().flat_map(|job| &job.inputs).collect();
                left.retain(|block| !taken.contains(&block.ulid));
            };
            remove(&mut left, &jobs);
            jobs.extend(self.range_merges(left.clone(), plan));
            remove(&mut left, &jobs);
            let overlaps = self.overlap_merges(&left, &jobs, plan);
            jobs.extend(overlaps);
        }
        jobs
    }

    /// Plans merges that replace part of a long downsampled block with windows rebuilt from a shorter raw block.
    fn splices(&self, blocks: &[&'a Candidate], plan: &mut Plan) -> Vec<Job> {
        let mut widest: Vec<&Candidate> = blocks.iter().copied().filter(|block| block.resolution > 0).collect();
        widest.retain(|block| self.lineage.at(block, block.resolution).next().is_some());
        widest.sort_by_cached_key(|block| (std::cmp::Reverse(block.uploads().count()), block.ulid));
        let (mut jobs, mut taken) = (Vec::new(), HashSet::new());
        for old in widest {
            let mut group = vec![old];
            for new in self.lineage.at(old, old.resolution) {
                let is_apart = |other: &&Candidate| !other.overlaps(new.min_time, new.max_time);
                if new.is_mergeable() && !taken.contains(&new.ulid) && group[1..].iter().all(is_apart) {
                    group.push(new);
                }
            }
            group.truncate(INPUTS_MAX);
            let is_waiting = group.iter().any(|block| self.awaits_rebuild(block));
            if group.len() < 2 || taken.contains(&old.ulid) || is_waiting || !self.is_feasible(&group, plan) {
                continue;
            }
            taken.extend(group.iter().map(|block| block.ulid));
            let proven = group[1..].iter().filter(|new| self.lineage.can_replace_range(new, old));
            jobs.push(Job {
                is_rebuild: true,
                cuts: proven.map(|new| (new.min_time, new.max_time)).collect(),
                ..Job::new(Kind::Merge, &group)
            });
        }
        jobs
    }

    /// Plans merges of the blocks within each aligned time range, preferring the longest range that is ready to be
    /// merged.
    fn range_merges(&self, mut left: Vec<&'a Candidate>, plan: &mut Plan) -> Vec<Job> {
        let longest = left.first().map_or(0, |block| self.longest_range(block.resolution));
        let mut jobs = Vec::new();
        for length in RANGES.into_iter().rev().filter(|length| *length <= longest) {
            let mut groups: BTreeMap<Timestamp, Vec<&Candidate>> = BTreeMap::new();
            for block in left.drain(..).filter(|block| is_aligned(block, length)) {
                groups
                    .entry(range_start(block.min_time, length))
                    .or_default()
                    .push(block);
            }
            for (start, blocks) in groups {
                let fits = |group: &[&Candidate]| self.infeasibility(group).is_none();
                let mut division = divide(blocks, length, fits, |group| {
                    self.range_merge(group, start, length, plan)
                });
                jobs.append(&mut division.jobs);
                left.append(&mut division.rest);
            }
        }
        jobs
    }

    /// Plans the merge of `group`, which lies in the aligned range from `start`, if it is due and feasible.
    fn range_merge(
        &self,
        mut group: Vec<&'a Candidate>,
        start: Timestamp,
        length: i64,
        plan: &mut Plan,
    ) -> Division<'a> {
        let mut rest = self.keep_backfill_apart(&mut group);
        let (is_smallest, end) = (length == RANGES[0], start.saturating_add(length));
        // Leave too many inputs to shorter ranges only if one partition has that many: shorter ranges reduce the blocks
        // per partition, but not the number of partitions.
        let mut counts = HashMap::<_, usize>::new();
        group
            .iter()
            .for_each(|block| *counts.entry(&block.partition).or_default() += 1);
        if is_smallest || counts.values().all(|count| *count <= INPUTS_MAX) {
            rest.extend(group.drain(INPUTS_MAX.min(group.len())..));
        }
        let job = Job::new(Kind::Merge, &group);
        let is_due = (2..=INPUTS_MAX).contains(&group.len())
            && (is_smallest || self.is_complete(end))
            && !self.is_changing(start, end, &job.partition, &plan.jobs)
            && self.keeps_origins_apart(&group);
        let jobs = Vec::from_iter((is_due && self.is_feasible(&group, plan)).then_some(job));
        if jobs.is_empty() {
            rest.append(&mut group);
        }
        Division { jobs, rest }
    }

    /// If `group` overlaps a time range whose raw data has expired, reduces it to blocks that overlap each other, and
    /// returns the blocks that were taken out. Without this, backfill could be merged with raw data of another time.
    /// The result would appear to cover the whole span between them, and queries would skip the downsampled data in
    /// that span.
    fn keep_backfill_apart(&self, group: &mut Vec<&'a Candidate>) -> Vec<&'a Candidate> {
        let is_in_expired_time = |block: &&Candidate| {
            let mut windows = self.without_raw.iter();
            block.resolution == 0 && windows.any(|other| other.overlaps(block.min_time, block.max_time))
        };
        if !group.iter().any(is_in_expired_time) {
            return Vec::new();
        }
        group.sort_by_key(|block| (block.min_time, block.ulid));
        let mut runs = Vec::<Vec<&Candidate>>::new();
        for block in group.drain(..) {
            let takes = |run: &&mut Vec<&Candidate>| {
                run.iter().any(|other| block.min_time < other.max_time)
                    && self.hides_no_windows(&[&run[..], &[block]].concat())
            };
            match runs.iter_mut().find(takes) {
                Some(run) => run.push(block),
                None => runs.push(vec![block]),
            }
        }
        if let Some(index) = runs.iter().position(|run| run.len() > 1) {
            *group = runs.remove(index);
        }
        runs.concat()
    }

    /// Whether merging `group` keeps all downsampled data visible. Queries and rebuilds prefer a raw block to the
    /// downsampled data derived from it, so the merged raw block must not extend over times for which only downsampled
    /// data is left.
    fn hides_no_windows(&self, group: &[&Candidate]) -> bool {
        let job = Job::new(Kind::Merge, group);
        let is_safe = |block: &Candidate, windows: &Candidate| {
            let (min, max) = (job.min_time.max(windows.min_time), job.max_time.min(windows.max_time));
            block.min_time <= min && max <= block.max_time && !windows.has_combined_windows_in(min, max)
        };
        group.iter().filter(|block| block.resolution == 0).all(|block| {
            let lacks_raw = |other: &&Candidate| self.without_raw.iter().any(|windows| windows.ulid == other.ulid);
            let mut derived = self.lineage.relatives(block).filter(lacks_raw);
            derived.all(|windows| is_safe(block, windows))
        })
    }

    /// Whether the overlapping blocks in `group` may be merged: the result must not span too long a time, or cause
    /// queries to skip data that exists only in downsampled blocks.
    pub(super) fn may_join(&self, group: &[&Candidate]) -> bool {
        self.has_mergeable_span(group) && self.hides_no_windows(group)
    }

    /// Plans merges of blocks that fit no aligned range, such as imported ones, with the blocks that overlap them.
    fn overlap_merges(&self, blocks: &[&'a Candidate], planned: &[Job], plan: &mut Plan) -> Vec<Job> {
        let (mut jobs, mut taken) = (Vec::new(), HashSet::new());
        let is_long = |block: &&Candidate| !is_aligned(block, self.longest_range(block.resolution));
        for long in blocks.iter().copied().filter(is_long) {
            let mut group = vec![long];
            for other in blocks.iter().filter(|other| other.meets(long)) {
                if other.ulid != long.ulid && !taken.contains(&other.ulid) && group.len() < INPUTS_MAX {
                    group.push(other);
                    if !self.may_join(&group) || !self.keeps_origins_apart(&group) {
                        group.pop();
                    }
                }
            }
            let job = Job::new(Kind::Merge, &group);
            let is_due = self.is_final(job.max_time)
                && !self.is_changing(job.min_time, job.max_time, &job.partition, &plan.jobs)
                && !self.is_changing(long.min_time, long.max_time, &long.partition, planned);
            if group.len() > 1 && !taken.contains(&long.ulid) && is_due && self.is_feasible(&group, plan) {
                taken.extend(job.inputs.iter().copied());
                jobs.push(job);
            }
        }
        jobs
    }

    /// Returns half the retention period, which limits a block's length. A block expires as a whole, so its oldest
    /// samples outlive the retention by that length.
    fn half_retention(&self, resolution: i64) -> i64 {
        let period = self.policy.retention.of(resolution);
        if period.is_zero() { i64::MAX } else { millis(period) / 2 }
    }

    fn longest_range(&self, resolution: i64) -> i64 {
        let mut allowed = RANGES
            .into_iter()
            .filter(|length| *length <= self.half_retention(resolution).min(self.policy.range_max));
        allowed.next_back().unwrap_or(RANGES[0])
    }

    /// Whether the block merged from the overlapping blocks in `group` would be short enough. The limit depends on the
    /// longest input, the retention by time and by size, and `SPAN_MAX`.
    pub(super) fn has_mergeable_span(&self, group: &[&Candidate]) -> bool {
        let length = |block: &&Candidate| block.max_time.saturating_sub(block.min_time);
        let longest = group.iter().map(length).max().unwrap_or(0);
        let job = Job::new(Kind::Merge, group);
        let allowed = self
            .half_retention(group[0].resolution)
            .max(longest.saturating_add(RANGES[2]));
        job.max_time.saturating_sub(job.min_time) <= allowed.min(SPAN_MAX).min(self.policy.range_max).max(longest)
    }

    /// Whether all blocks of `group` were downsampled from the same finer blocks (or none of their finer blocks still
    /// exists), and none awaits a rebuild. Downsampled blocks are merged only in that case, so that each can be
    /// replaced as a whole when the finer blocks change.
    fn keeps_origins_apart(&self, group: &[&Candidate]) -> bool {
        let origins = |block| self.lineage.origins(block).map(|origin| origin.ulid);
        group
            .iter()
            .all(|block| origins(block).eq(origins(group[0])) && !self.awaits_rebuild(block))
    }

    /// Whether merging `group` would need too large an index. A columnar block has no such limit.
    pub(super) fn exceeds_index_limit(&self, group: &[&Candidate]) -> bool {
        let share = |block: &&Candidate| block.index_bytes / if block.level <= 1 { COPIES } else { 1 };
        let largest = group.iter().map(|block| block.index_bytes).max().unwrap_or(0);
        group.iter().map(share).fold(0, u64::saturating_add).max(largest) > INDEX_BYTES_MAX
            && group
                .iter()
                .any(|block| self.format_until(block.max_time) == BlockFormat::Thanos)
    }

    /// Returns why `group` cannot be merged now, if it cannot.
    fn infeasibility(&self, group: &[&Candidate]) -> Option<Why> {
        let bytes = group.iter().map(|block| block.bytes).sum();
        if self.exceeds_index_limit(group) {
            Some(Why::IndexSize)
        } else if bytes > self.policy.bytes_max {
            Some(Why::DiskSpace(bytes))
        } else {
            (!Coverage::allows_merge(group.iter().map(|block| &block.coverage))).then_some(Why::MergeAfterDeletion)
        }
    }

    /// Whether a merge that is due can run now. If not, adds the reason to the plan's obstacles.
    fn is_feasible(&self, group: &[&Candidate], plan: &mut Plan) -> bool {
        let Some(why) = self.infeasibility(group) else {
            return true;
        };
        plan.obstacles.push(self.obstacle(group[0], why));
        false
    }
}
