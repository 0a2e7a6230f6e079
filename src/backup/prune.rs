//! Deletes old backups, except those of other sources and those that hold data which the source has lost.

use super::{
    copy::delete,
    lineage::{Batches, candidates, relatives},
    manifest::{self, CHECKSUMS_DIR, CONTENT_DIR, Entry, Manifest, is_unchanged},
    objects::{self, delete_all},
};
use crate::notices::{self, RetentionNotice};
use anyhow::{Result, bail};
use futures::TryStreamExt as _;
use model::env::Env;
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};
use storage::{
    block::BlockMeta,
    bucket::{BlockListing, NoCompactMark, delete_block, write_mark},
    compact::{QUARANTINE_REASON, given_up_sources, losses_by_upload},
};
use ulid::Ulid;

/// The age after which an unchanged, partly copied block is assumed to belong to no running backup.
const ABANDONED_AFTER_MS: i64 = 48 * 3_600_000;

/// The listing of the backup bucket.
type Stored = BTreeMap<Ulid, BlockListing>;

/// How much of a block's samples other blocks hold.
struct Holding {
    /// The block's uploads that no other block holds at least as completely, at the block's resolution or a finer one.
    lacking: BTreeSet<Ulid>,
    /// The block's uploads that no other block holds at least as completely, at any resolution.
    lacking_windows: BTreeSet<Ulid>,
    /// A single block that holds all the uploads, if there is one.
    holder: Option<Ulid>,
}

/// Returns how much of each block of `batch` the copies in `among` hold.
async fn holdings<'a>(
    target: &dyn ObjectStore,
    batch: &[BlockMeta],
    among: impl IntoIterator<Item = (&'a Ulid, &'a Entry)>,
) -> Result<Vec<Holding>> {
    let uploads = Vec::from_iter(batch.iter().map(|meta| losses_by_upload(meta)));
    let mut holdings = Vec::from_iter(uploads.iter().map(|own| Holding {
        lacking: own.keys().copied().collect(),
        lacking_windows: own.keys().copied().collect(),
        holder: None,
    }));
    let mut relatives = relatives(target, batch, among);
    while let Some(relative) = relatives.try_next().await? {
        let Some(other) = &relative.meta else { continue };
        let held = losses_by_upload(other);
        for position in relative.positions {
            let (own, holding) = (&uploads[position], &mut holdings[position]);
            let is_held = |id: &Ulid| held.get(id).is_some_and(|losses| losses.is_subset(&own[id]));
            holding.lacking_windows.retain(|id| !is_held(id));
            if other.resolution() <= batch[position].resolution() {
                holding.lacking.retain(|id| !is_held(id));
                holding.holder = holding
                    .holder
                    .or_else(|| own.keys().all(is_held).then_some(relative.id));
            }
        }
    }
    Ok(holdings)
}

/// The blocks of the backup bucket that are not part of `manifest`.
fn others(manifest: &Manifest, stored: &Stored) -> BTreeSet<Ulid> {
    let live = (stored.values()).filter(|copy| copy.is_complete() && !copy.is_marked_for_deletion());
    let ids = live.map(|copy| copy.ulid);
    ids.filter(|id| !manifest.blocks.contains_key(id)).collect()
}

/// Records in `current` which other blocks of the backup bucket it supersedes, and which it lacks because of a
/// retention, a deletion or an operator's mark. The findings of the `last` backup are reused unless related blocks have
/// changed.
pub(super) async fn account_for_others(
    (source, target): (&dyn ObjectStore, &dyn ObjectStore),
    stored: &Stored,
    current: &mut Manifest,
    last: &Manifest,
) -> Result<()> {
    let (now, mut open) = (current.id.timestamp_ms() as i64, others(current, stored));
    let is_kept = |id: &Ulid| {
        let stamp = |manifest: &Manifest| manifest.blocks.get(id)?.copy;
        stamp(current).is_some() && stamp(current) == stamp(last)
    };
    let mut superseded = BTreeMap::new();
    for (holder, blocks) in last.superseded.iter().filter(|(holder, _)| is_kept(holder)) {
        let blocks = Vec::from_iter(blocks.iter().copied().filter(|id| open.remove(id)));
        superseded.extend((!blocks.is_empty()).then_some((*holder, blocks)));
    }
    let was_retired = |id: &Ulid| last.source == current.source && last.retired.contains(id);
    let (ids, entries): (Vec<Ulid>, Vec<Entry>) = (last.retired_entries.iter())
        .filter(|(id, _)| was_retired(id) && open.contains(id))
        .map(|(id, entry)| (*id, entry.clone()))
        .unzip();
    let changed = candidates(&entries, current.blocks.iter().filter(|(id, _)| !is_kept(id)));
    let doubted = BTreeSet::from_iter(
        changed
            .into_iter()
            .flat_map(|(_, positions)| positions)
            .map(|at| ids[at]),
    );
    let mut retired = BTreeMap::from_iter(ids.into_iter().zip(entries).filter(|(id, _)| !doubted.contains(id)));
    open.retain(|id| !retired.contains_key(id));

    let (mut batches, mut given_up) = (Batches::new(target, open), None);
    while let Some(batch) = batches.next().await? {
        let policies = notices::read::<RetentionNotice>(source, now).await?;
        for (meta, holding) in batch.iter().zip(holdings(target, &batch, &current.blocks).await?) {
            if holding.lacking.is_empty() {
                if let Some(holder) = holding.holder {
                    superseded.entry(holder).or_default().push(meta.ulid);
                }
                continue;
            }
            // The retention of one resolution does not explain why the samples are missing from the coarser ones too.
            let explains = |policy: &RetentionNotice| {
                policy.expires(meta, now) && (!policy.keeps_windows(meta, now) || holding.lacking_windows.is_empty())
            };
            let is_retired = was_retired(&meta.ulid) || policies.iter().any(explains) || {
                let given_up = match &given_up {
                    Some(known) => known,
                    None => &*given_up.insert(given_up_sources(source).await?),
                };
                (holding.lacking.iter()).all(|id| given_up.contains(&(meta.resolution(), *id)))
            };
            retired.extend(is_retired.then(|| (meta.ulid, Entry::new(meta, 0))));
        }
    }
    current.retired = retired.keys().copied().collect();
    (current.retired_entries, current.superseded) = (retired, superseded);
    Ok(())
}

/// Deletes the backups in `forget`, those before the newest `keep` complete ones of the source of `current`, and the
/// objects that only they need. Returns the number of deleted backups, and the reason for each old one that stays.
pub(crate) async fn prune(
    env: &Env,
    target: &dyn ObjectStore,
    (current, stored): (&Manifest, &Stored),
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
    let abandoned = stored.values().filter(|listing| {
        !listing.is_complete()
            && !listing.contains_blocks()
            && listing.modified < current.id.timestamp_ms() as i64 - ABANDONED_AFTER_MS
    });
    blocks.extend(abandoned.map(|listing| listing.ulid));

    let mut unexplained = &others(current, stored) - &current.retired;
    for id in current.superseded.values().flatten() {
        unexplained.remove(id);
    }
    let (mut held, mut room) = (current.blocks.clone(), keep.map_or(usize::MAX, NonZeroUsize::get));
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
        } else if let Some(lost) = last_copies(env, target, &manifest, (stored, &unexplained), &mut held).await? {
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
    verify_successors(env, target, current, stored, &blocks).await?;
    let deleted = old.len();
    delete_all(target, old).await?;
    for id in blocks {
        delete_block(target, id).await?;
        delete(target, &manifest::checksums_path(id)).await?;
    }
    delete_all(target, contents).await.map(|()| (deleted, spared))
}

/// Verifies the copies in `current` that will replace the blocks in `doomed`, unless that backup has just read them.
async fn verify_successors(
    env: &Env,
    target: &dyn ObjectStore,
    current: &Manifest,
    stored: &Stored,
    doomed: &BTreeSet<Ulid>,
) -> Result<()> {
    let is_unread = |id: &Ulid| (current.checked.get(id)).is_some_and(|at| *at < current.id.timestamp_ms() as i64);
    let (mut batches, mut successors) = (Batches::new(target, doomed.iter().copied()), BTreeSet::new());
    while let Some(batch) = batches.next().await? {
        let uploads = BTreeSet::from_iter(batch.iter().flat_map(|meta| losses_by_upload(meta).into_keys()));
        let shares = |meta: &BlockMeta| losses_by_upload(meta).keys().any(|upload| uploads.contains(upload));
        let mut relatives = relatives(target, &batch, current.blocks.iter().filter(|(id, _)| is_unread(id)));
        while let Some(relative) = relatives.try_next().await? {
            successors.extend(relative.meta.as_ref().is_none_or(shares).then_some(relative.id));
        }
    }
    for id in successors {
        if !is_unchanged(env, target, &stored[&id]).await? {
            let mark = NoCompactMark::new(id, QUARANTINE_REASON, "checksum mismatch", env.clock.now() / 1000);
            write_mark(target, id, &mark).await?;
            bail!("the copy of block {id} is damaged, so nothing was deleted; repeat the backup to copy it again");
        }
    }
    Ok(())
}

/// Returns an `unexplained` block of the backup `old` that has samples which the blocks in `held` lack. Adds all such
/// blocks to `held` if they are intact.
async fn last_copies(
    env: &Env,
    target: &dyn ObjectStore,
    old: &Manifest,
    (stored, unexplained): (&Stored, &BTreeSet<Ulid>),
    held: &mut BTreeMap<Ulid, Entry>,
) -> Result<Option<Ulid>> {
    let is_undo = |id: &Ulid| old.undo.values().any(|undo| undo.blocks.contains(id));
    let ids = (old.blocks.keys().copied()).filter(|id| unexplained.contains(id) && !is_undo(id));
    let (mut batches, mut lost) = (Batches::new(target, ids), None);
    while let Some(batch) = batches.next().await? {
        let holdings = holdings(target, &batch, &*held).await?;
        for (meta, _) in batch
            .iter()
            .zip(holdings)
            .filter(|(_, holding)| !holding.lacking.is_empty())
        {
            lost = Some(meta.ulid);
            if old.verified.contains(&meta.ulid) && is_unchanged(env, target, &stored[&meta.ulid]).await? {
                held.insert(meta.ulid, Entry::new(meta, 0));
            }
        }
    }
    Ok(lost)
}
