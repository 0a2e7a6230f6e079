//! Series placement: which nodes own a series.
//!
//! A hash of tenant and labels ([`series_hash`]) is looked up in a table built from the ring document ([`placement`])
//! and its replica [`groups`], or from a ring file in Thanos's schema ([`thanos`]). Tables are immutable. [`Placement`]
//! wraps either kind. Node indices are valid only for the placement that produced them.

mod circle;
mod owners;
mod spread;
pub mod series_hash;
pub mod groups;
pub mod placement;
pub mod thanos;

pub use owners::{Node, NodeIndex, OWNERS_MAX, Owners};

use groups::{GroupTable, Groups, Partners};
use model::tenant::Tenant;
use placement::Ring;
use series_hash::{Grouping, SeriesHasher};
use spread::Zoning;
use thanos::Rings;

/// A mapping from series to their owners.
#[derive(Debug)]
pub enum Placement {
    /// Built from the ring document.
    Document(Ring),
    /// Built from a static ring file.
    File(Rings),
}

/// The reason why a tenant's series cannot be placed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    /// No node accepts writes.
    #[error("no member of the ring is active yet")]
    NoMembers,
    /// No hashring in the ring file matches the tenant.
    #[error("no hashring in the ring file matches tenant {0}")]
    NoRing(Tenant),
}

/// The placement of one tenant's series. Cheap enough to create per request.
#[derive(Debug, Clone)]
pub enum TenantPlacement<'a> {
    /// Built from the ring document.
    Document(placement::TenantRing<'a>),
    /// Built from a static ring file.
    File(thanos::TenantRing<'a>),
}

impl Placement {
    /// Returns the ring document's epoch, or 0 for a ring file.
    pub fn epoch(&self) -> u64 {
        match self {
            Placement::Document(ring) => ring.document().epoch,
            Placement::File(_) => 0,
        }
    }

    /// Returns the nodes that own series. A [`NodeIndex`] is an index into this list.
    pub fn nodes(&self) -> &[Node] {
        match self {
            Placement::Document(ring) => ring.nodes(),
            Placement::File(rings) => rings.nodes(),
        }
    }

    /// Returns the configured replication factor. A smaller ring yields fewer owners, but the quorum is still based on
    /// this number.
    pub fn replication_factor(&self) -> usize {
        match self {
            Placement::Document(ring) => ring.document().replication_factor as usize,
            Placement::File(rings) => rings.replication_factor(),
        }
    }

    /// Returns whether the replication factor is at least 3 and the copies of every series are in distinct zones. A
    /// write quorum then spans as many zones as it has members.
    pub fn is_zoned(&self) -> bool {
        let is_apart = match self {
            Placement::Document(ring) => ring.is_zoned(),
            Placement::File(rings) => rings.is_zoned(),
        };
        is_apart && self.replication_factor() >= spread::ZONED_COPIES_MIN
    }

    pub(crate) fn grouping(&self) -> Grouping {
        match self {
            Placement::Document(ring) => ring.grouping.clone(),
            Placement::File(_) => Grouping::default(),
        }
    }

    /// Returns whether some classic histograms and HA pairs are placed together.
    pub fn is_grouped(&self) -> bool {
        self.grouping().step > 0
    }

    fn groups(&self) -> Option<&Groups> {
        match self {
            Placement::Document(ring) => ring.groups.as_deref(),
            Placement::File(_) => None,
        }
    }

    /// Returns the replica groups, and how many of [`series_hash::GROUPING_STEPS`] parts of the series they place.
    pub fn group_table(&self) -> Option<(&GroupTable, u8)> {
        self.groups().map(|groups| (&groups.table, groups.step))
    }

    /// Returns a hash of [`Self::group_table`], or 0 without one.
    pub fn groups_version(&self) -> u64 {
        self.groups().map_or(0, Groups::version)
    }

    /// Returns the members that share a replica group with `node`, if every write quorum lies within one group.
    pub fn partners(&self, node: NodeIndex) -> Option<&Partners> {
        self.groups()?.partners.get(&node)
    }

    /// Returns a hasher whose [`SeriesHasher::place`] follows this placement.
    pub fn hasher(&self, tenant: &Tenant) -> SeriesHasher {
        SeriesHasher::grouped(tenant.as_str(), self.grouping())
    }

    /// Returns the members of a consensus ring that are outside the tenant's shard. No write of the tenant goes to
    /// them.
    pub fn outside_shard(&self, tenant: &Tenant) -> Vec<&Node> {
        let Placement::Document(ring) = self else {
            return Vec::new();
        };
        let Some(shard) = ring.shard(tenant) else {
            return Vec::new();
        };
        let outside = (0..).zip(ring.nodes()).filter(|(index, _)| !shard.contains(index));
        outside.map(|(_, node)| node).collect()
    }

    /// Returns the replica groups within a tenant's shard, or `None` if it has no shard.
    pub fn shard_groups(&self, tenant: &Tenant) -> Option<GroupTable> {
        let Placement::Document(ring) = self else { return None };
        Some(GroupTable::of_shard(&ring.shard(tenant)?, ring.document()))
    }

    /// Returns the placement of one tenant's series.
    pub fn tenant(&self, tenant: &Tenant) -> Result<TenantPlacement<'_>, PlaceError> {
        match self {
            Placement::Document(ring) if ring.nodes().is_empty() => Err(PlaceError::NoMembers),
            Placement::Document(ring) => Ok(TenantPlacement::Document(ring.tenant(tenant))),
            Placement::File(rings) => {
                let view = rings
                    .tenant(tenant.as_str())
                    .ok_or_else(|| match rings.is_empty_for(tenant.as_str()) {
                        true => PlaceError::NoMembers,
                        false => PlaceError::NoRing(tenant.clone()),
                    })?;
                Ok(TenantPlacement::File(view))
            }
        }
    }
}

impl TenantPlacement<'_> {
    /// Returns the distinct owners of the series with this hash, primary first. There is at least one.
    #[inline]
    pub fn owners(&self, hash: u64) -> Owners {
        match self {
            TenantPlacement::Document(view) => view.owners(hash),
            TenantPlacement::File(view) => view.owners(hash),
        }
    }

    /// Returns the index of a series' replica group, if it has one.
    #[inline]
    pub(crate) fn group(&self, hash: u64) -> Option<usize> {
        match self {
            TenantPlacement::Document(view) => view.groups_for(hash).map(|groups| groups.group_of(hash)),
            TenantPlacement::File(_) => None,
        }
    }

    /// Returns the owners of a series, in the same order for all series of a replica group.
    #[inline]
    pub(crate) fn owner_set(&self, hash: u64) -> Owners {
        let groups = match self {
            TenantPlacement::Document(view) => view.groups_for(hash),
            TenantPlacement::File(_) => None,
        };
        groups.map_or_else(|| self.owners(hash), |groups| groups.members_of(hash))
    }

    /// Returns the replica groups that may take a series in place of its own, and whether only those may. `None` if
    /// the series has no group.
    pub(crate) fn other_groups(&self, hash: u64) -> Option<(impl Iterator<Item = Owners> + Clone, bool)> {
        match self {
            TenantPlacement::Document(view) => view
                .groups_for(hash)
                .map(|groups| (groups.others(hash), groups.is_binding)),
            TenantPlacement::File(_) => None,
        }
    }

    /// Returns all nodes, in no particular order, if each owns every series because there are no more nodes than
    /// replicas.
    pub fn everyone(&self) -> Option<Owners> {
        match self {
            TenantPlacement::Document(view) => view.everyone(),
            TenantPlacement::File(_) => None,
        }
    }

    /// Returns the owners with each one that is not `usable` replaced, in the same position, by the next usable node
    /// whose zone has the fewest replicas. An owner without a replacement stays in the list.
    pub fn owners_among(&self, hash: u64, usable: impl Fn(NodeIndex) -> bool) -> Owners {
        match self {
            TenantPlacement::Document(view) => view.owners_among(hash, usable),
            TenantPlacement::File(view) => view.owners_among(hash, usable),
        }
    }

    /// The owners that a write is sent to: as [`Self::owners_among`], but in a [zoned](Placement::is_zoned) ring no zone
    /// gets a second copy, and in a consensus ring no copy leaves the tenant's shard.
    pub fn write_owners(&self, hash: u64, usable: impl Fn(NodeIndex) -> bool) -> Owners {
        match self {
            TenantPlacement::Document(view) => {
                view.substituted(hash, Zoning::Keep, |node| view.contains(node) && usable(node))
            }
            TenantPlacement::File(view) => view.substituted(hash, Zoning::Keep, usable),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::document::Document;
    use thanos::Algorithm;

    #[test]
    fn document_and_file_placements_share_one_interface() {
        let tenant = Tenant::new("a").unwrap();
        let nobody = Placement::Document(Ring::new(Document::default()));
        assert_eq!(nobody.tenant(&tenant).unwrap_err(), PlaceError::NoMembers);
        let json = r#"{"epoch":7,"replication_factor":2,"members":[{"id":1,"address":"a:1","state":"ACTIVE"}]}"#;
        let one = Placement::Document(Ring::new(Document::from_json(json.as_bytes()).unwrap()));
        assert_eq!((one.epoch(), one.replication_factor(), one.nodes().len()), (7, 2, 1));
        assert_eq!(&*one.tenant(&tenant).unwrap().owners(3), &[0]);

        let rings = Rings::from_json(r#"[{"tenants": ["b"], "endpoints": ["a:1"]}]"#, Algorithm::Hashmod, 1).unwrap();
        let file = Placement::File(rings);
        assert_eq!(file.tenant(&tenant).unwrap_err(), PlaceError::NoRing(tenant.clone()));
        let view = file.tenant(&Tenant::new("b").unwrap()).unwrap();
        assert_eq!(
            (&*view.owners(3), &*view.owners_among(3, |_| false)),
            (&[0][..], &[0][..])
        );
    }
}
