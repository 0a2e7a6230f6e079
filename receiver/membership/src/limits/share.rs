//! Turns a cluster-wide series limit into this node's part of it.

use super::node_minimum::WINDOW;
use model::tenant::Tenant;
use std::{collections::HashMap, time::Duration};

/// Factor by which a node's measured fraction of a tenant's series is raised, to allow for measurement error.
const FRACTION_MARGIN: f64 = 1.03;

/// Number of standard deviations added to a node's expected series count, to allow for uneven hashing.
const DEVIATIONS: f64 = 4.0;

/// Returns a node's part of a cluster-wide series `limit`, given that it stores `fraction` of the tenant's series.
/// Includes a margin for uneven hashing.
pub(super) fn part_of(limit: u64, fraction: f64) -> u64 {
    // A node outside the tenant's shard stores its series only as a substitute for other nodes. How many it will store
    // is unknown, so it gets the whole limit.
    if fraction <= 0.0 || fraction * FRACTION_MARGIN >= 1.0 {
        return limit;
    }
    let expected = limit as f64 * fraction * FRACTION_MARGIN;
    limit.min((expected + DEVIATIONS * (expected * (1.0 - fraction)).sqrt()).ceil() as u64)
}

/// For each tenant, the largest recent fraction of its series that this node stored. After a ring change, the head
/// still holds the series of the old placement.
#[derive(Default)]
pub(super) struct PeakFractions(HashMap<Tenant, Peak>);

struct Peak {
    fraction: f64,
    /// The time since which the current fraction has been below the peak.
    lower_since: Option<Duration>,
}

impl PeakFractions {
    /// Records `fraction`, the part of the tenant's series that this node currently stores, and returns the recent
    /// peak.
    pub(super) fn note(&mut self, tenant: &Tenant, fraction: f64, now: Duration) -> f64 {
        let lower_since = None;
        let peak = self.0.entry(tenant.clone()).or_insert(Peak { fraction, lower_since });
        if fraction >= peak.fraction || now >= *peak.lower_since.get_or_insert(now) + WINDOW {
            *peak = Peak { fraction, lower_since };
        }
        peak.fraction
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_share_of_a_limit_allows_for_uneven_hashing_and_never_exceeds_the_limit() {
        let parts = [
            (6000, 1.0),
            (6000, 0.0),
            (0, 0.5),
            (3, 0.5),
            (6000, 0.5),
            (10_000_000, 0.1),
        ];
        let parts = parts.map(|(limit, fraction)| part_of(limit, fraction));
        assert_eq!(parts, [6000, 6000, 0, 3, 3248, 1_033_852]);
    }

    #[test]
    fn peak_fraction_rises_at_once_but_drops_only_after_staying_lower_for_hours() {
        let (mut peaks, tenant) = (PeakFractions::default(), Tenant::default());
        let mut note = |fraction, hours: u64| peaks.note(&tenant, fraction, Duration::from_secs(hours * 3600));
        assert_eq!(
            [note(0.5, 0), note(0.2, 9), note(0.2, 12), note(0.2, 13), note(0.7, 13)],
            [0.5, 0.5, 0.5, 0.2, 0.7]
        );
    }
}
