//! Recognises a block whose sources are [abridged](super::lineage), and reads the whole list.

use super::{BucketError, compressed::read_json, read_meta};
use crate::block::BlockMeta;
use object_store::{ObjectStore, path::Path};
use ulid::Ulid;
use xxhash_rust::xxh3::Xxh3;

pub(super) const SOURCES_DIR: &str = "narthex-index/sources";

/// The key in the `compaction` section that marks a shortened list of sources. Its value is a pair: the [`digest`] of
/// the full list, and an identifier of how the list was shortened.
pub(super) const KEY: &str = "narthex_abridged";

fn marker(meta: &BlockMeta) -> Option<(u64, u64)> {
    let value = meta.compaction.unknown.get(KEY)?;
    Some((value.get(0)?.as_u64()?, value.get(1)?.as_u64()?))
}

pub(crate) fn is_abridged(meta: &BlockMeta) -> bool {
    marker(meta).is_some()
}

/// Whether the listed sources, which may be abridged, suffice to tell if `one` has all sources of `other`.
pub(crate) fn is_comparable(one: &BlockMeta, other: &BlockMeta) -> bool {
    !is_abridged(other) || one.range().overlaps(other.range())
}

/// A value that changes when the block is abridged in another way; 0 if it is whole.
pub(super) fn form(meta: &BlockMeta) -> u64 {
    marker(meta).map_or(0, |(_, context)| context)
}

pub(super) fn hash<'a>(ids: impl IntoIterator<Item = &'a Ulid>, seed: u64) -> u64 {
    let mut hasher = Xxh3::with_seed(seed);
    ids.into_iter().for_each(|id| hasher.update(&id.to_bytes()));
    hasher.digest()
}

/// A hash of the block's whole list of sources.
pub(super) fn digest(meta: &BlockMeta) -> u64 {
    marker(meta).map_or_else(|| hash(&meta.compaction.sources, 0), |(digest, _)| digest)
}

pub(super) fn sources_path(digest: u64) -> Path {
    format!("{SOURCES_DIR}/{digest:016x}").into()
}

async fn read_sources(store: &dyn ObjectStore, digest: u64) -> Result<Vec<Ulid>, BucketError> {
    read_json(store, &sources_path(digest)).await
}

/// Returns the block without its mark of being abridged, so that the listed sources count as complete.
pub(crate) fn unmarked(meta: &BlockMeta) -> BlockMeta {
    let mut meta = meta.clone();
    meta.compaction.unknown.remove(KEY);
    meta
}

/// Returns the block with all its sources: from its `meta.json`, or else from the index. `None` if both lack them.
pub(crate) async fn read_whole(store: &dyn ObjectStore, meta: &BlockMeta) -> Result<Option<BlockMeta>, BucketError> {
    let Some((digest, _)) = marker(meta) else {
        return Ok(Some(meta.clone()));
    };
    let error = match read_meta(store, meta.ulid).await {
        Ok(whole) => return Ok(Some(whole)),
        Err(error) => error,
    };
    let sources = match read_sources(store, digest).await {
        Ok(sources) => sources,
        Err(other) if other.is_missing_or_invalid() => {
            return error.is_missing_or_invalid().then_some(None).ok_or(error);
        }
        Err(other) => return Err(other),
    };
    Ok(with_sources(meta, sources))
}

pub(super) fn with_sources(meta: &BlockMeta, sources: Vec<Ulid>) -> Option<BlockMeta> {
    let mut whole = unmarked(meta);
    whole.compaction.sources = sources;
    (digest(&whole) == digest(meta)).then_some(whole)
}
