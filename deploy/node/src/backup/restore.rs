//! Puts back what a bucket lacks of a backup. It never deletes.

use super::{
    copy::{BLOCKS_IN_FLIGHT, block_files, copy_block, get_optional, put},
    inventory::Inventory,
    manifest::{Entry, Manifest, read_checksums, read_content},
    objects::{self, Kind},
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::{StreamExt as _, stream};
use model::time::TimeRange;
use object_store::{ObjectStore, path::Path};
use std::collections::{BTreeMap, BTreeSet};
use storage::bucket::{DELETIONS_DIR, DeletionRequest, list_deletions};
use ulid::Ulid;

/// The part of a backup to restore.
pub(crate) struct Selection {
    /// Empty for all.
    pub(crate) tenants: Vec<String>,
    /// The tenant of blocks without a tenant label.
    pub(crate) default_tenant: String,
    /// With a range, only blocks and deletion requests are restored.
    pub(crate) range: Option<TimeRange>,
}

impl Selection {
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
    /// Selected items that the target has already.
    pub(crate) present: usize,
    /// The tenants of the selected blocks and rule groups.
    pub(crate) tenants: BTreeSet<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) failures: Vec<String>,
}

/// One restore.
pub(crate) struct Restore<'a> {
    pub(crate) backup: &'a dyn ObjectStore,
    pub(crate) target: &'a dyn ObjectStore,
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
        let tenants = BTreeSet::from_iter(blocks.iter().map(|(_, block)| self.selection.tenant_of(block)));
        report.tenants.extend(tenants.iter().map(|tenant| (*tenant).to_owned()));
        // First, so that the target never serves deleted samples.
        self.restore_deletions(&tenants, &mut report).await?;
        self.restore_blocks(blocks, &mut report).await?;
        if self.selection.range.is_none() {
            self.restore_rules(&mut report).await?;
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

    async fn restore_deletions(&self, tenants: &BTreeSet<&str>, report: &mut Report) -> Result<()> {
        let present = BTreeSet::from_iter(objects::deletions(self.target).await?);
        let (mut requests, mut objects) = (BTreeSet::new(), Vec::new());
        for (kind, path, digest) in self.objects() {
            let (Kind::Deletion(id) | Kind::DeletionState(id)) = kind else {
                continue;
            };
            // A cancelled request is stored under another name.
            match serde_json::from_slice::<DeletionRequest>(&read_content(self.backup, digest).await?) {
                Ok(request) if tenants.contains(request.tenant()) => requests.extend([id, request.deletion_id()]),
                Err(error) if kind == Kind::Deletion(id) => bail!("parse {path} of the backup: {error}"),
                // A decision names no tenant, and may have no request.
                Err(_) if self.selection.tenants.is_empty() && !tenants.is_empty() => requests.extend([id]),
                _ => {}
            }
            objects.push((kind == Kind::Deletion(id), id, path, digest));
        }
        // A request must not be seen without its cancellation.
        objects.sort();
        let is_cancelled = |id: Ulid| present.contains(&Path::from(format!("{DELETIONS_DIR}/{id}.cancelled")));
        for (is_request, id, path, digest) in objects {
            if requests.contains(&id) && !present.contains(&path) && !is_cancelled(id) {
                self.write(&path, digest).await?;
                report.deletions += usize::from(is_request);
            }
        }
        let mut later = BTreeMap::new();
        for store in [self.backup, self.target] {
            let all = list_deletions(store).await?.into_iter();
            later.extend(all.map(|request| (request.id(), request)));
        }
        for (id, request) in later {
            if tenants.contains(request.tenant()) && !requests.contains(&id) {
                let effect = match present.contains(&Path::from(format!("{DELETIONS_DIR}/{id}.json"))) {
                    true => "It stays in force, but may not cover the restored blocks",
                    false => "The restored blocks have those samples",
                };
                report.warnings.push(format!(
                    "deletion request {id} of tenant {} ({}) is newer than the backup. {effect}; repeat it to be sure \
                     that they are deleted",
                    request.tenant(),
                    request.selector_texts().join(", "),
                ));
            }
        }
        Ok(())
    }

    async fn restore_blocks(&self, mut blocks: Vec<(&Ulid, &Entry)>, report: &mut Report) -> Result<()> {
        let stored = Inventory::read(self.backup, &Inventory::default()).await?;
        let present = Inventory::read(self.target, &Inventory::default()).await?;
        // A compactor on the target would otherwise downsample again what is about to arrive.
        blocks.sort_by_key(|(_, block)| -block.resolution);
        let restores = blocks.into_iter().map(async |(id, block)| {
            let restored = self.restore_block(*id, &stored, &present).await;
            (id, block, restored)
        });
        let mut restores = stream::iter(restores).buffered(BLOCKS_IN_FLIGHT);
        while let Some((id, block, restored)) = restores.next().await {
            match restored {
                Ok(true) => report.blocks.push(block.clone()),
                Ok(false) => report.present += 1,
                Err(error) => report.failures.push(format!("block {id}: {error:#}")),
            }
        }
        Ok(())
    }

    /// Returns `false` if the target has its samples already.
    async fn restore_block(&self, id: Ulid, stored: &Inventory, present: &Inventory) -> Result<bool> {
        let block = stored.blocks.get(&id).context("it is missing from the backup bucket")?;
        let meta = block
            .whole()
            .map_err(|problem| anyhow!("its backup is damaged: {problem}"))?;
        if present.holds(meta) {
            return Ok(false);
        }
        let checksums = read_checksums(self.backup, id).await?;
        let recorded = checksums.iter().map(|(name, checksum)| (name, checksum.bytes));
        ensure!(
            recorded.eq(block_files(&block.listing)),
            "its files have changed since it was backed up"
        );
        if self.dry_run || present.unmark(self.target, id).await? {
            return Ok(true);
        }
        let copied = copy_block((self.backup, self.target), &block.listing, Some(&checksums)).await?;
        present.release(self.target, id).await?;
        let marks = self.manifest.objects.range(format!("{id}/")..format!("{id}0"));
        for (path, digest) in marks.filter(|(path, _)| Kind::of(path).is_some()) {
            self.write(&Path::parse(path)?, digest).await?;
        }
        copied.publish(self.target).await?;
        tracing::info!(block = %id, "restored a block");
        Ok(true)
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
