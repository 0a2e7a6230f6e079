//! Repairs a damaged block from the best available source: its own redundancy, data of a finer resolution, its inputs,
//! or other copies.

use super::{
    catalog::LiveBlock,
    deletions::Coverage,
    error::CompactError,
    job::{Outcome, quarantine},
    losses::whole_uploads,
    manual::{BlockEditor, find, lineage},
    mend::{Fill, Mend, OnLoss, are_comparable},
    plan::{Job, Kind},
    provenance::Provenance,
    reason::{PARENTS_RESTORED, SUPERSEDED},
    recovery::unmark,
    restore::Wanted,
    revision::is_manual_revision,
};
use crate::{
    block::{BlockInfo, BlockMeta, META_FILE},
    bucket::{
        block_object, delete_block, delete_object, mark_for_deletion, publish_meta, record_retirement, vanished_blocks,
    },
    chunk::aggregate::RESOLUTION_5M,
};
use std::collections::{BTreeMap, BTreeSet};
use ulid::Ulid;

/// How a block was repaired.
#[derive(Debug, Clone, PartialEq)]
pub enum Repair {
    /// The block's parents were intact and have been restored. The value is the number of parents.
    Restored(usize),
    /// The block was rewritten without its damaged series and chunks.
    Salvaged(Outcome),
    /// The block was downsampled from intact blocks, and has been marked for deletion so that the compactor rebuilds
    /// it.
    Discarded,
    /// The block was replaced by this one, which has all of its samples.
    Healed(Ulid),
}

impl BlockEditor {
    /// Replaces a damaged block, without loss if the bucket has an intact copy of its samples.
    pub async fn repair(&self, ulid: Ulid) -> Result<Repair, CompactError> {
        self.repair_from(ulid, None, false).await
    }

    /// Like [`Self::repair`], and also takes samples from `backup`. Queries warn of a loss unless it `is_accepted`.
    pub async fn repair_from(
        &self,
        ulid: Ulid,
        backup: Option<&Self>,
        is_accepted: bool,
    ) -> Result<Repair, CompactError> {
        let on_loss = if is_accepted { OnLoss::Accept } else { OnLoss::Record };
        Box::pin(self.heal(ulid, backup, on_loss)).await
    }

    /// Takes the samples that an earlier repair of the block has dropped from `backup`. Returns the new block, if any.
    pub async fn refill(&self, ulid: Ulid, backup: &Self) -> Result<Option<BlockMeta>, CompactError> {
        let (live, copies) = (
            self.catalog.whole_blocks(&self.settings),
            backup.catalog.whole_blocks(&self.settings),
        );
        let block = find(&live, ulid)?;
        let mend = Mend {
            editor: self,
            live: &live,
            own: vec![block],
            is_damaged: false,
            has_peers: false,
            fills: self.fills(&live, block, backup, &copies).await?,
            on_loss: OnLoss::Refuse,
            dry_run: false,
        };
        Ok(Box::pin(mend.run()).await?.meta)
    }

    /// Ends the warnings about the samples that a block has lost.
    pub async fn accept_losses(&self, ulid: Ulid) -> Result<(), CompactError> {
        let mut meta = crate::bucket::read_meta(&*self.store, ulid).await?;
        meta.accept_losses(|_| true);
        Ok(publish_meta(&*self.store, &meta).await?)
    }

    /// Lists the blocks that the bucket had or expects but does not have, unless a successor, retention or a deletion
    /// explains their absence.
    pub async fn vanished(&self) -> Result<Vec<BlockInfo>, CompactError> {
        Ok(vanished_blocks(&*self.store, self.env.clock.now()).await?)
    }

    /// Replaces a block that has vanished with its samples from `backup`. Fails unless the backup has all of them.
    pub async fn repair_vanished(&self, meta: &BlockInfo, backup: &Self) -> Result<Repair, CompactError> {
        if meta.data_files().next().is_none() {
            let reason = format!("its {META_FILE} is lost too, so only `tools restore` can bring it back");
            return Err(CompactError::Refused(reason));
        }
        let Some(meta) = &meta.clone().into_whole() else {
            let reason = "its list of sources is lost too, so only `tools restore` can bring it back";
            return Err(CompactError::Refused(reason.to_owned()));
        };
        // Once its `meta.json` is back, the block can be repaired like any other damaged block.
        publish_meta(&*self.store, meta).await?;
        let repair = async {
            let editor = Self::open(self.env.clone(), self.store.clone(), &self.settings.work_dir).await?;
            editor.heal(meta.ulid, Some(backup), OnLoss::Refuse).await
        };
        let repaired = Box::pin(repair).await;
        match repaired {
            Ok(_) => delete_block(&*self.store, meta.ulid).await?,
            // A receiver that still has the block uploads it again only if this file is missing.
            Err(_) => delete_object(&*self.store, &block_object(meta.ulid, META_FILE)).await?,
        }
        repaired
    }

    /// Ends the warnings about a block that has vanished.
    pub async fn accept_vanished(&self, meta: &BlockInfo) -> Result<(), CompactError> {
        // The record names no sources, so that pruning still keeps a backup that has the block's samples.
        Ok(record_retirement(&*self.store, meta.ulid, meta.resolution(), &[]).await?)
    }

    pub(super) async fn heal(
        &self,
        ulid: Ulid,
        backup: Option<&Self>,
        on_loss: OnLoss,
    ) -> Result<Repair, CompactError> {
        let (live, store, now) = (
            self.catalog.whole_blocks(&self.settings),
            &*self.store,
            self.env.clock.now(),
        );
        let block = find(&live, ulid)?;
        for other in live.values() {
            if other.candidate.supersedes(&block.candidate)
                && other.stream(&[]) == block.stream(&[])
                && self.are_intact(&[other.meta]).await?
            {
                mark_for_deletion(store, ulid, SUPERSEDED, now / 1000).await?;
                return Ok(Repair::Healed(other.meta.ulid));
            }
        }
        // Rewriting the block suffices if parity corrects the damage, or if only derived parts of the index are
        // damaged.
        let job = Job::new(Kind::Convert, &[&block.candidate]);
        match Box::pin(self.job_run(&job, &live, false).run()).await {
            Ok(Outcome::Written(meta)) => return Ok(Repair::Healed(meta.ulid)),
            Ok(outcome) => return Ok(Repair::Salvaged(outcome)),
            Err(CompactError::Damaged { .. } | CompactError::DiskSpace { .. }) => {}
            Err(error) => return Err(error),
        }
        if self.settings.downsample && self.can_be_downsampled_again(&live, block).await? {
            quarantine(store, ulid, "to be downsampled again", now).await?;
            mark_for_deletion(store, ulid, "damaged; to be downsampled again", now / 1000).await?;
            return Ok(Repair::Discarded);
        }
        let copies = backup
            .map(|backup| backup.catalog.whole_blocks(&self.settings))
            .unwrap_or_default();
        let fills = match backup {
            Some(backup) => self.fills(&live, block, backup, &copies).await?,
            None => Vec::new(),
        };
        // Prefer a backup copy of the block itself, because its parents predate any rewrite or restore that made the
        // block.
        if fills.iter().all(|fill| fill.block.meta.ulid != ulid)
            && (on_loss != OnLoss::Refuse || !Provenance::is_edit(block.meta))
            && let Some(parents) = self.intact_parents(block.meta).await?
        {
            // Quarantine the block first. It then supersedes nothing, so a running compactor does not mark the restored
            // parents for deletion again.
            quarantine(store, ulid, "being restored from its parents", now).await?;
            for parent in &parents {
                unmark(store, parent.ulid).await?;
            }
            mark_for_deletion(store, ulid, PARENTS_RESTORED, now / 1000).await?;
            return Ok(Repair::Restored(parents.len()));
        }
        let (peers, own) = (self.peers(&live, block), &block.candidate);
        let has_peers = !peers.is_empty();
        let restored_inputs = live.values().filter(|other| {
            let input = &other.candidate;
            input.ulid != ulid
                && (own.resolution, input.resolution) == (0, 0)
                && input.is_usable()
                && input.is_within(own)
                && are_comparable(block, other)
        });
        let own = [block].into_iter().chain(restored_inputs).chain(peers).collect();
        let mend = Mend {
            editor: self,
            live: &live,
            own,
            is_damaged: true,
            has_peers,
            fills,
            on_loss,
            dry_run: false,
        };
        match Box::pin(mend.run()).await?.meta {
            Some(meta) if meta.losses().iter().all(|loss| loss.block != ulid) => Ok(Repair::Healed(meta.ulid)),
            Some(meta) => Ok(Repair::Salvaged(Outcome::Written(Box::new(meta)))),
            None if on_loss == OnLoss::Accept => {
                quarantine(store, ulid, "nothing is readable", now).await?;
                mark_for_deletion(store, ulid, "damaged; the loss was accepted", now / 1000).await?;
                Ok(Repair::Salvaged(Outcome::Empty))
            }
            None => Err(CompactError::Refused(
                "nothing is readable; restore a backup, or give it up with --accept-loss".to_owned(),
            )),
        }
    }

    pub(super) async fn can_be_downsampled_again(
        &self,
        live: &BTreeMap<Ulid, LiveBlock<'_>>,
        block: &LiveBlock<'_>,
    ) -> Result<bool, CompactError> {
        let (lineage, block) = (lineage(live), &block.candidate);
        for finer in [0, RESOLUTION_5M] {
            let origins = Vec::from_iter(lineage.relatives(block).filter(|other| other.resolution == finer));
            let metas = Vec::from_iter(origins.iter().map(|other| &**live[&other.ulid].meta));
            let is_usable = origins.iter().all(|other| !other.no_downsample) && lineage.is_held_at(block, finer);
            if finer < block.resolution && is_usable && self.are_intact(&metas).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the blocks that `meta` replaced, if all of them are still in the bucket and intact.
    async fn intact_parents(&self, meta: &BlockInfo) -> Result<Option<Vec<&BlockInfo>>, CompactError> {
        let stored = meta.compaction.parents.iter().map(|parent| {
            let parent = self.catalog.blocks.get(&parent.ulid)?.valid_meta();
            parent.filter(|parent| parent.resolution() == meta.resolution())
        });
        let parents = stored.collect::<Option<Vec<_>>>().unwrap_or_default();
        Ok((!parents.is_empty() && self.are_intact(&parents).await?).then_some(parents))
    }

    async fn are_intact(&self, blocks: &[&BlockInfo]) -> Result<bool, CompactError> {
        for meta in blocks {
            if self.damage(meta.ulid).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The blocks that hold other ring members' copies of an uploaded block. Thanos keeps such copies apart.
    fn peers<'a>(&self, live: &'a BTreeMap<Ulid, LiveBlock<'a>>, block: &LiveBlock<'_>) -> Vec<&'a LiveBlock<'a>> {
        let own = &block.candidate;
        if own.resolution > 0
            || own.level > 1
            || own.no_query
            || self.settings.keeps_copy_labels()
            || live.values().any(|other| other.meta.is_of_thanos())
        {
            return Vec::new();
        }
        let labels = |meta: &BlockInfo| meta.thanos.as_ref().map(|thanos| thanos.labels.clone());
        let near = live
            .values()
            .filter(|other| other.meta.resolution() == 0 && other.candidate.meets(own));
        let peers = near.filter(|other| {
            are_comparable(block, other)
                && labels(other.meta) != labels(block.meta)
                && other.candidate.is_mergeable()
                && !other.candidate.is_within(own)
                && Coverage::allows_merge([&own.coverage, &other.candidate.coverage])
        });
        peers.collect()
    }

    /// The newest intact blocks of `backup` that hold samples of `block`. Copies that predate a rewrite are left out,
    /// because they would undo the rewrite.
    async fn fills<'a>(
        &self,
        live: &BTreeMap<Ulid, LiveBlock<'_>>,
        block: &LiveBlock<'_>,
        backup: &'a Self,
        copies: &'a BTreeMap<Ulid, LiveBlock<'a>>,
    ) -> Result<Vec<Fill<'a>>, CompactError> {
        let own = &block.candidate;
        let (mut missing, mut fills) = (BTreeSet::from_iter(own.uploads().copied()), Vec::new());
        for (id, copy) in copies.iter().rev() {
            // A copy must not predate a manual revision, with one exception: the repair that salvaged this same block
            // and lost samples.
            let is_salvaged = block.meta.losses().iter().any(|loss| loss.block == *id);
            let edits = own
                .sources
                .iter()
                .filter(|id| is_manual_revision(id) && copy.candidate.misses(id))
                .count();
            let is_usable = copy.candidate.resolution == own.resolution
                && copy.candidate.is_within(own)
                && are_comparable(block, copy)
                && edits <= usize::from(is_salvaged)
                && copy.candidate.uploads().any(|id| missing.contains(id));
            if is_usable && backup.damage(*id).await?.is_none() {
                missing = &missing - &whole_uploads(copy.meta);
                fills.push(Fill {
                    from: backup,
                    block: copy,
                    filter: self.fill_filter(live, copy, &Wanted::default())?,
                });
            }
        }
        Ok(fills)
    }
}
