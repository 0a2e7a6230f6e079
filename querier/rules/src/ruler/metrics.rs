//! The metrics of the ruler.

use super::Ruler;
use model::{rules::GroupStatus, tenant::Tenant};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

model::metrics! {
    pub(super) struct Metrics {
        /// Rule evaluations
        pub(super) evaluations: Counter as "evaluations",
        /// Rule evaluations that failed
        pub(super) failures: Counter as "evaluation_failures",
        /// Evaluations of recording rules that were missed and not caught up
        pub(super) missed: Counter as "recordings_missed",
        /// Group evaluations skipped because the previous one took too long
        pub(super) late: Counter as "group_iterations_missed",
        /// Rule groups that the API refused because their tenant's share of --memory.limit is full
        pub(super) refused: Counter as "groups_refused",
        /// Rule groups that this process has loaded
        pub(super) loaded: Gauge as "groups_loaded",
        /// Rule groups that this process evaluates
        pub(super) owned: Gauge as "groups_owned",
        /// Rule groups that are due and wait for a slot of --rule.concurrency
        pub(super) waiting: Gauge as "groups_waiting",
        /// Rule groups in the bucket that this process cannot parse or has no memory for
        pub(super) invalid: Gauge as "groups_invalid",
        /// Invalid rule files of which no valid version runs
        pub(super) incomplete: Gauge as "files_incomplete",
        /// Whether the last reload of the rule files succeeded
        pub(super) reloaded: Gauge as "last_reload_successful",
        /// Whether the rules in the bucket could be read at the last attempt
        pub(super) synced: Gauge as "last_sync_successful",
        /// Watchdog rules that this process has loaded
        pub(super) watchdogs: Gauge as "watchdogs_loaded",
        /// When this process last evaluated a watchdog rule that fired
        pub(super) watchdog_fired: Gauge as "watchdog_last_firing_timestamp_seconds",
    }
}

impl Metrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::register(registry);
        metrics.reloaded.set(1);
        metrics.synced.set(1);
        metrics
    }
}

impl Ruler {
    /// Calls `visit` with the state of each group that this process evaluates, without copying its alerts.
    pub fn visit_groups(&self, mut visit: impl FnMut(&Tenant, &GroupStatus)) {
        for running in self.state.lock().running.values() {
            visit(&running.tenant, &running.status.lock());
        }
    }
}
