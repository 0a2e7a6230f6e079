//! Lists the blocks of a bucket, and checks whether they contain the samples of a block from another bucket.

use super::copy::delete;
use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore;
use std::{collections::BTreeMap, sync::Arc};
use storage::{
    block::{
        BlockInfo, BlockMeta,
        replacement::{Ancestry, Rule, Sources},
    },
    bucket::{
        BlockListing, BucketError, NO_COMPACT_MARK_FILE, NoCompactMark, block_object, check_files, list_blocks,
        read_mark, read_meta,
    },
    compact::{QUARANTINE_REASON, missing_successors},
};
use ulid::Ulid;

pub(super) const READS_IN_FLIGHT: usize = 32;

/// A block that has a `meta.json`.
pub(crate) struct Block {
    pub(crate) listing: BlockListing,
    /// The parsed `meta.json`, or the reason why it is invalid.
    pub(super) meta: Result<BlockMeta, String>,
    pub(crate) quarantine: Option<String>,
}

impl Block {
    /// Reads a block's `meta.json` and quarantine mark. Returns `None` if the block was deleted after the listing.
    pub(super) async fn read(store: &dyn ObjectStore, listing: BlockListing) -> Result<Option<Self>, BucketError> {
        let meta = match read_meta(store, listing.ulid).await {
            Ok(meta) => Ok(meta),
            Err(BucketError::Invalid { reason, .. }) => Err(format!("meta.json: {reason}")),
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error),
        };
        let mark = match listing.is_marked_no_compact() {
            true => read_mark::<NoCompactMark>(store, listing.ulid).await,
            false => Ok(None),
        };
        let quarantine = match mark {
            Err(BucketError::Invalid { .. }) => None,
            mark => mark?.and_then(|mark| (mark.reason == QUARANTINE_REASON).then_some(mark.details)),
        };
        Ok(Some(Self {
            listing,
            meta,
            quarantine,
        }))
    }

    /// Returns the block's parsed `meta.json` if it is valid and the block has all its files; otherwise describes the
    /// problem.
    pub(crate) fn whole(&self) -> Result<&BlockMeta, String> {
        let meta = self.meta.as_ref().map_err(String::clone)?;
        let problems = check_files(&self.listing.files, meta);
        problems.is_empty().then_some(meta).ok_or_else(|| problems.join("; "))
    }

    pub(super) fn intact(&self) -> Option<&BlockMeta> {
        self.whole().ok().filter(|_| self.quarantine.is_none())
    }

    /// Removes the block's quarantine mark, if it has one. Call it after the block's files have been replaced.
    pub(super) async fn release(&self, store: &dyn ObjectStore) -> Result<()> {
        match self.quarantine {
            Some(_) => delete(store, &block_object(self.listing.ulid, NO_COMPACT_MARK_FILE)).await,
            None => Ok(()),
        }
    }
}

/// One listing of a bucket, with the whole `meta.json` of every block.
#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) blocks: BTreeMap<Ulid, Arc<Block>>,
    /// The intact blocks that are not marked for deletion.
    intact: Vec<Arc<Block>>,
    /// A short hash of each of their sources with the block's position in `intact`, ascending. Old buckets have
    /// millions.
    by_source: Vec<(u32, u32)>,
    /// Blocks marked as replaced whose replacement is lost. Filled by [`Self::find_orphans`].
    orphans: Vec<Ulid>,
}

impl Inventory {
    pub(crate) async fn read(store: &dyn ObjectStore) -> Result<Self> {
        let read = |listing| Block::read(store, listing);
        let listed = list_blocks(store).await?.into_values();
        let reads = stream::iter(listed.filter(BlockListing::is_complete).map(read));
        let blocks: Vec<_> = reads.buffer_unordered(READS_IN_FLIGHT).try_collect().await?;
        let mut inventory = Self::default();
        for block in blocks.into_iter().flatten().map(Arc::new) {
            if let Some(meta) = block.intact().filter(|_| !block.listing.is_marked_for_deletion()) {
                let position = inventory.intact.len() as u32;
                (inventory.by_source).extend(sources(meta).iter().map(|source| (short_hash(*source), position)));
                inventory.intact.push(Arc::clone(&block));
            }
            inventory.blocks.insert(block.listing.ulid, block);
        }
        inventory.by_source.sort_unstable();
        Ok(inventory)
    }

    /// Finds the blocks that are marked as replaced by compaction but whose replacement is lost, and treats them as
    /// live.
    pub(crate) async fn find_orphans(&mut self, store: &dyn ObjectStore) -> Result<()> {
        let marked = self
            .blocks
            .values()
            .filter(|block| block.listing.is_marked_for_deletion());
        let mut intact = marked.filter_map(|block| block.intact());
        if intact.any(|meta| !self.holds(meta)) {
            self.orphans = missing_successors(store).await?;
        }
        Ok(())
    }

    /// Returns the blocks that are not marked for deletion, and the marked blocks whose replacement is lost.
    pub(crate) fn live(&self) -> impl Iterator<Item = &Arc<Block>> {
        let blocks = self.blocks.values();
        blocks.filter(|block| !block.listing.is_marked_for_deletion() || self.orphans.contains(&block.listing.ulid))
    }

    /// The `meta.json` of each live block that has a valid one.
    pub(crate) fn metas(&self) -> impl Iterator<Item = &BlockMeta> {
        self.live().filter_map(|block| block.meta.as_ref().ok())
    }

    /// Returns whether the block, or one compacted from it at the same resolution, is intact and not marked for
    /// deletion.
    pub(crate) fn holds(&self, meta: &BlockInfo) -> bool {
        self.holder(meta).is_some()
    }

    /// Returns the intact block that has the samples of `meta`; see [`Self::holds`].
    pub(crate) fn holder(&self, meta: &BlockInfo) -> Option<Ulid> {
        let wanted = sources(meta);
        let first = short_hash(*wanted.first()?);
        let later = &self.by_source[self.by_source.partition_point(|(hash, _)| *hash < first)..];
        let relatives = later.iter().take_while(|(hash, _)| *hash == first);
        relatives
            .map(|(_, position)| &self.intact[*position as usize])
            .find(|block| (block.meta.as_ref()).is_ok_and(|other| replaces((other, &sources(other)), (meta, &wanted))))
            .map(|block| block.listing.ulid)
    }

    /// Removes the quarantine mark of block `id`, if it has one. Call it after the block's files have been replaced.
    pub(crate) async fn release(&self, store: &dyn ObjectStore, id: Ulid) -> Result<()> {
        match self.blocks.get(&id) {
            Some(block) => block.release(store).await,
            None => Ok(()),
        }
    }
}

/// Whether `other` is the block `meta`, or was compacted from it at the same resolution. Each comes with its
/// [`sources`].
pub(super) fn replaces((other, own): (&BlockInfo, &[Ulid]), (meta, wanted): (&BlockInfo, &[Ulid])) -> bool {
    let new = Ancestry::with_sources(other, Sources::Sorted(own));
    Rule::Backup.replaces(new, Ancestry::with_sources(meta, Sources::Sorted(wanted)))
}

/// The sources of a block, ascending.
pub(super) fn sources(meta: &BlockInfo) -> Vec<Ulid> {
    let mut sources = meta.compaction.sources.clone();
    sources.extend(sources.is_empty().then_some(meta.ulid));
    sources.sort_unstable();
    sources.dedup();
    sources
}

fn short_hash(id: Ulid) -> u32 {
    crc32c::crc32c(&id.to_bytes())
}
