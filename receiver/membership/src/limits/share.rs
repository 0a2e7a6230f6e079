//! This node's part of a cluster-wide series limit, and the series that count against it.

use super::LimitBook;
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
