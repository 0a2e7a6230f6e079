//! Hashes that identify a data point and its resource. They are compared between nodes, so they are unkeyed and must
//! not change.

use super::attributes;
use xxhash_rust::xxh3::xxh3_64;

/// Identifies a delta data point and its resource. A retry has the same fingerprint on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub u64);

impl Fingerprint {
    #[inline]
    pub(super) fn new(resource: u32, point: &[u8]) -> Self {
        Self(u64::from(resource) << 32 | xxh3_64(point) >> 32)
    }

    /// Whether both points came from resources with the same attributes.
    #[inline]
    pub fn has_resource_of(self, other: Self) -> bool {
        self.0 >> 32 == other.0 >> 32
    }
}

/// Hashes the attributes of a resource, independently of their order.
pub(super) fn resource_hash(resource: &[u8]) -> u32 {
    let mut hash = 0u32;
    // An invalid resource is reported when its labels are built.
    let _ = attributes::for_each_field(resource, 1, |attribute| {
        hash = hash.wrapping_add(xxh3_64(attribute) as u32);
        Ok(())
    });
    hash
}
