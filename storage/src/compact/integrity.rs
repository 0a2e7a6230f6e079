//! Checks the content of stored blocks, and writes a lost `meta.json` again.

use super::{
    background::in_background, build::read_all, catalog::file_problems, error::CompactError, input::LocalBlock,
    job::Scratch, series::check_chunk, settings::CompactorSettings,
};
use crate::{
    block::{BlockFile, BlockFormat, BlockInfo, BlockMeta, META_FILE},
    bucket::{
        BlockListing, BucketError, ManifestBlock, ObjectStore, Vanished, block_object, download_block,
        index::Index,
        lineage::read_like_twin,
        object, object_checksum, read_meta_bytes,
        sources::{read_whole, require_whole},
    },
    chunk::sample_count,
};
use model::env::{Env, Fs};
use std::{collections::BTreeMap, path::Path, sync::Arc};
use ulid::Ulid;

/// Reads a block, and says what is wrong with it. If it has no checksums, or with `is_deep`, it is downloaded to `dir`
/// and decoded.
pub async fn find_damage(
    env: &Env,
    store: &dyn ObjectStore,
    dir: &Path,
    listing: &BlockListing,
    meta: &BlockInfo,
    is_deep: bool,
) -> Result<Option<String>, CompactError> {
    if let Some(damage) = outward_damage(store, listing, meta).await? {
        return Ok(Some(damage));
    }
    for file in meta.data_files() {
        if let Some(damage) = file_damage(env, store, meta.ulid, file).await? {
            return Ok(Some(damage));
        }
    }
    if meta.has_checksums() && !is_deep {
        return Ok(None);
    }
    let settings = CompactorSettings::new(dir);
    let (needed, free) = (listing.files.values().sum(), settings.free_space(&*env.fs));
    if needed > free / 5 * 4 {
        return Err(CompactError::DiskSpace { needed, free });
    }
    let scratch = Scratch::new(env, &settings);
    Box::pin(download_block(store, env, listing, &scratch.dir)).await?;
    let (fs, dir, meta) = (
        Arc::clone(&env.fs),
        scratch.dir.clone(),
        require_whole(store, meta).await?,
    );
    match in_background(env, move || verify_local(&*fs, &dir, meta)).await {
        Err(CompactError::Damaged { reason, .. }) => Ok(Some(reason)),
        verified => verified.map(|_| None),
    }
}

/// Returns the damage that can be detected without reading a block's data.
pub(super) async fn outward_damage(
    store: &dyn ObjectStore,
    listing: &BlockListing,
    meta: &BlockInfo,
) -> Result<Option<String>, BucketError> {
    let mut problems = file_problems(listing, meta);
    let has_checksum = meta.format() == BlockFormat::Columnar && listing.is_complete();
    if has_checksum && BlockMeta::corrected(&read_meta_bytes(store, meta.ulid).await?).is_some() {
        problems.push(format!("{META_FILE} fails its checksum"));
    }
    Ok((!problems.is_empty()).then(|| problems.join("; ")))
}

pub(super) async fn file_damage(
    env: &Env,
    store: &dyn ObjectStore,
    block: Ulid,
    file: &BlockFile,
) -> Result<Option<String>, BucketError> {
    let Some(expected) = file.checksum() else {
        return Ok(None);
    };
    let found = object_checksum(store, env, &block_object(block, &file.rel_path), file.size_bytes).await?;
    Ok((found != expected).then(|| format!("{} fails its checksum", file.rel_path)))
}

/// Restores the missing or invalid `meta.json` of `blocks` from the bucket's index. Returns the blocks that were
/// restored.
pub async fn recover_metas(store: &dyn ObjectStore, blocks: &[&BlockListing]) -> Result<Vec<Ulid>, BucketError> {
    let mut recovered = Vec::new();
    if blocks.is_empty() {
        return Ok(recovered);
    }
    let listings = BTreeMap::from_iter(blocks.iter().map(|listing| (listing.ulid, *listing)));
    let keep = |known: Arc<ManifestBlock>| known.describes(listings.get(&known.meta.ulid)?).then_some(known);
    let mut index = Index::default();
    let recorded = index.refresh(store, &mut Vanished::default(), &keep).await?;
    // Fail if part of the index is unavailable, because a caller deletes a block that cannot be recovered.
    index.check_read()?;
    for (ulid, known) in recorded.unwrap_or_default().blocks {
        let mut whole = read_whole(store, &known.meta).await?;
        if whole.is_none() {
            whole = read_like_twin(store, &known.meta).await?;
        }
        let meta = whole.unwrap_or_else(|| {
            tracing::warn!(block = %ulid, "the bucket's index has only some sources of the block; its samples are whole");
            known.meta.with_sources(known.meta.compaction.sources.clone())
        });
        object::write(store, &block_object(ulid, META_FILE), meta.to_json()).await?;
        tracing::warn!(block = %ulid, "{META_FILE} was missing or damaged, and is restored from the bucket's index");
        recovered.push(ulid);
    }
    Ok(recovered)
}

/// Decodes every sample of the local block in `dir`. Returns the number of series and of samples or windows.
pub fn verify_local(fs: &dyn Fs, dir: &Path, meta: BlockMeta) -> Result<(u64, u64), CompactError> {
    let block = LocalBlock::unfiltered(dir.to_owned(), meta);
    let mut samples = 0;
    let (series, _) = read_all(fs, &block, |chunk| {
        samples += sample_count(chunk.encoding, &chunk.data).map_or(0, u64::from);
        check_chunk(chunk)
    })?;
    // Decoding does not show damage that parity corrects, or damage to the postings.
    for file in block.meta.data_files().filter(|file| file.checksum().is_some()) {
        if file.checksum()
            != Some(crate::block::file_checksum(
                fs,
                &dir.join(&file.rel_path),
                file.size_bytes,
            )?)
        {
            return Err(CompactError::damaged(
                block.meta.ulid,
                format!("{} fails its checksum", file.rel_path),
            ));
        }
    }
    Ok((series, samples))
}
