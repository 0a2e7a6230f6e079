//! Why a block cannot be served.

use crate::bucket::BucketError;
use model::{error::ErrorKind, time::Timestamp};
use serde::{Deserialize, Serialize};
use std::io;

/// A failure to load a block.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) reason: String,
    /// The kind of failure, used as a metric label.
    pub(super) kind: &'static str,
    /// Whether a retry may succeed without any change in the bucket.
    pub(super) transient: bool,
    /// The cause that a read reports.
    pub(super) cause: ErrorKind,
    /// For an unreadable `meta.json`, the reads that may need its block.
    pub(super) extent: Option<Extent>,
}

/// What is known about a block without its `meta.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) tenant: Option<String>,
    /// The first and the last time that it may have samples of.
    pub(super) range: (Timestamp, Timestamp),
}

impl Failure {
    /// The failure kind for a problem with this machine rather than with the block.
    pub(super) const LOCAL: &'static str = "local";

    /// All values of [`Self::kind`].
    pub(super) const KINDS: [&'static str; 7] = [
        "unreadable",
        "description",
        "labels",
        "index",
        "chunks",
        "vanished",
        Self::LOCAL,
    ];

    /// Creates a failure that persists until the block changes.
    pub(super) fn permanent(kind: &'static str, reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            kind,
            transient: false,
            cause: ErrorKind::Other,
            extent: None,
        }
    }

    /// Creates a failure that a retry may resolve.
    pub(super) fn transient(kind: &'static str, reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            kind,
            transient: true,
            cause: ErrorKind::Other,
            extent: None,
        }
    }
}

impl From<BucketError> for Failure {
    fn from(error: BucketError) -> Self {
        match &error {
            BucketError::Store { .. } => Self::transient("unreadable", error.to_string()),
            BucketError::Invalid { .. } => Self::permanent("description", error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::transient(Self::LOCAL, format!("local copy of the index: {error}"))
    }
}
