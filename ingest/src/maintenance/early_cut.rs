//! Decides whether the head must be cut before its two-hour window ends.
//!
//! The memory budget charges each series for chunks of typical size. Values that do not compress take several times as
//! much. Series that have ended keep their memory too. Only a cut frees either while writes continue.

use crate::{
    head::chunk::{MARK_ENDED, MARK_STAND_IN},
    series_admission::CHUNK_BYTES,
    state::{Core, late_memory::Urgency, millis},
};
use model::{
    tenant::Tenant,
    time::{TimeRange, block_start},
};
use std::{cmp::Reverse, collections::BTreeMap};

/// The percentage of the memory limit in use above which large chunks cause an early cut.
const SHORT_PERCENT: usize = 70;

/// Returns whether memory is short even without counting short-lived allocations, and a cut would free a large amount.
pub(super) fn is_due(core: &Core) -> bool {
    let budget = core.env.memory();
    if core.series_admission.lasting_bytes() <= budget.limit() / 100 * SHORT_PERCENT {
        return false;
    }
    let uncut: usize = core.head.shards().iter().map(|shard| shard.lock().uncut_bytes()).sum();
    uncut > (core.head.index.read().len() * CHUNK_BYTES).max(budget.limit() / 10)
}

/// A tenant's ended series that only a cut can remove.
#[derive(Default, Clone, Copy)]
struct Ended {
    all: usize,
    /// Those that ended in a two-hour window that is over.
    old: usize,
}

/// Returns the tenants to cut so that their ended series can leave the head. A cut is due once ended series take an
/// eighth of the head, and either memory is short or other nodes own those series. To keep the number of blocks low,
/// the tenants with the most ended series are chosen until they cover three quarters of all ended series.
pub(super) fn for_ended_series(core: &Core) -> BTreeMap<Tenant, Urgency> {
    let (needs_room, series) = (core.needs_room(), core.head.index.read().len());
    if !(core.series_admission.ledger.lock()).is_reclaimable(series as u64) || !(needs_room || core.is_replica) {
        return BTreeMap::new();
    }
    // Series that were counted as ended may have received samples since.
    core.count_active(|_, has_other_owners| needs_room || has_other_owners);
    let wanted = if needs_room {
        MARK_ENDED
    } else {
        MARK_ENDED | MARK_STAND_IN
    };
    let open_from = block_start(core.env.clock.now() - millis(core.settings.cut_delay));
    let mut by_tenant = BTreeMap::<u32, Ended>::new();
    for shard in core.head.shards() {
        let shard = shard.lock_fair();
        for (row, hot) in shard.hot.iter().enumerate() {
            if hot.marks & wanted == wanted && !shard.is_idle(row) {
                let ended = by_tenant.entry(hot.tenant).or_default();
                ended.all += 1;
                ended.old += usize::from(hot.last_at < open_from);
            }
        }
    }
    let total: usize = by_tenant.values().map(|ended| ended.all).sum();
    let is_worthwhile = (core.series_admission.ledger.lock()).is_worth_a_cut(total as u64, series as u64);
    let mut by_tenant = Vec::from_iter(by_tenant);
    by_tenant.sort_by_key(|(_, ended)| Reverse(ended.all));
    let (mut urgent, mut chosen) = (BTreeMap::new(), 0);
    for (id, ended) in by_tenant {
        if !is_worthwhile || chosen >= total - total / 4 {
            break;
        }
        chosen += ended.all;
        let tenant = core.head.index.read().tenants()[id as usize].tenant.clone();
        // An earlier cut whose samples are still in the head may free enough.
        let blocks = core.blocks.of(&tenant, TimeRange::ALL);
        if blocks.iter().all(|block| block.state().is_forgotten()) {
            let is_old = 2 * ended.old >= ended.all;
            urgent.insert(tenant, if is_old { Urgency::Now } else { Urgency::All });
        }
    }
    urgent
}
