//! Deletes blocks whose delete delay has passed, and abandoned uploads.

use super::{
    catalog::{Catalog, Stored, own_sources, sources_of},
    deletions::awaits_purge,
    error::CompactError,
    integrity::{find_damage, recover_metas},
    reason::Cause,
    recovery::{Holdings, Orphans, is_given_up},
    retention::millis,
    settings::CompactorSettings,
};
use crate::{
    block::{
        BlockInfo, META_FILE,
        replacement::{Ancestry, Rule, Sources},
    },
    bucket::{BucketError, ObjectStore, block_object, delete_block, list_block, record_removal, record_retirement},
    disk::{
        FREE_BYTES_MIN,
        reserve::{self, Loan},
    },
};
use model::{
    env::{Clock, Env},
    time::Timestamp,
};
use object_store::ObjectStoreExt as _;
use std::{collections::HashMap, time::Duration};
use ulid::Ulid;

/// How long an upload without `meta.json` must stay unchanged to count as abandoned.
const ABANDONED_AFTER_MS: i64 = 48 * 3_600_000;

/// The pause before an upload that looks abandoned is checked again; it is deleted only if it is still unchanged. An
/// upload in progress can look abandoned because hard links into a directory bucket keep their old modification time.
const RECHECK_AFTER: Duration = Duration::from_secs(5);

const RESERVE_BYTES_MIN: u64 = 8 << 20;

/// A block that is due for deletion.
pub(super) struct Garbage<'a> {
    pub(super) stored: &'a Stored,
    /// The block's source IDs, if it is a raw block and no remaining raw block has them. Before the block is deleted,
    /// they are recorded as intentionally removed, so that ingesters do not upload them again.
    orphaned: Option<Vec<Ulid>>,
    /// The blocks that this one replaced. They must be deleted first. Otherwise they would look like blocks whose
    /// replacement has gone missing, and would be restored.
    pub(super) after: Vec<Ulid>,
    /// Whether the block is due only while the disk is short of space.
    pub(super) is_early: bool,
}

/// Whether the free space on the bucket's disk is below a twentieth of the size of its blocks, within bounds. The disk
/// caches have already been removed at that point.
pub(super) fn is_short_of_space(catalog: &Catalog, settings: &CompactorSettings, free: u64) -> bool {
    let stored = || catalog.blocks.values().map(|stored| stored.bytes()).sum::<u64>();
    settings.shares_disk && free < FREE_BYTES_MIN && free < (stored() / 20).max(4 << 20)
}

/// Frees the reserve if a purge is waiting for space.
pub(super) fn borrow_reserve(env: &Env, catalog: &Catalog, settings: &CompactorSettings) -> Option<Loan> {
    let dir = settings.reserve_dir.as_ref()?;
    let is_due = catalog
        .described()
        .any(|(_, meta)| awaits_purge(&catalog.deletions, meta));
    is_due.then(|| Loan::take(&*env.fs, dir))?
}

/// Repays `loan`, and grows the reserve to twice the largest block, within bounds, unless that would leave the disk
/// short of space.
pub(super) async fn keep_reserve(env: &Env, catalog: &Catalog, settings: &CompactorSettings, loan: Option<Loan>) {
    if let Some(loan) = loan {
        loan.repay(env).await;
    }
    let largest = catalog.blocks.values().map(|stored| stored.bytes()).max();
    let Some((dir, largest)) = settings.reserve_dir.as_ref().zip(largest) else {
        return;
    };
    let wanted = (largest.min(FREE_BYTES_MIN / 2).next_power_of_two() * 2).max(RESERVE_BYTES_MIN);
    let (lacking, free) = (
        wanted.saturating_sub(reserve::size(&*env.fs, dir)),
        settings.free_space(&*env.fs),
    );
    if lacking > 0 && lacking <= free / 2 && !is_short_of_space(catalog, settings, free - lacking) {
        reserve::grow(env, dir, wanted).await;
    }
}

/// Whether a marked block or an abandoned upload is due for deletion at `now`.
pub(super) fn is_due(stored: &Stored, settings: &CompactorSettings, now: Timestamp) -> bool {
    let age = |at| now.saturating_sub(at).max(0);
    let is_due = match (stored.marked_at, &stored.meta) {
        (Some(at), Some(_)) => age(at) >= millis(settings.delete_delay),
        // A deletion mark without `meta.json` is left by an interrupted deletion.
        (Some(_), None) => true,
        (None, None) => age(stored.listing.modified) >= ABANDONED_AFTER_MS && !stored.listing.contains_blocks(),
        (None, Some(_)) => false,
    };
    is_due && stored.valid_meta().is_none_or(|meta| settings.selector.selects(meta))
}

/// Whether a replaced block may be deleted before the delete delay ends, because a live block has all its samples.
fn is_redundant(catalog: &Catalog, stored: &Stored, settings: &CompactorSettings) -> bool {
    let (Some(delay), Some(at), Some(meta)) = (settings.redundant_delay, stored.marked_at, stored.valid_meta()) else {
        return false;
    };
    let own = own_sources(meta);
    let old = Ancestry::with_sources(meta, Sources::Listed(&own));
    let has_all = |(other, successor): (&Stored, &BlockInfo)| {
        other.marked_at.is_none() && Rule::EarlyDeletion.replaces(Ancestry::of(successor), old) && !other.is_damaged()
    };
    catalog.trusted_now().saturating_sub(at) >= millis(delay)
        && stored.cause() == Some(Cause::Replaced)
        && settings.deduplication.is_none()
        && settings.selector.selects(meta)
        && catalog.described().any(has_all)
}

/// Finds the blocks that are due for deletion, in an order in which they can be deleted safely. `free` is the free
/// space of the work directory.
pub(super) fn find_garbage<'a>(catalog: &'a Catalog, settings: &CompactorSettings, free: u64) -> Vec<Garbage<'a>> {
    let is_short = is_short_of_space(catalog, settings, free);
    let (live, orphans) = (Holdings::live(catalog), Orphans::find(catalog));
    // Replaced blocks whose replacement is also marked for deletion. The key is the block's resolution and one of its
    // source IDs that no unmarked block contains.
    let mut dependents: HashMap<(i64, Ulid), Vec<Ulid>> = HashMap::new();
    for (_, meta) in catalog
        .described()
        .filter(|(stored, _)| stored.cause() == Some(Cause::Replaced))
    {
        let source = own_sources(meta).into_iter().find(|id| !live.has(meta, *id));
        if let Some(source) = source.filter(|_| !orphans.contains(&meta.ulid)) {
            dependents
                .entry((meta.resolution(), source))
                .or_default()
                .push(meta.ulid);
        }
    }
    let mut garbage = Vec::new();
    for stored in catalog.blocks.values() {
        let is_purged = |meta| {
            stored.marked_at.is_some() && settings.selector.selects(meta) && awaits_purge(&catalog.deletions, meta)
        };
        let is_due = is_due(stored, settings, catalog.trusted_now())
            || stored.valid_meta().is_some_and(is_purged)
            || is_redundant(catalog, stored, settings);
        let awaits_deletion =
            || stored.marked_at.is_some() && stored.valid_meta().is_some_and(|meta| settings.selector.selects(meta));
        let is_early = !is_due && is_short && awaits_deletion();
        if !(is_due || is_early) || orphans.contains(&stored.listing.ulid) {
            continue;
        }
        let (mut orphaned, mut after) = (None, Vec::new());
        if let Some(meta) = stored.valid_meta() {
            let (mut sources, own) = (sources_of(meta), own_sources(meta));
            let vouches = |id: &&Ulid| is_given_up(stored) || (sources.len() > own.len() && !own.contains(id));
            let replaced = sources
                .iter()
                .filter(vouches)
                .filter_map(|id| dependents.get(&(meta.resolution(), *id)));
            after.extend(replaced.flatten());
            sources.retain(|id| !live.has(meta, *id));
            orphaned = (meta.resolution() == 0 && !sources.is_empty()).then_some(sources);
        }
        garbage.push(Garbage {
            stored,
            orphaned,
            after,
            is_early,
        });
    }
    garbage.sort_by_key(|block| (!block.after.is_empty(), is_given_up(block.stored), block.is_early));
    garbage
}

/// A live block that must be verified before the blocks that it replaced are deleted. A block that has itself been
/// replaced needs no check, because the job that replaced it verified it.
pub(super) struct Successor<'a> {
    stored: &'a Stored,
    pub(super) meta: &'a BlockInfo,
    pub(super) inputs: Vec<Ulid>,
}

impl<'a> Successor<'a> {
    pub(super) fn find(catalog: &'a Catalog, garbage: &[Garbage<'_>]) -> Vec<Self> {
        let replaced = garbage
            .iter()
            .map(|block| block.stored)
            .filter(|stored| stored.cause() == Some(Cause::Replaced) && !stored.is_damaged());
        let replaced: HashMap<Ulid, i64> = replaced
            .filter_map(Stored::valid_meta)
            .map(|meta| (meta.ulid, meta.resolution()))
            .collect();
        let live = catalog
            .described()
            .filter(|(stored, _)| stored.marked_at.is_none() && !stored.is_damaged());
        let successors = live.filter_map(|(stored, meta)| {
            let parents = meta.compaction.parents.iter().map(|parent| parent.ulid);
            let inputs: Vec<Ulid> = parents
                .filter(|id| replaced.get(id) == Some(&meta.resolution()))
                .collect();
            (!inputs.is_empty()).then_some(Self { stored, meta, inputs })
        });
        successors.collect()
    }

    /// Verifies the block's content. If that takes a download and disk space is short, the check of the file sizes must
    /// suffice, because the deletion may be what frees the disk.
    pub(super) async fn verify(
        &self,
        env: &Env,
        store: &dyn ObjectStore,
        settings: &CompactorSettings,
    ) -> Result<(), CompactError> {
        let listing = &self.stored.listing;
        if !self.meta.has_checksums()
            && listing.files.values().sum::<u64>() > env.fs.free_space(&settings.work_dir)? / 5 * 4
        {
            tracing::warn!(block = %listing.ulid, "not enough disk space to verify the block before its inputs are deleted");
            return Ok(());
        }
        let damage = find_damage(env, store, &settings.work_dir, listing, self.meta, false).await?;
        damage.map_or(Ok(()), |reason| Err(CompactError::damaged(listing.ulid, reason)))
    }
}

/// Sleeps briefly if `garbage` includes uploads that look abandoned. An upload that is still in progress then has time
/// to change, which saves it from deletion.
pub(super) async fn await_uploads(garbage: &[Garbage<'_>], clock: &dyn Clock) {
    if garbage.iter().any(|block| block.stored.marked_at.is_none()) {
        clock.sleep(RECHECK_AFTER).await;
    }
}

impl Garbage<'_> {
    /// Records that the block's samples are removed on purpose. On a full disk, the record can be written only after
    /// the block is deleted.
    async fn record(&self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        let ulid = self.stored.listing.ulid;
        if let Some(meta) = self.stored.valid_meta().filter(|_| is_given_up(self.stored)) {
            match record_retirement(store, ulid, meta.resolution(), &sources_of(meta)).await {
                Err(error) if !error.is_full() => {
                    tracing::warn!(block = %ulid, %error, "cannot record the removal; backups of the block may be kept");
                }
                recorded => recorded?,
            }
        }
        match &self.orphaned {
            Some(sources) => record_removal(store, ulid, sources).await,
            None => Ok(()),
        }
    }

    /// Deletes the block unless it has changed since the scan, for example because its mark was removed.
    pub(super) async fn delete(&self, store: &dyn ObjectStore) -> Result<bool, BucketError> {
        let ulid = self.stored.listing.ulid;
        if list_block(store, ulid).await?.files != self.stored.listing.files {
            return Ok(false);
        }
        // What looks like an abandoned upload may be a block that has lost its `meta.json`.
        if self.stored.marked_at.is_none() && !recover_metas(store, &[&self.stored.listing]).await?.is_empty() {
            return Ok(false);
        }
        let recorded = self.record(store).await;
        if recorded.as_ref().is_err_and(|error| !error.is_full()) {
            return recorded.map(|()| false);
        }
        delete_block(store, ulid).await?;
        if recorded.is_err()
            && let Err(error) = self.record(store).await
        {
            tracing::warn!(block = %ulid, %error, "cannot record the removal; backups of the block may be kept");
        }
        let path = block_object(ulid, META_FILE);
        match store.head(&path).await {
            Ok(_) => Err(BucketError::invalid(
                &path,
                "the object still exists after it was deleted",
            )),
            Err(_) => Ok(true),
        }
    }
}
