//! The compactor's own section of `meta.json`. Thanos's compactor drops this section when it derives a block, so blocks
//! written by Thanos never carry it.

use super::{plan::Section, revision::is_manual_revision};
use crate::{
    block::{BlockInfo, BlockMeta, PROVENANCE_KEY as KEY},
    bucket::{BucketError, ObjectStore, list_blocks, read_meta},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use ulid::Ulid;

/// Number of newest blocks, and also of oldest blocks, that [`block_of_thanos`] inspects.
const SAMPLED_BLOCKS: usize = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Provenance {
    /// The id of the compactor that wrote the block; empty for a manual rewrite.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) compactor: String,
    /// Fingerprints of the series retention rules that have been applied to the block, so that none of its series
    /// matches them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) retention_applied: BTreeSet<String>,
    /// IDs of rewrites (revisions) that the block lists in its sources, although their changes are not applied to its
    /// samples.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) nominal: Vec<Ulid>,
    /// For a downsampled block, the time ranges of the blocks that it was merged from.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) sections: Vec<Section>,
    /// Whether the compactor was running as a replacement for Thanos's. The flag persists after all blocks written by
    /// Thanos are gone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) as_thanos: bool,
    /// Whether the compactor ran by default.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) by_default: bool,
    /// Whether an operator converted the block, so that its ULID is no sign of a running compactor.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) converted: bool,
}

impl Provenance {
    pub(super) fn of(meta: &BlockInfo) -> Self {
        let section = meta.unknown.get(KEY).and_then(|value| Self::deserialize(value).ok());
        section.unwrap_or_default()
    }

    /// Whether version 0.1 made the block with `rewrite`, which added no revision to its sources.
    pub(super) fn lacks_revision(meta: &BlockInfo) -> bool {
        // Thanos's `rewrite` records the change by adding the new block's own ID to its sources.
        let is_revision = |id: &Ulid| is_manual_revision(id) || *id == meta.ulid;
        meta.thanos
            .as_ref()
            .is_some_and(|thanos| thanos.source == "bucket.rewrite")
            && meta.unknown.contains_key(KEY)
            && matches!(Self::of(meta), Self { compactor, converted: false, .. } if compactor.is_empty())
            && !meta.compaction.sources.iter().any(is_revision)
    }

    /// Whether an operator's rewrite, repair or restore made the block, so that its samples differ from those of its
    /// parents.
    pub(super) fn is_edit(meta: &BlockInfo) -> bool {
        meta.unknown.contains_key(KEY)
            && matches!(Self::of(meta), Self { compactor, converted: false, .. } if compactor.is_empty())
            && meta.compaction.sources.iter().any(is_manual_revision)
    }

    pub(super) fn store(&self, meta: &mut BlockMeta) {
        meta.unknown.insert(KEY.to_owned(), serde_json::json!(self));
    }
}

/// Searches the newest and oldest blocks for one written by Thanos, or by a compactor that replaces Thanos's.
pub async fn block_of_thanos(store: &dyn ObjectStore) -> Result<Option<Ulid>, BucketError> {
    let blocks = list_blocks(store).await?;
    let mut complete = blocks.values().filter(|block| block.is_complete());
    let mut sample = Vec::from_iter(complete.by_ref().rev().take(SAMPLED_BLOCKS).map(|block| block.ulid));
    sample.extend(complete.take(SAMPLED_BLOCKS).map(|block| block.ulid));
    let metas = futures::future::join_all(sample.into_iter().map(|ulid| read_meta(store, ulid))).await;
    let mut failure = None;
    for meta in metas {
        match meta {
            Ok(meta) if meta.is_of_thanos() => return Ok(Some(meta.ulid)),
            Ok(_) => {}
            Err(error) if error.is_missing_or_invalid() => {}
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(None), Err)
}
