//! The ingester as queries see it: with the visible external labels that its blocks get.

use crate::ingester::Ingester;
use model::{
    select::{Select, SelectTenants},
    tenant::Tenant,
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
