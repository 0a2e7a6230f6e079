//! Makes a backup while the bucket keeps changing, and deletes old backups.

use super::{
    copy::{BLOCKS_IN_FLIGHT, block_files, copy_block, delete, get, get_optional, has_checksums, is_not_found, put},
    inventory::{Block, Inventory},
    manifest::{self, CHECKSUMS_DIR, CONTENT_DIR, Entry, MARKER, Manifest},
    objects::{self, OBJECTS_IN_FLIGHT, RULES_DIR},
    undo::{self, Undo},
};
use anyhow::{Result, anyhow, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectStore, path::Path};
use std::{collections::BTreeSet, num::NonZeroUsize, sync::Arc};
use storage::bucket::{NO_COMPACT_MARK_FILE, block_object, delete_block, list_blocks, removed_blocks};
use ulid::Ulid;

/// The maximum number of times a backup starts over because a compactor removed blocks. Blocks are not copied twice.
const ROUNDS_MAX: usize = 20;

/// The age after which an unchanged, partly copied block is assumed to belong to no running backup.
const ABANDONED_AFTER_MS: i64 = 48 * 3_600_000;

/// A backup in progress.
pub(crate) struct Backup<'a> {
    source: &'a Arc<dyn ObjectStore>,
    target: &'a dyn ObjectStore,
    pub(crate) manifest: Manifest,
    /// The number of blocks and of bytes that this backup copied because the target lacked them.
    pub(crate) copied: (usize, u64),
}

impl<'a> Backup<'a> {
    /// Starts a backup, and marks an empty target as a backup bucket. Fails if the target holds other Narthex data.
    pub(crate) async fn begin(source: &'a Arc<dyn ObjectStore>, target: &'a dyn ObjectStore, id: Ulid) -> Result<Self> {
        ensure!(
            !manifest::is_backup_bucket(source).await?,
            "the source is itself a backup bucket; are the two buckets swapped?"
        );
        if !manifest::is_backup_bucket(target).await? {
            let is_ours = |object: object_store::ObjectMeta| {
                let first = object.location.as_ref().split('/').next().unwrap_or_default();
                std::future::ready(first.starts_with("narthex-") || Ulid::from_string(first).is_ok())
            };
            ensure!(
                !target.list(None).try_any(is_ours).await?,
                "the backup bucket holds data that is not a backup; give it an empty bucket or prefix"
            );
            put(target, &MARKER.into(), Default::default()).await?;
            if manifest::is_backup_bucket(source).await? {
                delete(target, &MARKER.into()).await?;
                bail!("the source and the backup bucket are the same");
            }
        }
        // The newest backup must sort last, also after the clock was set back.
        let newest = Manifest::ids(target).await?.pop();
        let after_newest = newest.map(|newest| Ulid::from_parts(newest.timestamp_ms() + 1, id.random()));
        Ok(Self {
            source,
            target,
            manifest: Manifest::new(id.max(after_newest.unwrap_or(id))),
            copied: (0, 0),
        })
    }

    /// Copies the source bucket and records the backup. Fails if a block in `uploaded`, which the server has just
    /// uploaded, is not in the source.
    pub(crate) async fn run(&mut self, uploaded: &[Ulid], staged: &Undo) -> Result<()> {
        let mut listing = Inventory::read(self.source, &Inventory::default()).await?;
        let removed = removed_blocks(self.source).await?;
        let is_missing = |id: &&Ulid| !listing.has_source(**id) && !removed.contains(id);
        let missing = Vec::from_iter(uploaded.iter().filter(is_missing).copied());
        for _ in 0..ROUNDS_MAX {
            let before = listing;
            listing = Inventory::read(self.source, &before).await?;
            if !is_settled(&before, &listing) {
                continue;
            }
            if let Some(id) = missing.iter().find(|id| !listing.has_source(**id)) {
                bail!(
                    "block {id}, which the server has just uploaded, is not in the source bucket; name the server's bucket"
                );
            }
            listing.find_orphans(self.source).await?;
            // Copy the small objects after listing the blocks, so that the backup has every deletion request older than
            // a listed block.
            self.copy_objects(&listing).await?;
            if self.copy_blocks(&listing).await? {
                undo::back_up((self.source, self.target), staged, &mut self.manifest).await?;
                return self.finish().await;
            }
        }
        bail!("the source bucket kept changing during {ROUNDS_MAX} attempts; repeat the backup, which resumes")
    }

    async fn copy_objects(&mut self, listing: &Inventory) -> Result<()> {
        let (source, target) = (self.source, self.target);
        let mut paths = objects::deletions(source).await?;
        paths.extend(objects::list(source, RULES_DIR).await?);
        paths.extend(listing.live().flat_map(|block| objects::marks(block)));
        let copy = async |path: Path| {
            let Some(content) = get_optional(source, &path).await? else {
                return anyhow::Ok(None);
            };
            let digest = manifest::digest(&content);
            // Also write the object under its original path, so that the backup bucket can be queried without a
            // restore.
            for copy in [&manifest::content_path(&digest), &path] {
                if get_optional(target, copy).await?.as_ref() != Some(&content) {
                    put(target, copy, content.clone()).await?;
                }
            }
            Ok(Some((path.to_string(), digest)))
        };
        let copies = stream::iter(paths.into_iter().map(copy)).buffer_unordered(OBJECTS_IN_FLIGHT);
        self.manifest.objects = copies.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
        Ok(())
    }

    /// Copies the live blocks that the target lacks. Returns `false` if a block disappeared from the source.
    async fn copy_blocks(&mut self, listing: &Inventory) -> Result<bool> {
        let (source, target) = (self.source, self.target);
        let (stored, recorded) = (
            Inventory::read(target, &Inventory::default()).await?,
            recorded_blocks(target).await?,
        );
        let (stored, recorded) = (&stored, &recorded);
        let copy = async |block: &Block| {
            let id = block.listing.ulid;
            let entry = |block: &Block| {
                let bytes = block_files(&block.listing).map(|(_, size)| size).sum();
                block.whole().map(|meta| Entry::new(meta, bytes))
            };
            // Copies the quarantine mark, which tells later backups and restores that the copy is as damaged as the
            // original.
            let quarantine = async || {
                let path = block_object(id, NO_COMPACT_MARK_FILE);
                put(target, &path, get(source, &path).await?).await
            };
            // Reuse the copy from an earlier backup, even if the original has been damaged since.
            let earlier = stored.blocks.get(&id).filter(|_| recorded.contains(&id));
            if let Some(earlier) = earlier
                && let Ok(entry) = entry(earlier)
            {
                match (&earlier.quarantine, &block.quarantine) {
                    (None, Some(reason)) => {
                        let checksums = manifest::read_checksums(target, id).await;
                        let checksums = checksums.map_err(|error| anyhow!("{error:#}"))?;
                        let is_same = has_checksums(source, &block.listing, &checksums).await?;
                        if is_same {
                            quarantine().await?;
                        }
                        return Ok((entry, false, is_same.then(|| reason.clone())));
                    }
                    // The backup's copy is damaged, but the original has been restored or released from quarantine, so
                    // copy it again.
                    (Some(_), None) if block.whole().is_ok() => {}
                    (damage, _) => return Ok((entry, false, damage.clone())),
                }
            }
            let entry = entry(block).map_err(|problem| anyhow!(problem))?;
            let copied = copy_block((source, target), &block.listing, None).await?;
            let checksums = serde_json::to_vec(&copied.checksums)?;
            put(target, &manifest::checksums_path(id), checksums.into()).await?;
            match block.quarantine {
                Some(_) => quarantine().await?,
                None => stored.release(target, id).await?,
            }
            copied.publish(target).await?;
            anyhow::Ok((entry, true, block.quarantine.clone()))
        };
        let copies = listing.live().map(async |block| (block, copy(block).await));
        let mut copies = stream::iter(copies).buffer_unordered(BLOCKS_IN_FLIGHT);
        let (mut problems, mut is_whole) = (Vec::new(), true);
        self.manifest.blocks.clear();
        while let Some((block, copied)) = copies.next().await {
            let id = block.listing.ulid;
            match copied {
                Ok((entry, is_new, damage)) => {
                    if is_new {
                        self.copied = (self.copied.0 + 1, self.copied.1 + entry.bytes);
                        tracing::info!(block = %id, bytes = entry.bytes, "copied a block");
                    }
                    problems.extend(damage.map(|reason| format!("block {id} is quarantined: {reason}")));
                    self.manifest.blocks.insert(id, entry);
                }
                Err(error) if is_not_found(&error) => is_whole = false,
                Err(error) if block.whole().is_err() => problems.push(format!("block {id} is damaged: {error}")),
                Err(error) => return Err(error.context(format!("block {id}"))),
            }
        }
        if is_whole {
            problems.sort();
            self.manifest.problems.append(&mut problems);
        }
        Ok(is_whole)
    }

    async fn finish(&self) -> Result<()> {
        let manifest = &self.manifest;
        ensure!(
            !manifest.blocks.is_empty() || manifest.count_objects().0 > 0,
            "the source bucket has neither an intact block nor a rule group; no backup was recorded"
        );
        // A concurrent backup may have pruned blocks that this backup needs, so check that they are still there.
        let stored = list_blocks(self.target).await?;
        let is_lost = |id: &&Ulid| stored.get(id).is_none_or(|listing| !listing.is_complete());
        if let Some(id) = manifest.blocks.keys().find(is_lost) {
            bail!("block {id} disappeared from the backup bucket; repeat the backup");
        }
        manifest.write(self.target).await?;
        let mut readable = objects::deletions(self.target).await?;
        readable.extend(objects::list(self.target, RULES_DIR).await?);
        readable.retain(|path| !manifest.objects.contains_key(path.as_ref()));
        delete_all(self.target, readable).await
    }

    /// Deletes the backups older than the newest `keep` complete ones, and the objects that only they need. Returns the
    /// number of deleted backups.
    pub(crate) async fn prune(&self, keep: NonZeroUsize) -> Result<usize> {
        let target = self.target;
        // List the candidates for deletion before reading the manifests. The objects of a backup that finishes in
        // between are then either not candidates or protected by its manifest.
        let (mut blocks, mut contents) = (
            recorded_blocks(target).await?,
            objects::list(target, CONTENT_DIR).await?,
        );
        let abandoned_before = self.manifest.id.timestamp_ms() as i64 - ABANDONED_AFTER_MS;
        let mut partial = list_blocks(target).await?;
        partial.retain(|_, listing| !listing.is_complete() && listing.modified < abandoned_before);
        blocks.extend(partial.into_keys());
        let (mut old, mut kept) = (Manifest::ids(target).await?, 0);
        while kept < keep.get()
            && let Some(id) = old.pop()
        {
            let manifest = Manifest::read(target, id).await?;
            kept += usize::from(manifest.problems.is_empty());
            let digests = BTreeSet::from_iter(manifest.objects.values().map(String::as_str));
            blocks.retain(|id| !manifest.blocks.contains_key(id));
            contents.retain(|path| path.filename().is_some_and(|digest| !digests.contains(digest)));
        }
        delete_all(target, old.iter().map(|id| Manifest::path(*id)).collect()).await?;
        for id in blocks {
            delete_block(target, id).await?;
            delete(target, &manifest::checksums_path(id)).await?;
        }
        delete_all(target, contents).await.map(|()| old.len())
    }
}

/// Returns whether every live block of `before` is still live in `after`, or compacted into a block of `after`. A
/// listing is not atomic: it can show the inputs of a compaction as replaced but miss the output, which the next
/// listing then has.
fn is_settled(before: &Inventory, after: &Inventory) -> bool {
    let live = BTreeSet::from_iter(after.live().map(|block| block.listing.ulid));
    let is_kept =
        |block: &Block| live.contains(&block.listing.ulid) || block.whole().is_ok_and(|meta| after.holds(meta));
    before.live().all(|block| is_kept(block))
}

/// Returns the IDs of the blocks that backups have copied into `target`, found by their checksum files.
async fn recorded_blocks(target: &dyn ObjectStore) -> Result<BTreeSet<Ulid>> {
    let paths = objects::list(target, CHECKSUMS_DIR).await?;
    Ok(paths.iter().filter_map(manifest::id_of).collect())
}

async fn delete_all(store: &dyn ObjectStore, paths: Vec<Path>) -> Result<()> {
    let deletions = stream::iter(&paths).map(|path| delete(store, path));
    deletions.buffer_unordered(OBJECTS_IN_FLIGHT).try_collect().await
}
