//! Finds the blocks that have left the bucket with nothing to explain it.
//!
//! Only the manifest remembers such a block. Its entry stays, without files, until other blocks have its samples or an
//! operator accepts the loss.

use super::{
    BucketError, Manifest, ManifestBlock, manifest_tag,
    removed::{KEPT_MS, Removals},
};
use crate::block::{
    BlockMeta,
    revision::{is_revision, sources_of},
};
use model::time::Timestamp;
use object_store::ObjectStore;
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

/// The blocks that have vanished, or may have until [`Self::review`] has run.
#[derive(Default)]
pub(crate) struct Vanished {
    pub(crate) blocks: BTreeMap<Ulid, Arc<ManifestBlock>>,
    removals: Removals,
}

impl ManifestBlock {
    pub(crate) fn has_vanished(&self) -> bool {
        self.files.is_empty()
    }
}

impl Vanished {
    /// Notes a block that a listing lacks, and that was last known to be there at `seen`.
    pub(crate) fn suspect(&mut self, block: &ManifestBlock, seen: Timestamp, now: Timestamp) {
        // Blocks without checksums are from writers that keep no records of what they remove, and old records are gone.
        let is_accountable = block.meta.has_checksums() && now.saturating_sub(seen) < KEPT_MS;
        if block.has_vanished() || (is_accountable && block.deletion_time.is_none()) {
            let entry = ManifestBlock {
                modified: 0,
                files: BTreeMap::new(),
                meta: block.meta.clone(),
                // This keeps earlier releases from serving the entry.
                deletion_time: Some(0),
            };
            self.blocks.insert(block.meta.ulid, Arc::new(entry));
        }
    }

    /// Notes the blocks that the writer of `manifest` found to have vanished.
    pub(crate) fn adopt(&mut self, manifest: &Manifest) {
        let entries = manifest.blocks.iter().filter(|block| block.has_vanished());
        self.blocks
            .extend(entries.map(|block| (block.meta.ulid, Arc::clone(block))));
    }

    /// Forgets the blocks whose samples are in other blocks or were removed on purpose. `present` are the bucket's
    /// blocks, each with whether it is marked for deletion.
    pub(crate) async fn review(
        &mut self,
        store: &dyn ObjectStore,
        present: &[(&BlockMeta, bool)],
    ) -> Result<(), BucketError> {
        self.forget_explained(present);
        if !self.blocks.is_empty() {
            match manifest_tag(store).await? {
                Some(_) => self.removals.refresh(store).await?,
                // The bucket has been replaced, or nothing could accept the loss.
                None => self.blocks.clear(),
            }
            self.forget_explained(present);
        }
        if self.blocks.is_empty() {
            self.removals = Removals::default();
        }
        Ok(())
    }

    fn forget_explained(&mut self, present: &[(&BlockMeta, bool)]) {
        self.blocks.retain(|ulid, block| {
            let (resolution, mut lost) = (block.meta.resolution(), sources_of(&block.meta));
            lost.retain(|id| !is_revision(id) && !self.removals.sources.contains(&(resolution, *id)));
            for (other, is_marked) in present {
                // Queries do not read the marked blocks that this one replaced. A marked successor was given up.
                let counts = !is_marked || other.ulid.timestamp_ms() >= ulid.timestamp_ms();
                if counts && other.resolution() <= resolution && other.range().overlaps(block.meta.range()) {
                    // A receiver that rewrites a block before it uploads it again names it only as a parent.
                    let (sources, parents) = (sources_of(other), &other.compaction.parents);
                    lost.retain(|id| {
                        sources.binary_search(id).is_err() && parents.iter().all(|parent| parent.ulid != *id)
                    });
                }
            }
            !lost.is_empty() && !self.removals.is_retired(*ulid)
        });
    }
}
