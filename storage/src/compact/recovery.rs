//! Decides which deletion marks may be acted on and which must be removed. A block's successor is the block that
//! replaced it.

use super::{
    catalog::{Catalog, Stored, own_sources, sources_of},
    error::CompactError,
    provenance::Provenance,
    reason::{Author, Cause, Reason},
    retention::{Periods, SeriesRule, has_expired},
    revision::{add_revision, is_manual_revision, is_revision},
    settings::{CompactorSettings, Scope},
};
use crate::{
    block::{
        BlockInfo, BlockMeta,
        replacement::{Ancestry, Required, Sources},
    },
    bucket::{
        BucketError, DELETION_MARK_FILE, ObjectStore, block_object, delete_object, forget_removal, publish_meta,
        retired_sources,
    },
    chunk::aggregate::{RESOLUTION_1H, RESOLUTION_5M},
};
use model::time::Timestamp;
use std::{
    cell::LazyCell,
    cmp::Reverse,
    collections::{BTreeSet, HashSet},
    fmt,
};
use ulid::Ulid;

/// A scan time at which every block counts as old, so that only the blocks that overlap marked ones keep their full
/// source lists.
const ALL_OLD: Timestamp = Timestamp::MAX;

/// The source IDs that a set of blocks contains, by resolution.
#[derive(Default)]
pub(super) struct Holdings(HashSet<(i64, Ulid)>);

impl Holdings {
    /// Collects the sources of the undamaged blocks without a deletion mark.
    pub(super) fn live(catalog: &Catalog) -> Self {
        Self::of(catalog, |stored, _| stored.marked_at.is_none())
    }

    /// Collects the source IDs of the undamaged downsampled blocks. Blocks marked for deletion count too: each has been
    /// replaced, will be restored, or was deleted on purpose.
    fn downsampled(catalog: &Catalog) -> Self {
        Self::of(catalog, |_, meta| meta.resolution() > 0)
    }

    /// Collects the sources that marked blocks share with the undamaged blocks that `counts` accepts. Only those
    /// sources are ever looked up, and the others make up most of an old bucket's metadata.
    fn of(catalog: &Catalog, counts: impl Fn(&Stored, &BlockInfo) -> bool) -> Self {
        let marked = catalog.described().filter(|(stored, _)| stored.marked_at.is_some());
        let (wanted, mut holdings) = (
            BTreeSet::from_iter(marked.flat_map(|(_, meta)| sources_of(meta))),
            Self::default(),
        );
        for (_, meta) in catalog
            .described()
            .filter(|(stored, meta)| counts(stored, meta) && !stored.is_damaged())
        {
            let sources = sources_of(meta);
            let between = wanted.range(sources[0]..=sources[sources.len() - 1]);
            let shared = between.filter(|id| sources.binary_search(id).is_ok());
            holdings.0.extend(shared.map(|id| (meta.resolution(), *id)));
        }
        holdings
    }

    /// Whether the block `meta` is still needed for downsampling: a coarser resolution is still within its retention,
    /// but this set lacks some of the block's sources at that resolution.
    fn lack_windows_of(&self, meta: &BlockInfo, periods: Periods, now: Timestamp) -> bool {
        let coarser = [RESOLUTION_5M, RESOLUTION_1H]
            .into_iter()
            .filter(|step| *step > meta.resolution());
        let is_kept = |step: &i64| !has_expired(periods.of(*step), meta.max_time, now);
        let Some(kept) = coarser.clone().find(is_kept) else {
            return false;
        };
        let nominal = Provenance::of(meta).nominal;
        let is_held = |id: &Ulid| {
            coarser
                .clone()
                .any(|step| step <= kept && self.0.contains(&(step, *id)))
        };
        !sources_of(meta).iter().all(|id| nominal.contains(id) || is_held(id))
    }

    fn add(&mut self, meta: &BlockInfo) {
        self.0
            .extend(sources_of(meta).into_iter().map(|id| (meta.resolution(), id)));
    }

    pub(super) fn has(&self, meta: &BlockInfo, source: Ulid) -> bool {
        self.0.contains(&(meta.resolution(), source))
    }

    /// Whether this set includes all source IDs of the block, which makes the block redundant. For a damaged block, IDs
    /// that only record a rewrite (revisions) are ignored.
    pub(super) fn cover(&self, stored: &Stored, meta: &BlockInfo) -> bool {
        let (sources, required) = match stored.is_damaged() {
            true => (sources_of(meta), Required::OriginalUploads),
            false => (own_sources(meta), Required::All),
        };
        Ancestry::with_sources(meta, Sources::Listed(&sources)).is_held(required, |id| self.has(meta, *id))
    }
}

/// Whether a marked block's samples were deleted on purpose. A manual mark on a damaged block discards only that copy,
/// not the data.
pub(super) fn is_given_up(stored: &Stored) -> bool {
    match stored.cause() {
        None | Some(Cause::Replaced) => false,
        Some(Cause::Expired) => true,
        Some(Cause::Emptied | Cause::Manual) => !stored.is_damaged(),
    }
}

/// The blocks that are marked as replaced, but whose successor is missing or damaged.
pub(super) struct Orphans {
    /// The blocks to restore: the fewest that together have all the samples.
    pub(super) needed: Vec<Ulid>,
    /// The blocks that also lack a replacement but need not be restored, because their samples are in the `needed`
    /// blocks, or must not be, because that would undo an operator's change.
    pub(super) redundant: HashSet<Ulid>,
}

impl Orphans {
    pub(super) fn find(catalog: &Catalog) -> Self {
        let mut orphans = Self {
            needed: Vec::new(),
            redundant: HashSet::new(),
        };
        let is_replaced = |(stored, meta): &(&Stored, &BlockInfo)| {
            // Thanos deletes empty input blocks without writing a replacement, so they need none.
            let is_empty = meta.stats.num_samples == 0 && meta.stats.num_series == 0;
            stored.cause() == Some(Cause::Replaced) && !is_empty
        };
        let mut replaced: Vec<_> = catalog.described().filter(is_replaced).collect();
        if replaced.is_empty() {
            return orphans;
        }
        // Visit successors before the blocks they replaced, so that only the last block of a chain of replacements is
        // restored.
        replaced.sort_by_key(|(stored, meta)| {
            let compaction = &meta.compaction;
            let age = (meta.ulid.timestamp_ms(), compaction.level, compaction.sources.len());
            (stored.is_damaged(), Reverse(age))
        });
        let (mut safe, mut restored) = (Holdings::live(catalog), Holdings::default());
        let given_up = catalog.described().filter(|(stored, _)| is_given_up(stored));
        given_up.for_each(|(_, meta)| safe.add(meta));
        // Only an operator may undo an operator's change. So the blocks that a damaged edit replaced are kept for a
        // manual repair, and not restored automatically.
        for (stored, meta) in catalog.described() {
            if stored.marked_at.is_none() && stored.is_damaged() && Provenance::is_edit(meta) {
                safe.add(meta);
                restored.add(meta);
            }
        }
        for (stored, meta) in replaced {
            if !safe.cover(stored, meta) {
                orphans.needed.push(meta.ulid);
                restored.add(meta);
            } else if own_sources(meta).into_iter().any(|id| restored.has(meta, id)) {
                orphans.redundant.insert(meta.ulid);
            }
            // Add the block's source IDs to `safe` even if the block is redundant. If it is the result of a Thanos
            // rewrite, those IDs are the only evidence that the original block was replaced.
            safe.add(meta);
        }
        orphans
    }

    pub(super) fn contains(&self, ulid: &Ulid) -> bool {
        self.redundant.contains(ulid) || self.needed.contains(ulid)
    }
}

/// The blocks that are marked as replaced although their successor is missing or damaged. Their samples are lost if
/// they are deleted, or left out of a copy of the bucket.
pub async fn missing_successors(store: &dyn ObjectStore) -> Result<Vec<Ulid>, BucketError> {
    let mut catalog = Catalog::abridged();
    let mut orphans: Option<Vec<Ulid>> = None;
    // Scan twice: a listing made during a compaction can show the inputs' deletion marks but not yet the new block.
    for _ in 0..2 {
        catalog.scan(store, ALL_OLD).await?;
        if let Some(error) = catalog.errors.pop().filter(|_| catalog.unread > 0) {
            return Err(error);
        }
        let mut found = Orphans::find(&catalog).needed;
        found.retain(|ulid| orphans.as_ref().is_none_or(|earlier| earlier.contains(ulid)));
        if orphans.insert(found).is_empty() {
            break;
        }
    }
    Ok(orphans.unwrap_or_default())
}

/// The resolutions and sources of the blocks that retention, a deletion or an operator has recently removed or marked.
pub async fn given_up_sources(store: &dyn ObjectStore) -> Result<BTreeSet<(i64, Ulid)>, BucketError> {
    let (mut catalog, mut marked) = (Catalog::abridged(), Holdings::default());
    catalog.scan(store, ALL_OLD).await?;
    let given_up = catalog.described().filter(|(stored, _)| is_given_up(stored));
    given_up.for_each(|(_, meta)| marked.add(meta));
    Ok(retired_sources(store).await?.into_iter().chain(marked.0).collect())
}

/// Why a deletion mark is taken back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ground {
    SuccessorLost,
    RetentionExtended,
    NotDownsampled,
    RuleLifted,
}

impl Ground {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::SuccessorLost => "successor",
            Self::RetentionExtended | Self::NotDownsampled | Self::RuleLifted => "retention",
        }
    }
}

impl fmt::Display for Ground {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SuccessorLost => {
                "its successor is missing or damaged; repeat any `rewrite` or `restore` that made the successor"
            }
            Self::RetentionExtended => "it is no longer past its retention",
            Self::NotDownsampled => "it is past its retention, but its downsampled blocks are missing or damaged",
            Self::RuleLifted => "a series retention rule no longer applies to it",
        })
    }
}

/// A block whose deletion mark is to be removed, and the reason.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Restoration {
    pub(super) ulid: Ulid,
    pub(super) ground: Ground,
    /// A new `meta.json` for the restored block, which prevents the block that replaced it from superseding it again.
    pub(super) meta: Option<BlockMeta>,
}

impl Restoration {
    pub(super) async fn apply(&self, store: &dyn ObjectStore) -> Result<(), CompactError> {
        if let Some(meta) = &self.meta {
            publish_meta(store, meta).await?;
        }
        Ok(unmark(store, self.ulid).await?)
    }
}

/// Removes a block's deletion mark, and the record that tells ingesters that the block was removed on purpose.
pub(super) async fn unmark(store: &dyn ObjectStore, ulid: Ulid) -> Result<(), BucketError> {
    forget_removal(store, ulid).await?;
    delete_object(store, &block_object(ulid, DELETION_MARK_FILE)).await
}

/// Lists the blocks whose deletion marks a compactor with these settings removes.
pub(super) fn restorations(catalog: &Catalog, settings: &CompactorSettings) -> Vec<Restoration> {
    // Restore no replaced block while any block is unreadable, because the unreadable one may be its successor.
    let orphans = if catalog.unread == 0 {
        Orphans::find(catalog).needed
    } else {
        Vec::new()
    };
    let knows_retention = matches!(settings.scope, Scope::All | Scope::Retention);
    let downsampled = LazyCell::new(|| Holdings::downsampled(catalog));
    let mut restorations = Vec::new();
    for (stored, meta, tenant, _) in catalog.owned(settings) {
        let Some(reason) = &stored.reason else { continue };
        let is_authority = |is_set: bool| match settings.author() {
            _ if !knows_retention => false,
            own @ Author::DefaultCompactor(_) => reason.author == own,
            Author::Compactor => is_set || reason.author != Author::Tool,
            Author::Tool => true,
        };
        let periods = catalog.periods(settings, &tenant);
        let period = periods.of(meta.resolution());
        let is_expiry = reason.cause == Cause::Expired && is_authority(!period.is_zero());
        let may_downsample = || {
            let is_excluded = stored.listing.is_marked_no_downsample() || stored.listing.is_marked_no_query();
            settings.downsample && !is_excluded && !stored.is_damaged()
        };
        let is_lifted = |rule: &String| {
            let has_it = |other: &SeriesRule| other.fingerprint() == *rule;
            let due = settings.retention.due_rules(&tenant, meta.max_time, catalog.scanned_at);
            is_authority(settings.retention.series.iter().any(has_it)) && !due.into_iter().any(has_it)
        };
        let (ground, meta) = if orphans.contains(&meta.ulid) {
            (Ground::SuccessorLost, None)
        } else if is_expiry && !has_expired(period, meta.max_time, catalog.scanned_at) {
            (Ground::RetentionExtended, None)
        } else if is_expiry && may_downsample() && downsampled.lack_windows_of(meta, periods, catalog.scanned_at) {
            (Ground::NotDownsampled, None)
        } else if reason.rules.iter().any(is_lifted)
            && let Some(revised) = revised(catalog, stored, meta, reason)
        {
            (Ground::RuleLifted, Some(revised))
        } else {
            continue;
        };
        let ulid = stored.listing.ulid;
        restorations.push(Restoration { ulid, ground, meta });
    }
    restorations
}

/// Builds the `meta.json` for restoring a block after the series retention rule that caused its deletion mark was
/// removed.
///
/// If the block that replaced it has the same level-1 sources, the restored block supersedes that one; otherwise the
/// two are merged. Returns `None` if restoring is not safe, for example because it would undo an operator's change to
/// the replacement.
fn revised(catalog: &Catalog, stored: &Stored, meta: &BlockInfo, reason: &Reason) -> Option<BlockMeta> {
    if catalog.unread > 0 || stored.is_damaged() || reason.cause == Cause::Manual {
        return None;
    }
    let own = sources_of(meta);
    let mut sources = own.clone();
    for (other, other_meta) in catalog.described() {
        let listed = &other_meta.compaction.sources;
        if other_meta.resolution() != meta.resolution() || !listed.contains(&own[0]) {
            continue;
        }
        let added = || listed.iter().filter(|id| own.binary_search(id).is_err());
        if added().any(is_manual_revision) || (other.cause() == Some(Cause::Manual) && is_given_up(other)) {
            return None;
        }
        if added().all(is_revision) {
            sources.extend(added());
        }
    }
    sources.sort_unstable();
    sources.dedup();
    add_revision(&mut sources, meta.resolution(), false, &[meta.ulid]);
    let mut meta = stored.whole_meta()?.clone();
    meta.compaction.sources = sources;
    Some(meta)
}
