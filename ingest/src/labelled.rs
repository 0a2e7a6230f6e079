//! The ingester as queries see it: with the visible external labels that its blocks get.
//!
//! Reads and deletions share this view, so a selector means the same for both, before and after a cut.

use crate::ingester::Ingester;
use futures::future::BoxFuture;
use model::{
    admin::{AdminError, Administer, Deleted},
    external::rewrite_selectors,
    matcher::Matcher,
    select::{Select, SelectTenants},
    tenant::Tenant,
    time::TimeRange,
};
use std::sync::Arc;
use storage::merge::external_labels::WithExternalLabels;

/// An ingester whose series carry its visible external labels.
pub struct Labelled(pub Arc<Ingester>);

impl SelectTenants for Labelled {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        let (head, visible) = (self.0.tenant(tenant), self.0.visible_labels(tenant));
        match visible.is_empty() {
            true => head,
            false => Arc::new(WithExternalLabels::new(head, visible)),
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.0.tenants()
    }
}

impl Administer for Labelled {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        let own = rewrite_selectors(&selectors, &self.0.visible_labels(tenant));
        Box::pin(async move {
            let series = self.0.delete_series(tenant, own, range).await?.series;
            // Drop the ingester's warnings: they concern only uploaded blocks, which a deletion request in the bucket
            // covers.
            Ok(Deleted {
                series,
                unreached: Vec::new(),
            })
        })
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.0.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.0.snapshot(tenant, skip_head)
    }
}
