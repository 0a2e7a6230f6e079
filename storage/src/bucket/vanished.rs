//! Finds the blocks that are missing from the bucket without an explanation.

use super::{
    BucketError, Manifest, ManifestBlock,
    manifest::Blocks,
    removed::{KEPT_MS, Removals},
    sources::read_whole,
};
use crate::block::{
    BlockInfo,
    revision::{is_revision, sources_of},
};
use model::time::Timestamp;
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};
use ulid::Ulid;

/// The modification time that marks a block as expected rather than vanished.
const NEVER: Timestamp = -1;

/// The blocks that are missing, or may be until [`Self::review`] has run.
#[derive(Default)]
pub(crate) struct Vanished {
    /// The blocks that were in the bucket.
    pub(crate) blocks: BTreeMap<Ulid, Arc<ManifestBlock>>,
    /// The blocks that a restore has announced, by the object of the index that names them.
    pub(crate) expected: BTreeMap<String, Blocks>,
    removals: Removals,
}

impl ManifestBlock {
    /// The entry of a block that the bucket lacks.
    pub(super) fn absent(meta: &BlockInfo) -> Arc<Self> {
        Arc::new(Self {
            modified: 0,
            files: BTreeMap::new(),
            meta: meta.clone(),
            deletion_time: Some(0),
        })
    }

    /// The entry of a block that a restore is to bring.
    pub(super) fn expected(meta: &BlockInfo) -> Arc<Self> {
        let mut block = Self::absent(meta);
        Arc::make_mut(&mut block).modified = NEVER;
        block
    }

    pub(crate) fn is_expected(&self) -> bool {
        self.has_vanished() && self.modified == NEVER
    }

    pub(crate) fn has_vanished(&self) -> bool {
        self.files.is_empty()
    }
}

impl Vanished {
    /// Notes a block that a listing lacks, and that was last known to be there at `seen`.
    pub(crate) fn suspect(&mut self, block: &ManifestBlock, seen: Timestamp, now: Timestamp) {
        // Suspect a block only if a deliberate removal would have left a record. Writers of blocks without checksums
        // keep no such records, and records expire after `KEPT_MS`.
        let is_accountable = block.meta.has_checksums() && now.saturating_sub(seen) < KEPT_MS;
        if is_accountable && block.deletion_time.is_none() {
            self.blocks.insert(block.meta.ulid, ManifestBlock::absent(&block.meta));
        }
    }

    /// Notes the blocks that the writer of `manifest` found to have vanished.
    pub(crate) fn adopt(&mut self, manifest: &Manifest) {
        let entries = (manifest.blocks.iter()).filter(|block| block.has_vanished() && !block.is_expected());
        self.blocks
            .extend(entries.map(|block| (block.meta.ulid, Arc::clone(block))));
    }

    /// Gives the missing blocks all their sources, which [`Self::review`] and a repair need.
    pub(crate) async fn make_whole(&mut self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        for block in self.blocks.values_mut().filter(|block| block.meta.is_abridged()) {
            if let Some(whole) = read_whole(store, &block.meta).await? {
                *block = ManifestBlock::absent(&whole);
            }
        }
        Ok(())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ManifestBlock>> {
        self.blocks.values().chain(self.expected.values().flatten())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    /// Forgets the blocks whose samples are in other blocks or were removed on purpose. `present` are the bucket's
    /// blocks, each with whether it is marked for deletion.
    pub(crate) async fn review(
        &mut self,
        store: &dyn ObjectStore,
        has_index: bool,
        present: &[(&BlockInfo, bool)],
    ) -> Result<(), BucketError> {
        if !has_index {
            // Without an index, either the bucket has been replaced or an operator has no way to accept the loss.
            self.blocks.clear();
        }
        self.forget_explained(present);
        if !self.is_empty() {
            self.removals.refresh(store).await?;
            self.forget_explained(present);
        }
        if self.is_empty() {
            self.removals = Removals::default();
        }
        Ok(())
    }

    fn forget_explained(&mut self, present: &[(&BlockInfo, bool)]) {
        if self.is_empty() {
            return;
        }
        let unmarked = present.iter().filter(|(_, is_marked)| !is_marked);
        let ids = HashSet::<_>::from_iter(unmarked.map(|(meta, _)| meta.ulid));
        let is_settled = |meta: &BlockInfo| ids.contains(&meta.ulid) || self.removals.is_retired(meta.ulid);
        self.blocks.retain(|_, block| {
            let (meta, mut lost) = (&block.meta, uploads(&block.meta));
            lost.retain(|id| !self.removals.sources.contains(&(meta.resolution(), *id)));
            !is_settled(meta) && (meta.is_abridged() || !are_held(lost, meta, present.iter()))
        });
        // A restore is often meant to undo a removal, so neither a removal record nor the block's own deletion mark
        // explains the absence of an expected block.
        for blocks in self.expected.values_mut() {
            blocks.retain(|block| {
                let others = present.iter().filter(|(other, _)| other.ulid != block.meta.ulid);
                !is_settled(&block.meta) && !are_held(uploads(&block.meta), &block.meta, others)
            });
        }
    }

    pub(crate) fn forget(&mut self, is_there: impl Fn(&ManifestBlock) -> bool) {
        self.blocks.retain(|_, block| !is_there(block));
        (self.expected.values_mut()).for_each(|blocks| blocks.retain(|block| !is_there(block)));
    }
}

/// Whether `other` may hold samples of the block `lost`.
pub(super) fn may_hold(other: &BlockInfo, lost: &BlockInfo) -> bool {
    let tenants = || other.tenant_label().zip(lost.tenant_label());
    other.range().overlaps(lost.range())
        && other.resolution() <= lost.resolution()
        && tenants().is_none_or(|(one, other)| one == other)
}

fn uploads(meta: &BlockInfo) -> Vec<Ulid> {
    sources_of(meta).into_iter().filter(|id| !is_revision(id)).collect()
}

/// Whether `others` hold the `lost` uploads of the block `meta`.
fn are_held<'a>(
    mut lost: Vec<Ulid>,
    meta: &BlockInfo,
    others: impl Iterator<Item = &'a (&'a BlockInfo, bool)>,
) -> bool {
    for (other, is_marked) in others {
        // A marked block counts only if it is not older than the missing one. An older one was replaced by the missing
        // block, and queries do not read it. A newer one is a successor that was removed on purpose.
        if may_hold(other, meta) && (!is_marked || other.ulid.timestamp_ms() >= meta.ulid.timestamp_ms()) {
            // A receiver that rewrites a block before it uploads it again names it only as a parent.
            let (sources, parents) = (sources_of(other), &other.compaction.parents);
            lost.retain(|id| sources.binary_search(id).is_err() && parents.iter().all(|parent| parent.ulid != *id));
        }
    }
    lost.is_empty()
}
