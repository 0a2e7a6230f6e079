//! Removes series that have no samples from the head. Series that have ended are removed after a cut. Those that other
//! nodes own, or that are too old to accept another sample, are removed at any time.
//!
//! This runs under the maintenance lock, like cuts, deletions and checkpoints, so a series that is idle at two checks
//! has not changed in between.

use crate::{
    head::{
        chunk::MARK_STAND_IN,
        shard::{SHARD_SLOTS, Shard, row_of, shard_of},
    },
    series_admission::ACTIVE_MS,
    state::{
        Core, TenantState,
        ended_series::{End, identity},
        millis,
    },
};
use model::{memory::Consumer, tenant::Tenant, time::Timestamp};
use std::collections::BTreeMap;

/// Series examined or dropped per lock acquisition, during which pushes wait.
const STEP: usize = 256;

/// The last samples of ended series are remembered for at least this long, however short memory is.
const REMEMBERED_MIN_MS: i64 = 3 * ACTIVE_MS;

/// Thresholds for a tenant's idle series, compared with their newest timestamp.
#[derive(Clone, Copy)]
struct Bounds {
    /// An idle series whose newest sample is older than this is forgotten entirely: not even its last sample is
    /// remembered.
    oldest: Timestamp,
    /// If set, an idle series that has [ended](Shard::has_ended) by this time is dropped from the head.
    ended: Option<Timestamp>,
}

/// Drops series that have no samples in the head. Those that ended recently enough to still accept samples are dropped
/// only if `after_cut` is set or memory is short: a series that keeps repeating its last sample would otherwise be
/// dropped and recreated every round.
pub(crate) fn drop_idle_series(core: &Core, after_cut: bool) {
    let needs_room = core.needs_room();
    if needs_room {
        shorten_memory_of_ends(core);
    }
    drop_series(core, after_cut || needs_room, None);
    core.measure_series();
    let (dropped, series) = {
        let index = core.head.index.read();
        (index.dropped(), index.len() as u64)
    };
    let mut ledger = core.series_admission.ledger.lock();
    if needs_room && dropped.saturating_sub(ledger.dropped_at_expiry) > series / 8 {
        ledger.dropped_at_expiry = dropped;
        core.env.memory().expire_references();
    }
}

/// If the records of ended series take over an eighth of the memory for series, lets the older half of the largest
/// tenant's records expire.
fn shorten_memory_of_ends(core: &Core) {
    let (now, mut committer) = (core.env.clock.now(), core.committer.lock());
    let bytes: usize = committer.tenants.iter().map(|tenant| tenant.ends.memory()).sum();
    let largest = committer.tenants.iter_mut().max_by_key(|tenant| tenant.ends.memory());
    if let Some(tenant) = largest.filter(|_| bytes > core.env.memory().share(Consumer::Series) / 8)
        && let Some(median) = tenant.ends.median()
    {
        let before = (median + 1).min(tenant.time(now) - tenant.delay_ms - REMEMBERED_MIN_MS);
        tenant.treat_as_backfill(before, now, &core.settings);
    }
}

/// Drops idle series, and all series of `tenant` that have no samples, so that the next checkpoint does not contain
/// their labels.
pub(crate) fn drop_empty_series(core: &Core, tenant: &Tenant) {
    drop_series(core, false, Some(tenant));
}

fn drop_series(core: &Core, after_cut: bool, all_of: Option<&Tenant>) {
    let (now, needs_room) = (core.env.clock.now(), core.needs_room());
    let (mut all_bounds, mut expiring) = (Vec::new(), Vec::new());
    for tenant in &mut core.committer.lock().tenants {
        let oldest = tenant.advance(now, &core.settings).min;
        let ended = match after_cut {
            _ if all_of == Some(&tenant.tenant) => Some(Timestamp::MAX),
            true if needs_room => Some(ended_before(core, tenant, now).max(now - tenant.delay_ms - ACTIVE_MS)),
            true => Some(ended_before(core, tenant, now)),
            false => None,
        };
        // Expire entries in bulk, because removing any entry copies all the others.
        if tenant.ends.median().is_some_and(|median| median < oldest) {
            expiring.push(all_bounds.len());
        }
        all_bounds.push(Bounds { oldest, ended });
    }
    let (slots, mut ends) = find(core, &all_bounds);
    expiring
        .into_iter()
        .for_each(|tenant| _ = ends.entry(tenant).or_default());
    // Record each series' last sample before dropping any series, because a write to a dropped series may arrive
    // immediately and must be checked against that sample.
    for (tenant, more) in ends {
        let known = core.committer.lock().tenants[tenant].ends.clone();
        let all = known.with(more, all_bounds[tenant].oldest);
        core.committer.lock().tenants[tenant].ends = all;
    }
    let mut pinned = 0;
    for of_shard in slots.chunk_by(|one, next| shard_of(*one) == shard_of(*next)) {
        pinned += of_shard
            .chunks(STEP)
            .map(|step| remove(core, step, &all_bounds))
            .sum::<u64>();
        core.head.with(of_shard[0], |shard, _| shard.shrink());
    }
    if after_cut {
        core.series_admission.ledger.lock().pinned = pinned;
    }
    if core.head.index.read().is_sparse() {
        core.head.index.write().shrink();
    }
}

/// Returns the cutoff for ended series: a series has ended if its newest sample is older than this. If the tenant's
/// samples lag behind the clock, the cutoff lags with them, by at most the cut delay.
fn ended_before(core: &Core, tenant: &TenantState, now: Timestamp) -> Timestamp {
    let time = tenant.time(now);
    let newest = tenant.newest.clamp(time - millis(core.settings.cut_delay), time);
    newest - ACTIVE_MS
}

/// Returns the ascending slots of the series to drop and, by tenant, the last samples to remember for them.
fn find(core: &Core, all_bounds: &[Bounds]) -> (Vec<u32>, BTreeMap<usize, Vec<End>>) {
    let (mut slots, mut ends) = (Vec::new(), BTreeMap::<usize, Vec<End>>::new());
    let is_wanted = |shard: &Shard, row: usize| {
        let hot = &shard.hot[row];
        all_bounds.get(hot.tenant as usize).is_some_and(|bounds| {
            hot.last_at < bounds.oldest
                || hot.marks & MARK_STAND_IN != 0
                || bounds.ended.is_some_and(|from| shard.has_ended(row, from))
        })
    };
    for (number, shard) in core.head.shards().iter().enumerate() {
        let idle = {
            let shard = shard.lock();
            shard.idle(|row| is_wanted(&shard, row))
        };
        for step in idle.chunks(STEP) {
            let index = core.head.index.read();
            for series in step {
                let (slot, tenant) = ((number * SHARD_SLOTS + series.row) as u32, series.tenant as usize);
                if series.last_at >= all_bounds[tenant].oldest {
                    let Some(labels) = index.labels(slot) else { continue };
                    let identity = identity(&index.tenants()[tenant].tenant, &labels);
                    let end = End::new(identity, series.last_at, series.last_bits);
                    ends.entry(tenant).or_default().push(end);
                }
                slots.push(slot);
            }
        }
    }
    (slots, ends)
}

/// Drops series of one shard, except those that received a sample in the meantime. Returns how many stay because
/// they have exemplars.
fn remove(core: &Core, slots: &[u32], all_bounds: &[Bounds]) -> u64 {
    let committer = core.committer.lock_fair();
    let (mut ledger, mut pinned) = (core.series_admission.ledger.lock(), 0);
    let extras = core.extras.lock();
    let mut index = core.head.index.write();
    let mut shard = committer.shards[shard_of(slots[0])].lock();
    for &slot in slots {
        let hot = &shard.hot[row_of(slot)];
        // Keep a series that has exemplars, because the head finds exemplars through their series.
        let is_needed =
            extras.has_exemplars(hot.tenant, hot.number) && hot.last_at >= all_bounds[hot.tenant as usize].oldest;
        pinned += u64::from(is_needed);
        if shard.is_idle(row_of(slot)) && !is_needed {
            ledger.mark(&mut shard.hot[row_of(slot)], 0);
            shard.remove(row_of(slot));
            index.drop_series(slot);
            core.metrics.series.dec();
            core.metrics.series_dropped.inc();
        }
    }
    pinned
}
