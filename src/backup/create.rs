//! Makes a backup while the bucket keeps changing.

use super::{
    copy::{BLOCKS_IN_FLIGHT, Checksum, block_files, copy_block, delete, get_optional, is_not_found, put},
    identity,
    inventory::{Block, READS_IN_FLIGHT},
    manifest::{self, CONTENT_DIR, Entry, Manifest, Stamp, is_unchanged},
    objects::{self, OBJECTS_IN_FLIGHT, RULES_DIR, delete_all},
    prune,
    recheck::{self, Unread},
    survey::{Health, Live, Survey},
    undo::{self, Undo},
};
use crate::backup_guard::{MARKER, is_backup_bucket};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::env::Env;
use object_store::{ObjectStore, path::Path};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use storage::{
    block::{BlockMeta, META_FILE},
    bucket::{BlockListing, NoCompactMark, block_object, list_blocks, vanished_blocks, write_mark},
    compact::{CompactError, QUARANTINE_REASON, find_damage, recover_metas},
};
use ulid::Ulid;

/// The maximum number of times a backup starts over because a compactor removed blocks. Blocks are not copied twice.
const ROUNDS_MAX: usize = 20;

const REMEDIES: &str = "`tools bucket verify` names the remedies";

/// What is known about the content of a block.
enum State {
    Intact,
    Damaged(String),
    /// The block has no checksums, and there was no room to decode it.
    Unknown,
}

/// The outcome of backing up one block.
enum Secured {
    Kept(Entry, State),
    Copied(Entry, State),
    /// Neither bucket has all its files. Holds the `meta.json` if it is valid.
    Lost(String, Option<Box<BlockMeta>>),
    /// The block was deleted after the listing.
    Gone,
}

/// A backup in progress.
pub(crate) struct Backup<'a> {
    env: &'a Env,
    /// Where blocks without checksums are decoded.
    scratch: &'a std::path::Path,
    /// The backup before this one; empty if there is none.
    last: Manifest,
    /// The bytes of earlier copies to read again.
    pub(crate) verify_bytes: u64,
    /// The encoded Pushgateway groups of each tenant.
    pub(crate) pushed: BTreeMap<String, Bytes>,
    pub(crate) unread: Unread,
    /// The last listing of the target.
    pub(crate) stored: BTreeMap<Ulid, BlockListing>,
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
        let identity = identity::read(source).await.unwrap_or_default();
        let last = Manifest::read_last(target, &ids, identity).await;
        Ok(Self {
            env,
            scratch,
            last: last.unwrap_or_else(|| Manifest::new(Ulid::nil())),
            verify_bytes: 0,
            pushed: BTreeMap::new(),
            unread: Unread::default(),
            stored: BTreeMap::new(),
            source,
            target,
            manifest: Manifest::new(id.max(after_newest.unwrap_or(id))),
            copied: (0, 0),
        })
    }

    /// Copies the source bucket and records the backup. Fails if a block in `uploaded`, which the server has just
    /// uploaded, is not in the source.
    pub(crate) async fn run(&mut self, uploaded: &[Ulid], staged: &Undo) -> Result<()> {
        // First recover any lost `meta.json`. Readers keep serving such a block, but the backup would mistake it for an
        // unfinished upload.
        let listed = list_blocks(self.source).await?;
        let partial = (listed.values()).filter(|listing| !listing.is_complete() && !listing.is_marked_for_deletion());
        if let Err(error) = recover_metas(self.source, &Vec::from_iter(partial)).await {
            self.manifest
                .problems
                .push(format!("a block without {META_FILE} cannot be repaired: {error}"));
        }
        let mut listing = Survey::of(self.source, listed, &Survey::default(), &self.last).await?;
        let mut missing = BTreeSet::from_iter(uploaded.iter().copied());
        listing.retain_missing(self.source, &mut missing).await?;
        for _ in 0..ROUNDS_MAX {
            let before = listing;
            listing = Survey::of(self.source, list_blocks(self.source).await?, &before, &self.last).await?;
            if !listing.is_settled(self.source, &before).await? {
                continue;
            }
            drop(before);
            listing.retain_missing(self.source, &mut missing).await?;
            if let Some(id) = missing.first() {
                bail!(
                    "block {id}, which the server has just uploaded, is not in the source bucket; name the server's bucket"
                );
            }
            self.manifest.marked = listing.find_orphans(self.source, &self.last).await?;
            self.check_copies(&listing).await?;
            // Copy the small objects after listing the blocks, so that the backup has every deletion request older than
            // a listed block.
            self.copy_objects(&listing).await?;
            if self.copy_blocks(&listing).await? {
                drop(listing);
                self.stored.clear();
                undo::back_up((self.source, self.target), staged, &mut self.manifest).await?;
                match identity::establish(self.source, self.manifest.id).await {
                    Ok(id) => self.manifest.source = Some(id),
                    Err(error) => {
                        tracing::warn!("the source bucket has no identity, so --keep goes only by content: {error:#}")
                    }
                }
                self.manifest.ownership = storage::bucket::Ownership::read(self.source).await?;
                self.note_vanished().await?;
                self.stored = list_blocks(self.target).await?;
                for (id, entry) in &mut self.manifest.blocks {
                    let copy = self.stored.get(id).filter(|_| self.manifest.verified.contains(id));
                    entry.copy = copy.map(Stamp::of);
                }
                let stores = (&**self.source, self.target);
                prune::account_for_others(stores, &self.stored, &mut self.manifest, &self.last).await?;
                return self.finish().await;
            }
        }
        bail!("the source bucket kept changing during {ROUNDS_MAX} attempts; repeat the backup, which resumes")
    }

    /// Records the blocks that the source lacks, so that a restored bucket reports them too.
    async fn note_vanished(&mut self) -> Result<()> {
        for meta in vanished_blocks(self.source, self.env.clock.now()).await? {
            let id = meta.ulid;
            if !self.manifest.blocks.contains_key(&id) {
                (self.manifest.problems).push(format!("block {id} is missing from the source; {REMEDIES}"));
                self.manifest.missing.push(meta);
            }
        }
        Ok(())
    }

    /// The listing of the copy of a block, if it has not changed since the last backup found it intact.
    fn trusted_copy(&self, id: Ulid) -> Option<&BlockListing> {
        let stamp = self.last.blocks.get(&id)?.copy?;
        self.stored.get(&id).filter(|copy| Stamp::of(copy) == stamp)
    }

    /// The block's entry in the last backup, if neither the block nor its copy has changed since.
    fn unchanged_entry(&self, block: &Live) -> Option<&Entry> {
        let entry = self.last.blocks.get(&self.trusted_copy(block.listing.ulid)?.ulid)?;
        (entry.original == Some(Stamp::of(&block.listing))).then_some(entry)
    }

    async fn read_copy(&self, id: Ulid) -> Result<Option<Block>> {
        match self.stored.get(&id).filter(|copy| copy.is_complete()) {
            Some(copy) => Ok(Block::read(self.target, copy.clone()).await?),
            None => Ok(None),
        }
    }

    /// Lists the target, warns if copies that the last backup needs are gone, and chooses the copies to read again.
    async fn check_copies(&mut self, listing: &Survey) -> Result<()> {
        self.stored = list_blocks(self.target).await?;
        let changed = self.last.blocks.keys().filter(|id| self.trusted_copy(**id).is_none());
        let is_lost = async |id: &Ulid| anyhow::Ok(self.read_copy(*id).await?.is_none_or(|copy| copy.whole().is_err()));
        let checks = stream::iter(changed.map(is_lost)).buffer_unordered(READS_IN_FLIGHT);
        let lost: Vec<_> = checks.try_collect().await?;
        if let (id, count @ 1..) = (self.last.id, lost.into_iter().filter(|is_lost| *is_lost).count()) {
            tracing::warn!("backup {id} has lost {count} blocks, as through an expiry rule of the backup bucket");
        }
        let sound = listing
            .live
            .iter()
            .filter(|(_, block)| block.health != Health::Quarantined);
        let trusted = sound.filter_map(|(id, _)| self.trusted_copy(*id).zip(self.last.checked.get(id).copied()));
        self.unread = recheck::unread(self.target, trusted.collect(), self.verify_bytes).await?;
        Ok(())
    }

    async fn copy_objects(&mut self, listing: &Survey) -> Result<()> {
        let (source, target) = (self.source, self.target);
        let mut paths = objects::deletions(source).await?;
        paths.extend(objects::list(source, RULES_DIR).await?);
        let (contents, mut kept) = (
            BTreeSet::from_iter(objects::list(target, CONTENT_DIR).await?),
            Vec::new(),
        );
        for (id, block) in &listing.live {
            let is_trusted = self.unread.blocks.contains(id) && self.unchanged_entry(block).is_some();
            for path in objects::marks(&block.listing, block.health == Health::Quarantined) {
                match self.last.objects.get(path.as_ref()) {
                    Some(digest) if is_trusted && contents.contains(&manifest::content_path(digest)) => {
                        kept.push((path.to_string(), digest.clone()));
                    }
                    _ => paths.push(path),
                }
            }
        }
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
        self.manifest.objects.extend(kept);
        for (tenant, content) in &self.pushed {
            let digest = manifest::digest(content);
            let path = manifest::content_path(&digest);
            if get_optional(target, &path).await?.as_ref() != Some(content) {
                put(target, &path, content.clone()).await?;
            }
            self.manifest.objects.insert(objects::pushed_path(tenant), digest);
        }
        Ok(())
    }

    /// Copies the live blocks of which the target has no intact copy. Returns `false` if a block disappeared from the
    /// source.
    async fn copy_blocks(&mut self, listing: &Survey) -> Result<bool> {
        self.manifest.verified.retain(|id| listing.live.contains_key(id));
        self.manifest.blocks.retain(|id, _| self.manifest.verified.contains(id));
        let left = listing
            .live
            .iter()
            .filter(|(id, _)| !self.manifest.verified.contains(id));
        let copies = left.map(async |(id, block)| match self.secure(block).await {
            Ok(secured) => Ok((*id, secured)),
            Err(error) if is_not_found(&error) => Ok((*id, Secured::Gone)),
            Err(error) => Err(error.context(format!("block {id}"))),
        });
        let copies: Vec<_> = stream::iter(copies)
            .buffer_unordered(BLOCKS_IN_FLIGHT)
            .try_collect()
            .await?;
        let (mut problems, mut missing, mut is_whole) = (Vec::new(), Vec::new(), true);
        for (id, secured) in copies {
            let (mut entry, state) = match secured {
                Secured::Kept(entry, state) => (entry, state),
                Secured::Copied(entry, state) => {
                    self.copied = (self.copied.0 + 1, self.copied.1 + entry.bytes);
                    (entry, state)
                }
                Secured::Lost(problem, meta) => {
                    problems.push(format!("block {id} is damaged: {problem}"));
                    missing.extend(meta.map(|meta| (*meta).into()));
                    continue;
                }
                Secured::Gone => {
                    is_whole = false;
                    continue;
                }
            };
            match state {
                State::Intact => _ = self.manifest.verified.insert(id),
                State::Damaged(reason) => problems.push(format!(
                    "block {id} has no intact copy, and is quarantined in the backup: {reason}"
                )),
                State::Unknown => {}
            }
            problems.extend(entry.losses.iter().map(|loss| format!("{loss}; {REMEDIES}")));
            let block = &listing.live[&id];
            entry.original = (block.health == Health::Intact).then(|| Stamp::of(&block.listing));
            let earlier = self.last.checked.get(&id).filter(|_| self.unread.blocks.contains(&id));
            (self.manifest.checked).insert(id, earlier.copied().unwrap_or(self.env.clock.now()));
            self.manifest.blocks.insert(id, entry);
        }
        if is_whole {
            problems.sort();
            self.manifest.problems.append(&mut problems);
            self.manifest.missing = missing;
        }
        Ok(is_whole)
    }

    /// Leaves the best copy of a block in the target.
    async fn secure(&self, live: &Live) -> Result<Secured> {
        let (source, target, id) = (&**self.source, self.target, live.listing.ulid);
        let is_unread = self.unread.blocks.contains(&id);
        if let Some(entry) = self.unchanged_entry(live)
            && (is_unread || is_unchanged(self.env, target, &self.stored[&id]).await?)
        {
            return Ok(Secured::Kept(entry.clone(), State::Intact));
        }
        let (block, earlier) = (
            Block::read(source, live.listing.clone()).await?,
            self.read_copy(id).await?,
        );
        let Some(block) = &block else {
            return Ok(Secured::Gone);
        };
        let entry =
            |block: &Block, meta: &BlockMeta| Entry::new(meta, block_files(&block.listing).map(|(_, size)| size).sum());
        let is_suspect = block.quarantine.is_some();
        if let Some(earlier) = &earlier
            && let Ok(meta) = earlier.whole()
        {
            let is_doubted = is_suspect || earlier.quarantine.is_some();
            let state = match is_unread || is_unchanged(self.env, target, &earlier.listing).await? {
                false => State::Damaged("its copy has changed (checksum mismatch)".to_owned()),
                true if self.last.verified.contains(&id) && !is_doubted => State::Intact,
                true => self.state(target, &earlier.listing, meta, is_doubted).await?,
            };
            // Only an intact original replaces the copy, since a damaged original and a damaged copy may together still
            // have all samples.
            let is_replaced = match (&state, block.whole()) {
                (State::Damaged(_), Ok(meta)) => !matches!(
                    self.state(source, &block.listing, meta, is_doubted).await?,
                    State::Damaged(_)
                ),
                _ => false,
            };
            if !is_replaced {
                let mut kept = entry(earlier, meta);
                if let (State::Intact, Ok(current)) = (&state, block.whole()) {
                    self.update_records(meta, current).await?;
                    kept.losses = current.open_losses();
                }
                self.note(id, &state, Some(earlier)).await?;
                return Ok(Secured::Kept(kept, state));
            }
            tracing::warn!(block = %id, "the copy in the backup bucket is damaged; copying the block again");
        }
        let meta = match block.whole() {
            Ok(meta) => meta,
            Err(problem) => return Ok(Secured::Lost(problem, block.meta.clone().ok().map(Box::new))),
        };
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
        self.note(id, &state, earlier.as_ref()).await?;
        copied.publish(target).await?;
        tracing::info!(block = %id, "copied a block");
        Ok(Secured::Copied(entry(block, meta), state))
    }

    /// Records in the `copy` of a block the losses that have since been accepted, and the deletions that were found not
    /// to affect it. Otherwise a restore would open the loss or the purge again, and an expiry would remove the block
    /// without the delete delay.
    async fn update_records(&self, copy: &BlockMeta, current: &BlockMeta) -> Result<()> {
        let (mut updated, id) = (copy.clone(), copy.ulid);
        updated.unknown.clone_from(&current.unknown);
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
    async fn note(&self, id: Ulid, state: &State, earlier: Option<&Block>) -> Result<()> {
        let (reason, details) = match (state, earlier) {
            (State::Damaged(damage), _) => (QUARANTINE_REASON, &**damage),
            (_, None) => return Ok(()),
            (_, Some(earlier)) if earlier.release(self.target).await.is_ok() => return Ok(()),
            // Without the permission to delete, overwrite the quarantine mark with one that has another reason.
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
        let is_lost = |id: &&Ulid| self.stored.get(id).is_none_or(|listing| !listing.is_complete());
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
