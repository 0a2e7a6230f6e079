//! Deletes a local block after checking again that the bucket has it.
//!
//! An earlier upload is no proof: the bucket may have been an unmounted directory or a misconfigured name. A missing
//! block is uploaded again, unless it is past retention or a compactor removed it on purpose.

use crate::state::{
    Core,
    local_blocks::{LocalBlock, Remote, Upload},
    millis,
};
use futures::future::try_join_all;
use model::time::BLOCK_RANGE_MS;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use storage::bucket::{BlockListing, BucketError, ObjectStore, list_block, list_blocks, missing_blocks, removed_among};
use ulid::Ulid;

/// The time within which readers of the bucket discover a newly uploaded block.
pub(crate) const FOUND_WITHIN: Duration = Duration::from_secs(5 * 60);

/// A disk with fewer free bytes than this counts as full.
const FREE_BYTES_MIN: u64 = 4 << 20;

/// Maximum number of expired local blocks that one maintenance round deletes, so that cuts are not delayed for long.
const EXPIRED_MAX: usize = 4096;

/// The most blocks that are listed one by one. Listing a whole bucket takes one request per thousand objects.
const LISTED_SINGLY_MAX: usize = 16;

/// Returns the local blocks that are believed to have been in the bucket long enough for its readers to have found
/// them.
pub(crate) fn expired(core: &Core) -> Vec<Arc<LocalBlock>> {
    let now = core.env.clock.now();
    let retention = millis(core.settings.block_retention);
    let is_full = (core.env.fs.free_space(&core.settings.dir)).is_ok_and(|free| free < FREE_BYTES_MIN);
    let retention_when_full = (retention / 6).max(retention.min(millis(FOUND_WITHIN)));
    let is_expired = |local: &Arc<LocalBlock>| {
        let state = local.state();
        // Keep the block while a resent sample within the out-of-order window may have to be compared with it.
        let window = millis(core.settings.out_of_order.of(&local.tenant));
        let is_behind = local.range().max < now.saturating_sub(window);
        let is_old = is_behind && state.shipped().is_some_and(|at| now.saturating_sub(at) >= retention);
        // On a full disk, delete uploaded blocks without waiting for a checkpoint, which would not fit. A restart then
        // cuts their samples again, which loses nothing. During replay the checkpoint is still required, because replay
        // would cut those samples again at once.
        let makes_room = is_full
            && (state.is_absorbed() || (state.is_forgotten() && core.wal().is_some()))
            && state
                .shipped()
                .is_some_and(|at| now.saturating_sub(at) >= retention_when_full);
        makes_room || ((is_old || is_past_retention(core, local)) && state.is_absorbed())
    };
    core.blocks
        .all()
        .into_iter()
        .filter(is_expired)
        .take(EXPIRED_MAX)
        .collect()
}

fn is_past_retention(core: &Core, local: &LocalBlock) -> bool {
    let before = core.expired_before(&local.tenant, core.env.clock.now());
    local.state().shipped().is_some() && local.range().max < before
}

/// Returns the uploaded local blocks that are old enough for a compactor to change: backfill, and blocks kept by a long
/// out-of-order window. With live writes and default settings there are none.
pub(crate) fn watched(core: &Core) -> Vec<Arc<LocalBlock>> {
    let before = core.env.clock.now().saturating_sub(BLOCK_RANGE_MS);
    let mut blocks = core.blocks.all();
    blocks.retain(|local| local.state().shipped().is_some() && local.range().max < before);
    blocks
}

/// Records which of `blocks` a compactor has replaced in the bucket. Returns those that were removed without a
/// replacement, whose local copies can be deleted now.
pub(crate) async fn follow_bucket(
    core: &Core,
    bucket: &dyn ObjectStore,
    mut blocks: Vec<Arc<LocalBlock>>,
) -> Result<Vec<Arc<LocalBlock>>, BucketError> {
    let listed = list(bucket, &blocks).await?;
    let find = |local: &LocalBlock| listed.get(&local.bucket_id()).filter(|block| block.is_complete());
    let vanished = blocks
        .iter()
        .filter(|local| find(local).is_none() && !local.state().is_superseded());
    let missing = missing_blocks(bucket, &ids(vanished)).await?;
    let mut changed = false;
    for local in &blocks {
        let superseded = find(local).map_or(!missing.contains(&local.bucket_id()), |block| {
            block.is_marked_for_deletion()
        });
        let remote = if superseded {
            Remote::Superseded
        } else {
            Remote::Current
        };
        local.change(|state| {
            state.change_shipped(|shipped| changed |= std::mem::replace(&mut shipped.remote, remote) != remote)
        });
    }
    if changed && let Err(error) = core.blocks.save_shipped() {
        tracing::warn!(%error, "cannot record which local blocks are superseded in the bucket");
    }
    blocks.retain(|local| local.state().is_superseded() && local.state().is_absorbed());
    let removed = removed_among(bucket, &ids(&blocks)).await?;
    blocks.retain(|local| removed.contains(&local.bucket_id()));
    Ok(blocks)
}

/// Returns a listing of the bucket that covers at least `blocks`.
async fn list(
    bucket: &dyn ObjectStore,
    blocks: &[Arc<LocalBlock>],
) -> Result<BTreeMap<Ulid, BlockListing>, BucketError> {
    if blocks.len() > LISTED_SINGLY_MAX {
        return list_blocks(bucket).await;
    }
    let listed = try_join_all(ids(blocks).into_iter().map(|id| list_block(bucket, id))).await?;
    Ok(listed.into_iter().map(|block| (block.ulid, block)).collect())
}

/// Marks blocks as uploaded if their upload completed without being recorded, for example before a crash, and a
/// compactor has since replaced or removed them.
pub(crate) async fn skip_superseded(core: &Core, bucket: &dyn ObjectStore) -> Result<(), BucketError> {
    let mut blocks = core.blocks.all();
    blocks.retain(|local| local.state().upload == Upload::Inherited);
    if blocks.is_empty() {
        return Ok(());
    }
    let listed = list(bucket, &blocks).await?;
    // A block that is still in the bucket is left to the normal upload, which verifies it.
    let is_absent = |local: &&Arc<LocalBlock>| !listed.get(&local.bucket_id()).is_some_and(|block| block.is_complete());
    let absent = ids(blocks.iter().filter(is_absent));
    let missing = missing_blocks(bucket, &absent).await?;
    for local in blocks {
        local.change(|state| {
            if absent.contains(&local.bucket_id()) && !missing.contains(&local.bucket_id()) {
                state.set_shipped(core.env.clock.now());
                state.change_shipped(|shipped| shipped.remote = Remote::Superseded);
            } else if state.upload == Upload::Inherited {
                state.upload = Upload::Started;
            }
        });
    }
    Ok(())
}

/// Returns the expired local blocks that the bucket is confirmed to have. All uploaded blocks are checked if
/// `everything` is set, or if the bucket lacks the most recent upload, which suggests that it was replaced. Missing
/// blocks are queued for upload again.
pub(crate) async fn confirm(
    core: &Core,
    bucket: &dyn ObjectStore,
    everything: bool,
) -> Result<Vec<Arc<LocalBlock>>, BucketError> {
    let mut shipped = core.blocks.all();
    let is_wanted = |local: &LocalBlock| !local.state().is_superseded() && !is_past_retention(core, local);
    shipped.retain(|local| local.state().shipped().is_some() && is_wanted(local));
    let mut expired = expired(core);
    let Some(last) = shipped.iter().max_by_key(|local| local.state().shipped()) else {
        return Ok(expired);
    };
    let is_bucket_replaced = !everything && !missing_blocks(bucket, &ids([last])).await?.is_empty();
    let to_check = match everything || is_bucket_replaced {
        true => ids(&shipped),
        false => ids(expired.iter().filter(|local| is_wanted(local))),
    };
    let missing = missing_blocks(bucket, &to_check).await?;
    if !missing.is_empty() {
        tracing::warn!(
            blocks = missing.len(),
            "uploaded blocks are missing from the bucket, which was replaced or cleaned by hand; uploading the \
             local copies again"
        );
    }
    expired.retain(|local| !missing.contains(&local.bucket_id()));
    for local in shipped.iter().filter(|local| missing.contains(&local.bucket_id())) {
        local.change(|state| state.upload = Upload::Started);
    }
    Ok(expired)
}

fn ids<'a>(blocks: impl IntoIterator<Item = &'a Arc<LocalBlock>>) -> BTreeSet<Ulid> {
    blocks.into_iter().map(|local| local.bucket_id()).collect()
}

/// Deletes the local copies of the blocks returned by [`confirm`].
pub(crate) fn remove(core: &Core, confirmed: &[Arc<LocalBlock>]) {
    if confirmed.is_empty() {
        return;
    }
    core.blocks
        .mark_evicted(confirmed.iter().map(|local| local.range().max).max());
    for local in confirmed.iter().filter(|local| local.state().shipped().is_some()) {
        if let Err(error) = core.blocks.remove(local) {
            tracing::warn!(block = %local.ulid, %error, "a local block could not be deleted");
        }
    }
    // If this is not saved, the next start finds the removed blocks still listed and treats them as lost.
    if let Err(error) = core.blocks.save_shipped() {
        tracing::warn!(%error, "cannot record which samples are in the bucket only");
    }
}
