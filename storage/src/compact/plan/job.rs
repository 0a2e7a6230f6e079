//! Jobs, and the blocks that they write.

use super::candidate::{Candidate, Section};
use crate::{
    block::{BlockFormat, Partition},
    compact::{deletions::Coverage, revision::add_revision},
};
use model::time::Timestamp;
use ulid::Ulid;

/// The kind of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::compact) enum Kind {
    Merge,
    /// Downsamples to this resolution.
    Downsample(i64),
    /// Applies deletion requests and series retention.
    Rewrite,
    /// Changes only the format.
    Convert,
}

impl Kind {
    pub(in crate::compact) fn name(self) -> &'static str {
        match self {
            Kind::Merge => "compact",
            Kind::Downsample(_) => "downsample",
            Kind::Rewrite => "rewrite",
            Kind::Convert => "convert",
        }
    }
}

/// A planned job, which writes one block from its inputs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::compact) struct Job {
    pub(in crate::compact) kind: Kind,
    /// The format of the result.
    pub(in crate::compact) format: BlockFormat,
    pub(in crate::compact) inputs: Vec<Ulid>,
    pub(in crate::compact) min_time: Timestamp,
    pub(in crate::compact) max_time: Timestamp,
    /// The smallest partition that contains those of the inputs.
    pub(in crate::compact) partition: Partition,
    /// Total size of the inputs.
    pub(in crate::compact) bytes: u64,
    /// Whether the job updates existing downsampled data.
    pub(in crate::compact) is_rebuild: bool,
    /// Existing downsampled blocks that the result replaces, because all their data came from the job's input.
    pub(in crate::compact) replaces: Vec<Ulid>,
    /// Downsampled blocks to inspect before the job runs. If this list is not empty, the job is skipped unless one of
    /// these blocks has data that must be removed.
    pub(in crate::compact) checks: Vec<Ulid>,
    /// Time ranges dropped from the first input, because other inputs hold rebuilt data for them.
    pub(in crate::compact) cuts: Vec<(Timestamp, Timestamp)>,
    /// Whether the result needs an extra source ID (a revision) to be distinguishable from an existing block.
    pub(in crate::compact) revises: bool,
}

impl Job {
    pub(in crate::compact) fn new(kind: Kind, inputs: &[&Candidate]) -> Self {
        let partitions = inputs.iter().map(|block| block.partition.clone());
        Self {
            partition: partitions.reduce(|all, next| all.union(&next)).unwrap_or_default(),
            kind,
            format: inputs.first().map(|block| block.format).unwrap_or_default(),
            inputs: inputs.iter().map(|block| block.ulid).collect(),
            min_time: inputs.iter().map(|block| block.min_time).min().unwrap_or(0),
            max_time: inputs.iter().map(|block| block.max_time).max().unwrap_or(0),
            bytes: inputs.iter().map(|block| block.bytes).sum(),
            is_rebuild: false,
            replaces: Vec::new(),
            checks: Vec::new(),
            cuts: Vec::new(),
            revises: kind != Kind::Rewrite && inputs.iter().any(|block| block.needs_rewrite),
        }
    }

    /// Returns the blocks that the job's result replaces.
    pub(in crate::compact) fn retired(&self) -> &[Ulid] {
        match self.kind {
            Kind::Downsample(_) => &self.replaces,
            Kind::Merge | Kind::Rewrite | Kind::Convert => &self.inputs,
        }
    }

    /// Predicts the block that the job writes. `is_manual` is whether an operator requested the change.
    pub(in crate::compact) fn result<'a>(
        &self,
        block_of: impl Fn(&Ulid) -> &'a Candidate,
        ulid: Ulid,
        is_manual: bool,
    ) -> Candidate {
        let inputs: Vec<&Candidate> = self.inputs.iter().map(&block_of).collect();
        let level = inputs.iter().map(|block| block.level).max().unwrap_or(0);
        let (resolution, level, replaced) = match self.kind {
            // The sources stay the same, so nothing is downsampled again. The higher level supersedes the input.
            Kind::Convert => {
                return Candidate {
                    ulid,
                    format: self.format,
                    level: level.saturating_add(1),
                    ..inputs[0].clone()
                };
            }
            Kind::Downsample(resolution) => (resolution, level, self.replaces.iter().map(&block_of).collect()),
            Kind::Merge | Kind::Rewrite => (inputs[0].resolution, level.saturating_add(1), inputs.clone()),
        };
        let all = inputs.iter().chain(&replaced);
        let mut sources: Vec<Ulid> = all.flat_map(|block| block.sources.iter().copied()).collect();
        sources.sort_unstable();
        sources.dedup();
        let is_nominal = |id: &Ulid| !inputs.iter().any(|block| block.reflects(id));
        let nominal = sources.iter().copied().filter(is_nominal).collect();
        let is_same = replaced.iter().any(|block| block.sources.len() == sources.len());
        if self.revises || is_same || self.kind == Kind::Rewrite {
            let seed = [
                &self.inputs[..],
                &self.replaces,
                &Vec::from_iter(is_manual.then_some(ulid)),
            ]
            .concat();
            add_revision(&mut sources, resolution, is_manual, &seed);
        }
        let keeps_marks = self.kind == Kind::Rewrite;
        let mut result = Candidate {
            ulid,
            resolution,
            min_time: self.min_time,
            max_time: self.max_time,
            partition: self.partition.clone(),
            level,
            sources,
            nominal,
            sections: self.sections(&inputs),
            bytes: self.bytes,
            format: self.format,
            no_compact: keeps_marks && inputs[0].no_compact && !inputs[0].quarantined,
            no_downsample: keeps_marks && inputs[0].no_downsample,
            no_query: keeps_marks && inputs[0].no_query,
            has_undecided_deletion: inputs.iter().any(|block| block.has_undecided_deletion),
            coverage: Coverage::union(inputs.iter().map(|block| &block.coverage)),
            ..Candidate::default()
        };
        if result.known_sections().len() < 2 {
            result.sections.clear();
        }
        result
    }

    fn sections(&self, inputs: &[&Candidate]) -> Vec<Section> {
        if inputs[0].resolution == 0 {
            return Vec::new();
        }
        let mut sections = inputs[0].known_sections();
        sections.retain(|section| !self.cuts.iter().any(|(min, max)| section.overlaps(*min, *max)));
        let is_new =
            |block: &&&Candidate| self.cuts.contains(&(block.min_time, block.max_time)) || !block.is_within(inputs[0]);
        sections.extend(
            inputs[1..]
                .iter()
                .filter(is_new)
                .flat_map(|block| block.known_sections()),
        );
        sections
    }
}
