//! Starts on a WAL whose head does not fit the memory budget.
//!
//! When a replay runs out of memory, the largest tenants are left out of it. Their series are replayed in passes of
//! their own, as many as fit at a time, and each pass is cut into ordinary local blocks. The WAL does not change until
//! a checkpoint replaces it, and replay skips what local blocks hold, so a crash at any point only repeats work.

use super::{
    Maintenance,
    cut::{self, Workspace},
    snapshot::remove_unfinished,
};
use crate::state::local_blocks::BlockState;
use crate::{
    head::extras::Extras,
    replay::{HASHES, Replayed, Selection, Stopped, StoredLog},
    state::{Committer, Core},
    wal::Wal,
};
use model::tenant::Tenant;
use std::{
    collections::BTreeSet,
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use storage::block::sync_folders;

/// Percentages of the memory budget that a replay may fill: the first attempt, the attempt without the largest tenants,
/// each extra pass that is cut to blocks, and the last resort when no block can be written.
const WHOLE_PERCENT: usize = 62;
const REST_PERCENT: usize = 45;
const PASS_PERCENT: usize = 35;
const UTMOST_PERCENT: usize = 78;

/// Maximum number of replay passes that a tenant's series are divided into. A pass that still exceeds its memory limit
/// at that point consists of a few large series, and runs without a limit.
const PASSES_MAX: u64 = 4096;

/// The pause before another attempt when blocks cannot be written.
const RETRY_PAUSE: Duration = Duration::from_secs(15);

/// A replayed WAL.
pub(crate) struct Recovered {
    pub(crate) replayed: Replayed,
    /// Whether some series of the WAL did not fit in memory and were written to blocks instead of staying in the head.
    pub(crate) is_partial: bool,
}

enum Failure {
    Log(io::Error),
    /// The series that do not fit in memory could not be written to blocks.
    Blocks(String),
}

impl Maintenance {
    /// Replays the WAL. If its series do not fit in memory and cannot be written to blocks either, uploads local blocks
    /// to free disk space and retries.
    pub(crate) async fn recover(self: &Arc<Self>) -> Result<Recovered, String> {
        loop {
            let (core, dir) = (Arc::clone(&self.core), self.wal_dir.clone());
            let replay = self.core.env.spawn.run_blocking("replay", move || {
                remove_unfinished(&core);
                recover(&core, &dir)
            });
            let reason = match replay.await.ok_or("the WAL replay was interrupted")? {
                Ok(recovered) => return Ok(recovered),
                Err(Failure::Log(error)) => return Err(error.to_string()),
                Err(Failure::Blocks(reason)) => reason,
            };
            let reason = format!(
                "it does not fit in memory and blocks cannot be written ({reason}); free disk space or raise --memory.limit"
            );
            tracing::error!(reason, "cannot replay the write-ahead log yet; retrying");
            *self.core.replay.obstacle.lock() = Some(reason.clone());
            let guard = self.round_lock.lock().await;
            self.drive_bucket_work().await;
            self.remove_confirmed().await;
            drop(guard);
            self.unless_closed(self.core.env.clock.sleep(RETRY_PAUSE))
                .await
                .ok_or(reason)?;
        }
    }

    /// Writes the checkpoint that must replace the WAL after a partial replay. If that fails, later maintenance rounds
    /// retry.
    pub(crate) async fn replace_log(&self, wal: &Arc<Wal>) {
        self.core.replay.needs_checkpoint.store(true, Ordering::Relaxed);
        let _guard = self.round_lock.lock().await;
        let _ = self.try_checkpoint(wal).await;
    }
}

fn recover(core: &Core, dir: &Path) -> Result<Recovered, Failure> {
    let log = StoredLog::open(core, dir).map_err(Failure::Log)?;
    let (mut left_out, mut room) = (BTreeSet::new(), percent(core, WHOLE_PERCENT));
    loop {
        if let Some(replayed) = attempt(core, &log, &Selection::Except(&left_out), room)? {
            let is_partial = !left_out.is_empty();
            return Ok(Recovered { replayed, is_partial });
        }
        let largest = largest_tenants(core, &left_out);
        clear(core);
        if largest.is_empty() {
            room = usize::MAX;
            continue;
        }
        tracing::warn!(
            tenants = largest.len(),
            largest = %largest[0],
            "the head does not fit --memory.limit; writing the largest tenants to blocks"
        );
        match write_blocks(core, &log, dir, &largest) {
            Ok(()) => left_out.extend(largest),
            Err(Failure::Blocks(reason)) => {
                // Reopen the log so that replay sees the blocks just written: they may hold some samples of the tenants
                // replayed now.
                let log = StoredLog::open(core, dir).map_err(Failure::Log)?;
                let replayed = attempt(core, &log, &Selection::Except(&left_out), percent(core, UTMOST_PERCENT))?;
                let is_partial = !left_out.is_empty();
                let recovered = replayed.map(|replayed| Recovered { replayed, is_partial });
                return recovered.ok_or(Failure::Blocks(reason)).inspect_err(|_| clear(core));
            }
            Err(failure) => return Err(failure),
        }
        room = percent(core, REST_PERCENT);
    }
}

fn percent(core: &Core, percent: usize) -> usize {
    match core.env.memory().limit() {
        usize::MAX => usize::MAX,
        limit => limit / 100 * percent,
    }
}

/// Replays into an empty head. `None` if the selection takes more than `room` bytes; the head then holds a part of it.
fn attempt(core: &Core, log: &StoredLog, selection: &Selection<'_>, room: usize) -> Result<Option<Replayed>, Failure> {
    match log.replay(core, selection, room) {
        Ok(replayed) => Ok(Some(replayed)),
        Err(Stopped::Full) => Ok(None),
        Err(Stopped::Failed(error)) => Err(Failure::Log(error)),
    }
}

/// Returns the largest tenants of a partly replayed head, as many as needed to make up at least half of its size.
fn largest_tenants(core: &Core, left_out: &BTreeSet<Tenant>) -> Vec<Tenant> {
    core.ooo_memory.recount(&core.head);
    let committer = core.committer.lock();
    let tenants = committer
        .tenants
        .iter()
        .filter(|state| !left_out.contains(&state.tenant));
    let mut sizes: Vec<_> = tenants
        .map(|state| {
            (
                state.replayed_bytes + core.ooo_memory.held(&state.tenant),
                &state.tenant,
            )
        })
        .filter(|(bytes, _)| *bytes > 0)
        .collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    let mut left = sizes.iter().map(|(bytes, _)| bytes).sum::<usize>().div_ceil(2);
    let largest = sizes.into_iter().take_while(|(bytes, _)| {
        let before = left;
        left = left.saturating_sub(*bytes);
        before > 0
    });
    largest.map(|(_, tenant)| tenant.clone()).collect()
}

/// Replays the given tenants in passes, cuts each pass into blocks, and leaves the head empty.
fn write_blocks(core: &Core, log: &StoredLog, dir: &Path, tenants: &[Tenant]) -> Result<(), Failure> {
    // Sync the WAL first: a block must not survive a crash that loses the records of its samples.
    sync_folders(&*core.env.fs, [dir]).map_err(|error| Failure::Blocks(error.to_string()))?;
    let mut groups = vec![tenants];
    while let Some(group) = groups.pop() {
        let selected = group.iter().cloned().collect();
        let (mut from, mut width) = (0, HASHES);
        while from < HASHES {
            let room = match width > HASHES / PASSES_MAX {
                true => percent(core, PASS_PERCENT),
                false => usize::MAX,
            };
            let fits = attempt(core, log, &Selection::Only(&selected, from..from + width), room)?.is_some();
            let written = if fits { cut_all(core) } else { Ok(()) };
            clear(core);
            written.map_err(Failure::Blocks)?;
            if fits {
                from += width;
                // If one large series forced the passes down to a narrow range of series hashes, widen the range again
                // for the remaining series.
                if room == usize::MAX {
                    width = 1 << from.trailing_zeros();
                }
            } else if group.len() > 1 {
                groups.extend(group.chunks(group.len().div_ceil(2)));
                break;
            } else {
                width /= 2;
            }
        }
    }
    Ok(())
}

fn cut_all(core: &Core) -> Result<(), String> {
    let jobs = cut::due(core, true, Default::default());
    let mut workspace = Workspace::new(&core.head, core.env.memory());
    for group in jobs.chunks(super::CUT_GROUP_MAX) {
        let mark = |job: &cut::Job| (job.clone(), cut::mark(core, job, &mut workspace));
        let marked = group.iter().map(mark).collect();
        if let Some((tenant, reason)) = cut::write_together(core, marked, &mut workspace).pop_first() {
            return Err(format!("cut tenant {tenant}: {reason}"));
        }
    }
    let is_done = core
        .committer
        .lock()
        .tenants
        .iter()
        .all(|tenant| tenant.windows.is_empty());
    is_done.then_some(()).ok_or_else(|| "some series were not cut".into())
}

/// Empties the head, and marks all local blocks as no longer having their samples in it.
fn clear(core: &Core) {
    *core.committer.lock() = Committer::default();
    *core.extras.lock() = Extras::default();
    core.head.clear(core.env.rng.next_u64());
    core.ooo_memory.recount(&core.head);
    core.metrics.series.set(0);
    for local in core.blocks.all() {
        local.change(BlockState::set_forgotten);
    }
}
