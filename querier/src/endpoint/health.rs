//! The health of an endpoint: its last `Info` response and a circuit breaker.
//!
//! Reads fail at once in two cases:
//! - The last `Info` call failed. Read errors only bring that call forward, because an error may be specific to one
//!   query, tenant or block, and gRPC status codes do not reliably tell which.
//! - Several reads in a row timed out. The breaker then opens for a period that doubles. A successful `Info` call
//!   closes it early only if the previous one failed, which indicates a restart.
//!
//! Processes restart within seconds, and results may be incomplete until that is noticed. So while an endpoint is
//! skipped, an occasional query rechecks it with an `Info` call that has a short timeout.

use model::{
    backoff::Backoff,
    label::Labels,
    select::SelectError,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use proto::thanos::EndpointInfo;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The number of consecutive failures that opens the breaker.
const FAILURES_MAX: u32 = 3;

/// The initial and the maximum time that the breaker stays open.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The interval at which queries recheck a failed endpoint.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The health state of one endpoint.
#[derive(Debug, Clone, Default)]
pub(super) struct Health {
    /// The last successful `Info` response.
    pub(super) info: Option<Arc<EndpointInfo>>,
    /// The error of the last `Info` call, if it failed.
    down: Option<String>,
    /// The time of the last `Info` call.
    checked: Timestamp,
    /// Reads in a row that returned an error.
    errors: u32,
    /// The number of consecutive reads that timed out. `failure` holds the last error message.
    failures: u32,
    failure: String,
    /// The tenants of the reads that timed out, at most [`FAILURES_MAX`].
    slow_tenants: BTreeSet<Tenant>,
    /// The monotonic time until which the breaker is open.
    open_until: Duration,
    /// The monotonic time from which a query should recheck the endpoint; `None` while it is healthy.
    recheck_from: Option<Duration>,
    /// The monotonic time at which a read last missed the endpoint, because it was skipped, failed or was abandoned.
    pub(super) missed_at: Option<Duration>,
    /// Whether a query has timed out waiting for the endpoint to return, since the endpoint was last up.
    pub(super) is_silent: bool,
}

/// The description and health of an endpoint, for status pages.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointStatus {
    /// The address, as `host:port`.
    pub address: String,
    /// The component type; empty until the endpoint has responded once.
    pub component: String,
    /// The external label sets of its data.
    pub label_sets: Vec<Labels>,
    /// The time range of its data.
    pub range: TimeRange,
    /// The time of the last `Info` call; 0 if there was none.
    pub last_check: Timestamp,
    /// The reason why the endpoint is not queried, if any.
    pub error: Option<String>,
}

impl Health {
    /// Records a successful `Info` call.
    pub(super) fn info_succeeded(&mut self, info: EndpointInfo, now: Timestamp) {
        self.info = Some(Arc::new(info));
        if self.down.take().is_some() {
            self.served();
        }
        self.recheck_from = None;
        self.is_silent = false;
        self.checked = now;
    }

    /// Records a failed `Info` call. `monotonic` is the current time.
    pub(super) fn info_failed(&mut self, error: &SelectError, now: Timestamp, monotonic: Duration) {
        self.down = Some(error.to_string());
        self.recheck_from = Some(monotonic.saturating_add(RECHECK_INTERVAL));
        self.checked = now;
    }

    /// Returns whether a query should recheck the endpoint.
    pub(super) fn recheck_is_due(&self, monotonic: Duration) -> bool {
        self.recheck_from.is_some_and(|from| monotonic >= from)
    }

    /// Like `recheck_is_due`, but claims the recheck so that no other query makes it.
    pub(super) fn claim_recheck(&mut self, monotonic: Duration) -> bool {
        let is_due = self.recheck_is_due(monotonic);
        if is_due {
            self.recheck_from = Some(monotonic.saturating_add(RECHECK_INTERVAL));
        }
        is_due
    }

    /// Records a successful read.
    pub(super) fn served(&mut self) {
        self.errors = 0;
        self.failures = 0;
        self.slow_tenants.clear();
        self.open_until = Duration::ZERO;
    }

    /// A read returned an error. After several, the next query checks whether the endpoint is still up.
    pub(super) fn returned_error(&mut self, monotonic: Duration) {
        self.errors = self.errors.saturating_add(1);
        if self.errors >= FAILURES_MAX {
            self.recheck_from.get_or_insert(monotonic);
        }
    }

    /// Records a read that timed out, and opens the breaker after several in a row. `monotonic` is the current time.
    pub(super) fn failed(&mut self, error: &SelectError, monotonic: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.failure = error.to_string();
        if let Some(over) = self.failures.checked_sub(FAILURES_MAX) {
            let pause = Backoff::new(PAUSE_MIN, PAUSE_MAX).delay(over);
            self.open_until = monotonic.saturating_add(pause);
            // Schedule a recheck, because the process may be down and may restart before the breaker closes.
            self.recheck_from.get_or_insert(monotonic);
        }
    }

    /// Records the tenant of a read that timed out.
    pub(super) fn was_slow_for(&mut self, tenant: &Tenant) {
        if self.slow_tenants.len() < FAILURES_MAX as usize {
            self.slow_tenants.insert(tenant.clone());
        }
    }

    /// Returns whether `tenant` may bypass the circuit breaker. It may if the endpoint is up and the timeouts came only
    /// from a few other tenants.
    pub(super) fn exempts(&self, tenant: &Tenant) -> bool {
        let slow = &self.slow_tenants;
        self.down.is_none() && (1..FAILURES_MAX as usize).contains(&slow.len()) && !slow.contains(tenant)
    }

    /// Fails if the endpoint is down or its breaker is open.
    pub(super) fn check(&self, monotonic: Duration) -> Result<(), SelectError> {
        if let Some(reason) = &self.down {
            return Err(SelectError::unavailable(reason.clone()));
        }
        if monotonic < self.open_until {
            let text = format!(
                "circuit breaker open after {} consecutive failures: {}",
                self.failures, self.failure
            );
            return Err(SelectError::unavailable(text));
        }
        Ok(())
    }

    pub(super) fn status(&self, address: &str, monotonic: Duration) -> EndpointStatus {
        let info = self.info.as_deref();
        EndpointStatus {
            address: address.to_owned(),
            component: info.map_or_else(String::new, |info| info.component.clone()),
            label_sets: info.map_or_else(Vec::new, |info| info.label_sets.clone()),
            range: info.map_or(TimeRange::ALL, |info| info.range),
            last_check: self.checked,
            error: self.check(monotonic).err().map(|error| error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_timeouts_open_the_breaker_for_a_doubling_period() {
        let mut health = Health::default();
        let error = SelectError::unavailable("broken pipe");
        let at = Duration::from_secs(100);
        for _ in 0..2 {
            health.failed(&error, at);
            assert_eq!(health.check(at), Ok(()));
        }
        health.failed(&error, at);
        let refused = health.check(at).unwrap_err().to_string();
        assert_eq!(
            refused,
            "circuit breaker open after 3 consecutive failures: broken pipe"
        );
        assert_eq!(health.check(at + PAUSE_MIN), Ok(()));
        health.failed(&error, at + PAUSE_MIN);
        assert!(health.check(at + PAUSE_MIN * 2).is_err());
        assert_eq!(health.check(at + PAUSE_MIN * 3), Ok(()));
        for _ in 0..100 {
            health.failed(&error, at);
        }
        assert_eq!(health.check(at + PAUSE_MAX), Ok(()));
        health.failed(&error, at);
        health.served();
        assert_eq!(health.check(at), Ok(()));
    }

    #[test]
    fn one_query_per_interval_rechecks_a_failed_endpoint() {
        let (mut health, at) = (Health::default(), Duration::from_secs(100));
        let error = SelectError::unavailable("connection refused");
        assert!(!health.claim_recheck(at), "nothing is wrong");
        health.info_failed(&error, 1, at);
        assert!(!health.claim_recheck(at), "it was just probed");
        assert!(health.claim_recheck(at + RECHECK_INTERVAL));
        assert!(
            !health.claim_recheck(at + RECHECK_INTERVAL),
            "another query has claimed it"
        );
        assert!(health.claim_recheck(at + RECHECK_INTERVAL * 2));
        // Reads may notice an outage before the next `Info` call does.
        let mut health = Health::default();
        (0..FAILURES_MAX).for_each(|_| health.failed(&error, at));
        assert!(health.claim_recheck(at));
    }

    #[test]
    fn breaker_closes_at_once_after_a_restart() {
        let (mut health, at) = (Health::default(), Duration::from_secs(100));
        let error = SelectError::unavailable("broken pipe");
        let info = EndpointInfo {
            component: "receive".into(),
            label_sets: Vec::new(),
            range: TimeRange::ALL,
            serves_series: true,
            serves_exemplars: true,
            serves_metadata: true,
            strips_labels: true,
            isolates_tenants: true,
        };
        (0..20).for_each(|_| health.failed(&error, at));
        health.info_succeeded(info.clone(), 1);
        assert!(health.check(at).is_err(), "Info succeeds, but reads still time out");
        health.info_failed(&error, 2, at);
        health.info_succeeded(info, 3);
        assert_eq!(health.check(at), Ok(()));
        assert!(!health.claim_recheck(at + PAUSE_MAX));
    }

    #[test]
    fn timeouts_of_a_few_tenants_open_the_breaker_only_for_them() {
        let (mut health, [a, b, c, quiet]) = (
            Health::default(),
            ["a", "b", "c", "quiet"].map(|id| Tenant::new(id).unwrap()),
        );
        for tenant in [&a, &b, &a] {
            health.failed(&SelectError::unavailable("timeout"), Duration::ZERO);
            health.was_slow_for(tenant);
        }
        assert!(health.check(Duration::ZERO).is_err());
        assert_eq!([&a, &quiet].map(|tenant| health.exempts(tenant)), [false, true]);
        health.was_slow_for(&c);
        assert!(!health.exempts(&quiet));
    }
}
