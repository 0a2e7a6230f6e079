//! The metrics of the ruler.

use super::Ruler;
use model::{rules::GroupStatus, tenant::Tenant};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

pub(super) struct Metrics {
    pub(super) evaluations: Counter,
    pub(super) failures: Counter,
    pub(super) missed: Counter,
    pub(super) late: Counter,
    pub(super) refused: Counter,
    pub(super) loaded: Gauge,
    pub(super) owned: Gauge,
    pub(super) waiting: Gauge,
    pub(super) invalid: Gauge,
    pub(super) reloaded: Gauge,
    pub(super) synced: Gauge,
    pub(super) watchdogs: Gauge,
    pub(super) watchdog_fired: Gauge,
}

impl Metrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let mut counter = |name, help| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        let evaluations = counter("evaluations", "Rule evaluations");
        let failures = counter("evaluation_failures", "Rule evaluations that failed");
        let missed = counter(
            "recordings_missed",
            "Evaluations of recording rules that were missed and not caught up",
        );
        let late = counter(
            "group_iterations_missed",
            "Group evaluations skipped because the previous one took too long",
        );
        let refused = counter(
            "groups_refused",
            "Rule groups that the API refused because their tenant's share of --memory.limit is full",
        );
        let mut gauge = |name, help, value| {
            let gauge = Gauge::default();
            gauge.set(value);
            registry.register(name, help, gauge.clone());
            gauge
        };
        Self {
            evaluations,
            failures,
            missed,
            late,
            refused,
            loaded: gauge("groups_loaded", "Rule groups that this process has loaded", 0),
            owned: gauge("groups_owned", "Rule groups that this process evaluates", 0),
            waiting: gauge(
                "groups_waiting",
                "Rule groups that are due and wait for a slot of --rule.concurrency",
                0,
            ),
            invalid: gauge(
                "groups_invalid",
                "Rule groups in the bucket that this process cannot parse or has no memory for",
                0,
            ),
            watchdogs: gauge("watchdogs_loaded", "Watchdog rules that this process has loaded", 0),
            watchdog_fired: gauge(
                "watchdog_last_firing_timestamp_seconds",
                "When this process last evaluated a watchdog rule that fired",
                0,
            ),
            reloaded: gauge(
                "last_reload_successful",
                "Whether the last reload of the rule files succeeded",
                1,
            ),
            synced: gauge(
                "last_sync_successful",
                "Whether the rules in the bucket could be read at the last attempt",
                1,
            ),
        }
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
