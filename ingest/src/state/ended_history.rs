//! Delays writes of historical data whose new series fit only after a cut.
//!
//! History with churn fills the head with series that ended long ago. They leave it once their windows are cut and
//! uploaded, so the sender is asked to retry instead of losing the samples.

use super::{Core, millis};
use crate::lock::Mutex;
use model::{
    memory::Consumer,
    push::WriteBatch,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, block_start},
};
use std::collections::BTreeSet;

/// The tenants that write historical data and whose finished two-hour windows are cut without delay, to free memory for
/// new series.
#[derive(Default)]
pub(crate) struct EndedHistory(Mutex<BTreeSet<Tenant>>);

impl EndedHistory {
    pub(crate) fn tenants(&self) -> BTreeSet<Tenant> {
        self.0.lock().clone()
    }

    /// Returns whether the sender of a batch with refused series should retry later, because the batch is historical
    /// data and a cut will free memory for its series. If so, requests that cut.
    #[cold]
    pub(crate) fn must_wait(&self, core: &Core, batch: &WriteBatch) -> bool {
        let (budget, now) = (core.env.memory(), core.env.clock.now());
        let times = || {
            let floats = batch.floats.iter().map(|sample| sample.at);
            floats.chain(batch.histograms.iter().map(|sample| sample.at))
        };
        // A window is due for a cut at most this long after it begins.
        let due_ms = BLOCK_RANGE_MS + 2 * millis(core.settings.cut_delay);
        let is_history = times().all(|at| at < now.saturating_sub(due_ms));
        let is_short = budget.charged(Consumer::Series) >= budget.share(Consumer::Series) / 4 * 3;
        let Some(oldest) = times().min().filter(|_| is_history && is_short) else {
            return false;
        };
        let Some(id) = core.head.index.read().tenant_id(&batch.tenant) else {
            return false;
        };
        let has_due_window = core.committer.lock().tenants.get(id as usize).is_some_and(|tenant| {
            let before = block_start(oldest).min(tenant.time(now) - due_ms);
            tenant.oldest_window().is_some_and(|window| window < before)
        });
        if has_due_window || has_blocks_in_head(core, &batch.tenant) {
            self.0.lock().insert(batch.tenant.clone());
            core.ooo_memory.pressure.notify_one();
        }
        self.0.lock().contains(&batch.tenant)
    }

    /// Stops delaying a tenant's writes once the head has dropped the samples of all its blocks. Call it after ended
    /// series were dropped.
    pub(crate) fn settle(&self, core: &Core) {
        for tenant in self.tenants().iter().filter(|tenant| !has_blocks_in_head(core, tenant)) {
            self.0.lock().remove(tenant);
        }
    }
}

/// Whether the head still holds samples that are in a block.
fn has_blocks_in_head(core: &Core, tenant: &Tenant) -> bool {
    let blocks = core.blocks.of(tenant, TimeRange::ALL);
    blocks.iter().any(|block| !block.state().forgotten)
}
