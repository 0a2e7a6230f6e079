//! Plans, by comparing content, how to restore the blocks of a backup to a bucket, and merges the blocks that cannot
//! simply be copied.

use super::{
    catalog::LiveBlock,
    error::CompactError,
    impact::Edit,
    input::Filter,
    losses::whole_uploads,
    manual::{BlockEditor, find, measure},
    mend::{Fill, Mend, OnLoss},
    provenance::Provenance,
    revision::is_manual_revision,
};
use crate::{
    block::{BlockMeta, differ_in_one_bit, replacement::Required},
    bucket::{BlockDeletions, DeletionRequest, applied_ids, read_meta_bytes},
};
use model::{
    external::rewrite_selectors,
    matcher::Matcher,
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use ulid::Ulid;

type Live<'a> = BTreeMap<Ulid, LiveBlock<'a>>;

/// The samples to restore.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    /// The series; all if there is no selector.
    pub selectors: Vec<Vec<Matcher>>,
    /// The time range. A block that is copied is restored whole, even if it extends beyond the range.
    pub range: Option<TimeRange>,
    /// The final deletions whose samples are to be restored.
    pub undone: BTreeSet<Ulid>,
    /// When the backup began. Later deletions apply to its blocks without naming them.
    pub taken_at: Timestamp,
    /// Whether to leave the bucket unchanged.
    pub dry_run: bool,
}

/// How the blocks of a backup are restored.
#[derive(Debug, Default)]
pub struct RestorePlan {
    /// The blocks that need no restore, because the bucket has their samples intact or has deleted all of them.
    pub present: Vec<Ulid>,
    /// The blocks to copy as they are.
    pub copies: Vec<Ulid>,
    /// The groups to pass to [`BlockEditor::merge_back`], finest resolution first.
    pub merges: Vec<Vec<Ulid>>,
}

/// The result of [`BlockEditor::merge_back`].
#[derive(Debug, Default)]
pub struct MergedBack {
    /// The new block, or the damaged block if it was rebuilt from finer data; `None` if nothing was missing.
    pub meta: Option<BlockMeta>,
    /// The number of samples or windows that were missing.
    pub samples: u64,
    /// The fingerprints of the series retention rules that were applied since the backup.
    pub rules: BTreeSet<String>,
    /// Whether the selectors and the time range had to be disregarded.
    pub is_widened: bool,
    /// The blocks of the backup that could not be read in full.
    pub damaged: Vec<Ulid>,
}

/// The blocks of any resolution that share an upload with `block`.
fn relatives<'a>(live: &'a Live<'a>, block: &LiveBlock<'_>) -> Vec<&'a LiveBlock<'a>> {
    let near = live
        .values()
        .filter(|other| other.meta.range().overlaps(block.meta.range()));
    near.filter(|other| block.candidate.uploads().any(|id| other.candidate.lists(id)))
        .collect()
}

/// Whether `copy` has samples that downsampled blocks have lost. The copy must then be restored as a new revision,
/// because only that makes the compactor rebuild the downsampled blocks.
fn completes_windows(live: &Live<'_>, copy: &LiveBlock<'_>) -> bool {
    let coarser = relatives(live, copy)
        .into_iter()
        .filter(|block| block.meta.resolution() > copy.meta.resolution());
    coarser
        .flat_map(|block| block.meta.losses())
        .any(|loss| !loss.uploads.is_disjoint(&whole_uploads(copy.meta)))
}

fn is_older(block: &LiveBlock<'_>, request: &DeletionRequest) -> bool {
    block
        .candidate
        .uploads()
        .all(|id| id.timestamp_ms() <= request.id().timestamp_ms())
}

impl BlockEditor {
    /// Verifies the blocks of this bucket that should hold the samples of the `blocks` of `backup`, and plans the
    /// restore.
    pub async fn plan_restore(
        &self,
        backup: &Self,
        blocks: &[Ulid],
        wanted: &Wanted,
    ) -> Result<RestorePlan, CompactError> {
        if let Some(error) = self.catalog.errors.first() {
            return Err(CompactError::Refused(error.to_string()));
        }
        let (live, copies) = (
            self.catalog.whole_blocks(&self.settings),
            backup.catalog.whole_blocks(&self.settings),
        );
        let (mut plan, mut groups) = (RestorePlan::default(), Vec::<(BTreeSet<Ulid>, Vec<Ulid>)>::new());
        for &id in blocks {
            let Some(copy) = copies.get(&id) else {
                plan.copies.push(id);
                continue;
            };
            if live.get(&id).is_some_and(|same| same.meta != copy.meta)
                && differ_in_one_bit(
                    &read_meta_bytes(&*self.store, id).await?,
                    &read_meta_bytes(&*backup.store, id).await?,
                )
            {
                plan.copies.push(id);
                continue;
            }
            let (own, damaged) = self.holders(&live, copy, wanted).await?;
            let has_changed = |block: &&LiveBlock<'_>| {
                block.meta.ulid != id
                    && (damaged.contains(&block.meta.ulid)
                        || block.candidate.is_revised_since(&copy.candidate)
                        || !copy.meta.losses().is_empty())
            };
            let intact = Vec::from_iter(own.iter().filter(|block| !damaged.contains(&block.meta.ulid)));
            let is_listed = |source: &Ulid| intact.iter().any(|block| block.candidate.lists(source));
            let is_held = copy.candidate.ancestry().is_held(Required::All, is_listed);
            let may_copy = wanted.selectors.is_empty()
                && !completes_windows(&live, copy)
                && (own.is_empty() || !copy.candidate.quarantined)
                && BlockDeletions::new(&self.later_deletions(&live, copy, wanted), copy.meta)?.is_empty();
            if own.iter().any(has_changed) || self.undone(&live, copy, wanted).is_some() || !(is_held || may_copy) {
                let (mut replaced, mut members) =
                    (BTreeSet::from_iter(own.iter().map(|block| block.meta.ulid)), vec![id]);
                for (other, more) in Vec::from_iter(groups.extract_if(.., |(other, _)| !other.is_disjoint(&replaced))) {
                    replaced.extend(other);
                    members.extend(more);
                }
                groups.push((replaced, members));
            } else if is_held || (own.is_empty() && self.is_deleted(backup, copy, wanted).await?) {
                plan.present.push(id);
            } else {
                plan.copies.push(id);
            }
        }
        plan.merges = groups.into_iter().map(|(_, members)| members).collect();
        plan.merges.sort_by_key(|members| copies[&members[0]].meta.resolution());
        Ok(plan)
    }

    /// Whether final deletions since the backup remove every sample of `copy`.
    async fn is_deleted(&self, backup: &Self, copy: &LiveBlock<'_>, wanted: &Wanted) -> Result<bool, CompactError> {
        let mut requests = self.catalog.deletions.clone().unwrap_or_default();
        requests.retain(|request| request.created() > wanted.taken_at);
        let mut edit = Edit::default();
        edit.before.deletions = BlockDeletions::new(&requests, copy.meta)?;
        if edit.before.deletions.is_empty() {
            return Ok(false);
        }
        let (listing, dir) = (&backup.catalog.blocks[&copy.meta.ulid].listing, &self.settings.work_dir);
        let impact = Box::pin(measure(&self.env, &*backup.store, dir, listing, copy.meta, edit)).await;
        // If measuring fails, restore the block anyway: copying it reports any damage, and needs no disk space.
        let stats = &copy.meta.stats;
        Ok(impact.is_ok_and(|impact| {
            impact.samples > 0 && (impact.series, impact.samples) == (stats.num_series, stats.num_samples)
        }))
    }

    /// Takes the samples that this bucket lacks from the `blocks` of `backup`, and merges them into the blocks that
    /// should have them. `earlier` are the blocks that the restore has written so far; downsampling those is left to
    /// the compactor.
    pub async fn merge_back(
        &self,
        backup: &Self,
        blocks: &[Ulid],
        wanted: &Wanted,
        earlier: &[BlockMeta],
    ) -> Result<MergedBack, CompactError> {
        let (live, copies) = (
            self.catalog.whole_blocks(&self.settings),
            backup.catalog.whole_blocks(&self.settings),
        );
        let copies = blocks
            .iter()
            .map(|id| find(&copies, *id))
            .collect::<Result<Vec<_>, _>>()?;
        let (mut own, mut is_damaged, mut merged) = (BTreeMap::new(), false, MergedBack::default());
        for copy in &copies {
            let (holders, damaged) = self.holders(&live, copy, wanted).await?;
            own.extend(holders.into_iter().map(|block| (block.meta.ulid, block)));
            is_damaged |= !damaged.is_empty();
        }
        let is_rebuilt = |copy: &&LiveBlock<'_>| {
            let finer = earlier.iter().filter(|meta| {
                meta.resolution() < copy.meta.resolution() && meta.losses().iter().all(|loss| loss.block.is_nil())
            });
            let sources = BTreeSet::from_iter(finer.flat_map(|meta| &meta.compaction.sources));
            copy.candidate
                .ancestry()
                .is_held(Required::Uploads, |id| sources.contains(id))
        };
        if !is_damaged && copies.iter().all(is_rebuilt) {
            return Ok(merged);
        }
        // Rebuild a damaged downsampled block from intact finer blocks, which are a better source than the backup's
        // older version.
        if let [block] = Vec::from_iter(own.values().copied())[..]
            && is_damaged
            && !wanted.dry_run
            && self.can_be_downsampled_again(&live, block).await?
        {
            Box::pin(self.heal(block.meta.ulid, None, OnLoss::Refuse)).await?;
            (merged.meta, merged.samples) = (Some(block.meta.clone()), block.meta.stats.num_samples);
            return Ok(merged);
        }
        let mut fills = Vec::new();
        for copy in copies {
            let mut filter = self.fill_filter(&live, copy, wanted)?;
            // Ignore the selection if restoring only part of the block would leave damage unrepaired, or supersede
            // complete downsampled data.
            let mut coarser = relatives(&live, copy);
            coarser.retain(|block| block.meta.resolution() > copy.meta.resolution());
            let is_new = |id: Ulid| copy.candidate.lists(&id) && own.values().all(|block| !block.candidate.lists(&id));
            if is_damaged || coarser.iter().flat_map(|block| whole_uploads(block.meta)).any(is_new) {
                merged.is_widened |= filter.only.take().is_some();
            }
            let applied = |meta| Provenance::of(meta).retention_applied;
            let since = own
                .values()
                .flat_map(|block| &applied(block.meta) - &applied(copy.meta));
            merged.rules.extend(since.filter(|_| !is_damaged));
            fills.push(Fill {
                from: backup,
                block: copy,
                filter,
            });
        }
        if merged.is_widened && !wanted.undone.is_empty() {
            let reason = "it must return whole; restore it without --undo-deletion first";
            return Err(CompactError::Refused(reason.to_owned()));
        }
        let mend = Mend {
            editor: self,
            live: &live,
            on_loss: if own.is_empty() { OnLoss::Refuse } else { OnLoss::Record },
            own: own.into_values().collect(),
            is_damaged,
            has_peers: false,
            fills,
            dry_run: wanted.dry_run,
        };
        let mended = Box::pin(mend.run()).await?;
        (merged.meta, merged.samples, merged.damaged) = (mended.meta, mended.added, mended.damaged_fills);
        Ok(merged)
    }

    /// The blocks that queries read in place of `copy`, and the IDs of the damaged ones among them.
    async fn holders<'a>(
        &self,
        live: &'a Live<'a>,
        copy: &LiveBlock<'_>,
        wanted: &Wanted,
    ) -> Result<(Vec<&'a LiveBlock<'a>>, BTreeSet<Ulid>), CompactError> {
        let (mut all, mut damaged) = (relatives(live, copy), BTreeSet::new());
        // Include the blocks that these blocks contain, such as the restored inputs of a damaged block, because the
        // result will supersede them.
        for block in all
            .clone()
            .into_iter()
            .filter(|block| block.meta.resolution() == copy.meta.resolution())
        {
            all.extend(
                relatives(live, block)
                    .into_iter()
                    .filter(|other| other.candidate.is_within(&block.candidate)),
            );
        }
        // A value that was written since an undone deletion must take precedence, also if it is not compacted yet.
        if let Some(request) = self.undone(live, copy, wanted).filter(|_| copy.meta.resolution() == 0) {
            let near = live.values().filter(|block| block.candidate.meets(&copy.candidate));
            all.extend(near.filter(|block| {
                block.candidate.is_mergeable() && !is_older(block, request) && block.stream(&[]) == copy.stream(&[])
            }));
        }
        let mut seen = BTreeSet::new();
        all.retain(|block| block.meta.resolution() == copy.meta.resolution() && seen.insert(block.meta.ulid));
        for block in &all {
            let is_damaged = block.candidate.quarantined || self.damage(block.meta.ulid).await?.is_some();
            damaged.extend(is_damaged.then_some(block.meta.ulid));
        }
        let intact = Vec::from_iter(all.iter().copied().filter(|block| !damaged.contains(&block.meta.ulid)));
        all.retain(|block| !intact.iter().any(|other| other.candidate.supersedes(&block.candidate)));
        Ok((all, damaged))
    }

    /// The first deletion to undo that may have removed samples of `copy`.
    fn undone(&self, live: &Live<'_>, copy: &LiveBlock<'_>, wanted: &Wanted) -> Option<&Arc<DeletionRequest>> {
        let mut requests = self.catalog.deletions.iter().flatten();
        requests.find(|request| wanted.undone.contains(&request.deletion_id()) && concerns(request, live, copy))
    }

    /// Returns the deletions that were requested after the backup and do not cover `copy` yet, each extended to cover
    /// it.
    fn later_deletions(&self, live: &Live<'_>, copy: &LiveBlock<'_>, wanted: &Wanted) -> Vec<Arc<DeletionRequest>> {
        let all = || {
            self.catalog
                .deletions
                .iter()
                .flatten()
                .chain(self.catalog.held.undecided())
        };
        let covering = BTreeSet::from_iter(
            all()
                .filter(|request| request.covers(copy.meta))
                .map(|request| request.deletion_id()),
        );
        let later = all().filter(|request| {
            request.created() > wanted.taken_at
                && !covering.contains(&request.deletion_id())
                && is_older(copy, request)
                && concerns(request, live, copy)
        });
        let extended = later.map(|request| {
            let mut extended = request.without_blocks();
            extended.cover(
                copy.meta,
                copy.visible.iter().map(|(name, _)| name.to_owned()).collect(),
            );
            Arc::new(extended)
        });
        extended.collect()
    }

    /// The samples of `copy` that must not be restored: those that are deleted, or not wanted.
    pub(super) fn fill_filter(
        &self,
        live: &Live<'_>,
        copy: &LiveBlock<'_>,
        wanted: &Wanted,
    ) -> Result<Filter, CompactError> {
        let mut requests = self.later_deletions(live, copy, wanted);
        // A deletion that can still be cancelled keeps hiding the samples if it covers a block that they are merged
        // into.
        let mut own = relatives(live, copy);
        own.retain(|block| block.meta.resolution() == copy.meta.resolution());
        for open in self
            .catalog
            .held
            .undecided()
            .filter(|open| own.iter().any(|block| open.covers(block.meta)))
        {
            requests.retain(|request| request.deletion_id() != open.deletion_id());
        }
        requests.extend(self.catalog.deletions.iter().flatten().cloned());
        let known = requests
            .iter()
            .chain(self.catalog.held.undecided())
            .map(|request| request.id());
        let known = BTreeSet::from_iter(known.chain(applied_ids(copy.meta)).chain(wanted.undone.iter().copied()));
        let applied = own
            .iter()
            .filter(|block| block.meta.ulid != copy.meta.ulid)
            .flat_map(|block| applied_ids(block.meta));
        // A rewrite records the IDs of requests that were never stored, so an unknown ID does not imply a removed
        // request.
        let is_rewritten = own
            .iter()
            .flat_map(|block| &block.candidate.sources)
            .any(|id| is_manual_revision(id) && !copy.candidate.lists(id));
        if let Some(id) = applied.filter(|_| !is_rewritten).find(|id| !known.contains(id)) {
            return Err(CompactError::Refused(format!(
                "the request of deletion {id} was removed, so its samples would return too; \
                 `tools restore --undo-deletion={id}` agrees to that"
            )));
        }
        requests.retain(|request| !wanted.undone.contains(&request.deletion_id()));
        let (range, span) = (wanted.range.unwrap_or(TimeRange::ALL), copy.meta.range());
        Ok(Filter {
            deletions: BlockDeletions::new(&requests, copy.meta)?,
            only: match wanted.selectors.is_empty() {
                true => (range.intersect(span) != span).then(|| (vec![Vec::new()], range)),
                false => Some((rewrite_selectors(&wanted.selectors, &copy.visible), range)),
            },
            ..Filter::default()
        })
    }
}

/// Whether a request is meant for the tenant and time of `copy`. A request without terms is meant only for the blocks
/// that it names, because a cancellation writes such requests to remove replaced values.
fn concerns(request: &DeletionRequest, live: &Live<'_>, copy: &LiveBlock<'_>) -> bool {
    request.requested_range().overlaps(copy.meta.range())
        && ((request.has_terms() && request.tenant() == copy.tenant)
            || request.covers(copy.meta)
            || relatives(live, copy).iter().any(|block| request.covers(block.meta)))
}
