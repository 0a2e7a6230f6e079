//! Adds blocks that another program wrote to the bucket. Every import and upload command goes through [`Adopter`].

mod sender_labels;

pub(super) use sender_labels::holds_samples;

use super::bucket::TempDir;
use crate::{
    backup::{
        copy::{copy_block_as, put},
        deletions,
        inventory::Inventory,
    },
    mimir,
    notices::{self, RetentionNotice},
    ops::banner::say,
    settings::{bucket::Bucket, compact::warn_of_thanos_readers},
};
use anyhow::{Result, bail, ensure};
use clap::Args;
use model::{
    env::Env,
    external::{COPY_LABEL, COPY_LABELS, TENANT_LABEL},
    tenant::DEFAULT_TENANT,
};
use object_store::ObjectStore;
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    path::Path,
};
use storage::{
    block::{BlockMeta, META_FILE},
    bucket::{
        BlockListing, StoredDeletion, UploadError, block_object, list_deletion_states, removed_blocks,
        upload_block_described,
    },
};
use ulid::Ulid;

/// How often one block can be imported while the bucket remembers the earlier times.
const ATTEMPTS: usize = 32;

/// Pushed samples outlast their retention by up to this long, as part of a block.
const BLOCK_SPAN_MS: i64 = 14 * 86_400_000;

pub(super) type External = BTreeMap<String, String>;

/// The flag that all imports share.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Repeat {
    /// Also import the blocks that were imported before, for example after deleting the series of a wrong import
    #[arg(long)]
    pub(super) again: bool,
}

/// What becomes of a block's `compaction.sources`, by which compactors decide that one block replaces another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lineage {
    /// They stay, unless the bucket has another raw block with all of them. They link a raw block to its downsampled ones.
    Kept,
    /// The block becomes its own only source. A duplicate is then merged instead of dropped.
    Own,
}

impl Lineage {
    /// Trusts only the sources that a Thanos or Narthex compactor went by, and that none of the `others` shares. The
    /// shards of a split compaction, for example, have equal sources and different series.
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
    pub(super) const DELETED: &str = "already imported, and deleted since; --again brings it back";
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
            .and_then(|meta| meta.thanos);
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
        Ok(Self {
            env,
            store,
            inventory: Inventory::read(store).await?,
            removed: removed_blocks(store).await?,
            deletions: list_deletion_states(store).await?,
            policies: notices::read(store, env.clock.now()).await?,
            are_policies_confirmed: false,
            repeat,
            dry_run: false,
        })
    }

    /// Adopts the block in `dir`. The labels named in `added` are a sender's, so a series that has one keeps its value.
    /// A block that must be rewritten for that is staged in `scratch`.
    pub(super) async fn local(
        &mut self,
        dir: &Path,
        mut description: Description<'_>,
        (added, scratch): (&[String], &Path),
    ) -> Result<Outcome> {
        let scratch = TempDir::within(self.env, scratch);
        let rewritten = sender_labels::move_into_series(self.env, dir, &mut description.labels, added, &scratch.path)?;
        if rewritten.is_some() {
            description.lineage = Lineage::Own;
            // Readers hide this label only in blocks with that source.
            if description
                .labels
                .get(COPY_LABEL)
                .is_some_and(|value| value == "import")
            {
                description.source = "import";
            }
        }
        let dir = rewritten.as_deref().unwrap_or(dir);
        let original = BlockMeta::read(&*self.env.fs, dir)?;
        ensure!(!description.labels.is_empty(), UploadError::NoLabels(original.ulid));
        let (meta, outcome) = self.plan(original, description).await?;
        // Uploading a block again replaces the objects that are missing or truncated.
        let is_there = outcome == Outcome::Present(meta.ulid) && self.live(meta.ulid).is_some();
        if !is_there && outcome != Outcome::Planned {
            return Ok(outcome);
        }
        let (id, now) = (meta.ulid, self.env.clock.now());
        warn_of_thanos_readers(meta.format());
        match upload_block_described(self.store, &*self.env.fs, dir, meta, now).await {
            Ok(done) if done.objects > 0 => Ok(Outcome::Added { id, bytes: done.bytes }),
            // Another version may write the same samples as different bytes.
            Ok(_) | Err(UploadError::Another(_)) if is_there => Ok(outcome),
            done => Ok(done.map(|_| Outcome::Present(id))?),
        }
    }

    /// Adopts a block of another bucket, with the files in `listing`.
    pub(super) async fn remote(
        &mut self,
        (from, listing): (&dyn ObjectStore, &BlockListing),
        original: BlockMeta,
        description: Description<'_>,
    ) -> Result<Outcome> {
        let (mut meta, outcome) = self.plan(original, description).await?;
        if self.dry_run || outcome != Outcome::Planned {
            return Ok(outcome);
        }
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

    /// Describes the block as the bucket has it or is to get it.
    async fn plan(&mut self, mut meta: BlockMeta, description: Description<'_>) -> Result<(BlockMeta, Outcome)> {
        let now = self.env.clock.now();
        let thanos = meta.thanos.get_or_insert_default();
        (thanos.version, thanos.labels, thanos.source) = (1, description.labels, description.source.to_owned());
        // Earlier deletions spare the block by this time.
        thanos.upload_time = Some(jiff::Timestamp::from_millisecond(now)?.to_string());
        // Readers cache a block by its ID, and deletion requests name it, so each import of it takes the next ID.
        let ids =
            Vec::from_iter(std::iter::successors(Some(meta.ulid), |id| Some(derived_id(*id, "again"))).take(ATTEMPTS));
        if !self.repeat.again
            && let Some(outcome) = self.earlier_import(&mut meta, &ids)?
        {
            return Ok((meta, outcome));
        }
        let is_free = |id: &&Ulid| {
            !self.inventory.blocks.contains_key(id) && !self.removed.contains(id) && self.holder(**id, &meta).is_none()
        };
        let Some(&id) = ids.iter().find(is_free) else {
            bail!("it was already imported {ATTEMPTS} times");
        };
        let is_hidden = self.repeat.again || self.inventory.metas().any(|other| hides(other, &meta));
        meta.ulid = id;
        if description.lineage == Lineage::Own || (is_hidden && meta.resolution() == 0) {
            meta.compaction = BlockMeta::new(id, 0, 0).compaction;
            meta.thanos.get_or_insert_default().unknown.remove("rewrites");
        }
        self.check_retention(&meta).await?;
        self.report_deletions(&meta)?;
        Ok((meta, Outcome::Planned))
    }

    /// Returns the live block that has the samples of `meta`, if that was added under this `id`.
    fn holder(&self, id: Ulid, meta: &BlockMeta) -> Option<&BlockMeta> {
        let is_successor = |other: &&BlockMeta| {
            other.range().overlaps(meta.range())
                && (other.compaction.sources.contains(&id) || other.compaction.parents.iter().any(|one| one.ulid == id))
        };
        self.live(id).or_else(|| self.inventory.metas().find(is_successor))
    }

    /// Looks for the block under its possible `ids`, and gives `meta` the one that it has in the bucket.
    fn earlier_import(&self, meta: &mut BlockMeta, ids: &[Ulid]) -> Result<Option<Outcome>> {
        let holders = Vec::from_iter(ids.iter().filter_map(|id| Some((*id, self.holder(*id, meta)?))));
        let is_same = |id: Ulid, holder: &BlockMeta| {
            // Compaction drops the labels that tell copies apart.
            let matters = |(name, _): &(&String, &String)| holder.ulid == id || !COPY_LABELS.contains(&name.as_str());
            (labels_of(holder).iter().filter(matters)).eq(labels_of(meta).iter().filter(matters))
        };
        if let Some(&(id, holder)) = holders.iter().rfind(|(id, holder)| is_same(*id, holder)) {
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
            let (there, here) = (labels_of(holder), labels_of(meta));
            bail!(
                "it is already in the bucket with other labels: {there:?} instead of {here:?}; {}",
                remedy(id, holder)
            );
        }
        let was_deleted = |id: &Ulid| {
            let earlier = BlockMeta::new(*id, meta.min_time, meta.max_time);
            let mut requests = deletions::in_force(&self.deletions).into_values().flatten();
            (self.removed.contains(id) || self.inventory.blocks.contains_key(id))
                && requests.any(|request| request.covers(&earlier) && is_for(request.tenant(), meta))
        };
        Ok(ids.iter().any(was_deleted).then_some(Outcome::Deleted))
    }

    /// Fails if the compactor would remove the block without leaving a downsampled one, as a node rejects such samples.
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

    /// A deletion applies only to the blocks of its time, and the source may have given their samples a new ID since.
    fn report_deletions(&self, meta: &BlockMeta) -> Result<()> {
        let target = deletions::Target {
            env: self.env,
            store: self.store,
            present: &self.inventory,
            default_tenant: DEFAULT_TENANT,
        };
        for parts in deletions::in_force(&self.deletions).values() {
            let missed = target.plan(parts, &[meta])?;
            if missed.covered > 0 || missed.is_partial {
                say(format_args!(
                    "warning: {} does not cover block {}; if it should, repeat the deletion after this import",
                    deletions::describe(parts[0]),
                    meta.ulid
                ));
            }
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

/// Whether a compactor would drop `meta` as a duplicate of `other`, although that does not name it as an input.
fn hides(other: &BlockMeta, meta: &BlockMeta) -> bool {
    let sources = &other.compaction.sources;
    other.ulid != meta.ulid
        && other.resolution() == meta.resolution()
        && other.range().overlaps(meta.range())
        && other.compaction.parents.iter().all(|parent| parent.ulid != meta.ulid)
        && meta.compaction.sources.iter().all(|id| sources.contains(id))
}

/// Says how to remove the import of the block `id`, which `holder` has.
fn remedy(id: Ulid, holder: &BlockMeta) -> String {
    match holder.ulid == id {
        true => format!("run `tools bucket mark --marker=deletion --id={id}` first, or add --again to keep both"),
        false => "delete its series first, and then add --again".to_owned(),
    }
}

/// Returns another ID with the same time.
fn derived_id(id: Ulid, salt: impl Display) -> Ulid {
    let hash = Sha256::digest(format!("{id} {salt}"));
    let random = hash[..10]
        .iter()
        .fold(0, |random, byte| random << 8 | u128::from(*byte));
    Ulid::from_parts(id.timestamp_ms(), random)
}
