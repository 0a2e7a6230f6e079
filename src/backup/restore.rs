//! Restores the parts of a backup that the target bucket lacks. It never deletes data.

mod blocks;

use super::{
    copy::{get_optional, put},
    deletions::{Target, describe, hides_present, in_force, is_older, is_within},
    inventory::Inventory,
    manifest::{Entry, Manifest, read_content},
    objects::{self, Kind},
    undo,
};
use anyhow::{Result, bail, ensure};
use model::{env::Env, matcher::Matcher, time::TimeRange};
use object_store::{ObjectStore, path::Path};
use std::{collections::BTreeSet, sync::Arc};
use storage::{
    block::BlockMeta,
    bucket::{DeletionRequest, DeletionState, StoredDeletion, list_deletion_states},
};
use ulid::Ulid;

/// The part of a backup to restore.
pub(crate) struct Selection {
    /// The tenants to restore; empty means all.
    pub(crate) tenants: Vec<String>,
    /// The tenant of blocks without a tenant label.
    pub(crate) default_tenant: String,
    pub(crate) range: Option<TimeRange>,
    /// The series to restore; empty means all.
    pub(crate) selectors: Vec<Vec<Matcher>>,
    /// The final deletions whose samples are restored too.
    pub(crate) undone: BTreeSet<Ulid>,
}

impl Selection {
    /// Whether rule groups, Pushgateway groups and limits are restored. They are not if only some samples are selected.
    pub(crate) fn has_settings(&self) -> bool {
        self.range.is_none() && self.selectors.is_empty()
    }

    pub(crate) fn has_tenant(&self, tenant: &str) -> bool {
        self.tenants.is_empty() || self.tenants.iter().any(|selected| selected == tenant)
    }

    pub(crate) fn tenant_of<'a>(&'a self, block: &'a Entry) -> &'a str {
        block.tenant.as_deref().unwrap_or(&self.default_tenant)
    }

    fn has_block(&self, block: &Entry) -> bool {
        let overlaps = |range: TimeRange| block.min_time <= range.max && range.min < block.max_time;
        self.has_tenant(self.tenant_of(block)) && self.range.is_none_or(overlaps)
    }
}

/// What a restore did.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) blocks: Vec<Entry>,
    pub(crate) rule_groups: usize,
    pub(crate) deletions: usize,
    /// The number of tenants whose Pushgateway groups are restored.
    pub(crate) pushed: usize,
    /// The number of selected items that the target already had.
    pub(crate) present: usize,
    /// The tenants of the selected blocks and rule groups.
    pub(crate) tenants: BTreeSet<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) failures: Vec<String>,
    /// What is not restored, and would not be by repeating the command.
    pub(crate) shortfalls: Vec<String>,
}

/// The buckets and options of one restore run.
pub(crate) struct Restore<'a> {
    pub(crate) env: &'a Env,
    pub(crate) backup: &'a Arc<dyn ObjectStore>,
    pub(crate) target: &'a Arc<dyn ObjectStore>,
    /// Where blocks are merged.
    pub(crate) scratch: &'a std::path::Path,
    pub(crate) manifest: &'a Manifest,
    pub(crate) selection: &'a Selection,
    /// Whether rule groups that differ in the target are replaced.
    pub(crate) overwrite: bool,
    pub(crate) dry_run: bool,
}

impl Restore<'_> {
    pub(crate) async fn run(&self) -> Result<Report> {
        let mut report = Report::default();
        let mut blocks = Vec::from_iter(&self.manifest.blocks);
        blocks.retain(|(_, block)| self.selection.has_block(block));
        let needed = undo::needed(self.target, self.manifest, |tenant| self.selection.has_tenant(tenant)).await?;
        let is_among = |undo: &undo::Undo, id: &Ulid| undo.values().any(|undo| undo.blocks.contains(id));
        let mut tenants = BTreeSet::from_iter(blocks.iter().map(|(_, block)| self.selection.tenant_of(block)));
        report.tenants.extend(tenants.iter().map(|tenant| (*tenant).to_owned()));
        let (default, all) = (&self.selection.default_tenant, self.manifest.blocks.values());
        let unlabeled = all.filter(|block| block.tenant.is_none()).count();
        if unlabeled > 0 && !self.selection.has_tenant(default) {
            report.warnings.push(format!(
                "{unlabeled} blocks have no tenant label and are left out as those of tenant {default}; \
                 --tenant.default names their tenant"
            ));
        }
        let stored = Inventory::read(self.backup).await?;
        let present = Inventory::read(self.target).await?;
        self.check_undone(&mut report).await?;
        let mut undone = self.manifest.undo.clone();
        undone.retain(|id, _| self.selection.undone.contains(id));
        blocks.retain(|(id, _)| is_among(&needed, id) || is_among(&undone, id) || !is_among(&self.manifest.undo, id));
        let metas = blocks.iter().filter_map(|(id, _)| stored.blocks.get(id)?.whole().ok());
        let (copies, metas): (Vec<_>, Vec<_>) = metas.partition(|meta| is_among(&needed, &meta.ulid));
        if !self.dry_run {
            undo::begin(self.target, &needed).await?;
        }
        let owners = needed
            .values()
            .filter(|undo| copies.iter().any(|meta| undo.blocks.contains(&meta.ulid)));
        tenants.extend(owners.map(|undo| &*undo.tenant));
        // Restore deletions before blocks, so that the target never serves deleted samples.
        self.restore_deletions(&tenants, &metas, &present, &mut report).await?;
        if !self.dry_run {
            let exposed = undo::cover(&self.destination(&present), &copies, &mut report.shortfalls).await?;
            blocks.retain(|(id, _)| !exposed.contains(id));
        }
        let arrived = Box::pin(self.restore_blocks(
            &Vec::from_iter(blocks.iter().map(|(id, _)| **id)),
            &stored,
            &present,
            &mut report,
        ))
        .await?;
        if !self.dry_run {
            undo::finish(self.target, &needed, &arrived).await?;
        }
        if self.selection.has_settings() {
            self.restore_rules(&mut report).await?;
            for (kind, path, digest) in self.objects() {
                if let Kind::Pushed(tenant) = kind
                    && self.selection.has_tenant(&tenant)
                {
                    self.write(&path, digest).await?;
                    report.pushed += 1;
                    report.tenants.insert(tenant);
                }
            }
        }
        Ok(report)
    }

    /// The backup's objects with their kind and digest.
    fn objects(&self) -> impl Iterator<Item = (Kind, Path, &str)> {
        let objects = self.manifest.objects.iter();
        objects.filter_map(|(path, digest)| Some((Kind::of(path)?, Path::parse(path).ok()?, &**digest)))
    }

    async fn write(&self, path: &Path, digest: &str) -> Result<()> {
        let content = read_content(self.backup, digest).await?;
        match self.dry_run {
            true => Ok(()),
            false => put(self.target, path, content).await,
        }
    }

    /// Restores the deletion requests that concern the selected `blocks`, and extends the target's own deletions to
    /// cover those blocks.
    async fn restore_deletions(
        &self,
        tenants: &BTreeSet<&str>,
        blocks: &[&BlockMeta],
        present: &Inventory,
        report: &mut Report,
    ) -> Result<()> {
        let is_everything = self.selection.tenants.is_empty() && self.selection.range.is_none();
        // Also select requests that cover a selected block, because the tenant of a block without a tenant label may be
        // unknown here.
        let is_selected = |request: &DeletionRequest| {
            is_everything || tenants.contains(request.tenant()) || blocks.iter().any(|meta| request.covers(meta))
        };
        // Also read the deletion requests of the newest backup, which are at the top level of the backup bucket, to
        // learn of later cancellations.
        let (newest, current) = (
            list_deletion_states(self.backup).await?,
            list_deletion_states(self.target).await?,
        );
        let is_cancelled = |stored: &&StoredDeletion| stored.state == DeletionState::Cancelled;
        let cancelled = newest.iter().chain(&current).filter(is_cancelled);
        let cancelled = BTreeSet::from_iter(cancelled.map(|stored| stored.request.deletion_id()));
        let paths = BTreeSet::from_iter(objects::deletions(self.target).await?);
        let (mut requests, mut backed_up, mut objects) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for (kind, path, digest) in self.objects() {
            let (Kind::Deletion(id) | Kind::DeletionState(id)) = kind else {
                continue;
            };
            let is_request = kind == Kind::Deletion(id);
            // Parse every record, not only `.json` files, because a cancelled request is stored under another
            // extension.
            let record = serde_json::from_slice::<DeletionRequest>(&read_content(self.backup, digest).await?);
            backed_up.extend(record.iter().map(DeletionRequest::deletion_id));
            match record {
                Ok(request) if is_selected(&request) => {
                    requests.extend([id, request.deletion_id()]);
                    if is_request && !paths.contains(&path) {
                        if cancelled.contains(&request.deletion_id()) {
                            let warning = format!("{} was cancelled, and is not restored", describe(&request));
                            report.warnings.push(warning);
                            continue;
                        }
                        report.warnings.extend(hides_present(&request, present));
                    }
                }
                Err(error) if is_request => bail!("parse {path} of the backup: {error}"),
                // Other records, such as the decision to cancel or finalize a deletion, name no tenant and may have no
                // request. A full restore keeps all of them.
                Err(_) if is_everything => requests.extend([id]),
                _ => {}
            }
            objects.push((is_request, id, path, digest));
        }
        // Sort requests last, so that a reader never sees a request without the record of whether it was cancelled or
        // made final.
        objects.sort();
        let mut added = BTreeSet::new();
        for (is_request, id, path, digest) in objects {
            if requests.contains(&id) && !paths.contains(&path) {
                self.write(&path, digest).await?;
                report.deletions += usize::from(is_request);
                added.extend(is_request.then_some(id));
            }
        }
        self.cover_leftovers(&added, blocks, present, report).await?;
        let (newest, current) = (in_force(&newest), in_force(&current));
        for (id, parts) in newest {
            let is_absent = !requests.contains(&id) && !current.contains_key(&id) && !cancelled.contains(&id);
            if is_absent && !blocks.is_empty() && is_selected(parts[0]) {
                report.warnings.push(format!(
                    "{} is newer than the backup. The restored blocks have those samples; repeat it to delete them",
                    describe(parts[0])
                ));
            }
        }
        let own = current.into_iter().filter(|(id, _)| !backed_up.contains(id));
        self.extend_deletions(own.map(|(_, parts)| parts), blocks, present, report)
            .await
    }

    fn destination<'a>(&'a self, present: &'a Inventory) -> Target<'a> {
        Target {
            env: self.env,
            store: self.target,
            present,
            default_tenant: &self.selection.default_tenant,
        }
    }

    /// Extends the deletion requests in `added` so that they also apply to leftovers in the target: blocks that were
    /// restored from older backups and that no block of this backup replaces.
    async fn cover_leftovers(
        &self,
        added: &BTreeSet<Ulid>,
        blocks: &[&BlockMeta],
        present: &Inventory,
        report: &mut Report,
    ) -> Result<()> {
        let sources = BTreeSet::from_iter(blocks.iter().flat_map(|meta| &meta.compaction.sources));
        let is_leftover = |meta: &&BlockMeta| {
            let is_replaced = meta.compaction.sources.iter().any(|source| sources.contains(source));
            !is_replaced && !self.manifest.blocks.contains_key(&meta.ulid)
        };
        let leftovers = Vec::from_iter(present.metas().filter(is_leftover));
        if added.is_empty() || leftovers.is_empty() {
            return Ok(());
        }
        let mut earlier = BTreeSet::new();
        for id in Manifest::ids(self.backup).await? {
            // Skip an unreadable manifest. The deletions are then not extended to its blocks, and a warning is reported
            // instead.
            if id < self.manifest.id
                && let Ok(manifest) = Manifest::read(self.backup, id).await
            {
                earlier.extend(manifest.blocks.into_keys());
            }
        }
        let (target, mut stored) = (self.destination(present), list_deletion_states(self.target).await?);
        stored.retain(|stored| stored.state == DeletionState::Final);
        for (_, parts) in in_force(&stored).into_iter().filter(|(id, _)| added.contains(id)) {
            let is_affected = |meta: &&BlockMeta| is_older(meta, parts[0]) && is_within(meta, &parts);
            let affected = leftovers.iter().copied().filter(is_affected);
            let (copies, others): (Vec<_>, Vec<_>) = affected.partition(|meta| earlier.contains(&meta.ulid));
            let (extension, rest) = (target.plan(&parts, &copies)?, target.plan(&parts, &others)?);
            target.extend(&extension).await?;
            if extension.is_partial() || rest.is_partial() || rest.covered > 0 {
                report.warnings.push(format!(
                    "{} does not cover all older blocks of the bucket; repeat it to delete their samples",
                    describe(parts[0])
                ));
            }
        }
        Ok(())
    }

    /// Extends deletions that exist in the target but not in the backup, so that they cover the blocks about to be
    /// restored.
    async fn extend_deletions(
        &self,
        deletions: impl Iterator<Item = Vec<&DeletionRequest>>,
        blocks: &[&BlockMeta],
        present: &Inventory,
        report: &mut Report,
    ) -> Result<()> {
        let target = self.destination(present);
        let missing = Vec::from_iter(blocks.iter().copied().filter(|meta| !present.holds(meta)));
        for parts in deletions {
            let (extension, name) = (target.plan(&parts, &missing)?, describe(parts[0]));
            let id = parts[0].deletion_id();
            if !self.dry_run {
                target.extend(&extension).await?;
            }
            if self.selection.undone.contains(&id) {
                continue;
            }
            let is_affected = |meta: &&BlockMeta| parts.iter().any(|part| part.is_pending_for(meta));
            // If a newer deletion cannot be extended to a block, the block is restored without the deleted samples.
            let is_newer = id.timestamp_ms() > self.manifest.id.timestamp_ms();
            if extension.is_partial() && !(is_newer && parts[0].has_terms()) {
                // Without terms, the request may only hide the values that a cancellation has replaced.
                ensure!(
                    !parts[0].has_terms(),
                    "{name} cannot be applied to all selected blocks; add --undo-deletion={id}, and repeat the deletion \
                     afterwards"
                );
                report.warnings.push(format!(
                    "{name} is not in the backup, and may not cover all restored blocks; repeat it to delete their samples"
                ));
            } else if extension.is_partial() || extension.covered > 0 || blocks.iter().any(is_affected) {
                report.warnings.push(format!(
                    "{name} is not in the backup, and applies to the restored blocks too; to get its samples back, \
                     add --undo-deletion={id}, or cancel it if it is not final"
                ));
            }
        }
        Ok(())
    }

    /// Fails if a deletion to undo is not final.
    async fn check_undone(&self, report: &mut Report) -> Result<()> {
        for id in &self.selection.undone {
            let stored = list_deletion_states(self.target).await?;
            let Some(stored) = stored.iter().find(|stored| stored.request.deletion_id() == *id) else {
                report.warnings.push(format!(
                    "the bucket has no deletion {id}; /api/v1/admin/tsdb/deletions lists them"
                ));
                continue;
            };
            ensure!(
                stored.state == DeletionState::Final,
                "deletion {id} is not final; use cancel_deletion, or wait until the compactor has applied it"
            );
        }
        Ok(())
    }

    async fn restore_rules(&self, report: &mut Report) -> Result<()> {
        for (kind, path, digest) in self.objects() {
            let Kind::RuleGroup([tenant, namespace, group]) = kind else {
                continue;
            };
            if !self.selection.has_tenant(&tenant) {
                continue;
            }
            let name = format!("rule group {group:?} in namespace {namespace:?} of tenant {tenant}");
            report.tenants.insert(tenant);
            match get_optional(self.target, &path).await? {
                Some(found) if super::manifest::digest(&found) == digest => report.present += 1,
                Some(_) if !self.overwrite => {
                    (report.warnings).push(format!("{name} differs from the backup; --overwrite replaces it"))
                }
                _ => match self.write(&path, digest).await {
                    Ok(()) => report.rule_groups += 1,
                    Err(error) => report.failures.push(format!("{name}: {error:#}")),
                },
            }
        }
        let others = self.objects().filter(|(kind, ..)| *kind == Kind::RuleStore);
        for (_, path, digest) in others.filter(|_| report.rule_groups > 0) {
            self.write(&path, digest).await?;
        }
        Ok(())
    }
}
