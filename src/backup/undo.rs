//! Keeps deletions cancellable across a restore.
//!
//! The samples that a deletion removed before they were uploaded exist only in the receivers' undo blocks. A backup
//! copies these. A restore adds them to the bucket as ordinary blocks that the deletion and all later ones cover, so
//! cancellations, purges and the compactor treat them like any other block.

use super::{
    copy::{block_files, copy_block, put},
    deletions::{Target, describe, in_force},
    inventory::Inventory,
    manifest::{Entry, Manifest, checksums_path},
    objects::{self, Kind},
};
use anyhow::{Context, Result, anyhow};
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use storage::{
    block::BlockMeta,
    bucket::{DELETIONS_DIR, UndoBlocks, list_deletion_states, read_deletion, undo_staging},
};
use ulid::Ulid;

/// Undo blocks by deletion ID.
pub(crate) type Undo = BTreeMap<Ulid, UndoBlocks>;

/// Copies the `staged` undo blocks of each deletion in `manifest` into the backup. Undo blocks hold the deleted samples
/// that a cancellation would bring back.
pub(super) async fn back_up(
    (source, target): (&Arc<dyn ObjectStore>, &dyn ObjectStore),
    staged: &Undo,
    manifest: &mut Manifest,
) -> Result<()> {
    for (id, undo) in staged {
        let is_copied = |extension| (manifest.objects).contains_key(&format!("{DELETIONS_DIR}/{id}.{extension}"));
        if !is_copied("json") && !is_copied("cancelled") {
            continue;
        }
        let (staging, mut undo) = (undo_staging(source, &undo.tenant, *id), undo.clone());
        let listed = Inventory::read(&staging).await?;
        for block in std::mem::take(&mut undo.blocks) {
            match copy_staged((&staging, target), &listed, block).await {
                Ok(entry) => {
                    manifest.blocks.insert(block, entry);
                    undo.blocks.insert(block);
                }
                Err(error) => {
                    tracing::warn!("cannot copy undo block {block} of deletion {id}: {error:#}");
                    undo.is_complete = false;
                }
            }
        }
        manifest.undo.insert(*id, undo);
    }
    Ok(())
}

async fn copy_staged(stores: (&dyn ObjectStore, &dyn ObjectStore), listed: &Inventory, id: Ulid) -> Result<Entry> {
    let block = listed.blocks.get(&id);
    let block = block.context("a purge or another backup has removed it")?;
    let meta = block.whole().map_err(|problem| anyhow!(problem))?;
    let (copied, target) = (copy_block(stores, &block.listing, None).await?, stores.1);
    put(
        target,
        &checksums_path(id),
        serde_json::to_vec(&copied.checksums)?.into(),
    )
    .await?;
    copied.publish(target).await?;
    let bytes = block_files(&block.listing).map(|(_, size)| size).sum();
    Ok(Entry::new(meta, bytes))
}

/// Returns the undo blocks of the selected tenants that the target needs. If the target already has a deletion, and did
/// not get it from an earlier restore, it needs no undo blocks for it, because its own receivers still hold them.
pub(super) async fn needed(
    target: &dyn ObjectStore,
    manifest: &Manifest,
    has_tenant: impl Fn(&str) -> bool,
) -> Result<Undo> {
    let stored = list_deletion_states(target).await?;
    let (known, mut needed) = (
        BTreeSet::from_iter(stored.iter().map(|stored| stored.request.deletion_id())),
        Undo::new(),
    );
    for (id, undo) in manifest.undo.iter().filter(|(_, undo)| has_tenant(&undo.tenant)) {
        let is_begun = |recorded: UndoBlocks| recorded.blocks == undo.blocks;
        if !known.contains(id) || UndoBlocks::read(target, *id).await?.is_some_and(is_begun) {
            needed.insert(*id, undo.clone());
        }
    }
    Ok(needed)
}

/// Records in the target that a restore is about to add these undo blocks, so that an interrupted restore can be
/// resumed.
pub(super) async fn begin(target: &dyn ObjectStore, needed: &Undo) -> Result<()> {
    for (id, undo) in needed {
        if read_deletion(target, *id).await?.is_none() {
            let mut begun = undo.clone();
            begun.is_complete = false;
            begun.write(target, *id).await?;
        }
    }
    Ok(())
}

/// Extends each deletion in the target so that it applies to its own undo blocks and to those of earlier deletions.
/// These are the `copies` about to be restored and the undo blocks that earlier restores added. Returns the IDs of the
/// `copies` that would still show deleted samples.
pub(super) async fn cover(
    target: &Target<'_>,
    copies: &[&BlockMeta],
    problems: &mut Vec<String>,
) -> Result<BTreeSet<Ulid>> {
    let (mut owners, mut exposed) = (BTreeMap::new(), BTreeSet::new());
    for path in objects::deletions(target.store).await? {
        if let Some(Kind::DeletionState(id)) = Kind::of(path.as_ref())
            && path == UndoBlocks::path(id)
            && let Some(undo) = UndoBlocks::read(target.store, id).await?
        {
            owners.extend(undo.blocks.into_iter().map(|block| (block, id)));
        }
    }
    if owners.is_empty() {
        return Ok(exposed);
    }
    let owner = |meta: &BlockMeta| {
        let sources = meta.compaction.sources.iter().chain([&meta.ulid]);
        sources.filter_map(|source| owners.get(source).copied()).min()
    };
    let mut blocks = Vec::from_iter(copies.iter().copied().chain(target.present.metas()));
    blocks.retain(|meta| owner(meta).is_some());
    let mut stored = list_deletion_states(target.store).await?;
    // Skip requests that lack a user deletion's terms, such as a cancellation deadline. Those are written by a
    // cancellation, only to hide old values that it has replaced in other blocks.
    stored.retain(|stored| stored.request.has_terms());
    for (id, parts) in in_force(&stored) {
        let is_earlier = |meta: &&BlockMeta| owner(meta).is_some_and(|own| own.timestamp_ms() <= id.timestamp_ms());
        let extension = target.plan(&parts, &Vec::from_iter(blocks.iter().copied().filter(is_earlier)))?;
        target.extend(&extension).await?;
        let is_covered = |meta: &BlockMeta| extension.covers(meta) || parts.iter().any(|part| part.covers(meta));
        let own = copies.iter().filter(|meta| owner(meta) == Some(id));
        let uncovered = Vec::from_iter(own.filter(|meta| !is_covered(meta)).map(|meta| meta.ulid));
        if extension.is_partial() || !uncovered.is_empty() {
            let name = describe(parts[0]);
            problems.push(format!("{name} cannot be extended to all undo blocks; repeat it"));
        }
        exposed.extend(uncovered);
    }
    Ok(exposed)
}

/// Writes the list of undo blocks to the target for each deletion whose undo blocks have all arrived there.
pub(super) async fn finish(target: &dyn ObjectStore, needed: &Undo, arrived: &BTreeSet<Ulid>) -> Result<()> {
    for (id, undo) in needed.iter().filter(|(_, undo)| undo.blocks.is_subset(arrived)) {
        undo.write(target, *id).await?;
    }
    Ok(())
}
