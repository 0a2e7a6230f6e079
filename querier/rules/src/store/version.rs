//! Decides which member's copy of the stored groups is newer while the bucket is unreachable.

use model::time::Timestamp;

/// The version of one process's copy of the rule groups stored in the bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Version {
    /// A hash of the paths and texts of the groups.
    pub(crate) digest: u64,
    /// When this process's copy of the stored rule groups last changed.
    pub(crate) changed: Timestamp,
    /// The time up to which this process's copy of the rule groups includes every change made in the bucket.
    pub(crate) listed: Timestamp,
}

impl Version {
    /// Returns whether this copy is newer than `other`: it has all of that copy's changes, and more.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.digest != other.digest && self.changed.min(self.listed) > other.changed
    }
}
