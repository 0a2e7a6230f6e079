//! Keeps deletions in force when blocks from another bucket arrive.
//!
//! A deletion request identifies each block by one of the uploads it was compacted from. Earlier releases therefore do
//! not apply the request to restored copies of the other uploads, so an additional request (a "part" of the same
//! deletion) is written for them.

use super::inventory::Inventory;
use anyhow::{Result, anyhow};
use model::{env::Env, tenant::Tenant};
use object_store::ObjectStore;
use std::collections::BTreeMap;
use storage::{
    block::BlockMeta,
    bucket::{DELETIONS_DIR, DeletionRequest, DeletionState, StoredDeletion, write_deletion},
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
    /// Whether some blocks cannot safely be covered, and so may keep deleted samples.
    pub(crate) is_partial: bool,
}

impl Extension {
    pub(super) fn covers(&self, meta: &BlockMeta) -> bool {
        self.part.as_ref().is_some_and(|part| part.covers(meta))
    }
}

impl Target<'_> {
    /// Plans how to extend a deletion, which consists of the requests `parts`, so that it also applies to `blocks`.
    /// These blocks hold only samples written before the deletion.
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
        let plan = |blocks: &[&BlockMeta]| {
            let blocks = Vec::from_iter(blocks.iter().map(|meta| &***meta));
            part_for_copies(parts, &blocks, &known, &settings, random).map_err(|reason| anyhow!(reason))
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
            is_partial: !others.is_empty(),
        })
    }

    pub(crate) async fn extend(&self, extension: &Extension) -> Result<()> {
        match &extension.part {
            Some(part) => Ok(write_deletion(self.store, part).await?),
            None => Ok(()),
        }
    }
}
