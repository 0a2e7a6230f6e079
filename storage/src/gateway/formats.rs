//! Which formats a set of blocks has, and who wrote them.

use crate::block::{BlockFormat, BlockInfo};
use serde::{Deserialize, Serialize};

/// A summary of the formats of some blocks.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Formats {
    /// The size of the blocks in Thanos's format.
    pub thanos_bytes: u64,
    /// Whether any block is columnar.
    pub has_columnar: bool,
    /// Whether any block is from Thanos, or from a compactor that replaces Thanos's.
    pub is_written_by_thanos: bool,
}

impl Formats {
    pub(super) fn of(meta: &BlockInfo) -> Self {
        let has_columnar = meta.format() == BlockFormat::Columnar;
        let files = meta.data_files().filter(|_| !has_columnar);
        Self {
            thanos_bytes: files.fold(0, |bytes, file| file.size_bytes.saturating_add(bytes)),
            has_columnar,
            is_written_by_thanos: meta.is_of_thanos(),
        }
    }
}

impl std::iter::Sum for Formats {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |all, part| Self {
            thanos_bytes: all.thanos_bytes.saturating_add(part.thanos_bytes),
            has_columnar: all.has_columnar || part.has_columnar,
            is_written_by_thanos: all.is_written_by_thanos || part.is_written_by_thanos,
        })
    }
}
