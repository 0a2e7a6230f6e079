//! Why work on a block is due but does not start.

use std::fmt;
use ulid::Ulid;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::compact) enum Why {
    Quarantined,
    /// The merge that starts with this block needs more disk space. Its inputs have this many bytes.
    DiskSpace(u64),
    /// Converting the block of this size needs more disk space.
    ConversionSpace(u64),
    IndexSize,
    /// The block must first be merged with this overlapping block.
    AwaitsMerge(Ulid),
    /// The block overlaps the given block, and a merge of the two would span too long a time.
    OverlapTooLong(Ulid),
    /// Another block in the same time range, or the block itself, is younger than the consistency delay.
    Fresh,
    NoDownsampleMark,
    NoQueryMark,
    /// Downsampling is turned off, so the outdated blocks that were downsampled from this one cannot be rebuilt.
    DownsamplingDisabled,
    NotDownsampled,
    /// The block is needed until the given overlapping block, which has late samples, has been downsampled.
    LateSamples(Ulid),
    /// A deletion that can still be cancelled applies to the block.
    UndecidedDeletion,
    /// The merge that starts with this block must wait, because a deletion that can still be cancelled applies to only
    /// some of its inputs.
    MergeAfterDeletion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::compact) struct Obstacle {
    pub(in crate::compact) block: Ulid,
    pub(in crate::compact) why: Why,
    /// Whether the block is past its retention, so that this obstacle also delays its expiry.
    pub(in crate::compact) delays_expiry: bool,
}

impl Obstacle {
    /// Whether the obstacle persists until an operator fixes a fault. The other kinds are temporary or intended.
    pub(in crate::compact) fn is_failure(&self) -> bool {
        matches!(self.why, Why::Quarantined | Why::DiskSpace(_) | Why::ConversionSpace(_))
    }
}

/// Formats the obstacle as the rest of a sentence that starts with "block ID".
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |other: Ulid| match super::is_placeholder(other) {
            true => "a new block".to_owned(),
            false => format!("block {other}"),
        };
        match self.why {
            Why::Quarantined => f.write_str(
                "is damaged, so it is not merged, downsampled or rewritten; run `narthex tools bucket verify --repair`",
            ),
            Why::DiskSpace(bytes) => write!(
                f,
                "is not merged with its neighbours: that needs {} bytes of free disk space",
                bytes.saturating_mul(5).div_ceil(2)
            ),
            Why::ConversionSpace(bytes) => write!(
                f,
                "is not converted: that needs {} bytes of free disk space",
                bytes.saturating_mul(5).div_ceil(2)
            ),
            Why::IndexSize => f.write_str("is not merged with its neighbours: the index would exceed 48 GiB"),
            Why::AwaitsMerge(other) => write!(
                f,
                "is not downsampled until it is merged with {}, which it overlaps",
                name(other)
            ),
            Why::OverlapTooLong(other) => write!(
                f,
                "overlaps {}, but is downsampled separately: a merge would span too long a time",
                name(other)
            ),
            Why::Fresh => f.write_str(
                "is not downsampled until the blocks in its time range are older than the consistency delay",
            ),
            Why::NoDownsampleMark => f.write_str("is not downsampled: it has a no-downsample mark"),
            Why::NoQueryMark => f.write_str("is not downsampled: it has a no-query mark"),
            Why::DownsamplingDisabled => {
                f.write_str("has changed, but its downsampled blocks are not rebuilt: downsampling is disabled")
            }
            Why::UndecidedDeletion => {
                f.write_str("is needed to rebuild its downsampled blocks when a deletion becomes final")
            }
            Why::MergeAfterDeletion => {
                f.write_str("is not merged with its neighbours while a deletion can still be cancelled")
            }
            Why::LateSamples(other) => write!(f, "is needed to downsample the late samples in {}", name(other)),
            Why::NotDownsampled => f.write_str("has yet to be downsampled"),
        }?;
        match self.delays_expiry {
            true => f.write_str("; it is past its retention, and is kept until then"),
            false => Ok(()),
        }
    }
}
