//! Tells a querier which blocks this gateway would read, so that it can divide them among several.

use super::{Gateway, select::TenantBlocks};
use crate::external::rewrite_matchers;
use model::select::{BucketView, Catalog, CatalogBlock, SelectRequest};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

impl Gateway {
    /// Names the bucket, without secrets. A querier lets gateways replace each other only if they have the same name,
    /// block filters and oldest block. Call it after [`Self::with_ha_labels`].
    pub fn with_bucket_name(self, name: &str) -> Self {
        let (settings, ha_labels) = (&self.shared.settings, self.shared.ha_labels.read().clone());
        let tenants = (&settings.tenant_label, &settings.default_tenant);
        let times = (settings.min_time, settings.max_time, settings.consistency_delay);
        let labels = (&settings.selector, &settings.replica_labels, ha_labels);
        let filters = xxh3_64(format!("{:?}", (name, tenants, times, labels)).as_bytes());
        self.shared.filters.get_or_init(|| filters);
        self
    }
}

impl TenantBlocks {
    pub(super) async fn list(&self, request: &SelectRequest) -> Catalog {
        let stale = self.shared.freshness.check(&*self.shared.env.clock).await;
        let state = self.shared.state();
        let mut catalog = Catalog::default();
        catalog.warnings = state.warnings(&self.tenant, request.range);
        catalog.warnings.extend(stale);
        for block in state.chosen(&self.tenant, request.range, self.resolution_for(request)) {
            if rewrite_matchers(&request.matchers, &block.visible).is_some() {
                catalog.bucket_blocks.push(CatalogBlock {
                    id: block.ulid().to_string(),
                    stream: block.visible.stable_hash(),
                    range: block.meta().range(),
                });
            }
        }
        catalog
    }

    /// Two sites may use the same address and name for different buckets, but never hold the same block.
    pub(super) fn view(&self) -> Option<BucketView> {
        let (filters, state) = (self.shared.filters.get()?, self.shared.state());
        let firsts = state.by_tenant.values().filter_map(|blocks| blocks.first());
        let oldest = firsts.map(|block| block.ulid()).min()?;
        Some(BucketView {
            id: xxh3_64_with_seed(&oldest.to_bytes(), *filters),
            is_all: true,
        })
    }
}
