//! Identifies and reads the whole list of sources of an [abridged](super::lineage) block.

use super::{BucketError, compressed::read_json, read_meta};
use crate::block::{BlockInfo, BlockMeta};
use object_store::{ObjectStore, path::Path};
use ulid::Ulid;
use xxhash_rust::xxh3::Xxh3;

pub(super) const SOURCES_DIR: &str = "narthex-index/sources";

/// A value that changes when the block is abridged in another way; 0 if it is whole.
pub(super) fn form(meta: &BlockInfo) -> u64 {
    meta.abridgement().map_or(0, |(_, context)| context)
}

pub(super) fn hash<'a>(ids: impl IntoIterator<Item = &'a Ulid>, seed: u64) -> u64 {
    let mut hasher = Xxh3::with_seed(seed);
    ids.into_iter().for_each(|id| hasher.update(&id.to_bytes()));
    hasher.digest()
}

/// A hash of the block's whole list of sources.
pub(super) fn digest(meta: &BlockInfo) -> u64 {
    meta.abridgement()
        .map_or_else(|| hash(&meta.compaction.sources, 0), |(digest, _)| digest)
}

pub(super) fn sources_path(digest: u64) -> Path {
    format!("{SOURCES_DIR}/{digest:016x}").into()
}

async fn read_sources(store: &dyn ObjectStore, digest: u64) -> Result<Vec<Ulid>, BucketError> {
    read_json(store, &sources_path(digest)).await
}

/// Returns the block with all its sources, which are read from its `meta.json` if they are abridged.
pub(crate) async fn require_whole(store: &dyn ObjectStore, meta: &BlockInfo) -> Result<BlockMeta, BucketError> {
    match meta.clone().into_whole() {
        Some(whole) => Ok(whole),
        None => read_meta(store, meta.ulid).await,
    }
}

/// Returns the block with all its sources: from its `meta.json`, or else from the index. `None` if both lack them.
pub(crate) async fn read_whole(store: &dyn ObjectStore, meta: &BlockInfo) -> Result<Option<BlockMeta>, BucketError> {
    let error = match require_whole(store, meta).await {
        Ok(whole) => return Ok(Some(whole)),
        Err(error) => error,
    };
    let sources = match read_sources(store, digest(meta)).await {
        Ok(sources) => sources,
        Err(other) if other.is_missing_or_invalid() => {
            return error.is_missing_or_invalid().then_some(None).ok_or(error);
        }
        Err(other) => return Err(other),
    };
    Ok(with_sources(meta, sources))
}

pub(super) fn with_sources(meta: &BlockInfo, sources: Vec<Ulid>) -> Option<BlockMeta> {
    let whole = meta.with_sources(sources);
    (digest(&whole) == digest(meta)).then_some(whole)
}
