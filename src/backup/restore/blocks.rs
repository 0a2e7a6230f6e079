//! Brings the samples of a backup back: copies the blocks that are gone, and merges into those that have changed.

use super::{Report, Restore};
use crate::{
    backup::{
        copy::{BLOCKS_IN_FLIGHT, admit, block_files, copy_block, known_damage},
        inventory::Inventory,
        manifest::{Entry, read_checksums},
        objects::{Kind, OBJECTS_IN_FLIGHT},
    },
    notices::{self, RetentionNotice},
};
use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::tenant::Tenant;
use object_store::path::Path;
use std::collections::BTreeSet;
use storage::{
    block::{BlockInfo, BlockMeta},
    bucket::{expect_blocks, forget_retirement, settle_expected_blocks},
    compact::{BlockEditor, MergedBack, Wanted},
};
use ulid::Ulid;

impl Restore<'_> {
    /// Restores `blocks`, and returns the IDs of those whose samples the target now has.
    pub(super) async fn restore_blocks(
        &self,
        blocks: &[Ulid],
        stored: &Inventory,
        present: &Inventory,
        report: &mut Report,
    ) -> Result<BTreeSet<Ulid>> {
        let (selection, mut wanted) = (self.selection, Wanted::default());
        (wanted.selectors, wanted.range, wanted.undone) =
            (selection.selectors.clone(), selection.range, selection.undone.clone());
        (wanted.taken_at, wanted.dry_run) = (self.manifest.id.timestamp_ms() as i64, self.dry_run);
        let open = |store| BlockEditor::open(self.env.clone(), store, self.scratch);
        let (backup, target) = (open(self.backup.clone()).await?, open(self.target.clone()).await?);
        let target = target.with_default_tenant(Tenant::new(&selection.default_tenant)?);
        let metas = Vec::from_iter(blocks.iter().filter_map(|id| stored.blocks.get(id)?.whole().ok()));
        let now = self.env.clock.now();
        let matters = |policy: &RetentionNotice| !self.dry_run && metas.iter().any(|meta| policy.affects(meta, now));
        let policies = notices::read_confirmed(self.target, self.env, matters).await?;
        let mut plan = target.plan_restore(&backup, blocks, &wanted).await?;
        report.present += plan.present.len();
        let mut arrived = BTreeSet::from_iter(plan.present);

        let is_announced = self.announce(&plan.copies, (stored, present), report).await?;
        if !plan.copies.is_empty() && policies.iter().any(|policy: &RetentionNotice| policy.limits_size) {
            let text =
                "a running compactor has --retention.size, and expires the oldest blocks again if they do not fit";
            report.warnings.push(text.to_owned());
        }

        // Copy downsampled blocks first, or a compactor on the target would create them again from the raw blocks.
        plan.copies.sort_by_key(|id| -self.manifest.blocks[id].resolution);
        let copies = plan
            .copies
            .iter()
            .map(async |id| (*id, self.copy(*id, (&backup, stored), present).await));
        let mut copies = stream::iter(copies).buffered(BLOCKS_IN_FLIGHT);
        let mut merges = Vec::from_iter(plan.merges.into_iter().map(|blocks| (blocks, None)));
        while let Some((id, copied)) = copies.next().await {
            match copied {
                Ok((meta, damage)) => {
                    report
                        .shortfalls
                        .extend(damage.map(|reason| format!("block {id} was damaged when it was backed up: {reason}")));
                    report.shortfalls.extend(meta.open_losses());
                    self.check_retention(meta, &BTreeSet::new(), &policies, report);
                    report.blocks.push(self.manifest.blocks[&id].clone());
                    arrived.insert(id);
                }
                // Try a merge instead: a damaged copy may still yield every sample, through its parity or together with
                // the target's block.
                Err(error) => merges.push((vec![id], Some(error))),
            }
        }

        let mut written = Vec::new();
        for (blocks, uncopied) in merges {
            match (target.merge_back(&backup, &blocks, &wanted, &written).await, uncopied) {
                (Err(_) | Ok(MergedBack { meta: None, .. }), Some(error)) => {
                    report.failures.push(format!("block {}: {error:#}", blocks[0]))
                }
                (Err(error), None) => report.failures.push(format!("block {}: {error}", blocks[0])),
                (Ok(merged), _) => {
                    let damaged = merged
                        .damaged
                        .iter()
                        .map(|id| format!("the backup of block {id} is damaged; try an older backup too"));
                    let losses = merged.meta.iter().flat_map(|meta| meta.open_losses());
                    let problems = damaged.chain(losses.map(|loss| format!("{loss}, and the backup may lack some")));
                    let was_damaged = |id| stored.blocks.get(id).is_some_and(|block| block.quarantine.is_some());
                    match merged.damaged.iter().all(was_damaged) {
                        true => report.shortfalls.extend(problems),
                        false => report.failures.extend(problems),
                    }
                    arrived.extend(&blocks);
                    let Some(meta) = merged.meta else {
                        report.present += blocks.len();
                        continue;
                    };
                    if merged.is_widened {
                        let why = "a part would leave damage, or hide the downsampled data of the rest";
                        report
                            .warnings
                            .push(format!("block {} returns whole, because {why}", blocks[0]));
                    }
                    self.check_retention(&meta, &merged.rules, &policies, report);
                    report.blocks.push(Entry {
                        samples: merged.samples,
                        ..Entry::new(&meta, 0)
                    });
                    written.push(meta);
                }
            }
        }
        if is_announced {
            settle_expected_blocks(self.target, self.env.clock.now()).await?;
        }
        Ok(arrived)
    }

    /// Makes readers of the target warn of `copies` until they arrive, and of the selected blocks that the backup
    /// lacks. Returns whether it has announced any.
    async fn announce(
        &self,
        copies: &[Ulid],
        (stored, present): (&Inventory, &Inventory),
        report: &mut Report,
    ) -> Result<bool> {
        let meta = |id: &Ulid| stored.blocks.get(id)?.meta.as_ref().ok();
        let lost = copies.iter().filter(|id| meta(id).is_none());
        let lost = Vec::from_iter(lost.filter_map(|id| self.manifest.blocks[id].outline(*id)));
        let mut missing = Vec::from_iter(&self.manifest.missing);
        missing.retain(|meta| self.selection.has_block(&Entry::new(meta, 0)) && !present.holds(meta));
        let lack =
            |meta: &&BlockInfo| format!("the backup lacks block {}, which its source should have had", meta.ulid);
        report.shortfalls.extend(missing.iter().map(lack));
        let expected = Vec::from_iter(
            copies
                .iter()
                .filter_map(meta)
                .chain(&lost)
                .map(|meta| &**meta)
                .chain(missing),
        );
        if self.dry_run || expected.is_empty() {
            return Ok(false);
        }
        // Remove the blocks' retirement records, which would count as the operator's acceptance of the gap.
        let consents = stream::iter(copies).map(|id| forget_retirement(self.target, *id));
        consents.buffer_unordered(OBJECTS_IN_FLIGHT).try_collect::<()>().await?;
        expect_blocks(self.target, &expected, self.env.clock.now()).await?;
        Ok(true)
    }

    /// Reports what a running compactor will remove again. `rules` are the series rules that had removed the samples.
    fn check_retention(
        &self,
        meta: &BlockMeta,
        rules: &BTreeSet<String>,
        policies: &[RetentionNotice],
        report: &mut Report,
    ) {
        let (id, now) = (meta.ulid, self.env.clock.now());
        let due = BTreeSet::from_iter(policies.iter().flat_map(|policy| policy.rules(meta, now)));
        if policies.iter().any(|policy| policy.expires(meta, now)) || (!rules.is_empty() && rules.is_subset(&due)) {
            report.failures.push(format!(
                "block {id}: a running compactor will expire the samples again; correct its retention and repeat the \
                 restore, or leave them out with --min-time"
            ));
        } else if !due.is_empty() {
            report.warnings.push(format!(
                "series retention rules of a running compactor apply to block {id}"
            ));
        }
    }

    /// Copies a block, over any damaged or marked one with its ID. Also returns the damage that it had when it was
    /// backed up.
    async fn copy<'s>(
        &self,
        id: Ulid,
        (backup, stored): (&BlockEditor, &'s Inventory),
        present: &Inventory,
    ) -> Result<(&'s BlockMeta, Option<String>)> {
        let block = stored.blocks.get(&id).context("it is missing from the backup bucket")?;
        let meta = block
            .whole()
            .map_err(|problem| anyhow!("its backup is damaged: {problem}"))?;
        let checksums = read_checksums(self.backup, id).await?;
        let recorded = checksums.iter().map(|(name, checksum)| (name, checksum.bytes));
        ensure!(
            recorded.eq(block_files(&block.listing)),
            "its files have changed since it was backed up"
        );
        // Earlier releases backed blocks up without verifying them.
        let damage = match &block.quarantine {
            None if !self.manifest.verified.contains(&id) => known_damage(backup, id).await?,
            known => known.clone(),
        };
        if let Some(reason) = &damage {
            ensure!(
                !present.blocks.contains_key(&id),
                "it was damaged when it was backed up: {reason}"
            );
        }
        if self.dry_run {
            return Ok((meta, damage));
        }
        let copied = copy_block((self.backup, self.target), &block.listing, Some(&checksums)).await?;
        copied.verify(self.env, self.target).await?;
        present.release(self.target, id).await?;
        let marks = self.manifest.objects.range(format!("{id}/")..format!("{id}0"));
        for (path, digest) in marks.filter(|(path, _)| Kind::of(path).is_some()) {
            self.write(&Path::parse(path)?, digest).await?;
        }
        admit(self.target, meta).await?;
        copied.publish(self.target).await?;
        tracing::info!(block = %id, "restored a block");
        Ok((meta, damage))
    }
}
