//! The block formats, and the files that a block of each consists of.

use super::{BlockInfo, CHUNKS_DIR, INDEX_FILE, is_segment_name};
use crate::columnar::{COLUMNS_DIR, SERIES_DIR, Shard, shard_file};
use serde::Deserialize as _;

/// The key in `meta.json` under which a columnar block lists its shards.
const SHARDS_KEY: &str = "shards";

/// The key in `meta.json` of the compactor's own section.
pub(crate) const PROVENANCE_KEY: &str = "narthex";

/// How a block stores its series and samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum BlockFormat {
    /// An index and chunk segments, as in Prometheus and Thanos.
    #[default]
    Thanos,
    /// Compressed columns, which only Narthex reads.
    Columnar,
}

impl BlockFormat {
    /// The format's name in flags and output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Thanos => "thanos",
            Self::Columnar => "columnar",
        }
    }
}

impl BlockInfo {
    /// Returns the block's format.
    pub fn format(&self) -> BlockFormat {
        if self.version == 2 {
            BlockFormat::Columnar
        } else {
            BlockFormat::Thanos
        }
    }

    /// Whether the block was written by Thanos, or by a Narthex compactor that runs as a replacement for Thanos's.
    pub(crate) fn is_of_thanos(&self) -> bool {
        // Narthex writes a `version` in the `thanos` section; Thanos omits it.
        self.thanos.as_ref().is_some_and(|thanos| thanos.version == 0)
            || self
                .unknown
                .get(PROVENANCE_KEY)
                .is_some_and(|section| section["as_thanos"] == true)
    }

    /// Sets the format of a block that is yet to be written.
    pub(crate) fn set_format(&mut self, format: BlockFormat) {
        self.version = if format == BlockFormat::Columnar { 2 } else { 1 };
        self.unknown.remove(SHARDS_KEY);
    }

    /// The shards of a columnar block; none in another format.
    pub(crate) fn shards(&self) -> Vec<Shard> {
        let listed = self
            .unknown
            .get(SHARDS_KEY)
            .filter(|_| self.format() == BlockFormat::Columnar);
        listed
            .and_then(|shards| Vec::deserialize(shards).ok())
            .unwrap_or_default()
    }

    pub(super) fn set_shards(&mut self, shards: &[Shard]) {
        self.unknown.insert(SHARDS_KEY.to_owned(), serde_json::json!(shards));
    }

    /// The files of the block's shards.
    pub(crate) fn shard_files(&self) -> Vec<String> {
        let shards = 0..self.shards().len();
        shards
            .flat_map(|shard| [COLUMNS_DIR, SERIES_DIR].map(|dir| shard_file(dir, shard)))
            .collect()
    }

    /// Estimates the sizes of the index and of the whole block in the Thanos format, if it is in another one.
    pub(crate) fn expanded_bytes(&self) -> Option<(u64, u64)> {
        let stats = (self.format() != BlockFormat::Thanos).then_some(&self.stats)?;
        let index = stats
            .num_series
            .saturating_mul(100)
            .saturating_add(stats.num_chunks.saturating_mul(9));
        let samples = stats
            .num_samples
            .saturating_mul(if self.resolution() == 0 { 3 } else { 15 });
        Some((index, index.saturating_add(samples)))
    }
}

/// Whether a file of a block holds labels and chunk references.
pub(crate) fn is_index_file(name: &str) -> bool {
    name == INDEX_FILE || matches!(name.split_once('/'), Some((SERIES_DIR, name)) if is_segment_name(name))
}

/// Whether a file of a block holds samples.
pub(crate) fn is_samples_file(name: &str) -> bool {
    matches!(name.split_once('/'), Some((CHUNKS_DIR | COLUMNS_DIR, name)) if is_segment_name(name))
}
