//! This node's fraction of a tenant's series, measured on the placement itself.
//!
//! Shards, weights and zones interact, so the fraction is found by placing evenly spread hashes.

use super::view::View;
use crate::ring::{NodeIndex, TenantPlacement};
use model::tenant::Tenant;

/// To estimate this node's fraction, test hashes are placed until it owns this many of them. That bounds the error at
/// about 2 %.
const HITS: u32 = 4096;
const HASHES_MAX: u32 = 1 << 19;

/// Number of test hashes after which placing stops if this node owns none of them. It is then assumed to own no series.
const HASHES_WITHOUT_HIT: u32 = 1 << 13;

/// Maximum number of tenants whose fraction is cached.
const TENANTS_MAX: usize = 20_000;

pub(super) fn of(view: &View, tenant: &Tenant) -> f64 {
    let (Some(own), Ok(placement)) = (view.own(), view.placement.tenant(tenant)) else {
        return 0.0;
    };
    if placement.everyone().is_some() {
        return 1.0;
    }
    let key = match &placement {
        TenantPlacement::Document(ring) if !ring.has_shard() => None,
        _ => Some(tenant.clone()),
    };
    let mut shares = view.shares.lock();
    if shares.len() >= TENANTS_MAX {
        shares.clear();
    }
    *shares.entry(key).or_insert_with(|| measure(&placement, own))
}

fn measure(placement: &TenantPlacement<'_>, own: NodeIndex) -> f64 {
    let (mut hits, mut hashes) = (0, 0);
    while hits < HITS && hashes < if hits == 0 { HASHES_WITHOUT_HIT } else { HASHES_MAX } {
        hashes += 1;
        let hash = u64::from(hashes).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hits += u32::from(placement.owners(hash).contains(&own));
    }
    f64::from(hits) / f64::from(hashes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::{Placement, placement::Ring};
    use cluster::document::Document;
    use serde_json::json;

    /// Returns the percentage of series that each member stores. Members are given as weight and zone.
    fn percent(members: &[(u32, &str)], copies: u32, shard_size: u32) -> Vec<f64> {
        let member = |(id, (weight, zone)): (u32, &(u32, &str))| json!({"id": id, "address": format!("n{id}:1"), "state": "ACTIVE", "weight": weight, "zone": zone});
        let members: Vec<_> = (1..).zip(members).map(member).collect();
        let document =
            json!({"epoch": 1, "replication_factor": copies, "members": members, "limits": {"shard_size": shard_size}});
        let placement = Placement::Document(Ring::new(Document::from_json(document.to_string().as_bytes()).unwrap()));
        let placement = placement.tenant(&Tenant::default()).unwrap();
        let nodes = 0..members.len() as NodeIndex;
        nodes.map(|node| 100.0 * measure(&placement, node)).collect()
    }

    #[test]
    fn fraction_of_series_on_a_node_reflects_weights_zones_and_shards() {
        let assert_near = |found: Vec<f64>, expected: &[f64]| {
            let is_near = |(found, expected): (&f64, &f64)| (found - expected).abs() < 3.0;
            assert!(found.iter().zip(expected).all(is_near), "{found:?}");
        };
        let weighted = [(100, ""), (100, ""), (400, "")];
        assert_near(percent(&weighted, 1, 0), &[16.7, 16.7, 66.7]);
        assert_near(
            percent(&[(100, "a"), (100, "b"), (100, "b")], 2, 0),
            &[100.0, 50.0, 50.0],
        );
        let mut sharded = percent(&weighted, 1, 1);
        sharded.sort_by(f64::total_cmp);
        assert_eq!(sharded, [0.0, 0.0, 100.0]);
    }
}
