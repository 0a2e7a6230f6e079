//! Counts active series outside of commits, in short steps so that a commit never waits long.

use super::Core;
use crate::series_admission::{Census, Gate, Ledger, NewBatch};

impl Core {
    /// Counts the active series of the tenants that `is_wanted` accepts, given their id and whether this node owns only
    /// some series. Visits every series of those tenants, so it blocks.
    pub(crate) fn count_active(&self, is_wanted: impl Fn(u32, bool) -> bool) {
        let census = Census::new(&self.head, &self.settings, &*self.env.clock);
        let tenants = self.committer.lock().tenants.len() as u32;
        for tenant in (0..tenants).filter(|tenant| is_wanted(*tenant, census.has_other_owners())) {
            let mut exclusive = |step: &mut dyn FnMut(&mut Ledger)| {
                let committer = self.committer.lock_fair();
                let mut ledger = self.series_admission.ledger.lock();
                ledger.follow_tenants(&self.head.index.read());
                ledger.set_delay(tenant, committer.tenants[tenant as usize].delay_ms);
                step(&mut ledger);
            };
            census.count(tenant, usize::MAX, &mut exclusive);
        }
    }

    /// Closes the series by which a tenant exceeds its limits, even if the tenant sends no new series.
    pub(crate) fn contain(&self, id: u32) {
        let committer = self.committer.lock_fair();
        let tenant = &committer.tenants[id as usize];
        let batch = NewBatch {
            tenant: &tenant.tenant,
            newest: tenant.newest,
            delay_ms: tenant.delay_ms,
            id,
            origin: Default::default(),
        };
        let mut gate = Gate::open(
            &self.series_admission,
            (&self.head, &self.settings, &*self.env.clock),
            batch,
        );
        gate.close_every_excess();
    }

    /// Saves which series are established. Call it before a checkpoint, which may leave out their first samples.
    pub(crate) fn save_ages(&self) {
        let admission = &self.series_admission;
        let ages = admission.ledger.lock().ages.clone();
        let found = ages.find_established(&self.head, self.env.clock.now());
        admission.ledger.lock().ages.keep_established(found);
        admission.save(&self.head, &self.env, &self.settings.dir);
    }

    /// Updates the charges to the memory budget for the head and for what is remembered of its series.
    pub(crate) fn measure_series(&self) {
        let admission = &self.series_admission;
        let ends: usize = self
            .committer
            .lock()
            .tenants
            .iter()
            .map(|tenant| tenant.ends.memory())
            .sum();
        admission.extras.set(self.extras.lock().bytes());

        let mut ledger = admission.ledger.lock();
        let other_bytes = ends + ledger.expire(self.env.clock.monotonic()) + admission.partial.memory();
        let index = self.head.index.read();
        ledger.ages.note(self.env.clock.now(), index.number_max());
        ledger.footprint.measure(&index, other_bytes);
        admission.set_head(&ledger, index.len() as u64, ledger.footprint.series_bytes(&index));
    }

    /// Returns whether ended series should leave the head early to free memory.
    pub(crate) fn needs_room(&self) -> bool {
        self.series_admission.needs_room(self.settings.series_max().is_none())
    }
}
