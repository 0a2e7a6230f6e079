//! Compares a bucket with its index once, for the tools. A gateway does so at each sync.

use super::{
    BlockListing, BucketError, ManifestBlock, Vanished,
    index::{Index, delete_part, write_part},
    list_blocks, read_meta,
    vanished::may_hold,
};
use crate::block::BlockInfo;
use futures::{StreamExt as _, stream};
use model::time::Timestamp;
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

const READS_IN_FLIGHT: usize = 32;

async fn find(store: &dyn ObjectStore, now: Timestamp) -> Result<Vanished, BucketError> {
    let has = |listed: &BTreeMap<Ulid, BlockListing>, block: &ManifestBlock| {
        (listed.get(&block.meta.ulid)).is_some_and(|listing| listing.is_complete() || block.describes(listing))
    };
    let (mut index, mut vanished, listed) = (Index::default(), Vanished::default(), list_blocks(store).await?);
    let keep = |block: Arc<ManifestBlock>| (!has(&listed, &block)).then_some(block);
    let mut recorded = index.refresh(store, &mut vanished, &keep).await?.unwrap_or_default();
    index.check_read()?;
    vanished.forget(|block| has(&listed, block));
    recorded.blocks.retain(|_, block| block.deletion_time.is_none());
    if vanished.is_empty() && recorded.blocks.is_empty() {
        return Ok(vanished);
    }
    // List again, because the index may have blocks that are newer than the first listing.
    let mut listed = list_blocks(store).await?;
    let absent = recorded.blocks.values().filter(|block| !has(&listed, block));
    absent.for_each(|block| vanished.suspect(block, recorded.seen, now));
    vanished.make_whole(store).await?;
    listed.retain(|_, listing| listing.is_complete() && !vanished.is_empty());
    let far = Mutex::new(HashSet::new());
    // The index tells which blocks cannot hold the missing samples.
    let note = |block: Arc<ManifestBlock>| {
        if !vanished.all().any(|lost| may_hold(&block.meta, &lost.meta)) {
            far.lock().insert(block.meta.ulid);
        }
        None
    };
    Index::shards_only()
        .refresh(store, &mut Vanished::default(), &note)
        .await?;
    listed.retain(|ulid, _| !far.lock().contains(ulid));
    let reads = Vec::from_iter(listed.into_values().map(|listing| async move {
        Ok::<_, BucketError>((read_meta(store, listing.ulid).await?, listing.is_marked_for_deletion()))
    }));
    let (mut reads, mut near) = (stream::iter(reads).buffered(READS_IN_FLIGHT), Vec::new());
    while let Some(read) = reads.next().await {
        match read {
            Ok(found) if vanished.all().any(|block| may_hold(&found.0, &block.meta)) => near.push(found),
            Err(error) if !error.is_missing_or_invalid() => return Err(error),
            _ => {}
        }
    }
    let present = Vec::from_iter(near.iter().map(|(meta, is_marked)| (&**meta, *is_marked)));
    vanished
        .review(store, index.exists(), &present)
        .await
        .map(|()| vanished)
}

/// Lists the blocks that the bucket had or expects but does not have, unless a successor, retention or a deletion
/// explains their absence.
pub async fn vanished_blocks(store: &dyn ObjectStore, now: Timestamp) -> Result<Vec<BlockInfo>, BucketError> {
    let vanished = find(store, now).await?;
    let by_id = BTreeMap::from_iter(vanished.all().map(|block| (block.meta.ulid, &block.meta)));
    Ok(by_id.into_values().cloned().collect())
}

/// Removes the blocks that have arrived from the records of [`expect_blocks`](super::expect_blocks).
pub async fn settle_expected_blocks(store: &dyn ObjectStore, now: Timestamp) -> Result<(), BucketError> {
    for (name, blocks) in find(store, now).await?.expected {
        if !blocks.is_empty() || delete_part(store, &name).await.is_err() {
            write_part(store, &name, blocks, now).await?;
        }
    }
    Ok(())
}
