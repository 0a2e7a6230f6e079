//! Inventories: selected series that are first listed as summaries and then loaded on demand. In a distributed read,
//! most replicas only list their series.

use super::{SelectError, Series};
use crate::{
    identity::{Description, Identifier, Identity},
    label::Labels,
};
use std::sync::Arc;

/// How to list series.
#[derive(Debug, Clone)]
pub struct Listing {
    /// Seeds identities and digests.
    pub key: u64,
    /// The labels in which HA replicas differ.
    pub replica_labels: Arc<[String]>,
    /// The labels to include in loaded series; `None` for all.
    pub shown: Option<Arc<[String]>>,
}

impl Listing {
    /// Returns an identifier for series whose labels are symbol ids.
    pub fn identifier(&self) -> Identifier {
        Identifier::describing(self.key, self.replica_labels.clone(), self.shown.clone())
    }

    /// Summarises a label set whose identity is already known and whose labels are all returned.
    pub fn describe(&self, labels: &Labels, identity: Identity) -> Description {
        let is_replica = |(name, _): &(&str, &str)| self.replica_labels.iter().any(|label| label == name);
        let replica = match self.replica_labels.is_empty() {
            true => Identity::default(),
            false => Identity::of_pairs(labels.iter().filter(is_replica), self.key),
        };
        Description {
            identity,
            replica,
            shown_bytes: labels.text_len(),
        }
    }
}

/// What is known about some chunks without reading their samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Contents {
    /// The sum of their digests. Equal digests mean equal samples; equal samples may have different digests.
    pub digest: u64,
    /// Their size when sent.
    pub bytes: u32,
    /// Whether any holds histograms or aggregates.
    pub has_other_than_floats: bool,
}

impl Contents {
    /// Adds more chunks.
    #[inline]
    pub fn add(&mut self, other: Self) {
        self.digest = self.digest.wrapping_add(other.digest);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.has_other_than_floats |= other.has_other_than_floats;
    }
}

/// What an inventory lists of a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// The identity and size of the labels.
    pub labels: Description,
    /// Its chunks in the requested range.
    pub contents: Contents,
}

/// The series of one head or block. They are numbered from 0 in the order in which they are listed.
pub trait Inventory: Send {
    /// Appends the next summaries, about a thousand at most and possibly none. Returns whether more may follow.
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError>;

    /// Once all are listed, appends the series with these ascending numbers. A series may have gained samples since it
    /// was listed. If one is gone or damaged, the call fails.
    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError>;
}
