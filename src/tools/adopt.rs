//! Adds blocks that another program wrote to the bucket. Every import and upload command goes through [`Adopter`].

mod ids;
mod sender_labels;

pub(super) use sender_labels::{SenderLabels, holds_samples};

use super::bucket::TempDir;
use crate::{
    backup::{
        copy::{copy_block_as, put},
        deletions,
        inventory::Inventory,
    },
    mimir,
    notices::{self, RetentionNotice},
    settings::{bucket::Bucket, compact::warn_of_thanos_readers},
};
use anyhow::{Result, bail, ensure};
use clap::Args;
use ids::Ids;
use model::{
    env::Env,
    external::{COPY_LABELS, TENANT_LABEL},
    label::Labels,
    tenant::DEFAULT_TENANT,
};
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};
use storage::{
    block::{
        BlockMeta, META_FILE,
        replacement::{Ancestry, Rule},
    },
    bucket::{
        BlockDeletions, BlockListing, StoredDeletion, UploadError, block_object, list_deletion_states, removed_blocks,
        upload_block_described,
    },
};
use ulid::Ulid;

/// Pushed samples outlast their retention by up to this long, because they expire with their whole block.
const BLOCK_SPAN_MS: i64 = 14 * 86_400_000;

pub(super) type External = BTreeMap<String, String>;

/// The flags that all imports share.
#[derive(Debug, Clone, Args)]
pub(super) struct Repeat {
    /// Also import the blocks that were imported before, for example after deleting the series of a wrong import
    #[arg(long)]
    pub(super) again: bool,
    /// Also import the samples that this deletion covers (repeatable)
    #[arg(long, value_name = "ID")]
    pub(super) undo_deletion: Vec<Ulid>,
}

/// The refusal of a block that an earlier import has added with other labels.
#[derive(Debug)]
pub(super) struct OtherLabels(String);

impl std::fmt::Display for OtherLabels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "it is already in the bucket with other labels: {}", self.0)
    }
}

/// What becomes of a block's `compaction.sources`, by which compactors decide that one block replaces another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lineage {
    /// The sources are kept, unless the bucket has another raw block with all of them. They link a raw block to its
    /// downsampled blocks.
    Kept,
    /// The block becomes its own only source. A duplicate is then merged instead of dropped.
    Own,
}

impl Lineage {
    /// Keeps only sources that a Thanos or Narthex compactor has relied on, and that none of the `others` shares. The
    /// shards of a split compaction, for example, have equal sources but different series.
    pub(super) fn of<'a>(meta: &BlockMeta, mut others: impl Iterator<Item = &'a BlockMeta>) -> Self {
        let is_internal = |name: &String| name.starts_with("__");
        match mimir::wrote(meta) || labels_of(meta).keys().any(is_internal) || others.any(|other| hides(other, meta)) {
            true if meta.resolution() == 0 => Self::Own,
            _ => Self::Kept,
        }
    }
}

/// How a block is to be described in the bucket.
pub(super) struct Description<'a> {
    pub(super) labels: External,
    /// The value of `thanos.source`.
    pub(super) source: &'a str,
    pub(super) lineage: Lineage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Added {
        id: Ulid,
        bytes: u64,
    },
    /// An earlier import has added the block under this ID.
    Present(Ulid),
    /// A deletion request has removed all samples of an earlier import.
    Deleted,
    /// A dry run would add the block.
    Planned,
}

impl Outcome {
    pub(super) const DELETED: &str = "already imported, and deleted since; --undo-deletion brings it back";
}

/// A bucket, and what is known about it when an import begins.
pub(super) struct Adopter<'a> {
    env: &'a Env,
    store: &'a dyn ObjectStore,
    inventory: Inventory,
    removed: BTreeSet<Ulid>,
    deletions: Vec<StoredDeletion>,
    policies: Vec<RetentionNotice>,
    /// Whether the compactors that announced the `policies` are known to run.
    are_policies_confirmed: bool,
    repeat: Repeat,
    /// The notes about deletions that have been printed.
    notes: BTreeSet<String>,
    /// The tenant of blocks without a tenant label.
    pub(super) default_tenant: &'a str,
    pub(super) dry_run: bool,
}

/// Returns whether a server has left a trace in the bucket, or in the `data_dir` of an embedded one.
pub(super) async fn is_used(env: &Env, store: &dyn ObjectStore, data_dir: Option<&Path>) -> Result<bool> {
    if data_dir.is_some_and(|dir| env.fs.list(&dir.join("wal")).is_ok()) {
        return Ok(true);
    }
    let top = store.list_with_delimiter(None).await?.common_prefixes;
    if top.iter().any(|dir| dir.as_ref().starts_with("narthex-")) {
        return Ok(true);
    }
    for id in top.iter().rev().filter_map(|dir| dir.as_ref().parse().ok()) {
        let thanos = storage::bucket::read_meta(store, id)
            .await
            .ok()
            .and_then(|meta| meta.thanos.clone());
        if thanos.is_some_and(|thanos| !["import", "bucket.upload"].contains(&&*thanos.source)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Names a bucket, and a directory by its absolute path.
pub(super) fn location(bucket: &Bucket) -> String {
    match std::path::absolute(&bucket.shown) {
        Ok(path) if !bucket.shown.contains("://") => path.display().to_string(),
        _ => bucket.shown.clone(),
    }
}

impl<'a> Adopter<'a> {
    /// `data_dir` is the directory of an embedded bucket.
    pub(super) async fn open(
        env: &'a Env,
        bucket: &'a Bucket,
        data_dir: Option<&Path>,
        repeat: Repeat,
    ) -> Result<Self> {
        let store = &*bucket.store;
        if !is_used(env, store, data_dir).await? {
            let location = location(bucket);
            tracing::warn!("no server has used the bucket {location} yet; check that it is the one that yours read");
        }
        let deletions = list_deletion_states(store).await?;
        deletions::check_known(&deletions, &repeat.undo_deletion)?;
        Ok(Self {
            env,
            store,
            inventory: Inventory::read(store).await?,
            removed: removed_blocks(store).await?,
            deletions,
            policies: notices::read(store, env.clock.now()).await?,
            are_policies_confirmed: false,
            repeat,
            notes: BTreeSet::new(),
            default_tenant: DEFAULT_TENANT,
            dry_run: false,
        })
    }

    /// Adopts the block in `dir`. If it must be rewritten for the `sender`'s labels, it is staged in `scratch`.
    pub(super) async fn local(
        &mut self,
        dir: &Path,
        mut description: Description<'_>,
        (sender, scratch): (&SenderLabels, &Path),
    ) -> Result<Outcome> {
        let scratch = TempDir::within(self.env, scratch);
        let (dir, gained) = sender.apply(self.env, dir, &mut description, &scratch.path)?;
        let (dir, original) = (&*dir, BlockMeta::read(&*self.env.fs, &dir)?);
        ensure!(!description.labels.is_empty(), UploadError::NoLabels(original.ulid));
        let (meta, outcome) = self.plan(original, description, &gained).await?;
        let overlaps = |other: &BlockMeta| other.range().overlaps(meta.range()) && labels_of(other) == labels_of(&meta);
        if outcome == Outcome::Planned && !gained.is_empty() && self.inventory.metas().any(overlaps) {
            tracing::warn!(
                "block {} has {gained} in its series instead of its external labels, and so overlaps another; Thanos's \
                 compactor needs --compact.enable-vertical-compaction for that",
                meta.ulid
            );
        }
        // Uploading a block again replaces the objects that are missing or truncated.
        let is_there = outcome == Outcome::Present(meta.ulid) && self.live(meta.ulid).is_some();
        if !is_there && outcome != Outcome::Planned {
            return Ok(outcome);
        }
        let (id, env, now) = (meta.ulid, self.env, self.env.clock.now());
        if !is_there {
            let has_series = |pending: &BlockDeletions| deletions::may_match(env, dir, pending);
            self.apply_deletions(&[&meta], has_series).await?;
        }
        warn_of_thanos_readers(meta.format());
        match upload_block_described(self.store, &*self.env.fs, dir, meta, now).await {
            Ok(done) if done.objects > 0 => Ok(Outcome::Added { id, bytes: done.bytes }),
            // Another version may write the same samples as different bytes.
            Ok(_) | Err(UploadError::Another(_)) if is_there => Ok(outcome),
            done => Ok(done.map(|_| Outcome::Present(id))?),
        }
    }

    /// Makes the bucket's deletions apply to planned blocks. Fails if one of them must not be added.
    pub(super) async fn apply_deletions(
        &mut self,
        blocks: &[&BlockMeta],
        has_series: impl Fn(&BlockDeletions) -> bool,
    ) -> Result<()> {
        let target = deletions::Target {
            env: self.env,
            store: self.store,
            present: &self.inventory,
            default_tenant: self.default_tenant,
        };
        let requests = (&*self.deletions, &*self.repeat.undo_deletion);
        let applied = target.apply(requests, blocks, has_series).await?;
        if let Some(reason) = applied.refused.into_values().next() {
            bail!(reason);
        }
        for note in applied.notes.difference(&self.notes) {
            tracing::warn!("{note}");
        }
        self.notes.extend(applied.notes);
        Ok(())
    }

    /// Copies a block of another bucket, with the files in `listing`. `meta` is from [`Self::plan`], and must have
    /// passed [`Self::apply_deletions`].
    pub(super) async fn remote(
        &self,
        (from, listing): (&dyn ObjectStore, &BlockListing),
        mut meta: BlockMeta,
    ) -> Result<Outcome> {
        let copied = copy_block_as((from, self.store), listing, meta.ulid, None).await?;
        copied.verify(self.env, self.store).await?;
        copied.list_files(&mut meta);
        put(self.store, &block_object(meta.ulid, META_FILE), meta.to_json().into()).await?;
        let (id, bytes) = (meta.ulid, listing.files.values().sum());
        Ok(Outcome::Added { id, bytes })
    }

    fn live(&self, id: Ulid) -> Option<&BlockMeta> {
        self.inventory.metas().find(|meta| meta.ulid == id)
    }

    /// Returns the metadata that the block has or will get in the bucket, and the outcome. `gained` are the labels that
    /// its series have gained.
    pub(super) async fn plan(
        &mut self,
        mut meta: BlockMeta,
        description: Description<'_>,
        gained: &Labels,
    ) -> Result<(BlockMeta, Outcome)> {
        let now = self.env.clock.now();
        let thanos = meta.thanos.get_or_insert_default();
        (thanos.version, thanos.labels, thanos.source) = (1, description.labels, description.source.to_owned());
        // The upload time keeps deletions from taking the block for an input of theirs.
        thanos.upload_time = Some(jiff::Timestamp::from_millisecond(now)?.to_string());
        let ids = Ids::new(meta.ulid, gained);
        let holders = self.holders(ids, &meta);
        if !self.repeat.again
            && let Some(outcome) = self.earlier_import(&mut meta, ids, holders.clone())?
        {
            return Ok((meta, outcome));
        }
        let is_free = |id: &Ulid| {
            let is_named = self.is_undone(&BlockMeta::new(*id, meta.min_time, meta.max_time));
            !self.has_had(*id) && !is_named && holders.iter().all(|(held, _)| held != id)
        };
        let Some(id) = ids.iter().find(is_free) else {
            bail!("it was imported too often");
        };
        let is_hidden =
            self.repeat.again || self.is_undone(&meta) || self.inventory.metas().any(|other| hides(other, &meta));
        meta.ulid = id;
        if description.lineage == Lineage::Own || (is_hidden && meta.resolution() == 0) {
            meta.compaction = BlockMeta::new(id, 0, 0).compaction.clone();
            meta.thanos.get_or_insert_default().unknown.remove("rewrites");
        }
        self.check_retention(&meta).await?;
        Ok((meta, Outcome::Planned))
    }

    /// Whether a deletion that `--undo-deletion` names covers the block.
    fn is_undone(&self, meta: &BlockMeta) -> bool {
        let mut requests = self.deletions.iter().map(|stored| &stored.request);
        requests.any(|request| self.repeat.undo_deletion.contains(&request.deletion_id()) && request.covers(meta))
    }

    /// Returns those of `blocks` that no earlier import has added, and the bucket's blocks that have none of their
    /// samples.
    pub(super) fn unrelated<'m>(&self, blocks: &'m [BlockMeta]) -> (Vec<&'m BlockMeta>, Vec<&BlockMeta>) {
        let (mut new, mut own) = (Vec::new(), BTreeSet::new());
        for meta in blocks {
            let holders = self.holders(Ids::new(meta.ulid, &Labels::empty()), meta);
            new.extend(holders.is_empty().then_some(meta));
            own.extend(holders.iter().flat_map(|(id, holder)| [*id, holder.ulid]));
        }
        let is_other = |meta: &&BlockMeta| {
            !meta
                .compaction
                .sources
                .iter()
                .chain([&meta.ulid])
                .any(|id| own.contains(id))
        };
        (new, self.inventory.metas().filter(is_other).collect())
    }

    fn has_had(&self, id: Ulid) -> bool {
        self.removed.contains(&id) || self.inventory.blocks.contains_key(&id)
    }

    /// Returns the ID of each earlier import of `meta` that is still live, and the block that has its samples now.
    fn holders(&self, ids: Ids, meta: &BlockMeta) -> Vec<(Ulid, &BlockMeta)> {
        let mut holders = BTreeMap::new();
        for other in self
            .inventory
            .metas()
            .filter(|other| other.range().overlaps(meta.range()))
        {
            let parents = other.compaction.parents.iter().map(|parent| &parent.ulid);
            for id in parents
                .chain(&other.compaction.sources)
                .filter(|id| ids.is_related(**id))
            {
                holders.entry(*id).or_insert(other);
            }
            holders.extend(ids.is_related(other.ulid).then_some((other.ulid, other)));
        }
        holders.into_iter().collect()
    }

    /// Checks the earlier imports of a block, and sets the ID in `meta` to the one that the block has in the bucket.
    fn earlier_import(
        &self,
        meta: &mut BlockMeta,
        ids: Ids,
        mut holders: Vec<(Ulid, &BlockMeta)>,
    ) -> Result<Option<Outcome>> {
        let is_same = |id: Ulid, holder: &BlockMeta| {
            // Compaction drops the labels that tell copies apart.
            let matters = |(name, _): &(&String, &String)| holder.ulid == id || !COPY_LABELS.contains(&name.as_str());
            (labels_of(holder).iter().filter(matters)).eq(labels_of(meta).iter().filter(matters))
        };
        holders.retain(|(id, holder)| !(ids.contains(*id) && is_same(*id, holder) && self.is_undone(holder)));
        if let Some(&(id, holder)) = holders
            .iter()
            .rfind(|(id, holder)| ids.contains(*id) && is_same(*id, holder))
        {
            let (there, here) = (holder.stats.num_samples, meta.stats.num_samples);
            ensure!(
                holder.ulid != id || there == here,
                "it is already in the bucket with {there} samples instead of {here}; {}",
                remedy(id, holder)
            );
            meta.ulid = id;
            return Ok(Some(Outcome::Present(id)));
        }
        if let Some(&(id, holder)) = holders.last() {
            let labels = match ids.contains(id) {
                true => format!("{:?} instead of {:?}", labels_of(holder), labels_of(meta)),
                false => "its series were labelled differently".to_owned(),
            };
            bail!(OtherLabels(format!("{labels}; {}", remedy(id, holder))));
        }
        let was_deleted = |id: Ulid| {
            let earlier = BlockMeta::new(id, meta.min_time, meta.max_time);
            let mut requests = deletions::in_force(&self.deletions).into_values().flatten();
            self.has_had(id)
                && !self.is_undone(&earlier)
                && requests.any(|request| request.covers(&earlier) && is_for(request.tenant(), meta))
        };
        Ok(ids.iter().any(was_deleted).then_some(Outcome::Deleted))
    }

    /// Fails if the compactor would remove the block without leaving a downsampled one. A node rejects such samples
    /// too.
    async fn check_retention(&mut self, meta: &BlockMeta) -> Result<()> {
        let now = self.env.clock.now();
        let removes =
            |policy: &RetentionNotice, meta: &BlockMeta| policy.expires(meta, now) && !policy.keeps_windows(meta, now);
        if !self.dry_run && !self.are_policies_confirmed && self.policies.iter().any(|policy| removes(policy, meta)) {
            self.policies = notices::read_confirmed(self.store, self.env, |_| true).await?;
            self.are_policies_confirmed = true;
        }
        ensure!(
            !self.policies.iter().any(|policy| removes(policy, meta)),
            "it is past the retention of the target's compactor"
        );
        let mut oldest = meta.clone();
        oldest.max_time = meta.min_time.saturating_add(BLOCK_SPAN_MS);
        if self.policies.iter().any(|policy| removes(policy, &oldest)) {
            tracing::warn!(
                "block {} has samples far past the retention, which stay until its newest sample expires",
                meta.ulid
            );
        }
        Ok(())
    }
}

pub(super) fn labels_of(meta: &BlockMeta) -> &External {
    static NONE: External = External::new();
    meta.thanos.as_ref().map_or(&NONE, |thanos| &thanos.labels)
}

fn is_for(tenant: &str, meta: &BlockMeta) -> bool {
    labels_of(meta).get(TENANT_LABEL).is_none_or(|own| own == tenant)
}

/// Whether a compactor would drop `meta` as a duplicate of `other`, although `other` does not name it as a parent.
fn hides(other: &BlockMeta, meta: &BlockMeta) -> bool {
    Rule::Import.replaces(Ancestry::of(other), Ancestry::of(meta))
}

/// Says how to remove the import of the block `id`, which `holder` has.
fn remedy(id: Ulid, holder: &BlockMeta) -> String {
    match holder.ulid == id {
        true => format!("run `tools bucket mark --marker=deletion --id={id}` first, or add --again to keep both"),
        false => {
            "delete its series first, and then add --again, with --undo-deletion if that matches the new series too"
                .to_owned()
        }
    }
}
