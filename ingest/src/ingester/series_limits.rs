//! Keeps the head's charge to the memory budget up to date between commits: during and after replay, and when series
//! are dropped.

use crate::{
    head::{
        chunk::{FLAG_FREE, FLAG_OPEN_HISTOGRAMS},
        shard::SHARD_SLOTS,
    },
    state::Core,
};
use std::{sync::Arc, time::Duration};

const REPLAY_INTERVAL: Duration = Duration::from_millis(100);

/// Spawns a task that periodically updates the head's charge to the memory budget, until the ingester closes.
pub(super) fn follow_head(core: &Arc<Core>) {
    let (weak, clock, mut closing) = (
        Arc::downgrade(core),
        Arc::clone(&core.env.clock),
        core.closing.subscribe(),
    );
    let follow = async move {
        let mut is_replayed = false;
        while let Some(core) = weak.upgrade().filter(|core| core.replay.failure.lock().is_none()) {
            let pause = if core.wal().is_some() {
                if !std::mem::replace(&mut is_replayed, true) {
                    add_replayed_histograms(&core);
                }
                measure(&core);
                core.settings.maintenance_interval
            } else {
                estimate(&core);
                REPLAY_INTERVAL
            };
            drop(core);
            let closed = std::pin::pin!(closing.wait_for(|closing| *closing));
            if let futures::future::Either::Left(_) = futures::future::select(closed, clock.sleep(pause)).await {
                return;
            }
        }
    };
    core.env.spawn.task("series-memory", Box::pin(follow));
}

/// Updates the head's size in the memory budget during replay. Does nothing while replay holds the index lock.
fn estimate(core: &Core) {
    let ledger = core.series_admission.ledger.lock();
    if let Some(index) = core.head.index.try_read() {
        core.series_admission.charge.set(ledger.footprint.bytes(&index));
    }
}

fn measure(core: &Core) {
    let admission = &core.series_admission;
    let ends = core
        .committer
        .lock()
        .tenants
        .iter()
        .map(|tenant| tenant.ends.memory())
        .sum();
    admission.extras.set(core.extras.lock().bytes());

    let mut ledger = admission.ledger.lock();
    let index = core.head.index.read();
    ledger.footprint.measure(&index, ends);
    admission.charge.set(ledger.footprint.bytes(&index));
}

fn add_replayed_histograms(core: &Core) {
    for (number, shard) in core.head.shards().iter().enumerate() {
        let mut ledger = core.series_admission.ledger.lock_fair();
        for (row, hot) in shard.lock().hot.iter().enumerate() {
            if hot.flags & (FLAG_OPEN_HISTOGRAMS | FLAG_FREE) == FLAG_OPEN_HISTOGRAMS {
                let slot = (number * SHARD_SLOTS + row) as u32;
                ledger.footprint.add_replayed_histogram(slot, hot.number);
            }
        }
    }
}
