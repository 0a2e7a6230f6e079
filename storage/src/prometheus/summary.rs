//! Counts of the data that an import read, imported and skipped.

use std::collections::BTreeMap;
use ulid::Ulid;

/// Why a sample of the head is not imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Skip {
    /// The existing blocks cover the sample's time, or already contain the sample.
    InBlocks,
    /// The sample is older than the replay limit of the WAL's checkpoint.
    Truncated,
    /// The sample is a second copy: it is both in a log and in a head chunk.
    Copy,
    /// The sample is in the WAL, but not newer than the previous sample of its series.
    OutOfOrder,
    /// A tombstone covers the sample.
    Deleted,
    /// A later WAL record removes the sample's series from the head.
    Evicted,
    /// No series record defines the sample's series.
    UnknownSeries,
}

impl Skip {
    fn reason(self) -> &'static str {
        match self {
            Self::InBlocks => "the blocks cover them",
            Self::Truncated => "Prometheus had already moved their time out of the head",
            Self::Copy => "second copies, in a log and a head chunk",
            Self::OutOfOrder => "duplicate or out-of-order WAL entries; accepted ones are in the out-of-order log",
            Self::Deleted => "deleted",
            Self::Evicted => "their series was later removed from the head",
            Self::UnknownSeries => "unknown series, which no WAL record names",
        }
    }
}

/// The counts of an import. Each sample that was read is either imported or skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// Samples in the WAL and its checkpoint.
    pub wal_samples: u64,
    /// Samples in the out-of-order log.
    pub out_of_order_samples: u64,
    /// Samples in head chunks.
    pub chunk_samples: u64,
    /// Samples of the head that are in the new blocks.
    pub imported_samples: u64,
    /// The number of head samples that were not imported, by reason.
    pub(crate) skipped_samples: BTreeMap<Skip, u64>,
    /// Blocks in the directory that could be opened.
    pub blocks_read: u64,
    /// The blocks that could be opened but are not imported, each with the reason.
    pub skipped_blocks: Vec<(Ulid, String)>,
    /// Samples that the tombstones of blocks cover.
    pub deleted_in_blocks: u64,
    /// Descriptions of damage that does not by itself lose any sample.
    pub notes: Vec<String>,
}

impl Summary {
    pub(super) fn skip(&mut self, reason: Skip, samples: u64) {
        if samples > 0 {
            *self.skipped_samples.entry(reason).or_default() += samples;
        }
    }

    /// The number of samples that were skipped for a reason.
    pub(crate) fn skipped(&self, reason: Skip) -> u64 {
        self.skipped_samples.get(&reason).copied().unwrap_or(0)
    }

    /// Formats the summary as lines of text for an operator.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![
            format!(
                "read {} blocks, {} samples in the WAL, {} in the out-of-order log and {} in head chunks",
                self.blocks_read, self.wal_samples, self.out_of_order_samples, self.chunk_samples
            ),
            format!(
                "imported {} of these blocks and {} samples of the head",
                self.blocks_read.saturating_sub(self.skipped_blocks.len() as u64),
                self.imported_samples
            ),
        ];
        for (id, reason) in &self.skipped_blocks {
            lines.push(format!("skipped block {id}: {reason}"));
        }
        if self.deleted_in_blocks > 0 {
            lines.push(format!("skipped {} samples of blocks: deleted", self.deleted_in_blocks));
        }
        for (skip, count) in &self.skipped_samples {
            lines.push(format!("skipped {count} samples of the head: {}", skip.reason()));
        }
        lines.extend(self.notes.iter().cloned());
        lines
    }
}
