//! Fuzzes the table of replica groups that the leader of a ring publishes.

use cluster::document::Document;
use model::tenant::Tenant;
use receiver::ring::{Placement, groups::GroupTable, placement::Ring, series_hash::GROUPING_STEPS};
use serde_json::json;
use std::{collections::BTreeSet, sync::LazyLock};

/// Rings with different numbers of members, zones and copies.
static RINGS: LazyLock<[Ring; 5]> = LazyLock::new(|| {
    [(1, 1, 3), (4, 1, 3), (6, 3, 3), (7, 3, 3), (5, 2, 2)].map(|(members, zones, copies)| {
        let member = |id: u32| {
            let (address, zone) = (format!("n{id}:1"), format!("z{}", id % zones));
            json!({"id": id, "address": address, "zone": zone, "state": "ACTIVE"})
        };
        let members = Vec::from_iter((1..=members).map(member));
        let document = json!({"epoch": 1, "replication_factor": copies, "members": members});
        Ring::new(Document::from_json(document.to_string().as_bytes()).unwrap())
    })
});

fn place(ring: &Ring, table: &GroupTable) -> Placement {
    Placement::Document(Ring::after(Some(ring), ring.document().clone()).with_groups(table, GROUPING_STEPS))
}

/// The table of each ring.
pub(crate) fn seeds() -> impl Iterator<Item = Vec<u8>> {
    let table = |ring| serde_json::to_vec(place(ring, &GroupTable::default()).group_table().unwrap().0).unwrap();
    RINGS.iter().map(table)
}

/// Checks that a ring derives a valid placement from any table.
pub(crate) fn read(json: &[u8]) -> Option<()> {
    let table = serde_json::from_slice(json).ok()?;
    for ring in &*RINGS {
        let placement = place(ring, &table);
        assert!(placement.group_table().unwrap().0.fits(ring.document()));
        let series = placement.tenant(&Tenant::default()).unwrap();
        for hash in [0, u64::MAX / 3, u64::MAX] {
            let owners = BTreeSet::from_iter(series.owners(hash).to_vec());
            assert_eq!(owners.len(), placement.replication_factor().min(ring.nodes().len()));
        }
    }
    Some(())
}
