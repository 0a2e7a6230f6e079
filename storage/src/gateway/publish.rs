//! Publishes a listing for the gateways that follow the index.

use super::{
    Shared,
    root::{Current, Root, Summary},
    state::State,
    sync::Ledger,
};
use crate::bucket::{
    BucketError,
    index::{CURRENT, read_record, root_tag, write_record},
};
use model::{external::TENANT_LABEL, label::Labels, time::Timestamp};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

impl Shared {
    /// A hash of the settings that decide a block's tenant and labels. `None` if this gateway has filters or a custom
    /// view of the blocks, and so can neither make summaries nor use them.
    pub(super) fn summary_settings(&self) -> Option<u64> {
        let settings = &self.settings;
        let is_plain = !settings.has_filters() && self.stored_view.get().is_none();
        let ha_labels = self.ha_labels.read();
        let labels = (settings.default_tenant.as_str(), &settings.replica_labels, &*ha_labels);
        (is_plain && settings.tenant_label == TENANT_LABEL).then(|| xxh3_64(format!("{labels:?}").as_bytes()))
    }

    /// Summarises every tenant but the default one, whose blocks may be in two shards, and those with unreadable
    /// blocks, which every gateway reports.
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
                formats: blocks.iter().map(|block| super::Formats::of(block.meta())).sum(),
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

    /// Completes `root` from the installed state and publishes it. The listing began at `started` on the monotonic
    /// clock.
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
            began: started,
            took: self.env.clock.monotonic().saturating_sub(started),
            root: version,
            stored_root: self.stored_root().await?,
        };
        write_record(&*self.bucket, CURRENT, &current).await?;
        ledger.served = Some(current.id());
        Ok(())
    }
}
