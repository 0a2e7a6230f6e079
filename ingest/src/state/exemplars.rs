//! Selects the head's exemplars for queries and blocks.

use super::Core;
use crate::head::extras::StoredExemplar;
use model::{select::ExemplarSeries, tenant::Tenant, time::TimeRange};
use storage::block::extras::unexpired;

/// The longest expected delay of an exemplar. An exemplar whose timestamp is this close to the end of a cut may have
/// arrived too late for that cut's block.
const ARRIVAL_DELAY_MS: i64 = 5 * 60_000;

impl Core {
    /// The part of `range` in which queries may see exemplars.
    pub(crate) fn retained_exemplars(&self, tenant: &Tenant, range: TimeRange) -> TimeRange {
        let period = self.exemplar_retention.as_ref().and_then(|of_tenant| of_tenant(tenant));
        unexpired(self.retained(tenant, range), period, self.env.clock.now())
    }

    /// Groups the exemplars by series and adds the series' labels. Omits exemplars whose series is no longer in the
    /// head.
    pub(crate) fn with_labels(&self, exemplars: &[StoredExemplar]) -> Vec<ExemplarSeries> {
        let mut sorted = Vec::from_iter(exemplars);
        sorted.sort_by_key(|stored| (stored.slot, stored.number));
        let series = |run: &[&StoredExemplar]| {
            let index = self.head.index.read();
            let labels = index
                .labels(run[0].slot)
                .filter(|_| index.number(run[0].slot) == run[0].number)?;
            let exemplars = run.iter().map(|stored| stored.exemplar.clone()).collect();
            Some(ExemplarSeries { labels, exemplars })
        };
        sorted
            .chunk_by(|a, b| a.number == b.number)
            .filter_map(series)
            .collect()
    }

    /// After replay, marks the exemplars that are older than a tenant's last cut as saved in blocks.
    pub(crate) fn settle_replayed_exemplars(&self) {
        let tenants = Vec::from_iter(
            self.committer
                .lock()
                .tenants
                .iter()
                .map(|state| (state.tenant.clone(), state.cut_until)),
        );
        for (id, (tenant, cut_until)) in (0u32..).zip(tenants) {
            let blocks = self.blocks.of(&tenant, TimeRange::ALL);
            let ends = blocks.iter().map(|local| local.range().max);
            // Use the end of the newest block if there is one. `cut_until` is less exact, because replay rounds it up
            // to the end of a partly cut two-hour window.
            if let Some(until) = ends.max().or(cut_until) {
                let mut extras = self.extras.lock();
                let saved = extras.exemplars(id, TimeRange::new(i64::MIN, until.saturating_sub(ARRIVAL_DELAY_MS)));
                extras.mark_saved(id, &saved);
            }
        }
        // Evictions during replay only repeat earlier ones, so they are not counted.
        self.extras.lock().take_lost();
    }
}
