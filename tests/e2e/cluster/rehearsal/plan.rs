//! The parameters of the short and the long form.

use std::time::Duration;

/// The live series, in percent of the tenant's limit.
pub(super) const USE_PERCENT: usize = 75;

/// The members of the ring, except while it is scaled up.
pub(super) fn ring_size() -> usize {
    std::env::var("NARTHEX_MEMBERS").map_or(6, |count| count.parse().expect("NARTHEX_MEMBERS is a number"))
}

pub(super) fn ring_size_max() -> usize {
    ring_size() + COPIES
}

pub(super) const COPIES: usize = 3;

pub(super) const REPLICAS: [&str; 2] = ["a", "b"];

/// The smallest memory limit of `docs/deploy/sizing.md`.
pub(super) const MEMORY_MIB: usize = 256;

/// The series for which `docs/deploy/sizing.md` plans six such members, at 2 GiB per million on each.
const PLANNED_SERIES: usize = 1_000_000 * MEMORY_MIB / 2048 * 6 / COPIES;

pub(super) struct Plan {
    /// The tenant's `active_series_max`.
    pub(super) series_max: usize,
    /// The targets of each exporter.
    pub(super) targets: usize,
    /// The interval of scrapes and rules.
    pub(super) interval: Duration,
    /// The least time from the start of one rollout to the next. A rollout replaces the series of one exporter.
    pub(super) rollout_period: Duration,
    /// The run lasts for at least this many rollouts.
    pub(super) rollouts_min: usize,
    /// The pause after each query.
    pub(super) query_pause: Duration,
    /// `--store.sync-interval`, for which drains and repairs wait.
    pub(super) sync_interval: Duration,
    /// The days of history that the bucket has at the start.
    pub(super) aged_days: i64,
    /// The tenants that have this history.
    pub(super) aged_tenants: usize,
}

pub(super) const SHORT: Plan = Plan {
    series_max: 12_000,
    targets: 2,
    interval: Duration::from_secs(4),
    rollout_period: Duration::from_secs(5),
    rollouts_min: 6,
    query_pause: Duration::from_millis(200),
    sync_interval: Duration::from_secs(5),
    aged_days: 45,
    aged_tenants: 2,
};

pub(super) const LONG: Plan = Plan {
    series_max: PLANNED_SERIES,
    targets: 8,
    interval: Duration::from_secs(15),
    rollout_period: Duration::from_secs(100),
    rollouts_min: 8,
    query_pause: Duration::from_millis(500),
    sync_interval: Duration::from_secs(60),
    aged_days: 365,
    aged_tenants: 20,
};

impl Plan {
    /// The live series of one Prometheus between rollouts.
    pub(super) fn scraped_series(&self) -> usize {
        self.series_max * USE_PERCENT / 100 / REPLICAS.len()
    }
}
