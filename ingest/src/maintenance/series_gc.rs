//! Removes series that have no samples from the head. Series that have stopped receiving samples are removed after a
//! cut. Series that are too old to accept another sample are removed at any time.
//!
//! This runs under the maintenance lock, like cuts, deletions and checkpoints, so a series that is idle at two checks
//! has not changed in between.

use crate::{
    head::shard::{SHARD_SLOTS, row_of, shard_of},
    state::{
        Core, TenantState,
        ended_series::{End, Ends, identity},
        millis,
    },
};
use model::{tenant::Tenant, time::Timestamp};
use std::collections::BTreeMap;

/// Series examined or dropped per lock acquisition, during which pushes wait.
const STEP: usize = 256;

/// A series counts as ended once its newest sample is this much older than its tenant's newest sample. The value equals
/// PromQL's default lookback.
const ENDED_AFTER_MS: i64 = 5 * 60 * 1000;

/// Thresholds for a tenant's idle series, compared with their newest timestamp.
#[derive(Clone, Copy)]
struct Bounds {
    /// An idle series whose newest sample is older than this is forgotten entirely: not even its last sample is
    /// remembered.
    oldest: Timestamp,
    /// An idle series whose newest sample is older than this is dropped from the head.
    ended: Timestamp,
}

/// Drops series that have no samples in the head. Those that ended recently enough to still accept samples are dropped
/// only if `after_cut` is set: a series that keeps repeating its last sample would otherwise be dropped and recreated
/// every round.
pub(crate) fn drop_idle_series(core: &Core, after_cut: bool) {
    drop_series(core, after_cut, None);
}

/// Drops idle series, and all series of `tenant` that have no samples, so that the next checkpoint does not contain
/// their labels.
pub(crate) fn drop_empty_series(core: &Core, tenant: &Tenant) {
    drop_series(core, false, Some(tenant));
}

fn drop_series(core: &Core, after_cut: bool, all_of: Option<&Tenant>) {
    let now = core.env.clock.now();
    let mut all_bounds = Vec::new();
    for tenant in &mut core.committer.lock().tenants {
        let oldest = tenant.advance(now, &core.settings).min;
        if tenant.ends.newest().is_some_and(|newest| newest < oldest) {
            tenant.ends = Ends::default();
        }
        let ended = match after_cut {
            _ if all_of == Some(&tenant.tenant) => Timestamp::MAX,
            true => ended_before(core, tenant, now).max(oldest),
            false => oldest,
        };
        all_bounds.push(Bounds { oldest, ended });
    }
    let (slots, ends) = find(core, &all_bounds);
    // Record each series' last sample before dropping any series, because a write to a dropped series may arrive
    // immediately and must be checked against that sample.
    for (tenant, more) in ends {
        let known = core.committer.lock().tenants[tenant].ends.clone();
        let all = known.with(more, all_bounds[tenant].oldest);
        core.committer.lock().tenants[tenant].ends = all;
    }
    for of_shard in slots.chunk_by(|one, next| shard_of(*one) == shard_of(*next)) {
        of_shard.chunks(STEP).for_each(|step| remove(core, step, &all_bounds));
        core.head.with(of_shard[0], |shard, _| shard.shrink());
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
    newest - ENDED_AFTER_MS
}

/// Returns the ascending slots of the series to drop and, by tenant, the last samples to remember for them.
fn find(core: &Core, all_bounds: &[Bounds]) -> (Vec<u32>, BTreeMap<usize, Vec<End>>) {
    let (mut slots, mut ends) = (Vec::new(), BTreeMap::<usize, Vec<End>>::new());
    let before = |tenant: u32| all_bounds.get(tenant as usize).map_or(i64::MIN, |bounds| bounds.ended);
    for (number, shard) in core.head.shards().iter().enumerate() {
        let idle = shard.lock().idle(before);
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

/// Drops series of one shard, except those that received a sample in the meantime.
fn remove(core: &Core, slots: &[u32], all_bounds: &[Bounds]) {
    let committer = core.committer.lock_fair();
    let extras = core.extras.lock();
    let mut index = core.head.index.write();
    let mut shard = committer.shards[shard_of(slots[0])].lock();
    for &slot in slots {
        let hot = &shard.hot[row_of(slot)];
        // Keep a series that has exemplars, because the head finds exemplars through their series.
        let is_needed =
            extras.has_exemplars(hot.tenant, hot.number) && hot.last_at >= all_bounds[hot.tenant as usize].oldest;
        if shard.is_idle(row_of(slot)) && !is_needed {
            shard.remove(row_of(slot));
            index.drop_series(slot);
            core.metrics.series.dec();
            core.metrics.series_dropped.inc();
        }
    }
}
