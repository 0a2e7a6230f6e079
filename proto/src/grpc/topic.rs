//! The unary methods that ring members serve for each other.

/// Selects the unary method that a request between ring members calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// The Raft group that replicates the ring.
    Ring,
    /// A deletion of series on all replicas.
    Deletion,
}

impl Topic {
    /// Path of the method.
    pub(super) const fn path(self) -> &'static str {
        match self {
            Topic::Ring => "/narthex.v1.Members/Ask",
            Topic::Deletion => "/narthex.v1.Members/Delete",
        }
    }
}
