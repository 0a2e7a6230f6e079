//! Makes a backup while the bucket keeps changing.

use super::{
    copy::{BLOCKS_IN_FLIGHT, Checksum, block_files, copy_block, delete, get_optional, is_not_found, put},
    identity,
    inventory::{Block, Inventory},
    manifest::{self, Entry, Manifest, is_unchanged},
    objects::{self, OBJECTS_IN_FLIGHT, RULES_DIR, delete_all},
    prune,
    recheck::{self, Unread},
    undo::{self, Undo},
};
use crate::backup_guard::{MARKER, is_backup_bucket};
use anyhow::{Result, anyhow, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::{env::Env, time::Timestamp};
use object_store::{ObjectStore, path::Path};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use storage::{
    block::{BlockMeta, META_FILE},
    bucket::{BlockListing, NoCompactMark, block_object, list_blocks, removed_blocks, vanished_blocks, write_mark},
    compact::{CompactError, QUARANTINE_REASON, find_damage, recover_metas},
};
use ulid::Ulid;

/// The maximum number of times a backup starts over because a compactor removed blocks. Blocks are not copied twice.
const ROUNDS_MAX: usize = 20;

/// What is known about the content of a block.
enum State {
    Intact,
    Damaged(String),
    /// The block has no checksums, and there was no room to decode it.
    Unknown,
}

/// A backup in progress.
pub(crate) struct Backup<'a> {
    env: &'a Env,
    /// Where blocks without checksums are decoded.
    scratch: &'a std::path::Path,
    /// The [`Manifest::verified`] blocks of the earlier backups, each with the time at which it was last read.
    verified: BTreeMap<Ulid, Timestamp>,
    /// The newest earlier backup of each source.
    last: BTreeMap<Option<Ulid>, Manifest>,
    /// The bytes of earlier copies to read again.
    pub(crate) verify_bytes: u64,
    pub(crate) unread: Unread,
    /// The last listing of the target.
    pub(crate) stored: Inventory,
    source: &'a Arc<dyn ObjectStore>,
    target: &'a dyn ObjectStore,
    pub(crate) manifest: Manifest,
    /// The number of blocks and of bytes that this backup copied because the target lacked them.
    pub(crate) copied: (usize, u64),
}

impl<'a> Backup<'a> {
    /// Starts a backup, and marks an empty target as a backup bucket. Fails if the target holds other Narthex data.
    pub(crate) async fn begin(
        env: &'a Env,
        scratch: &'a std::path::Path,
        source: &'a Arc<dyn ObjectStore>,
        target: &'a dyn ObjectStore,
        id: Ulid,
    ) -> Result<Self> {
        ensure!(
            !is_backup_bucket(source).await?,
            "the source is itself a backup bucket; are the two buckets swapped?"
        );
        if is_backup_bucket(target).await? {
            // This keeps an expiry rule from removing the marker. A bucket may forbid replacing objects.
            if let Err(error) = put(target, &MARKER.into(), Default::default()).await {
                tracing::debug!("cannot renew the marker of the backup bucket: {error:#}");
            }
        } else {
            let is_ours = |object: object_store::ObjectMeta| {
                let first = object.location.as_ref().split('/').next().unwrap_or_default();
                std::future::ready(first.starts_with("narthex-") || Ulid::from_string(first).is_ok())
            };
            ensure!(
                !target.list(None).try_any(is_ours).await?,
                "the backup bucket holds data that is not a backup; give it an empty bucket or prefix"
            );
            put(target, &MARKER.into(), Default::default()).await?;
            if is_backup_bucket(source).await? {
                delete(target, &MARKER.into()).await?;
                bail!("the source and the backup bucket are the same");
            }
        }
        // The newest backup must sort last, also after the clock was set back.
        let ids = Manifest::ids(target).await?;
        let after_newest = (ids.last()).map(|newest| Ulid::from_parts(newest.timestamp_ms() + 1, id.random()));
        let (mut verified, mut last) = (BTreeMap::new(), BTreeMap::new());
        for id in ids {
            // An unreadable manifest only means that its blocks are verified again.
            if let Ok(earlier) = Manifest::read(target, id).await {
                let checked = |block| earlier.checked.get(block).copied().unwrap_or(id.timestamp_ms() as i64);
                verified.extend(earlier.verified.iter().map(|block| (*block, checked(block))));
                last.insert(earlier.source, earlier);
            }
        }
        Ok(Self {
            env,
            scratch,
            verified,
            last,
            verify_bytes: 0,
            unread: Unread::default(),
            stored: Inventory::default(),
            source,
            target,
            manifest: Manifest::new(id.max(after_newest.unwrap_or(id))),
            copied: (0, 0),
        })
    }

    /// Copies the source bucket and records the backup. Fails if a block in `uploaded`, which the server has just
    /// uploaded, is not in the source.
    pub(crate) async fn run(&mut self, uploaded: &[Ulid], staged: &Undo) -> Result<()> {
        // Readers go on serving a block that has lost its `meta.json`, but it would pass for an unfinished upload here.
        let mut partial = list_blocks(self.source).await?;
        partial.retain(|_, listing| !listing.is_complete() && !listing.is_marked_for_deletion());
        if let Err(error) = recover_metas(self.source, &Vec::from_iter(partial.values())).await {
            self.manifest
                .problems
                .push(format!("a block without {META_FILE} cannot be repaired: {error}"));
        }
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
                match identity::establish(self.source, self.manifest.id).await {
                    Ok(id) => self.manifest.source = Some(id),
                    Err(error) => {
                        tracing::warn!("the source bucket has no identity, so --keep goes only by content: {error:#}")
                    }
                }
                self.note_vanished().await?;
                drop((before, listing));
                self.stored = Inventory::read(self.target, &self.stored).await?;
                let last = self.last.get(&self.manifest.source);
                self.manifest.retired = prune::retired(self.source, &self.stored, &self.manifest, last).await?;
                return self.finish().await;
            }
        }
        bail!("the source bucket kept changing during {ROUNDS_MAX} attempts; repeat the backup, which resumes")
    }

    /// Records the blocks that the source lacks, so that a restored bucket warns of them too.
    async fn note_vanished(&mut self) -> Result<()> {
        for meta in vanished_blocks(self.source, self.env.clock.now()).await? {
            let id = meta.ulid;
            if !self.manifest.blocks.contains_key(&id) {
                // A lifecycle rule may have removed it on purpose, so the backup still counts as complete.
                tracing::warn!("block {id} is missing from the source; `tools bucket verify` names the remedies");
                self.manifest.missing.push(meta);
            }
        }
        Ok(())
    }

    /// Warns if copies that the last backup needs are gone.
    fn check_last_backup(&self) {
        let is_whole = |id: &&Ulid| self.stored.blocks.get(id).is_some_and(|block| block.whole().is_ok());
        for last in self.last.values() {
            let (id, count) = (last.id, last.blocks.keys().filter(|id| !is_whole(id)).count());
            if count > 0 {
                tracing::warn!("backup {id} has lost {count} blocks, as through an expiry rule of the backup bucket");
            }
        }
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

    /// Copies the live blocks of which the target has no intact copy. Returns `false` if a block disappeared from the source.
    async fn copy_blocks(&mut self, listing: &Inventory) -> Result<bool> {
        self.stored = Inventory::read(self.target, &self.stored).await?;
        self.check_last_backup();
        let (stored, live) = (
            &self.stored,
            BTreeSet::from_iter(listing.live().map(|block| block.listing.ulid)),
        );
        let trusted = listing.live().filter_map(|block| {
            let (copy, checked) = stored
                .blocks
                .get(&block.listing.ulid)
                .zip(self.verified.get(&block.listing.ulid))?;
            let is_sound = copy.whole().is_ok() && copy.quarantine.is_none() && block.quarantine.is_none();
            is_sound.then_some((&**copy, *checked))
        });
        self.unread = recheck::unread(self.target, trusted.collect(), self.verify_bytes).await?;
        self.manifest.verified.retain(|id| live.contains(id));
        self.manifest.blocks.retain(|id, _| self.manifest.verified.contains(id));
        let left = listing
            .live()
            .filter(|block| !self.manifest.verified.contains(&block.listing.ulid));
        let copies = left.map(async |block| match self.secure(block, stored).await {
            Err(error) if !is_not_found(&error) && block.whole().is_ok() => {
                Err(error.context(format!("block {}", block.listing.ulid)))
            }
            secured => Ok((block.listing.ulid, secured)),
        });
        let copies: Vec<_> = stream::iter(copies)
            .buffer_unordered(BLOCKS_IN_FLIGHT)
            .try_collect()
            .await?;
        let (mut problems, mut missing, mut is_whole) = (Vec::new(), Vec::new(), true);
        for (id, secured) in copies {
            match secured {
                Ok((entry, is_new, state)) => {
                    if is_new {
                        self.copied = (self.copied.0 + 1, self.copied.1 + entry.bytes);
                    }
                    match state {
                        State::Intact => _ = self.manifest.verified.insert(id),
                        State::Damaged(reason) => problems.push(format!(
                            "block {id} has no intact copy, and is quarantined in the backup: {reason}"
                        )),
                        State::Unknown => {}
                    }
                    let earlier = self.verified.get(&id).filter(|_| self.unread.blocks.contains(&id));
                    (self.manifest.checked).insert(id, earlier.copied().unwrap_or(self.env.clock.now()));
                    self.manifest.blocks.insert(id, entry);
                }
                Err(error) if is_not_found(&error) => is_whole = false,
                Err(error) => {
                    problems.push(format!("block {id} is damaged: {error}"));
                    missing.extend(listing.blocks[&id].meta.clone());
                }
            }
        }
        if is_whole {
            problems.sort();
            self.manifest.problems.append(&mut problems);
            self.manifest.missing = missing;
        }
        Ok(is_whole)
    }

    /// Leaves the best copy of a block in the target. Returns its entry, whether it is new, and its state.
    async fn secure(&self, block: &Block, stored: &Inventory) -> Result<(Entry, bool, State)> {
        let (source, target, id) = (&**self.source, self.target, block.listing.ulid);
        let entry =
            |block: &Block, meta: &BlockMeta| Entry::new(meta, block_files(&block.listing).map(|(_, size)| size).sum());
        let is_suspect = block.quarantine.is_some();
        if let Some(earlier) = stored.blocks.get(&id)
            && let Ok(meta) = earlier.whole()
        {
            let is_doubted = is_suspect || earlier.quarantine.is_some();
            let is_unread = self.unread.blocks.contains(&id);
            let state = match is_unread || is_unchanged(self.env, target, &earlier.listing).await? {
                false => State::Damaged("its copy has changed (checksum mismatch)".to_owned()),
                true if self.verified.contains_key(&id) && !is_doubted => State::Intact,
                true => self.state(target, &earlier.listing, meta, is_doubted).await?,
            };
            // Only an intact original replaces the copy, since two damaged ones may have all samples between them.
            let is_replaced = match (&state, block.whole()) {
                (State::Damaged(_), Ok(meta)) => !matches!(
                    self.state(source, &block.listing, meta, is_doubted).await?,
                    State::Damaged(_)
                ),
                _ => false,
            };
            if !is_replaced {
                if let (State::Intact, Ok(current)) = (&state, block.whole()) {
                    self.update_deletions(meta, current).await?;
                }
                self.note(id, &state, stored).await?;
                return Ok((entry(earlier, meta), false, state));
            }
            tracing::warn!(block = %id, "the copy in the backup bucket is damaged; copying the block again");
        }
        let meta = block.whole().map_err(|problem| anyhow!(problem))?;
        let copied = copy_block((source, target), &block.listing, None).await?;
        put(
            target,
            &manifest::checksums_path(id),
            serde_json::to_vec(&copied.checksums)?.into(),
        )
        .await?;
        let mut data = block.listing.clone();
        data.files.remove(META_FILE);
        // Reading the copy verifies both the original and the transfer.
        let state = self.state(target, &data, meta, is_suspect).await?;
        self.note(id, &state, stored).await?;
        copied.publish(target).await?;
        tracing::info!(block = %id, "copied a block");
        Ok((entry(block, meta), true, state))
    }

    /// Records in the `copy` of a block the deletions that have since been found not to affect it. Otherwise a purge would be
    /// pending again after a restore, and an expiry would remove the block without the delete delay.
    async fn update_deletions(&self, copy: &BlockMeta, current: &BlockMeta) -> Result<()> {
        let (mut updated, id) = (copy.clone(), copy.ulid);
        if let (Some(own), Some(current)) = (&mut updated.thanos, &current.thanos) {
            own.unknown.clone_from(&current.unknown);
        }
        if updated == *copy {
            return Ok(());
        }
        let (json, mut checksums) = (updated.to_json(), manifest::read_checksums(self.target, id).await?);
        checksums.insert(META_FILE.to_owned(), Checksum::of(&json));
        put(self.target, &block_object(id, META_FILE), json.into()).await?;
        put(
            self.target,
            &manifest::checksums_path(id),
            serde_json::to_vec(&checksums)?.into(),
        )
        .await
    }

    async fn state(
        &self,
        store: &dyn ObjectStore,
        listing: &BlockListing,
        meta: &BlockMeta,
        is_suspect: bool,
    ) -> Result<State> {
        match find_damage(self.env, store, self.scratch, listing, meta, is_suspect).await {
            Err(error @ (CompactError::Local(_) | CompactError::DiskSpace { .. })) if is_suspect => {
                Ok(State::Damaged(format!("it cannot be verified: {error}")))
            }
            Err(error @ (CompactError::Local(_) | CompactError::DiskSpace { .. })) => {
                tracing::warn!(block = %meta.ulid, %error, "the block has no checksums, and cannot be verified under $TMPDIR");
                Ok(State::Unknown)
            }
            found => Ok(found?.map_or(State::Intact, State::Damaged)),
        }
    }

    /// Gives the copy of a block a quarantine mark if it is damaged, for later backups and restores.
    async fn note(&self, id: Ulid, state: &State, stored: &Inventory) -> Result<()> {
        let (reason, details) = match state {
            State::Damaged(damage) => (QUARANTINE_REASON, &**damage),
            _ if stored.release(self.target, id).await.is_ok() => return Ok(()),
            // Without the permission to delete, another mark takes the place of the quarantine.
            _ => ("manual", "the damaged copy was replaced"),
        };
        let mark = NoCompactMark::new(id, reason, details, self.env.clock.now() / 1000);
        Ok(write_mark(self.target, id, &mark).await?)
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
        if let Err(error) = delete_all(self.target, readable).await {
            tracing::info!(
                "removed rules and cancelled deletions stay in the backup bucket, but a restore ignores them: {error:#}"
            );
        }
        Ok(())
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
