//! Tells a querier which blocks this gateway has for a read, so that the querier can choose the blocks to read and
//! divide them among several gateways.

use super::{
    Gateway,
    all_tenants::StoredView,
    choose::{choose, offer},
    coverage::Read,
    remote::RemoteBlock,
    select::TenantBlocks,
};
use crate::merge::external_labels::rewrite_matchers;
use model::select::{BucketStatus, BucketView, Catalog, SelectRequest};
use std::{collections::HashSet, sync::Arc};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

impl Gateway {
    /// Sets the bucket's name, which must not contain secrets. A querier treats gateways as interchangeable only if
    /// they have the same bucket name, block filters and oldest block. Call it after [`Self::with_ha_labels`].
    pub fn with_bucket_name(self, name: &str) -> Self {
        let (settings, ha_labels) = (&self.shared.settings, self.shared.ha_labels.read().clone());
        let tenants = (&settings.tenant_label, &settings.default_tenant);
        let times = (settings.min_time, settings.max_time, settings.consistency_delay);
        let streams = format!("{:?}", (name, tenants, &settings.replica_labels, &ha_labels));
        self.shared.name.get_or_init(|| xxh3_64(streams.as_bytes()));
        let labels = (&settings.selector, &settings.replica_labels, ha_labels);
        let filters = xxh3_64(format!("{:?}", (name, tenants, times, labels)).as_bytes());
        self.shared.filters.get_or_init(|| filters);
        self
    }
}

impl TenantBlocks {
    pub(super) async fn list(&self, request: &SelectRequest) -> Catalog {
        let (shared, settings) = (&self.shared, &self.shared.settings);
        let read = Read {
            tenant: &self.tenant,
            matchers: &request.matchers,
            range: request.needed(),
            overdue: shared.freshness.check(&*shared.env.clock).await,
            is_catalog: true,
        };
        shared.load(&self.tenant, request.range).await;
        let state = shared.state();
        let (around, resolution) = (state.around(&self.tenant, request.range), self.resolution_for(request));
        let chosen = choose(&around, request.range, resolution).blocks;
        let (mut catalog, mut blocks) = (Catalog::default(), chosen.clone());
        shared.skip_margin(&state, (request.range, read.range), &mut blocks);
        let narrowed = shared.narrow(&state, &read, &mut blocks);
        catalog.warnings = narrowed.warnings;
        let ids = |blocks: &[Arc<RemoteBlock>]| HashSet::<_>::from_iter(blocks.iter().map(|block| block.ulid()));
        let (needless, mut offered) = (&ids(&chosen) - &ids(&blocks), offer(&around, request.range, resolution));
        let may_match = |block: &Arc<RemoteBlock>| rewrite_matchers(&request.matchers, &block.visible).is_some();
        blocks.retain(may_match);
        offered.retain(|block| may_match(block) && !needless.contains(&block.ulid()));
        catalog.bucket_blocks = blocks.iter().map(|block| block.lineage().block.clone()).collect();
        catalog.lineage = offered.iter().map(|block| block.lineage().clone()).collect();
        catalog.bucket = shared.name.get().map(|name| {
            let mut status = BucketStatus::default();
            let recalled = shared.history.lock().recalled.clone();
            (status.name, status.anchors) = (
                name ^ self.own_part().unwrap_or(0),
                recalled.as_ref().unwrap_or(&state).anchors.clone(),
            );
            status.is_covered = narrowed.ring_blocks.is_some();
            status.covered_since = narrowed.covered_since;
            status.ring_blocks = Vec::from_iter(narrowed.ring_blocks.iter().flatten().map(ToString::to_string));
            status.is_whole = self.own_part().is_none() && !settings.has_filters();
            status.is_current = shared.is_current_for(&state, &self.tenant, request.needed());
            status.warnings.clone_from(&catalog.warnings);
            status
        });
        catalog
    }

    /// Returns this process's ID if it serves only its own blocks, so that no other gateway can answer in its place.
    fn own_part(&self) -> Option<u64> {
        match &**self.shared.stored_view.get()? {
            StoredView::Own { id, is_exclusive, .. } if *is_exclusive || self.tenant.is_all() => Some(*id),
            _ => None,
        }
    }

    /// Returns an ID that is equal for gateways that serve the same blocks. It includes the oldest block's ULID,
    /// because two sites may use the same address and name for different buckets.
    pub(super) fn view(&self) -> Option<BucketView> {
        let (filters, state) = (self.shared.filters.get()?, self.shared.state());
        let firsts = state.by_tenant.values().filter_map(|blocks| blocks.first());
        let unloaded = state.unloaded.values().map(|summary| summary.first);
        let oldest = firsts.map(|block| block.ulid()).chain(unloaded).min();
        // A bucket that was listed and found empty has no oldest block. Use the nil ULID instead, so that all gateways
        // of that bucket still compute the same ID.
        let is_empty = || self.shared.history.lock().listed.is_some() && state.anchors.is_empty() && !state.is_unlisted;
        let oldest = oldest.or_else(|| is_empty().then(ulid::Ulid::nil))?;
        Some(BucketView {
            id: xxh3_64_with_seed(&oldest.to_bytes(), filters ^ self.own_part().unwrap_or(0)),
            is_all: true,
        })
    }
}
