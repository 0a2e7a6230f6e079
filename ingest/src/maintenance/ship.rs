//! Uploads blocks and verifies them, after which the head and the WAL may drop their samples.
//!
//! Uploads run beside the rounds of maintenance, and tenants take turns. A failed upload is retried with backoff while
//! others continue. A corrupt block is quarantined with its reason; that changes the head, so a round does it.

use crate::{
    lock::Mutex,
    state::{
        Core,
        local_blocks::{LocalBlock, is_of_the_process},
    },
};
use futures::{
    StreamExt as _,
    future::{self, Either},
    stream::FuturesUnordered,
};
use model::time::{BLOCK_RANGE_MS, block_start};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};
use storage::{
    block::BlockError,
    bucket::{ObjectStore, UploadError, missing_blocks, upload_open_block, upload_open_block_as},
};
use tokio::sync::Notify;
use ulid::Ulid;

/// Pause after the first failure; it doubles up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// So many small blocks go to the bucket at once, since thousands of small tenants would otherwise wait for each of
/// their objects. Large blocks have their own slots, so neither kind waits for the other.
const SMALL_TOGETHER: usize = 64;
const LARGE_TOGETHER: usize = 4;
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The S3, GCS and Azure clients give up when a transfer stalls. This timeout is for any other hang. It grows with the
/// size of the block and doubles with each failure, so a slow upload finishes in the end.
const TIMEOUT: Duration = Duration::from_secs(5 * 60);
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// A round spends about this long on verifying blocks of an earlier process.
const VERIFY_TIME_MAX: Duration = Duration::from_secs(2);

/// After so many blocks it is written down which are in the bucket: after each one, thousands of tenants would write the list
/// thousands of times. A long list is written less often still.
const SAVE_AFTER: usize = 256;

/// An error lists at most so many failed uploads.
const FAILURES_NAMED_MAX: usize = 100;

/// What is said of a damaged block that the log has samples of.
const IN_LOG: &str = "its samples are in the write-ahead log: restart the process to recover them";

/// The blocks that wait for one kind of slot.
#[derive(Default)]
struct Lane {
    waiting: VecDeque<Arc<LocalBlock>>,
    running: BTreeMap<Ulid, Arc<LocalBlock>>,
}

impl Lane {
    /// Queues `blocks`, which are oldest first: the next block of each tenant, then the one after it, and so on. Running
    /// uploads count as turns.
    fn refill<'a>(&mut self, blocks: impl Iterator<Item = &'a Arc<LocalBlock>>) {
        let mut turns = BTreeMap::<_, usize>::new();
        for local in self.running.values() {
            *turns.entry(local.tenant.clone()).or_default() += 1;
        }
        let mut queue = Vec::new();
        for local in blocks.filter(|local| !self.running.contains_key(&local.ulid)) {
            let turn = turns.entry(local.tenant.clone()).or_default();
            *turn += 1;
            // Blocks that keep timing out must not take all slots again.
            queue.push(((local.state().failures > 0, *turn), local));
        }
        queue.sort_by_key(|(order, _)| *order);
        self.waiting = queue.into_iter().map(|(_, local)| Arc::clone(local)).collect();
    }
}

/// Uploads the blocks that `is_due` selects, and selects again whenever `more` is notified. Gives the reasons of those
/// that failed.
pub(crate) async fn ship(
    core: &Core,
    bucket: &dyn ObjectStore,
    more: &Notify,
    is_due: impl Fn(&LocalBlock) -> bool,
) -> Vec<String> {
    if core.are_uploads_paused.load(std::sync::atomic::Ordering::Relaxed) {
        return vec!["uploads are paused".to_owned()];
    }
    let lane_of = |local: &LocalBlock| usize::from(local.block.meta().bytes > SMALL_BYTES_MAX);
    let refill = |lanes: &mut [Lane; 2]| {
        let mut waiting = core.blocks.all();
        waiting.retain(|local| {
            let state = local.state();
            state.shipped.is_none() && !state.awaits_start && !state.unusable && is_due(local)
        });
        for (number, lane) in lanes.iter_mut().enumerate() {
            lane.refill(waiting.iter().filter(|local| lane_of(local) == number));
        }
    };
    let (mut lanes, mut uploads) = (<[Lane; 2]>::default(), FuturesUnordered::new());
    let (mut failures, mut unsaved) = (Vec::new(), 0);
    refill(&mut lanes);
    if let Some(check) = core.upload_check.get()
        && lanes.iter().any(|lane| !lane.waiting.is_empty())
        && let Either::Left((Err(reason), _)) = future::select(check(), Box::pin(core.closed())).await
    {
        return vec![reason];
    }
    loop {
        for (lane, slots) in lanes.iter_mut().zip([SMALL_TOGETHER, LARGE_TOGETHER]) {
            while lane.running.len() < slots
                && !core.is_closing()
                && let Some(local) = lane.waiting.pop_front()
            {
                lane.running.insert(local.ulid, Arc::clone(&local));
                uploads.push(async move { (ship_block(core, bucket, &local).await, local) });
            }
        }
        let (shipped, local) = match future::select(uploads.next(), Box::pin(more.notified())).await {
            Either::Left((Some(done), _)) => done,
            Either::Left((None, _)) => break,
            Either::Right(_) => {
                refill(&mut lanes);
                continue;
            }
        };
        lanes[lane_of(&local)].running.remove(&local.ulid);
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
    if lanes.iter().any(|lane| !lane.waiting.is_empty()) {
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
    /// It may succeed later.
    Transient(String),
    /// The block can never be uploaded.
    Unusable(String),
}

async fn upload(core: &Core, bucket: &dyn ObjectStore, local: &Arc<LocalBlock>) -> Result<u64, Failure> {
    let (dir, state) = (core.blocks.dir(local.ulid), local.state());
    if state.unusable || state.awaits_start {
        return Err(Failure::Transient("the block is damaged".into()));
    }
    if !state.verified {
        // A round decides what becomes of a damaged block.
        let verified = verify(core, local).await.unwrap_or_else(|error| Err(error.to_string()));
        verified.map_err(Failure::Transient)?;
        local.change(|state| state.verified = true);
    }
    let block = local.block.open().map_err(|error| match &error {
        BlockError::Io(cause) if is_of_the_process(cause) => Failure::Transient(error.to_string()),
        _ => Failure::Unusable(error.to_string()),
    })?;
    // An earlier process may have sent some of it, as may an earlier attempt.
    let is_new = !state.forgotten && !state.attempted;
    local.change(|state| state.attempted = true);
    let (fs, now, thanos) = (&*core.env.fs, core.env.clock.now(), block.meta().thanos.as_ref());
    let of_ruler = thanos.and_then(|thanos| core.ruler_labels(&local.tenant, &thanos.labels));
    // A block in a bucket needs a label.
    let upload = match of_ruler.filter(|labels| !labels.is_empty()) {
        Some(labels) => Either::Left(upload_open_block_as(
            bucket,
            fs,
            &dir,
            &block,
            (labels, "ruler"),
            is_new,
            now,
        )),
        None => Either::Right(upload_open_block(bucket, fs, &dir, &block, is_new, now)),
    };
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

/// [`LocalBlock::verify`] on a background thread.
async fn verify(core: &Core, local: &Arc<LocalBlock>) -> io::Result<Result<(), String>> {
    let verified = Arc::new(Mutex::new(None));
    let (out, block) = (Arc::clone(&verified), Arc::clone(local));
    let work = Box::new(move || *out.lock() = Some(block.verify()));
    core.env.spawn.background("verify", work).await;
    let verified = verified.lock().take();
    verified.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
}

async fn ship_block(core: &Core, bucket: &dyn ObjectStore, local: &Arc<LocalBlock>) -> Result<(), String> {
    let upload = upload(core, bucket, local);
    // Dropped half way, the upload leaves objects that nobody sees; the next one goes on from them.
    let Either::Left((uploaded, _)) = future::select(Box::pin(upload), Box::pin(core.closed())).await else {
        return Err("the ingester is shutting down".into());
    };
    match uploaded {
        Ok(bytes) => {
            core.metrics.blocks_shipped.inc();
            tracing::info!(block = %local.ulid, tenant = %local.tenant, bytes, "uploaded a block");
            local.change(|state| {
                state.shipped = Some(core.env.clock.now());
                (state.failures, state.reason) = (0, None);
            });
            Ok(())
        }
        Err(Failure::Unusable(reason)) => {
            core.metrics.ship_failures.inc();
            local.change(|state| (state.unusable, state.reason) = (true, Some(reason.clone())));
            Err(reason)
        }
        Err(Failure::Transient(reason)) => {
            core.metrics.ship_failures.inc();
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
/// Without `everything`, what takes too long is left to the uploads and to later rounds.
pub(crate) async fn set_damaged_aside(core: &Core, bucket: &dyn ObjectStore, everything: bool) -> Vec<String> {
    let is_suspect = |local: &Arc<LocalBlock>| {
        let state = local.state();
        let has_another = state.shipped.is_none() && !state.absorbed && !state.awaits_start;
        !state.verified || (has_another && local.block.is_damaged())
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
            // It was cut short, or the process cannot open files now.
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
    match missing_blocks(bucket, &BTreeSet::from([local.bucket_id()])).await {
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

/// Quarantines the blocks that an upload found unusable.
pub(crate) fn set_unusable_aside(core: &Core) {
    for local in core.blocks.all().iter().filter(|local| local.state().unusable) {
        give_up(core, local, &local.state().reason.unwrap_or_default());
    }
}

/// Sets a block aside that can never be uploaded. If the head still has its samples they are cut again.
fn give_up(core: &Core, local: &LocalBlock, reason: &str) {
    // It may be queued for upload.
    local.change(|state| state.unusable = true);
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
        let windows = (block_start(local.range().min)..=local.range().max).step_by(BLOCK_RANGE_MS as usize);
        windows.for_each(|window| tenant.note_chunk(window));
    }
}
