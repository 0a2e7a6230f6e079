//! This node's part of a cluster-wide series limit, and the series that count against it.

use super::LimitBook;
use crate::member::Membership;
use ingest::Ownership;
use model::{label::Labels, tenant::Tenant};
use receiver::limits::LimitSource as _;

/// Factor by which a node's measured fraction of a tenant's series is raised, to allow for measurement error.
const FRACTION_MARGIN: f64 = 1.03;

/// Number of standard deviations added to a node's expected series count, to allow for uneven hashing.
const DEVIATIONS: f64 = 4.0;

/// Returns a node's part of a cluster-wide series `limit`, given that it owns `fraction` of the tenant's series.
/// Includes a margin for the uneven hashing of groups of `group_size` series.
pub(super) fn part_of(limit: u64, fraction: f64, group_size: u32) -> u64 {
    // A node outside the tenant's shard owns none of its series, and a part of 0 would mean no limit.
    if fraction <= 0.0 || fraction * FRACTION_MARGIN >= 1.0 {
        return limit;
    }
    let expected = limit as f64 * fraction * FRACTION_MARGIN;
    let variance = expected * (1.0 - fraction) * f64::from(group_size);
    limit.min((expected + DEVIATIONS * variance.sqrt()).ceil() as u64)
}

/// A member may hold at most `ALLOWANCE_MAX` times its even part of a limit. While its series count may be wrong, it
/// admits series on its own up to `ALLOWANCE_IN_DOUBT` times that part. The difference is reserved for series that
/// other owners have admitted.
const ALLOWANCE_MAX: f64 = 2.0;
const ALLOWANCE_IN_DOUBT: f64 = 1.5;

/// Returns the multiple of its even part up to which this node admits series.
pub(super) fn allowance(ring: &Membership) -> f64 {
    match (ring.may_miscount(), ring.copies_and_nodes().0) {
        (false, _) => 1.0,
        // With fewer than three copies, no other owner is certain to have the stale markers that this node missed.
        (true, ..3) => ALLOWANCE_MAX,
        (true, _) => ALLOWANCE_IN_DOUBT,
    }
}

impl Ownership for LimitBook {
    fn version(&self) -> Option<u64> {
        self.ring.get()?.replicator.partition_version()
    }

    fn owns(&self, tenant: &Tenant, series: &[Labels]) -> Vec<bool> {
        let own = self.ring.get().and_then(|ring| ring.replicator.own_placement());
        let placed = own
            .as_ref()
            .and_then(|(all, own)| Some((all.tenant(tenant).ok()?, all.hasher(tenant), own)));
        let Some((placement, mut hasher, own)) = placed else {
            return vec![false; series.len()];
        };
        let owns = |labels: &Labels| placement.owners(hasher.place(labels)).contains(own);
        series.iter().map(owns).collect()
    }

    fn stand_ins_max(&self, tenant: &Tenant) -> Option<u64> {
        self.limits(tenant).active_series_max.filter(|max| *max > 0)
    }

    fn replica_labels(&self) -> Vec<String> {
        self.ring.get().map_or_else(Vec::new, |ring| ring.unhashed_labels())
    }

    fn headroom(&self) -> f64 {
        ALLOWANCE_MAX / self.ring.get().map_or(1.0, |ring| allowance(ring))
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
        let parts = parts.map(|(limit, fraction)| part_of(limit, fraction, 1));
        assert_eq!(parts, [6000, 6000, 0, 3, 3248, 1_033_852]);
        assert_eq!(part_of(6000, 0.5, 64), 4348);
    }
}
