//! Inventories: selected series that are first listed as summaries and then loaded on demand. In a distributed read,
//! most replicas only list their series.

use super::{SelectError, Series};
use crate::{
    identity::{Description, Identifier, Identity},
    label::Labels,
};
use std::sync::Arc;

/// Parameters for summarising and loading the series of a `SeriesListing`.
#[derive(Debug, Clone)]
pub struct Listing {
    /// The hash key for series identities and chunk digests.
    pub key: u64,
    /// The labels in which HA replicas differ.
    pub replica_labels: Arc<[String]>,
    /// The labels to include in loaded series; `None` for all.
    pub shown: Option<Arc<[String]>>,
}

impl Listing {
    /// Returns an `Identifier` with this listing's settings. It computes the identities of series whose labels are
    /// stored as symbol ids.
    pub fn identifier(&self) -> Identifier {
        Identifier::describing(self.key, self.replica_labels.clone(), self.shown.clone())
    }

    /// Returns the identity, replica hash and label size of a series whose `identity` is already known. All of `labels`
    /// count towards the size.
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

/// A summary of a series' chunks, computed without decoding their samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Contents {
    /// The sum of the chunks' digests. Equal digests mean equal samples; equal samples may have different digests.
    pub digest: u64,
    /// The size in bytes of the chunks when sent to another process.
    pub bytes: u32,
    /// Whether any of the chunks holds histograms or downsampled aggregates.
    pub has_other_than_floats: bool,
}

impl Contents {
    /// Adds the chunks that `other` summarises to this summary.
    #[inline]
    pub fn add(&mut self, other: Self) {
        self.digest = self.digest.wrapping_add(other.digest);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.has_other_than_floats |= other.has_other_than_floats;
    }
}

/// An inventory's entry for one series, which summarises its labels and chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// The hashes and size of the series' labels.
    pub labels: Description,
    /// A summary of the series' chunks in the requested time range.
    pub contents: Contents,
}

/// The series of one head or block. They are numbered from 0 in the order in which they are listed.
pub trait SeriesListing: Send {
    /// Appends the next summaries, about a thousand at most and possibly none. Returns whether more may follow.
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError>;

    /// Appends the series with the ascending `numbers` to `out`. Call it only after listing has finished. A series may
    /// have gained samples since it was listed. Fails if a series is gone or damaged.
    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError>;
}
