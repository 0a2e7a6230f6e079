//! Settings of the compactor.

use super::{reason::Author, retention::Retention};
use crate::{
    block::{BlockFormat, BlockInfo, Partition},
    columnar::SHARD_SERIES,
};
use model::{
    select::{Samples, replicas::SCRAPER_LABELS},
    tenant::Tenant,
};
use std::{path::PathBuf, time::Duration};

/// Merges the samples that the replicas of an HA pair have of one series. Replicas come in order of preference.
pub(super) type ReplicaMerge = fn(Vec<Box<dyn Samples>>) -> Box<dyn Samples>;

/// What a merge of blocks does with the HA replicas of a series.
#[derive(Debug, Clone, Copy)]
pub enum Reduction {
    /// Keeps the replica labels, as series labels, and drops the samples that queries never read.
    Thin,
    /// Removes the replica labels, and merges the samples with this function.
    Merge(ReplicaMerge),
}

/// Which labels tell HA replicas apart, and how their series are merged.
#[derive(Debug, Clone)]
pub struct Deduplication {
    /// Names of the replica labels, which may be external or series labels.
    pub labels: Vec<String>,
    /// What is done with the replicas of a series.
    pub reduction: Reduction,
}

/// The part of the work that a compactor does. In every scope, it marks for deletion the blocks whose samples are all
/// in another block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Everything.
    All,
    /// Downsampling, and the merges and rewrites that must precede it.
    Downsample,
    /// Only applies retention and deletion requests, and rebuilds the downsampled blocks that they affect.
    Retention,
    /// Only the deletion of marked blocks and abandoned uploads.
    Cleanup,
}

/// What a merge does with the external labels that distinguish ring copies, unless a [`Deduplication`] names them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyLabels {
    /// Removes them, and so merges the copies.
    Removed,
    /// Keeps them, because Thanos reads the bucket.
    Kept,
    /// Keeps them, and the result counts as a block that Thanos wrote.
    AsThanos,
}

/// Settings of a compactor.
#[derive(Debug, Clone)]
pub struct CompactorSettings {
    /// Local directory for the blocks of the running jobs and the compactor's id.
    pub work_dir: PathBuf,
    /// The tenant of blocks without a tenant label.
    pub default_tenant: Tenant,
    /// How long compaction of a new block is delayed, so that other ring members can upload their copies of its data.
    pub consistency_delay: Duration,
    /// How long a block stays in the bucket after it was marked for deletion.
    pub delete_delay: Duration,
    /// How long data is kept.
    pub retention: Retention,
    /// Whether to write the 5m and 1h resolutions.
    pub downsample: bool,
    /// If set, the blocks of HA replicas are merged with these settings.
    pub deduplication: Option<Deduplication>,
    /// Whether the replica labels are also looked for among series labels. Thanos looks only at external ones.
    pub deduplicates_series_labels: bool,
    /// What merges do with the labels that distinguish ring copies.
    pub copy_labels: CopyLabels,
    /// Whether nobody asked for this compactor. It then does nothing while the bucket has recent blocks from one that
    /// was asked for, and takes back only its own expiries.
    pub is_default: bool,
    /// The compactor's ID, from its first pass on.
    pub(super) id: String,
    /// Which work to do.
    pub scope: Scope,
    /// The blocks to work on, so that several compactors can share a bucket.
    pub selector: crate::bucket::Selector,
    /// The format of the blocks whose 2-day range is over; `None` for the bucket's own. Newer blocks always have the
    /// Thanos format.
    pub block_format: Option<BlockFormat>,
    /// Maximum number of series in a shard of a columnar block.
    pub shard_series: usize,
    /// The most jobs that run at once. Fewer do if the disk or the memory is short.
    pub jobs_max: usize,
    /// A shorter [`Self::delete_delay`] for a block whose successor has every one of its samples.
    pub redundant_delay: Option<Duration>,
    /// The bytes per day that scrubbing may read; 0 turns it off.
    pub scrub_bytes: u64,
    /// How long after its last verification a block is due again.
    pub scrub_interval: Duration,
    /// Whether the bucket is on the disk of the work directory. If that disk is nearly full, blocks that are marked for
    /// deletion are deleted before the delete delay ends.
    pub shares_disk: bool,
    /// The data directory in which to set space aside for a purge, if the bucket is on its disk.
    pub reserve_dir: Option<PathBuf>,
}

impl CompactorSettings {
    /// Creates the default settings with the given work directory.
    pub fn new(work_dir: impl Into<PathBuf>) -> Self {
        Self {
            work_dir: work_dir.into(),
            default_tenant: Tenant::default(),
            consistency_delay: Duration::from_secs(30 * 60),
            delete_delay: Duration::from_secs(48 * 3600),
            retention: Retention::default(),
            downsample: true,
            selector: Default::default(),
            deduplication: None,
            deduplicates_series_labels: true,
            copy_labels: CopyLabels::Removed,
            is_default: false,
            id: String::new(),
            scope: Scope::All,
            block_format: None,
            shard_series: SHARD_SERIES,
            jobs_max: 1,
            redundant_delay: None,
            scrub_bytes: 4 << 30,
            scrub_interval: Duration::from_secs(7 * 86_400),
            shares_disk: false,
            reserve_dir: None,
        }
    }

    /// The free space where the work directory is or will be.
    pub fn free_space(&self, fs: &dyn model::env::Fs) -> u64 {
        let mut dirs = self.work_dir.ancestors();
        dirs.find_map(|dir| fs.free_space(dir).ok()).unwrap_or(u64::MAX)
    }

    pub(super) fn keeps_copy_labels(&self) -> bool {
        self.copy_labels != CopyLabels::Removed
    }

    /// The partition of a block, or that of all series if the partitions must not be compacted separately.
    pub(super) fn usable_partition(&self, meta: &BlockInfo) -> Partition {
        let partition = Partition::of(meta);
        // For a series label other than the scraper labels, one job must see a whole metric to decide whether the label
        // distinguishes replicas.
        let is_local = |name: &String| SCRAPER_LABELS.contains(&name.as_str()) && partition.omits(name);
        // Thinning turns an external label into a series label, which would move the series to another partition.
        let thins = (self.deduplication.as_ref()).is_some_and(|pairs| matches!(pairs.reduction, Reduction::Thin));
        let is_separable = !(self.deduplicates_series_labels || thins) || self.replica_labels().iter().all(is_local);
        // Blocks that keep their copy labels are not compacted by partition, because Thanos's store gateway chooses one
        // resolution for all blocks with the same labels.
        if is_separable && !self.keeps_copy_labels() {
            partition
        } else {
            Partition::default()
        }
    }

    /// How this compactor signs the deletion marks of a retention.
    pub(super) fn author(&self) -> Author {
        match self.scope {
            Scope::Retention => Author::Tool,
            _ if self.is_default => Author::DefaultCompactor(self.id.clone()),
            _ => Author::Compactor,
        }
    }

    pub(super) fn replica_labels(&self) -> &[String] {
        self.deduplication.as_ref().map_or(&[], |pairs| &pairs.labels)
    }
}
