//! Deletes old backups, except those of other sources and those that hold data which the source has lost.

use super::{
    copy::delete,
    inventory::Inventory,
    manifest::{self, CHECKSUMS_DIR, CONTENT_DIR, Manifest, is_unchanged},
    objects::{self, delete_all},
};
use crate::notices::{self, RetentionNotice};
use anyhow::{Result, bail};
use model::env::Env;
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};
use storage::{
    block::BlockMeta,
    bucket::{NoCompactMark, delete_block, list_blocks, write_mark},
    compact::{QUARANTINE_REASON, given_up_sources, losses_by_upload},
};
use ulid::Ulid;

/// The age after which an unchanged, partly copied block is assumed to belong to no running backup.
const ABANDONED_AFTER_MS: i64 = 48 * 3_600_000;

/// The uploads that some blocks hold, each with the resolution and the losses of every copy.
#[derive(Default)]
struct Holdings(BTreeMap<Ulid, Vec<(i64, BTreeSet<Ulid>)>>);

impl Holdings {
    /// What `manifest` holds of the uploads of the other blocks in `stored`.
    fn of(manifest: &Manifest, stored: &Inventory) -> Self {
        let uploads = others(manifest, stored).flat_map(|meta| losses_by_upload(meta).into_keys());
        let mut holdings = Self(uploads.map(|id| (id, Vec::new())).collect());
        let own = stored.metas().filter(|meta| manifest.blocks.contains_key(&meta.ulid));
        own.for_each(|meta| holdings.add(meta));
        holdings
    }

    fn add(&mut self, meta: &BlockMeta) {
        for (id, losses) in losses_by_upload(meta) {
            self.0
                .entry(id)
                .and_modify(|copies| copies.push((meta.resolution(), losses)));
        }
    }

    /// The uploads of a block that are not held as completely, at `resolution` or a finer one.
    fn lacks(&self, meta: &BlockMeta, resolution: i64) -> Vec<Ulid> {
        let mut uploads = losses_by_upload(meta);
        uploads.retain(|id, own| {
            let mut copies = self.0.get(id).into_iter().flatten();
            !copies.any(|(at, losses)| *at <= resolution && losses.is_subset(own))
        });
        uploads.into_keys().collect()
    }
}

/// The blocks of the backup bucket that are not part of `manifest`.
fn others<'a>(manifest: &'a Manifest, stored: &'a Inventory) -> impl Iterator<Item = &'a BlockMeta> {
    stored.metas().filter(|meta| !manifest.blocks.contains_key(&meta.ulid))
}

/// The blocks of the backup bucket whose samples `current` lacks because of a retention, a deletion or an operator's mark.
/// `last` is the backup of this source before `current`.
pub(super) async fn retired(
    source: &dyn ObjectStore,
    stored: &Inventory,
    current: &Manifest,
    last: Option<&Manifest>,
) -> Result<BTreeSet<Ulid>> {
    let now = current.id.timestamp_ms() as i64;
    let held = Holdings::of(current, stored);
    if others(current, stored).all(|meta| held.lacks(meta, meta.resolution()).is_empty()) {
        return Ok(BTreeSet::new());
    }
    let given_up = given_up_sources(source).await?;
    let policies = notices::read::<RetentionNotice>(source, now).await?;
    let is_retired = |meta: &&BlockMeta| {
        let lacking = held.lacks(meta, meta.resolution());
        // The retention of one resolution does not explain why the samples are missing from the coarser ones too.
        let explains = |policy: &RetentionNotice| {
            policy.expires(meta, now) && (!policy.keeps_windows(meta, now) || held.lacks(meta, i64::MAX).is_empty())
        };
        !lacking.is_empty()
            && (lacking.iter().all(|id| given_up.contains(&(meta.resolution(), *id)))
                || policies.iter().any(explains)
                || last.is_some_and(|last| last.retired.contains(&meta.ulid)))
    };
    Ok(others(current, stored)
        .filter(is_retired)
        .map(|meta| meta.ulid)
        .collect())
}

/// Deletes the backups in `forget`, those before the newest `keep` complete ones of the source of `current`, and the objects
/// that only they need. Returns the number of deleted backups, and the reason for each old one that stays.
pub(crate) async fn prune(
    env: &Env,
    target: &dyn ObjectStore,
    (current, known): (&Manifest, &Inventory),
    keep: Option<NonZeroUsize>,
    forget: &[Ulid],
) -> Result<(usize, Vec<String>)> {
    // List the candidates for deletion before reading the manifests. The objects of a backup that finishes in
    // between are then either not candidates or protected by its manifest.
    let mut blocks = BTreeSet::from_iter(
        objects::list(target, CHECKSUMS_DIR)
            .await?
            .iter()
            .filter_map(manifest::id_of),
    );
    let mut contents = objects::list(target, CONTENT_DIR).await?;
    let mut partial = list_blocks(target).await?;
    partial.retain(|_, listing| {
        !listing.is_complete()
            && !listing.contains_blocks()
            && listing.modified < current.id.timestamp_ms() as i64 - ABANDONED_AFTER_MS
    });
    blocks.extend(partial.into_keys());

    let stored = Inventory::read(target, known).await?;
    let (mut held, mut room) = (
        Holdings::of(current, &stored),
        keep.map_or(usize::MAX, NonZeroUsize::get),
    );
    let (mut old, mut spared) = (Vec::new(), Vec::new());
    for id in Manifest::ids(target).await?.into_iter().rev() {
        if forget.contains(&id) {
            old.push(Manifest::path(id));
            continue;
        }
        let manifest = Manifest::read(target, id)
            .await
            .map_err(|error| error.context(format!("backup {id} is unreadable; --forget={id} deletes it")))?;
        if room > 0 {
            let is_own = manifest.source.is_none() || manifest.source == current.source;
            room -= usize::from(is_own && manifest.problems.is_empty());
        } else if let Some(source) = manifest.source.filter(|source| Some(*source) != current.source) {
            spared.push(format!(
                "backup {id} is of another bucket, {source}: another node's, or this node's before it lost its data"
            ));
        } else if let Some(lost) = last_copies(env, target, (&manifest, current), &stored, &mut held).await? {
            spared.push(format!(
                "backup {id} holds samples that vanished without a retention or deletion, as in block {lost}"
            ));
        } else if id != current.id {
            old.push(Manifest::path(id));
            continue;
        }
        let digests = BTreeSet::from_iter(manifest.objects.values().map(String::as_str));
        blocks.retain(|id| !manifest.blocks.contains_key(id));
        contents.retain(|path| path.filename().is_some_and(|digest| !digests.contains(digest)));
    }
    verify_successors(env, target, current, &stored, &blocks).await?;
    let deleted = old.len();
    delete_all(target, old).await?;
    for id in blocks {
        delete_block(target, id).await?;
        delete(target, &manifest::checksums_path(id)).await?;
    }
    delete_all(target, contents).await.map(|()| (deleted, spared))
}

/// Reads the copies in `current` that are to take the place of the blocks in `doomed`, unless that backup has just read them.
async fn verify_successors(
    env: &Env,
    target: &dyn ObjectStore,
    current: &Manifest,
    stored: &Inventory,
    doomed: &BTreeSet<Ulid>,
) -> Result<()> {
    let doomed = stored.metas().filter(|meta| doomed.contains(&meta.ulid));
    let uploads = BTreeSet::from_iter(doomed.flat_map(|meta| losses_by_upload(meta).into_keys()));
    for meta in stored.metas().filter(|_| !uploads.is_empty()) {
        let (id, started) = (meta.ulid, current.id.timestamp_ms() as i64);
        if current.blocks.contains_key(&id)
            && current.checked.get(&id).is_some_and(|at| *at < started)
            && losses_by_upload(meta).keys().any(|upload| uploads.contains(upload))
            && !is_unchanged(env, target, &stored.blocks[&id].listing).await?
        {
            let mark = NoCompactMark::new(id, QUARANTINE_REASON, "checksum mismatch", env.clock.now() / 1000);
            write_mark(target, id, &mark).await?;
            bail!("the copy of block {id} is damaged, so nothing was deleted; repeat the backup to copy it again");
        }
    }
    Ok(())
}

/// Returns a block of the backup `old` with samples that are neither `held` nor retired. All such blocks count as held from
/// then on, if they are intact.
async fn last_copies(
    env: &Env,
    target: &dyn ObjectStore,
    (old, current): (&Manifest, &Manifest),
    stored: &Inventory,
    held: &mut Holdings,
) -> Result<Option<Ulid>> {
    let mut lost = None;
    for meta in others(current, stored).filter(|meta| old.blocks.contains_key(&meta.ulid)) {
        let is_undo = old.undo.values().any(|undo| undo.blocks.contains(&meta.ulid));
        if !is_undo && !current.retired.contains(&meta.ulid) && !held.lacks(meta, meta.resolution()).is_empty() {
            let block = &stored.blocks[&meta.ulid];
            lost = Some(meta.ulid);
            if old.verified.contains(&meta.ulid) && is_unchanged(env, target, &block.listing).await? {
                held.add(meta);
            }
        }
    }
    Ok(lost)
}
