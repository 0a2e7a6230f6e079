//! Uploads blocks and verifies them, after which the head and the WAL may drop their samples.
//!
//! Uploads run concurrently with the maintenance rounds, and tenants take turns. A failed upload is retried with
//! backoff while others continue. A corrupt block is quarantined together with the reason. Quarantining changes the
//! head, so a maintenance round does it, not the upload task.

use crate::state::{
    Core,
    local_blocks::{BlockState, Health, LocalBlock, Upload, is_process_error},
};
use futures::{
    StreamExt as _,
    future::{self, Either},
    stream::FuturesUnordered,
};
use model::{
    backoff::Backoff,
    env::unless,
    time::{BLOCK_RANGE_MS, block_start},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};
use storage::{
    block::{BlockError, BlockMeta},
    bucket::{ObjectStore, UploadError, missing_blocks, upload_open_block_as},
};
use tokio::sync::Notify;
use ulid::Ulid;

/// The backoff between attempts to upload a block.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5 * 60));

/// Concurrent uploads of small blocks, so that thousands of small tenants do not wait for one object at a time. Large
/// blocks have their own slots, so neither kind waits for the other.
const SMALL_UPLOADS_MAX: usize = 64;
const LARGE_UPLOADS_MAX: usize = 4;
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The base timeout of a block upload. The S3, GCS and Azure clients give up on their own when a transfer stalls, so
/// this catches any other hang. The timeout grows with the size of the block and doubles with each failure, up to 16
/// times, so that a slow upload can finish.
const TIMEOUT: Duration = Duration::from_secs(5 * 60);
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// Approximate time that one maintenance round may spend verifying blocks written before the last restart.
const VERIFY_TIME_MAX: Duration = Duration::from_secs(2);

/// The minimum number of uploads between saves of the list of uploaded blocks. A long list is saved less often. Saving
/// after each upload would rewrite it thousands of times.
const SAVE_AFTER: usize = 256;

/// The maximum number of failed uploads that one error lists.
const FAILURES_NAMED_MAX: usize = 100;

/// The message for a damaged block whose samples are still in the WAL.
const IN_LOG: &str = "its samples are in the write-ahead log: restart the process to recover them";

/// The waiting and running uploads of one size class.
#[derive(Default)]
struct UploadQueue {
    waiting: VecDeque<Arc<LocalBlock>>,
    running: BTreeMap<Ulid, Arc<LocalBlock>>,
}

impl UploadQueue {
    /// Queues `blocks`, which are oldest first, round-robin by tenant. A tenant's running uploads count towards its
    /// share.
    fn refill<'a>(&mut self, blocks: impl Iterator<Item = &'a Arc<LocalBlock>>) {
        let mut counts = BTreeMap::<_, usize>::new();
        for local in self.running.values() {
            *counts.entry(local.tenant.clone()).or_default() += 1;
        }
        let mut queue = Vec::new();
        for local in blocks.filter(|local| !self.running.contains_key(&local.ulid)) {
            let count = counts.entry(local.tenant.clone()).or_default();
            *count += 1;
            // Blocks that have failed before go last, so that those that keep timing out cannot occupy all upload
            // slots.
            queue.push(((local.state().failures > 0, *count), local));
        }
        queue.sort_by_key(|(order, _)| *order);
        self.waiting = queue.into_iter().map(|(_, local)| Arc::clone(local)).collect();
    }
}

/// Uploads the blocks that `is_due` selects, and selects again whenever `more` is notified. Returns the failures.
pub(crate) async fn ship(
    core: &Core,
    bucket: &dyn ObjectStore,
    more: &Notify,
    is_due: impl Fn(&LocalBlock) -> bool,
) -> Vec<String> {
    if core.are_uploads_paused.load(std::sync::atomic::Ordering::Relaxed) {
        return vec!["uploads are paused".to_owned()];
    }
    let queue_of = |local: &LocalBlock| usize::from(local.block.meta().bytes > SMALL_BYTES_MAX);
    let refill = |queues: &mut [UploadQueue; 2]| {
        let mut waiting = core.blocks.all();
        waiting.retain(|local| {
            let state = local.state();
            state.shipped().is_none() && state.may_upload() && is_due(local)
        });
        for (number, queue) in queues.iter_mut().enumerate() {
            queue.refill(waiting.iter().filter(|local| queue_of(local) == number));
        }
    };
    let (mut queues, mut uploads) = (<[UploadQueue; 2]>::default(), FuturesUnordered::new());
    let (mut failures, mut unsaved) = (Vec::new(), 0);
    refill(&mut queues);
    if let Some(check) = core.upload_check.get()
        && queues.iter().any(|queue| !queue.waiting.is_empty())
        && let Some(Err(reason)) = unless(check(), core.closed()).await
    {
        return vec![reason];
    }
    loop {
        for (queue, slots) in queues.iter_mut().zip([SMALL_UPLOADS_MAX, LARGE_UPLOADS_MAX]) {
            while queue.running.len() < slots
                && !core.is_closing()
                && let Some(local) = queue.waiting.pop_front()
            {
                queue.running.insert(local.ulid, Arc::clone(&local));
                uploads.push(async move { (ship_block(core, bucket, &local).await, local) });
            }
        }
        let (shipped, local) = match future::select(uploads.next(), Box::pin(more.notified())).await {
            Either::Left((Some(done), _)) => done,
            Either::Left((None, _)) => break,
            Either::Right(_) => {
                refill(&mut queues);
                continue;
            }
        };
        queues[queue_of(&local)].running.remove(&local.ulid);
        if let Err(reason) = shipped {
            if failures.len() < FAILURES_NAMED_MAX {
                failures.push(format!("block {} of tenant {}: {reason}", local.ulid, local.tenant));
            }
            continue;
        }
        unsaved += 1;
        if unsaved >= SAVE_AFTER.max(core.blocks.count() / 8) {
            save(core, &mut failures);
            unsaved = 0;
        }
    }
    if unsaved > 0 {
        save(core, &mut failures);
    }
    if queues.iter().any(|queue| !queue.waiting.is_empty()) {
        failures.push("the ingester is shutting down".into());
    }
    failures
}

fn save(core: &Core, failures: &mut Vec<String>) {
    if let Err(error) = core.blocks.save_shipped() {
        failures.push(format!("record the uploaded blocks: {error}"));
    }
}

/// Why an upload failed.
enum Failure {
    /// The upload may succeed on a later attempt.
    Transient(String),
    /// The block can never be uploaded.
    Unusable(String),
}

async fn upload(core: &Core, bucket: &dyn ObjectStore, local: &Arc<LocalBlock>) -> Result<u64, Failure> {
    let (dir, state) = (core.blocks.dir(local.ulid), local.state());
    if !state.may_upload() {
        return Err(Failure::Transient("the block is damaged".into()));
    }
    if state.health == Health::Unverified {
        // Report damage as transient here. The next maintenance round decides whether to quarantine or rewrite the
        // block.
        let verified = verify(core, local).await.unwrap_or_else(|error| Err(error.to_string()));
        verified.map_err(Failure::Transient)?;
        local.change(BlockState::set_verified);
    }
    let block = local.block.open().map_err(|error| match &error {
        BlockError::Io(cause) if is_process_error(cause) => Failure::Transient(error.to_string()),
        _ => Failure::Unusable(error.to_string()),
    })?;
    // Part of the block may already be in the bucket, from before a restart or from an earlier attempt.
    let is_new = !state.is_forgotten() && state.upload == Upload::NotStarted;
    local.change(|state| {
        if state.upload == Upload::NotStarted {
            state.upload = Upload::Started;
        }
    });
    let (meta, now) = (described(core, local, block.meta().clone()), core.env.clock.now());
    let upload = upload_open_block_as(bucket, &*core.env.fs, &dir, &block, meta, is_new, now);
    let timeout = TIMEOUT + Duration::from_secs(block.size() / BYTES_PER_SECOND_MIN);
    let timeout = timeout.saturating_mul(1 << state.failures.min(4));
    match future::select(Box::pin(upload), core.env.clock.sleep(timeout)).await {
        Either::Left((Ok(uploaded), _)) => Ok(uploaded.bytes),
        Either::Left((Err(error @ (UploadError::Block(_) | UploadError::NoLabels(_))), _)) => {
            Err(Failure::Unusable(error.to_string()))
        }
        Either::Left((Err(error), _)) => Err(Failure::Transient(error.to_string())),
        Either::Right(_) => Err(Failure::Transient(format!("the upload timed out after {timeout:?}"))),
    }
}

/// Turns the `meta` of a local block into that of its upload.
fn described(core: &Core, local: &LocalBlock, mut meta: BlockMeta) -> BlockMeta {
    // Use the ruler's labels unless they are empty: a block in the bucket needs at least one external label.
    if let Some(thanos) = &mut meta.thanos
        && let Some(labels) = core.ruler_labels(&local.tenant, &thanos.labels)
        && !labels.is_empty()
    {
        (thanos.labels, thanos.source) = (labels, "ruler".to_owned());
    }
    for (id, lost) in core.blocks.quarantine.lost_within(&local.tenant, local.range()) {
        meta.add_receiver_loss(id, lost);
    }
    meta
}

/// [`LocalBlock::verify`] on a background thread.
async fn verify(core: &Core, local: &Arc<LocalBlock>) -> io::Result<Result<(), String>> {
    let block = Arc::clone(local);
    let verified = core.env.spawn.run_background("verify", move || block.verify());
    verified.await.ok_or(io::ErrorKind::Interrupted)?
}

async fn ship_block(core: &Core, bucket: &dyn ObjectStore, local: &Arc<LocalBlock>) -> Result<(), String> {
    let upload = upload(core, bucket, local);
    // A cancelled upload leaves objects that readers ignore, and the next attempt resumes from them.
    let Some(uploaded) = unless(Box::pin(upload), core.closed()).await else {
        return Err("the ingester is shutting down".into());
    };
    match uploaded {
        Ok(bytes) => {
            core.metrics.blocks_shipped.inc();
            tracing::info!(block = %local.ulid, tenant = %local.tenant, bytes, "uploaded a block");
            local.change(|state| {
                state.set_shipped(core.env.clock.now());
                (state.failures, state.reason) = (0, None);
            });
            Ok(())
        }
        Err(Failure::Unusable(reason)) => {
            core.metrics.ship_failures.inc();
            local.change(|state| (state.health, state.reason) = (Health::Unusable, Some(reason.clone())));
            Err(reason)
        }
        Err(Failure::Transient(reason)) => {
            core.metrics.ship_failures.inc();
            let random = core.env.rng.next_u64();
            local.change(|state| {
                let pause = BACKOFF.delay(state.failures);
                // Jitter of 50 to 100 %, so that nodes do not retry in step.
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

/// Verifies each block left by an earlier process, because the disk may have damaged it and its upload will become the
/// only copy. Also verifies blocks that a reader found damaged, if the head or the WAL still has their samples. A
/// damaged block that is already uploaded is quarantined and then read from the bucket.
///
/// Returns a failure for each block that is not in the bucket and cannot be uploaded now. Unless `everything` is set,
/// stops at a deadline and leaves the remaining blocks to the uploads and later rounds.
pub(crate) async fn quarantine_damaged(core: &Core, bucket: &dyn ObjectStore, everything: bool) -> Vec<String> {
    let is_suspect = |local: &Arc<LocalBlock>| {
        let state = local.state();
        let has_other_copy = state.shipped().is_none() && !state.is_absorbed() && state.may_upload();
        state.health == Health::Unverified || (has_other_copy && local.block.is_damaged())
    };
    let mut failures = Vec::new();
    let (mut suspects, deadline) = (core.blocks.all(), core.env.clock.monotonic() + VERIFY_TIME_MAX);
    suspects.retain(is_suspect);
    suspects.sort_by_cached_key(|local| !local.block.is_damaged());
    for local in suspects {
        if core.is_closing() || (!everything && core.env.clock.monotonic() > deadline) {
            break;
        }
        match verify(core, &local).await.ok() {
            Some(Ok(())) => local.change(BlockState::set_verified),
            Some(Err(reason)) if local.state().is_only_copy() => {
                // There is no other copy. Readers will skip the damaged parts.
                tracing::error!(block = %local.ulid, reason, "the only copy of a block is damaged; uploading the intact part");
                local.change(BlockState::set_verified);
            }
            Some(Err(_)) if local.state().is_in_log_only() => {
                // Only the WAL has an intact copy of the samples. Until a restart replays it, queries get the block's
                // undamaged part.
                keep_log(core, &local);
                local.change(|state| state.health = Health::AwaitsRestart);
            }
            Some(Err(reason)) => {
                let message = format!("block {} of tenant {}: {reason}", local.ulid, local.tenant);
                if local.state().shipped().is_none() {
                    failures.push(message);
                } else if !is_in_bucket(bucket, &local).await {
                    // The bucket may not have a copy of the damaged block, so do not quarantine it yet. The next round
                    // checks it again.
                    failures.push(message);
                    continue;
                }
                quarantine_block(core, &local, &reason);
            }
            // Verification was interrupted, or the process cannot open files now.
            None => break,
        }
    }
    for local in core
        .blocks
        .all()
        .iter()
        .filter(|local| local.state().health == Health::AwaitsRestart)
    {
        // The WAL keeps growing until the process is restarted, so count a failure each time to keep the alert firing.
        core.metrics.ship_failures.inc();
        failures.push(format!("block {} is damaged: {IN_LOG}", local.ulid));
    }
    failures
}

/// Returns whether the bucket has an uploaded block. If not, as after a change of bucket, queues it for upload again.
async fn is_in_bucket(bucket: &dyn ObjectStore, local: &LocalBlock) -> bool {
    match missing_blocks(bucket, &BTreeSet::from([local.bucket_id()])).await {
        Ok(missing) if missing.is_empty() || local.state().is_superseded() => true,
        Ok(_) => {
            local.change(|state| state.upload = Upload::Started);
            false
        }
        Err(error) => {
            tracing::warn!(block = %local.ulid, %error, "keeping a damaged block until the bucket can be checked for a copy");
            false
        }
    }
}

/// Stops WAL truncation, so that the next start recovers the samples of a damaged block from the WAL.
fn keep_log(core: &Core, local: &LocalBlock) {
    core.blocks.keep_log();
    tracing::error!(block = %local.ulid, "{IN_LOG}");
}

/// Quarantines the blocks that an upload found unusable.
pub(crate) fn quarantine_unusable(core: &Core) {
    for local in core
        .blocks
        .all()
        .iter()
        .filter(|local| local.state().health == Health::Unusable)
    {
        quarantine_block(core, local, &local.state().reason.unwrap_or_default());
    }
}

/// Quarantines a block that can never be uploaded. If the head still has its samples, they are cut again.
fn quarantine_block(core: &Core, local: &LocalBlock, reason: &str) {
    // Mark the block as unusable, because it may already be queued for upload.
    local.change(|state| state.health = Health::Unusable);
    core.blocks.quarantine_block(local.ulid, reason);
    let state = local.state();
    if state.is_forgotten() {
        if !state.is_absorbed() {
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
        let windows = (block_start(local.range().min)..=local.range().max).step_by(BLOCK_RANGE_MS as usize);
        windows.for_each(|window| tenant.note_chunk(window));
    }
}
