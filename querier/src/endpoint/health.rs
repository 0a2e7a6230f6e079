//! Whether an endpoint is worth asking: what it said of itself last, and a circuit breaker.
//!
//! Reads fail at once in two cases:
//!
//! - The last `Info` call failed. Read errors only bring that call forward, because an error may be specific to one
//!   query, tenant or block, and gRPC status codes do not reliably tell which.
//! - Several reads in a row timed out. The breaker then opens for a period that doubles. A successful `Info` call
//!   closes it early only if the previous one failed, which indicates a restart.
//!
//! Processes come back within seconds, and until then the answers of others may lack something. So one that is not asked for anything is
//! asked what it is by the questions themselves, by one of them every now and then, which does not wait long.

use model::{
    label::Labels,
    select::SelectError,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use proto::thanos::EndpointInfo;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Failures in a row that open the breaker.
const FAILURES_MAX: u32 = 3;

/// How long it stays open at first, and at most.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// How often questions look whether an endpoint is back.
const LOOK_PAUSE: Duration = Duration::from_millis(500);

/// What is known of an endpoint.
#[derive(Debug, Clone, Default)]
pub(super) struct Health {
    /// What it said of itself last.
    pub(super) info: Option<Arc<EndpointInfo>>,
    /// Why it did not say anything when it was asked last.
    down: Option<String>,
    /// When that was.
    checked: Timestamp,
    /// Reads in a row that returned an error.
    errors: u32,
    /// Reads in a row that timed out, and the last reason.
    failures: u32,
    failure: String,
    /// Whose reads those were, up to [`FAILURES_MAX`] tenants.
    slow_tenants: BTreeSet<Tenant>,
    /// Until when it is not asked, on the monotonic clock.
    closed_until: Duration,
    /// From when on a question looks whether it is back; `None` while there is no reason to.
    look_from: Option<Duration>,
}

/// What an endpoint is and how it does, for status pages.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointStatus {
    /// Its address.
    pub address: String,
    /// What kind of component it is; empty until it answered once.
    pub component: String,
    /// External labels of what it holds.
    pub label_sets: Vec<Labels>,
    /// The span of what it holds.
    pub range: TimeRange,
    /// When it was asked last what it holds, 0 when never.
    pub last_check: Timestamp,
    /// Why it is not used, if so.
    pub error: Option<String>,
}

impl Health {
    /// It answered what it holds.
    pub(super) fn described(&mut self, info: EndpointInfo, now: Timestamp) {
        self.info = Some(Arc::new(info));
        if self.down.take().is_some() {
            self.served();
        }
        self.look_from = None;
        self.checked = now;
    }

    /// It did not answer what it holds. `monotonic` is the time now.
    pub(super) fn silent(&mut self, error: &SelectError, now: Timestamp, monotonic: Duration) {
        self.down = Some(error.to_string());
        self.look_from = Some(monotonic.saturating_add(LOOK_PAUSE));
        self.checked = now;
    }

    /// Whether a question should look if the endpoint is back.
    pub(super) fn wants_look(&self, monotonic: Duration) -> bool {
        self.look_from.is_some_and(|from| monotonic >= from)
    }

    /// The same, leaving it to this question alone.
    pub(super) fn take_look(&mut self, monotonic: Duration) -> bool {
        let is_due = self.wants_look(monotonic);
        if is_due {
            self.look_from = Some(monotonic.saturating_add(LOOK_PAUSE));
        }
        is_due
    }

    /// A read ended well.
    pub(super) fn served(&mut self) {
        self.errors = 0;
        self.failures = 0;
        self.slow_tenants.clear();
        self.closed_until = Duration::ZERO;
    }

    /// A read returned an error. After several, the next query checks whether the endpoint is still up.
    pub(super) fn returned_error(&mut self, monotonic: Duration) {
        self.errors = self.errors.saturating_add(1);
        if self.errors >= FAILURES_MAX {
            self.look_from.get_or_insert(monotonic);
        }
    }

    /// A read timed out. `monotonic` is the time now.
    pub(super) fn failed(&mut self, error: &SelectError, monotonic: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.failure = error.to_string();
        if let Some(over) = self.failures.checked_sub(FAILURES_MAX) {
            let pause = PAUSE_MIN.saturating_mul(1 << over.min(10)).min(PAUSE_MAX);
            self.closed_until = monotonic.saturating_add(pause);
            // It may be gone altogether, and then be back before the pause is over.
            self.look_from.get_or_insert(monotonic);
        }
    }

    /// Notes whose read timed out.
    pub(super) fn was_slow_for(&mut self, tenant: &Tenant) {
        if self.slow_tenants.len() < FAILURES_MAX as usize {
            self.slow_tenants.insert(tenant.clone());
        }
    }

    /// Whether the breaker does not apply to `tenant`, because only the reads of a few others have timed out.
    pub(super) fn exempts(&self, tenant: &Tenant) -> bool {
        let slow = &self.slow_tenants;
        self.down.is_none() && (1..FAILURES_MAX as usize).contains(&slow.len()) && !slow.contains(tenant)
    }

    /// Errs when asking is pointless now.
    pub(super) fn check(&self, monotonic: Duration) -> Result<(), SelectError> {
        if let Some(reason) = &self.down {
            return Err(SelectError::Unavailable(reason.clone()));
        }
        if monotonic < self.closed_until {
            let text = format!(
                "circuit breaker open after {} consecutive failures: {}",
                self.failures, self.failure
            );
            return Err(SelectError::Unavailable(text));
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
    fn failures_in_a_row_open_the_breaker_for_a_while_that_doubles() {
        let mut health = Health::default();
        let error = SelectError::Unavailable("broken pipe".into());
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
    fn now_and_then_a_question_looks_whether_it_is_back() {
        let (mut health, at) = (Health::default(), Duration::from_secs(100));
        let error = SelectError::Unavailable("connection refused".into());
        assert!(!health.take_look(at), "nothing is wrong");
        health.silent(&error, 1, at);
        assert!(!health.take_look(at), "it was asked just now");
        assert!(health.take_look(at + LOOK_PAUSE));
        assert!(!health.take_look(at + LOOK_PAUSE), "another question does");
        assert!(health.take_look(at + LOOK_PAUSE * 2));
        // Reads find out first that a process is gone.
        let mut health = Health::default();
        (0..FAILURES_MAX).for_each(|_| health.failed(&error, at));
        assert!(health.take_look(at));
    }

    #[test]
    fn a_process_that_came_back_is_asked_at_once() {
        let (mut health, at) = (Health::default(), Duration::from_secs(100));
        let error = SelectError::Unavailable("broken pipe".into());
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
        health.described(info.clone(), 1);
        assert!(
            health.check(at).is_err(),
            "it answers what it is, and fails at what it is asked for"
        );
        health.silent(&error, 2, at);
        health.described(info, 3);
        assert_eq!(health.check(at), Ok(()));
        assert!(!health.take_look(at + PAUSE_MAX));
    }

    #[test]
    fn timeouts_of_a_few_tenants_open_the_breaker_only_for_them() {
        let (mut health, [a, b, c, quiet]) = (
            Health::default(),
            ["a", "b", "c", "quiet"].map(|id| Tenant::new(id).unwrap()),
        );
        for tenant in [&a, &b, &a] {
            health.failed(&SelectError::Unavailable("timeout".to_owned()), Duration::ZERO);
            health.was_slow_for(tenant);
        }
        assert!(health.check(Duration::ZERO).is_err());
        assert_eq!([&a, &quiet].map(|tenant| health.exempts(tenant)), [false, true]);
        health.was_slow_for(&c);
        assert!(!health.exempts(&quiet));
    }
}
