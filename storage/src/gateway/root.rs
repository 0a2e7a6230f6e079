//! What the gateway that lists a large bucket publishes, so that the others need not list it.

use super::failure::{Extent, Failure};
use model::{
    label::Labels,
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};
use ulid::Ulid;

/// A bucket with more objects than this takes several requests to list, and is worth following.
pub(super) const LARGE_OBJECTS: usize = 1000;

/// The allowance for timers and clocks in the age of a listing.
pub(super) const SLACK: Duration = Duration::from_secs(2);

/// Identifies a listing whose result is in the bucket's index. Comparing two of them involves only the lister's clock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListingId {
    /// See `Current::lister`.
    pub(super) lister: u64,
    /// See `Current::began`.
    began: Duration,
}

impl ListingId {
    /// Whether this is `other`, or a later listing of the same process.
    pub(super) fn includes(self, other: Self) -> bool {
        self.lister == other.lister && self.began >= other.began
    }
}

/// The record that confirms that the root is current. It is written after every listing.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Current {
    /// A random ID of the process.
    pub(super) lister: u64,
    /// When the listing began.
    pub(super) listed: Timestamp,
    /// When the listing began, on the lister's monotonic clock.
    pub(super) began: Duration,
    /// The time from the start of the listing until this record was written.
    pub(super) took: Duration,
    /// The [`Root::version`].
    pub(super) root: u64,
    /// The `Shared::stored_root`. It distinguishes the index from a copy in another bucket, which has other blocks.
    pub(super) stored_root: u64,
}

impl Current {
    pub(super) fn id(&self) -> ListingId {
        ListingId {
            lister: self.lister,
            began: self.began,
        }
    }
}

/// The result of a listing, without the blocks. It is written when it changes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Root {
    /// A hash of the fields after `listed`.
    pub(super) version: u64,
    /// When the listing that first had this result began.
    pub(super) listed: Timestamp,
    /// The fingerprint of each shard.
    pub(super) shards: BTreeMap<String, u64>,
    /// The `Shared::summary_settings` under which `tenants` was made.
    pub(super) settings: Option<u64>,
    /// The summaries of the tenants whose shard a follower loads only when it reads their blocks.
    pub(super) tenants: BTreeMap<String, Summary>,
    /// See `State::anchors`.
    pub(super) anchors: Vec<u64>,
    /// The blocks whose `meta.json` cannot be read, each with the reason and whether a retry may succeed.
    pub(super) failures: Vec<(Ulid, String, bool)>,
    /// The number of incomplete uploads.
    pub(super) partial: usize,
    /// What the blocks in `failures` may hold, for followers that have not loaded their shards.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) extents: BTreeMap<Ulid, Extent>,
}

/// What a gateway must know about a tenant's served blocks before it loads them.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) blocks: usize,
    /// The visible external labels.
    pub(super) labels: Vec<BTreeMap<String, String>>,
    pub(super) range: (Timestamp, Timestamp),
    /// The block that starts first.
    pub(super) first: Ulid,
    /// The newest source.
    pub(super) last_upload: Ulid,
    /// The newest compacted block.
    pub(super) last_compacted: Option<Ulid>,
    #[serde(default)]
    pub(super) formats: super::Formats,
}

impl Summary {
    pub(super) fn range(&self) -> TimeRange {
        TimeRange::new(self.range.0, self.range.1)
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = Labels> {
        self.labels.iter().filter_map(|pairs| Labels::new(pairs).ok())
    }
}

impl Root {
    pub(super) fn failures(&self) -> BTreeMap<Ulid, Failure> {
        let failure = |(ulid, reason, transient): &(Ulid, String, bool)| match transient {
            true => (*ulid, Failure::transient("unreadable", reason)),
            false => (*ulid, Failure::permanent("description", reason)),
        };
        let with_extent = |(ulid, failure): (Ulid, Failure)| {
            let extent = self.extents.get(&ulid).cloned();
            (ulid, Failure { extent, ..failure })
        };
        self.failures.iter().map(failure).map(with_extent).collect()
    }
}
