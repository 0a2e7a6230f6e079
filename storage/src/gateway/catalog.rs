//! Tells a querier which blocks this gateway would read, so that it can divide them among several.

use super::{Gateway, coverage::Read, select::TenantBlocks};
use crate::external::rewrite_matchers;
use model::select::{BucketStatus, BucketView, Catalog, CatalogBlock, SelectRequest};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

impl Gateway {
    /// Names the bucket, without secrets. A querier lets gateways replace each other only if they have the same name,
    /// block filters and oldest block. Call it after [`Self::with_ha_labels`].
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
            range: request.range,
            overdue: shared.freshness.check(&*shared.env.clock).await,
            is_catalog: true,
        };
        let state = shared.state();
        let mut blocks = state.chosen(&self.tenant, request.range, self.resolution_for(request));
        let mut catalog = Catalog::default();
        let narrowed = shared.narrow(&state, &read, &mut blocks);
        catalog.warnings = narrowed.warnings;
        for block in blocks {
            if rewrite_matchers(&request.matchers, &block.visible).is_some() {
                catalog.bucket_blocks.push(CatalogBlock {
                    id: block.ulid().to_string(),
                    stream: block.visible.stable_hash(),
                    range: block.meta().range(),
                });
            }
        }
        catalog.bucket = shared.name.get().map(|name| {
            let mut status = BucketStatus::default();
            let recalled = shared.history.lock().recalled.clone();
            (status.name, status.anchors) = (*name, recalled.as_ref().unwrap_or(&state).anchors.clone());
            status.is_covered = narrowed.ring_blocks.is_some();
            status.ring_blocks = Vec::from_iter(narrowed.ring_blocks.iter().flatten().map(ToString::to_string));
            status.is_whole = settings.min_time.is_none()
                && settings.max_time.is_none()
                && settings.selector.is_empty()
                && settings.consistency_delay.is_zero();
            (status.is_current, status.warnings) = (shared.is_current(&state), catalog.warnings.clone());
            status
        });
        catalog
    }

    /// Two sites may use the same address and name for different buckets, but never hold the same block.
    pub(super) fn view(&self) -> Option<BucketView> {
        let (filters, state) = (self.shared.filters.get()?, self.shared.state());
        let firsts = state.by_tenant.values().filter_map(|blocks| blocks.first());
        let oldest = firsts.map(|block| block.ulid()).min();
        // Gateways that have listed the bucket and found it empty agree as well.
        let is_empty =
            || self.shared.history.lock().listed.is_some() && state.anchors.is_empty() && !state.is_unreached;
        let oldest = oldest.or_else(|| is_empty().then(ulid::Ulid::nil))?;
        Some(BucketView {
            id: xxh3_64_with_seed(&oldest.to_bytes(), *filters),
            is_all: true,
        })
    }
}
