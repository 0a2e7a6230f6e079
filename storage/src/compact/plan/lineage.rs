//! Determines which blocks share level-1 source blocks (uploads), and whether the downsampled ones are up to date.

use super::{
    candidate::{Candidate, Section},
    job::{Job, Kind},
    range_start,
};
use crate::compact::revision::is_revision_up_to;
use std::collections::HashMap;
use ulid::Ulid;

/// Why a block has to be downsampled.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Need {
    /// The coarser resolution lacks the block's data, or has an outdated version of it.
    Missing,
    /// The listed coarser blocks have pending deletions. They are rebuilt from the finer block, because deleting from
    /// them directly would drop whole downsampling windows.
    Pending(Vec<Ulid>),
}

/// An index of which blocks of a compaction group share level-1 source blocks (uploads).
pub(in crate::compact) struct Lineage<'a> {
    relatives: HashMap<Ulid, Vec<&'a Candidate>>,
}

impl<'a> Lineage<'a> {
    pub(in crate::compact) fn new(blocks: &[&'a Candidate]) -> Self {
        let mut holders: HashMap<Ulid, Vec<&Candidate>> = HashMap::new();
        for block in blocks {
            block
                .uploads()
                .for_each(|id| holders.entry(*id).or_default().push(block));
        }
        let relatives = |block: &&'a Candidate| {
            let mut others: Vec<&Candidate> = block.uploads().flat_map(|id| &holders[id]).copied().collect();
            others.retain(|other| other.ulid != block.ulid);
            others.sort_by_key(|other| (other.min_time, other.ulid));
            others.dedup_by_key(|other| other.ulid);
            (block.ulid, others)
        };
        let relatives = blocks.iter().map(relatives).collect();
        Self { relatives }
    }

    /// The other blocks, of any resolution, that share an upload with `block`. Sorted by time.
    pub(in crate::compact) fn relatives(&self, block: &Candidate) -> impl Iterator<Item = &'a Candidate> {
        self.relatives[&block.ulid].iter().copied()
    }

    pub(super) fn at(&self, block: &Candidate, resolution: i64) -> impl Iterator<Item = &'a Candidate> {
        self.relatives(block)
            .filter(move |other| other.resolution == resolution)
    }

    /// Returns the blocks from which `block` was downsampled: those of a finer resolution that share a level-1 source
    /// block with it.
    pub(super) fn origins(&self, block: &Candidate) -> impl Iterator<Item = &'a Candidate> {
        let resolution = block.resolution;
        self.relatives(block).filter(move |other| other.resolution < resolution)
    }

    /// Whether other usable blocks at `resolution` together contain all level-1 source blocks of `block`.
    pub(in crate::compact) fn is_held_at(&self, block: &Candidate, resolution: i64) -> bool {
        let others: Vec<_> = self.at(block, resolution).filter(|other| other.is_usable()).collect();
        !others.is_empty() && block.uploads().all(|id| others.iter().any(|other| other.lists(id)))
    }

    /// Returns why the blocks at the coarser `resolution` differ from the result of downsampling `block`, if they do.
    pub(super) fn need(&self, block: &Candidate, resolution: i64) -> Option<Need> {
        let is_improvable = |coarse: &Candidate| {
            coarse.has_combined_windows() && !block.has_combined_windows() && coarse.is_within(block)
        };
        let is_valid = |coarse: &&Candidate| {
            coarse.is_usable() && !self.has_undone_revision(coarse, block) && !is_improvable(coarse)
        };
        let mut coarse: Vec<&Candidate> = self.at(block, resolution).filter(is_valid).collect();
        let is_whole = |coarse: &&Candidate| block.reflected().all(|id| coarse.reflects(id));
        match coarse
            .iter()
            .copied()
            .filter(is_whole)
            .min_by_key(|whole| whole.needs_rewrite)
        {
            Some(whole) => coarse = vec![whole],
            // The coarse blocks overlap. Downsample again, because combining their windows is less exact than
            // downsampling the merged samples.
            None if !coarse.is_sorted_by(|a, b| a.max_time <= b.min_time) => return Some(Need::Missing),
            None if block.reflected().all(|id| coarse.iter().any(|part| part.reflects(id))) => {}
            None => return Some(Need::Missing),
        }
        coarse.retain(|part| part.needs_rewrite);
        (!coarse.is_empty()).then(|| Need::Pending(coarse.iter().map(|part| part.ulid).collect()))
    }

    /// Returns the revisions, made at `block`'s resolution or finer, that are applied to `coarse` but not to `block`.
    fn other_revisions<'c>(coarse: &'c Candidate, block: &'c Candidate) -> impl Iterator<Item = &'c Ulid> {
        let is_other = |id: &&Ulid| is_revision_up_to(id, block.resolution) && !block.reflects(id);
        coarse.reflected().filter(is_other)
    }

    fn is_in_twin(&self, block: &Candidate, revision: &Ulid) -> bool {
        self.at(block, block.resolution).any(|twin| twin.reflects(revision))
    }

    /// Whether `coarse` was downsampled from a rewritten version of `block`, and that version has since been lost or
    /// reverted.
    fn has_undone_revision(&self, coarse: &Candidate, block: &Candidate) -> bool {
        Self::other_revisions(coarse, block).any(|id| !self.is_in_twin(block, id)) && coarse.is_within(block)
    }

    /// Builds the job that downsamples `block` and replaces the blocks that were downsampled from it earlier.
    pub(super) fn downsampling(&self, block: &Candidate, resolution: i64, need: &Need) -> Job {
        let is_replaced = |coarse: &&Candidate| {
            coarse.is_within(block) && !Self::other_revisions(coarse, block).any(|id| self.is_in_twin(block, id))
        };
        let lists_all = |coarse: &Candidate| block.sources.iter().all(|id| coarse.lists(id));
        Job {
            is_rebuild: self.relatives(block).any(|other| other.resolution >= resolution),
            replaces: self
                .at(block, resolution)
                .filter(is_replaced)
                .map(|old| old.ulid)
                .collect(),
            checks: match need {
                Need::Missing => Vec::new(),
                Need::Pending(blocks) => blocks.clone(),
            },
            revises: self.at(block, resolution).any(lists_all),
            ..Job::new(Kind::Downsample(resolution), &[block])
        }
    }

    /// Whether `new` contains every level-1 source block that the downsampled block `old` has in the time range of
    /// `new`. If so, the windows of `old` in that range can be dropped.
    pub(in crate::compact) fn can_replace_range(&self, new: &Candidate, old: &Candidate) -> bool {
        let shared = |block: &Candidate| block.uploads().filter(|id| old.lists(id)).count();
        let window = old.resolution.max(1);
        let min_time = range_start(new.min_time, window);
        let max_time = range_start(new.max_time.saturating_sub(1), window).saturating_add(window);
        let proves = |sections: &[Section]| {
            let touched = || sections.iter().filter(|section| section.overlaps(min_time, max_time));
            sections.iter().map(|section| section.uploads).sum::<usize>() == old.uploads().count()
                && touched().map(|section| section.uploads).sum::<usize>() == shared(new)
        };
        let raw: Vec<Section> = self.at(old, 0).map(|raw| raw.section(shared(raw))).collect();
        let is_partition = self.at(old, 0).all(|raw| self.at(raw, 0).next().is_none());
        proves(&old.known_sections()) || (is_partition && proves(&raw))
    }
}
