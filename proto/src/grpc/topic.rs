//! The unary methods by which ring members of releases up to 0.3.0 call each other.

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
    pub(crate) const fn path(self) -> &'static str {
        match self {
            Topic::Ring => "/narthex.v1.Members/Ask",
            Topic::Deletion => "/narthex.v1.Members/Delete",
        }
    }
}
