//! Deletes a local block after checking again that the bucket has it.
//!
//! An earlier upload is no proof: the bucket may have been an unmounted directory or a misconfigured name. A missing
//! block is uploaded again.

use crate::state::{Core, local_blocks::LocalBlock, millis};
use std::{collections::BTreeSet, sync::Arc};
use storage::bucket::{BucketError, ObjectStore, missing_blocks};
use ulid::Ulid;

/// Blocks that are in the bucket, as far as we know, and long enough for its readers to have found them.
pub(crate) fn expired(core: &Core) -> Vec<Arc<LocalBlock>> {
    let now = core.env.clock.now();
    let retention = millis(core.settings.block_retention);
    let is_expired = |local: &Arc<LocalBlock>| {
        let state = local.state();
        // A sample that comes again inside the out-of-order window is compared with the block.
        let window = millis(core.settings.out_of_order.of(&local.tenant));
        let is_behind = local.range().max < now.saturating_sub(window);
        let is_old = is_behind && state.shipped.is_some_and(|at| now.saturating_sub(at) >= retention);
        is_old && state.absorbed
    };
    core.blocks.all().into_iter().filter(is_expired).collect()
}

/// Asks the bucket for the expired blocks and gives those that it has. When it lacks the one that was uploaded last it was another one then,
/// and it is asked for all of them, as with `everything`. What it lacks waits for its upload from now on.
pub(crate) async fn confirm(
    core: &Core,
    bucket: &dyn ObjectStore,
    everything: bool,
) -> Result<Vec<Arc<LocalBlock>>, BucketError> {
    let mut shipped = core.blocks.all();
    shipped.retain(|local| local.state().shipped.is_some());
    let Some(last) = shipped.iter().max_by_key(|local| local.state().shipped) else {
        return Ok(Vec::new());
    };
    let mut expired = expired(core);
    let is_another = !everything && !missing_blocks(bucket, &ids([last])).await?.is_empty();
    let asked = match everything || is_another {
        true => ids(&shipped),
        false => ids(&expired),
    };
    let missing = missing_blocks(bucket, &asked).await?;
    if !missing.is_empty() {
        tracing::warn!(
            blocks = missing.len(),
            "uploaded blocks are missing from the bucket, which was replaced or cleaned by hand; uploading the \
             local copies again"
        );
    }
    for local in shipped.iter().filter(|local| missing.contains(&local.ulid)) {
        local.change(|state| state.shipped = None);
    }
    expired.retain(|local| !missing.contains(&local.ulid));
    Ok(expired)
}

fn ids<'a>(blocks: impl IntoIterator<Item = &'a Arc<LocalBlock>>) -> BTreeSet<Ulid> {
    blocks.into_iter().map(|local| local.ulid).collect()
}

/// Deletes the copies of blocks that [`confirm`] gave.
pub(crate) fn remove(core: &Core, confirmed: &[Arc<LocalBlock>]) {
    for local in confirmed {
        if let Err(error) = core.blocks.remove(local) {
            tracing::warn!(block = %local.ulid, %error, "a local block could not be deleted");
        }
    }
}
