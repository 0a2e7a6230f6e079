//! Keeps deletions in force when blocks from another bucket arrive.
//!
//! A deletion request identifies each block by one of the uploads it was compacted from. Earlier releases therefore do
//! not apply the request to restored copies of the other uploads, so an additional request (a "part" of the same
//! deletion) is written for them.

use super::inventory::Inventory;
use anyhow::{Result, anyhow, ensure};
use futures::executor::block_on;
use model::{
    env::Env,
    select::{Select as _, SelectRequest},
    tenant::Tenant,
};
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};
use storage::{
    block::{Block, BlockMeta, extras::EXEMPLARS_FILE},
    bucket::{BlockDeletions, DELETIONS_DIR, DeletionRequest, DeletionState, StoredDeletion, write_deletion},
    gateway::{GatewaySettings, part_for_copies},
};
use ulid::Ulid;

/// The requests of each deletion that is not cancelled, by the deletion's id.
pub(crate) fn in_force(stored: &[StoredDeletion]) -> BTreeMap<Ulid, Vec<&DeletionRequest>> {
    let mut deletions = BTreeMap::<_, Vec<_>>::new();
    for stored in stored.iter().filter(|stored| stored.state != DeletionState::Cancelled) {
        let parts = deletions.entry(stored.request.deletion_id()).or_default();
        parts.push(&*stored.request);
    }
    deletions
}

/// Fails unless `stored` has each deletion in `undone`.
pub(crate) fn check_known(stored: &[StoredDeletion], undone: &[Ulid]) -> Result<()> {
    for id in undone {
        ensure!(
            stored.iter().any(|stored| stored.request.deletion_id() == *id),
            "the bucket has no deletion {id}; /api/v1/admin/tsdb/deletions lists them"
        );
    }
    Ok(())
}

/// Returns whether all of the block's source blocks were created no later than the deletion request.
pub(crate) fn is_older(meta: &BlockMeta, request: &DeletionRequest) -> bool {
    let newest = meta.compaction.sources.iter().max().unwrap_or(&meta.ulid);
    newest.timestamp_ms() <= request.id().timestamp_ms()
}

/// Returns whether the block overlaps the time range of any of `parts` that applies to blocks.
pub(crate) fn is_within(meta: &BlockMeta, parts: &[&DeletionRequest]) -> bool {
    let overlaps = |part: &&DeletionRequest| part.has_blocks() && part.range().overlaps(meta.range());
    parts.iter().any(overlaps)
}

/// Names a deletion in a message.
pub(crate) fn describe(request: &DeletionRequest) -> String {
    let (id, selectors) = (request.deletion_id(), request.selector_texts().join(", "));
    format!("deletion request {id} of tenant {} ({selectors})", request.tenant())
}

/// Returns a warning if `request` is new to the target bucket, deletes samples from the `present` blocks, and is
/// cancellable. Such a request may have been cancelled in the target earlier.
pub(crate) fn hides_present(request: &DeletionRequest, present: &Inventory) -> Option<String> {
    request.cancellable_until()?;
    let count = present.metas().filter(|meta| request.is_pending_for(meta)).count();
    (count > 0).then(|| {
        format!(
            "{} is new to the target bucket, and deletes samples from {count} blocks that were there before. If it was \
             cancelled, remove {DELETIONS_DIR}/{}.json from the target before its compactor runs",
            describe(request),
            request.id()
        )
    })
}

/// The bucket that blocks are copied to.
pub(crate) struct Target<'a> {
    pub(crate) env: &'a Env,
    pub(crate) store: &'a dyn ObjectStore,
    pub(crate) present: &'a Inventory,
    /// The tenant of blocks without a tenant label.
    pub(crate) default_tenant: &'a str,
}

/// A plan for extending a deletion, so that it also applies to blocks that it does not cover yet.
#[derive(Default)]
pub(crate) struct Extension {
    part: Option<DeletionRequest>,
    /// The number of additional blocks that the deletion will cover.
    pub(crate) covered: usize,
    /// The blocks that cannot safely be covered, and so may keep deleted samples.
    exposed: Vec<Ulid>,
}

/// The outcome of [`Target::apply`].
#[derive(Default)]
pub(crate) struct Applied {
    /// A note for each deletion that hides samples of the blocks.
    pub(crate) notes: BTreeSet<String>,
    /// The blocks that must not be added, with the reason.
    pub(crate) refused: BTreeMap<Ulid, String>,
}

impl Extension {
    pub(crate) fn is_partial(&self) -> bool {
        !self.exposed.is_empty()
    }

    pub(super) fn covers(&self, meta: &BlockMeta) -> bool {
        self.part.as_ref().is_some_and(|part| part.covers(meta))
    }
}

impl Target<'_> {
    /// Plans how to extend a deletion, which consists of the requests `parts`, so that it also applies to `blocks`.
    /// It spares the samples with timestamps after the deletion.
    pub(crate) fn plan(&self, parts: &[&DeletionRequest], blocks: &[&BlockMeta]) -> Result<Extension> {
        if blocks.is_empty() {
            return Ok(Extension::default());
        }
        let known = Vec::from_iter(self.present.metas().chain(blocks.iter().copied()));
        let mut settings = GatewaySettings::new("");
        // Infer the tenant of unlabelled blocks from a request that covers one: the node that accepted it knew the
        // tenant.
        let is_unlabeled = |meta: &&&BlockMeta| {
            let thanos = meta.thanos.as_ref();
            thanos.is_none_or(|thanos| !thanos.labels.contains_key(&settings.tenant_label))
        };
        let covers = |part: &&&DeletionRequest| known.iter().filter(is_unlabeled).any(|meta| part.covers(meta));
        let owner = parts.iter().find(covers).map(|part| part.tenant());
        settings.default_tenant = Tenant::new(owner.unwrap_or(self.default_tenant))?;
        let random = u128::from(self.env.rng.next_u64()) << 64 | u128::from(self.env.rng.next_u64());
        let known = Vec::from_iter(known.iter().map(|meta| &***meta));
        let end = parts.iter().map(|part| part.written_range().max).max();
        let plan = |blocks: &[&BlockMeta]| {
            let blocks = Vec::from_iter(blocks.iter().map(|meta| &***meta));
            let part = part_for_copies(parts, &blocks, &known, &settings, random).map_err(|reason| anyhow!(reason))?;
            anyhow::Ok(part.zip(end).map(|(part, end)| part.ending_at(end)))
        };
        let Some(all) = plan(blocks)? else {
            return Ok(Extension::default());
        };
        // A deletion that applies to a block also applies to the blocks compacted from it, and those may hold samples
        // written after the deletion.
        let newer = Vec::from_iter(self.present.metas().filter(|meta| !is_older(meta, &all)));
        let is_shared = |meta: &BlockMeta| {
            let first = meta.compaction.sources.first().unwrap_or(&meta.ulid);
            newer.iter().any(|newer| newer.compaction.sources.contains(first))
        };
        // A request that lacks a user deletion's terms, such as a cancellation deadline, may have been written by a
        // cancellation to hide an old value that it replaced. Extending that request could hide the replacement too.
        let is_safe = |meta: &&BlockMeta| parts.iter().all(|part| part.has_terms()) && !is_shared(meta);
        let wanted = blocks.iter().copied().filter(|meta| all.covers(meta));
        let (safe, others): (Vec<_>, Vec<_>) = wanted.partition(is_safe);
        Ok(Extension {
            part: plan(&safe)?,
            covered: safe.len(),
            exposed: others.iter().map(|meta| meta.ulid).collect(),
        })
    }

    /// Makes the `deletions`, except the `undone` ones, apply to `blocks` that come from elsewhere and are about to be
    /// added. `has_series` may rule out that the selectors match a series of those blocks.
    pub(crate) async fn apply(
        &self,
        (deletions, undone): (&[StoredDeletion], &[Ulid]),
        blocks: &[&BlockMeta],
        has_series: impl Fn(&BlockDeletions) -> bool,
    ) -> Result<Applied> {
        let mut applied = Applied::default();
        // A request without terms is meant only for the blocks that it names.
        for (id, parts) in in_force(deletions)
            .into_iter()
            .filter(|(_, parts)| parts[0].has_terms())
        {
            let (name, flag) = (describe(parts[0]), format!("--undo-deletion={id}"));
            let is_covered = |meta: &&&BlockMeta| parts.iter().any(|part| part.is_pending_for(meta));
            let mut covered = blocks.iter().filter(is_covered);
            if undone.contains(&id) {
                let reason = format!("{name} names it, so only `tools restore {flag}` brings its samples back");
                applied.refused.extend(covered.map(|meta| (meta.ulid, reason.clone())));
                continue;
            }
            let (extension, mut is_affected) = (self.plan(&parts, blocks)?, false);
            let part = Vec::from_iter(extension.part.clone().map(Arc::new));
            for meta in blocks.iter().filter(|meta| extension.covers(meta)) {
                is_affected = is_affected || has_series(&BlockDeletions::new(&part, meta)?);
            }
            if is_affected {
                self.extend(&extension).await?;
            }
            if is_affected || covered.next().is_some() {
                (applied.notes).insert(format!(
                    "{name} applies to the new blocks too; {flag} gets its samples back"
                ));
            }
            let reason = format!("{name} cannot be applied to it; {flag} adds it with the deleted samples");
            (applied.refused).extend(extension.exposed.iter().map(|id| (*id, reason.clone())));
        }
        Ok(applied)
    }

    pub(crate) async fn extend(&self, extension: &Extension) -> Result<()> {
        match &extension.part {
            Some(part) => Ok(write_deletion(self.store, part).await?),
            None => Ok(()),
        }
    }
}

/// Returns whether `deletions` may match a series or an exemplar of the local block in `dir`.
pub(crate) fn may_match(env: &Env, dir: &Path, deletions: &BlockDeletions) -> bool {
    let has_exemplars = env.fs.size(&dir.join(EXEMPLARS_FILE)).is_ok();
    let (Ok(block), false) = (Block::open(&*env.fs, dir), has_exemplars) else {
        return true;
    };
    deletions.selectors().iter().any(|(matchers, range)| {
        let request = SelectRequest {
            labels_only: true,
            ..SelectRequest::new(matchers.clone(), *range)
        };
        let has_series = async {
            let mut set = block.select(request).await?;
            while let Some(batch) = set.next().await {
                if !batch?.is_empty() {
                    return Ok(true);
                }
            }
            anyhow::Ok(!set.warnings().is_empty())
        };
        matchers.is_empty() || block_on(has_series).unwrap_or(true)
    })
}
