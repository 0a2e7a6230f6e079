//! Decides what a split vote on a series limit means while an owner is missing.
//!
//! The owner that refuses may lack stale markers that nobody reported, and cannot fetch them without the missing one, so
//! the sender retries at first. Those series stop counting after five minutes. From then on the refusal stands, because replicas
//! reach a limit at different moments, and retrying would hold back the sender's other series for the whole outage.

use model::tenant::Tenant;
use std::{collections::BTreeMap, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// How long a series counts against a limit after its last sample, and a margin.
const DISTRUSTED_FOR: Duration = Duration::from_secs(5 * 60 + 15);

/// A pause after which refusals belong to another outage.
const PAUSE: Duration = Duration::from_secs(2 * 60);

#[derive(Default)]
pub(super) struct LoneRefusals {
    /// The first and the latest time at which an owner refused a tenant's series while another was missing.
    times: Mutex<BTreeMap<Tenant, (Duration, Duration)>>,
}

impl LoneRefusals {
    /// Records a refusal while an owner is missing.
    pub(super) fn note(&self, tenant: &Tenant, now: Duration) {
        let mut times = self.times.lock();
        times.retain(|_, (_, latest)| now < *latest + PAUSE);
        times.entry(tenant.clone()).or_insert((now, now)).1 = now;
    }

    pub(super) fn are_trusted(&self, tenant: &Tenant, now: Duration) -> bool {
        (self.times.lock().get(tenant))
            .is_some_and(|&(first, latest)| now < latest + PAUSE && now >= first + DISTRUSTED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_trusted_after_five_minutes_of_one_outage() {
        let refusals = LoneRefusals::default();
        let trusted = [0, 1, 2, 3, 4, 5, 6, 7, 10].map(|minute| {
            let now = Duration::from_secs(60 * minute);
            let is_trusted = refusals.are_trusted(&Tenant::default(), now);
            assert!(!refusals.are_trusted(&Tenant::new("other").unwrap(), now));
            refusals.note(&Tenant::default(), now);
            is_trusted
        });
        assert_eq!(trusted, [false, false, false, false, false, false, true, true, false]);
    }
}
