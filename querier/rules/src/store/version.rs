//! Tells whose copy of the stored groups is newer, while the bucket cannot.

use model::time::Timestamp;

/// The state of one process's copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Version {
    /// Of the paths and texts of its groups.
    pub(crate) digest: u64,
    /// When it last changed.
    pub(crate) changed: Timestamp,
    /// It has every change that the bucket had by then.
    pub(crate) listed: Timestamp,
}

impl Version {
    /// Whether this has all changes of `other`, and more.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.digest != other.digest && self.changed.min(self.listed) > other.changed
    }
}
