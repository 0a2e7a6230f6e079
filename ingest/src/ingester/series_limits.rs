//! Keeps the state of series limits up to date between commits: the counts of active series, the head's charge to the
//! memory budget, and the saved state.

use super::Ingester;
use crate::{
    head::{
        chunk::{FLAG_FREE, FLAG_OPEN_HISTOGRAMS},
        shard::SHARD_SLOTS,
    },
    state::Core,
};
use futures::future::select;
use model::{memory::Consumer, tenant::Tenant};
use std::{pin::pin, sync::Arc, time::Duration};

const REPLAY_INTERVAL: Duration = Duration::from_millis(100);

/// The least pause between two rounds, however often commits ask for one.
const PAUSE_MIN: Duration = Duration::from_secs(1);

impl Ingester {
    /// Counts the active series of one tenant, or of all, now. It blocks while it visits their series.
    pub fn count_active(&self, only: Option<&Tenant>) {
        let id = only.map(|tenant| self.core.head.index.read().tenant_id(tenant));
        if self.core.wal().is_some() {
            self.core
                .count_active(|tenant, _| id.is_none_or(|id| id == Some(tenant)));
        }
    }

    /// Returns each tenant's number of active series that this node owns, as of the last count. Tenants with a series
    /// limit are counted in every maintenance round.
    pub fn active_series(&self) -> Vec<(Tenant, u64)> {
        let ledger = self.core.series_admission.ledger.lock();
        let index = self.core.head.index.read();
        let tenants = index.tenants().iter().zip(0u32..);
        tenants
            .map(|(tenant, id)| (tenant.tenant.clone(), ledger.active(&index, id)))
            .collect()
    }
}

/// Spawns the task that keeps the state of series limits up to date until the ingester closes.
pub(super) fn follow_head(core: &Arc<Core>) {
    let (weak, clock, mut closing) = (
        Arc::downgrade(core),
        Arc::clone(&core.env.clock),
        core.closing.subscribe(),
    );
    let attention = Arc::clone(&core.series_admission.attention);
    let follow = async move {
        let (mut is_replayed, mut counted_at) = (false, None);
        while let Some(core) = weak.upgrade().filter(|core| core.replay.failure.lock().is_none()) {
            let (began, interval) = (clock.monotonic(), core.settings.maintenance_interval);
            let pause = if core.wal().is_some() {
                if !std::mem::replace(&mut is_replayed, true) {
                    add_replayed_histograms(&core);
                }
                let is_due = counted_at.is_none_or(|at| began >= at + interval);
                if is_due || core.series_admission.take_census_request() {
                    counted_at = Some(began);
                    blocking(&core, count).await;
                }
                blocking(&core, save).await;
                core.measure_series();
                (counted_at.unwrap_or(began) + interval).saturating_sub(clock.monotonic())
            } else {
                estimate(&core);
                REPLAY_INTERVAL
            };
            drop(core);
            let asked = async {
                attention.notified().await;
                let rest = (began + PAUSE_MIN).saturating_sub(clock.monotonic());
                clock.sleep(rest * u32::from(is_replayed)).await;
            };
            let closed = pin!(closing.wait_for(|closing| *closing));
            if let futures::future::Either::Left(_) = select(closed, select(clock.sleep(pause), pin!(asked))).await {
                return;
            }
        }
    };
    core.env.spawn.service("series-memory", Box::pin(follow));
}

pub(super) async fn blocking(core: &Arc<Core>, work: fn(&Core)) {
    let own = Arc::clone(core);
    core.env
        .spawn
        .blocking("series limits", Box::new(move || work(&own)))
        .await;
}

pub(super) fn save(core: &Core) {
    core.series_admission.save(&core.head, &core.env, &core.settings.dir);
}

/// Counts the active series of the tenants for which that number matters: to a limit, or to an early cut.
fn count(core: &Core) {
    let budget = core.env.memory();
    let is_large = budget.charged(Consumer::Series) > budget.share(Consumer::Series) / 2 || core.needs_room();
    let is_limited = |tenant: u32| {
        let name = core.head.index.read().tenants()[tenant as usize].tenant.clone();
        core.settings.tenant_series_max(&name) < u64::MAX
            || core.settings.series_max().is_some()
            || !core.settings.selector_limits(&name).is_empty()
    };
    core.count_active(|tenant, has_other_owners| has_other_owners || is_large || is_limited(tenant));
    if is_large {
        core.series_admission.ledger.lock().weigh_ended(&core.head);
    }
    let tenants = core.committer.lock().tenants.len() as u32;
    (0..tenants)
        .filter(|tenant| is_limited(*tenant))
        .for_each(|tenant| core.contain(tenant));
}

/// Updates the head's size in the memory budget during replay. Does nothing while replay holds the index lock.
fn estimate(core: &Core) {
    let ledger = core.series_admission.ledger.lock();
    if let Some(index) = core.head.index.try_read() {
        core.series_admission.charge.set(ledger.footprint.bytes(&index));
    }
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
