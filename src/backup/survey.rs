//! One listing of the source of a backup. It reads only the blocks that have changed since the last backup or listing.

use super::{
    inventory::{Block, READS_IN_FLIGHT, replaces, sources},
    lineage::{Batches, relatives},
    manifest::{Entry, Manifest, Marked, Stamp},
};
use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use storage::{
    block::BlockMeta,
    bucket::{BlockListing, BucketError, DeletionMark, list_block, read_mark, removed_blocks},
    compact::missing_successors,
};
use ulid::Ulid;

/// What the listing, the `meta.json` and the marks of a block say about it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Intact,
    Quarantined,
    /// Its `meta.json` is invalid, or does not match its files.
    Broken,
}

/// A block to back up.
pub(super) struct Live {
    pub(super) listing: BlockListing,
    pub(super) health: Health,
    /// `None` if the `meta.json` is invalid.
    entry: Option<Entry>,
}

impl Live {
    /// Returns `None` if the block was deleted after the listing.
    async fn read(store: &dyn ObjectStore, listing: BlockListing, last: &Manifest) -> Result<Option<Arc<Self>>> {
        let recorded = last.blocks.get(&listing.ulid);
        if let Some(entry) = recorded.filter(|entry| entry.original == Some(Stamp::of(&listing))) {
            let (health, entry) = (Health::Intact, Some(entry.clone()));
            return Ok(Some(Arc::new(Self { listing, health, entry })));
        }
        Ok(Block::read(store, listing).await?.map(|block| {
            Arc::new(Self {
                health: match (&block.quarantine, block.whole()) {
                    (Some(_), _) => Health::Quarantined,
                    (None, Err(_)) => Health::Broken,
                    (None, Ok(_)) => Health::Intact,
                },
                entry: block.meta.as_ref().ok().map(|meta| Entry::new(meta, 0)),
                listing: block.listing,
            })
        }))
    }

    fn is_holder(&self) -> bool {
        self.health == Health::Intact && !self.listing.is_marked_for_deletion()
    }
}

#[derive(Default)]
pub(super) struct Survey {
    /// The blocks that are not marked for deletion, and those that [`Self::find_orphans`] adds.
    pub(super) live: BTreeMap<Ulid, Arc<Live>>,
    marked: BTreeMap<Ulid, Stamp>,
}

impl Survey {
    pub(super) async fn of(
        store: &dyn ObjectStore,
        listed: BTreeMap<Ulid, BlockListing>,
        before: &Self,
        last: &Manifest,
    ) -> Result<Self> {
        let (mut survey, mut changed) = (Self::default(), Vec::new());
        for (id, listing) in listed.into_iter().filter(|(_, listing)| listing.is_complete()) {
            match before.live.get(&id) {
                _ if listing.is_marked_for_deletion() => _ = survey.marked.insert(id, Stamp::of(&listing)),
                Some(block) if block.listing == listing => _ = survey.live.insert(id, Arc::clone(block)),
                _ => changed.push(listing),
            }
        }
        let reads = stream::iter(changed).map(|listing| Live::read(store, listing, last));
        let blocks: Vec<_> = reads.buffer_unordered(READS_IN_FLIGHT).try_collect().await?;
        (survey.live).extend(blocks.into_iter().flatten().map(|block| (block.listing.ulid, block)));
        Ok(survey)
    }

    /// For each of `batch`, an intact block without a deletion mark that replaces it at the same resolution.
    async fn holders(&self, store: &dyn ObjectStore, batch: &[BlockMeta]) -> Result<Vec<Option<Ulid>>> {
        let resolutions = BTreeSet::from_iter(batch.iter().map(|meta| meta.resolution()));
        let among = self.live.iter().filter(|(_, block)| block.is_holder());
        let among = among.filter_map(|(id, block)| Some((id, block.entry.as_ref()?)));
        let among = among.filter(|(_, entry)| resolutions.contains(&entry.resolution));
        let (mut holders, mut relatives) = (vec![None; batch.len()], relatives(store, batch, among));
        while let Some(relative) = relatives.try_next().await? {
            let Some(other) = &relative.meta else { continue };
            let own = sources(other);
            for position in relative.positions {
                let meta = &batch[position];
                if holders[position].is_none() && replaces((other, &own), (meta, &sources(meta))) {
                    holders[position] = Some(relative.id);
                }
            }
        }
        Ok(holders)
    }

    /// Returns whether every live block of `before` is still live, or compacted into a live block. A listing is not
    /// atomic: it can show the inputs of a compaction as replaced but miss the output, which the next listing then has.
    pub(super) async fn is_settled(&self, store: &dyn ObjectStore, before: &Self) -> Result<bool> {
        let gone = before.live.iter().filter(|(id, _)| !self.live.contains_key(id));
        // Use the saved entries, because the `meta.json` of these blocks may be deleted by now.
        let outlines = gone.map(|(id, block)| block.entry.as_ref()?.outline(*id));
        Ok(match outlines.collect::<Option<Vec<_>>>() {
            Some(outlines) => self.holders(store, &outlines).await?.iter().all(Option::is_some),
            None => false,
        })
    }

    /// Adds to the live blocks those that are marked as replaced but whose replacement is lost. Returns why the other
    /// marked blocks are not needed.
    pub(super) async fn find_orphans(&mut self, store: &dyn ObjectStore, last: &Manifest) -> Result<Marked> {
        let known = &last.marked;
        let (mut found, mut open) = (Marked::default(), self.marked.clone());
        for (holder, inputs) in &known.replaced {
            if self.live.get(holder).is_some_and(|block| block.is_holder()) {
                let inputs = Vec::from_iter(inputs.iter().copied().filter(|id| open.remove(id).is_some()));
                found.replaced.extend((!inputs.is_empty()).then_some((*holder, inputs)));
            }
        }
        (found.discarded).extend(open.extract_if(.., |id, stamp| known.discarded.get(id) == Some(stamp)));
        let (mut batches, mut unheld) = (Batches::new(store, open.into_keys()), Vec::new());
        while let Some(batch) = batches.next().await? {
            for (meta, holder) in batch.iter().zip(self.holders(store, &batch).await?) {
                match holder {
                    Some(holder) => found.replaced.entry(holder).or_default().push(meta.ulid),
                    None => unheld.push(meta.ulid),
                }
            }
        }
        let checks = stream::iter(unheld).map(async |id| anyhow::Ok((id, needs_successor(store, id).await?)));
        let checks: Vec<_> = checks.buffer_unordered(READS_IN_FLIGHT).try_collect().await?;
        let (suspects, discarded): (Vec<_>, Vec<_>) = checks.into_iter().partition(|(_, is_suspect)| *is_suspect);
        (found.discarded).extend(discarded.into_iter().map(|(id, _)| (id, self.marked[&id])));
        if !suspects.is_empty() {
            for id in missing_successors(store).await? {
                if self.marked.contains_key(&id) {
                    let block = Live::read(store, list_block(store, id).await?, last).await?;
                    self.live.extend(block.map(|block| (id, block)));
                }
            }
        }
        Ok(found)
    }

    /// Keeps those of `uploads` that are neither in the bucket, nor in a block made from them, nor removed on purpose.
    pub(super) async fn retain_missing(&self, store: &dyn ObjectStore, uploads: &mut BTreeSet<Ulid>) -> Result<()> {
        uploads.retain(|id| !self.live.contains_key(id) && !self.marked.contains_key(id));
        let spans = |entry: &Entry| match entry.sources[..] {
            [first, last] => uploads.range(first..=last).next().is_some(),
            _ => false,
        };
        let near = (self.live.iter()).filter(|(_, block)| block.entry.as_ref().is_some_and(spans));
        let near = Batches::new(store, near.map(|(id, _)| *id));
        remove_sources(near, uploads).await?;
        if !uploads.is_empty() {
            *uploads = &*uploads - &removed_blocks(store).await?;
        }
        remove_sources(Batches::new(store, self.marked.keys().rev().copied()), uploads).await
    }
}

async fn remove_sources(mut batches: Batches<'_>, uploads: &mut BTreeSet<Ulid>) -> Result<()> {
    while !uploads.is_empty()
        && let Some(batch) = batches.next().await?
    {
        for source in batch.iter().flat_map(|meta| &meta.compaction.sources) {
            uploads.remove(source);
        }
    }
    Ok(())
}

/// Whether a marked block is intact, and its mark says that another block has its samples.
async fn needs_successor(store: &dyn ObjectStore, id: Ulid) -> Result<bool> {
    let mark = match read_mark::<DeletionMark>(store, id).await {
        Err(BucketError::Invalid { .. }) => None,
        mark => mark?,
    };
    if !mark.is_some_and(|mark| mark.is_replacement()) {
        return Ok(false);
    }
    let block = Block::read(store, list_block(store, id).await?).await?;
    Ok(block.is_some_and(|block| block.intact().is_some()))
}
