//! The planner's view of a block.

use crate::{
    block::{
        BlockFormat, Partition,
        replacement::{Ancestry, Rule, Sources},
    },
    compact::{deletions::Coverage, revision::is_revision},
};
use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use ulid::Ulid;

/// A block that is not marked for deletion.
#[derive(Debug, Clone, Default)]
pub(in crate::compact) struct Candidate {
    pub(in crate::compact) ulid: Ulid,
    pub(in crate::compact) resolution: i64,
    pub(in crate::compact) min_time: Timestamp,
    /// End of the block's time range, exclusive.
    pub(in crate::compact) max_time: Timestamp,
    pub(in crate::compact) partition: Partition,
    pub(in crate::compact) level: u32,
    /// The IDs of the level-1 blocks whose samples this block holds, and the IDs that record later changes to it (see
    /// `revision`). Sorted, distinct and not empty.
    pub(in crate::compact) sources: Vec<Ulid>,
    /// Revision IDs that the block lists among its sources only so that it supersedes the blocks that had them. The
    /// changes that these IDs record have not been applied to this block's samples.
    pub(in crate::compact) nominal: Vec<Ulid>,
    /// For a downsampled block, the time range and the number of level-1 source blocks of each block that it was merged
    /// from; empty if unknown.
    pub(in crate::compact) sections: Vec<Section>,
    pub(in crate::compact) bytes: u64,
    /// The size of the block's index in the Thanos format.
    pub(in crate::compact) index_bytes: u64,
    pub(in crate::compact) format: BlockFormat,
    /// Whether the block is an upload younger than the consistency delay, so that more copies may still arrive.
    pub(in crate::compact) fresh: bool,
    pub(in crate::compact) no_compact: bool,
    pub(in crate::compact) no_downsample: bool,
    /// Whether the block has lost samples that its downsampled blocks still have. A merge would rebuild those.
    pub(in crate::compact) keeps_windows: bool,
    pub(in crate::compact) no_query: bool,
    pub(in crate::compact) quarantined: bool,
    /// Whether the block's objects in the bucket differ from the file list in its `meta.json`.
    pub(in crate::compact) incomplete: bool,
    /// Whether a deletion request, a series retention rule or exemplar retention has yet to be applied to the block.
    pub(in crate::compact) needs_rewrite: bool,
    /// Whether a cancellable deletion is pending for only part of the block's time range. A deletion of the whole range
    /// does not count: it removes whole series, so it can be applied to downsampled blocks without the raw data.
    pub(in crate::compact) has_undecided_deletion: bool,
    pub(in crate::compact) coverage: Coverage,
}

/// A time range of a block, with the number of level-1 source blocks (uploads) that it came from. Each upload is
/// counted in exactly one section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::compact) struct Section {
    pub(super) min_time: Timestamp,
    pub(super) max_time: Timestamp,
    pub(super) uploads: usize,
}

impl Section {
    pub(super) fn overlaps(&self, min_time: Timestamp, max_time: Timestamp) -> bool {
        self.min_time < max_time && min_time < self.max_time
    }
}

impl Candidate {
    pub(in crate::compact) fn is_mergeable(&self) -> bool {
        !self.keeps_windows && !self.no_compact && !self.no_query && !self.quarantined
    }

    /// Whether queries can read all of the block's samples.
    pub(in crate::compact) fn is_usable(&self) -> bool {
        !(self.quarantined || self.incomplete || self.no_query)
    }

    pub(super) fn overlaps(&self, min_time: Timestamp, max_time: Timestamp) -> bool {
        self.min_time < max_time && min_time < self.max_time
    }

    /// Whether both blocks may have samples of the same series in the same time.
    pub(in crate::compact) fn meets(&self, other: &Self) -> bool {
        self.overlaps(other.min_time, other.max_time) && self.partition.overlaps(&other.partition)
    }

    /// Returns the IDs of the level-1 blocks whose samples this block holds: its sources without the revisions.
    pub(in crate::compact) fn uploads(&self) -> impl Iterator<Item = &Ulid> {
        self.sources.iter().filter(|id| !is_revision(id))
    }

    pub(in crate::compact) fn lists(&self, source: &Ulid) -> bool {
        self.sources.binary_search(source).is_ok()
    }

    /// Whether the block's samples reflect `source`, which is the ID of a level-1 block or of a rewrite (a revision).
    pub(super) fn reflects(&self, source: &Ulid) -> bool {
        self.lists(source) && !self.nominal.contains(source)
    }

    pub(super) fn reflected(&self) -> impl Iterator<Item = &Ulid> {
        self.sources.iter().filter(|id| !self.nominal.contains(id))
    }

    /// Whether `other` covers this block's time range and lists all of this block's level-1 source blocks as sources.
    pub(in crate::compact) fn is_within(&self, other: &Self) -> bool {
        other.min_time <= self.min_time && self.max_time <= other.max_time && self.uploads().all(|id| other.lists(id))
    }

    /// Whether this block records a change that `copy` does not, so that it may lack samples that `copy` has.
    pub(in crate::compact) fn is_revised_since(&self, copy: &Self) -> bool {
        // Thanos's `rewrite` records the change by adding the new block's own ID to its sources.
        self.sources
            .iter()
            .any(|id| (is_revision(id) || *id == self.ulid) && !copy.lists(id))
    }

    /// Whether `revision` may have changed this block's samples without the block recording it. A revision has the time
    /// of the newest source that it applied to, so it cannot concern later uploads.
    pub(in crate::compact) fn misses(&self, revision: &Ulid) -> bool {
        !self.lists(revision) && self.uploads().any(|id| id.timestamp_ms() <= revision.timestamp_ms())
    }

    pub(super) fn section(&self, uploads: usize) -> Section {
        Section {
            min_time: self.min_time,
            max_time: self.max_time,
            uploads,
        }
    }

    /// Whether some of the block's windows were merged from overlapping windows, which is less exact than downsampling
    /// raw samples.
    pub(super) fn has_combined_windows(&self) -> bool {
        self.has_combined_windows_in(Timestamp::MIN, Timestamp::MAX)
    }

    pub(super) fn has_combined_windows_in(&self, min_time: Timestamp, max_time: Timestamp) -> bool {
        let mut sections = self.sections.clone();
        sections.retain(|section| section.overlaps(min_time, max_time));
        sections.sort_by_key(|section| section.min_time);
        !sections.is_sorted_by(|a, b| a.max_time <= b.min_time)
    }

    /// Returns the recorded sections (time ranges with their number of level-1 source blocks) if they account for all
    /// such sources. Otherwise returns one section that spans the whole block.
    pub(super) fn known_sections(&self) -> Vec<Section> {
        let uploads = self.uploads().count();
        match self
            .sections
            .iter()
            .map(|section| section.uploads as u128)
            .sum::<u128>()
            == uploads as u128
        {
            true => self.sections.clone(),
            false => vec![self.section(uploads)],
        }
    }

    pub(in crate::compact) fn ancestry(&self) -> Ancestry<'_> {
        Ancestry {
            ulid: self.ulid,
            resolution: self.resolution,
            min_time: self.min_time,
            max_time: self.max_time,
            level: self.level,
            sources: Sources::Sorted(&self.sources),
            // No rule of the planner reads these two.
            parents: &[],
            is_abridged: false,
        }
    }

    /// Whether this block holds everything that `other` does and is no less readable, which makes `other` redundant.
    pub(in crate::compact) fn supersedes(&self, other: &Self) -> bool {
        !self.quarantined
            && !self.incomplete
            && (!self.no_query || other.no_query)
            && Rule::Compaction.replaces(self.ancestry(), other.ancestry())
    }
}
