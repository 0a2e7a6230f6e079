//! What the gateway that lists a large bucket publishes, so that the others need not list it.

use super::{Shared, failure::Failure, state::State, sync::Ledger};
use crate::bucket::{
    BucketError,
    index::{CURRENT, read_record, root_tag, write_record},
};
use model::{
    external::TENANT_LABEL,
    label::Labels,
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use ulid::Ulid;
use xxhash_rust::xxh3::xxh3_64;

/// The proof that the root is current. It is written after every listing.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Current {
    /// A random ID of the process.
    pub(super) lister: u64,
    /// When the listing began.
    pub(super) listed: Timestamp,
    /// How long it took until this was written.
    pub(super) took: Duration,
    /// The [`Root::version`].
    pub(super) root: u64,
    /// The [`Shared::stored_root`]. It tells the index from a copy in another bucket, which has other blocks.
    pub(super) stored_root: u64,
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
    /// The [`Shared::summary_settings`] under which `tenants` was made.
    pub(super) settings: Option<u64>,
    /// The tenants whose shard is needed only to read their blocks.
    pub(super) tenants: BTreeMap<String, Summary>,
    /// See [`State::anchors`].
    pub(super) anchors: Vec<u64>,
    /// The blocks whose `meta.json` cannot be read, each with the reason and whether a retry may succeed.
    pub(super) failures: Vec<(Ulid, String, bool)>,
    /// The number of incomplete uploads.
    pub(super) partial: usize,
}

/// What a gateway must know about a tenant's served blocks before it loads them.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) blocks: usize,
    /// The visible external labels.
    labels: Vec<BTreeMap<String, String>>,
    range: (Timestamp, Timestamp),
    /// The block that starts first.
    pub(super) first: Ulid,
    /// The newest source.
    pub(super) last_upload: Ulid,
    /// The newest compacted block.
    pub(super) last_compacted: Option<Ulid>,
}

impl Summary {
    pub(super) fn range(&self) -> TimeRange {
        TimeRange::new(self.range.0, self.range.1)
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = Labels> {
        self.labels.iter().filter_map(|pairs| Labels::new(pairs).ok())
    }
}

impl Shared {
    /// A hash of the settings that decide a block's tenant and labels. `None` if this gateway sees blocks in a way of its
    /// own, so that it can neither make summaries nor use them.
    pub(super) fn summary_settings(&self) -> Option<u64> {
        let settings = &self.settings;
        let is_plain = !settings.has_filters() && self.stored_view.get().is_none();
        let ha_labels = self.ha_labels.read();
        let labels = (settings.default_tenant.as_str(), &settings.replica_labels, &*ha_labels);
        (is_plain && settings.tenant_label == TENANT_LABEL).then(|| xxh3_64(format!("{labels:?}").as_bytes()))
    }

    /// Summarises every tenant but the default one, whose blocks may be in two shards, and those with unreadable blocks,
    /// which every gateway reports.
    fn summaries(&self, state: &State) -> BTreeMap<String, Summary> {
        let impaired = BTreeSet::from_iter(state.unreadable.values().filter_map(|block| block.tenant.as_ref()));
        let tenants = state.by_tenant.iter();
        let tenants =
            tenants.filter(|(tenant, _)| **tenant != self.settings.default_tenant && !impaired.contains(tenant));
        let summaries = tenants.filter_map(|(tenant, blocks)| {
            let labels = BTreeSet::from_iter(blocks.iter().map(|block| &block.visible));
            let pairs = |labels: &Labels| labels.iter().map(|(name, value)| (name.into(), value.into())).collect();
            let (first, end) = (blocks.first()?, blocks.iter().map(|block| block.meta().range().max));
            let compacted = blocks.iter().filter(|block| block.meta().compaction.level > 1);
            let summary = Summary {
                blocks: blocks.len(),
                labels: labels.into_iter().map(pairs).collect(),
                range: (first.meta().min_time, end.max()?),
                first: first.ulid(),
                last_upload: *blocks.iter().filter_map(|block| block.sources().last()).max()?,
                last_compacted: compacted.map(|block| block.ulid()).max(),
            };
            Some((tenant.to_string(), summary))
        });
        summaries.collect()
    }

    /// A hash that identifies the root's object.
    pub(super) async fn stored_root(&self) -> Result<u64, BucketError> {
        Ok(root_tag(&*self.bucket).await?.map_or(0, |tag| xxh3_64(tag.as_bytes())))
    }

    /// Whether another gateway has published a listing that began after the one at `listed`.
    pub(super) async fn is_overtaken(&self, listed: Timestamp) -> bool {
        let current = read_record::<Current>(&*self.bucket, CURRENT).await;
        current.is_ok_and(|current| listed < current.listed && current.listed <= self.env.clock.now())
    }

    /// Completes `root` from the installed state and publishes it. The listing began at `started` on the monotonic clock.
    pub(super) async fn publish(
        &self,
        ledger: &mut Ledger,
        mut root: Root,
        started: Duration,
    ) -> Result<(), BucketError> {
        let (state, listed) = (self.state(), std::mem::take(&mut root.listed));
        root.settings = self.summary_settings();
        root.tenants = root.settings.map(|_| self.summaries(&state)).unwrap_or_default();
        root.anchors.clone_from(&state.anchors);
        let version = xxh3_64(&serde_json::to_vec(&root).unwrap_or_default());
        (root.version, root.listed) = (version, listed);
        ledger.index.write_root(&*self.bucket, &root, version).await?;
        let current = Current {
            lister: *ledger.id.get_or_insert_with(|| self.env.rng.next_u64()),
            listed,
            took: self.env.clock.monotonic().saturating_sub(started),
            root: version,
            stored_root: self.stored_root().await?,
        };
        write_record(&*self.bucket, CURRENT, &current).await.map(drop)
    }
}

impl Root {
    pub(super) fn failures(&self) -> BTreeMap<Ulid, Failure> {
        let failure = |(ulid, reason, transient): &(Ulid, String, bool)| match transient {
            true => (*ulid, Failure::transient("unreadable", reason)),
            false => (*ulid, Failure::permanent("description", reason)),
        };
        self.failures.iter().map(failure).collect()
    }
}
