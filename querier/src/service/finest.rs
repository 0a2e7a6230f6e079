//! Reads all stored data, whatever its resolution.

use super::Querier;
use crate::dedup::ReadOptions;
use model::{
    select::{Resolution, Select},
    tenant::Tenant,
};
use std::sync::Arc;

impl Querier {
    /// Returns a source with a tenant's raw samples, and with aggregate chunks for the times that have no raw samples.
    pub(crate) fn select_finest(&self, tenant: &Tenant, read_options: &ReadOptions) -> Arc<dyn Select> {
        read_options.of(self.select.tenant_at(tenant, Resolution::RAW.with_fallback(i64::MAX)))
    }
}
