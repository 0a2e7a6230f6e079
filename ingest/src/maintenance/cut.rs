//! Cuts a tenant's two-hour window into a block while commits continue.
//!
//! The window's chunks are closed and marked. Once the WAL has them durably, they are written in label order,
//! re-encoded only where out-of-order samples fall between them. A failure removes the marks. A crash leaves either a
//! complete block, whose samples replay skips, or none. Windows of old history share a block, see [`BlockRanges`].
//! A large tenant's window becomes several blocks, which are written side by side.

mod series;
mod memory;
mod partitions;

pub(crate) use memory::Workspace;

use super::symbol_order::Ranks;
use crate::{
    head::{
        extras::StoredExemplar,
        shard::{SHARD_SLOTS, row_of, shard_of},
    },
    state::{
        BlockRanges, Core, TenantState, Window,
        late_memory::Urgency,
        local_blocks::{BlockState, LocalBlock},
        millis, new_ulid,
    },
};
use memory::Thread;
use model::{
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use series::write_series;
use std::{
    collections::{BTreeMap, HashSet},
    path::Path,
    sync::Arc,
    time::Duration,
};
use storage::block::{BlockMeta, BlockWriter, Partition, extras::exemplar_span, name_blocks};
use ulid::Ulid;

/// The longest time that the cut of a two-hour window is postponed because the window still receives samples.
const BUSY_MAX: Duration = Duration::from_secs(30 * 60);

/// The number of uncut two-hour windows at which a tenant counts as backfilling. Its windows are then cut without
/// waiting for more samples.
const WINDOWS_MAX: usize = 1024;

/// Adjacent two-hour windows are cut into one block only if the tenant has more than this many uncut windows.
const SEPARATE_WINDOWS_MAX: usize = 12;

/// Maximum number of chunks and out-of-order samples in a block that combines several two-hour windows.
const SHARED_CHUNKS_MAX: u64 = 1 << 22;

/// A block that was cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CutBlock {
    /// The block's id.
    pub ulid: Ulid,
    /// The tenant that owns the block.
    pub tenant: Tenant,
    /// The start of the block's time range in milliseconds, inclusive.
    pub min_time: Timestamp,
    /// The end of the block's time range in milliseconds, exclusive.
    pub max_time: Timestamp,
    /// The number of samples.
    pub samples: u64,
    /// The number of series.
    pub series: u64,
}

impl CutBlock {
    /// Describes a local block.
    pub(crate) fn of(local: &LocalBlock) -> Self {
        let meta = local.block.meta();
        Self {
            ulid: local.ulid,
            tenant: local.tenant.clone(),
            min_time: meta.min_time,
            max_time: meta.max_time,
            samples: meta.samples,
            series: meta.series,
        }
    }
}

/// One two-hour window, or several consecutive ones, to be cut.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    tenant_id: u32,
    tenant: Tenant,
    window: Timestamp,
    /// The end of the job's last two-hour window.
    end: Timestamp,
    /// Whether the two-hour window has ended and the cut delay after its end has passed.
    over: bool,
    /// Whether no part of the two-hour window was cut before. If the window has also ended, its block spans all of it.
    untouched: bool,
}

impl Job {
    pub(crate) fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Returns a job for each of the tenant's uncut windows, for a snapshot.
    pub(crate) fn of_tenant(core: &Core, tenant: &Tenant) -> Vec<Self> {
        let committer = core.committer.lock();
        let mut states = (0u32..).zip(&committer.tenants);
        let Some((tenant_id, state)) = states.find(|(_, state)| state.tenant == *tenant) else {
            return Vec::new();
        };
        let job = |window: &Timestamp| Self {
            tenant_id,
            tenant: tenant.clone(),
            window: *window,
            end: *window + BLOCK_RANGE_MS,
            over: false,
            untouched: false,
        };
        state.windows.keys().map(job).collect()
    }
}

/// Returns the two-hour windows that are due for a cut, oldest first per tenant. If `everything` is set, returns all
/// uncut windows. The tenants in `early` are cut sooner than usual.
pub(crate) fn due(core: &Core, everything: bool, early: BTreeMap<Tenant, Urgency>) -> Vec<Job> {
    let (now, since) = (core.env.clock.now(), core.env.clock.monotonic());
    let delay = millis(core.settings.cut_delay);
    let mut urgent = core.ooo_memory.urgent(&core.head);
    for (tenant, urgency) in early {
        let known = urgent.entry(tenant).or_insert(urgency);
        *known = urgency.max(*known);
    }
    let mut jobs: Vec<Job> = Vec::new();
    for (tenant_id, tenant) in (0u32..).zip(&mut core.committer.lock().tenants) {
        if tenant.windows.is_empty() {
            continue;
        }
        let TenantState {
            newest,
            cut_until,
            partly_cut,
            ..
        } = &*tenant;
        let (newest, cut_until, partly_cut) = (*newest, *cut_until, partly_cut.clone());
        let time = tenant.time(now);
        let urgency = urgent.get(&tenant.tenant).copied();
        let is_pressed = urgency.is_some() || tenant.windows.len() >= WINDOWS_MAX;
        let is_over = |window: Timestamp| {
            let end = window.saturating_add(BLOCK_RANGE_MS);
            let overdue = time.saturating_sub(end.saturating_add(delay));
            // If the tenant has no sample after the window, its sender may be lagging, so wait twice the cut delay.
            overdue >= 0 && (newest >= end || overdue >= delay)
        };
        let is_stuck = urgency == Some(Urgency::All)
            || (urgency == Some(Urgency::Now) && !tenant.windows.keys().any(|window| is_over(*window)));
        let ranges = BlockRanges::new(now, core.expired_before(&tenant.tenant, now));
        let has_many = tenant.windows.len() > SEPARATE_WINDOWS_MAX;
        // Detect sparse backfill (with gaps between its two-hour windows) that is still arriving. Its cut is delayed,
        // so that the rest of its block's time range can arrive first.
        let mut filling = tenant.windows.range(ranges.start(newest)..).map(|(window, _)| *window);
        let is_sparse = filling
            .next()
            .zip(filling.next())
            .is_some_and(|(first, next)| next - first > BLOCK_RANGE_MS);
        let mut chunks = 0;
        for (&window, state) in &mut tenant.windows {
            let end = window.saturating_add(BLOCK_RANGE_MS);
            let overdue = time.saturating_sub(end.saturating_add(delay));
            let is_over = is_over(window);
            let noticed = *state.noticed.get_or_insert(since);
            if state.seen_chunks != state.chunks {
                (state.seen_chunks, state.changed) = (state.chunks, since);
            }
            let quiet = since.saturating_sub(state.changed) >= core.settings.cut_quiet;
            // If the window was already cut, wait for more late samples before cutting it again, to avoid many small
            // blocks.
            let is_recut = cut_until.is_some_and(|until| window < until);
            let waited = since.saturating_sub(noticed) >= core.settings.out_of_order_cut_delay;
            let shared = jobs.last_mut().filter(|job| {
                (job.tenant_id, job.over) == (tenant_id, overdue >= 0)
                    && ranges.start(job.window) == ranges.start(window)
                    && (has_many || window > job.end)
                    && chunks + state.chunks <= SHARED_CHUNKS_MAX
            });
            let is_ready = match is_recut || (is_sparse && window >= ranges.start(newest)) {
                true => is_pressed || waited || shared.is_some(),
                false => urgency.is_some() || quiet || overdue >= millis(BUSY_MAX),
            };
            if everything || is_stuck || (is_over && is_ready) {
                let untouched = cut_until.is_none_or(|until| window >= until) && !partly_cut.contains(&window);
                if let Some(job) = shared {
                    chunks += state.chunks;
                    (job.end, job.untouched) = (end, job.untouched && untouched);
                    continue;
                }
                chunks = state.chunks;
                jobs.push(Job {
                    tenant_id,
                    tenant: tenant.tenant.clone(),
                    window,
                    end,
                    over: overdue >= 0,
                    untouched,
                });
            } else if is_over && !is_recut {
                // A tenant's windows are cut in order.
                break;
            }
        }
    }
    jobs
}

/// A cut in progress. The head's chunks that belong to it are tagged with the number `mark`.
pub(crate) struct Marking {
    begin: Duration,
    mark: u32,
    windows: Vec<(Timestamp, Window)>,
    /// The mark that the chunks have until the block is written. It differs from `mark` if the cut was divided.
    undivided_mark: u32,
    partition: Partition,
    /// Whether the cut was divided into several blocks, and this block is not the last to be concluded.
    has_more: bool,
    /// The series with marked chunks, and the time range of those chunks.
    slots: Vec<u32>,
    range: TimeRange,
    /// The exemplars that were written to the block of this cut.
    exemplars: Vec<StoredExemplar>,
    /// The WAL sequence number up to which records must be durable for all samples of this cut to be on disk.
    pub(crate) logged: u64,
}

/// Tags the chunks of a two-hour window as belonging to this cut, sealing open ones. Must be followed by [`write()`] or
/// [`give_up`].
pub(crate) fn mark(core: &Core, job: &Job, workspace: &mut Workspace) -> Marking {
    let begin = core.env.clock.monotonic();
    let windows = take_windows(core, job);
    let mark = core.blocks.next_mark();
    let span = (job.window, job.end);
    let (mut slots, mut range) = (Vec::new(), TimeRange::new(i64::MAX, i64::MIN));
    let shards = Vec::from_iter(rows_by_shard(core, job.tenant_id));
    let series = shards.iter().map(|(_, rows)| rows.len()).sum();
    let marked = workspace.map(series, shards, |_, (number, rows)| {
        let shard = core.head.shard((number * SHARD_SLOTS) as u32)?;
        let marked = shard.lock().mark_window(job.tenant_id, &rows, span, mark);
        Some((number, marked))
    });
    for (number, marked) in marked.into_iter().flatten() {
        range = TimeRange::new(range.min.min(marked.range.min), range.max.max(marked.range.max));
        slots.extend(marked.rows.iter().map(|row| (number * SHARD_SLOTS + row) as u32));
    }
    Marking {
        begin,
        mark,
        windows,
        undivided_mark: mark,
        partition: Partition::default(),
        has_more: false,
        slots,
        range,
        exemplars: Vec::new(),
        logged: core.wal().map_or(0, |wal| wal.log().sequence()),
    }
}

/// Aborts a cut: removes its marks and requeues its windows for another attempt.
pub(crate) fn give_up(core: &Core, job: &Job, marking: &Marking, reason: &str) {
    core.metrics.cut_failures.inc();
    tracing::error!(tenant = %job.tenant, window = job.window, reason, "a block could not be cut");
    core.head
        .shards()
        .iter()
        .for_each(|shard| shard.lock().unmark(marking.mark));
    requeue_windows(core, job, &marking.windows);
}

/// Divides a cut into one for each block: by partition, and then so that writing each block fits the reserved memory.
fn divide(core: &Core, job: &Job, mut marking: Marking, workspace: &mut Workspace) -> Vec<Marking> {
    let (slots, mut parts) = (std::mem::take(&mut marking.slots), Vec::<Marking>::new());
    for (partition, mut slots) in partitions::divide(core, (job.tenant_id, &job.tenant), slots, workspace) {
        let starts = workspace.divisions(&core.head, &slots).into_iter().rev();
        let mut pieces = Vec::from_iter(starts.map(|at| slots.split_off(at)));
        pieces.push(slots);
        for slots in pieces.into_iter().rev() {
            parts.push(Marking {
                mark: parts.first().map_or(marking.mark, |_| core.blocks.next_mark()),
                partition: partition.clone(),
                has_more: true,
                slots,
                windows: marking.windows.clone(),
                exemplars: Vec::new(),
                ..marking
            });
        }
    }
    parts.iter_mut().rev().take(1).for_each(|last| last.has_more = false);
    parts
}

fn series_of<'a>(parts: impl IntoIterator<Item = &'a Marking>) -> usize {
    parts.into_iter().map(|part| part.slots.len()).sum()
}

/// Divides a cut and writes its blocks durably to `folder`. Returns each part with the id of its block, if it has one.
fn write_parts(
    core: &Core,
    job: &Job,
    marking: Marking,
    workspace: &mut Workspace,
    folder: &Path,
) -> Vec<(Marking, Result<Option<Ulid>, String>)> {
    let parts = divide(core, job, marking, workspace);
    workspace.map(series_of(&parts), parts, |thread, mut marking| {
        let ulid = fill(core, job, &mut marking, thread, folder).and_then(finish);
        (marking, ulid)
    })
}

/// Writes the blocks of a two-hour window, unless the window turns out to be empty.
pub(crate) fn write(core: &Core, job: &Job, marking: Marking, workspace: &mut Workspace) -> Result<(), String> {
    let mut written = write_parts(core, job, marking, workspace, core.blocks.folder());
    // Concluding the last block marks the window as cut, so sort failures last to prevent that.
    written.sort_by_key(|(_, ulid)| ulid.is_err());
    let (count, mut result) = (written.len(), Ok(()));
    for (number, (mut marking, ulid)) in (1..).zip(written) {
        marking.has_more = number < count || result.is_err();
        let opened = ulid.and_then(|ulid| ulid.map_or(Ok(None), |ulid| open(core, &marking, ulid)));
        result = result.and(conclude(core, job, &marking, opened).map(drop));
    }
    result
}

/// Writes the blocks of many windows and makes them durable with one sync, instead of one per tenant. A tenant's
/// windows must be in order. Returns the tenants whose cut failed, with the reason.
pub(crate) fn write_together(
    core: &Core,
    marked: Vec<(Job, Marking)>,
    workspace: &mut Workspace,
) -> BTreeMap<Tenant, String> {
    let folder = core.blocks.folder();
    let mut failed = BTreeMap::<Tenant, String>::new();
    let (mut unnamed, mut waiting) = (Vec::new(), Vec::new());
    let mut parts = Vec::new();
    for (job, marking) in marked {
        parts.extend(
            divide(core, &job, marking, workspace)
                .into_iter()
                .map(|part| (job.clone(), part)),
        );
    }
    let series = series_of(parts.iter().map(|(_, part)| part));
    let written = workspace.map(series, parts, |thread, (job, mut marking)| {
        let block = fill(core, &job, &mut marking, thread, folder).and_then(|writer| {
            let finished = writer.map(BlockWriter::finish_unnamed).transpose();
            finished.map(Option::flatten).map_err(|error| error.to_string())
        });
        (job, marking, block)
    });
    for (job, marking, unnamed_block) in written {
        if let Some(reason) = failed.get(&job.tenant) {
            give_up(core, &job, &marking, reason);
            continue;
        }
        match unnamed_block {
            Ok(Some(block)) => {
                unnamed.push(block);
                waiting.push((job, marking));
            }
            Ok(None) => drop(conclude(core, &job, &marking, Ok(None))),
            Err(reason) => {
                give_up(core, &job, &marking, &reason);
                failed.insert(job.tenant, reason);
            }
        }
    }
    let named = name_blocks(&*core.env.fs, folder, &mut unnamed).map_err(|error| error.to_string());
    for ((job, marking), block) in waiting.into_iter().zip(&unnamed) {
        let opened = named.clone().and_then(|()| open(core, &marking, block.ulid()));
        if let Err(reason) = conclude(core, &job, &marking, opened) {
            failed.insert(job.tenant, reason);
        }
    }
    failed
}

/// Records the success or failure of a cut in the tenant's state and the metrics.
fn conclude(
    core: &Core,
    job: &Job,
    marking: &Marking,
    written: Result<Option<Arc<LocalBlock>>, String>,
) -> Result<Option<Arc<LocalBlock>>, String> {
    match &written {
        Ok(local) => {
            if local.is_some() {
                let mut extras = core.extras.lock();
                extras.mark_saved(job.tenant_id, &marking.exemplars);
                extras.release_saved(job.tenant_id);
                core.series_admission.extras.set(extras.bytes());
                core.metrics.blocks_cut.inc();
                core.metrics
                    .cut_seconds
                    .observe((core.env.clock.monotonic() - marking.begin).as_secs_f64());
            }
            if marking.has_more {
                return written;
            }
            let tenant = &mut core.committer.lock().tenants[job.tenant_id as usize];
            tenant.cutting.remove(&job.window);
            if job.over {
                tenant.cut_until = tenant.cut_until.max(Some(job.end));
                for (window, _) in &marking.windows {
                    tenant.partly_cut.remove(window);
                }
            } else if local.is_some() {
                tenant
                    .partly_cut
                    .extend((job.window..job.end).step_by(BLOCK_RANGE_MS as usize));
            }
        }
        Err(reason) => give_up(core, job, marking, reason),
    }
    written
}

/// Removes the job's windows from the tenant's uncut windows and returns them. A chunk that begins later adds its
/// window again.
fn take_windows(core: &Core, job: &Job) -> Vec<(Timestamp, Window)> {
    let mut committer = core.committer.lock();
    let tenant = &mut committer.tenants[job.tenant_id as usize];
    tenant.cutting.insert(job.window);
    tenant.windows.extract_if(job.window..job.end, |_, _| true).collect()
}

fn requeue_windows(core: &Core, job: &Job, windows: &[(Timestamp, Window)]) {
    let mut committer = core.committer.lock();
    let tenant = &mut committer.tenants[job.tenant_id as usize];
    tenant.cutting.remove(&job.window);
    for (start, taken) in windows {
        let window = tenant.windows.entry(*start).or_default();
        window.chunks += taken.chunks.max(1);
        // Keep the earliest time at which the window was noticed. Snapshots requeue windows too, and must not restart
        // the delay before a cut.
        window.noticed = [window.noticed, taken.noticed].into_iter().flatten().min();
    }
}

/// Opens and registers a newly written block.
fn open(core: &Core, marking: &Marking, ulid: Ulid) -> Result<Option<Arc<LocalBlock>>, String> {
    let (block, tenant) = core
        .blocks
        .open_block(ulid)
        .inspect_err(|error| core.blocks.quarantine_block(ulid, &error.to_string()))?;
    let local = core.blocks.add_marked(marking.mark, block, tenant);
    local.change(BlockState::set_verified);
    Ok(Some(local))
}

/// Makes a block durable and returns its id, or `None` if it is empty.
fn finish(writer: Option<BlockWriter>) -> Result<Option<Ulid>, String> {
    let finished = writer.map(BlockWriter::finish).transpose();
    let meta = finished.map_err(|error| error.to_string())?.flatten();
    Ok(meta.map(|meta| meta.ulid))
}

/// Copies a two-hour window into a block in `folder`, leaving the window uncut.
pub(crate) fn copy(core: &Core, job: &Job, workspace: &mut Workspace, folder: &Path) -> Result<(), String> {
    let marking = mark(core, job, workspace);
    let mut written = Ok(());
    for (marking, ulid) in write_parts(core, job, marking, workspace, folder) {
        written = written.and(ulid.map(drop));
        let shards = core.head.shards();
        shards.iter().for_each(|shard| shard.lock().unmark(marking.mark));
        if !marking.has_more {
            requeue_windows(core, job, &marking.windows);
        }
    }
    written
}

/// Writes the chunks tagged for this cut to an unfinished block in `folder`. Returns `None` if there are none.
fn fill(
    core: &Core,
    job: &Job,
    marking: &mut Marking,
    thread: &mut Thread,
    folder: &Path,
) -> Result<Option<BlockWriter>, String> {
    let slots = std::mem::take(&mut marking.slots);
    if slots.is_empty() {
        return Ok(None);
    }
    if marking.mark != marking.undivided_mark {
        remark(core, &slots, marking.undivided_mark, marking.mark);
    }
    let filled = thread.with_ranks(&core.head, &slots, |ranks| {
        fill_ranked(core, job, marking, &slots, ranks, folder)
    });
    filled.map(Some)
}

fn fill_ranked(
    core: &Core,
    job: &Job,
    marking: &mut Marking,
    slots: &[u32],
    ranks: &mut Ranks,
    folder: &Path,
) -> Result<BlockWriter, String> {
    let Marking { mark, range, .. } = *marking;
    let mut chosen = ranks.choose(&core.head, slots);
    if chosen.len() < slots.len() {
        // Some series were created after this round sorted the symbols. Unmark their chunks and leave them for the next
        // round.
        let kept: HashSet<u32> = chosen.slots().collect();
        let later = Vec::from_iter(slots.iter().copied().filter(|slot| !kept.contains(slot)));
        remark(core, &later, mark, 0);
        let reset = |(start, _): &(Timestamp, Window)| (*start, Window::default());
        requeue_windows(core, job, &marking.windows.iter().map(reset).collect::<Vec<_>>());
    }
    let span = if job.over && job.untouched {
        (job.window, job.end)
    } else {
        // The block reports the losses in its time range, so that includes the lost times of its windows.
        let lost = (core.blocks.quarantine).lost_within(&job.tenant, TimeRange::new(job.window, job.end - 1));
        (lost.iter()).fold((range.min, range.max + 1), |(min, end), (_, lost)| {
            (min.min(lost.min), end.max(lost.max + 1))
        })
    };
    let mut exemplars = core
        .extras
        .lock()
        .exemplars(job.tenant_id, exemplar_span(TimeRange::new(span.0, span.1 - 1)));
    if !exemplars.is_empty() {
        let kept: roaring::RoaringBitmap = chosen.slots().collect();
        let extras = core.extras.lock();
        let is_needed =
            |stored: &StoredExemplar| stored.exemplar.at >= span.0 || !extras.is_saved(job.tenant_id, stored);
        exemplars.retain(|stored| kept.contains(stored.slot) && is_needed(stored));
    }
    let ulid = new_ulid(core);
    let mut meta = BlockMeta::new(ulid, span.0, span.1).with_thanos(core.external_labels(&job.tenant), "receive");
    marking.partition.store(&mut meta);
    let written = write_series(core, folder, meta, ranks, &mut chosen, mark);
    ranks.done(&chosen);
    let mut writer = written.map_err(|error| error.to_string())?;
    let metadata = core.extras.lock().metadata(job.tenant_id, None);
    let added = writer.add_exemplars(core.with_labels(&exemplars));
    let added = added.and_then(|()| writer.add_metadata(&metadata));
    added.map_err(|error| format!("write the exemplars and metadata of block {ulid}: {error}"))?;
    marking.exemplars = exemplars;
    Ok(writer)
}

/// Changes the mark of the chunks of the series in the ascending `slots`.
fn remark(core: &Core, slots: &[u32], from: u32, to: u32) {
    for run in slots.chunk_by(|a, b| shard_of(*a) == shard_of(*b)) {
        if let Some(shard) = core.head.shard(run[0]) {
            let mut shard = shard.lock_fair();
            run.iter().for_each(|slot| shard.remark_series(row_of(*slot), from, to));
        }
    }
}

/// Returns the rows of a tenant's series, by shard.
fn rows_by_shard(core: &Core, tenant: u32) -> BTreeMap<usize, Vec<usize>> {
    let index = core.head.index.read();
    let mut rows = BTreeMap::<usize, Vec<usize>>::new();
    if let Some(tenant) = index.tenants().get(tenant as usize) {
        tenant
            .postings
            .all()
            .iter()
            .for_each(|slot| rows.entry(shard_of(slot)).or_default().push(row_of(slot)));
    }
    rows
}

/// Drops from the head the samples of blocks that are stored safely.
pub(crate) fn forget(core: &Core, blocks: &[Arc<LocalBlock>]) {
    let marks: HashSet<u32> = blocks.iter().map(|block| block.mark).collect();
    if marks.is_empty() {
        return;
    }
    core.head.shards().iter().for_each(|shard| shard.lock().forget(&marks));
    core.metrics.out_of_order_bytes.set(core.head.ooo_bytes() as i64);
    blocks.iter().for_each(|block| block.change(BlockState::set_forgotten));
}
