//! Uploads blocks in order and verifies them, after which the head and the WAL may drop their samples.
//!
//! A failed upload is retried with backoff while others continue. A corrupt block is quarantined with its reason.

use crate::{
    lock::Mutex,
    state::{Core, local_blocks::LocalBlock},
};
use futures::{
    StreamExt as _,
    future::{self, Either},
    stream::FuturesUnordered,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use storage::bucket::{ObjectStore, UploadError, missing_blocks, upload_open_block};

/// Pause after the first failure; it doubles up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// So many blocks go to the bucket at once, since thousands of small tenants would otherwise wait for each of their objects, and so many
/// bytes, unless a single block has more.
const TOGETHER_MAX: usize = 64;
const TOGETHER_BYTES_MAX: u64 = 32 << 20;

/// After so many blocks it is written down which are in the bucket: after each one, thousands of tenants would write the list
/// thousands of times.
const SAVE_AFTER: usize = 256;

/// What is said of a damaged block that the log has samples of.
const IN_LOG: &str = "its samples are in the write-ahead log: restart the process to recover them";

/// Uploads what waits, oldest first. With `now`, also what is in its pause after a failure. Gives the reasons of those that failed.
pub(crate) async fn ship(core: &Core, bucket: &dyn ObjectStore, now: bool) -> Vec<String> {
    let mut failures = set_damaged_aside(core, bucket).await;
    let time = core.env.clock.monotonic();
    let mut waiting = core.blocks.all();
    waiting.retain(|local| {
        let state = local.state();
        state.shipped.is_none() && !state.awaits_start && (now || time >= state.not_before)
    });
    let mut waiting = waiting.into_iter().peekable();
    let mut unsaved = 0;
    let (mut uploads, mut bytes) = (FuturesUnordered::new(), 0);
    loop {
        while uploads.len() < TOGETHER_MAX
            && !core.is_closing()
            && let Some(local) = waiting.next_if(|next| bytes == 0 || bytes + next.block.size() <= TOGETHER_BYTES_MAX)
        {
            bytes += local.block.size();
            uploads.push(async move { (ship_block(core, bucket, &local).await, local) });
        }
        let Some((shipped, local)) = uploads.next().await else {
            break;
        };
        bytes -= local.block.size();
        if let Err(reason) = shipped {
            failures.push(format!("block {} of tenant {}: {reason}", local.ulid, local.tenant));
            continue;
        }
        unsaved += 1;
        if unsaved == SAVE_AFTER {
            save(core, &mut failures);
            unsaved = 0;
        }
    }
    if unsaved > 0 {
        save(core, &mut failures);
    }
    if waiting.next().is_some() {
        failures.push("the ingester is shutting down".into());
    }
    let waiting = core
        .blocks
        .all()
        .iter()
        .filter(|local| local.state().shipped.is_none())
        .count();
    core.metrics.blocks_unshipped.set(waiting as i64);
    failures
}

fn save(core: &Core, failures: &mut Vec<String>) {
    if let Err(error) = core.blocks.save_shipped() {
        failures.push(format!("record the uploaded blocks: {error}"));
    }
}

async fn ship_block(core: &Core, bucket: &dyn ObjectStore, local: &Arc<LocalBlock>) -> Result<(), String> {
    let (dir, state) = (core.blocks.dir(local.ulid), local.state());
    // An earlier process may have sent some of it, as may an attempt that failed.
    let is_new = !state.forgotten && state.failures == 0;
    let (fs, now) = (&*core.env.fs, core.env.clock.now());
    let upload = upload_open_block(bucket, fs, &dir, &local.block, is_new, now);
    // Dropped half way, the upload leaves objects that nobody sees; the next one goes on from them.
    let Either::Left((uploaded, _)) = future::select(Box::pin(upload), Box::pin(core.closed())).await else {
        return Err("the ingester is shutting down".into());
    };
    match uploaded {
        Ok(uploaded) => {
            core.metrics.blocks_shipped.inc();
            tracing::info!(block = %local.ulid, tenant = %local.tenant, bytes = uploaded.bytes, "uploaded a block");
            local.change(|state| {
                state.shipped = Some(core.env.clock.now());
                (state.failures, state.reason) = (0, None);
            });
            Ok(())
        }
        Err(error) => {
            core.metrics.ship_failures.inc();
            let reason = error.to_string();
            if matches!(error, UploadError::Block(_) | UploadError::NoLabels(_)) {
                give_up(core, local, &reason);
                return Err(reason);
            }
            let random = core.env.rng.next_u64();
            local.change(|state| {
                let pause = PAUSE.saturating_mul(1 << state.failures.min(16)).min(PAUSE_MAX);
                // Between half and all of it, so that nodes do not come back in step.
                let pause = pause / 2 + (pause / 2).mul_f64((random >> 11) as f64 / (1u64 << 53) as f64);
                state.failures = state.failures.saturating_add(1);
                state.not_before = core.env.clock.monotonic() + pause;
                state.reason = Some(reason.clone());
            });
            tracing::warn!(block = %local.ulid, tenant = %local.tenant, reason, "a block could not be uploaded");
            Err(reason)
        }
    }
}

/// Reads each block once that an earlier process left: a disk may have damaged it, and what has gone to the bucket replaces all other
/// copies. One that is in the bucket already is read from there when its copy here is set aside. Each that a reader has found damaged since is
/// looked at as well, as long as head or log has its samples. Gives what no bucket has and cannot go there now.
async fn set_damaged_aside(core: &Core, bucket: &dyn ObjectStore) -> Vec<String> {
    let is_suspect = |local: &Arc<LocalBlock>| {
        let state = local.state();
        let has_another = state.shipped.is_none() && !state.absorbed && !state.awaits_start;
        !state.verified || (has_another && local.block.is_damaged())
    };
    let mut failures = Vec::new();
    for local in core.blocks.all().into_iter().filter(is_suspect) {
        if core.is_closing() {
            break;
        }
        let verified = Arc::new(Mutex::new(None));
        let (out, block) = (Arc::clone(&verified), Arc::clone(&local));
        let work = Box::new(move || *out.lock() = Some(block.verify()));
        core.env.spawn.background("verify", work).await;
        let verified = verified.lock().take();
        match verified {
            Some(Ok(())) => local.change(|state| state.verified = true),
            Some(Err(reason)) if local.state().is_only_copy() => {
                // There is no other copy. Its readers will leave out what is damaged.
                tracing::error!(block = %local.ulid, reason, "the only copy of a block is damaged; uploading the intact part");
                local.change(|state| state.verified = true);
            }
            Some(Err(_)) if local.state().is_in_log_only() => {
                // Until then its readers do without what is damaged, and with the rest.
                keep_log(core, &local);
                local.change(|state| state.awaits_start = true);
            }
            Some(Err(reason)) => {
                let told = format!("block {} of tenant {}: {reason}", local.ulid, local.tenant);
                if local.state().shipped.is_none() {
                    failures.push(told);
                } else if !is_in(bucket, &local).await {
                    // The next round judges it anew.
                    failures.push(told);
                    continue;
                }
                give_up(core, &local, &reason);
            }
            // It was cut short.
            None => break,
        }
    }
    for local in core.blocks.all().iter().filter(|local| local.state().awaits_start) {
        // Meanwhile the log grows, so whoever watches uploads must hear of it again.
        core.metrics.ship_failures.inc();
        failures.push(format!("block {} is damaged: {IN_LOG}", local.ulid));
    }
    failures
}

/// Whether the bucket has a block that was uploaded. It may have been another bucket then; what it lacks waits for its upload from now on.
async fn is_in(bucket: &dyn ObjectStore, local: &LocalBlock) -> bool {
    match missing_blocks(bucket, &BTreeSet::from([local.ulid])).await {
        Ok(missing) if missing.is_empty() || local.state().superseded => true,
        Ok(_) => {
            local.change(|state| state.shipped = None);
            false
        }
        Err(error) => {
            tracing::warn!(block = %local.ulid, %error, "keeping a damaged block until the bucket can be checked for a copy");
            false
        }
    }
}

/// Keeps the log for the next start, which finds the samples of a damaged block there.
fn keep_log(core: &Core, local: &LocalBlock) {
    core.blocks.keep_log();
    tracing::error!(block = %local.ulid, "{IN_LOG}");
}

/// Sets a block aside that can never be uploaded. If the head still has its samples they are cut again.
fn give_up(core: &Core, local: &LocalBlock, reason: &str) {
    core.blocks.set_aside(local.ulid, reason);
    let state = local.state();
    if state.forgotten {
        if !state.absorbed {
            keep_log(core, local);
        }
        return;
    }
    core.head
        .shards()
        .iter()
        .for_each(|shard| shard.lock().unmark(local.mark));
    let mut committer = core.committer.lock();
    if let Some(tenant) = committer
        .tenants
        .iter_mut()
        .find(|tenant| tenant.tenant == local.tenant)
    {
        tenant.note_chunk(local.range().min);
    }
}
